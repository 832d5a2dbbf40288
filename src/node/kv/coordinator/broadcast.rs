//! One request to several replicas, and their replies as they arrive. Linearizable writes and the
//! register use it.

use std::sync::Arc;

use a3_ports::{CallKind, ReplicaReply, ReplicaRequest, ReplicaResult};
use a3_protocol::topology::ring::Placement;
use a3_types::{Epoch, Level, NodeNum};
use tokio::time::Instant;

use super::Coordinator;
use super::in_flight::{Arrival, RequestTag, RequestsInFlight};
use crate::shared::reply_inbox::ReplyInbox;

/// A broadcast in progress. Each one has its own inbox, so that a late reply to an earlier request
/// is never taken for a reply to this one.
pub(crate) struct Broadcast<'a> {
    coordinator: &'a Coordinator,
    inbox: Arc<ReplyInbox>,
    flight: RequestsInFlight,
    deadline: Instant,
}

impl Coordinator {
    /// Sends the request to each of these nodes.
    pub(crate) fn ask(
        &self,
        to: &[NodeNum],
        epoch: Epoch,
        request: &ReplicaRequest,
        deadline: Instant,
    ) -> Broadcast<'_> {
        self.ask_as(CallKind::Client, to, epoch, request, deadline)
    }

    pub(crate) fn ask_as(
        &self,
        kind: CallKind,
        to: &[NodeNum],
        epoch: Epoch,
        request: &ReplicaRequest,
        deadline: Instant,
    ) -> Broadcast<'_> {
        let mut broadcast = Broadcast {
            coordinator: self,
            inbox: ReplyInbox::of_request(),
            flight: RequestsInFlight::default(),
            deadline,
        };
        let now = Instant::now();
        for node in to {
            broadcast.flight.sent(*node, now, self.parts.health.timeout(*node));
            let tag = RequestTag::Query { from: *node }.pack();
            let reply_to = broadcast.inbox.reply_to_request(tag, *node, request);
            self.send(kind, *node, epoch, deadline, request.clone(), reply_to);
        }
        broadcast
    }
}

impl Broadcast<'_> {
    /// Records whether a reply counts towards a majority, if the request has a recorder.
    pub(crate) fn trace_count(&self, from: NodeNum, reply: &ReplicaResult, placement: &Placement) {
        let Some(round) = self.inbox.round() else { return };
        let tag = RequestTag::Query { from }.pack();
        match reply {
            Ok(
                ReplicaReply::Version { .. } | ReplicaReply::Promised(_) | ReplicaReply::Accepted,
            ) => {
                let mut given = round.counted_nodes();
                given.push(from);
                let is_met = placement.meets(Level::Quorum, |node| given.contains(&node));
                round.counted(tag, given.len(), placement.needed(Level::Quorum), is_met);
            }
            _ => round.uncounted(tag),
        }
    }

    /// Returns the next reply, or `None` at the deadline. Timeouts of nodes are reported to the
    /// peer health table.
    pub(crate) async fn next(&mut self) -> Option<(NodeNum, ReplicaResult)> {
        loop {
            match self
                .flight
                .arrival(&self.inbox, self.deadline, &self.coordinator.parts.health)
                .await
            {
                Arrival::Answer(tag, reply) => return Some((tag.from(), reply)),
                Arrival::Silence(_) => {}
                Arrival::Deadline => return None,
            }
        }
    }
}
