//! [`MeshContext`]: the state that all connections of a node share.

use std::sync::{Arc, Weak};

use a3_ports::{Entropy, Header, PeerError, PeerHandler, ReplyTo, Spawn};
use a3_types::{InstanceId, NodeNum};
use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::Options;
use super::metrics::Metrics;
use super::pieces::Arrivals;
use super::wire::{self, proto};

/// The node behind the mesh, and the ports, options and metrics of its connections.
pub(super) struct MeshContext {
    pub(super) me: NodeNum,
    pub(super) handler: SetOnce<Weak<dyn PeerHandler>>,
    pub(super) spawn: Arc<dyn Spawn>,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) options: Options,
    pub(super) arrivals: Arc<Arrivals>,
    pub(super) metrics: Metrics,
}

impl MeshContext {
    /// Returns the node itself. `None` before it is bound, and after it is dropped.
    pub(super) fn handler(&self) -> Option<Arc<dyn PeerHandler>> {
        self.handler.get()?.upgrade()
    }

    /// Checks the header of a reply and observes its hybrid clock. Rejects a reply from another
    /// cluster, for another recipient, or from another instance than `expected`.
    pub(super) fn admit(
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

    /// Does the same for the reply to a request sent at `sent_at`. Also passes the peer's
    /// wall clock to the node.
    pub(super) fn admit_reply(
        &self,
        header: Option<proto::Header>,
        expected: Option<InstanceId>,
        sent_at: Instant,
    ) -> Result<(), PeerError> {
        let header = self.admit(header, expected)?;
        self.handler().ok_or(PeerError::Lost)?.hear_clock(&header, sent_at);
        Ok(())
    }

    /// Completes all requests with the same error.
    pub(super) fn fail(&self, reply_to: Vec<ReplyTo>, error: &PeerError) {
        for reply_to in reply_to {
            self.metrics.failed(error);
            reply_to.send(Err(error.clone()));
        }
    }
}
