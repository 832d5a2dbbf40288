//! Implements the port [`HintStore`].

use a3_ports::{Hint, HintStore, HintTotals, StoreFuture};
use a3_types::{Key, NodeNum, Slot, Version};
use futures_util::FutureExt;

use super::SqliteStore;
use crate::engine::{Mutation, MutationOutcome};
use crate::reader;
use crate::writer::{change_through, done};

/// Hints dropped in one transaction. Other writes are committed between two transactions.
const DROP_STEP: u64 = 1_000;

impl HintStore for SqliteStore {
    fn hints(
        &self,
        target: NodeNum,
        after: Option<(Slot, Key)>,
        limit: usize,
    ) -> StoreFuture<Vec<Hint>> {
        let page = self.pool.read(move |conn, metrics| {
            reader::scan_hints(conn, metrics, target, after.as_ref(), limit)
        });
        let writes = self.writes.clone();
        async move {
            let (hints, damaged) = page.await?;
            if !damaged.is_empty() {
                // `ForgetHints` deletes a damaged hint under any version, since it
                // cannot be delivered.
                let lost = damaged
                    .into_iter()
                    .map(|(slot, key)| (target, slot, key, Version::default()))
                    .collect();
                change_through(&writes, Mutation::ForgetHints(lost)).await?;
            }
            Ok(hints)
        }
        .boxed()
    }

    fn forget_hints(&self, delivered: Vec<(NodeNum, Slot, Key, Version)>) -> StoreFuture<()> {
        done(self.change(Mutation::ForgetHints(delivered)))
    }

    fn drop_hints_before(&self, kept_before_ms: u64) -> StoreFuture<u64> {
        let (writes, metrics) = (self.writes.clone(), self.status.metrics.clone());
        async move {
            let mut all = 0;
            loop {
                let step = Mutation::DropHints { kept_before_ms, limit: DROP_STEP };
                let MutationOutcome::Dropped(dropped) = change_through(&writes, step).await? else {
                    return Ok(all);
                };
                metrics.hints_dropped.increment(dropped);
                all += dropped;
                if dropped < DROP_STEP {
                    return Ok(all);
                }
            }
        }
        .boxed()
    }

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        self.counters.hints().targets.into_iter().collect()
    }
}
