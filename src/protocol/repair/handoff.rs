//! Hinted handoff: a node that stored a write for an unreachable replica delivers it later.
//!
//! For example, while n2 is down, n4 stores its writes as *hints*. As soon as n2 is reachable
//! again, n4 sends it the records and deletes each hint that n2 acknowledges. This file decides
//! where a hint goes ([`route`]) and when ([`HandoffSchedule`]). The driver is in
//! `node/repair/handoff/`.
//!
//! The *target* of a hint is the node that it is kept for. The hint goes there if the target is a
//! home replica of the slot and stays one. It is rerouted to the home replicas in two cases:
//! - The target is not a home replica, because it left or the slot moved, or it will not be one
//!   after the pending topology change. In the latter case, the replicas that gain the slot may
//!   have caught up before the hint is delivered.
//! - This node is leaving, and the target is unreachable or full. No record may be left on this
//!   node alone ([`outlives_leaver`]).
//!
//! Invariants:
//! - At most one delivery to each target runs at a time.
//! - A target that comes back is tried immediately, even during a backoff.
//! - A target that is reachable but keeps failing is retried with exponential backoff, from 100 ms
//!   up to 30 s. Half of each delay is random, so that the nodes with hints for the same target do
//!   not all retry together.

use std::collections::BTreeMap;

use a3_types::{Level, NodeNum, Slot};

use crate::topology::ring::{Placement, Ring};

/// How a hint can currently be delivered, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HintRoute {
    #[default]
    Blocked,
    /// Write the record to the home replicas of every write set (see [`is_rerouted`]).
    Rerouted,
    /// Send the record to the target.
    Direct,
}

/// Decides how to deliver the hints that this node holds for `target` in `slot`.
pub fn route(
    ring: &Ring,
    me: NodeNum,
    target: NodeNum,
    slot: Slot,
    can_reach: impl Fn(NodeNum) -> bool,
) -> HintRoute {
    let placement = ring.placement(slot);
    let is_home = placement.remains_home(target);

    // The normal case: the target is back and still owns the slot.
    if is_home && can_reach(target) {
        return HintRoute::Direct;
    }

    // Otherwise the hint waits, unless the target has lost the slot or this node is leaving. The
    // home replicas then take the record instead.
    let leaving = ring.topology().leaving_member() == Some(me);
    let may_reroute = (leaving || !is_home) && is_rerouted(placement, target, can_reach);
    if may_reroute { HintRoute::Rerouted } else { HintRoute::Blocked }
}

/// Whether a rerouted hint may be deleted once these home replicas have its record. Each write set
/// needs it either on the hint's target or on a majority, so that every quorum still finds it.
pub fn is_rerouted(
    placement: &Placement,
    target: NodeNum,
    has_record: impl Fn(NodeNum) -> bool,
) -> bool {
    placement.groups().all(|group| {
        let is_delivered = group.homes.contains(&target) && has_record(target);
        is_delivered || group.shortfall(Level::Quorum, &has_record) == 0
    })
}

/// Whether a member may leave without delivering a hint, because only full disks are in the way.
///
/// If the hint counted toward a quorum, the change's catch-up brings its write to the new group.
/// The leave waits only because the hint may be the sole copy of a write at `one`, so a copy on
/// another disk is enough. The hint must not be deleted, because the old group needs it after an
/// abort.
pub fn outlives_leaver(
    placement: &Placement,
    has_record: impl Fn(NodeNum) -> bool,
    has_full_disk: impl Fn(NodeNum) -> bool,
) -> bool {
    placement.write_sets.last().is_some_and(|homes| {
        homes.iter().any(|home| has_record(*home))
            && homes.iter().all(|home| has_record(*home) || has_full_disk(*home))
    })
}

const BACKOFF_MIN_MS: u64 = 100;
const BACKOFF_MAX_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug, Default)]
struct HintTarget {
    is_running: bool,
    route: HintRoute,
    failure_count: u32,
    retry_at_ms: u64,
}

impl HintTarget {
    fn reset_backoff(&mut self) {
        self.failure_count = 0;
        self.retry_at_ms = 0;
    }
}

/// Decides when to deliver hints to each target. Times are milliseconds on a monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct HandoffSchedule {
    targets: BTreeMap<NodeNum, HintTarget>,
}

