//! Peers for tests, which implement only what they need.

use a3_types::{InstanceId, NodeNum};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::{Destination, PeerError, PeerReply, PeerRequest, Peers, ReplicaCall, ReplyTo};

/// Peers of a test. A test defines what it needs; everything else is unreachable.
pub trait TestPeers: Send + Sync {
    fn send(&self, _: NodeNum, _: ReplicaCall, reply_to: ReplyTo) {
        reply_to.send(Err(PeerError::Unreachable));
    }

    fn call(
        &self,
        _: Destination,
        _: PeerRequest,
        _: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        async { Err(PeerError::Unreachable) }.boxed()
    }

    fn is_connected(&self, _: NodeNum) -> bool {
        true
    }
}

impl<P: TestPeers> Peers for P {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        TestPeers::send(self, to, call, reply_to);
    }

    fn call(
        &self,
        to: Destination,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        TestPeers::call(self, to, request, deadline)
    }

    fn set_peer(&self, _: NodeNum, _: InstanceId, _: &str) {}

    fn is_connected(&self, to: NodeNum) -> bool {
        TestPeers::is_connected(self, to)
    }
}
