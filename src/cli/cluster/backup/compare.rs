//! Compares a backup with a listing of the cluster. Both are in the order of their keys, so one
//! part and one page are in memory at a time.

use std::collections::VecDeque;

use a3_types::limits::LISTING_ITEMS_MAX;
use a3_types::text::counted;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Serialize};

use super::directory::ClusterBackup;
use super::with_retries;
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, shown};
use crate::cli::client::{Client, Host, fetch};
use crate::rest::key_bytes;
use crate::rest::problem::SomeKeys;

/// A new version gets the time that its value had left, so its expiry time moves a little. Within
/// this many milliseconds, two expiry times count as the same.
const SAME_EXPIRY_MS: u64 = 15_000;

/// A line of a backup, or an item of a listing.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordFields {
    key: String,
    key_base64: Option<String>,
    value: String,
    value_base64: Option<String>,
    content_type: Option<String>,
    expires_at_ms: Option<u64>,
    damaged: bool,
}

#[derive(Clone, Deserialize)]
#[serde(from = "RecordFields")]
pub(super) struct ComparedRecord {
    /// Empty in the last line of a part.
    pub(super) key: Vec<u8>,
    /// The value and its type. `None` if it is damaged.
    content: Option<(Vec<u8>, Option<String>)>,
    expires_at_ms: Option<u64>,
}

impl From<RecordFields> for ComparedRecord {
    fn from(fields: RecordFields) -> Self {
        let value = key_bytes(&fields.value, fields.value_base64.as_deref());
        // An export leaves the default out, and a listing does not.
        let kind = fields.content_type.filter(|kind| kind != "application/octet-stream");
        Self {
            key: key_bytes(&fields.key, fields.key_base64.as_deref()),
            content: (!fields.damaged).then_some((value, kind)),
            expires_at_ms: fields.expires_at_ms,
        }
    }
}

impl ComparedRecord {
    fn difference(&self, current: Option<&Self>, now_ms: u64) -> Difference {
        let end = |record: &Self| record.expires_at_ms.unwrap_or(u64::MAX);
        match current {
            _ if end(self) <= now_ms => Difference::Expired,
            None => Difference::Missing,
            Some(current)
                if current.content == self.content
                    && end(current).abs_diff(end(self)) <= SAME_EXPIRY_MS =>
            {
                Difference::Same
            }
            Some(_) => Difference::Different,
        }
    }
}

/// The keys to restore. The prefixes are in order, and none begins with another one.
pub(super) struct Prefixes(Vec<Vec<u8>>);

impl Prefixes {
    /// Without any prefix, all keys are meant.
    pub(super) fn of(given: &[KeyArg]) -> Result<Self, CliError> {
        let mut prefixes: Vec<Vec<u8>> = given.iter().map(|prefix| prefix.0.clone()).collect();
        // A script with an empty variable must not set everything back.
        if prefixes.iter().any(Vec::is_empty) {
            return Err(CliError::Usage(
                "--prefix is empty; to restore all keys, leave it out".into(),
            ));
        }
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        Ok(Self(if given.is_empty() { vec![Vec::new()] } else { prefixes }))
    }

    /// Returns the records of a part that have one of the prefixes, each with its line.
    pub(super) fn lines<'a>(
        &self,
        part: &'a [u8],
    ) -> impl Iterator<Item = Result<(ComparedRecord, &'a [u8]), CliError>> {
        let is_wanted =
            |key: &[u8]| !key.is_empty() && self.0.iter().any(|prefix| key.starts_with(prefix));
        part.split_inclusive(|byte| *byte == b'\n').filter_map(move |line| {
            match serde_json::from_slice::<ComparedRecord>(line) {
                Ok(record) => is_wanted(&record.key).then_some(Ok((record, line))),
                Err(e) => {
                    Some(Err(CliError::Failed(format!("a line of the backup is no record: {e}"))))
                }
            }
        })
    }

    /// Checks that the backup has a key for each prefix. It may be from after the mistake.
    pub(super) fn check_found(&self, backup: &ClusterBackup) -> Result<(), CliError> {
        let mut unseen: Vec<_> = self.0.iter().filter(|prefix| !prefix.is_empty()).collect();
        let mut parts = backup.manifest.parts.iter();
        while let Some(prefix) = unseen.first() {
            let Some(part) = parts.next() else {
                let why = format!(
                    "it has no key that begins with {}; check the prefix, or name the folder of an older backup",
                    shown(prefix)
                );
                return Err(CliError::of_file(&backup.path, why));
            };
            for line in self.lines(&backup.read(part)?) {
                let (record, _) = line?;
                unseen.retain(|prefix| !record.key.starts_with(prefix));
            }
        }
        Ok(())
    }
}

/// What the cluster has in place of a record of the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    Missing,
    Different,
    Same,
    /// The record itself has expired since.
    Expired,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Differences {
    pub(super) missing: SomeKeys,
    pub(super) different: SomeKeys,
    pub(super) same: u64,
    pub(super) expired: u64,
    /// The keys that only the cluster has.
    new: SomeKeys,
}

