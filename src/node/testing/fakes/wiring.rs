//! Connects the drivers of a test without a network.

use std::sync::Arc;

use a3_ports::{Destination, PeerError, PeerReply, PeerRequest, Peers, ReplicaCall, ReplyTo};
use a3_types::{InstanceId, NodeNum};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

/// Defines how a test's members reply. Requests that a test does not handle fail as unreachable.
pub(crate) trait Wiring: Send + Sync + Sized + 'static {
    fn send(&self, _from: NodeNum, _to: NodeNum, _: ReplicaCall, reply_to: ReplyTo) {
        reply_to.send(Err(PeerError::Unreachable));
    }

    fn call(
        &self,
        _from: NodeNum,
        _to: NodeNum,
        _: PeerRequest,
        _deadline: Instant,
    ) -> impl Future<Output = CallResult> + Send {
        async { Err(PeerError::Unreachable) }
    }

    fn is_connected(&self, _from: NodeNum, _to: NodeNum) -> bool {
        true
    }

    fn peers_of(self: &Arc<Self>, me: NodeNum) -> Arc<dyn Peers> {
        Arc::new(WiredPeers { me, wiring: Arc::clone(self) })
    }
}

pub(crate) type CallResult = Result<PeerReply, PeerError>;

struct WiredPeers<W> {
    me: NodeNum,
    wiring: Arc<W>,
}

impl<W: Wiring> Peers for WiredPeers<W> {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        self.wiring.send(self.me, to, call, reply_to);
    }

    fn call(
        &self,
        to: Destination,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, CallResult> {
        let me = self.me;
        let wiring = Arc::clone(&self.wiring);
        Box::pin(async move {
            let Destination::Member(to) = to else { return Err(PeerError::Unreachable) };
            wiring.call(me, to, request, deadline).await
        })
    }

    fn set_peer(&self, _: NodeNum, _: InstanceId, _: &str) {}

    fn retire_peer(&self, _: NodeNum) {}

    fn addresses_of(&self, seed: &str) -> Vec<String> {
        vec![seed.to_owned()]
    }

    fn is_connected(&self, to: NodeNum) -> bool {
        self.wiring.is_connected(self.me, to)
    }
}
