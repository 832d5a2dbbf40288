//! Compares a backup with a listing of the cluster. Both are sorted by key, so only one line of the
//! backup and one page of the listing need to be in memory at a time. Of each value, only a hash is
//! kept.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use a3_types::limits::LISTING_ITEMS_MAX;
use a3_types::text::pluralize;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use ring::digest::{Context, Digest, SHA256, digest};
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize};

use super::directory::ClusterBackup;
use super::files::{Line, VerifiedFile};
use super::with_retries;
use crate::rest::key_bytes;
use crate::rest::problem::SomeKeys;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, display_key};
use crate::toolkit::client::{Client, Host, fetch};

/// Two expiry times count as equal if they differ by at most this much. A restored value is written
/// with its remaining TTL, so its expiry time shifts slightly.
const EXPIRY_TOLERANCE_MS: u64 = 15_000;
/// Base64 is decoded in pieces of this length, which is a multiple of its four-character groups.
const BASE64_PIECE_BYTES: usize = 64 * 1024;

/// The JSON fields that a backup line and a listing item have in common.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordFields<'a> {
    key: String,
    key_base64: Option<String>,
    #[serde(deserialize_with = "hash_text")]
    value: Option<Digest>,
    #[serde(borrow)]
    value_base64: Cow<'a, str>,
    content_type: Option<String>,
    expires_at_ms: Option<u64>,
    damaged: bool,
}

impl RecordFields<'_> {
    /// Returns the SHA-256 of the value's bytes, whichever field holds them, or `None` if they are
    /// not valid base64. The import then rejects only that line.
    fn value_hash(&self) -> Option<Vec<u8>> {
        if let Some(hash) = self.value {
            return Some(hash.as_ref().to_vec());
        }

        let mut hash = Context::new(&SHA256);
        for piece in self.value_base64.as_bytes().chunks(BASE64_PIECE_BYTES) {
            hash.update(&BASE64_STANDARD.decode(piece).ok()?);
        }
        Some(hash.finish().as_ref().to_vec())
    }
}

/// Hashes a JSON string in the parser's buffer, because a copy could take 64 MiB.
fn hash_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Digest>, D::Error> {
    struct TextHasher;

    impl Visitor<'_> for TextHasher {
        type Value = Digest;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("a string")
        }

        fn visit_str<E>(self, text: &str) -> Result<Digest, E> {
            Ok(digest(&SHA256, text.as_bytes()))
        }
    }

    deserializer.deserialize_str(TextHasher).map(Some)
}

#[derive(Clone, Deserialize)]
#[serde(from = "RecordFields")]
pub(super) struct ComparedRecord {
    /// The key, which is empty if this is the summary line that ends a backup part.
    pub(super) key: Vec<u8>,
    /// The value's hash and its content type, or `None` if the value is damaged.
    content: Option<(Vec<u8>, Option<String>)>,
    expires_at_ms: Option<u64>,
}

impl From<RecordFields<'_>> for ComparedRecord {
    fn from(fields: RecordFields<'_>) -> Self {
        let value_hash = if fields.damaged { None } else { fields.value_hash() };
        // Exports omit the default content type, whereas listings include it.
        let content_type =
            fields.content_type.filter(|content_type| content_type != "application/octet-stream");

        Self {
            key: key_bytes(&fields.key, fields.key_base64.as_deref()),
            content: value_hash.map(|hash| (hash, content_type)),
            expires_at_ms: fields.expires_at_ms,
        }
    }
}

impl ComparedRecord {
    fn difference(&self, current: Option<&Self>, now_ms: u64) -> Difference {
        let expiry = |record: &Self| record.expires_at_ms.unwrap_or(u64::MAX);
        if expiry(self) <= now_ms {
            return Difference::Expired;
        }
        let Some(current) = current else { return Difference::Missing };

        let has_same_expiry = expiry(current).abs_diff(expiry(self)) <= EXPIRY_TOLERANCE_MS;
        if current.content == self.content && has_same_expiry {
            Difference::Same
        } else {
            Difference::Different
        }
    }
}

/// A record of a backup, and the position of its line in the part.
type PlacedRecord = (ComparedRecord, Range<u64>);

