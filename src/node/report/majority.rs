//! The check for load balancers: whether this node is cut off from most members.
//!
//! It asks the members, because the health view needs seconds to show a cut. For the same
//! reason, it waits for a commit of this node that is late.

use std::time::Duration;

use a3_types::NodeNum;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Node;
use crate::report::Check;

/// How long the members have to reply.
const TIMEOUT: Duration = Duration::from_secs(1);
/// A commit with this delay may be the first one on a frozen disk.
const COMMIT_LATE: Duration = Duration::from_millis(50);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The start and the result of the last check. The check needs no access token, so only one runs at
/// a time, and all callers that have waited for it share the next one.
pub(crate) type LastMajorityCheck = Mutex<Option<(Instant, Check)>>;

impl Node {
    /// Checks that a majority of the members replies now, this node included.
    ///
    /// Exactly half of them are enough, as in a cluster of two with a dead node. The other half has
    /// no majority either, so clients would gain nothing by leaving this node.
    pub async fn check_majority(&self) -> Check {
        let called = Instant::now();
        let mut last = self.last_majority_check.lock().await;
        if let Some((_, check)) = last.as_ref().filter(|(began, _)| *began > called) {
            return check.clone();
        }
        let (began, topology) = (Instant::now(), self.parts.routing.topology());
        let members = topology.iter().flat_map(|topology| &topology.members);
        let peers: Vec<NodeNum> =
            members.map(|member| member.node).filter(|node| *node != self.parts.me).collect();
        let total = peers.len() + 1;
        let needed = total.div_ceil(2);
        let replied = 1 + self.coordinator.count_replies(&peers, needed - 1, began + TIMEOUT).await;
        let is_stuck = self.is_commit_stuck_until(began + TIMEOUT).await;
        let (ok, detail) = match (topology, replied >= needed) {
            (None, _) => (false, "knows no members yet".to_owned()),
            (_, true) if is_stuck => (false, "waits for its own disk".to_owned()),
            (_, true) => (true, format!("reaches at least {needed} of {total} members")),
            (_, false) => (false, format!("reaches only {replied} of {total} members")),
        };
        last.insert((began, Check { name: "majority", ok, detail })).1.clone()
    }

    async fn is_commit_stuck_until(&self, deadline: Instant) -> bool {
        while self.parts.store.vitals().commit_delay >= COMMIT_LATE {
            if Instant::now() >= deadline {
                return true;
            }
            sleep(COMMIT_POLL_INTERVAL).await;
        }
        false
    }
}
