//! Turns a node's measurements into a health report that lists its degradations and slow peers.
//!
//! A peer is *slow* if its round-trip time is much longer than that of the other peers. A peer in
//! another zone may simply be far away, so it counts as slow only if it is also much slower than
//! its own best round-trip time.
//!
//! When this process stalls, it looks as if its disk or all of its peers had stalled. Such symptoms
//! are therefore reported only if they persist.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_types::{Degradation, HealthReport, NodeNum, PeerRoundTrip, StorageHealth};

/// A commit that takes this long is considered stuck. Even a busy disk needs at most a second.
const STUCK_COMMIT_THRESHOLD: Duration = Duration::from_secs(2);
/// Peers whose round-trip time is below this threshold are left out of the health report.
const REPORTED_ROUND_TRIP_MS_MIN: u32 = 10;

#[derive(Clone, Copy, Debug)]
pub struct PeerLatency {
    pub node: NodeNum,
    /// The current estimate of the round-trip time.
    pub ms: u32,
    /// The shortest round-trip time ever measured.
    pub best_ms: u32,
    pub is_in_other_zone: bool,
}

/// A snapshot of everything that a node measures about itself and its peers.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    pub vitals: StorageHealth,
    /// The peers that reply to probes, sorted by node number.
    pub peers: Vec<PeerLatency>,
    /// Whether gossip from the other members has stopped arriving.
    pub gets_no_calls: bool,
}

impl Measurements {
    /// Whether this node currently shows the symptom of a degradation.
    fn has_symptom_of(&self, degradation: Degradation) -> bool {
        match degradation {
            Degradation::DiskFrozen => self.vitals.commit_delay >= STUCK_COMMIT_THRESHOLD,
            Degradation::DiskFull => self.vitals.is_full,
            Degradation::UnreachableFromPeers => self.gets_no_calls && !self.peers.is_empty(),
            // Only its peers can tell that a node is slow.
            Degradation::Slow => false,
            Degradation::HintsFull => self.vitals.has_full_hints,
            Degradation::LowOnFileDescriptors => self.vitals.has_few_descriptors,
        }
    }
}

/// Tracks how long each symptom has lasted.
#[derive(Debug, Default)]
pub struct Diagnosis {
    /// When each current symptom began. The node is `None` for this node's own symptoms.
    degraded_since: BTreeMap<(Option<NodeNum>, Degradation), Duration>,
}

impl Diagnosis {
    /// Builds the report for these measurements. `now` must come from a monotonic clock.
    pub fn report(&mut self, measures: &Measurements, now: Duration) -> HealthReport {
        // Keep a symptom's start time only if the symptom is still present. One that disappears and
        // comes back is timed from scratch.
        let previous_onsets = std::mem::take(&mut self.degraded_since);
        let mut has_persisted = |node: Option<NodeNum>, degradation: Degradation| {
            let onset = previous_onsets.get(&(node, degradation)).copied().unwrap_or(now);
            self.degraded_since.insert((node, degradation), onset);
            now.saturating_sub(onset) >= reporting_delay(degradation)
        };

        let mut report = HealthReport::default();
        for degradation in Degradation::ALL {
            if measures.has_symptom_of(degradation) && has_persisted(None, degradation) {
                report.sicknesses.push(degradation);
            }
        }

        for peer in measures.peers.iter().filter(|peer| peer.ms >= REPORTED_ROUND_TRIP_MS_MIN) {
            let is_slow =
                is_slow(peer, &measures.peers) && has_persisted(Some(peer.node), Degradation::Slow);
            report.distances.push(PeerRoundTrip { node: peer.node, ms: peer.ms, is_slow });
        }
        report
    }
}

fn reporting_delay(degradation: Degradation) -> Duration {
    match degradation {
        Degradation::DiskFrozen => Duration::from_millis(200),
        Degradation::Slow => Duration::from_secs(2),
        // A peer that has just come back answers probes before it starts to gossip, so give its
        // gossip time to arrive.
        Degradation::UnreachableFromPeers => Duration::from_secs(3),
        Degradation::DiskFull | Degradation::HintsFull | Degradation::LowOnFileDescriptors => {
            Duration::ZERO
        }
    }
}

