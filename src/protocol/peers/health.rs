//! The local failure detector: whether to send a request to a peer, and how long to wait for it.
//!
//! Gossip needs seconds to declare a node down, which is too long for a waiting client. Each node
//! therefore also watches the replies to its own requests. For example, if a peer answers 99% of
//! them within 20 ms, its timeout is four times that. After 80 ms of silence, the coordinator asks
//! another node as well. A wrong guess is cheap, because a late reply still counts.
//!
//! The rules:
//! - A peer that gossip reports as down gets a request only if no other node is left. If it keeps
//!   replying to probes, gossip is wrong: the peer cannot call this node.
//! - A **hang** is a request without a reply within the timeout. After three hangs in a row the
//!   peer is unreachable. It then gets probes, and requests that have no other node to go to.
//!   Any reply makes it reachable again.
//! - One stall of a peer makes all requests in flight hang together. Hangs within one timeout of a
//!   counted hang therefore count as the same hang.
//! - The timeout follows the peer's usual p99. Each slower reply raises the estimate by a 16th, and
//!   each faster one lowers it by a 1600th. The estimate settles where about one reply in a hundred
//!   is slower. The timeout of a far peer is never below twice its round trip.

use std::time::Duration;

use super::round_trip::RoundTrip;

/// Whether to send a request to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    Reachable,
    /// The peer replies, but much later than the others. It gets writes, and no request waits for
    /// it. For reads it is a last resort.
    Slow,
    /// The peer is connected, but it hung recently or gossip reports it as down. Send it the
    /// request only if no other node is left. Waiting is better than rejecting the request.
    LastResort,
    /// The peer is not connected: no request would leave this node.
    Disconnected,
}

/// The shortest timeout, in microseconds. A local disk that syncs must not look like a hang.
const TIMEOUT_MIN_US: u64 = 50_000;
/// The longest timeout, in microseconds. A longer wait costs clients more than a fallback does.
const TIMEOUT_MAX_US: u64 = 1_000_000;
/// The timeout as a multiple of the usual p99.
const TIMEOUT_P99S: u64 = 4;
/// Number of hangs in a row that make a peer unreachable.
const HANGS_MAX: u32 = 3;
/// Number of replies to probes in a row that overrule gossip.
const PROBES_TO_OVERRULE: u32 = 4;

/// The health of one peer. Times named `now_us` are microseconds of one monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct PeerHealth {
    down: bool,
    /// Replies to probes in a row, since gossip reported the peer as down.
    replies_while_down: u32,
    is_slow: bool,
    round_trip: RoundTrip,
    hangs: u32,
    /// Hangs before this time belong to the last one counted.
    same_hang_until_us: u64,
    /// The estimate of the peer's p99, clamped to the range that the limits of the timeout allow.
    p99_us: u64,
}

impl Default for PeerHealth {
    fn default() -> Self {
        Self {
            down: false,
            replies_while_down: 0,
            is_slow: false,
            round_trip: RoundTrip::default(),
            hangs: 0,
            same_hang_until_us: 0,
            p99_us: TIMEOUT_MIN_US / TIMEOUT_P99S,
        }
    }
}

impl PeerHealth {
    /// Returns whether to send the peer a request, if it is connected.
    pub fn reachability(&self) -> Reachability {
        match (self.is_reachable(), self.is_slow) {
            (false, _) => Reachability::LastResort,
            (true, true) => Reachability::Slow,
            (true, false) => Reachability::Reachable,
        }
    }

    /// Whether the peer replies, however slowly.
    pub fn is_reachable(&self) -> bool {
        !self.is_down() && self.hangs < HANGS_MAX
    }

    fn is_down(&self) -> bool {
        self.down && self.replies_while_down < PROBES_TO_OVERRULE
    }

    pub fn round_trip(&self) -> &RoundTrip {
        &self.round_trip
    }

    /// Whether the peer needs probes in quick succession, because its state may be changing.
    pub fn is_in_doubt(&self) -> bool {
        self.hangs > 0 || self.is_down() || self.round_trip.is_in_doubt()
    }

    /// Records the time of a probe, or that it got no reply. Returns true if it overruled gossip.
    pub fn on_probe(&mut self, took_ms: Option<u32>) -> bool {
        let was_down = self.is_down();
        match took_ms {
            Some(ms) => self.round_trip.on_probe(ms),
            None => self.round_trip.forget(),
        }
        self.replies_while_down = took_ms.map_or(0, |_| self.replies_while_down.saturating_add(1));
        was_down && !self.is_down()
    }

    /// Records whether the peer is slow. When it recovers, its p99 estimate is reset.
    pub fn set_slow(&mut self, is_slow: bool) {
        if std::mem::replace(&mut self.is_slow, is_slow) && !is_slow {
            self.p99_us = Self::default().p99_us;
        }
    }

    /// Records a reply, however late. Returns true if it made the peer reachable again.
    pub fn on_reply(&mut self, took_us: u64) -> bool {
        let back = self.on_untimed_reply();

        // Track the p99 without storing samples: one step up balances a hundred steps down.
        let moved = if took_us > self.p99_us {
            self.p99_us + self.p99_us / 16
        } else {
            self.p99_us - self.p99_us / 1600
        };
        self.p99_us = moved.clamp(TIMEOUT_MIN_US / TIMEOUT_P99S, TIMEOUT_MAX_US / TIMEOUT_P99S);
        back
    }

