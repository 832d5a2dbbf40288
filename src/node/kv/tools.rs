//! The ring and new versions, for plain and conditional operations. Failures are those of a client.

use std::sync::Arc;

use a3_protocol::topology::ring::Ring;
use a3_types::{Hlc, Level, Topology, Version};
use tokio::time::{Instant, timeout_at};

use super::request::{Failure, FailureKind};
use crate::parts::NodeParts;

impl NodeParts {
    /// Returns the ring for an operation of this level.
    pub(crate) fn ring_for(&self, level: Level) -> Result<Arc<Ring>, Failure> {
        self.routing.ring().ok_or_else(|| Failure::unsent(FailureKind::NotReady, level))
    }

    /// Activates a newer topology that a replica reported, and returns its ring. The node may have
    /// to drop slots first. If the deadline passes meanwhile, that work continues later.
    pub(crate) async fn adopt_for(
        &self,
        topology: Arc<Topology>,
        level: Level,
        deadline: Instant,
    ) -> Result<Arc<Ring>, Failure> {
        match timeout_at(deadline, self.adopt(topology)).await {
            Ok(Ok(())) => self.ring_for(level),
            Ok(Err(error)) => {
                tracing::warn!(target: "a3::node::kv::coordinator", %error, "cannot adopt a newer topology");
                Err(Failure::unsent(FailureKind::NotReady, level))
            }
            Err(_) => Err(Failure::unsent(FailureKind::TimedOut, level)),
        }
    }

    /// Returns a new version of this node with a timestamp above `above`. It may wait for the disk
    /// to reserve timestamps, at most until the deadline.
    pub(crate) async fn new_version(
        &self,
        ring: &Ring,
        above: Hlc,
        deadline: Instant,
    ) -> Result<Version, FailureKind> {
        let writer = ring.topology().member(self.me).ok_or(FailureKind::NotReady)?.writer;
        let hlc = match self.clock.issue(above) {
            Some(hlc) => hlc,
            None if self.health.is_frozen() => return Err(FailureKind::NotReady),
            None => {
                let reserved = timeout_at(deadline, self.clock.issue_reserved(above)).await;
                reserved.map_err(|_| FailureKind::TimedOut)?.ok_or(FailureKind::NotReady)?
            }
        };
        // After the deadline, the client may have written again. This timestamp would undo that.
        if Instant::now() > deadline {
            return Err(FailureKind::TimedOut);
        }
        Ok(Version::plain(hlc, writer))
    }
}
