//! Keeps a write whose client has left from undoing what that client did next.
//!
//! Suppose that the proposer's disk stalls. A client gives up on creating a key, and deletes it to
//! be safe. When the stall ends, the create would find no value and bring the key back.
//!
//! Withdrawing such an *abandoned* operation is no answer, because on slow disks every attempt
//! would be withdrawn before its ballot ends. It is still applied, so that a retry finds its
//! result, unless the key has been written since its batch began.

use a3_types::Hlc;

use super::ProposerMachine;
use crate::register::promised_state::PromisedState;

impl ProposerMachine {
    /// Sets when the batch began. All of its clients were still waiting then, so whatever they
    /// write after leaving has a later timestamp, provided that its coordinator has heard from this
    /// node lately or has a correct clock.
    #[must_use]
    pub fn with_start_time(self, started_at: Hlc) -> Self {
        Self { started_at, ..self }
    }

    /// Notes that nobody is waiting for an operation's verdict anymore.
    pub fn abandon_operation(&mut self, index: usize) {
        self.abandoned_operations.push(index);
    }

    /// Whether an operation must be skipped, because its client may have written the key since.
    pub(super) fn is_overtaken(&self, index: usize, state: &PromisedState<'_>) -> bool {
        self.abandoned_operations.contains(&index)
            && state.base_record().is_some_and(|base| base.written > self.started_at)
    }
}
