//! Mends the list of keys while the node is serving.

use std::sync::Arc;

use a3_ports::{StoreError, StoreFuture};
use a3_types::{SlotSet, TokenSeed};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};

use super::SqliteStore;
use crate::engine::Mutation;
use crate::key_list::check::{CheckStep, Findings};
use crate::key_list::rebuild;
use crate::metrics::read_error;
use crate::pool::ReadPool;
use crate::query::in_snapshot;
use crate::write_queue::{WriteQueue, dropped_row_count, submit_mutation};

impl SqliteStore {
    pub(super) fn check_key_list_in_steps(
        &self,
        seed: TokenSeed,
        sole_slots: SlotSet,
    ) -> BoxStream<'static, Result<u64, StoreError>> {
        let pool = Arc::clone(&self.read_pool);
        let writes = Arc::clone(&self.write_queue);
        let steps = stream::try_unfold(Some(CheckStep::FIRST), move |step| {
            let pool = Arc::clone(&pool);
            let writes = Arc::clone(&writes);
            async move {
                let Some(step) = step else { return Ok(None) };
                run_step(&pool, &writes, seed, sole_slots, step).await.map(Some)
            }
        });
        steps.boxed()
    }

    pub(super) fn rebuild_key_list(&self, seed: TokenSeed, has_peers: bool) -> StoreFuture<bool> {
        let checks = Arc::clone(&self.read_pool).read_slow(move |conn, _| {
            rebuild::check_space(conn).map_err(|_| StoreError::DiskFull)?;
            Ok(rebuild::safe_disposals(conn, has_peers))
        });

        let writes = Arc::clone(&self.write_queue);
        let status = Arc::clone(&self.status);
        async move {
            for disposal in checks.await? {
                match submit_mutation(&writes, Mutation::RebuildKeyList(seed, disposal)).await {
                    Ok(_) => {
                        status.metrics.on_key_list_rebuilt();
                        return Ok(true);
                    }
                    Err(StoreError::Damaged(_)) => {}
                    Err(error) => return Err(error),
                }
            }

            let damage = "the list of keys cannot be replaced";
            status.stop_for_damage(damage);
            Err(StoreError::Damaged(damage.into()))
        }
        .boxed()
    }
}

/// Returns how many entries the step has mended, and the next step.
async fn run_step(
    pool: &ReadPool,
    writes: &Arc<WriteQueue>,
    seed: TokenSeed,
    sole_slots: SlotSet,
    step: CheckStep,
) -> Result<(u64, Option<CheckStep>), StoreError> {
    let findings = pool.read(move |conn, metrics| {
        let findings = in_snapshot(conn, || step.run(conn, seed, sole_slots));
        // After a broken link there is no next step, because the list will be rebuilt.
        let findings = metrics.unless_key_list_is_damaged(findings);
        findings.map(Option::unwrap_or_default).map_err(|error| read_error(metrics, error))
    });
    let Findings { suspects, listed_slot, next_step } = findings.await?;
    if suspects.is_empty() && listed_slot.is_none() {
        return Ok((0, next_step));
    }

    let mend = Mutation::MendKeyList { seed, keys: suspects, listed_slot };
    Ok((dropped_row_count(submit_mutation(writes, mend)).await?, next_step))
}
