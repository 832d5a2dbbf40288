//! A check for load balancers, which fails if this node is cut off from most members.
//!
//! The health view takes seconds to notice a partition or a frozen disk. This check therefore
//! probes the members directly, and waits to see whether a slow local commit finishes.

use std::time::Duration;

use a3_types::NodeNum;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Node;
use crate::report::Check;

/// How long the members have to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// A commit that has been running for this long may be the first sign of a frozen disk.
const SLOW_COMMIT_THRESHOLD: Duration = Duration::from_millis(50);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The start time and result of the last majority check. Because the check requires no access
/// token, only one may run at a time. Callers that arrive while it is running share the result of
/// the next check.
pub(crate) type LastMajorityCheck = Mutex<Option<(Instant, Check)>>;

impl Node {
    /// Checks that a majority of the members, counting this node, is reachable right now.
    ///
    /// Reaching exactly half also passes, as when one of two nodes is down. The other half has no
    /// majority either, so clients would gain nothing by switching nodes.
    pub async fn check_majority(&self) -> Check {
        let called_at = Instant::now();
        let mut last = self.last_majority_check.lock().await;
        if let Some((_, check)) = last.as_ref().filter(|(started_at, _)| *started_at > called_at) {
            return check.clone();
        }

        let started_at = Instant::now();
        let topology = self.parts.routing.topology();
        let members = topology.iter().flat_map(|topology| &topology.members);
        let peers: Vec<NodeNum> =
            members.map(|member| member.node).filter(|node| *node != self.parts.me).collect();
        let total = peers.len() + 1;
        let required = total.div_ceil(2);

        let deadline = started_at + REPLY_TIMEOUT;
        let replies =
            1 + self.coordinator.count_responsive_peers(&peers, required - 1, deadline).await;
        let is_stuck = self.is_commit_stuck_until(deadline).await;

        let (ok, detail) = if topology.is_none() {
            (false, "has not joined a cluster yet".to_owned())
        } else if replies < required {
            (false, format!("can reach only {replies} of {total} members"))
        } else if is_stuck {
            (false, "is waiting for a stalled disk write".to_owned())
        } else {
            (true, format!("can reach at least {required} of {total} members"))
        };

        let check = Check { name: "majority", ok, detail };
        *last = Some((started_at, check.clone()));
        check
    }

    async fn is_commit_stuck_until(&self, deadline: Instant) -> bool {
        while self.parts.store.vitals().commit_delay >= SLOW_COMMIT_THRESHOLD {
            if Instant::now() >= deadline {
                return true;
            }
            sleep(COMMIT_POLL_INTERVAL).await;
        }
        false
    }
}
