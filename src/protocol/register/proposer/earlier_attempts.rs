//! Detects whether a proposer's earlier ballots took effect, so that a retry never applies an
//! operation twice.

use a3_types::{Ballot, OpId, Verdict, Version};

use super::ProposerMachine;
use crate::register::promised_state::PromisedState;

/// An accept request that this proposer has sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SentAccept {
    pub(super) ballot: Ballot,
    /// The operation ID and version of the new record, if this request proposed one.
    pub(super) new_record: Option<(OpId, Version)>,
    /// The results to report once the proposed state has been written.
    pub(super) verdicts: Vec<Verdict>,
}

impl ProposerMachine {
    /// Returns the first ballot whose accept request included this operation, either as a write or
    /// as a result stored under its idempotency key. Once such a request has been sent, the
    /// operation's outcome is unknown until a ballot succeeds.
    pub(super) fn first_proposed_in(&self, index: usize) -> Option<Ballot> {
        let has_key = self.proposals[index].idempotency.is_some();
        let decides = |sent: &&SentAccept| match sent.verdicts[index] {
            Verdict::Applied { .. } => true,
            Verdict::ConditionFailed { .. }
            | Verdict::FailedBefore { .. }
            | Verdict::Unfit { .. } => has_key,
            _ => false,
        };
        self.sent_accepts.iter().find(decides).map(|sent| sent.ballot)
    }

    /// Whether the operation may still take effect through an accept that was already sent.
    pub fn may_have_written(&self, index: usize) -> bool {
        self.first_proposed_in(index).is_some()
    }

    pub fn may_have_written_any(&self) -> bool {
        (0..self.proposals.len()).any(|index| self.may_have_written(index))
    }

    /// Whether this proposer has proposed a new record, rather than just passing on an existing
    /// one.
    pub fn has_proposed_new_record(&self) -> bool {
        self.sent_accepts.iter().any(|sent| sent.new_record.is_some())
    }

    /// If the accepted state is one that we proposed earlier, returns the verdicts that we computed
    /// at that time. This works even if another proposer has since proposed the same state again.
    pub(super) fn recover_verdicts(&self, state: &PromisedState<'_>) -> Option<Vec<Verdict>> {
        let found = state.accepted?;
        if !self.may_have_written_any() {
            return None;
        }

        let by_ballot = self.sent_accepts.iter().find(|sent| sent.ballot == found.ballot);
        let by_id = || {
            self.sent_accepts
                .iter()
                .find(|sent| sent.new_record == Some((found.op, found.version())))
        };
        by_ballot.or_else(by_id).map(|sent| sent.verdicts.clone())
    }

    /// Whether it is impossible to tell if this operation took effect. That happens if a later
    /// ballot may have overwritten our proposal, and there is no result under an idempotency key to
    /// consult.
    pub(super) fn is_outcome_unknown(&self, index: usize, state: &PromisedState<'_>) -> bool {
        let Some(first) = self.first_proposed_in(index) else { return false };
        let result_is_retained = self.proposals[index].idempotency.is_some();
        state.floor_ballot > first
            || (!result_is_retained && state.accepted.is_some_and(|a| a.ballot > first))
    }

    /// Whether a higher ballot has completed one of our proposals, in which case we must retry. The
    /// evidence is that a replica stores a version that we proposed (or the tombstone left when
    /// that version expired), although none of the promises reports it as accepted.
    pub(super) fn is_preempted(&self, state: &PromisedState<'_>) -> bool {
        let Some(first) = self.sent_accepts.iter().find(|sent| sent.new_record.is_some()) else {
            return false;
        };
        let latest = state.accepted.map_or(state.floor_ballot, |accepted| accepted.ballot);

        let mut rows = state.promises.iter().filter_map(|(_, p)| p.record.as_ref());
        let is_ours = |row: Version| {
            self.sent_accepts
                .iter()
                .filter_map(|sent| sent.new_record)
                .any(|(_, v)| row == v || row == v.expiry())
        };
        latest < first.ballot && rows.any(|r| is_ours(r.version))
    }
}
