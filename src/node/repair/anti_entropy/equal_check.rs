//! A round before a purge: it checks whether two replicas are equal up to a time.
//!
//! Like any round, it copies what differs. Unlike others, it includes records that may still be in
//! flight. It also reports for each slot whether a record had to be copied. A record that one
//! replica has purged counts as present there.

use a3_types::{Hlc, NodeNum, SlotSet};

use super::task::RoundTask;
use super::{AntiEntropy, RoundError};
use crate::repair::operations::OperationProgress;

impl AntiEntropy {
    /// Returns those of the shared slots in which nothing written up to that time differed. Leaves
    /// out slots whose hashes one of the two replicas does not have now.
    ///
    /// # Errors
    /// See [`RoundError`]. Records that were copied until then stay.
    pub(crate) async fn exchange(
        &self,
        peer: NodeNum,
        slots: SlotSet,
        up_to: Hlc,
    ) -> Result<SlotSet, RoundError> {
        let _exclusive = self.exclusive.lock().await;
        self.check(peer)?;
        let progress = OperationProgress::default();
        let task = RoundTask { up_to: Some((up_to, slots)), ..RoundTask::new(peer, &progress) };
        self.exchange_round(&task).await
    }
}
