//! Works out the current state of a key from the promises of a majority.

use std::borrow::Cow;

use a3_types::{Accepted, Ballot, Hlc, IdempotencyHistory, NodeNum, Promise, Record, Version};
use smallvec::SmallVec;

use crate::quorum::Replies;

/// The combined promises of a majority, against which a proposer evaluates its conditions.
pub(super) struct PromisedState<'a> {
    pub(super) promises: SmallVec<[(NodeNum, &'a Promise); 4]>,
    /// The state accepted under the highest ballot, unless a purge has invalidated that ballot.
    pub(super) accepted: Option<&'a Accepted>,
    /// The results recorded under idempotency keys, which are returned to retried requests.
    recent_results: Cow<'a, IdempotencyHistory>,
    /// The newest record that any of these replicas has stored for the key.
    pub(super) newest_record: Option<&'a Record>,
    pub(super) floor_version: Version,
    pub(super) floor_ballot: Ballot,
}

impl<'a> PromisedState<'a> {
    pub(super) fn from_replies(replies: &'a Replies<Box<Promise>>, now: Hlc) -> Self {
        let promises: SmallVec<[(NodeNum, &Promise); 4]> =
            replies.received().map(|(n, p)| (n, &**p)).collect();
        let all = || promises.iter().map(|(_, p)| *p);

        let floor_ballot = all().map(|p| p.floor.ballot).max().unwrap_or_default();
        let floor_version = all().map(|p| p.floor.version).max().unwrap_or_default();
        let latest = all().filter_map(|p| p.accepted.as_ref()).max_by_key(|a| a.ballot);
        let accepted = latest.filter(|a| a.ballot >= floor_ballot);
        let newest_record = all()
            .filter_map(|p| p.record.as_ref())
            .reduce(|a, b| if b.supersedes(a) { b } else { a });

        let recent = match latest {
            Some(state) if state.ballot >= floor_ballot => Cow::Borrowed(&state.recent),
            // This state was accepted under a ballot below the purge floor. Use the request results
            // that it contains only if Paxos is known to have chosen it.
            Some(state) if is_written_everywhere(state, replies) => {
                // If the key has been purged, a later state may have replaced this one and then
                // been purged too. In that case, keep only the unexpired results. They are still
                // valid, because a state is never purged before the results that it invalidated
                // have expired.
                let is_current_row =
                    newest_record.is_some() && state.record.as_ref() == newest_record;
                if state.version() > floor_version || is_current_row {
                    Cow::Borrowed(&state.recent)
                } else {
                    Cow::Owned(state.recent.unexpired_at(now))
                }
            }
            _ => Cow::Owned(IdempotencyHistory::NONE),
        };

        Self {
            accepted,
            recent_results: recent,
            newest_record,
            floor_version,
            floor_ballot,
            promises,
        }
    }

    fn row_version(&self) -> Version {
        self.newest_record.map_or_else(Version::default, |row| row.version)
    }

    /// Returns the accepted state if its record is newer than all stored copies of the key.
    fn unwritten_state(&self) -> Option<&'a Accepted> {
        self.accepted.filter(|state| state.version() > self.row_version())
    }

    /// Whether any replica has accepted a record that is newer than all stored copies, under any
    /// ballot. The slot cannot be purged until a later accept replaces that record.
    pub(super) fn has_unapplied_accept(&self) -> bool {
        let mut accepted = self.promises.iter().filter_map(|(_, p)| p.accepted.as_ref());
        accepted.any(|a| a.ballot >= self.floor_ballot && a.version() > self.row_version())
    }

    /// Returns the accepted state, unless a replica has stored a newer record.
    pub(super) fn base_state(&self) -> Option<&'a Accepted> {
        self.accepted
            .filter(|state| state.record.is_some() && state.version() >= self.row_version())
    }

    /// Returns the record against which conditions are evaluated.
    pub(super) fn base_record(&self) -> Option<&'a Record> {
        self.unwritten_state().map_or(self.newest_record, |a| a.record.as_ref())
    }

    pub(super) fn recent_results(&self) -> &IdempotencyHistory {
        &self.recent_results
    }

    /// Whether a majority accepted this record under the same ballot. If so, no older state can be
    /// chosen anymore, and every later state builds on this record.
    pub(super) fn is_chosen(&self, record: &Record) -> bool {
        let mut accepted = self.promises.iter().map(|(_, p)| p.accepted.as_ref());
        let ballot = self.accepted.map(|a| a.ballot);
        accepted.all(|a| {
            a.is_some_and(|a| Some(a.ballot) == ballot && a.record.as_ref() == Some(record))
        })
    }

    pub(super) fn is_unanimous(&self) -> bool {
        self.promises.iter().all(|(_, p)| p.record.as_ref() == self.newest_record)
    }

    pub(super) fn holders(&self, record: &Record) -> SmallVec<[NodeNum; 4]> {
        self.promises
            .iter()
            .filter(|(_, p)| p.record.as_ref() == Some(record))
            .map(|(n, _)| *n)
            .collect()
    }
}

/// Whether every replica that replied has stored the record in `state` or a newer one. This is
/// trivially true if `state` contains no record.
///
/// For a state below the purge floor, this proves that the state was chosen, because the replicas
/// synchronized their records before the floor was raised.
fn is_written_everywhere(state: &Accepted, replies: &Replies<Box<Promise>>) -> bool {
    let Some(record) = &state.record else { return true };

    // A replica that is gaining the slot may not have the record yet, so it is ignored.
    replies.received_from_previous_owners().all(|(_, promise)| match &promise.record {
        Some(row) => row.version >= state.version(),
        // A missing record counts as written if it may have been purged, because a Paxos register
        // can be kept longer than the key's tombstone.
        None => promise.floor.covers(&record.version, record.written),
    })
}
