//! Lists or deletes all keys with a prefix, page by page.

use a3_types::limits::LISTING_ITEMS_MAX;
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::rest::problem::ProblemBody;
use crate::rest::records::{ItemBody, PageBody};
use crate::rest::{encode_key, key_bytes};
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, ListingLevelArgs, fetch, timeout_parameter};
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{Output, from_json};

/// How many bytes of values one batch may delete. A node has to read a large value in order to free
/// it, and must finish the whole batch within one timeout.
const DELETED_BYTES_PER_BATCH_MAX: u64 = 64 * 1024 * 1024;

/// Deletes every key with a prefix, using batch requests.
pub(in crate::cli) struct PrefixDeletion<'a> {
    pub(in crate::cli) client: &'a Client,
    pub(in crate::cli) host: &'a Host,
    pub(in crate::cli) prefix: &'a [u8],
    /// The query parameters to send with each batch.
    pub(in crate::cli) query_parameters: Vec<String>,
}

#[derive(Debug, Default, PartialEq)]
pub(in crate::cli) struct DeletionCounts {
    pub(in crate::cli) deleted: u64,
    pub(in crate::cli) failed: u64,
    /// The error for the first key that could not be deleted.
    pub(in crate::cli) reason: Option<String>,
}

/// The fields of a batch response that are needed to count deletions.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct BatchResponse {
    done: u64,
    failed: u64,
    results: Vec<BatchResult>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct BatchResult {
    problem: Option<ProblemBody>,
}

/// Fetches one page of the keys that start with `prefix`.
pub(super) async fn fetch_page(
    client: &Client,
    host: &Host,
    prefix: &[u8],
    level: ListingLevelArgs,
    cursor: Option<&str>,
) -> Result<PageBody<'static>, CliError> {
    let prefix = percent_encode(prefix, NON_ALPHANUMERIC);
    let mut path = format!("/kv?limit={LISTING_ITEMS_MAX}&prefix={prefix}");
    let cursor = cursor.map(|cursor| format!("cursor={cursor}"));
    for parameter in
        [cursor, level.query_parameter(), timeout_parameter(host)].into_iter().flatten()
    {
        path.push_str(&format!("&{parameter}"));
    }

    fetch(client, host, &path).await
}

/// Explains an empty result if the prefix looks like a glob pattern.
pub(super) fn warn_about_wildcard(prefix: &[u8], output: Output) {
    if prefix.contains(&b'*') {
        output.print_hint("no key has this prefix; * is not a wildcard here, so leave it out");
    }
}

impl PrefixDeletion<'_> {
    /// Fetches one page of the keys to delete. It is always read at `quorum`, whatever the level of
    /// the deletes, because a stale listing would silently leave keys behind.
    pub(in crate::cli) async fn next_page(
        &self,
        cursor: Option<&str>,
    ) -> Result<PageBody<'static>, CliError> {
        let quorum = ListingLevelArgs::default();
        let page = fetch_page(self.client, self.host, self.prefix, quorum, cursor).await;
        page.map_err(|error| error.with_quorum_required("deleting a prefix"))
    }

    /// Deletes the keys. `counts` is updated after each batch, so it is useful even after an error.
    pub(in crate::cli) async fn run(&self, counts: &mut DeletionCounts) -> Result<(), CliError> {
        let mut cursor: Option<String> = None;
        let progress = ProgressLine::keys("deleted");

        loop {
            let page = self.next_page(cursor.as_deref()).await?;
            for batch in split_into_batches(&page.items) {
                let response = self.delete(batch).await?;
                counts.add(from_json(&response)?);
                progress.set_position(counts.deleted);
            }

            cursor = page.next;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    async fn delete(&self, items: &[ItemBody<'_>]) -> Result<Value, CliError> {
        let operations: Vec<Value> = items.iter().map(delete_operation).collect();
        let path = match &self.query_parameters[..] {
            [] => "/batch".to_owned(),
            parameters => format!("/batch?{}", parameters.join("&")),
        };

        let batch = json!({ "ops": operations });
        self.client.send_json(Method::POST, self.host, &path, Some(batch)).await?.json()
    }
}

/// Splits a page by the size of its values. A value above the limit gets a batch of its own.
fn split_into_batches<'a, 'b>(items: &'a [ItemBody<'b>]) -> Vec<&'a [ItemBody<'b>]> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut batch_bytes = 0u64;

    for (index, item) in items.iter().enumerate() {
        let item_bytes = item.bytes.unwrap_or(0);
        batch_bytes = batch_bytes.saturating_add(item_bytes);
        if batch_bytes > DELETED_BYTES_PER_BATCH_MAX && index > start {
            batches.push(&items[start..index]);
            start = index;
            batch_bytes = item_bytes;
        }
    }

    if start < items.len() {
        batches.push(&items[start..]);
    }
    batches
}

fn delete_operation(item: &ItemBody<'_>) -> Value {
    let key = key_bytes(&item.key, item.key_base64.as_deref());
    match encode_key(&key) {
        (_, Some(base64)) => json!({ "op": "delete", "key_base64": base64 }),
        (text, None) => json!({ "op": "delete", "key": text }),
    }
}

impl DeletionCounts {
    fn add(&mut self, page: BatchResponse) {
        self.deleted += page.done;
        self.failed += page.failed;

        let problem = page.results.into_iter().find_map(|result| result.problem);
        let reason = problem.map(|problem| format!("{}: {}", problem.title, problem.detail));
        self.reason = self.reason.take().or(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_all_pages_are_added() {
        let page = |json: Value| from_json::<BatchResponse>(&json).unwrap();
        let mut deleted = DeletionCounts::default();
        deleted.add(page(json!({"done": 2, "failed": 0, "results": [{"status": 200}, {}]})));
        let problem = json!({"title": "T", "detail": "why"});
        deleted.add(page(json!({"done": 1, "failed": 1, "results": [{}, {"problem": problem}]})));

        let reason = Some("T: why".into());
        assert_eq!(deleted, DeletionCounts { deleted: 3, failed: 1, reason });
    }

    #[test]
    fn large_values_are_deleted_in_several_batches() {
        let batch_lengths = |sizes_mib: &[u64]| {
            let item = |mib: u64| ItemBody::deserialize(json!({"key": "k", "bytes": mib << 20}));
            let items = Vec::from_iter(sizes_mib.iter().map(|mib| item(*mib).unwrap()));
            Vec::from_iter(split_into_batches(&items).into_iter().map(<[_]>::len))
        };

        assert!(batch_lengths(&[]).is_empty());
        assert_eq!(batch_lengths(&[0; 1000]), [1000]);
        assert_eq!(batch_lengths(&[1; 150]), [64, 64, 22]);
        assert_eq!(batch_lengths(&[100, 100, 1, 1]), [1, 1, 2]);
    }

    #[test]
    fn binary_keys_are_deleted_by_their_base64_form() {
        let item = |json: Value| delete_operation(&ItemBody::deserialize(json).unwrap());
        assert_eq!(item(json!({"key": "a/b"})), json!({"op": "delete", "key": "a/b"}));
        let exact = json!({"key": "a\u{fffd}", "key_base64": "Yf8="});
        assert_eq!(item(exact), json!({"op": "delete", "key_base64": "Yf8="}));
    }
}