    /// Records a reply whose duration is unknown. Returns true if it made the peer reachable again.
    pub fn on_untimed_reply(&mut self) -> bool {
        let was_hanging = self.hangs >= HANGS_MAX;
        self.hangs = 0;
        self.same_hang_until_us = 0;
        was_hanging && !self.is_down()
    }

    /// Records a request without a reply in time. Returns true if it made the peer unreachable.
    pub fn on_timeout(&mut self, now_us: u64) -> bool {
        // Requests that time out together are evidence of a single stall.
        if now_us < self.same_hang_until_us {
            return false;
        }
        self.hangs += 1;
        self.same_hang_until_us = now_us + self.timeout_us();
        self.hangs == HANGS_MAX
    }

    /// Records whether gossip reports the peer as down. Returns true if the peer came back; its
    /// hangs are then reset.
    pub fn set_down(&mut self, down: bool) -> bool {
        let back = self.is_down() && !down;
        if down != self.down {
            (self.down, self.replies_while_down) = (down, 0);
        }
        if back {
            self.hangs = 0;
            self.same_hang_until_us = 0;
        }
        back
    }

    /// Returns how long to wait for the peer before a fallback gets the request, too.
    pub fn timeout(&self) -> Duration {
        Duration::from_micros(self.timeout_us())
    }

    fn timeout_us(&self) -> u64 {
        (self.p99_us * TIMEOUT_P99S).max(self.way_us() + TIMEOUT_MIN_US).min(TIMEOUT_MAX_US)
    }

    /// Returns how long a read waits for the peer if another home replica could reply instead.
    /// `least` is the shortest timeout of all peers: a peer that is often late must not raise it.
    pub fn timeout_with_spare(&self, least: Duration) -> Duration {
        self.timeout().min(least + Duration::from_micros(self.way_us()))
    }

    /// Returns the time that the distance alone may take.
    fn way_us(&self) -> u64 {
        2_000 * u64::from(self.round_trip.ms().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000;

    #[test]
    fn peer_is_unreachable_after_three_timeouts_until_it_replies() {
        let mut peer = PeerHealth::default();
        for now in [0, 60 * MS] {
            assert!(!peer.on_timeout(now));
            assert_eq!(peer.reachability(), Reachability::Reachable);
        }
        assert!(peer.on_timeout(120 * MS));
        assert!(!peer.on_timeout(2_170 * MS));
        assert_eq!(peer.reachability(), Reachability::LastResort);
        assert!(peer.on_reply(90 * MS));
        assert_eq!(peer.reachability(), Reachability::Reachable);
    }

    #[test]
    fn reply_resets_the_count_of_timeouts() {
        let mut peer = PeerHealth::default();
        for round in 0..10 {
            peer.on_timeout(round * 200 * MS);
            peer.on_timeout(round * 200 * MS + 100 * MS);
            peer.on_reply(MS);
        }
        assert!(peer.is_reachable());
    }

    #[test]
    fn requests_that_time_out_together_count_once() {
        let mut peer = PeerHealth::default();
        for request in 0..64 {
            assert!(!peer.on_timeout(request * 700));
        }
        assert!(peer.is_reachable());
    }

    #[test]
    fn peer_is_unreachable_while_gossip_reports_it_as_down() {
        let mut peer = PeerHealth::default();
        assert!(!peer.set_down(true));
        assert_eq!(peer.reachability(), Reachability::LastResort);
        assert!(!peer.on_reply(MS), "a reply does not overrule gossip");
        assert!(peer.set_down(false));
        assert_eq!(peer.reachability(), Reachability::Reachable);
    }

    #[test]
    fn peer_that_keeps_replying_to_probes_overrules_gossip() {
        let mut peer = PeerHealth::default();
        peer.set_down(true);
        let probes = [Some(1), Some(1), Some(1), None, Some(1), Some(1), Some(1), Some(1)];
        assert_eq!(probes.iter().position(|took| peer.on_probe(*took)), Some(7));
        assert!(!peer.set_down(true) && peer.is_reachable());
        peer.on_probe(None);
        assert!(!peer.is_reachable());
    }

    #[test]
    fn far_peer_has_time_from_its_first_probe_on() {
        let mut peer = PeerHealth::default();
        peer.on_probe(Some(80));
        assert_eq!(peer.timeout(), Duration::from_millis(210));
    }

    #[test]
    fn read_with_a_spare_replica_does_not_wait_longer_for_a_peer_that_is_often_late() {
        let mut peer = PeerHealth::default();
        for _ in 0..1_000 {
            peer.on_reply(400 * MS);
        }
        let least = Duration::from_millis(50);
        assert_eq!((peer.timeout(), peer.timeout_with_spare(least)), (20 * least, least));
    }

    #[test]
    fn timeout_follows_the_p99_within_its_limits() {
        let mut peer = PeerHealth::default();
        // 97 of 100 take 10 ms, 3 take 60 ms: the p99 is 60 ms.
        for n in 0..20_000u64 {
            peer.on_reply(if n % 100 < 97 { 10 * MS } else { 60 * MS });
        }
        let timeout_ms = peer.timeout().as_millis();
        assert!((200..=270).contains(&timeout_ms), "{timeout_ms} ms");
        for _ in 0..20_000 {
            peer.on_reply(MS);
        }
        assert_eq!(peer.timeout(), Duration::from_millis(50));
        for _ in 0..1_000 {
            peer.on_reply(u64::MAX);
        }
        assert_eq!(peer.timeout(), Duration::from_secs(1));
    }
}
