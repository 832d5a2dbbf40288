//! Implements the [`HintStore`] port.

use a3_ports::{Hint, HintStore, HintTotals, StoreFuture};
use a3_types::{Key, NodeNum, Slot, Version};
use futures_util::FutureExt;

use super::SqliteStore;
use crate::engine::{Mutation, MutationOutcome};
use crate::query::hint_page::{HintPage, scan_hints};
use crate::write_queue::{ignore_outcome, submit_mutation};

/// Hints are dropped in small transactions, so that other writes can commit in between.
const HINTS_PER_TRANSACTION: u64 = 1_000;

impl HintStore for SqliteStore {
    fn hints(
        &self,
        target: NodeNum,
        after: Option<(Slot, Key)>,
        limit: usize,
    ) -> StoreFuture<Vec<Hint>> {
        let page = self.read_for_repair(move |conn, metrics, loader| {
            scan_hints(conn, metrics, loader, target, after.as_ref(), limit)
        });
        let writes = self.write_queue.clone();

        async move {
            let HintPage { hints, damaged } = page.await?;
            if !damaged.is_empty() {
                // Damaged hints can never be delivered. `ForgetHints` deletes a damaged hint
                // without comparing versions.
                let undeliverable = damaged
                    .into_iter()
                    .map(|(slot, key)| (target, slot, key, Version::default()))
                    .collect();
                submit_mutation(&writes, Mutation::ForgetHints(undeliverable)).await?;
            }
            Ok(hints)
        }
        .boxed()
    }

    fn delete_delivered_hints(
        &self,
        delivered: Vec<(NodeNum, Slot, Key, Version)>,
    ) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::ForgetHints(delivered)))
    }

    fn drop_hints_before(&self, kept_before_ms: u64) -> StoreFuture<u64> {
        let writes = self.write_queue.clone();
        let metrics = self.status.metrics.clone();

        async move {
            let mut total = 0;
            loop {
                let step = Mutation::DropHints { kept_before_ms, limit: HINTS_PER_TRANSACTION };
                let MutationOutcome::Dropped(dropped) = submit_mutation(&writes, step).await?
                else {
                    return Ok(total);
                };

                metrics.hints_dropped.increment(dropped);
                total += dropped;
                if dropped == 0 {
                    return Ok(total);
                }
            }
        }
        .boxed()
    }

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        self.counters.hints().by_target.into_iter().collect()
    }
}