/// The key prefixes to restore. They are sorted and do not overlap.
pub(super) struct Prefixes(Vec<Vec<u8>>);

impl Prefixes {
    /// Builds the set from the `--prefix` arguments. Without any arguments, it matches all keys.
    pub(super) fn new(arguments: &[KeyArg]) -> Result<Self, CliError> {
        if arguments.is_empty() {
            return Ok(Self(vec![Vec::new()]));
        }

        // An empty prefix usually comes from an unset shell variable. Reject it, because it would
        // roll back every key in the cluster.
        if arguments.iter().any(|prefix| prefix.0.is_empty()) {
            return Err(CliError::Usage(
                "--prefix is empty; to restore all keys, leave it out".into(),
            ));
        }

        let mut prefixes: Vec<Vec<u8>> = arguments.iter().map(|prefix| prefix.0.clone()).collect();
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        Ok(Self(prefixes))
    }

    /// Returns the records in `part` that match one of the prefixes.
    pub(super) fn matching_records(
        &self,
        part: &VerifiedFile,
    ) -> Result<impl Iterator<Item = Result<PlacedRecord, CliError>>, CliError> {
        let is_wanted =
            |key: &[u8]| !key.is_empty() && self.0.iter().any(|prefix| key.starts_with(prefix));
        let invalid_record =
            |error| CliError::Failed(format!("the backup contains an invalid record: {error}"));

        let records = part.lines()?.map(move |line| {
            let Line { text, position } = line?;
            let record: ComparedRecord = serde_json::from_slice(&text).map_err(invalid_record)?;
            Ok(is_wanted(&record.key).then_some((record, position)))
        });
        Ok(records.filter_map(Result::transpose))
    }

    /// Checks that every prefix matches at least one key in the backup. Without this check,
    /// restoring from a backup taken after the keys were deleted would do nothing and still report
    /// success.
    pub(super) fn check_all_match(&self, backup: &ClusterBackup) -> Result<(), CliError> {
        let mut unmatched: Vec<_> = self.0.iter().filter(|prefix| !prefix.is_empty()).collect();
        let mut parts = backup.manifest.parts.iter();

        while let Some(prefix) = unmatched.first() {
            let Some(part) = parts.next() else {
                let reason = format!(
                    "the backup contains no key that begins with {}; check the prefix, or specify \
                     an older backup",
                    display_key(prefix)
                );
                return Err(CliError::for_path(&backup.path, reason));
            };

            for line in self.matching_records(&backup.open_file(part)?)? {
                let (record, _) = line?;
                unmatched.retain(|prefix| !record.key.starts_with(prefix));
            }
        }
        Ok(())
    }
}

/// How a key in the cluster compares with its record in the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    Missing,
    Different,
    Same,
    /// The record has expired since the backup was taken.
    Expired,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Differences {
    pub(super) missing: SomeKeys,
    pub(super) different: SomeKeys,
    pub(super) same: u64,
    pub(super) expired: u64,
    /// The keys that are in the cluster but not in the backup.
    new: SomeKeys,
}

impl Differences {
    /// Formats the counts, along with the effect that a restore would have on each kind of key.
    pub(super) fn summary(&self, missing_effect: &str, different_effect: &str) -> String {
        let line = |keys: &SomeKeys, noun, effect| {
            let names =
                if keys.count > 0 { format!(": {}", keys.format_sample()) } else { String::new() };
            format!("{} {effect}{names}\n", pluralize(keys.count, noun))
        };

        line(&self.missing, "missing key", missing_effect)
            + &line(&self.different, "different value", different_effect)
            + &line(&self.new, "new key", "would stay")
            + &format!("{} the same, {} expired since the backup", self.same, self.expired)
    }
}

#[derive(Deserialize)]
struct ListingPage {
    items: VecDeque<ComparedRecord>,
    next: Option<String>,
}

