//! Cuts off members whose [release is outdated](a3_protocol::peers::releases).
//!
//! This node sends such a member no writes, and refuses its requests for data. To the rest of the
//! store this looks like a partition, which loses nothing. Gossip and votes go on, so the cut ends
//! once the member has been upgraded.

use std::time::Duration;

use a3_ports::{NodeInfo, PeerError, PeerRequest};
use a3_protocol::peers::releases::why_outdated;
use a3_types::NodeNum;
use futures_util::future::join_all;

use crate::parts::NodeParts;
use crate::shared::event_log::EventKind;

/// How long a starting node waits for the members' status reports.
const STARTUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Asks the members for their releases, since gossip has not reported them yet.
pub(crate) async fn check_releases_at_startup(parts: &NodeParts) {
    let Some(topology) = parts.routing.topology() else { return };
    let peers = topology.members.iter().filter(|member| member.node != parts.me);
    let infos = join_all(peers.map(|member| parts.fetch_info(member.node, STARTUP_TIMEOUT))).await;

    for info in infos.iter().flatten() {
        check_release(parts, info);
    }
}

/// Cuts a member off, or ends the cut, according to its status report.
pub(super) fn check_release(parts: &NodeParts, info: &NodeInfo) {
    let node = info.stamp.node;
    let reason = why_outdated(&info.program);

    let has_changed = parts.health.set_outdated(node, reason.clone());
    if has_changed && let Some(reason) = reason {
        tracing::error!("{node} {reason}");
        parts.events.record(node, EventKind::Membership, reason);
    }
}

/// Returns the error for this sender's requests, if it is outdated.
pub(crate) fn refusal(parts: &NodeParts, from: NodeNum) -> Option<PeerError> {
    let reason = parts.health.why_outdated(from)?;
    Some(PeerError::Refused(format!("{from} {reason}")))
}

/// Lets an outdated member make only the requests that can end the cut or spread a revocation.
///
/// # Errors
/// Returns `Refused`, with the upgrade step.
pub(crate) fn check_request(
    parts: &NodeParts,
    from: NodeNum,
    request: &PeerRequest,
) -> Result<(), PeerError> {
    match request {
        PeerRequest::Gossip(_)
        | PeerRequest::NodeInfo { .. }
        | PeerRequest::Topology
        | PeerRequest::DiskReport(_)
        | PeerRequest::Announce(_)
        | PeerRequest::Founded { .. }
        | PeerRequest::Replace { .. }
        | PeerRequest::Vote { .. }
        | PeerRequest::Access { .. } => Ok(()),
        _ => refusal(parts, from).map_or(Ok(()), Err),
    }
}
