//! The preconditions of a conditional write (RFC 9110, section 13).

use super::id::NodeNum;
use super::record::Record;
use super::version::{Hlc, Version};

/// A list of entity tags, or any tag.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum EntityTags {
    /// The wildcard `*`, which matches any version.
    Any,
    /// A list of versions. Tags that are not valid versions can never match, so they are omitted.
    Of(Vec<Version>),
}

impl EntityTags {
    fn matches_record(&self, current: Option<&Record>) -> bool {
        current.is_some_and(|record| match self {
            EntityTags::Any => true,
            EntityTags::Of(versions) => versions.contains(&record.version),
        })
    }
}

/// Identifies a create that is willing to wait in its key's line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// When the client first arrived. The line is sorted by this.
    pub ticket: Hlc,
    /// The same for all copies of one request.
    pub request: u64,
    /// The node that holds the client's connection.
    pub node: NodeNum,
}

/// The preconditions of one request. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Condition {
    pub if_match: Option<EntityTags>,
    pub if_none_match: Option<EntityTags>,
    /// Unix time in seconds. Ignored if `if_match` is set.
    pub if_unmodified_since: Option<u64>,
    /// The hybrid clock's value at `if_unmodified_since`, set by the node that evaluates the
    /// condition. Records written up to this timestamp count as unmodified, even if the hybrid
    /// clock was ahead of the wall clock.
    pub timestamp_then: Hlc,
    /// If set, it must also be this request's turn. The proposer checks that before Paxos begins.
    pub place: Option<Place>,
}

impl Condition {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a condition that always fails.
    pub fn never() -> Self {
        Self { if_match: Some(EntityTags::Of(Vec::new())), ..Self::default() }
    }

    /// Sets `timestamp_then`, given a function that maps Unix seconds to hybrid timestamps.
    pub fn resolve_date_to_timestamp(&mut self, timestamp_at: impl Fn(u64) -> Hlc) {
        self.timestamp_then = self.if_unmodified_since.map_or(Hlc::ZERO, timestamp_at);
    }

    /// Evaluates the condition against the live record, in the order given by RFC 9110, section
    /// 13.2.2. Times are compared in whole seconds, as in `Last-Modified`. A key without a value
    /// has no modification time, so it satisfies any `if_unmodified_since`.
    pub fn is_met_by(&self, current: Option<&Record>) -> bool {
        let is_unchanged = match (&self.if_match, self.if_unmodified_since) {
            (Some(tags), _) => tags.matches_record(current),
            (None, Some(since)) => current.is_none_or(|record| {
                record.written.ms() / 1000 <= since || record.written <= self.timestamp_then
            }),
            (None, None) => true,
        };

        is_unchanged
            && !self.if_none_match.as_ref().is_some_and(|tags| tags.matches_record(current))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Content, Key, WriterId};

    fn record(hlc: u64) -> Record {
        let version = Version::plain(Hlc::from_ms(hlc), WriterId(1));
        Record::new(&Key::new("k").unwrap(), version, version.hlc, Content::value("v"))
    }

    #[test]
    fn preconditions_are_checked_with_and_without_a_value() {
        let current = record(5_000);
        let other = record(6_000);
        let of = |record: &Record| Some(EntityTags::Of(vec![record.version]));
        let is_met =
            |condition: Condition| (condition.is_met_by(Some(&current)), condition.is_met_by(None));
        let none = Condition::default;

        assert_eq!(is_met(none()), (true, true));
        assert_eq!(is_met(Condition { if_match: Some(EntityTags::Any), ..none() }), (true, false));
        assert_eq!(is_met(Condition { if_match: of(&current), ..none() }), (true, false));
        assert_eq!(is_met(Condition { if_match: of(&other), ..none() }), (false, false));
        assert_eq!(
            is_met(Condition { if_match: Some(EntityTags::Of(Vec::new())), ..none() }),
            (false, false)
        );

        assert_eq!(
            is_met(Condition { if_none_match: Some(EntityTags::Any), ..none() }),
            (false, true)
        );
        assert_eq!(is_met(Condition { if_none_match: of(&current), ..none() }), (false, true));
        assert_eq!(is_met(Condition { if_none_match: of(&other), ..none() }), (true, true));

        assert_eq!(is_met(Condition { if_unmodified_since: Some(5), ..none() }), (true, true));
        assert_eq!(is_met(Condition { if_unmodified_since: Some(4), ..none() }), (false, true));
    }

    #[test]
    fn etag_overrides_the_time_and_both_etag_conditions_must_hold() {
        let current = record(5_000);
        let of = Some(EntityTags::Of(vec![current.version]));
        let dated = Condition {
            if_match: of.clone(),
            if_unmodified_since: Some(4),
            ..Condition::default()
        };
        assert!(dated.is_met_by(Some(&current)));

        let both = Condition {
            if_match: Some(EntityTags::Any),
            if_none_match: of,
            ..Condition::default()
        };
        assert!(!both.is_met_by(Some(&current)));
    }
}
