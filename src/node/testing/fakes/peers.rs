//! Fake peers whose replies are scripted by the test.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use a3_ports::{
    Deliveries, Destination, PeerError, PeerReply, PeerRequest, Peers, ReplicaCall, ReplicaResult,
    ReplyTo,
};
use a3_types::{InstanceId, NodeNum};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Returns a peer's reply to a request.
pub(crate) type Behavior = Box<dyn Fn(ReplicaCall) -> ReplicaResult + Send>;

/// Peers that reply immediately. A node counts as connected once the test has set its behavior.
#[derive(Default)]
pub(crate) struct FakePeers {
    peers: Mutex<BTreeMap<NodeNum, Behavior>>,
    sent: AtomicU64,
    /// The recipient and the number of requests of each call to [`Peers::send_many`].
    pub(crate) waves: Mutex<Vec<(NodeNum, usize)>>,
    introduced: Mutex<Vec<(NodeNum, InstanceId)>>,
    set_peer_hook: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl FakePeers {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    pub(crate) fn set(
        &self,
        node: NodeNum,
        behavior: impl Fn(ReplicaCall) -> ReplicaResult + Send + 'static,
    ) {
        self.peers.lock().insert(node, Box::new(behavior));
    }

    pub(crate) fn remove(&self, node: NodeNum) {
        self.peers.lock().remove(&node);
    }

    /// Returns the instances whose addresses were set, in order.
    pub(crate) fn introduced(&self) -> Vec<(NodeNum, InstanceId)> {
        self.introduced.lock().clone()
    }

    /// Registers a hook that runs during the next call to `set_peer`.
    pub(crate) fn on_next_set_peer(&self, hook: impl FnOnce() + Send + 'static) {
        *self.set_peer_hook.lock() = Some(Box::new(hook));
    }

    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }
}

impl Peers for FakePeers {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        self.sent.fetch_add(1, Ordering::SeqCst);
        let reply =
            self.peers.lock().get(&to).map_or(Err(PeerError::Unreachable), |peer| peer(call));
        reply_to.send(reply);
    }

    fn send_many(&self, to: NodeNum, deliveries: Deliveries) {
        self.waves.lock().push((to, deliveries.len()));
        for delivery in deliveries {
            self.send(to, delivery.call, delivery.reply_to);
        }
    }

    fn call(
        &self,
        _: Destination,
        _: PeerRequest,
        _: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        async { Err(PeerError::Unreachable) }.boxed()
    }

    fn set_peer(&self, node: NodeNum, instance: InstanceId, _: &str) {
        if let Some(hook) = self.set_peer_hook.lock().take() {
            hook();
        }
        self.introduced.lock().push((node, instance));
    }

    fn retire_peer(&self, _: NodeNum) {}

    fn addresses_of(&self, seed: &str) -> Vec<String> {
        vec![seed.to_owned()]
    }

    fn is_connected(&self, to: NodeNum) -> bool {
        self.peers.lock().contains_key(&to)
    }
}
