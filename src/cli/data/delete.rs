//! `a3 delete`: deletes a key, or all keys with a prefix.

use a3_types::text::counted;
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::json;

use super::prefix::{DeletedKeys, PrefixDeletion, hint_at_wildcard};
use super::write::WriteArgs;
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, key, shown};
use crate::cli::client::{Client, block_on};
use crate::cli::output::{self, confirmed};

const EXAMPLES: &str = "Examples:
  a3 delete color

Delete all keys with a prefix, after confirmation:
  a3 delete --prefix session/";

/// Delete a key, or all keys with a prefix.
///
/// Deleting a key that does not exist is not an error.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Delete {
    /// Key, 1 to 1024 bytes.
    #[arg(value_parser = key(), required_unless_present = "prefix")]
    key: Option<KeyArg>,
    /// Delete all keys with this prefix. This is not atomic, so keys written in the meantime may or
    /// may not be deleted.
    #[arg(long, value_parser = key(), conflicts_with_all = ["key", "if_match", "idempotency_key", "trace"])]
    prefix: Option<KeyArg>,
    /// Do not ask for confirmation before deleting a prefix.
    // clap ignores `requires` for an option that conflicts with one that is given.
    #[arg(short, long, conflicts_with = "key")]
    yes: bool,
    #[command(flatten)]
    write: WriteArgs,
}

impl Delete {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        match (&self.prefix, self.key) {
            (Some(prefix), _) => block_on(delete_all(&self.write, &prefix.0, self.yes)),
            (None, key) => {
                let (key, output) = (key.unwrap_or_default(), self.write.output);
                self.write.send(Method::DELETE, &key, None, HeaderMap::new(), Bytes::new())?;
                if let Some(hint) = prefix_hint(&key.0) {
                    output.hint(&hint);
                }
                Ok(())
            }
        }
    }
}

/// Returns a hint for a key that looks like a pattern or a folder.
fn prefix_hint(key: &[u8]) -> Option<String> {
    if !key.contains(&b'*') && !key.ends_with(b"/") {
        return None;
    }
    // The prefix of a pattern such as `a/*.tmp` would delete more than the pattern means.
    let prefix = key.strip_suffix(b"*").unwrap_or(key);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/:._-".contains(byte);
    let can_be_typed =
        prefix.first().is_some_and(|first| *first != b'-') && prefix.iter().all(is_plain);
    let prefix = if can_be_typed { String::from_utf8_lossy(prefix) } else { "PREFIX".into() };
    Some(format!(
        "this deleted only the key with exactly this name; to delete all keys with a prefix: \
         a3 delete --prefix {prefix}"
    ))
}

async fn delete_all(write: &WriteArgs, prefix: &[u8], yes: bool) -> Result<(), CliError> {
    let client = Client::new();
    let (host, parameters) = (&write.request.asked.host, write.request.parameters());
    let deletion = PrefixDeletion { client: &client, host, prefix, parameters };
    if !yes {
        let page = deletion.page(None).await?;
        let more = if page.next.is_some() { " or more" } else { "" };
        let which = match prefix {
            [] => "all keys".to_owned(),
            prefix => format!("all keys that begin with {}", shown(prefix)),
        };
        match confirmed(&format!("delete {which} ({}{more})?", page.items.len()))? {
            Some(true) => {}
            Some(false) => return Err(CliError::Failed("nothing was deleted".into())),
            // A script with an empty variable must not delete everything.
            None if prefix.is_empty() => {
                let needs =
                    "nothing was deleted: an empty prefix means all keys, which needs --yes";
                return Err(CliError::Usage(needs.into()));
            }
            None => write.output.warn_unconfirmed("deleting the keys"),
        }
    }
    let mut result = DeletedKeys::default();
    let ended = deletion.run(&mut result).await;
    let DeletedKeys { deleted, failed, reason } = result;
    if write.output.is_json() {
        output::json(&json!({ "deleted": deleted, "failed": failed }))?;
    } else {
        output::line(&format!("deleted {}", counted(deleted, "key")))?;
    }
    ended?;
    if deleted + failed == 0 {
        hint_at_wildcard(prefix, write.output);
    }
    match reason {
        Some(reason) if failed > 0 => Err(CliError::Unavailable(format!(
            "could not delete {}; run the command again. The first error: {reason}",
            counted(failed, "key")
        ))),
        _ => Ok(()),
    }
}
