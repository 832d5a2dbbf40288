//! Rejects reads and writes of *strangers*: instances that the topology does not list.
//!
//! The check is for requests of the current epoch, and for those without one. A request of another
//! epoch gets the reply that its driver has for that case. From this reply, a former member learns
//! that it must stop.

use a3_ports::{Deliveries, Header, PeerError, PeerRequest, Refusal, ReplicaReply};
use a3_types::{InstanceId, NodeNum};

use crate::shared::routing::Routing;

/// Refuses the requests of a stranger, and removes them from the batch.
pub(crate) fn refuse_deliveries(
    routing: &Routing,
    from: NodeNum,
    instance: InstanceId,
    batch: &mut Deliveries,
) {
    let Some(epoch) = routing.epoch_without(from, instance) else { return };
    for delivery in std::mem::take(batch) {
        if delivery.call.epoch == epoch {
            delivery.reply_to.send(Ok(ReplicaReply::Refused(Refusal::NotMember)));
        } else {
            batch.push(delivery);
        }
    }
}

/// # Errors
/// `Refused` if a stranger asks to read or write records. Nothing was done.
pub(crate) fn check_request(
    routing: &Routing,
    from: &Header,
    request: &PeerRequest,
) -> Result<(), PeerError> {
    let asked = match request {
        // A node needs these to become a member, or to learn that it is none.
        PeerRequest::Gossip(_)
        | PeerRequest::NodeInfo { .. }
        | PeerRequest::Topology
        | PeerRequest::DiskReport(_)
        | PeerRequest::Announce(_)
        | PeerRequest::Found { .. }
        | PeerRequest::Founded { .. }
        | PeerRequest::Replace { .. }
        | PeerRequest::Vote { .. }
        | PeerRequest::CatchUp { .. }
        | PeerRequest::Access { partial: false, .. } => return Ok(()),
        PeerRequest::Propose { .. }
        | PeerRequest::Converge { .. }
        | PeerRequest::Access { partial: true, .. } => None,
        PeerRequest::FetchRange(comparison) => Some(comparison.epoch),
        PeerRequest::GetChunkHash { epoch, .. }
        | PeerRequest::CompareSlot { epoch, .. }
        | PeerRequest::FetchSlot { epoch, .. }
        | PeerRequest::FetchResults { epoch, .. }
        | PeerRequest::Purge { epoch, .. }
        | PeerRequest::Scan { epoch, .. }
        | PeerRequest::Changes { epoch, .. } => Some(*epoch),
    };
    match routing.epoch_without(from.node, from.instance) {
        Some(current) if asked.is_none_or(|asked| asked == current) => {
            Err(PeerError::Refused("the sender is not a member of the topology".into()))
        }
        _ => Ok(()),
    }
}
