//! The local failure detector: whether to send a request to a peer, and how long to wait for it.
//!
//! Gossip needs seconds to declare a node down, which is too long for a waiting client. Each node
//! therefore also watches the replies to its own requests. For example, if a peer answers 99% of
//! them within 20 ms, its timeout is four times that. After 80 ms of silence, the coordinator asks
//! another node as well. A wrong guess is cheap, because a late reply still counts.
//!
//! The rules:
//! - A peer that gossip reports as down gets a request only if no other node is left. If it keeps
//!   replying to probes, however, gossip is overruled: the peer is alive but cannot connect to us.
//! - A **hang** is a request that gets no reply within the timeout. After three hangs in a row, the
//!   peer is unreachable, and receives only probes and requests that have nowhere else to go. Any
//!   reply makes it reachable again.
//! - When a peer stalls, all requests in flight hang together. Hangs within one timeout of a
//!   counted hang therefore count as the same hang.
//! - The timeout follows the peer's p99 latency. Each slower reply raises the estimate by 1/16, and
//!   each faster one lowers it by 1/1600, so it converges where about 1% of replies are slower. A
//!   distant peer's timeout is never less than twice its round-trip time.
//! - A request stops waiting for one peer while the next node can still answer. It keeps back two
//!   thirds of the time that it has left, but no more than that share of a second.
//!
//! Writes count their patience as time that is left, because hints for equally slow replicas would
//! add to the load that made them slow. A request always waits for the peer's p99 latency, and for
//! 50 ms plus two round trips, so that a short `?timeout=` does not turn every write into a hint.

use std::time::Duration;

use super::round_trip::RoundTrip;

/// Whether to send a request to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    Reachable,
    /// The peer replies much more slowly than the others. It still receives writes, but requests
    /// avoid waiting for it, and reads use it only as a last resort.
    Slow,
    /// The peer is connected, but it hung recently or gossip reports it as down. Send it the
    /// request only if no other node is left. Waiting is better than rejecting the request.
    LastResort,
    /// There is no connection to the peer, so a request could not even be sent.
    Disconnected,
}

/// The shortest timeout, in microseconds. An ordinary disk sync must not look like a hang.
const TIMEOUT_MIN_US: u64 = 50_000;
/// The longest timeout, in microseconds. Beyond this, asking a fallback is better than keeping the
/// client waiting.
const TIMEOUT_MAX_US: u64 = 1_000_000;
/// The timeout is this multiple of the peer's p99 latency.
const TIMEOUT_P99_FACTOR: u64 = 4;
/// A short request spends at most one part in this many of its remaining time on one peer.
const WAITS_PER_REQUEST: u32 = 3;
/// The most time that a request keeps back for the next node. With more, equally slow replicas
/// would get fallbacks, whose hints add to the load that made them slow.
const NEXT_NODE_TIME_MAX: Duration = Duration::from_millis(667);
/// How many probes follow a late reply in quick succession. They last as long as a request's patience.
const QUICK_PROBE_COUNT: u32 = 20;
/// A peer is considered unreachable after this many consecutive hangs.
const CONSECUTIVE_STALLS_MAX: u32 = 3;
/// How many consecutive probes a peer must answer to overrule gossip that says it is down.
const PROBES_TO_OVERRULE_GOSSIP: u32 = 4;

/// The health of one peer. All `now_us` arguments must come from the same monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct PeerHealth {
    is_down: bool,
    /// How many consecutive probes the peer has answered since gossip declared it down.
    replies_while_down: u32,
    is_slow: bool,
    round_trip: RoundTrip,
    consecutive_stalls: u32,
    /// Requests that time out before this time are part of the same stall, and do not increase
    /// `consecutive_stalls`.
    stall_window_end_us: u64,
    /// How many quick probes are still due.
    probes_due: u32,
    /// The estimated p99 latency, clamped so that the resulting timeout stays within its limits.
    p99_us: u64,
}

