//! Memory for an import's lines that exceed the current value size limit. An export contains such
//! lines for Terraform states, and for values stored before `VALUE_BYTES_MAX` was lowered.
//!
//! Other bodies may be waiting for this memory. It is therefore held for one line only, and that
//! line must arrive as fast as the body of a PUT.

use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use tokio::time::Instant;

use crate::http::problem::Problem;
use crate::http::request::body::{BodyBudget, BodyMemory, upload_time_max};
use crate::http::request::shares::Requester;

pub(super) struct LongLineMemory {
    client: Requester,
    /// The line length that the import's own reservation covers.
    normal_bytes: usize,
    /// The line length that is covered with `memory`.
    covered_bytes: usize,
    memory: BodyMemory,
    /// When the covered bytes would have arrived at the minimum upload rate.
    due_at: Option<Instant>,
}

impl LongLineMemory {
    pub(super) fn new(client: &Requester, normal_bytes: usize) -> Self {
        Self {
            client: client.as_bulk(),
            normal_bytes,
            covered_bytes: normal_bytes,
            memory: BodyMemory::default(),
            due_at: None,
        }
    }

    /// Adjusts the reservation to the part of a line that has arrived, waiting if necessary.
    /// Returns the time from which the body timeout runs for the next chunk.
    ///
    /// # Errors
    /// Fails with `overloaded` if the memory does not become available.
    pub(super) async fn cover(
        &mut self,
        budget: &BodyBudget,
        line_bytes: usize,
    ) -> Result<Instant, Problem> {
        if line_bytes <= self.normal_bytes {
            // An import reads on only once its pending values fit into its own reservation.
            *self = Self::new(&self.client, self.normal_bytes);
        } else if line_bytes > self.covered_bytes {
            let extra_bytes = line_bytes + SMALL_VALUE_BYTES_MAX - self.covered_bytes;
            let started_at = Instant::now();

            // A line is in memory twice: as text, and as the decoded value.
            budget.grow_reservation(&mut self.memory, &self.client, 2 * extra_bytes).await?;
            self.covered_bytes += extra_bytes;

            // Waiting for memory extends the time, but arriving early saves none for later.
            let due_at = self.due_at.map_or(started_at, |due_at| due_at.min(started_at));
            self.due_at = Some(due_at + started_at.elapsed() + upload_time_max(extra_bytes));
        }

        let now = Instant::now();
        Ok(self.due_at.map_or(now, |due_at| due_at.min(now)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use a3_types::memory::MemoryPlan;
    use futures_util::FutureExt as _;
    use tokio::time::sleep;

    use super::*;
    use crate::http::Options;

    const MIB: usize = 1 << 20;

    fn small_budget() -> BodyBudget {
        let memory = MemoryPlan::from_budget(64 * MIB);
        BodyBudget::new(&Options { memory, ..Options::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn two_imports_take_turns_while_the_pool_is_full() {
        let budget = small_budget();
        let client = Requester::default();
        let _whole_pool = budget.reserve(&client, 64 * MIB).unwrap();
        let mut first = LongLineMemory::new(&client, MIB);
        let mut second = LongLineMemory::new(&client, MIB);

        first.cover(&budget, 2 * MIB).await.unwrap();
        let mut waiting = Box::pin(second.cover(&budget, 2 * MIB));
        assert!((&mut waiting).now_or_never().is_none());

        first.cover(&budget, 8 * MIB).await.unwrap();
        first.cover(&budget, 0).await.unwrap();
        waiting.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_long_line_must_keep_up_the_minimum_rate() {
        let budget = small_budget();
        let mut memory = LongLineMemory::new(&Requester::default(), MIB);
        let pause = Duration::from_secs(20);

        memory.cover(&budget, MIB + 1).await.unwrap();
        sleep(pause).await;

        assert!(memory.cover(&budget, MIB + 2).await.unwrap().elapsed() > pause / 2);
        assert!(memory.cover(&budget, 1).await.unwrap().elapsed().is_zero());
    }
}
