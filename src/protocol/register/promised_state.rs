//! The promises of a majority, and the base that follows from them.

use std::borrow::Cow;

use a3_types::{Accepted, Ballot, Hlc, IdempotencyHistory, NodeNum, Promise, Record, Version};
use smallvec::SmallVec;

use crate::quorum::Replies;

/// The promises of a majority. A proposer judges its condition on their newest state.
pub(super) struct PromisedState<'a> {
    pub(super) promises: SmallVec<[(NodeNum, &'a Promise); 4]>,
    /// The state accepted under the highest ballot, unless that is below the greatest floor.
    pub(super) accepted: Option<&'a Accepted>,
    /// The results recorded under idempotency keys. They outlive a floor until the key is purged.
    recent: Cow<'a, IdempotencyHistory>,
    /// The newest record.
    pub(super) row: Option<&'a Record>,
    pub(super) floor_version: Version,
    pub(super) floor_ballot: Ballot,
}

impl<'a> PromisedState<'a> {
    pub(super) fn of(replies: &'a Replies<Box<Promise>>, now: Hlc) -> Self {
        let promises: SmallVec<[(NodeNum, &Promise); 4]> =
            replies.given().map(|(n, p)| (n, &**p)).collect();
        let all = || promises.iter().map(|(_, p)| *p);
        let floor_ballot = all().map(|p| p.floor.ballot).max().unwrap_or_default();
        let floor_version = all().map(|p| p.floor.version).max().unwrap_or_default();
        let latest = all().filter_map(|p| p.accepted.as_ref()).max_by_key(|a| a.ballot);
        let accepted = latest.filter(|a| a.ballot >= floor_ballot);
        // A state below the floor was chosen if every replica has its record or a newer one,
        // because all copies were compared by then. A replica that gains the slot in the current
        // topology change may not have the record yet, so it is left out.
        let has_record = |p: &Promise, a: &Accepted| match &p.record {
            Some(row) => row.version >= a.version(),
            // A register outlives the tombstone of its key.
            None => a.record.as_ref().is_some_and(|r| p.floor.covers(&r.version, r.written)),
        };
        let is_everywhere =
            |a: &Accepted| replies.given_before_change().all(|(_, p)| has_record(p, a));
        let is_valid =
            |a: &&Accepted| a.ballot >= floor_ballot || a.record.is_none() || is_everywhere(a);
        let row = all()
            .filter_map(|p| p.record.as_ref())
            .reduce(|a, b| if b.supersedes(a) { b } else { a });
        // The purge keeps a state that overruled this one only until the time of these results has
        // passed. Later they count only if the key cannot have been purged since.
        let is_unpurged = |a: &Accepted| {
            a.ballot >= floor_ballot
                || a.version() > floor_version
                || row.is_some() && a.record.as_ref() == row
        };
        let recent = match latest.filter(is_valid) {
            Some(a) if is_unpurged(a) => Cow::Borrowed(&a.recent),
            Some(a) => Cow::Owned(a.recent.needed_at(now)),
            None => Cow::Owned(IdempotencyHistory::NONE),
        };
        Self { accepted, recent, row, floor_version, floor_ballot, promises }
    }

    /// Returns the accepted state if it is newer than every row.
    pub(super) fn newer(&self) -> Option<&'a Accepted> {
        self.accepted
            .filter(|a| a.version() > self.row.map_or_else(Version::default, |r| r.version))
    }

    /// Whether any replica has accepted a record that is newer than every row. This may also be one
    /// that a higher ballot has overruled. Only another accept removes that from its replica, where
    /// it would block the purge of the slot.
    pub(super) fn has_unwritten(&self) -> bool {
        let row = self.row.map_or_else(Version::default, |r| r.version);
        let mut accepted = self.promises.iter().filter_map(|(_, p)| p.accepted.as_ref());
        accepted.any(|a| a.ballot >= self.floor_ballot && a.version() > row)
    }

    /// Returns the accepted state if it is the base.
    pub(super) fn base_state(&self) -> Option<&'a Accepted> {
        self.accepted.filter(|a| {
            a.record.is_some()
                && a.version() >= self.row.map_or_else(Version::default, |r| r.version)
        })
    }

    /// Returns the record on which conditions are judged.
    pub(super) fn base(&self) -> Option<&'a Record> {
        self.newer().map_or(self.row, |a| a.record.as_ref())
    }

    pub(super) fn recent(&self) -> &IdempotencyHistory {
        &self.recent
    }

    /// Whether a majority accepted this record under one ballot. Then no older accepted state can
    /// be chosen any more, and every later state builds on this record.
    pub(super) fn is_chosen(&self, record: &Record) -> bool {
        let mut accepted = self.promises.iter().map(|(_, p)| p.accepted.as_ref());
        let ballot = self.accepted.map(|a| a.ballot);
        accepted.all(|a| {
            a.is_some_and(|a| Some(a.ballot) == ballot && a.record.as_ref() == Some(record))
        })
    }

    pub(super) fn is_unanimous(&self) -> bool {
        self.promises.iter().all(|(_, p)| p.record.as_ref() == self.row)
    }

    pub(super) fn holders(&self, record: &Record) -> SmallVec<[NodeNum; 4]> {
        self.promises
            .iter()
            .filter(|(_, p)| p.record.as_ref() == Some(record))
            .map(|(n, _)| *n)
            .collect()
    }
}
