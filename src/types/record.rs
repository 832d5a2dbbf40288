//! A record: the stored value or tombstone of a key, with its version.
//!
//! Invariants:
//! - The checksum covers the key and every field, so a read detects a row that was damaged or
//!   swapped with another key's row. The checksum is computed when the record is built, and the
//!   record never changes afterward.
//! - A replica keeps the record with the greater version. If a restore leaves different contents
//!   under the same version, [`Record::supersedes`] breaks the tie, so replicas still converge.

use std::fmt;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::key::Key;
use super::limits::CONTENT_TYPE_BYTES_MAX;
use super::version::{Hlc, Version};

/// A media type as the client sent it: visible ASCII and spaces, 1 to `CONTENT_TYPE_BYTES_MAX`
/// bytes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct ContentType(Bytes);

/// The error returned for an invalid content type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a content type must be 1 to {CONTENT_TYPE_BYTES_MAX} visible ASCII characters")]
pub struct ContentTypeError;

impl ContentType {
    /// # Errors
    /// Fails if the input is empty, too long or not printable ASCII.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, ContentTypeError> {
        let bytes = bytes.into();
        let printable = bytes.iter().all(|b| (0x20..0x7f).contains(b));
        if bytes.is_empty() || bytes.len() > CONTENT_TYPE_BYTES_MAX || !printable {
            return Err(ContentTypeError);
        }
        Ok(Self(bytes))
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub fn as_str(&self) -> &str {
        // The constructor accepts only printable ASCII, so the default is never used.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

impl fmt::Debug for ContentType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Content {
    Value {
        bytes: Bytes,
        /// `None` means `application/octet-stream`.
        content_type: Option<ContentType>,
        /// The expiry time in Unix milliseconds. From then on, reads treat the key as absent.
        expires_at_ms: Option<u64>,
    },
    Tombstone,
}

impl Content {
    pub fn value(bytes: impl Into<Bytes>) -> Self {
        Content::Value { bytes: bytes.into(), content_type: None, expires_at_ms: None }
    }

    /// Returns the expiry time in Unix milliseconds, or `None` for a tombstone or a value that
    /// never expires.
    pub fn expires_at_ms(&self) -> Option<u64> {
        if let Content::Value { expires_at_ms, .. } = self { *expires_at_ms } else { None }
    }

    /// Returns the combined size of the value and content type in bytes.
    pub fn size(&self) -> usize {
        match self {
            Content::Value { bytes, content_type, .. } => {
                bytes.len() + content_type.as_ref().map_or(0, |c| c.bytes().len())
            }
            Content::Tombstone => 0,
        }
    }
}

/// A total order over the copies of a key, in which the greatest copy wins. Two different contents
/// should never share a version. If they do, a tombstone beats a value, and the checksum breaks any
/// remaining tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyOrder {
    pub version: Version,
    pub tombstone: bool,
    pub checksum: u64,
}

/// One version of one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    pub version: Version,
    /// When the record was created. This is used to compute its age, whereas `version` decides
    /// which record is newer. For a conditional write, it is the time of the first Paxos ballot.
    /// For the tombstone of an expired value, it is the expiry time.
    pub written: Hlc,
    pub content: Content,
    /// The xxh3-64 hash of the key and all other fields of the record.
    pub checksum: u64,
}

impl Record {
    /// Builds a record for `key` and computes its checksum.
    pub fn new(key: &Key, version: Version, written: Hlc, content: Content) -> Self {
        let checksum = record_hasher(key, &version, written, &content).digest();
        Self { version, written, content, checksum }
    }

    /// Whether the checksum matches this key and record. If not, a disk or message was damaged.
    pub fn is_intact(&self, key: &Key) -> bool {
        self.checksum == self.partial_checksum(key).digest()
    }

    /// Returns a hasher that has consumed the key and this record. A caller can leave the record's
    /// value empty, and then stream a large value into the hasher to compute the checksum.
    pub fn partial_checksum(&self, key: &Key) -> Xxh3Default {
        record_hasher(key, &self.version, self.written, &self.content)
    }

