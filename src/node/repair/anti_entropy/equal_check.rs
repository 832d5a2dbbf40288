//! The round that precedes a purge, which verifies that two replicas agree up to a cutoff.
//!
//! Like any round, it copies the records that differ. However, it does not skip records that may
//! still be in flight, and it reports for each slot whether anything had to be copied. A record
//! that a replica has already purged counts as present on that replica.

use a3_types::{Hlc, NodeNum, SlotSet};

use super::task::RoundTask;
use super::{AntiEntropy, RoundError};
use crate::repair::operations::OperationProgress;

impl AntiEntropy {
    /// Syncs `slots` with `peer`, and returns those that already agreed on every record written up
    /// to `up_to`. A slot is never returned while either replica is recomputing its hashes.
    ///
    /// # Errors
    /// See [`RoundError`].
    pub(crate) async fn sync_up_to(
        &self,
        peer: NodeNum,
        slots: SlotSet,
        up_to: Hlc,
    ) -> Result<SlotSet, RoundError> {
        let _guard = self.repair_lock.lock().await;
        self.check_ready(peer)?;

        let progress = OperationProgress::default();
        let task =
            RoundTask { purge_scope: Some((up_to, slots)), ..RoundTask::new(peer, &progress) };
        self.purge_round(&task).await
    }
}