impl Default for PeerHealth {
    fn default() -> Self {
        Self {
            is_down: false,
            replies_while_down: 0,
            is_slow: false,
            round_trip: RoundTrip::default(),
            consecutive_stalls: 0,
            stall_window_end_us: 0,
            probes_due: 0,
            p99_us: TIMEOUT_MIN_US / TIMEOUT_P99_FACTOR,
        }
    }
}

impl PeerHealth {
    /// Returns how requests should treat this peer, assuming that it is connected.
    pub fn reachability(&self) -> Reachability {
        match (self.is_reachable(), self.is_slow) {
            (false, _) => Reachability::LastResort,
            (true, true) => Reachability::Slow,
            (true, false) => Reachability::Reachable,
        }
    }

    /// Whether the peer replies, however slowly.
    pub fn is_reachable(&self) -> bool {
        !self.is_down() && self.consecutive_stalls < CONSECUTIVE_STALLS_MAX
    }

    fn is_down(&self) -> bool {
        self.is_down && self.replies_while_down < PROBES_TO_OVERRULE_GOSSIP
    }

    pub fn round_trip(&self) -> &RoundTrip {
        &self.round_trip
    }

    /// Whether the peer needs probes in quick succession, because its state may be changing.
    pub fn needs_more_probes(&self) -> bool {
        self.consecutive_stalls > 0
            || self.probes_due > 0
            || self.is_down()
            || self.round_trip.needs_more_probes()
    }

    /// Asks for probes in quick succession, because a request may have to give up on the peer.
    pub fn request_probes(&mut self) {
        self.probes_due = QUICK_PROBE_COUNT;
    }

    /// Records a probe's round-trip time, or `None` if it went unanswered. Returns true if the peer
    /// has just answered enough probes to count as alive, although gossip reports it as down.
    pub fn on_probe(&mut self, took_ms: Option<u32>) -> bool {
        self.probes_due = self.probes_due.saturating_sub(1);

        let was_down = self.is_down();
        match took_ms {
            Some(ms) => {
                self.round_trip.on_probe(ms);
                self.replies_while_down = self.replies_while_down.saturating_add(1);
            }
            None => {
                self.round_trip.reset();
                self.replies_while_down = 0;
            }
        }
        was_down && !self.is_down()
    }

    /// Records whether the peer is slow. When it recovers, its p99 estimate is reset.
    pub fn set_slow(&mut self, is_slow: bool) {
        if self.is_slow && !is_slow {
            self.p99_us = Self::default().p99_us;
        }
        self.is_slow = is_slow;
    }

    /// Records a reply, however late. Returns true if it made the peer reachable again.
    pub fn on_reply(&mut self, took_us: u64) -> bool {
        let has_recovered = self.on_untimed_reply();

        // Estimate the p99 without storing samples. A slow reply raises the estimate 100 times as
        // much as a fast reply lowers it, so the estimate settles where about 1% of replies are
        // slower.
        let estimate = if took_us > self.p99_us {
            self.p99_us + self.p99_us / 16
        } else {
            self.p99_us - self.p99_us / 1600
        };
        self.p99_us = estimate
            .clamp(TIMEOUT_MIN_US / TIMEOUT_P99_FACTOR, TIMEOUT_MAX_US / TIMEOUT_P99_FACTOR);
        has_recovered
    }

    /// Records a reply whose duration is unknown. Returns true if it made the peer reachable again.
    pub fn on_untimed_reply(&mut self) -> bool {
        let was_hanging = self.consecutive_stalls >= CONSECUTIVE_STALLS_MAX;
        self.consecutive_stalls = 0;
        self.stall_window_end_us = 0;
        was_hanging && !self.is_down()
    }

    /// Records a request that timed out. Returns true if it made the peer unreachable.
    pub fn on_timeout(&mut self, now_us: u64) -> bool {
        // Requests that time out together are evidence of a single stall.
        if now_us < self.stall_window_end_us {
            return false;
        }
        self.consecutive_stalls += 1;
        self.request_probes();
        self.stall_window_end_us = now_us + self.timeout_us();
        self.consecutive_stalls == CONSECUTIVE_STALLS_MAX
    }

