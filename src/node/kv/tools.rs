//! Ring lookups and version assignment, shared by plain and conditional operations. Errors are
//! returned in the form that clients see.

use std::sync::Arc;

use a3_protocol::topology::ring::Ring;
use a3_types::{Hlc, Level, Topology, Version};
use tokio::time::Instant;

use super::request::{Failure, FailureKind};
use crate::parts::NodeParts;
use crate::shared::deadline::{Deadline, within};

impl NodeParts {
    /// Returns the current ring, or fails if the node has none. `level` is used only in the error.
    pub(crate) fn ring_for(&self, level: Level) -> Result<Arc<Ring>, Failure> {
        self.routing.ring().ok_or_else(|| Failure::unsent(FailureKind::NotReady, level))
    }

    /// Activates a newer topology that a replica reported, and returns its ring. The node may first
    /// have to delete the data of some slots. If the deadline passes, the deletion is finished
    /// later.
    pub(crate) async fn adopt_topology(
        &self,
        topology: Arc<Topology>,
        level: Level,
        deadline: Deadline,
    ) -> Result<Arc<Ring>, Failure> {
        match self.wait_for_disk(deadline, self.adopt(topology)).await {
            Some(Ok(())) => self.ring_for(level),
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot adopt a newer topology");
                Err(Failure::unsent(FailureKind::NotReady, level))
            }
            None => Err(Failure::unsent(FailureKind::TimedOut, level)),
        }
    }

    /// Awaits a write to this node's disk, or returns `None` once the deadline has passed.
    async fn wait_for_disk<T>(
        &self,
        deadline: Deadline,
        write: impl Future<Output = T>,
    ) -> Option<T> {
        within(deadline, || self.health.is_own_disk_frozen(), write).await
    }

    /// Issues a version whose timestamp is greater than `above`. The clock reserves ranges of
    /// timestamps on disk in advance. If it has run out, this waits for a new range until the
    /// deadline.
    pub(crate) async fn new_version(
        &self,
        ring: &Ring,
        above: Hlc,
        deadline: Deadline,
    ) -> Result<Version, FailureKind> {
        let writer = ring.topology().member(self.me).ok_or(FailureKind::NotReady)?.writer;
        let hlc = match self.clock.issue(above) {
            Some(hlc) => hlc,
            None if self.health.is_own_disk_frozen() => return Err(FailureKind::NotReady),
            None => {
                let reserved = self.wait_for_disk(deadline, self.clock.issue_reserved(above)).await;
                reserved.ok_or(FailureKind::TimedOut)?.ok_or(FailureKind::NotReady)?
            }
        };

        // Stop after the deadline. The client may have sent a newer write by now, and we must not
        // overwrite it.
        if Instant::now() > deadline.end() {
            return Err(FailureKind::TimedOut);
        }
        Ok(Version::plain(hlc, writer))
    }
}
