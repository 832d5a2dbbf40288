//! [`MeshContext`]: the state that all connections of a node share.

use std::sync::{Arc, Weak};

use a3_ports::{Entropy, Header, PeerError, PeerHandler, ReplyTo, Spawn};
use a3_types::{InstanceId, NodeNum};
use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::Options;
use super::metrics::Metrics;
use super::pieces::Reassembler;
use super::wire::{self, proto};

pub(super) struct MeshContext {
    pub(super) me: NodeNum,
    /// The local node, which is set by `MeshPeers::bind`.
    pub(super) handler: SetOnce<Weak<dyn PeerHandler>>,
    pub(super) spawn: Arc<dyn Spawn>,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) options: Options,
    pub(super) reassembler: Arc<Reassembler>,
    pub(super) metrics: Metrics,
}

impl MeshContext {
    /// Returns the local node, or `None` if it has not been bound yet or has been dropped.
    pub(super) fn handler(&self) -> Option<Arc<dyn PeerHandler>> {
        self.handler.get()?.upgrade()
    }

    /// Validates a reply's header, and updates this node's hybrid logical clock from it. Rejects a
    /// reply that comes from another cluster or an unexpected instance, or is addressed to another
    /// recipient.
    pub(super) fn admit_header(
        &self,
        header: Option<proto::Header>,
        expected: Option<InstanceId>,
    ) -> Result<Header, PeerError> {
        let (header, to) = wire::read_header(header)?;
        self.handler().ok_or(PeerError::Lost)?.admit(&header, to)?;
        if expected.is_some_and(|instance| instance != header.instance) {
            return Err(PeerError::WrongRecipient);
        }
        Ok(header)
    }

    /// Like [`Self::admit_header`], but also reports the peer's wall clock to the node. `sent_at`
    /// is when the request was sent.
    pub(super) fn admit_reply(
        &self,
        header: Option<proto::Header>,
        expected: Option<InstanceId>,
        sent_at: Instant,
    ) -> Result<(), PeerError> {
        let header = self.admit_header(header, expected)?;
        self.handler().ok_or(PeerError::Lost)?.record_peer_clock(&header, sent_at);
        Ok(())
    }

    /// Completes all requests with the same error.
    pub(super) fn fail_requests(&self, reply_to: Vec<ReplyTo>, error: &PeerError) {
        for reply_to in reply_to {
            self.metrics.record_failure(error);
            reply_to.send(Err(error.clone()));
        }
    }
}
