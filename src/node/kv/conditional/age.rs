//! Works out when an operation was sent, and from when its client may be gone.
//! `protocol::register::proposer::abandoned` explains why the proposer needs to know.

use std::time::Duration;

use a3_ports::{Header, PeerError};
use a3_types::{Hlc, ProposalTimeout, SendTime};
use tokio::time::Instant;

use super::ConditionalWrites;
use crate::shared::deadline::Deadline;

/// A client that sends no deadline is assumed to wait at least this long.
const DELAY_MIN: Duration = Duration::from_millis(50);

/// The times that a proposer knows about an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// The hybrid time of the operation's coordinator, at a moment when the client still waited.
    pub(crate) sent_at: Hlc,
    /// Whether the proposal took so long to arrive that an impatient client may have left by then.
    pub(crate) was_delayed: bool,
    pub(crate) deadline: Deadline,
}

impl Timing {
    /// Whether the client may have left by `now`, even if no cancellation has arrived.
    pub(super) fn is_late(self, now: Instant) -> bool {
        self.was_delayed || now >= self.deadline.at || self.deadline.has_client_left(now)
    }
}

impl ConditionalWrites {
    /// Returns the timing of an operation that this node both coordinates and proposes.
    pub(crate) fn local_timing(&self, deadline: Deadline) -> Timing {
        Timing { sent_at: self.parts.clock.now(), was_delayed: false, deadline }
    }

    /// Returns the timing of an operation that another node has forwarded.
    ///
    /// # Errors
    /// Rejects a proposal that was sent long ago. Another proposer may have applied the write since.
    /// If the result stored under its idempotency key has expired, we would apply it a second time.
    pub(crate) fn forwarded_timing(
        &self,
        from: &Header,
        timeout: ProposalTimeout,
    ) -> Result<Timing, PeerError> {
        let clock = &self.parts.clock;
        let sent = timeout.sent.unwrap_or(SendTime { hlc: from.hlc, wall_ms: from.wall_ms });
        let sent_ms = sent.hlc.ms().max(sent.wall_ms);
        let age = Duration::from_millis(clock.conservative_now_ms().saturating_sub(sent_ms));
        if age > self.parts.options.results_kept / 2 {
            return Err(PeerError::Refused("the proposal has expired".into()));
        }

        // Timestamps can be seconds in the future, for example just after a crash. A timeout is too
        // short for that, so compare it on the sender's wall clock.
        let lead_ms = clock.offset_from_node_ms(from.node).unwrap_or(0);
        let sender_now_ms = clock.wall_ms().saturating_add_signed(lead_ms.saturating_neg());
        let transit = Duration::from_millis(sender_now_ms.saturating_sub(sent.wall_ms));

        let deadline = Deadline::for_proposal(timeout, transit, Instant::now());
        Ok(Timing { sent_at: sent.hlc, was_delayed: transit >= DELAY_MIN, deadline })
    }
}
