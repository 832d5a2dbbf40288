//! The round trip to one peer, from probes.
//!
//! Client requests differ too much in size and kind to compare peers by them. The estimate rises
//! with two of three probes, and falls only when six in a row are faster. So one late reply changes
//! nothing, and a node that stalls most of the time never looks fast.

use a3_types::PeerDistance;

const PROBES_TO_RISE: usize = 3;
const PROBES_TO_FALL: usize = 6;

/// The estimate of a round trip. All times are milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrip {
    /// The last probes, newest first.
    probes: [u32; PROBES_TO_FALL],
    count: usize,
    ms: u32,
    best_ms: Option<u32>,
}

impl RoundTrip {
    pub fn on_probe(&mut self, took_ms: u32) {
        self.probes.rotate_right(1);
        self.probes[0] = took_ms;
        self.count = (self.count + 1).min(PROBES_TO_FALL);
        let mut last = [self.probes[0], self.probes[1], self.probes[2]];
        last.sort_unstable();
        let known = self.probes[..self.count].iter().copied();
        self.ms = match self.count < PROBES_TO_RISE {
            // The first probe also waits for the connection.
            true => known.min().unwrap_or(took_ms),
            false => self.ms.max(last[1]).min(known.max().unwrap_or(took_ms)),
        };
        self.best_ms = Some(self.best_ms.map_or(took_ms, |best| best.min(took_ms)));
    }

    /// Forgets the probes of a peer that was away. They say nothing about it now.
    pub fn forget(&mut self) {
        *self = Self { best_ms: self.best_ms, ..Self::default() };
    }

    pub fn ms(&self) -> Option<u32> {
        (self.count > 0).then_some(self.ms)
    }

    /// Returns the shortest round trip that the peer ever had.
    pub fn best_ms(&self) -> u32 {
        self.best_ms.unwrap_or(0)
    }

    /// Whether the estimate may be about to change, so that the peer needs more probes.
    pub fn is_in_doubt(&self) -> bool {
        let known = &self.probes[..self.count];
        let shortest = known.iter().copied().min().unwrap_or(0);
        let varies = known.iter().any(|ms| PeerDistance::is_clearly_longer(*ms, shortest));
        self.count < PROBES_TO_RISE || varies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimates(probes: &[u32]) -> Vec<u32> {
        let mut trip = RoundTrip::default();
        let after = |ms: &u32| {
            trip.on_probe(*ms);
            trip.ms().unwrap()
        };
        probes.iter().map(after).collect()
    }

    #[test]
    fn one_late_reply_changes_nothing() {
        assert_eq!(estimates(&[90, 1, 1, 1, 300, 1, 1]), [90, 1, 1, 1, 1, 1, 1]);
    }

    #[test]
    fn estimate_rises_with_two_probes_and_falls_with_six() {
        let probes = [1, 1, 1, 300, 300, 1, 1, 1, 1, 1, 1];
        assert_eq!(estimates(&probes), [1, 1, 1, 1, 300, 300, 300, 300, 300, 300, 1]);
    }

    #[test]
    fn node_that_stalls_most_of_the_time_never_looks_fast() {
        let probes = [350, 200, 0, 0, 120, 0, 0, 0, 0, 390, 0, 250];
        assert!(estimates(&probes)[2..].iter().all(|ms| *ms >= 120));
    }

    #[test]
    fn steady_peer_needs_no_more_probes_however_far_it_is() {
        let mut trip = RoundTrip::default();
        let doubts = [400, 410, 400, 1, 400].map(|ms| {
            trip.on_probe(ms);
            trip.is_in_doubt()
        });
        assert_eq!(doubts, [true, true, false, true, true]);
    }
}
