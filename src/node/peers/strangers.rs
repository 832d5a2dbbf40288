//! Rejects reads and writes from *strangers*, that is, instances that are not in the topology.
//!
//! The check applies to requests that carry the current epoch or none at all. Requests from another
//! epoch pass through and get the normal wrong-epoch reply, which is how a former member learns
//! that it must stop.

use a3_ports::{Deliveries, Header, PeerError, PeerRequest, Refusal, ReplicaReply};
use a3_types::{InstanceId, NodeNum};

use crate::shared::routing::Routing;

/// If the sender is not a member, rejects its requests for the current epoch and removes them from
/// the batch.
pub(crate) fn refuse_deliveries(
    routing: &Routing,
    from: NodeNum,
    instance: InstanceId,
    batch: &mut Deliveries,
) {
    let Some(epoch) = routing.epoch_if_not_member(from, instance) else { return };
    for delivery in std::mem::take(batch) {
        if delivery.call.epoch == epoch {
            delivery.reply_to.send(Ok(ReplicaReply::Refused(Refusal::NotMember)));
        } else {
            batch.push(delivery);
        }
    }
}

/// Checks that the sender is allowed to make this request.
///
/// # Errors
/// Returns `Refused` if an instance that is not a member tries to read or write records.
pub(crate) fn check_request(
    routing: &Routing,
    from: &Header,
    request: &PeerRequest,
) -> Result<(), PeerError> {
    let request_epoch = match request {
        // Always allow the requests that a node needs in order to join, or to learn of its removal.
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
        | PeerRequest::Turn { .. }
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

    match routing.epoch_if_not_member(from.node, from.instance) {
        Some(current) if request_epoch.is_none_or(|epoch| epoch == current) => {
            Err(PeerError::Refused("the sender is not a member of the cluster".into()))
        }
        _ => Ok(()),
    }
}
