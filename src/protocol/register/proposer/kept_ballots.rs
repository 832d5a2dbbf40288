//! Ballots that one operation leaves to the next one of its proposer. Replicas promise the next
//! ballot together with an accept. A ballot without an accept stays unused, too. A prepare with
//! such a ballot changes nothing on the replicas, and thus does not wait for their disks.

use a3_types::Ballot;

use super::{ProposerMachine, ProposerStep};
use crate::quorum::ReachabilityOf;
use crate::register::promised_state::PromisedState;

impl ProposerMachine {
    /// Returns a ballot that replicas may have promised and that no accept has used. The proposer's
    /// next operation on this key may begin with it: see [`Self::prepare_kept`]. `None` if another
    /// proposer has a higher one.
    pub fn unused_ballot(&self) -> Option<Ballot> {
        let is_used = self.sent.last().is_some_and(|sent| sent.ballot == self.ballot);
        let unused = if is_used { self.next } else { self.ballot };
        Some(unused).filter(|unused| self.preempted_by < Some(*unused))
    }

    /// Starts the first ballot with an unused one of an earlier operation.
    pub fn prepare_kept(
        &mut self,
        kept: Ballot,
        next: Ballot,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        let step = self.prepare(kept, next, reachability);
        self.is_kept = true;
        step
    }

    /// Whether the base has a later timestamp than the kept ballot. The purge relies on ballots
    /// that are not older: a state below a floor must have a record from before that floor, because
    /// only such records were compared.
    pub(super) fn is_outdated(&self, state: &PromisedState<'_>) -> bool {
        self.is_kept && state.base().is_some_and(|base| base.version.hlc > self.ballot.hlc)
    }
}
