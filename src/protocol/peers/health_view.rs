//! The health view combines the reports of all members to find nodes that are alive but degraded.
//!
//! For example, a node with a frozen disk still answers gossip, but should be asked last. The view
//! decides the order in which replicas are asked. The status, console and metrics also show it.
//!
//! Invariants:
//! - The health view changes only the order of replicas, never how many must reply.
//! - Nodes keep the order of the ring unless they differ clearly. So a healthy cluster spreads its
//!   reads evenly, and all nodes choose the same proposer.

use std::collections::BTreeMap;

use a3_types::{Degradation, HealthReport, NodeNum, PeerDistance, majority};
use smallvec::SmallVec;

/// The reports of this node and of the members that it reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterHealthView {
    me: NodeNum,
    /// Only the reports that are not empty.
    reports: BTreeMap<NodeNum, HealthReport>,
    /// Each degradation of each member, in order.
    degraded: Vec<(NodeNum, Degradation)>,
}

impl ClusterHealthView {
    /// Returns the health view of a cluster in which all is well and near.
    pub fn new(me: NodeNum) -> Self {
        Self::of(me, BTreeMap::new())
    }

    pub fn of(me: NodeNum, mut reports: BTreeMap<NodeNum, HealthReport>) -> Self {
        let reported = reports.iter().flat_map(|(node, report)| {
            report.sicknesses.iter().map(move |degradation| (*node, *degradation))
        });
        let distances = reports.get(&me).into_iter().flat_map(|own| &own.distances);
        let slow = distances.filter(|distance| distance.is_slow).map(|distance| distance.node);
        // A node also believes a majority of the others. To a slow node, all others look slow
        // alike. And among many members, its own probes of one that stalls may all pass by chance.
        let mut accusers: BTreeMap<NodeNum, usize> = BTreeMap::new();
        for distance in reports.values().flat_map(|report| &report.distances) {
            *accusers.entry(distance.node).or_default() += usize::from(distance.is_slow);
        }
        let enough = majority(reports.len().saturating_sub(1)).max(2);
        accusers.retain(|node, count| *count >= enough && reports.contains_key(node));
        let slow = slow.chain(accusers.into_keys());
        let mut degraded: Vec<_> =
            reported.chain(slow.map(|node| (node, Degradation::Slow))).collect();
        degraded.sort_unstable();
        degraded.dedup();
        reports.retain(|_, report| *report != HealthReport::default());
        Self { me, reports, degraded }
    }

    pub fn degraded(&self) -> &[(NodeNum, Degradation)] {
        &self.degraded
    }

    pub fn degradations(&self, of: NodeNum) -> impl Iterator<Item = Degradation> {
        self.degraded
            .iter()
            .filter(move |(node, _)| *node == of)
            .map(|(_, degradation)| *degradation)
    }

    pub fn has(&self, node: NodeNum, degradation: Degradation) -> bool {
        self.degraded.contains(&(node, degradation))
    }

    pub fn own_report(&self) -> HealthReport {
        self.reports.get(&self.me).cloned().unwrap_or_default()
    }

    /// Returns the round trip between two members, as the more doubtful of the two reports it.
    fn between_ms(&self, one: NodeNum, other: NodeNum) -> u32 {
        self.measured_ms(one, other).max(self.measured_ms(other, one))
    }

    fn measured_ms(&self, by: NodeNum, to: NodeNum) -> u32 {
        self.reports.get(&by).map_or(0, |report| report.distance(to).ms)
    }

    /// Returns the round trip that shows a member to be slow.
    pub fn slowness_ms(&self, node: NodeNum) -> u32 {
        let reported = self.reports.values().map(|report| report.distance(node));
        reported.filter(|distance| distance.is_slow).map(|d| d.ms).max().unwrap_or(0)
    }

    /// Whether a member misses writes. A read that asks it must often repair it.
    fn lags(&self, node: NodeNum) -> bool {
        let lags = [Degradation::DiskFrozen, Degradation::DiskFull, Degradation::Unreached];
        lags.into_iter().any(|degradation| self.has(node, degradation))
    }

    /// Orders replicas for a read: this node, then the nearest. Those that lag come last.
    pub fn order_for_reads(&self, nodes: &mut [NodeNum]) {
        if let Some(at) = nodes.iter().position(|node| *node == self.me) {
            nodes[..=at].rotate_right(1);
        }
        self.order(nodes, |node| (self.lags(node), self.measured_ms(self.me, node)));
    }

    /// Orders the reachable replicas of a key as its proposers: first those that reach a majority
    /// of all `replicas` soonest.
    pub fn order_for_proposals(&self, reachable: &mut [NodeNum], replicas: usize) {
        let voters = SmallVec::<[NodeNum; 4]>::from_slice(reachable);
        self.order(reachable, |node| {
            let mut trips: SmallVec<[u32; 4]> =
                voters.iter().map(|voter| self.between_ms(node, *voter)).collect();
            trips.sort_unstable();
            let round_ms = trips.get(majority(replicas) - 1).copied().unwrap_or(0);
            (self.lags(node) || self.has(node, Degradation::Slow), round_ms)
        });
    }

