//! Judges a forwarded proposal by the time that it has spent on its way.
//!
//! A proposal may wait in a socket while this node is paused or cut off. Its sender gives up
//! meanwhile, but the cancellation arrives behind the proposal, and so may come too late.

use std::time::Duration;

use a3_ports::{Header, PeerError};
use a3_protocol::peers::patience::{SILENCE_MIN, Timeout};
use a3_types::{Hlc, ProposalTimeout};

use super::ConditionalWrites;

impl ConditionalWrites {
    /// Returns when the proposal was sent, if it has arrived after its timeout.
    ///
    /// # Errors
    /// Rejects a proposal that was sent long ago. Another proposer may have applied the write since.
    /// If the result stored under its idempotency key has expired, we would apply it a second time.
    pub(crate) fn check_proposal_age(
        &self,
        from: &Header,
        timeout: ProposalTimeout,
    ) -> Result<Option<Hlc>, PeerError> {
        let clock = &self.parts.clock;
        let sent_at = from.hlc.max(Hlc::from_ms(from.wall_ms));
        let age = Duration::from_millis(clock.conservative_now_ms().saturating_sub(sent_at.ms()));
        if age > self.parts.options.results_kept / 2 {
            return Err(PeerError::Refused("the proposal has expired".into()));
        }

        // Timestamps can be seconds in the future, for example just after a crash. A timeout is too
        // short for that, so compare it on the sender's wall clock.
        let lead_ms = clock.offset_from_node_ms(from.node).unwrap_or(0);
        let sender_now_ms = clock.wall_ms().saturating_add_signed(lead_ms.saturating_neg());
        let transit = Duration::from_millis(sender_now_ms.saturating_sub(from.wall_ms));
        Ok((transit >= shortest_wait(timeout.into())).then_some(sent_at))
    }
}

/// Returns how long the sender waits at least. One that has only its patience left still waits until
/// the proposer counts as silent.
fn shortest_wait(timeout: Timeout) -> Duration {
    timeout.duration.max(timeout.patience.min(SILENCE_MIN))
}
