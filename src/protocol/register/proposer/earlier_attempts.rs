//! Looks for the earlier accepts of this state machine in the replies to a ballot.

use a3_types::{Ballot, OpId, Verdict, Version};

use super::ProposerMachine;
use crate::register::promised_state::PromisedState;

/// A state for which this state machine sent an accept.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SentAccept {
    pub(super) ballot: Ballot,
    /// The id and the version of the state, if this state machine made its record.
    pub(super) made: Option<(OpId, Version)>,
    /// The verdicts after the state is written.
    pub(super) verdicts: Vec<Verdict>,
}

impl ProposerMachine {
    /// Returns the first ballot whose accept had the operation's write, or a result under its
    /// `Idempotency-Key`. From then on, only a verdict of the register is definite.
    pub(super) fn first_sent(&self, index: usize) -> Option<Ballot> {
        let has_key = self.proposals[index].idempotency.is_some();
        let decides = |sent: &&SentAccept| match sent.verdicts[index] {
            Verdict::Applied { .. } => true,
            Verdict::ConditionFailed { .. }
            | Verdict::FailedBefore { .. }
            | Verdict::Unfit { .. } => has_key,
            _ => false,
        };
        self.sent.iter().find(decides).map(|sent| sent.ballot)
    }

    /// Whether an accept that was sent may still decide the operation.
    pub fn may_have_written(&self, index: usize) -> bool {
        self.first_sent(index).is_some()
    }

    pub fn may_have_written_any(&self) -> bool {
        (0..self.proposals.len()).any(|index| self.may_have_written(index))
    }

    /// Whether an accept had a record of this state machine. Otherwise it only passes on what it
    /// has found.
    pub fn has_made_record(&self) -> bool {
        self.sent.iter().any(|sent| sent.made.is_some())
    }

    /// Returns the verdicts of an earlier accept, if the promises show its state. Another proposer
    /// may have accepted it again.
    pub(super) fn found_again(&self, state: &PromisedState<'_>) -> Option<Vec<Verdict>> {
        let found = state.accepted.filter(|_| self.may_have_written_any())?;
        let by_ballot = self.sent.iter().find(|sent| sent.ballot == found.ballot);
        let by_id = || self.sent.iter().find(|sent| sent.made == Some((found.op, found.version())));
        by_ballot.or_else(by_id).map(|sent| sent.verdicts.clone())
    }

    /// Whether the state may be built on an accept of the operation, and no result shows it.
    pub(super) fn is_in_doubt(&self, index: usize, state: &PromisedState<'_>) -> bool {
        let Some(first) = self.first_sent(index) else { return false };
        let result_would_show =
            self.proposals[index].idempotency.is_some() && self.results_kept_ms.is_some();
        state.floor_ballot > first
            || !result_would_show && state.accepted.is_some_and(|a| a.ballot > first)
    }

    /// Whether a row has a version that this state machine proposed, or its expiry, without a
    /// promise that shows a later state. A majority accepted it under a higher ballot. The next
    /// ballot finds it.
    pub(super) fn is_preempted(&self, state: &PromisedState<'_>) -> bool {
        let Some(first) = self.sent.iter().find(|sent| sent.made.is_some()) else { return false };
        let latest = state.accepted.map_or(state.floor_ballot, |accepted| accepted.ballot);
        let mut rows = state.promises.iter().filter_map(|(_, p)| p.record.as_ref());
        let proposed = |row: Version| {
            self.sent
                .iter()
                .filter_map(|sent| sent.made)
                .any(|(_, v)| row == v || row == v.expiry())
        };
        latest < first.ballot && rows.any(|r| proposed(r.version))
    }
}
