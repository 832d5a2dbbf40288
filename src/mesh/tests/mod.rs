//! Tests the mesh over loopback sockets, against a fake node with scripted replies.

mod exchange;
mod forwards;
mod healing;
mod members;
mod propose;
mod rare;
mod strangers;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use a3_ports::{
    CallKind, Deliveries, Header, Inbox, PeerError, PeerHandler, PeerReply, PeerRequest, ReadPart,
    RecordSummary, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult, ReplyTo, Spawn,
};
use a3_types::{
    Accepted, Ballot, ClusterId, Content, Epoch, Floor, Hlc, IdempotencyHistory, InstanceId, Key,
    NodeNum, OpId, Promise, Record, Version, WriterId,
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::time::Instant;
use uuid::Uuid;

use super::{MeshPeers, Options, serve};
use crate::system::{SystemEntropy, Tasks};

/// Timeout for everything in these tests.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn cluster(number: u128) -> ClusterId {
    ClusterId(Uuid::from_u128(number))
}

pub(super) fn instance(n: u128) -> InstanceId {
    InstanceId(Uuid::from_u128(n))
}

pub(super) fn call(request: ReplicaRequest) -> ReplicaCall {
    ReplicaCall { epoch: Epoch(7), request, deadline: None, kind: CallKind::Client, trace: None }
}

pub(super) fn read(key: &'static str) -> ReplicaCall {
    call(ReplicaRequest::Read { key: Key::new(key).unwrap(), part: ReadPart::Record, hints: false })
}

pub(super) fn write(key: &'static str, value: Vec<u8>) -> ReplicaCall {
    call(ReplicaRequest::Write { key: Key::new(key).unwrap(), record: record(key, value) })
}

fn record(key: &'static str, value: Vec<u8>) -> Record {
    Record::new(
        &Key::new(key).unwrap(),
        Version::plain(Hlc(5), WriterId(1)),
        Hlc(5),
        Content::value(value),
    )
}

fn state(record: Record) -> Accepted {
    let ballot = Ballot { hlc: Hlc(9), writer: WriterId(2) };
    Accepted {
        ballot,
        op: OpId(Uuid::from_u128(7)),
        record: Some(record),
        recent: IdempotencyHistory::NONE,
    }
}

pub(super) fn accept(key: &'static str, value: Vec<u8>) -> ReplicaCall {
    call(ReplicaRequest::Accept {
        key: Key::new(key).unwrap(),
        accepted: Box::new(state(record(key, value))),
        next: Ballot::default(),
    })
}

/// Returns a promise with these values as the accepted and the stored record.
pub(super) fn promised(accepted: Option<Vec<u8>>, stored: Option<Vec<u8>>) -> ReplicaReply {
    let accepted = accepted.map(|value| state(record("k", value)));
    ReplicaReply::Promised(Box::new(Promise {
        accepted,
        record: stored.map(|value| record("k", value)),
        floor: Floor::default(),
        results: Default::default(),
    }))
}

/// Waits until the condition holds.
pub(super) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let result = tokio::time::timeout(TIMEOUT, waiting).await;
    result.unwrap_or_else(|_| panic!("timed out waiting until: {what}"));
}

/// An inbox that keeps every reply. A second reply to the same tag fails the test.
#[derive(Default)]
pub(super) struct CollectedReplies {
    replies: Mutex<BTreeMap<u64, ReplicaResult>>,
    arrived: Notify,
}

impl CollectedReplies {
    pub(super) fn new() -> Arc<Self> {
        Arc::default()
    }

    pub(super) fn reply_to(self: &Arc<Self>, tag: u64) -> ReplyTo {
        ReplyTo::new(self.clone(), tag)
    }

    pub(super) fn count(&self) -> usize {
        self.replies.lock().len()
    }

