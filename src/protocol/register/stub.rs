//! Stubs save space by removing a value from the Paxos register once it has been stored in the
//! key's row.
//!
//! A proposer needs the value of an accepted state only if no replica has stored that version or a
//! newer one. Once a replica has, its register keeps just a *stub*: a record with the same version,
//! whose value is the checksum of the original. A proposer can still recognize its own state by the
//! ballot, operation ID and version.
//!
//! A stub is encoded as an ordinary record that expired in 1970, so every release can store and
//! transmit it.
//!
//! Invariant: a condition is never evaluated against a stub. A replica that has lost the row makes
//! no promises until the row has been repaired ([`lacks_value`]).

use a3_types::{Accepted, Content, Floor, Key, Record, Version};

const STUB_EXPIRES_AT_MS: u64 = 1;

pub fn is_stub(record: &Record) -> bool {
    record.expires_at_ms() == Some(STUB_EXPIRES_AT_MS) && record.content_bytes() == size_of::<u64>()
}

/// Replaces the accepted value with a stub if the stored row makes it redundant. Returns `None` if
/// the value should be kept.
///
/// A small value, of at most `copy_bytes_max` bytes including the key, is kept as long as it
/// matches the row. The space saved would not justify rewriting the register.
pub fn replace_if_redundant(
    key: &Key,
    accepted: &Accepted,
    (version, checksum): (Version, u64),
    copy_bytes_max: usize,
) -> Option<Accepted> {
    let record = accepted.record.as_ref()?;
    let is_small = key.as_bytes().len() + record.content_bytes() <= copy_bytes_max;
    let keeps_value = record.is_tombstone()
        || is_stub(record)
        || version < record.version
        || (is_small && checksum == record.checksum);
    (!keeps_value).then(|| Accepted { record: Some(to_stub(key, record)), ..accepted.clone() })
}

/// Restores a stub's value from the stored row, if the row holds the original record. This compares
/// checksums as well as versions, because competing proposals can have the same version.
pub fn restore_value(key: &Key, accepted: &mut Accepted, row: Option<&Record>) {
    if let Some(record) = &mut accepted.record
        && let Some(row) = row
        && is_stub(record)
        && *record == to_stub(key, row)
    {
        record.clone_from(row);
    }
}

/// Whether the register holds a stub whose value is gone, because a damaged row was discarded.
pub fn lacks_value(accepted: &Accepted, row: Option<&Record>, floor: &Floor) -> bool {
    let is_ahead = |stub: &Record| row.is_none_or(|row| row.version < stub.version);
    accepted.ballot >= floor.ballot
        && accepted.record.as_ref().is_some_and(|record| is_stub(record) && is_ahead(record))
}

fn to_stub(key: &Key, record: &Record) -> Record {
    let bytes = record.checksum.to_le_bytes().to_vec().into();
    let content =
        Content::Value { bytes, content_type: None, expires_at_ms: Some(STUB_EXPIRES_AT_MS) };
    Record::new(key, record.version, record.written, content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::register::testing::{b, key, op_id, record, v};

    fn state(record: Record) -> Accepted {
        Accepted { ballot: b(9), op: op_id(1), record: Some(record), recent: Default::default() }
    }

    #[test]
    fn register_keeps_its_value_if_newer_than_the_row_or_equal_and_small() {
        let accepted = record(v(5, 2), "value");
        for (row, copy_bytes_max, keeps_value) in [
            (record(v(5, 0), "older"), 0, true),
            (accepted.clone(), 6, true),
            (accepted.clone(), 5, false),
            (record(v(5, 2), "rival"), 6, false),
            (record(v(6, 0), "newer"), 6, false),
        ] {
            let stub = replace_if_redundant(
                &key(),
                &state(accepted.clone()),
                (row.version, row.checksum),
                copy_bytes_max,
            );
            assert_eq!(stub.is_none(), keeps_value, "{row:?}");
        }
    }

    #[test]
    fn stub_is_filled_only_from_its_own_record() {
        let own = record(v(5, 2), "value");
        let mut accepted = state(to_stub(&key(), &own));

        restore_value(&key(), &mut accepted, Some(&record(v(5, 2), "rival")));
        assert!(accepted.record.as_ref().is_some_and(is_stub));

        restore_value(&key(), &mut accepted, Some(&own));
        assert_eq!(accepted, state(own));
    }
}
