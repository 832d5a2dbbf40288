//! Serves the scans that other members send for their listings.

use a3_ports::{PeerError, PeerReply, StoreError};
use a3_types::{Epoch, NodeNum, ScanRequest};

use super::Lister;

impl Lister {
    /// Returns this node's keys in the requested slots. A node that is being rebuilt rejects the
    /// scan, because it may be missing keys.
    ///
    /// # Errors
    /// Returns `Refused` if this node cannot scan the slots.
    pub(crate) async fn serve_scan(
        &self,
        from: NodeNum,
        epoch: Epoch,
        scan: ScanRequest,
    ) -> Result<PeerReply, PeerError> {
        if let Err(result) = self.parts.routing.check_peer_epoch(self.parts.me, from, epoch) {
            return result;
        }

        let refused = |reason: &str| Err(PeerError::Refused(reason.to_owned()));
        let missed = self
            .parts
            .routing
            .topology()
            .map(|topology| self.parts.slots_with_missed_purge(&topology));
        if missed.unwrap_or_default().iter().any(|slot| scan.slots.contains(slot)) {
            return refused(
                "the node missed a purge and is still transferring some of these slots",
            );
        }

        // No ownership check is needed: every member is a home replica or fallback of every slot.
        match self.parts.store.scan(scan).await {
            Ok(page) => Ok(PeerReply::Scanned(page)),
            Err(StoreError::Damaged(_)) => refused("the scan found damaged records on disk"),
            Err(error) => refused(&error.to_string()),
        }
    }
}
