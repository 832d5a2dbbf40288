//! The mesh's gRPC server, which dispatches incoming calls to the [`PeerHandler`].

use std::io;
use std::sync::Arc;

use a3_ports::{PeerHandler, PeerReply, PeerRequest};
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use super::Options;
use super::accept::{CertifiedInstance, accept_connections};
use super::endpoint::{MESSAGE_BYTES_CEILING, STREAMS_MAX};
use super::metrics::Metrics;
use super::pieces::{Reassembler, split_into_pieces};
use super::stream::link::{LANE_HEADER, LINK_HEADER, lane_name};
use super::stream::link_registry::{LinkRegistry, StreamGuard};
use super::stream::pending::Lane;
use super::stream::replies::{ServedStream, StreamState};
use super::stream::reply_queues::BufferLimits;
use super::stream::verdicts::ServedProposals;
use super::wire::proto::mesh_server::{Mesh, MeshServer};
use super::wire::{self, CallMessage, Malformed, proto, status};

/// How many canceled calls a connection may have queued, as it does after a pause. Any more close
/// it, which fails its other calls. A canceled call frees its stream, so there can be several each.
const CANCELED_CALLS_MAX: usize = 8 * STREAMS_MAX as usize;

/// Serves the mesh until `shutdown`, then waits at most `options.drain_timeout` for unfinished
/// requests. Dropping the future stops the server, too.
///
/// # Errors
/// Fails if the listener returns an error.
pub async fn serve(
    listener: TcpListener,
    handler: Arc<dyn PeerHandler>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let stop = CancellationToken::new();
    // Streams are long-lived, so they must be stopped even if this future is dropped.
    let _stop_streams = stop.clone().drop_guard();

    let mesh = MeshService {
        handler,
        links: Arc::default(),
        reassembler: Reassembler::for_requests(options.arriving_bytes_max),
        buffer_limits: BufferLimits {
            in_flight_max: options.requests_in_flight_max,
            bytes_max: options.bytes_in_flight_max,
        },
        proposals_max: options.proposals_in_flight_max,
        metrics: Arc::new(Metrics::default()),
        shutdown: stop.clone(),
    };
    let service = MeshServer::new(mesh).max_decoding_message_size(MESSAGE_BYTES_CEILING);

    let mut builder = Server::builder()
        .initial_stream_window_size(options.stream_window_bytes)
        .initial_connection_window_size(options.connection_window_bytes)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_pending_accept_reset_streams(Some(CANCELED_CALLS_MAX))
        .http2_keepalive_interval(Some(options.keep_alive_interval))
        .http2_keepalive_timeout(Some(options.keep_alive_timeout));
    let accepted = accept_connections(listener, &options);
    let serving =
        builder.add_service(service).serve_with_incoming_shutdown(accepted, stop.cancelled());

    let drained = async {
        shutdown.await;
        stop.cancel();
        tokio::time::sleep(options.drain_timeout).await;
    };
    tokio::select! {
        biased;
        served = serving => served.map_err(io::Error::other),
        () = drained => Ok(()),
    }
}

type ReplyStream = BoxStream<'static, Result<proto::Replies, Status>>;

struct MeshService {
    handler: Arc<dyn PeerHandler>,
    links: Arc<LinkRegistry>,
    reassembler: Arc<Reassembler>,
    buffer_limits: BufferLimits,
    proposals_max: usize,
    metrics: Arc<Metrics>,
    shutdown: CancellationToken,
}

impl MeshService {
    /// Registers a new stream. Its gRPC metadata says which connection (link) it belongs to, and
    /// whether it carries small or large values (its lane).
    fn register_stream(&self, metadata: &MetadataMap) -> StreamGuard {
        let text = |key: &str| metadata.get(key).and_then(|v| v.to_str().ok());
        let lane = if text(LANE_HEADER) == Some(lane_name(Lane::Large)) {
            Lane::Large
        } else {
            Lane::Small
        };
        self.links.register_stream(text(LINK_HEADER), lane, self.buffer_limits)
    }