    /// Returns a deep copy, which does not keep the original's buffer alive.
    pub fn deep_copy(&self) -> Self {
        let mut record = self.clone();
        if let Content::Value { bytes, content_type, .. } = &mut record.content {
            *bytes = Bytes::copy_from_slice(bytes);
            if let Some(ContentType(name)) = content_type {
                *name = Bytes::copy_from_slice(name);
            }
        }
        record
    }

    pub fn is_tombstone(&self) -> bool {
        matches!(self.content, Content::Tombstone)
    }

    /// Whether a read at `now` returns a value.
    pub fn is_live(&self, now: Hlc) -> bool {
        !self.is_tombstone() && !self.is_expired(now)
    }

    pub fn expires_at_ms(&self) -> Option<u64> {
        self.content.expires_at_ms()
    }

    pub fn is_expired(&self, now: Hlc) -> bool {
        self.expires_at_ms().is_some_and(|at| at <= now.ms())
    }

    /// Returns the tombstone that replaces the value when it expires, or `None` if it never
    /// expires. Every node computes the same tombstone, regardless of the current time.
    pub fn expiry_tombstone(&self, key: &Key) -> Option<Record> {
        // The tombstone must not predate the value, whose timestamp may come from a fast clock.
        let written = Hlc::from_ms(self.expires_at_ms()?).max(self.written);
        Some(Self::new(key, self.version.expiry(), written, Content::Tombstone))
    }

    /// Returns the expiry tombstone if the value has expired.
    pub fn tombstone_if_expired(&self, now: Hlc, key: &Key) -> Option<Record> {
        if self.is_expired(now) { self.expiry_tombstone(key) } else { None }
    }

    /// Returns a copy of this record with a new version and write time. The expiry time is
    /// unchanged.
    pub fn with_version(&self, key: &Key, version: Version) -> Record {
        Self::new(key, version, version.hlc, self.content.clone())
    }

    /// Returns the size used for limits and metrics: the value and content type, but not the key.
    pub fn content_bytes(&self) -> usize {
        self.content.size()
    }

    pub fn copy_order(&self) -> CopyOrder {
        CopyOrder { version: self.version, tombstone: self.is_tombstone(), checksum: self.checksum }
    }

    /// Whether this record replaces the other on a replica.
    pub fn supersedes(&self, other: &Record) -> bool {
        self.copy_order() > other.copy_order()
    }
}

