//! Peers with replies that the test sets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use a3_ports::{
    Destination, PeerError, PeerReply, PeerRequest, Peers, ReplicaCall, ReplicaResult, ReplyTo,
};
use a3_types::{InstanceId, NodeNum};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Returns a peer's reply to a request.
pub(crate) type Behaviour = Box<dyn Fn(ReplicaCall) -> ReplicaResult + Send>;

/// Peers that reply at once, as set by the test. Other nodes are not connected.
#[derive(Default)]
pub(crate) struct FakePeers {
    peers: Mutex<BTreeMap<NodeNum, Behaviour>>,
    sent: AtomicU64,
    introduced: Mutex<Vec<(NodeNum, InstanceId)>>,
    meanwhile: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl FakePeers {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    pub(crate) fn set(
        &self,
        node: NodeNum,
        behaviour: impl Fn(ReplicaCall) -> ReplicaResult + Send + 'static,
    ) {
        self.peers.lock().insert(node, Box::new(behaviour));
    }

    pub(crate) fn remove(&self, node: NodeNum) {
        self.peers.lock().remove(&node);
    }

    /// Returns the instances whose addresses were set, in order.
    pub(crate) fn introduced(&self) -> Vec<(NodeNum, InstanceId)> {
        self.introduced.lock().clone()
    }

    /// Sets an action that runs while the next address is set.
    pub(crate) fn set_meanwhile(&self, happens: impl FnOnce() + Send + 'static) {
        *self.meanwhile.lock() = Some(Box::new(happens));
    }

    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }
}

impl Peers for FakePeers {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        self.sent.fetch_add(1, Ordering::SeqCst);
        let answer =
            self.peers.lock().get(&to).map_or(Err(PeerError::Unreachable), |peer| peer(call));
        reply_to.send(answer);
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
        if let Some(happens) = self.meanwhile.lock().take() {
            happens();
        }
        self.introduced.lock().push((node, instance));
    }

    fn is_connected(&self, to: NodeNum) -> bool {
        self.peers.lock().contains_key(&to)
    }
}
