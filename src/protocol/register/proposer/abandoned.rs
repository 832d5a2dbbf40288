//! Keeps a write whose client has left from undoing what that client did next.
//!
//! Suppose that the proposer's disk stalls. A client gives up on creating a key, and deletes it to
//! be safe. When the stall ends, the create would find no value and bring the key back.
//!
//! Withdrawing such an *abandoned* operation is no answer, because on slow disks every attempt
//! would be withdrawn before its ballot ends. It is still applied, so that a retry finds its
//! result, unless the key has been written since its batch began.
//!
//! An operation is *late* if its client may have left before the batch began. If it turns out to be
//! abandoned, it is skipped if the key has been written since the operation was sent.
//!
//! The driver learns in two ways that a client has left:
//! - The request is cancelled, and its coordinator tells the proposer. An operation that is still
//!   queued is then simply dropped.
//! - The client's time has run out. This is needed because a proposal may wait in a socket while
//!   the proposer is paused or cut off, with its cancellation behind it. A proxy may also keep a
//!   connection open after its client has left. A proposal therefore says when it was sent and how
//!   long its client waits, and the proposer subtracts the time in transit.

use a3_types::{Hlc, Verdict};

use super::ProposerMachine;
use crate::register::promised_state::PromisedState;

impl ProposerMachine {
    /// Notes that nobody is waiting for an operation's verdict anymore.
    pub fn abandon_operation(&mut self, index: usize) {
        self.abandoned_operations.insert(index);
    }

    /// Notes that an operation's client may have left before the batch began.
    pub fn mark_late(&mut self, index: usize, sent_at: Hlc) {
        self.late_operations.insert(index, sent_at);
    }

    /// Whether an operation must be skipped, because its client may have written the key since.
    /// `earlier` has the verdicts of the operations that precede it in the batch.
    pub(super) fn is_overtaken(&self, state: &PromisedState<'_>, earlier: &[Verdict]) -> bool {
        let index = earlier.len();
        if !self.abandoned_operations.contains(&index) {
            return false;
        }

        let was_written_after = |time| state.base_record().is_some_and(|base| base.written > time);
        let Some(&sent_at) = self.late_operations.get(&index) else {
            return was_written_after(self.context.started_at);
        };

        // The client's next write may have arrived first, and be part of this batch.
        let is_later_write = |(other, verdict): (usize, &Verdict)| {
            let was_sent_later = self.late_operations.get(&other).is_none_or(|at| *at > sent_at);
            was_sent_later && matches!(verdict, Verdict::Applied { .. })
        };
        was_written_after(sent_at) || earlier.iter().enumerate().any(is_later_write)
    }
}