impl HandoffSchedule {
    /// Returns the targets whose delivery should start now. Each delivery counts as running until
    /// [`Self::on_delivery_finished`] is called. `routes` must list every target for which this
    /// node holds hints, along with a route that works for at least some of those hints. Targets
    /// that are not listed are removed from the schedule.
    pub fn start_due_deliveries(
        &mut self,
        routes: &[(NodeNum, HintRoute)],
        now_ms: u64,
    ) -> Vec<NodeNum> {
        self.targets
            .retain(|node, target| target.is_running || routes.iter().any(|(n, _)| n == node));

        let mut started = Vec::new();
        for &(node, route) in routes {
            let target = self.targets.entry(node).or_default();
            // The hints now have a better route, so retry without waiting for the backoff to end.
            if route > target.route {
                target.reset_backoff();
            }
            target.route = route;

            if route > HintRoute::Blocked && !target.is_running && now_ms >= target.retry_at_ms {
                target.is_running = true;
                started.push(node);
            }
        }
        started
    }

    /// Records that a delivery has finished, and backs off if it failed. `random` provides jitter.
    pub fn on_delivery_finished(&mut self, node: NodeNum, ok: bool, now_ms: u64, random: u64) {
        let Some(target) = self.targets.get_mut(&node) else { return };
        target.is_running = false;

        if ok {
            target.reset_backoff();
        } else {
            // Exponential backoff with jitter.
            let wait_ms = BACKOFF_MAX_MS.min(BACKOFF_MIN_MS << target.failure_count.min(16));
            target.failure_count = target.failure_count.saturating_add(1);
            target.retry_at_ms = now_ms + wait_ms / 2 + random % (wait_ms / 2 + 1);
        }
    }

    /// Cancels the backoff of all targets, because the hints' routes have changed.
    pub fn reset_backoffs(&mut self) {
        for target in self.targets.values_mut() {
            target.reset_backoff();
        }
    }

    pub fn is_running(&self, node: NodeNum) -> bool {
        self.targets.get(&node).is_some_and(|t| t.is_running)
    }