fn record_hasher(key: &Key, version: &Version, written: Hlc, content: &Content) -> Xxh3Default {
    // Including the lengths of the key and content type keeps the hashed bytes unambiguous.
    let mut header = [0u8; 40];
    header[..4].copy_from_slice(&(key.as_bytes().len() as u32).to_le_bytes());
    header[4..12].copy_from_slice(&version.hlc.0.to_le_bytes());
    header[12..16].copy_from_slice(&version.writer.0.to_le_bytes());
    header[16..20].copy_from_slice(&version.rmw.to_le_bytes());
    header[20..28].copy_from_slice(&written.0.to_le_bytes());
    if let Content::Value { content_type, expires_at_ms, .. } = content {
        header[28] =
            1 | u8::from(content_type.is_some()) << 1 | u8::from(expires_at_ms.is_some()) << 2;
        header[29] = content_type.as_ref().map_or(0, |c| c.bytes().len() as u8);
        header[30..38].copy_from_slice(&expires_at_ms.unwrap_or(0).to_le_bytes());
    }

    let mut hash = Xxh3Default::new();
    hash.update(&header);
    hash.update(key.as_bytes());
    if let Content::Value { bytes, content_type, .. } = content {
        if let Some(content_type) = content_type {
            hash.update(content_type.bytes());
        }
        hash.update(bytes);
    }
    hash
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::WriterId;

    fn key(text: &str) -> Key {
        Key::new(text.to_owned()).unwrap()
    }

    fn version(hlc: u64) -> Version {
        Version::plain(Hlc(hlc), WriterId(1))
    }

    #[test]
    fn checksum_covers_the_key_and_each_field() {
        let content = |v: &'static str, t: Option<&'static str>, e| Content::Value {
            bytes: Bytes::from(v),
            content_type: t.map(|t| ContentType::new(t).unwrap()),
            expires_at_ms: e,
        };
        let all = [
            Record::new(&key("k"), version(1), Hlc(1), content("ab", None, None)),
            Record::new(&key("l"), version(1), Hlc(1), content("ab", None, None)),
            Record::new(&key("k"), version(2), Hlc(1), content("ab", None, None)),
            Record::new(&key("k"), version(1), Hlc(2), content("ab", None, None)),
            Record::new(&key("k"), version(1), Hlc(1), content("ab", Some("a"), None)),
            Record::new(&key("k"), version(1), Hlc(1), content("b", Some("a"), None)),
            Record::new(&key("k"), version(1), Hlc(1), content("ab", None, Some(0))),
            Record::new(&key("k"), version(1), Hlc(1), content("", None, None)),
            Record::new(&key("k"), version(1), Hlc(1), Content::Tombstone),
        ];

        let sums: std::collections::BTreeSet<u64> = all.iter().map(|r| r.checksum).collect();
        assert_eq!(sums.len(), all.len());
        assert!(all[0].is_intact(&key("k")));
        assert!(!all[0].is_intact(&key("l")));
    }

    #[test]
    fn value_expires_exactly_at_its_millisecond() {
        let content =
            Content::Value { bytes: Bytes::new(), content_type: None, expires_at_ms: Some(10) };
        let record = Record::new(&key("k"), version(1), Hlc(1), content);
        assert!(record.is_live(Hlc::from_ms(9)));
        assert!(!record.is_live(Hlc::from_ms(10)));
    }

    #[test]
    fn expiry_tombstone_supersedes_only_its_own_value() {
        let k = key("k");
        let content =
            |at| Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: at };
        let value = Record::new(&k, version(Hlc::from_ms(2).0), Hlc::from_ms(2), content(Some(10)));
        let end = value.expiry_tombstone(&k).unwrap();
        assert_eq!((end.version, end.written), (value.version.expiry(), Hlc::from_ms(10)));

        let ahead =
            Record::new(&k, version(Hlc::from_ms(12).0), Hlc::from_ms(12), content(Some(10)));
        assert_eq!(
            ahead.expiry_tombstone(&k).map(|end| end.written),
            Some(ahead.written),
            "never earlier than the value"
        );

        assert!(end.is_intact(&k));
        assert!(end.is_tombstone());
        assert!(end.supersedes(&value));
        assert!(end.expiry_tombstone(&k).is_none());

        let built = Record::new(
            &k,
            value.version.next_conditional().unwrap(),
            Hlc::from_ms(3),
            content(None),
        );
        assert!(built.supersedes(&end));
        assert!(built.expiry_tombstone(&k).is_none());
    }

    #[test]
    fn restamped_write_keeps_its_expiry_time() {
        let k = key("k");
        let content =
            |at| Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: at };
        let first = version(Hlc::from_ms(2).0);
        let again = version(Hlc::from_ms(50).0);
        let stamped = |at| Record::new(&k, first, first.hlc, content(at)).with_version(&k, again);

        assert_eq!(stamped(Some(12)), Record::new(&k, again, again.hlc, content(Some(12))));
        assert_eq!(stamped(None), Record::new(&k, again, again.hlc, content(None)));
    }

    proptest! {
        /// Two replicas that receive the same records in any order end with the same one.
        #[test]
        fn merge_converges(records in prop::collection::vec((0u64..3, 0u8..3), 1..8)) {
            let k = key("k");
            let built: Vec<Record> = records.iter().map(|(h, v)| {
                let content = if *v == 0 { Content::Tombstone } else { Content::value(vec![*v]) };
                Record::new(&k, version(*h), Hlc(*h), content)
            }).collect();

            let merge = |a: Record, b: &Record| if b.supersedes(&a) { b.clone() } else { a };
            let forward = built.iter().skip(1).fold(built[0].clone(), merge);
            let backward = built.iter().rev().skip(1).fold(built[built.len() - 1].clone(), merge);
            prop_assert_eq!(forward, backward);
        }
    }
}
