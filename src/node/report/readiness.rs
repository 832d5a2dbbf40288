//! The checks that decide whether this node is ready to serve clients.

use a3_ports::NodeState;
use a3_protocol::topology::bootstrap::format_nodes;
use a3_types::{Degradation, majority};

use crate::Node;
use crate::report::{Check, Readiness};

const CLOCK_CHECK: &str = "clock";

impl Node {
    /// Returns whether the node is ready to serve clients, and if not, what it is waiting for.
    pub fn readiness(&self) -> Readiness {
        let cluster = self.check_cluster();
        let has_joined = cluster.ok;
        let mut checks =
            vec![self.check_storage(), cluster, self.check_skew(), self.check_draining()];
        if has_joined {
            checks.extend(self.check_inbound_connections());
            checks.extend(self.check_releases());
        }
        if self.parts.options.needs_tokens {
            checks.push(self.check_revocations());
        }

        // As long as it is unclear whose clock is wrong, all nodes reject writes but stay ready, so
        // that they can serve reads.
        let is_tolerated =
            |check: &Check| check.name == CLOCK_CHECK && !self.parts.clock.is_wall_clock_wrong();
        let ready = checks.iter().all(|check| check.ok || is_tolerated(check));

        // This check is only informational. One member with the wrong CA must not make all the
        // others unready.
        if let Some(detail) = self.gossip.describe_untrusted_members() {
            checks.push(Check { name: "trust", ok: false, detail });
        }
        Readiness { ready, checks }
    }

    fn check_storage(&self) -> Check {
        let (ok, detail) = if !self.parts.store.totals().writable {
            (false, "is not accepting writes".into())
        } else if self.parts.health.is_own_disk_frozen() {
            (false, Degradation::DiskFrozen.describe(self.parts.me))
        } else {
            (true, "accepts writes".into())
        };
        Check { name: "storage", ok, detail }
    }

    fn check_cluster(&self) -> Check {
        let has_topology = self.parts.routing.ring().is_some();
        let has_joined = has_topology && self.self_report.has_joined();

        let detail = if has_joined {
            format!("epoch {}", self.parts.routing.epoch())
        } else if has_topology && self.parts.store.has_unrecorded_loss() {
            "is waiting for a majority of the members to record its loss of data".into()
        } else if has_topology {
            let rebuild_status = self.slot_transfer.rebuild_status();
            rebuild_status
                .unwrap_or_else(|| "is comparing its clock with those of the other members".into())
        } else {
            self.rollback.wait_reason().unwrap_or_else(|| self.bootstrap.wait_reason())
        };
        Check { name: "cluster", ok: has_joined, detail }
    }

    fn check_skew(&self) -> Check {
        let Some(skew_ms) = self.parts.clock.excessive_wall_skew_ms() else {
            let detail = "is in sync with the clocks of the other members".into();
            return Check { name: CLOCK_CHECK, ok: true, detail };
        };

        let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
        let skew_s = skew_ms.unsigned_abs() / 1000;
        let detail = format!(
            "{skew_s} s {direction} the clocks of the other members: the node rejects writes until \
             you correct its clock"
        );
        Check { name: CLOCK_CHECK, ok: false, detail }
    }

    fn check_draining(&self) -> Check {
        let is_draining = self.self_report.state() == NodeState::Draining || self.is_draining();
        let detail = if is_draining { "finishing" } else { "no" };
        Check { name: "draining", ok: !is_draining, detail: detail.into() }
    }

    /// Returns a failed check until enough members have connected to this node since its startup.
    fn check_inbound_connections(&self) -> Option<Check> {
        let awaited = self.callers.missing_callers(&self.parts);
        if awaited.is_empty() {
            return None;
        }

        let detail = format!(
            "is waiting for a connection from {}. If this persists, check the firewall and make \
             sure that {} points to this node (ADVERTISE_ADDR)",
            format_nodes(&awaited),
            self.parts.options.mesh_address
        );
        Some(Check { name: "reached", ok: false, detail })
    }

    /// Returns a failed check if outdated members leave this node without a majority, which stops a
    /// rolling upgrade that skips a release. A few of them must not make all the others unready.
    fn check_releases(&self) -> Option<Check> {
        let topology = self.parts.routing.topology()?;
        let describe = |node| Some(format!("{node} {}", self.parts.health.why_outdated(node)?));
        let mut outdated: Vec<_> =
            topology.members.iter().filter_map(|m| describe(m.node)).collect();

        let members = topology.members.len();
        if members - outdated.len() >= majority(members) {
            return None;
        }
        Some(Check { name: "releases", ok: false, detail: outdated.pop()? })
    }

    fn check_revocations(&self) -> Check {
        let is_complete = self.access.has_all_revocations();
        let detail = if is_complete {
            "has the list of revoked access tokens"
        } else {
            "needs to reach half of the members to learn which access tokens are revoked; until \
             then, only commands that use CLUSTER_CA will work"
        };
        Check { name: "tokens", ok: is_complete, detail: detail.into() }
    }
}
