//! The health monitor. Four times per second, it combines this node's measurements with the other
//! members' reports into the health view (`protocol::peers::health_view`).

use std::collections::BTreeMap;
use std::time::Duration;

use a3_ports::metrics::{self, Gauge};
use a3_protocol::peers::diagnosis::{Diagnosis, Measurements, PeerLatency};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_types::{Degradation, Member, NodeNum};
use tokio::time::{Instant, sleep};

use super::outdated;
use crate::parts::NodeParts;
use crate::shared::event_log::EventKind;

const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// A node normally receives a request about once per gossip interval. After this many intervals
/// without one, it suspects that its peers cannot reach it.
const INTERVALS_WITHOUT_REQUESTS_MAX: u32 = 3;

const DEGRADATION_CAUSES: [&str; Degradation::ALL.len()] = {
    let [a, b, c, d, e, f] = Degradation::ALL;
    [a.as_str(), b.as_str(), c.as_str(), d.as_str(), e.as_str(), f.as_str()]
};

metrics::table! {
    DEGRADED: Gauge = "a3_node_sick",
        "Whether this node is degraded (1) or not (0), by cause. A node is considered `slow` when \
         most of its peers report it as slow.",
        cause: &DEGRADATION_CAUSES;
    ROUND_TRIP: Gauge = "a3_peer_round_trip_seconds",
        "Round-trip time of probes to each peer, in seconds; 0 if the peer has not replied.",
        peer: &[];
    PEER_SLOW: Gauge = "a3_peer_slow",
        "Whether a peer is considered abnormally slow (1) or not (0).", peer: &[];
}

/// Keeps the health view up to date until the node shuts down.
pub(crate) async fn run(parts: NodeParts) {
    let started_at = Instant::now();
    let mut diagnosis = Diagnosis::default();
    let mut metrics = Metrics::new();

    loop {
        sleep(UPDATE_INTERVAL).await;
        let topology = parts.routing.topology();
        let members = topology.as_ref().map_or(&[][..], |topology| &topology.members);
        let measures = measure(&parts, members);

        let peers = || members.iter().map(|member| member.node).filter(|node| *node != parts.me);
        for info in peers().filter_map(|node| parts.directory.info(node)) {
            outdated::check_release(&parts, &info);
        }

        let reachable: Vec<NodeNum> = peers().filter(|n| parts.health.is_reachable(*n)).collect();
        let mut reports: BTreeMap<_, _> = reachable
            .iter()
            .filter_map(|node| Some((*node, parts.directory.info(*node)?.health.clone())))
            .collect();
        reports.insert(parts.me, diagnosis.report(&measures, started_at.elapsed()));

        let mut health_view = ClusterHealthView::from_reports(parts.me, reports);
        for node in peers() {
            health_view.note_distance(parts.health.round_trip(node).best_ms());
        }

        log_changes(&parts, &parts.health.view(), &health_view);
        metrics.update(&parts, peers(), &health_view);
        parts.health.set_view(health_view, &reachable);
    }
}

fn measure(parts: &NodeParts, members: &[Member]) -> Measurements {
    let own_zone = members.iter().find(|member| member.node == parts.me).map(|me| &me.zone);
    let measure_peer = |member: &Member| {
        let node = member.node;
        let trip = parts.health.round_trip(member.node);
        let is_in_other_zone = Some(&member.zone) != own_zone;
        Some(PeerLatency { node, ms: trip.ms()?, best_ms: trip.best_ms(), is_in_other_zone })
    };

    // No incoming requests are expected until the node has joined and started gossiping.
    let is_gossiping = parts.directory.info(parts.me).is_some();
    let silence_max = parts.options.gossip_interval * INTERVALS_WITHOUT_REQUESTS_MAX;
    Measurements {
        vitals: parts.store.vitals(),
        peers: members.iter().filter_map(measure_peer).collect(),
        gets_no_calls: is_gossiping && parts.health.since_last_call() > silence_max,
    }
}

fn log_changes(parts: &NodeParts, old: &ClusterHealthView, new: &ClusterHealthView) {
    for &(node, degradation) in new.degraded() {
        if !old.has_degradation(node, degradation) {
            let cause = degradation.describe(node);
            tracing::warn!("{cause}: {}", degradation.advice(node));
            parts.events.record(node, EventKind::Membership, format!("is degraded: {cause}"));
        }
    }

    for &(node, degradation) in old.degraded() {
        if !new.has_degradation(node, degradation) && parts.health.is_reachable(node) {
            tracing::info!(%node, cause = degradation.as_str(), "a member has recovered");
            let text = format!("has recovered ({})", degradation.as_str());
            parts.events.record(node, EventKind::Membership, text);
        }
    }
}

struct Metrics {
    degradations: [(Degradation, Gauge); Degradation::ALL.len()],
    peers: BTreeMap<NodeNum, PeerGauges>,
}

struct PeerGauges {
    round_trip: Gauge,
    slow: Gauge,
}

impl Metrics {
    fn new() -> Self {
        let degradations = Degradation::ALL
            .map(|cause| (cause, metrics::gauge(DEGRADED, &[("cause", cause.as_str())])));
        Self { degradations, peers: BTreeMap::new() }
    }

    fn update(
        &mut self,
        parts: &NodeParts,
        peers: impl Iterator<Item = NodeNum> + Clone,
        health_view: &ClusterHealthView,
    ) {
        for (degradation, gauge) in &self.degradations {
            gauge.set(f64::from(health_view.has_degradation(parts.me, *degradation)));
        }

        // A former member's gauges are left out of the metrics once they are zero.
        let has_left =
            |node: &NodeNum, _: &mut PeerGauges| !peers.clone().any(|peer| peer == *node);
        for (_, gauges) in self.peers.extract_if(.., has_left) {
            gauges.round_trip.set(0.0);
            gauges.slow.set(0.0);
        }

        for node in peers {
            let gauges = self.peers.entry(node).or_insert_with(|| PeerGauges {
                round_trip: metrics::gauge(ROUND_TRIP, &[("peer", &node.to_string())]),
                slow: metrics::gauge(PEER_SLOW, &[("peer", &node.to_string())]),
            });
            let round_trip_ms = parts.health.round_trip(node).ms().unwrap_or(0);
            gauges.round_trip.set(f64::from(round_trip_ms) / 1000.0);
            gauges.slow.set(f64::from(health_view.has_degradation(node, Degradation::Slow)));
        }
    }
}
