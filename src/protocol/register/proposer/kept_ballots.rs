//! Reuses an already promised ballot for the proposer's next operation on the same key.
//!
//! When replicas accept a state, they also promise the proposer's next ballot. Likewise, a ballot
//! that finishes without an accept round remains promised but unused. Preparing either kind of
//! ballot changes nothing on the replicas, so they can reply without waiting for their disks.

use a3_types::Ballot;

use super::{ProposerMachine, ProposerStep};
use crate::quorum::ReachabilityFn;
use crate::register::promised_state::PromisedState;

impl ProposerMachine {
    /// Returns an unused ballot that the next operation on this key can pass to
    /// [`Self::prepare_with_reused_ballot`]. The replicas may have promised it already. Returns
    /// `None` if another proposer has a higher ballot.
    pub fn unused_ballot(&self) -> Option<Ballot> {
        let is_used = self.sent_accepts.last().is_some_and(|sent| sent.ballot == self.ballot);
        let unused = if is_used { self.spare_ballot } else { self.ballot };
        Some(unused).filter(|unused| self.preempted_by < Some(*unused))
    }

    /// Like [`Self::prepare`], but reuses a ballot that an earlier operation left unused.
    pub fn prepare_with_reused_ballot(
        &mut self,
        kept: Ballot,
        spare_ballot: Ballot,
        reachability: ReachabilityFn<'_>,
    ) -> ProposerStep {
        let step = self.prepare(kept, spare_ballot, reachability);
        self.is_ballot_reused = true;
        step
    }

    /// Whether the reused ballot is older than the key's current record, and must be abandoned.
    ///
    /// A purge synchronizes the replicas only up to its floor. That is safe only if an old ballot,
    /// from below the floor, never proposes a record that is newer than the floor.
    pub(super) fn is_reused_ballot_stale(&self, state: &PromisedState<'_>) -> bool {
        self.is_ballot_reused
            && state.base_record().is_some_and(|base| base.version.hlc > self.ballot.hlc)
    }
}