/// A merge join between the backup's records, which the caller feeds in, and the cluster's keys.
#[derive(Clone)]
pub(super) struct Comparison<'a> {
    client: &'a Client,
    host: &'a Host,
    prefixes: &'a [Vec<u8>],
    /// The prefixes that have not been fully listed yet.
    remaining_prefixes: &'a [Vec<u8>],
    /// The cursor for the next page of keys under `prefixes[0]`.
    cursor: Option<String>,
    buffered_records: VecDeque<ComparedRecord>,
    /// The last key from the backup that was compared. Listings begin after it.
    last_key: Option<Vec<u8>>,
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
            remaining_prefixes: prefixes,
            cursor: None,
            buffered_records: VecDeque::new(),
            last_key: None,
            differences: Differences::default(),
        }
    }

    /// Compares one record from the backup with the cluster. Records must be passed in key order.
    pub(super) async fn compare(
        &mut self,
        record: &ComparedRecord,
        now_ms: u64,
    ) -> Result<Difference, CliError> {
        while let Some(new) = self.take_if(|key| *key < record.key).await? {
            self.differences.new.push(&new.key);
        }

        let current = self.take_if(|key| *key == record.key).await?;
        self.last_key = Some(record.key.clone());

        let difference = record.difference(current.as_ref(), now_ms);
        match difference {
            Difference::Missing => self.differences.missing.push(&record.key),
            Difference::Different => self.differences.different.push(&record.key),
            Difference::Same => self.differences.same += 1,
            Difference::Expired => self.differences.expired += 1,
        }
        Ok(difference)
    }

    /// Discards the pages that were listed ahead, because their keys may have been written since.
    pub(super) fn list_again(&mut self) {
        self.remaining_prefixes = self.prefixes;
        self.cursor = None;
        self.buffered_records.clear();
    }

    /// Forgets the matches beyond the first `same_before`, and returns their number.
    pub(super) fn take_matches_beyond(&mut self, same_before: u64) -> u64 {
        let new_matches = self.differences.same.saturating_sub(same_before);
        self.differences.same -= new_matches;
        new_matches
    }

    pub(super) fn match_count(&self) -> u64 {
        self.differences.same
    }

    pub(super) fn into_differences(self) -> Differences {
        self.differences
    }

    /// Counts the cluster's keys that sort after the backup's last key, and returns the result.
    pub(super) async fn finish(mut self) -> Result<Differences, CliError> {
        while let Some(new) = self.take_if(|_| true).await? {
            self.differences.new.push(&new.key);
        }
        Ok(self.differences)
    }

    /// Consumes the cluster's next record if its key satisfies `is_wanted`.
    async fn take_if(
        &mut self,
        is_wanted: impl Fn(&Vec<u8>) -> bool,
    ) -> Result<Option<ComparedRecord>, CliError> {
        while self.buffered_records.is_empty()
            && let [prefix, rest @ ..] = self.remaining_prefixes
        {
            let page = with_retries(self.host, async || self.fetch_page(prefix).await).await?;
            self.buffered_records = page.items;
            self.cursor = page.next;
            if self.cursor.is_none() {
                self.remaining_prefixes = rest;
            }
        }

        Ok(self.buffered_records.pop_front_if(|record| is_wanted(&record.key)))
    }

    async fn fetch_page(&self, prefix: &[u8]) -> Result<ListingPage, CliError> {
        let prefix = percent_encode(prefix, NON_ALPHANUMERIC);
        let start = match (&self.cursor, &self.last_key) {
            (Some(cursor), _) => format!("&cursor={cursor}"),
            (None, Some(key)) => format!("&after={}", percent_encode(key, NON_ALPHANUMERIC)),
            (None, None) => String::new(),
        };
        let path =
            format!("/kv?values=true&timeout=10s&limit={LISTING_ITEMS_MAX}&prefix={prefix}{start}");
        fetch(self.client, self.host, &path)
            .await
            .map_err(|error| error.with_quorum_required("comparing the keys"))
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

        let same = json!({
            "value_base64": "YQ==", "content_type": "application/octet-stream", "expires_at_ms": 12,
        });
        assert_eq!(against(same), Difference::Same);

        for other in [
            json!({"value": "b", "expires_at_ms": 9}),
            json!({"value": "a"}),
            json!({"value_base64": "!", "expires_at_ms": 9}),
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
