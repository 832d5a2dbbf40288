//! [`MeshPeers`]: sends requests to the other nodes over gRPC.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_ports::{
    Deliveries, Delivery, Destination, Entropy, PeerError, PeerHandler, PeerReply, PeerRequest,
    Peers, ReplicaCall, ReplyTo, Spawn,
};
use a3_types::{InstanceId, NodeNum};
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use smallvec::smallvec;
use tokio::sync::SetOnce;
use tokio::time::{Instant, MissedTickBehavior};

use super::Options;
use super::calls::UnaryCalls;
use super::context::MeshContext;
use super::metrics::Metrics;
use super::pieces::Reassembler;
use super::resolver::Resolver;
use super::stream::peer::{Peer, PeerAddress, reject_all};
use super::stream::pending::PendingRequests;
use super::stream::{forwards, link};

/// How often deadlines are checked, and therefore how late a timeout may be reported.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The production implementation of [`Peers`]. The mesh and the node refer to each other, so create
/// the mesh first, pass it to the node, and then call [`MeshPeers::bind`]. The reference to the
/// node is weak, so dropping the node frees both.
pub struct MeshPeers {
    context: Arc<MeshContext>,
    peers: RwLock<BTreeMap<NodeNum, Arc<Peer>>>,
    unary_calls: Arc<UnaryCalls>,
}

impl MeshPeers {
    pub fn new(
        me: NodeNum,
        spawn: Arc<dyn Spawn>,
        entropy: Arc<dyn Entropy>,
        options: Options,
    ) -> Arc<Self> {
        let read_values = Arc::clone(&options.read_values);
        let reassembler = Reassembler::for_replies(options.arriving_bytes_max, read_values);
        let shared = Arc::new(MeshContext {
            me,
            handler: SetOnce::new(),
            spawn,
            entropy,
            reassembler,
            options,
            metrics: Metrics::default(),
        });
        let peers = Arc::new(Self {
            unary_calls: Arc::new(UnaryCalls::new(shared.clone())),
            context: shared.clone(),
            peers: RwLock::default(),
        });

        shared.spawn.spawn(Box::pin(sweep_overdue_requests(Arc::downgrade(&peers))));
        peers
    }

    /// Attaches the mesh to its node. Nothing is sent until then: requests to known members are
    /// queued, and all others fail with `Unreachable`. Only the first call has any effect.
    pub fn bind(&self, handler: Weak<dyn PeerHandler>) {
        if self.context.handler.set(handler).is_err() {
            tracing::error!("the mesh client is already bound to a node");
        }
    }

    fn peer(&self, node: NodeNum) -> Option<Arc<Peer>> {
        self.peers.read().get(&node).cloned()
    }

    /// Sends calls to the local replica, through the same handler as remote calls.
    fn send_locally(&self, deliveries: Deliveries) {
        if let Some(handler) = self.context.handler() {
            return handler.deliver(self.context.me, None, deliveries);
        }
        for delivery in deliveries {
            delivery.reply_to.send(Err(PeerError::Unreachable));
        }
    }
}

impl Peers for MeshPeers {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        self.send_many(to, smallvec![Delivery { call, reply_to }]);
    }

    fn send_many(&self, to: NodeNum, deliveries: Deliveries) {
        if to == self.context.me {
            return self.send_locally(deliveries);
        }

        let rejected = match self.peer(to) {
            Some(peer) => peer.send(deliveries),
            None => reject_all(deliveries, &PeerError::Unreachable),
        };
        for (reply_to, error) in rejected {
            self.context.metrics.record_failure(&error);
            reply_to.send(Err(error));
        }
    }

    fn call(
        &self,
        to: Destination,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let target = match to {
            Destination::Member(node) if node == self.context.me => {
                return Box::pin(self.call_locally(request, deadline));
            }
            Destination::Member(node) => {
                let peer = self.peer(node);
                if let Some(bytes) = forwards::size_if_streamable(&request)
                    && let Some(peer) = peer.as_ref().filter(|peer| peer.accepts_proposals())
                {
                    let peer = Arc::clone(peer);
                    let shared = Arc::clone(&self.context);
                    return Box::pin(async move {
                        peer.forward_proposal(request, bytes, deadline, &shared.options).await
                    });
                }

                let target = peer.map(|peer| peer.target());
                target.map(|target| (target.address, Some(target.instance)))
            }
            Destination::Address(address) => Some((address, None)),
        };

        let calls = self.unary_calls.clone();
        Box::pin(async move {
            let (address, instance) = target.ok_or(PeerError::Unreachable)?;
            calls.call(&address, instance, request, deadline).await
        })
    }

    fn set_peer(&self, node: NodeNum, instance: InstanceId, mesh_address: &str) {
        if node == self.context.me {
            return;
        }

        let target = PeerAddress { instance, address: mesh_address.to_owned() };
        if let Some(peer) = self.peer(node) {
            let lost = peer.set_target(target);
            return self.context.fail_requests(lost, &PeerError::Lost);
        }

        let mut peers = self.peers.write();
        if let Some(peer) = peers.get(&node).cloned() {
            // Another task has added the peer in the meantime.
            drop(peers);
            let lost = peer.set_target(target);
            return self.context.fail_requests(lost, &PeerError::Lost);
        }

        let options = &self.context.options;
        let pending = PendingRequests::new(options.bytes_in_flight_max, options.request_timeout);
        let peer = Arc::new(Peer::new(node, target, pending));
        peers.insert(node, peer.clone());
        drop(peers);

        self.context.spawn.spawn(Box::pin(link::maintain_link(peer, self.context.clone())));
    }

    fn retire_peer(&self, node: NodeNum) {
        if let Some(peer) = self.peer(node) {
            peer.retire();
        }
    }

    /// Optimistically returns true during the first connection attempt after `set_peer`. Returns
    /// false for an unknown node.
    fn is_connected(&self, to: NodeNum) -> bool {
        to == self.context.me || self.peer(to).is_some_and(|peer| peer.is_connected())
    }

    fn addresses_of(&self, seed: &str) -> Vec<String> {
        Resolver::shared().addresses_of(seed)
    }
}

impl MeshPeers {
    fn call_locally(
        &self,
        request: PeerRequest,
        deadline: Instant,
    ) -> impl Future<Output = Result<PeerReply, PeerError>> + use<> {
        let handler = self.context.handler();
        async move {
            let handler = handler.ok_or(PeerError::Unreachable)?;
            let header = handler.header(None);
            let reply = tokio::time::timeout_at(deadline, handler.handle(header, request)).await;
            reply.unwrap_or(Err(PeerError::TimedOut))
        }
    }

    fn fail_overdue(&self) {
        let peers: Vec<_> = self.peers.read().values().cloned().collect();
        let now = Instant::now();
        for peer in peers {
            let (overdue, is_up) = peer.take_overdue(now);
            self.context.fail_requests(overdue.sent, &PeerError::TimedOut);

            // Do not report `TimedOut` for queued requests: callers need to know that they were
            // never sent.
            let unsent = if is_up { PeerError::Overloaded } else { PeerError::Unreachable };
            self.context.fail_requests(overdue.queued, &unsent);
        }
    }
}

/// Periodically fails requests whose deadline has passed. Exits once `MeshPeers` is dropped.
async fn sweep_overdue_requests(peers: Weak<MeshPeers>) {
    let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        match peers.upgrade() {
            Some(peers) => peers.fail_overdue(),
            None => return,
        }
    }
}