    pub(super) async fn wait_for(&self, tag: u64) -> ReplicaResult {
        let waiting = async {
            loop {
                let arrived = self.arrived.notified();
                if let Some(result) = self.replies.lock().get(&tag) {
                    return result.clone();
                }
                arrived.await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("no reply to {tag}"))
    }
}

impl Inbox for CollectedReplies {
    fn deliver(&self, tag: u64, result: ReplicaResult) {
        assert!(self.replies.lock().insert(tag, result).is_none(), "a second reply to {tag}");
        self.arrived.notify_waiters();
    }
}

/// A fake node. It answers a write with a summary of the written record, and a read with the stored
/// record. It can also keep requests unanswered.
pub(super) struct Node {
    pub(super) header: Header,
    pub(super) records: Mutex<BTreeMap<Key, Record>>,
    /// While this is `Some`, deliveries are kept here and not answered.
    pub(super) withheld: Mutex<Option<Vec<Deliveries>>>,
    pub(super) reply: Mutex<Option<ReplicaResult>>,
    pub(super) last: Mutex<Option<(NodeNum, ReplicaCall)>>,
    pub(super) calls: Mutex<Vec<PeerRequest>>,
    pub(super) call_result: Mutex<Result<PeerReply, PeerError>>,
    /// If set, unary calls never get a reply.
    pub(super) mute: AtomicBool,
    /// Whether every message is admitted.
    pub(super) admits_all: AtomicBool,
    pub(super) messages: AtomicUsize,
    pub(super) requests: AtomicUsize,
    /// The highest hybrid clock that was observed.
    pub(super) highest_clock: AtomicU64,
    /// For each wall clock reading in a reply, the sender and the round-trip time.
    pub(super) clocks: Mutex<Vec<(NodeNum, Duration)>>,
}

impl Node {
    pub(super) fn new(number: u16, cluster: u128) -> Arc<Self> {
        Self::with_instance(number, cluster, u128::from(number))
    }

    pub(super) fn with_instance(number: u16, cluster: u128, id: u128) -> Arc<Self> {
        let header = Header {
            cluster: Some(self::cluster(cluster)),
            node: NodeNum(number),
            instance: instance(id),
            hlc: Hlc(u64::from(number) * 1000),
            wall_ms: 1,
            mark: None,
            known_mark: None,
        };

        Arc::new(Self {
            header,
            records: Mutex::default(),
            withheld: Mutex::default(),
            reply: Mutex::default(),
            last: Mutex::default(),
            calls: Mutex::default(),
            call_result: Mutex::new(Ok(PeerReply::Done)),
            mute: AtomicBool::new(false),
            admits_all: AtomicBool::new(false),
            messages: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            highest_clock: AtomicU64::new(0),
            clocks: Mutex::default(),
        })
    }

    pub(super) fn withhold_replies(&self) {
        *self.withheld.lock() = Some(Vec::new());
    }

    fn perform(&self, call: ReplicaCall) -> ReplicaResult {
        if let Some(result) = self.reply.lock().clone() {
            return result;
        }

        Ok(match call.request {
            ReplicaRequest::Remember { .. } => ReplicaReply::Accepted,
            ReplicaRequest::Read { key, .. } => ReplicaReply::Record {
                record: self.records.lock().get(&key).cloned(),
                floor: Floor::default(),
            },
            ReplicaRequest::Write { key, record } => {
                let seen = RecordSummary::from_record(&record, Hlc::ZERO);
                self.records.lock().insert(key, record);
                ReplicaReply::Stored { replaced: Some(seen) }
            }
            ReplicaRequest::Hint { .. } => ReplicaReply::Hinted,
            ReplicaRequest::Prepare { ballot, .. } => ReplicaReply::Preempted { promised: ballot },
            ReplicaRequest::Accept { .. } => ReplicaReply::Accepted,
        })
    }
}

impl PeerHandler for Node {
    fn header(&self, _: Option<InstanceId>) -> Header {
        self.header
    }

    fn admit(&self, from: &Header, to: Option<InstanceId>) -> Result<(), PeerError> {
        if self.admits_all.load(Ordering::SeqCst) {
            return Ok(());
        }

        if let (Some(ours), Some(theirs)) = (self.header.cluster, from.cluster)
            && ours != theirs
        {
            return Err(PeerError::ForeignCluster(theirs));
        }
        if to.is_some_and(|to| to != self.header.instance) {
            return Err(PeerError::WrongRecipient);
        }

        self.highest_clock.fetch_max(from.hlc.0, Ordering::SeqCst);
        Ok(())
    }

