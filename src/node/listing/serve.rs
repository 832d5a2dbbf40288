//! Replies to the scans of other members.

use a3_ports::{PeerError, PeerReply, StoreError};
use a3_types::{Epoch, NodeNum, ScanRequest};

use super::Lister;

impl Lister {
    /// Returns the keys of these slots, for a member's listing. A node that is being rebuilt
    /// rejects the scan, as it may lack some keys.
    ///
    /// # Errors
    /// `Refused` if this node cannot scan the slots.
    pub async fn answer(
        &self,
        from: NodeNum,
        epoch: Epoch,
        scan: ScanRequest,
    ) -> Result<PeerReply, PeerError> {
        if let Err(result) = self.parts.routing.check_peer_epoch(self.parts.me, from, epoch) {
            return result;
        }
        let refused = |why: &str| Err(PeerError::Refused(why.to_owned()));
        let missed = self.parts.routing.topology().map(|now| self.parts.missed_slots(&now));
        if missed.unwrap_or_default().iter().any(|slot| scan.slots.contains(slot)) {
            return refused("the node has missed a purge, and transfers some of these slots");
        }
        // Every member is a home replica or a fallback of every slot.
        match self.parts.store.scan(scan).await {
            Ok(page) => Ok(PeerReply::Scanned(page)),
            Err(StoreError::Damaged(_)) => refused("the rows are damaged"),
            Err(error) => refused(&error.to_string()),
        }
    }
}
