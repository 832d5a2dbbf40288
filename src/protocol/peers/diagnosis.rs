//! Turns a node's measurements into its report: its own degradations, and the slow peers.
//!
//! A peer is *slow* if its round trip is far above that of the other peers. A peer in another zone
//! may be *far* instead, so it is also compared with its own best round trip. Distance is not a
//! degradation.
//!
//! A stall of this process looks like one of its disk or of all peers. So such a finding counts
//! only after it has lasted.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_types::{Degradation, HealthReport, NodeNum, PeerDistance, Vitals};

/// A commit that takes this long is stuck. Busy disks need up to a second.
const COMMIT_STUCK: Duration = Duration::from_secs(2);
/// Shorter round trips are left out of the report.
const NEAR_MS: u32 = 10;

#[derive(Clone, Copy, Debug)]
pub struct PeerMeasure {
    pub node: NodeNum,
    pub ms: u32,
    pub best_ms: u32,
    pub is_in_other_zone: bool,
}

/// All measurements of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct Measures {
    pub vitals: Vitals,
    /// The peers that reply to probes, in order.
    pub peers: Vec<PeerMeasure>,
    /// Whether the gossip of other members has stopped arriving.
    pub gets_no_calls: bool,
}

/// The findings that have not lasted long enough yet.
#[derive(Debug, Default)]
pub struct Diagnosis {
    /// Since when each finding holds. It names a peer, or `None` for this node.
    since: BTreeMap<(Option<NodeNum>, Degradation), Duration>,
}

impl Diagnosis {
    /// Returns the report for these measurements. `now` is the time of a monotonic clock.
    pub fn report(&mut self, measures: &Measures, now: Duration) -> HealthReport {
        let Measures { vitals, peers, gets_no_calls } = measures;
        let before = std::mem::take(&mut self.since);
        let mut has_lasted = |of: Option<NodeNum>, degradation: Degradation| {
            let since = before.get(&(of, degradation)).copied().unwrap_or(now);
            self.since.insert((of, degradation), since);
            now.saturating_sub(since) >= must_last(degradation)
        };
        let is_found = |degradation: Degradation| match degradation {
            Degradation::DiskFrozen => vitals.commit_delay >= COMMIT_STUCK,
            Degradation::DiskFull => vitals.is_full,
            Degradation::Unreached => *gets_no_calls && !peers.is_empty(),
            Degradation::Slow => false,
            Degradation::HintsFull => vitals.has_full_hints,
            Degradation::FewDescriptors => vitals.has_few_descriptors,
        };
        let own = Degradation::ALL.into_iter().filter(|s| is_found(*s) && has_lasted(None, *s));
        let sicknesses = own.collect();
        let distance = |peer: &PeerMeasure| PeerDistance {
            node: peer.node,
            ms: peer.ms,
            is_slow: is_slow(peer, peers) && has_lasted(Some(peer.node), Degradation::Slow),
        };
        let distances = peers.iter().filter(|peer| peer.ms >= NEAR_MS).map(distance).collect();
        HealthReport { sicknesses, distances }
    }
}

fn must_last(degradation: Degradation) -> Duration {
    match degradation {
        Degradation::DiskFrozen => Duration::from_millis(200),
        Degradation::Slow => Duration::from_secs(2),
        // Members that have just returned reply before they gossip.
        Degradation::Unreached => Duration::from_secs(3),
        Degradation::DiskFull | Degradation::HintsFull | Degradation::FewDescriptors => {
            Duration::ZERO
        }
    }
}

fn is_slow(peer: &PeerMeasure, all: &[PeerMeasure]) -> bool {
    let others = all.iter().filter(|other| other.node != peer.node);
    let mut others: Vec<u32> = others.map(|other| other.ms).collect();
    others.sort_unstable();
    let usual_ms = match others.get(others.len().saturating_sub(1) / 2) {
        Some(median) if !peer.is_in_other_zone => *median,
        median => peer.best_ms.max(median.copied().unwrap_or(0)),
    };
    peer.ms > usual_ms.saturating_mul(3).saturating_add(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(of: &[(u32, u32, bool)]) -> Measures {
        let peer = |(&(ms, best_ms, is_in_other_zone), node)| PeerMeasure {
            node: NodeNum(node),
            ms,
            best_ms,
            is_in_other_zone,
        };
        Measures { peers: of.iter().zip(2..).map(peer).collect(), ..Measures::default() }
    }

    /// Returns the report after the measurements have been the same for a minute.
    fn lasting(measures: &Measures) -> HealthReport {
        let mut diagnosis = Diagnosis::default();
        diagnosis.report(measures, Duration::ZERO);
        diagnosis.report(measures, Duration::from_secs(60))
    }

    #[test]
    fn peer_is_slow_if_neither_the_others_nor_its_zone_explain_it() {
        for (measured, is_slow, why) in [
            (&[(300, 1, false), (1, 1, false)][..], true, "the other peer is fast"),
            (&[(300, 300, false), (1, 1, false)], true, "it was slow from the start"),
            (&[(300, 1, false), (250, 1, false)], false, "all are busy, or this node is slow"),
            (&[(400, 400, false), (400, 400, false)], false, "all are far"),
            (&[(150, 150, true), (1, 1, false)], false, "its zone is far"),
            (&[(900, 150, true), (1, 1, false)], true, "its zone is not that far"),
            (&[(300, 1, false)], true, "it was faster before"),
            (&[(300, 300, false)], false, "there is nothing to compare it with"),
        ] {
            assert_eq!(lasting(&peers(measured)).distance(NodeNum(2)).is_slow, is_slow, "{why}");
        }
    }

    #[test]
    fn stall_must_last_without_a_break() {
        let mut diagnosis = Diagnosis::default();
        let mut is_slow = |ms, at_ms| {
            let measures = peers(&[(ms, 1, false), (1, 1, false)]);
            diagnosis.report(&measures, Duration::from_millis(at_ms)).distance(NodeNum(2)).is_slow
        };
        let found = [(300, 0), (1, 1_500), (300, 2_000), (300, 3_900), (300, 4_000), (1, 4_100)];
        assert_eq!(
            found.map(|(ms, at)| is_slow(ms, at)),
            [false, false, false, false, true, false]
        );
    }

    #[test]
    fn node_without_calls_is_unreached_only_if_others_reply_to_it() {
        let without_calls = |measures| lasting(&Measures { gets_no_calls: true, ..measures });
        assert_eq!(without_calls(peers(&[(1, 1, false)])).sicknesses, [Degradation::Unreached]);
        assert_eq!(without_calls(peers(&[])), HealthReport::default());
    }

    #[test]
    fn disk_is_frozen_if_a_commit_stays_stuck() {
        let vitals = Vitals { commit_delay: COMMIT_STUCK, ..Vitals::default() };
        let measures = Measures { vitals, ..Measures::default() };
        assert!(Diagnosis::default().report(&measures, Duration::ZERO).sicknesses.is_empty());
        assert_eq!(lasting(&measures).sicknesses, [Degradation::DiskFrozen]);
    }
}