    /// Moves a node back if it is degraded, or if its time is clearly longer than that of a later
    /// one.
    fn order(&self, nodes: &mut [NodeNum], cost: impl Fn(NodeNum) -> (bool, u32)) {
        if self.reports.is_empty() {
            return;
        }
        for from in 0..nodes.len() {
            let rest = &mut nodes[from..];
            let (is_best_degraded, best_ms) =
                rest.iter().map(|n| cost(*n)).min().unwrap_or_default();
            let is_as_good = |node: &NodeNum| {
                let (is_degraded, ms) = cost(*node);
                is_degraded == is_best_degraded && !PeerDistance::is_clearly_longer(ms, best_ms)
            };
            if let Some(first) = rest.iter().position(is_as_good) {
                rest[..=first].rotate_right(1);
            }
        }
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use ClusterHealthView as HealthPicture;

// Former names, kept for compatibility.
#[doc(hidden)]
impl ClusterHealthView {
    pub fn sick(&self) -> &[(NodeNum, Degradation)] {
        self.degraded()
    }

    pub fn sicknesses(&self, of: NodeNum) -> impl Iterator<Item = Degradation> {
        self.degradations(of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the health view at `me` from the round trips that n1, n2 and n3 report. 300 ms are
    /// slow.
    fn health_view(
        me: u16,
        trips: [[u32; 3]; 3],
        degraded: &[(u16, Degradation)],
    ) -> ClusterHealthView {
        let report = |(row, by): ([u32; 3], u16)| {
            let is_slow = |ms| ms >= 300 && row.iter().sum::<u32>() < 600;
            let distance = |(ms, to)| PeerDistance { node: NodeNum(to), ms, is_slow: is_slow(ms) };
            let distances = row.into_iter().zip(1..).map(distance).filter(|d| d.ms > 0).collect();
            let sicknesses =
                degraded.iter().filter(|(node, _)| *node == by).map(|(_, s)| *s).collect();
            (NodeNum(by), HealthReport { sicknesses, distances })
        };
        ClusterHealthView::of(NodeNum(me), trips.into_iter().zip(1..).map(report).collect())
    }

    fn readers(health_view: &ClusterHealthView, ring: [u16; 3]) -> [u16; 3] {
        let mut nodes = ring.map(NodeNum);
        health_view.order_for_reads(&mut nodes);
        nodes.map(|node| node.0)
    }

    fn proposer(health_view: &ClusterHealthView, ring: [u16; 3]) -> u16 {
        let mut nodes = ring.map(NodeNum);
        health_view.order_for_proposals(&mut nodes, 3);
        nodes[0].0
    }

    const NEAR: [[u32; 3]; 3] = [[0; 3]; 3];
    const ZONES: [[u32; 3]; 3] = [[0, 30, 80], [30, 0, 80], [80, 80, 0]];
    const SLOW_N2: [[u32; 3]; 3] = [[0, 300, 0], [300, 0, 300], [0, 300, 0]];

    #[test]
    fn small_differences_keep_the_order_of_the_ring() {
        let busy = health_view(1, [[0, 40, 25], [15, 0, 30], [20, 12, 0]], &[]);
        assert_eq!([readers(&busy, [2, 3, 1]), readers(&busy, [3, 1, 2])], [[1, 2, 3], [1, 3, 2]]);
        assert_eq!([[1, 2, 3], [2, 3, 1], [3, 1, 2]].map(|ring| proposer(&busy, ring)), [1, 2, 3]);
    }

    #[test]
    fn far_zone_is_asked_last_and_all_nodes_agree_that_it_does_not_propose() {
        assert_eq!(readers(&health_view(1, ZONES, &[]), [3, 2, 1]), [1, 2, 3]);
        assert_eq!([1, 2, 3].map(|me| proposer(&health_view(me, ZONES, &[]), [3, 2, 1])), [2; 3]);
        assert_eq!(health_view(1, ZONES, &[]).degraded(), []);
    }

    #[test]
    fn every_node_names_the_slow_one_and_avoids_it() {
        for me in 1..=3 {
            let health_view = health_view(me, SLOW_N2, &[]);
            assert_eq!(health_view.degraded(), [(NodeNum(2), Degradation::Slow)]);
            assert_eq!(
                (proposer(&health_view, [2, 3, 1]), health_view.slowness_ms(NodeNum(2))),
                (3, 300)
            );
        }
    }

    #[test]
    fn node_believes_a_majority_of_the_others_that_a_member_is_slow() {
        let degraded_with = |accusers: &[u16]| {
            let slow = PeerDistance { node: NodeNum(5), ms: 300, is_slow: true };
            let report = |by| {
                let distances = accusers.contains(&by).then_some(slow).into_iter().collect();
                (NodeNum(by), HealthReport { distances, ..HealthReport::default() })
            };
            ClusterHealthView::of(NodeNum(1), (1..=5).map(report).collect()).degraded
        };
        assert_eq!(degraded_with(&[2, 3]), []);
        assert_eq!(degraded_with(&[2, 3, 4]), [(NodeNum(5), Degradation::Slow)]);
        assert_eq!(degraded_with(&[1, 2, 3, 4]), [(NodeNum(5), Degradation::Slow)]);
    }

    #[test]
    fn node_that_misses_writes_comes_last_even_for_itself() {
        for me in 1..=3 {
            let health_view = health_view(me, NEAR, &[(1, Degradation::DiskFrozen)]);
            assert_eq!(
                (readers(&health_view, [1, 2, 3])[2], proposer(&health_view, [1, 2, 3])),
                (1, 2)
            );
        }
        assert_eq!(proposer(&health_view(2, NEAR, &[(1, Degradation::HintsFull)]), [1, 2, 3]), 1);
    }
}