fn is_slow(peer: &PeerLatency, all: &[PeerLatency]) -> bool {
    let others = all.iter().filter(|other| other.node != peer.node);
    let mut others: Vec<u32> = others.map(|other| other.ms).collect();
    others.sort_unstable();

    let baseline_ms = match others.get(others.len().saturating_sub(1) / 2) {
        Some(median) if !peer.is_in_other_zone => *median,
        median => peer.best_ms.max(median.copied().unwrap_or(0)),
    };
    peer.ms > baseline_ms.saturating_mul(3).saturating_add(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(round_trips: &[(u32, u32, bool)]) -> Measurements {
        let peer = |(&(ms, best_ms, is_in_other_zone), node)| PeerLatency {
            node: NodeNum(node),
            ms,
            best_ms,
            is_in_other_zone,
        };
        Measurements {
            peers: round_trips.iter().zip(2..).map(peer).collect(),
            ..Measurements::default()
        }
    }

    /// Returns the report after the measurements have been the same for a minute.
    fn steady_report(measures: &Measurements) -> HealthReport {
        let mut diagnosis = Diagnosis::default();
        diagnosis.report(measures, Duration::ZERO);
        diagnosis.report(measures, Duration::from_secs(60))
    }

    #[test]
    fn peer_is_slow_unless_general_load_or_distance_explains_its_latency() {
        for (measured, is_slow, reason) in [
            (&[(300, 1, false), (1, 1, false)][..], true, "the other peer is fast"),
            (&[(300, 300, false), (1, 1, false)], true, "it was slow from the start"),
            (&[(300, 1, false), (250, 1, false)], false, "all are busy, or this node is slow"),
            (&[(400, 400, false), (400, 400, false)], false, "all are far"),
            (&[(150, 150, true), (1, 1, false)], false, "its zone is far"),
            (&[(900, 150, true), (1, 1, false)], true, "its zone is not that far"),
            (&[(300, 1, false)], true, "it was faster before"),
            (&[(300, 300, false)], false, "there is nothing to compare it with"),
        ] {
            assert_eq!(
                steady_report(&peers(measured)).round_trip_to(NodeNum(2)).is_slow,
                is_slow,
                "{reason}"
            );
        }
    }

    #[test]
    fn stall_is_reported_only_if_it_is_uninterrupted() {
        let mut diagnosis = Diagnosis::default();
        let mut is_slow = |ms, at_ms| {
            let measures = peers(&[(ms, 1, false), (1, 1, false)]);
            diagnosis
                .report(&measures, Duration::from_millis(at_ms))
                .round_trip_to(NodeNum(2))
                .is_slow
        };

        let samples = [(300, 0), (1, 1_500), (300, 2_000), (300, 3_900), (300, 4_000), (1, 4_100)];
        assert_eq!(
            samples.map(|(ms, at)| is_slow(ms, at)),
            [false, false, false, false, true, false]
        );
    }

    #[test]
    fn node_without_incoming_calls_is_unreachable_only_if_peers_reply_to_it() {
        let without_calls =
            |measures| steady_report(&Measurements { gets_no_calls: true, ..measures });
        assert_eq!(
            without_calls(peers(&[(1, 1, false)])).sicknesses,
            [Degradation::UnreachableFromPeers]
        );
        assert_eq!(without_calls(peers(&[])), HealthReport::default());
    }

    #[test]
    fn disk_is_frozen_if_a_commit_stays_stuck() {
        let vitals =
            StorageHealth { commit_delay: STUCK_COMMIT_THRESHOLD, ..StorageHealth::default() };
        let measures = Measurements { vitals, ..Measurements::default() };
        assert!(Diagnosis::default().report(&measures, Duration::ZERO).sicknesses.is_empty());
        assert_eq!(steady_report(&measures).sicknesses, [Degradation::DiskFrozen]);
    }
}
