//! Abandons a preempted round that only a replica that has timed out could still complete.
//!
//! Suppose that n3 is cut off, and n1 and n2 both propose. n1 votes for its own ballot, and n2
//! rejects it. Only n3 could break the tie, so n1 would wait for it until the deadline. A higher
//! ballot can succeed without n3. Abandoning a round is as safe as losing its remaining replies.
//!
//! An accept round is not abandoned if one of its writes has no idempotency key. Between sites, a
//! proposer that abandons a round pauses for 1.5 round trips, so that its rival can finish.

use a3_types::NodeNum;

use super::{ProposerMachine, ProposerPhase, ProposerStep};

impl ProposerMachine {
    /// Handles replicas that have not replied within their timeout. A late reply still counts.
    pub fn on_replica_timeout(&mut self, timed_out: &[NodeNum]) -> ProposerStep {
        self.timed_out_replicas.extend(timed_out);
        if self.should_abandon_round() { self.on_majority_lost() } else { ProposerStep::Wait }
    }

    /// Whether a replica has reported a ballot above the current one.
    pub fn has_rival(&self) -> bool {
        self.preempted_by > Some(self.ballot)
    }

    pub(super) fn should_abandon_round(&self) -> bool {
        if !self.has_rival() {
            return false;
        }

        match &self.phase {
            ProposerPhase::Prepare(replies) => replies.needs_slow_replica(&self.timed_out_replicas),
            // The rival may build on our proposal. Unless stored results can tell the next ballot
            // what became of it, only the missing reply can prevent an unknown outcome.
            ProposerPhase::Accept { replies, .. } => {
                self.stores_all_results() && replies.needs_slow_replica(&self.timed_out_replicas)
            }
            ProposerPhase::Idle | ProposerPhase::Write { .. } => false,
        }
    }

    fn stores_all_results(&self) -> bool {
        self.proposals.iter().all(|proposal| proposal.idempotency.is_some())
    }
}