    fn record_peer_clock(&self, from: &Header, sent_at: Instant) {
        self.clocks.lock().push((from.node, sent_at.elapsed()));
    }

    fn deliver(&self, from: NodeNum, _: Option<InstanceId>, batch: Deliveries) {
        self.messages.fetch_add(1, Ordering::SeqCst);
        self.requests.fetch_add(batch.len(), Ordering::SeqCst);
        if let Some(held) = &mut *self.withheld.lock() {
            return held.push(batch);
        }

        for delivery in batch {
            *self.last.lock() = Some((from, delivery.call.clone()));
            delivery.reply_to.send(self.perform(delivery.call));
        }
    }

    fn handle(
        self: Arc<Self>,
        _: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        self.calls.lock().push(request);
        let result = self.call_result.lock().clone();
        if self.mute.load(Ordering::SeqCst) {
            return Box::pin(std::future::pending());
        }
        Box::pin(async move { result })
    }
}

/// A mesh server with its own runtime, so that a test can kill it along with all its connections.
pub(super) struct TestServer {
    runtime: Option<Runtime>,
    pub(super) address: SocketAddr,
}

impl TestServer {
    pub(super) fn start(node: &Arc<Node>, address: Option<SocketAddr>) -> Self {
        Self::with(node, address, Options::default())
    }

    pub(super) fn with(node: &Arc<Node>, address: Option<SocketAddr>, options: Options) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();

        let address = address.unwrap_or_else(|| "127.0.0.1:0".parse().unwrap());
        let listener = std::net::TcpListener::bind(address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();

        let handler: Arc<dyn PeerHandler> = node.clone();
        runtime.handle().spawn(async move {
            let listener = TcpListener::from_std(listener).unwrap();
            serve(listener, handler, options, std::future::pending()).await.unwrap();
        });
        Self { runtime: Some(runtime), address }
    }

    pub(super) fn address_string(&self) -> String {
        self.address.to_string()
    }

    /// Abruptly stops the server and closes its connections. The port is free when this returns.
    #[expect(
        clippy::disallowed_methods,
        reason = "a runtime may only be waited for outside of one"
    )]
    pub(super) fn kill(mut self) {
        let runtime = self.runtime.take().unwrap();
        std::thread::spawn(move || runtime.shutdown_timeout(TIMEOUT)).join().unwrap();
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A proxy to a server. It can stop forwarding in both directions without closing.
pub(super) struct BlackholeProxy {
    pub(super) address: String,
    started: tokio::sync::watch::Sender<bool>,
}

impl BlackholeProxy {
    pub(super) async fn in_front_of(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (started, silent) = tokio::sync::watch::channel(false);

        Tasks::default().spawn(Box::pin(async move {
            let mut open_sockets = Vec::new();
            while let Ok((mut from, _)) = listener.accept().await {
                let mut to = tokio::net::TcpStream::connect(server).await.unwrap();
                let mut silent = silent.clone();
                let _ = tokio::select! {
                    biased;
                    _ = silent.wait_for(|silent| *silent) => Ok((0, 0)),
                    done = tokio::io::copy_bidirectional(&mut from, &mut to) => done,
                };
                open_sockets.push((from, to));
            }
        }));
        Self { address, started }
    }

    pub(super) fn stop_forwarding(&self) {
        self.started.send_replace(true);
    }
}

/// Returns the mesh client of a node.
pub(super) fn peers(node: &Arc<Node>, options: Options) -> Arc<MeshPeers> {
    let peers = MeshPeers::new(
        node.header.node,
        Arc::new(Tasks::default()),
        Arc::new(SystemEntropy::default()),
        options,
    );
    let handler: Arc<dyn PeerHandler> = node.clone();
    peers.bind(Arc::downgrade(&handler));
    peers
}