    /// Records whether gossip reports the peer as down. Returns true if that made it reachable
    /// again. Only a reply clears its hangs, because gossip uses another connection, which may
    /// recover from a partition seconds earlier.
    pub fn set_down(&mut self, down: bool) -> bool {
        let was_reachable = self.is_reachable();
        if down != self.is_down {
            self.is_down = down;
            self.replies_while_down = 0;
        }
        !was_reachable && self.is_reachable()
    }

    /// Returns how long to wait for the peer before a fallback gets the request, too.
    pub fn timeout(&self) -> Duration {
        Duration::from_micros(self.timeout_us())
    }

    /// Like [`Self::timeout`], but leaves the next node time to answer. However little time is
    /// left, the peer gets as long as it usually needs. Otherwise, a short deadline would send
    /// every request to a fallback.
    pub fn timeout_within(&self, time_left: Duration) -> Duration {
        let usual = Duration::from_micros(self.p99_us.max(self.timeout_min_us()));
        let for_next_node = (time_left - time_left / WAITS_PER_REQUEST).min(NEXT_NODE_TIME_MAX);
        self.timeout().min(usual.max(time_left - for_next_node))
    }

    fn timeout_us(&self) -> u64 {
        (self.p99_us * TIMEOUT_P99_FACTOR).max(self.timeout_min_us()).min(TIMEOUT_MAX_US)
    }

    fn timeout_min_us(&self) -> u64 {
        self.network_allowance_us() + TIMEOUT_MIN_US
    }

    /// Returns how long a read waits for the peer before trying another home replica. The wait is
    /// based on `shortest`, the lowest timeout of any peer, so that a slow peer does not delay
    /// reads.
    pub fn hedged_read_timeout(&self, shortest: Duration) -> Duration {
        self.timeout().min(shortest + Duration::from_micros(self.network_allowance_us()))
    }

    /// Returns the allowance for network latency, which is twice the round-trip time.
    fn network_allowance_us(&self) -> u64 {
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
    fn peer_that_hung_gets_more_probes_although_it_answers_them() {
        let mut peer = PeerHealth::default();
        peer.on_timeout(0);
        peer.on_reply(MS);

        for _ in 0..QUICK_PROBE_COUNT {
            assert!(peer.needs_more_probes());
            peer.on_probe(Some(1));
        }
        assert!(!peer.needs_more_probes());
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
    fn peer_that_hung_stays_unreachable_until_it_replies_whatever_gossip_says() {
        let mut peer = PeerHealth::default();
        for now in [0, 60 * MS, 120 * MS] {
            peer.on_timeout(now);
        }
        peer.set_down(true);

        assert!(!peer.set_down(false));
        assert!(!peer.is_reachable());

        assert!(peer.on_reply(MS));
        assert!(peer.is_reachable());
    }

    #[test]
    fn peer_that_keeps_replying_to_probes_overrules_gossip() {
        let mut peer = PeerHealth::default();
        peer.set_down(true);

        let probes = [Some(1), Some(1), Some(1), None, Some(1), Some(1), Some(1), Some(1)];
        assert_eq!(probes.iter().position(|took| peer.on_probe(*took)), Some(7));
        assert!(!peer.set_down(true));
        assert!(peer.is_reachable());

        peer.on_probe(None);
        assert!(!peer.is_reachable());
    }

    #[test]
    fn distant_peer_gets_a_longer_timeout_after_its_first_probe() {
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

        let shortest = Duration::from_millis(50);
        assert_eq!((peer.timeout(), peer.hedged_read_timeout(shortest)), (20 * shortest, shortest));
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

    #[test]
    fn wait_leaves_time_for_the_next_node_but_covers_the_usual_latency() {
        let waits_ms = |peer: &PeerHealth| {
            [0, 100, 900, 1_600, 60_000]
                .map(|ms| peer.timeout_within(Duration::from_millis(ms)).as_millis())
        };

        let mut peer = PeerHealth::default();
        peer.on_probe(Some(30));
        assert_eq!(waits_ms(&peer), [110; 5]);

        for _ in 0..100 {
            peer.on_reply(400_000);
        }
        assert_eq!(waits_ms(&peer), [250, 250, 300, 933, 1_000]);
    }
}
