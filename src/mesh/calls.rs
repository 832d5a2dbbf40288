//! Sends infrequent requests as unary gRPC calls. They do not share a connection with the streams,
//! so gossip never waits behind a batch of values.
//!
//! Repair, listings and watches each have their own connections too, because repair can transfer a
//! lot of data and watches use long polls.
//!
//! Proposals (forwarded conditional writes) that cannot be sent on a stream may be large, so they
//! also use separate connections. A proposal is sent once and never retried, whether here or by
//! tonic or hyper. If the reply is invalid, the peer may still have executed the proposal, so the
//! outcome is reported as unknown.

use std::sync::Arc;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_types::InstanceId;
use tokio::time::{Instant, timeout_at};

use super::channels::{ChannelPool, PooledChannel};
use super::context::MeshContext;
use super::wire::{self, CallMessage, proto, status};
use super::{endpoint, message_size};

pub(super) struct UnaryCalls {
    context: Arc<MeshContext>,
    control_channels: ChannelPool,
    proposal_channels: ChannelPool,
    repair_channels: ChannelPool,
    listing_channels: ChannelPool,
    watch_channels: ChannelPool,
}

impl UnaryCalls {
    pub(super) fn new(context: Arc<MeshContext>) -> Self {
        let [
            control_channels,
            proposal_channels,
            repair_channels,
            listing_channels,
            watch_channels,
        ] = <[ChannelPool; 5]>::default();
        Self {
            context,
            control_channels,
            proposal_channels,
            repair_channels,
            listing_channels,
            watch_channels,
        }
    }

    /// Sends a request to an address and returns the reply. If `instance` is given, the receiving
    /// node rejects the request unless it has that instance ID. A repair call may overrun its
    /// deadline as long as data keeps arriving.
    pub(super) async fn call(
        &self,
        address: &str,
        instance: Option<InstanceId>,
        request: PeerRequest,
        deadline: Instant,
    ) -> Result<PeerReply, PeerError> {
        let (channels, bytes) = self.channels_for(&request);
        let pooled = channels.get_or_create(address, &self.context)?;
        let _permits = pooled.reserve(bytes)?;

        let call = Box::pin(self.call_on(&pooled, instance, request));
        let is_repair = std::ptr::eq(channels, &self.repair_channels);
        let result = if is_repair {
            pooled.received_bytes.timeout_when_stalled(deadline, call).await
        } else {
            timeout_at(deadline, call).await.ok()
        };
        result.unwrap_or(Err(PeerError::TimedOut))
    }

    async fn call_on(
        &self,
        pooled: &PooledChannel,
        instance: Option<InstanceId>,
        request: PeerRequest,
    ) -> Result<PeerReply, PeerError> {
        let sent_at = Instant::now();
        let handler = self.context.handler().ok_or(PeerError::Unreachable)?;
        let mut client = endpoint::client(pooled.channel.clone());
        let header = Some(wire::write_header(&handler.header(instance), instance));
        let metrics = &self.context.metrics;

        /// Makes one unary gRPC call. For repair calls, the two extra arguments name the `Metrics`
        /// methods that record the sizes of the request and the reply.
        macro_rules! send {
            ($call:ident($message:ident) $(, $sent:ident, $received:ident)?) => {{
                let mut message: proto::$message = CallMessage::write(request.clone())?;
                message.header = header;
                $(metrics.$sent(&message);)?
                let reply =
                    client.$call(message).await.map_err(|status| status::to_peer_error(&status))?;
                let mut reply = reply.into_inner();
                $(metrics.$received(&reply);)?
                (reply.header.take(), wire::read_reply(&request, reply))
            }};
        }

        let (header, reply) = match &request {
            PeerRequest::Gossip(_) => send!(gossip(GossipRequest)),
            PeerRequest::NodeInfo { .. } => send!(node_info(NodeInfoRequest)),
            PeerRequest::Topology => send!(topology(TopologyRequest)),
            PeerRequest::DiskReport(_) => send!(report_disk(DiskReportRequest)),
            PeerRequest::Announce(_) => send!(announce(AnnounceRequest)),
            PeerRequest::Found { .. } | PeerRequest::Founded { .. } => send!(found(FoundRequest)),
            PeerRequest::Replace { .. } => send!(replace(ReplaceRequest)),
            PeerRequest::Vote { .. } => send!(vote(VoteRequest)),
            PeerRequest::Access { .. } => send!(access(AccessRequest)),
            PeerRequest::Propose { .. } => send!(propose(ProposeRequest)),
            PeerRequest::GetChunkHash { .. } => {
                send!(get_chunk_hash(ChunkHashRequest), record_repair_sent, record_repair_received)
            }
            PeerRequest::FetchRange(_) => {
                send!(fetch_range(RangeRequest), record_repair_sent, record_repair_received)
            }
            PeerRequest::CompareSlot { .. } | PeerRequest::FetchSlot { .. } => {
                send!(fetch_slot(SlotRequest), record_repair_sent, record_repair_received)
            }
            PeerRequest::FetchResults { .. } => {
                send!(fetch_results(ResultsRequest), record_repair_sent, record_repair_received)
            }
            PeerRequest::Converge { .. } => {
                send!(converge(ConvergeRequest), record_repair_sent, record_repair_received)
            }
            PeerRequest::CatchUp { .. } => send!(catch_up(CatchUpRequest)),
            PeerRequest::Purge { .. } => send!(purge(PurgeRequest)),
            PeerRequest::Scan { .. } => send!(scan(ScanRequest)),
            PeerRequest::Changes { .. } => send!(changes(ChangesRequest)),
            PeerRequest::Turn { .. } => send!(turn(TurnRequest)),
        };

        let admitted = self.context.admit_reply(header, instance, sent_at);
        let result = admitted.and_then(|()| Ok(reply?));
        match (result, request) {
            // The reply is invalid or comes from the wrong instance. The peer may still have
            // executed the proposal, so report the outcome as unknown.
            (Err(error), PeerRequest::Propose { .. }) => {
                tracing::warn!(%error, "invalid reply to a proposal");
                Err(PeerError::Lost)
            }
            (result, _) => result,
        }
    }

    /// Returns the connection pool for a request, and the number of bytes to reserve for it.
    fn channels_for(&self, request: &PeerRequest) -> (&ChannelPool, usize) {
        match request {
            PeerRequest::Propose { proposal, trace, .. } => {
                (&self.proposal_channels, message_size::proposal_size(proposal, trace.as_deref()))
            }
            PeerRequest::GetChunkHash { .. }
            | PeerRequest::FetchRange(_)
            | PeerRequest::CompareSlot { .. }
            | PeerRequest::FetchSlot { .. }
            | PeerRequest::FetchResults { .. }
            | PeerRequest::Purge { .. }
            | PeerRequest::Converge { .. } => {
                (&self.repair_channels, message_size::repair_size(request))
            }
            PeerRequest::Scan { .. } => (&self.listing_channels, message_size::SCAN_CALL_BYTES_MAX),
            PeerRequest::Changes { ask, .. } => {
                (&self.watch_channels, message_size::changes_size(ask))
            }
            PeerRequest::Turn { .. } => (&self.watch_channels, 0),
            _ => (&self.control_channels, 0),
        }
    }
}
