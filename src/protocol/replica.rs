//! The rule by which a replica stores records and hints: the last write wins.
//!
//! A replica keeps the record with the greatest version. Whether it receives version 6 and then 7,
//! or 7, 6 and 7 again, it ends up with 7. Because order and duplicates do not matter, read repair,
//! hinted handoff and anti-entropy can all resend a record as an ordinary write.
//!
//! The store loads the row, calls these functions and saves the result in the same transaction. It
//! replies when the transaction is on disk.

use a3_types::{Floor, Hlc, Record, Version};

/// The effect of a `Write` on a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteRule {
    /// Store the record.
    Store,
    /// The row has the same version or a newer one. Nothing changes.
    Superseded,
    /// There is no row, and the record may have been purged. Nothing changes.
    BelowFloor,
    /// The row has the same version but different content. This should never happen, but copies
    /// must still converge: `replace` says whether the record replaces the row.
    Conflict { replace: bool },
}

/// Decides whether to store an incoming record. A newer version replaces the stored one. If the key
/// has no record, the write is stored unless it is old enough to have been purged.
pub fn decide_write(stored: Option<&Record>, floor: &Floor, record: &Record) -> WriteRule {
    match stored {
        None if floor.covers(&record.version, record.written) => WriteRule::BelowFloor,
        None => WriteRule::Store,
        Some(row) if record.version > row.version => WriteRule::Store,
        Some(row) if record.version < row.version || record.checksum == row.checksum => {
            WriteRule::Superseded
        }
        Some(row) => WriteRule::Conflict { replace: record.supersedes(row) },
    }
}

/// Whether a record may replace a damaged row. If the row's version is still `readable`, the record
/// must not be older, because a quorum may depend on this replica having that version.
pub fn may_replace_damaged(readable: Option<Version>, record: &Record) -> bool {
    readable.is_none_or(|version| record.version >= version)
}

/// What to do with an incoming hint, given any stored hint for the same home replica and key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HintDecision {
    /// Store the hint, replacing any older one. If the older hint counted toward a quorum, the new
    /// one is marked as counted too, so that it does not expire.
    Keep { counted: bool },
    /// Keep the stored hint, which is at least as new, but mark it as counting toward a quorum.
    Promote,
    /// The stored hint is at least as new. Nothing changes.
    AlreadyStored,
    /// There is no space left for hints. Nothing changes.
    Full,
}

/// Decides what to do with an incoming hint of size `bytes`. If there is already a hint for the
/// same key and target, `stored` holds its version and whether it counted toward a quorum.
/// `space_left` includes the space that replacing that hint would free.
pub fn decide_hint(
    stored: Option<(Version, bool)>,
    version: Version,
    counted: bool,
    bytes: u64,
    space_left: u64,
) -> HintDecision {
    let was_counted = stored.is_some_and(|(_, counted)| counted);
    if stored.is_some_and(|(stored_version, _)| stored_version >= version) {
        return if counted && !was_counted {
            HintDecision::Promote
        } else {
            HintDecision::AlreadyStored
        };
    }

    if bytes > space_left {
        HintDecision::Full
    } else {
        HintDecision::Keep { counted: counted || was_counted }
    }
}

/// Returns how many milliseconds a timestamp is ahead of the wall clock, if that is more than
/// `skew_max_ms`. Such a timestamp would force all later writes of the key into the future.
pub fn excessive_skew_ms(timestamp: Hlc, wall_ms: u64, skew_max_ms: u64) -> Option<u64> {
    let ahead = timestamp.ms().saturating_sub(wall_ms);
    (ahead > skew_max_ms).then_some(ahead)
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, Key, WriterId};
    use proptest::prelude::*;

    use super::*;

    fn record(hlc: u64, value: Option<u8>) -> Record {
        let key = Key::new("k").unwrap();
        let content = value.map_or(Content::Tombstone, |v| Content::value(vec![v]));
        Record::new(&key, Version::plain(Hlc(hlc), WriterId(1)), Hlc(hlc), content)
    }

    #[test]
    fn floor_rejects_a_record_only_if_no_row_is_stored() {
        let floor = Floor {
            written: Hlc(10),
            version: Version::plain(Hlc(10), WriterId(9)),
            ballot: Default::default(),
        };
        assert_eq!(decide_write(None, &floor, &record(10, Some(1))), WriteRule::BelowFloor);
        assert_eq!(decide_write(None, &floor, &record(11, Some(1))), WriteRule::Store);
        assert_eq!(
            decide_write(Some(&record(5, None)), &floor, &record(10, Some(1))),
            WriteRule::Store
        );
    }

    #[test]
    fn older_record_does_not_replace_a_damaged_row() {
        let readable = Some(record(10, None).version);
        assert!(!may_replace_damaged(readable, &record(9, Some(1))));
        assert!(may_replace_damaged(readable, &record(10, Some(1))));
        assert!(may_replace_damaged(None, &record(9, Some(1))));
    }

    #[test]
    fn hint_is_stored_promoted_ignored_or_rejected() {
        let v = |h| Version::plain(Hlc(h), WriterId(1));
        assert_eq!(decide_hint(None, v(1), false, 5, 5), HintDecision::Keep { counted: false });
        assert_eq!(decide_hint(None, v(1), true, 6, 5), HintDecision::Full);
        assert_eq!(decide_hint(Some((v(1), false)), v(1), true, 6, 5), HintDecision::Promote);
        assert_eq!(decide_hint(Some((v(1), true)), v(1), false, 6, 5), HintDecision::AlreadyStored);
        assert_eq!(
            decide_hint(Some((v(2), false)), v(1), true, 6, 5),
            HintDecision::Promote,
            "the newer hint replaces both"
        );
        assert_eq!(decide_hint(Some((v(2), true)), v(1), true, 6, 5), HintDecision::AlreadyStored);
        assert_eq!(
            decide_hint(Some((v(2), false)), v(1), false, 6, 5),
            HintDecision::AlreadyStored
        );
        assert_eq!(
            decide_hint(Some((v(1), true)), v(2), false, 5, 5),
            HintDecision::Keep { counted: true }
        );
    }

    #[test]
    fn timestamp_may_be_ahead_by_at_most_the_skew_limit() {
        assert_eq!(excessive_skew_ms(Hlc::from_ms(110), 100, 10), None);
        assert_eq!(excessive_skew_ms(Hlc::from_ms(111), 100, 10), Some(11));
        assert_eq!(excessive_skew_ms(Hlc::from_ms(1), 100, 10), None);
    }

    proptest! {
        /// The rule for rows gives the same result as the merge of records.
        #[test]
        fn record_replaces_a_row_exactly_when_it_supersedes_it(
            stored in (0u64..3, prop::option::of(0u8..2)),
            incoming in (0u64..3, prop::option::of(0u8..2)),
        ) {
            let stored = record(stored.0, stored.1);
            let incoming = record(incoming.0, incoming.1);

            let effect = decide_write(Some(&stored), &Floor::default(), &incoming);
            let replaces =
                matches!(effect, WriteRule::Store | WriteRule::Conflict { replace: true });
            prop_assert_eq!(replaces, incoming.supersedes(&stored));
        }
    }
}