    /// Starts handling the requests on an incoming stream, and returns the stream of replies.
    fn serve_stream(&self, request: Request<Streaming<proto::Requests>>) -> Response<ReplyStream> {
        let replies = ServedStream {
            guard: self.register_stream(request.metadata()),
            caller: CertifiedInstance::from_extensions(request.extensions()),
            incoming: self.reassembler.reassemble(request.into_inner()),
            handler: self.handler.clone(),
            metrics: self.metrics.clone(),
            shutdown: Box::pin(self.shutdown.clone().cancelled_owned()),
            state: StreamState::default(),
            proposals: ServedProposals::new(self.proposals_max),
        };
        let replies = replies.map_ok(|message| split_into_pieces(message).map(Ok));

        Response::new(replies.try_flatten().boxed())
    }

    /// Verifies the sender of a unary request, then passes the request to the handler. Returns the
    /// reply's header and body.
    async fn handle<M: CallMessage<Value = PeerReply>>(
        &self,
        caller: CertifiedInstance,
        header: Option<proto::Header>,
        request: Result<PeerRequest, Malformed>,
    ) -> Result<(proto::Header, M), Status> {
        let (from, to) = wire::read_header(header)?;
        caller.check(&from).map_err(status::to_status)?;
        self.handler
            .admit(&from, to)
            .map_err(|error| status::admission_error_status(error, &*self.handler))?;

        let reply = self.handler.clone().handle(from, request?).await.map_err(status::to_status)?;

        // A reply of the wrong kind is a bug in this node. The caller must assume that the request
        // may have been executed.
        let reply = M::write(reply).map_err(|error| {
            tracing::error!(%error, "this node produced a reply of the wrong type");
            Status::internal("the node produced a reply of the wrong type")
        })?;
        let recipient = Some(from.instance);
        Ok((wire::write_header(&self.handler.header(recipient), recipient), reply))
    }
}

/// Implements the service from a list of `call(request) -> reply` entries. Repair calls also list
/// the `Metrics` methods that count the request and the reply.
macro_rules! service {
    ($($call:ident($request:ident) -> $reply:ident $(, $received:ident, $sent:ident)?;)+) => {
        #[tonic::async_trait]
        impl Mesh for MeshService {
            type ExchangeStream = ReplyStream;

            async fn exchange(
                &self,
                request: Request<Streaming<proto::Requests>>,
            ) -> Result<Response<Self::ExchangeStream>, Status> {
                Ok(self.serve_stream(request))
            }

            $(async fn $call(
                &self,
                request: Request<proto::$request>,
            ) -> Result<Response<proto::$reply>, Status> {
                let caller = CertifiedInstance::from_extensions(request.extensions());
                let mut request = request.into_inner();
                $(self.metrics.$received(&request);)?

                let header = request.header.take();
                let (header, mut reply): (_, proto::$reply) =
                    self.handle(caller, header, request.read()).await?;

                reply.header = Some(header);
                $(self.metrics.$sent(&reply);)?
                Ok(Response::new(reply))
            })+
        }
    };
}

service! {
    gossip(GossipRequest) -> GossipReply;
    node_info(NodeInfoRequest) -> NodeInfoReply;
    topology(TopologyRequest) -> TopologyReply;
    report_disk(DiskReportRequest) -> DiskReportReply;
    announce(AnnounceRequest) -> AnnounceReply;
    propose(ProposeRequest) -> ProposeReply;
    propose_update(ProposeRequest) -> ProposeReply;
    replace(ReplaceRequest) -> ReplaceReply;
    vote(VoteRequest) -> VoteReply;
    access(AccessRequest) -> AccessReply;
    catch_up(CatchUpRequest) -> CatchUpReply;
    found(FoundRequest) -> FoundReply;
    get_chunk_hash(ChunkHashRequest) -> ChunkHashReply, record_repair_received, record_repair_sent;
    fetch_range(RangeRequest) -> RangeReply, record_repair_received, record_repair_sent;
    fetch_slot(SlotRequest) -> SlotReply, record_repair_received, record_repair_sent;
    fetch_results(ResultsRequest) -> ResultsReply, record_repair_received, record_repair_sent;
    purge(PurgeRequest) -> PurgeReply;
    converge(ConvergeRequest) -> ConvergeReply, record_repair_received, record_repair_sent;
    scan(ScanRequest) -> ScanReply;
    changes(ChangesRequest) -> ChangesReply;
    turn(TurnRequest) -> TurnReply;
}
