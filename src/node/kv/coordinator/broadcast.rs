//! Sends one request to several replicas and yields their replies as they arrive. Linearizable
//! writes and Paxos rounds are built on this.

use std::sync::Arc;

use a3_ports::{CallKind, ReplicaReply, ReplicaRequest, ReplicaResult};
use a3_protocol::topology::ring::Placement;
use a3_types::{Epoch, Level, NodeNum};
use tokio::time::Instant;

use super::Coordinator;
use super::in_flight::{RequestEvent, RequestTag, RequestsInFlight};
use crate::shared::deadline::Deadline;
use crate::shared::reply_inbox::ReplyInbox;

/// A broadcast in progress. Each one has its own inbox, so that a late reply to an earlier request
/// is never mistaken for a reply to this one.
pub(crate) struct Broadcast<'a> {
    coordinator: &'a Coordinator,
    inbox: Arc<ReplyInbox>,
    in_flight: RequestsInFlight,
    deadline: Deadline,
}

impl Coordinator {
    /// Sends `request` to every node in `to` on behalf of a client.
    pub(crate) fn broadcast(
        &self,
        to: &[NodeNum],
        epoch: Epoch,
        request: &ReplicaRequest,
        deadline: Deadline,
    ) -> Broadcast<'_> {
        self.broadcast_with_kind(CallKind::Client, to, epoch, request, deadline)
    }

    /// Like [`Self::broadcast`], with an explicit call kind.
    pub(crate) fn broadcast_with_kind(
        &self,
        kind: CallKind,
        to: &[NodeNum],
        epoch: Epoch,
        request: &ReplicaRequest,
        deadline: Deadline,
    ) -> Broadcast<'_> {
        let mut broadcast = Broadcast {
            coordinator: self,
            inbox: ReplyInbox::for_current_request(),
            in_flight: RequestsInFlight::default(),
            deadline,
        };

        let now = Instant::now();
        for node in to {
            let timeout = self.parts.health.timeout_before(*node, deadline.at);
            broadcast.in_flight.on_sent(*node, now, timeout);
            let tag = RequestTag::Query { from: *node }.pack();
            let reply_to = broadcast.inbox.reply_to_request(tag, *node, request);
            self.send(kind, *node, epoch, deadline, request.clone(), reply_to);
        }
        broadcast
    }
}

impl Broadcast<'_> {
    /// Records whether a reply counts toward a majority, if the request is being traced.
    pub(crate) fn trace_quorum_vote(
        &self,
        from: NodeNum,
        reply: &ReplicaResult,
        placement: &Placement,
    ) {
        let Some(round) = self.inbox.round_recorder() else { return };
        let tag = RequestTag::Query { from }.pack();

        match reply {
            Ok(
                ReplicaReply::Version { .. }
                | ReplicaReply::Record { .. }
                | ReplicaReply::Promised(_)
                | ReplicaReply::Accepted,
            ) => {
                let mut counted_nodes = round.counted_nodes();
                counted_nodes.push(from);
                let is_met = placement.meets(Level::Quorum, |node| counted_nodes.contains(&node));
                round.mark_counted(
                    tag,
                    counted_nodes.len(),
                    placement.replies_needed(Level::Quorum),
                    is_met,
                );
            }
            _ => round.mark_uncounted(tag),
        }
    }

    /// Waits until a reply arrives, a node times out or the deadline passes.
    pub(crate) async fn next_event(&mut self) -> RequestEvent {
        self.in_flight.next_event(&self.inbox, self.deadline, &self.coordinator.parts.health).await
    }

    /// Returns the next reply, or `None` at the deadline. Nodes that time out along the way are
    /// reported to the peer health table.
    pub(crate) async fn next_reply(&mut self) -> Option<(NodeNum, ReplicaResult)> {
        loop {
            match self.next_event().await {
                RequestEvent::Reply(tag, reply) => return Some((tag.replying_node(), reply)),
                RequestEvent::NodesTimedOut(_) => {}
                RequestEvent::DeadlinePassed => return None,
            }
        }
    }
}