    /// Returns when the next delivery is due, ignoring targets that are blocked or busy.
    pub fn next_delivery_at_ms(&self) -> Option<u64> {
        self.targets
            .values()
            .filter(|t| t.route > HintRoute::Blocked && !t.is_running)
            .map(|t| t.retry_at_ms)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use a3_types::{Topology, TopologyChange};

    use super::HintRoute::{Blocked, Direct, Rerouted};
    use super::*;
    use crate::topology::testing::initial_topology;

    const A: NodeNum = NodeNum(1);
    const B: NodeNum = NodeNum(2);

    #[test]
    fn each_target_has_one_delivery_at_a_time() {
        let mut schedule = HandoffSchedule::default();
        assert_eq!(schedule.start_due_deliveries(&[(A, Direct), (B, Blocked)], 0), [A]);
        assert_eq!(schedule.start_due_deliveries(&[(A, Direct), (B, Direct)], 1), [B]);
        assert_eq!(schedule.start_due_deliveries(&[(A, Direct), (B, Direct)], 2), []);
        schedule.on_delivery_finished(A, true, 3, 0);
        assert_eq!(schedule.start_due_deliveries(&[(A, Direct), (B, Direct)], 3), [A]);
    }

    #[test]
    fn wait_grows_with_each_failure_up_to_a_limit() {
        for random in [0, u64::MAX] {
            let mut schedule = HandoffSchedule::default();
            let mut now = 0;
            let mut waits = Vec::new();
            for _ in 0..12 {
                assert_eq!(schedule.start_due_deliveries(&[(A, Direct)], now), [A]);
                assert_eq!(schedule.next_delivery_at_ms(), None);
                schedule.on_delivery_finished(A, false, now, random);
                let next = schedule.next_delivery_at_ms().unwrap();
                assert_eq!(schedule.start_due_deliveries(&[(A, Direct)], next - 1), []);
                waits.push(next - now);
                now = next;
            }

            assert!(
                waits.iter().zip([100, 200, 400]).all(|(w, full)| (full / 2..=full).contains(w)),
                "{waits:?}"
            );
            assert!((15_000..=30_000).contains(&waits[11]), "{waits:?}");
            assert!(waits.is_sorted() || random != 0, "{waits:?}");
        }
    }

    #[test]
    fn target_is_retried_immediately_when_it_returns() {
        let mut schedule = HandoffSchedule::default();
        for _ in 0..10 {
            let at = schedule.next_delivery_at_ms().unwrap_or(0);
            schedule.start_due_deliveries(&[(A, Direct)], at);
            schedule.on_delivery_finished(A, false, at, 0);
        }

        let now = schedule.next_delivery_at_ms().unwrap() - 1_000;
        assert_eq!(schedule.start_due_deliveries(&[(A, Blocked)], now), []);
        assert_eq!(schedule.next_delivery_at_ms(), None, "the target must return first");
        assert_eq!(schedule.start_due_deliveries(&[(A, Direct)], now), [A]);
    }

    #[test]
    fn direct_delivery_does_not_wait_after_a_failed_reroute() {
        let mut schedule = HandoffSchedule::default();
        assert_eq!(schedule.start_due_deliveries(&[(A, Rerouted)], 0), [A]);
        schedule.on_delivery_finished(A, false, 0, u64::MAX);
        assert_eq!(schedule.start_due_deliveries(&[(A, Rerouted)], 1), []);
        assert_eq!(schedule.start_due_deliveries(&[(A, Direct)], 1), [A]);

        schedule.on_delivery_finished(A, false, 1, u64::MAX);
        assert_eq!(
            schedule.start_due_deliveries(&[(A, Rerouted)], 2),
            [],
            "a worse route does not reset the wait"
        );

        schedule.reset_backoffs();
        assert_eq!(schedule.start_due_deliveries(&[(A, Rerouted)], 2), [A]);
    }

    /// Returns a ring of members 1 to 4 with two copies. `change` may move slot 0 away from members
    /// 2 and 3.
    fn ring(change: impl FnOnce(&mut Topology)) -> Ring {
        let mut topology = initial_topology(4, 2);
        topology.ring[0] = vec![NodeNum(2), NodeNum(3)];
        change(&mut topology);
        Ring::new(Arc::new(topology))
    }

    #[test]
    fn hint_is_rerouted_if_its_target_no_longer_owns_the_slot() {
        let me = NodeNum(1);
        let route = |ring: &Ring, target: u16, down: &[u16]| {
            route(ring, me, NodeNum(target), Slot(0), |node| !down.contains(&node.0))
        };

        let stable = ring(|_| {});
        assert_eq!((route(&stable, 2, &[]), route(&stable, 2, &[2])), (Direct, Blocked));

        // The slot moved away from the target, or the target is not a member.
        for target in [4, 9] {
            assert_eq!(
                (route(&stable, target, &[]), route(&stable, target, &[target])),
                (Rerouted, Rerouted)
            );
            assert_eq!(route(&stable, target, &[3]), Blocked, "one of two is no majority");
        }

        let moving = |change| {
            ring(|topology| {
                let before = topology.clone();
                let moving = a3_types::PendingChange {
                    since: before.epoch,
                    change,
                    rf: 2,
                    ring: before.ring,
                };
                topology.moving = Some(moving);
                topology.ring[0] = vec![NodeNum(3), NodeNum(4)];
            })
        };
        let joins = moving(TopologyChange::Join { node: NodeNum(4) });
        assert_eq!(
            (route(&joins, 2, &[]), route(&joins, 2, &[2])),
            (Rerouted, Blocked),
            "the old write set has no majority without n2"
        );
        assert_eq!((route(&joins, 4, &[]), route(&joins, 9, &[])), (Direct, Rerouted));
        assert_eq!(
            (route(&joins, 9, &[2]), route(&joins, 9, &[4])),
            (Blocked, Blocked),
            "a majority of only one write set is not enough"
        );

        let leaves = moving(TopologyChange::Leave { node: me });
        assert_eq!(
            (route(&leaves, 3, &[]), route(&leaves, 3, &[3])),
            (Direct, Blocked),
            "one of two is no majority"
        );

        let three = ring(|topology| {
            let change = TopologyChange::Leave { node: me };
            topology.moving = Some(a3_types::PendingChange {
                since: topology.epoch,
                change,
                rf: 2,
                ring: topology.ring.clone(),
            });
            topology.ring[0] = [2, 3, 4].map(NodeNum).to_vec();
            if let Some(moving) = &mut topology.moving {
                moving.ring[0] = topology.ring[0].clone();
            }
        });
        assert_eq!(
            (route(&three, 2, &[]), route(&three, 2, &[2])),
            (Direct, Rerouted),
            "a leaving node keeps no hints"
        );
    }

    #[test]
    fn target_without_hints_is_forgotten() {
        let mut schedule = HandoffSchedule::default();
        schedule.start_due_deliveries(&[(A, Direct)], 0);
        schedule.start_due_deliveries(&[], 0);
        schedule.on_delivery_finished(A, false, 0, 0);
        schedule.start_due_deliveries(&[], 0);
        assert_eq!(schedule.next_delivery_at_ms(), None);
        schedule.on_delivery_finished(A, true, 0, 0);
    }
}