impl Differences {
    /// Takes what would happen to missing keys, and to different ones.
    pub(super) fn summary(&self, [missing, different]: [&str; 2]) -> String {
        let line = |keys: &SomeKeys, noun, effect| {
            let names = if keys.count > 0 { format!(": {}", keys.names()) } else { String::new() };
            format!("{} {effect}{names}\n", counted(keys.count, noun))
        };
        line(&self.missing, "missing key", missing)
            + &line(&self.different, "different value", different)
            + &line(&self.new, "new key", "would stay")
            + &format!("{} the same, {} expired since the backup", self.same, self.expired)
    }
}

#[derive(Deserialize)]
struct ComparedPage {
    items: VecDeque<ComparedRecord>,
    next: Option<String>,
    strict: bool,
    covered: Option<bool>,
}

#[derive(Clone)]
pub(super) struct Comparison<'a> {
    client: &'a Client,
    host: &'a Host,
    /// The prefixes that are not listed to their end, and the cursor in the first one.
    prefixes: &'a [Vec<u8>],
    cursor: Option<String>,
    listed: VecDeque<ComparedRecord>,
    differences: Differences,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        client: &'a Client,
        host: &'a Host,
        Prefixes(prefixes): &'a Prefixes,
    ) -> Self {
        Self {
            client,
            host,
            prefixes,
            cursor: None,
            listed: VecDeque::new(),
            differences: Differences::default(),
        }
    }

    /// Compares the next record of the backup.
    pub(super) async fn next(
        &mut self,
        record: &ComparedRecord,
        now_ms: u64,
    ) -> Result<Difference, CliError> {
        while let Some(new) = self.take_if(|key| *key < record.key).await? {
            self.differences.new.push(&new.key);
        }
        let current = self.take_if(|key| *key == record.key).await?;
        let difference = record.difference(current.as_ref(), now_ms);
        match difference {
            Difference::Missing => self.differences.missing.push(&record.key),
            Difference::Different => self.differences.different.push(&record.key),
            Difference::Same => self.differences.same += 1,
            Difference::Expired => self.differences.expired += 1,
        }
        Ok(difference)
    }

    pub(super) fn so_far(self) -> Differences {
        self.differences
    }

    /// Also counts the new keys after the last one of the backup.
    pub(super) async fn finish(mut self) -> Result<Differences, CliError> {
        while let Some(new) = self.take_if(|_| true).await? {
            self.differences.new.push(&new.key);
        }
        Ok(self.differences)
    }

    /// Returns the next key of the cluster, if it is the wanted one.
    async fn take_if(
        &mut self,
        is_wanted: impl Fn(&Vec<u8>) -> bool,
    ) -> Result<Option<ComparedRecord>, CliError> {
        while self.listed.is_empty()
            && let [prefix, rest @ ..] = self.prefixes
        {
            let page = with_retries(self.host, async || self.page(prefix).await).await?;
            (self.listed, self.cursor) = (page.items, page.next);
            if self.cursor.is_none() {
                self.prefixes = rest;
            }
        }
        Ok(self.listed.pop_front_if(|record| is_wanted(&record.key)))
    }

    async fn page(&self, prefix: &[u8]) -> Result<ComparedPage, CliError> {
        let prefix = percent_encode(prefix, NON_ALPHANUMERIC);
        let cursor =
            self.cursor.as_ref().map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
        let path = format!(
            "/kv?values=true&timeout=10s&limit={LISTING_ITEMS_MAX}&prefix={prefix}{cursor}"
        );
        let page: ComparedPage = fetch(self.client, self.host, &path).await?;
        // Such a page may still show a value that was deleted.
        let why = "too many replicas are down to compare the keys; start the members that a3 status lists";
        if page.covered.unwrap_or(page.strict) {
            Ok(page)
        } else {
            Err(CliError::Unavailable(why.into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn value_type_and_expiry_are_compared_but_not_their_encoding() {
        let record = |json: Value| ComparedRecord::deserialize(json).unwrap();
        let saved = record(json!({"key": "k", "value": "a", "expires_at_ms": 9}));
        let against = |json| saved.difference(Some(&record(json)), 0);
        let same = json!({"value_base64": "YQ==", "content_type": "application/octet-stream", "expires_at_ms": 12});
        assert_eq!(against(same), Difference::Same);
        for other in [
            json!({"value": "b", "expires_at_ms": 9}),
            json!({"value": "a"}),
            json!({"value": "a", "content_type": "text/plain", "expires_at_ms": 9}),
        ] {
            assert_eq!(against(other), Difference::Different);
        }
        assert_eq!(
            [8, 9].map(|now| saved.difference(None, now)),
            [Difference::Missing, Difference::Expired]
        );
    }
}
