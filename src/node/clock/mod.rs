//! The node's two clocks: the hybrid logical clock orders writes, and the median clock decides when
//! values expire.
//!
//! A timestamp identifies a write, so it must stay unique across crashes. Saving each one would
//! cost a disk write, so the node saves a *reservation* instead. For example, at 12:00:00 it
//! reserves all timestamps up to 12:00:02 and issues them from memory. After a crash it continues
//! above 12:00:02, whatever its wall clock shows.
//!
//! After starting or resuming, a node issues no timestamps until it has learned another member's
//! clock. Timestamps that are ahead no longer indicate a date, so the node remembers what its
//! hybrid clock showed in each second, and translates the dates in conditions with this history.
//!
//! These alternatives were rejected:
//!
//! - Expiring by the median of the *known* clocks. With two of five members down, two wrong clocks
//!   would release a lock early.
//! - Letting each replica veto an expiry by its own clock. A condition could build on an expiry
//!   without a tombstone, and with two copies, one slow clock would leave a value half expired.
//! - Counting a `ttl` from the hybrid or the fastest clock. A clock that is a year ahead would
//!   create a lock that lasts a year.
//! - Letting an unconfirmed node continue from its last timestamp. After a long downtime, an older
//!   write could supersede an acknowledged one. If it rejected all writes instead, the last
//!   surviving node could not accept any at `one`.
//! - Running one cluster clock on monotonic time. It would tolerate a majority of wrong clocks, but
//!   needs more rules and persistent state.
//!
//! Invariants:
//! - **No timestamp is ever issued twice**, even if the node crashes or its wall clock is set back.
//!   Timestamps are issued only up to the reservation on disk, and a restarted node continues above
//!   the reservation that it finds there.
//! - A new timestamp is greater than every timestamp that this clock has issued or accepted.
//! - The median of the members' clocks decides when a TTL starts and whether it has expired
//!   ([`NodeClock::median_time`]). The hybrid clock is not used for this, because it may be ahead.
//! - The hybrid clock catches up with another member's hybrid clock, no matter how far ahead,
//!   provided that the member's wall clock is correct. This lets replicas accept writes from a node
//!   whose wall clock was fast and has since been corrected. Any other timestamp more than
//!   `CLOCK_SKEW_MAX` ahead is ignored, so a wrong clock cannot drag this one forward.
//! - The wall clock is *confirmed* if more than half of the members' clocks are at most
//!   `CLOCK_SKEW_MAX` behind it. An unconfirmed wall clock advances neither the hybrid time in
//!   message headers nor the reservation, unless `kv::coordinator::clock_check` admits a write.
//! - While the wall clock is too far from the median of the known clocks, no timestamp is issued or
//!   reserved.
//! - After a crash, the node still accepts every timestamp that it has stored. To ensure this, the
//!   reservation trails other nodes' timestamps by at most half of `CLOCK_SKEW_MAX`.
//!
//! Caveat: if the wall clock is set back, [`NodeClock::now`] goes back to the last timestamp issued
//! or seen.

mod issuing;

use std::sync::Arc;
use std::time::Duration;

use a3_ports::Clock;
use a3_ports::metrics::{self, Gauge};
use a3_protocol::peers::median_clock::{Median, MedianClock, MedianTime, WALL_MS_CEILING};
use a3_protocol::peers::timeline::ClockHistory;
use a3_protocol::replica::excessive_skew_ms;
use a3_types::{Epoch, Hlc, HybridClock, NodeNum};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::shared::routing::Routing;

/// How long a node waits for a sample of another member's clock before it trusts its own clock.
pub(crate) const PEER_CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check whether another member's clock has been sampled.
const SAMPLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

metrics::table! {
    CLOCK_SKEW: Gauge = "a3_clock_skew_seconds",
        "Offset of this node's wall clock from the cluster's median clock, in seconds; positive if \
         this node is ahead. The median is based on readings from the last 30 s.";
}

/// The clocks of a node, shared by all its drivers.
pub struct NodeClock {
    wall_clock: Arc<dyn Clock>,
    /// Provides the current members, whose clocks make up the median.
    routing: Arc<Routing>,
    skew_max_ms: u64,
    started_at: Instant,
    state: Mutex<ClockState>,
    skew_seconds: Gauge,
    /// Wakes the reservation task when a caller is waiting for a timestamp.
    extension_needed: Notify,
    /// Wakes the callers that are waiting for a timestamp after each attempt to extend the
    /// reservation. `tokio::sync::watch` would wake them in random order, which would make
    /// simulations nondeterministic.
    extension_finished: Notify,
}

struct ClockState {
    hybrid_clock: HybridClock,
    median_clock: MedianClock,
    /// A history of the hybrid clock, with one reading per second. Readings are recorded only while
    /// the hybrid clock is ahead of the median clock.
    timeline: ClockHistory,
    /// The epoch of the topology whose member list `median_clock` is using.
    epoch: Epoch,
    /// The highest timestamp that is reserved on disk, and therefore safe to issue.
    reserved_up_to: Hlc,
    /// When the last timestamp was issued. `None` if there was none, or if the store has failed
    /// since.
    last_issued_at: Option<Instant>,
    /// The greatest timestamp that could not be issued because it exceeded the reservation.
    highest_requested: Hlc,
    /// Number of failed attempts to extend the reservation.
    reservation_failures: u64,
    /// Whether the clock has stopped issuing timestamps.
    is_closed: bool,
}

/// A snapshot of the node's clocks.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    /// The cluster's time, according to the median of the members' clocks.
    pub middle: MedianTime,
    /// The hybrid clock, or the median of the known wall clocks if that is later. It is the
    /// baseline for deciding whether another node's timestamp is too far ahead.
    pub latest: Hlc,
}

/// How the wall clock compares with the clocks of the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WallClock {
    Confirmed,
    /// Too few members' clocks agree with the wall clock.
    Unconfirmed,
    /// The wall clock is too far from the median. A positive offset means that it is ahead.
    Skewed {
        by_ms: i64,
    },
}

impl NodeClock {
    /// Creates the clocks of a node. `reserved` is the reservation in the store: timestamps up to
    /// it may have been issued before the restart. No timestamp is issued before
    /// [`Self::maintain_reservation`] runs.
    pub(crate) fn with_routing(
        routing: Arc<Routing>,
        wall_clock: Arc<dyn Clock>,
        skew_max: Duration,
        reserved: Hlc,
    ) -> Arc<Self> {
        Arc::new(Self {
            wall_clock,
            routing,
            skew_max_ms: u64::try_from(skew_max.as_millis()).unwrap_or(u64::MAX),
            started_at: Instant::now(),
            state: Mutex::new(ClockState {
                hybrid_clock: HybridClock::starting_above(reserved),
                median_clock: MedianClock::default(),
                timeline: ClockHistory::default(),
                epoch: Epoch::default(),
                reserved_up_to: reserved,
                last_issued_at: None,
                highest_requested: Hlc::ZERO,
                reservation_failures: 0,
                is_closed: false,
            }),
            skew_seconds: metrics::gauge(CLOCK_SKEW, &[]),
            extension_needed: Notify::new(),
            extension_finished: Notify::new(),
        })
    }

    /// Creates a clock for a single-node cluster, for tests that do not care about skew.
    #[cfg(test)]
    pub fn new(wall: Arc<dyn Clock>, skew_max: Duration, reserved: Hlc) -> Arc<Self> {
        let clock = Self::with_routing(Arc::default(), wall, skew_max, reserved);
        clock.state.lock().median_clock.set_members([NodeNum(1)].into(), 0);
        clock
    }

    /// Returns the wall clock, in milliseconds since the Unix epoch.
    pub fn wall_ms(&self) -> u64 {
        self.wall_clock.wall_ms()
    }

    pub fn skew_max_ms(&self) -> u64 {
        self.skew_max_ms
    }

    /// Returns the hybrid time without issuing a timestamp. The wall clock is taken into account
    /// only if it is confirmed.
    pub fn now(&self) -> Hlc {
        let mut state = self.state.lock();
        let wall_ms = self.confirmed_wall_ms(&mut state);
        state.hybrid_clock.now(wall_ms)
    }

    /// Returns the greatest timestamp that was issued or seen.
    pub fn last(&self) -> Hlc {
        self.state.lock().hybrid_clock.now(0)
    }

    /// Returns the wall clock's time if a majority of the members' clocks confirm it, and zero
    /// otherwise.
    fn confirmed_wall_ms(&self, state: &mut ClockState) -> u64 {
        let wall_ms = self.wall_ms();
        if self.majority_confirms(state, wall_ms, self.monotonic_ms()) { wall_ms } else { 0 }
    }

    fn majority_confirms(&self, state: &mut ClockState, wall_ms: u64, now_ms: u64) -> bool {
        self.member_clocks(state)
            .majority_has_reached(wall_ms.saturating_sub(self.skew_max_ms), now_ms)
    }

    /// Returns a conservative current time: the earlier of the wall clock and the median clock.
    pub(crate) fn conservative_now_ms(&self) -> u64 {
        let wall_ms = self.wall_ms();
        let now_ms = self.monotonic_ms();
        self.member_clocks(&mut self.state.lock()).time(wall_ms, now_ms).later.ms().min(wall_ms)
    }

    /// Returns the hybrid time at the end of the given Unix second. The result is only a lower
    /// bound if, at that time, the node was not running or its hybrid clock was not ahead of the
    /// cluster's time.
    pub fn timestamp_at(&self, second: u64) -> Hlc {
        let mut state = self.state.lock();
        self.advance(&mut state, Hlc::ZERO, self.wall_ms());
        state.timeline.reading_at(second)
    }

    /// Advances the hybrid clock to at least `to`. If that leaves it ahead of the median clock, its
    /// value is recorded for `timestamp_at`.
    fn advance(&self, state: &mut ClockState, to: Hlc, wall_ms: u64) {
        state.hybrid_clock.observe(to);

        let now_ms = self.monotonic_ms();
        let median_time = self.member_clocks(state).time(wall_ms, now_ms);
        let last = state.hybrid_clock.now(0);
        let second = median_time.later.ms() / 1000;
        // With too few clock samples, `second` could be arbitrarily wrong.
        if last.ms() / 1000 > second && self.majority_confirms(state, wall_ms, now_ms) {
            state.timeline.record(second, last);
        }
    }

    pub fn read(&self) -> ClockReading {
        self.read_locked(&mut self.state.lock())
    }

    /// Returns the bounds on the cluster's time, which determine when TTLs start and expire.
    pub(crate) fn median_time(&self) -> MedianTime {
        self.read().middle
    }

    fn read_locked(&self, state: &mut ClockState) -> ClockReading {
        let wall_ms = self.wall_ms();
        let now_ms = self.monotonic_ms();
        let member_clocks = self.member_clocks(state);
        let middle = member_clocks.time(wall_ms, now_ms);
        let median = member_clocks.median(wall_ms, now_ms);
        ClockReading { middle, latest: state.hybrid_clock.now(median.later().ms()) }
    }

    fn median(&self, state: &mut ClockState, wall_ms: u64) -> Median {
        self.member_clocks(state).median(wall_ms, self.monotonic_ms())
    }

    /// Returns the clocks of the members of the current topology.
    fn member_clocks<'a>(&self, state: &'a mut ClockState) -> &'a mut MedianClock {
        if self.routing.epoch() != state.epoch
            && let Some(topology) = self.routing.topology()
        {
            state.epoch = topology.epoch;

            // In a slot that has lost its data, conditional writes restart from version
            // `loss.base`. Advance the clock past that version, so that later unconditional writes
            // still get higher versions.
            for loss in &topology.data_losses {
                state.hybrid_clock.observe(loss.base.hlc);
            }

            let members = topology.members.iter().map(|member| member.node).collect();
            state.median_clock.set_members(members, self.monotonic_ms());
        }
        &mut state.median_clock
    }

    /// Whether another node's timestamp is too far ahead to be accepted.
    fn is_too_far_ahead(&self, timestamp: Hlc, state: &mut ClockState) -> bool {
        // Most timestamps are not ahead at all, so avoid computing the median for them.
        timestamp > state.hybrid_clock.now(0)
            && excessive_skew_ms(timestamp, self.read_locked(state).latest.ms(), self.skew_max_ms)
                .is_some()
    }

    /// Returns how many milliseconds a timestamp is ahead, if it is too far ahead to issue one
    /// above it.
    pub(crate) fn excessive_lead_ms(&self, timestamp: Hlc) -> Option<u64> {
        excessive_skew_ms(timestamp, self.read().latest.ms(), self.skew_max_ms)
    }

    /// Advances the hybrid clock to another node's timestamp, unless it is too far ahead.
    pub fn observe(&self, seen: Hlc) {
        let mut state = self.state.lock();
        if seen > state.hybrid_clock.now(0) && !self.is_too_far_ahead(seen, &mut state) {
            self.advance(&mut state, seen, self.wall_ms());
        }
    }

    /// Catches up with a peer's hybrid clock, provided that the peer's wall clock is correct.
    pub(crate) fn follow_peer_clock(&self, hlc: Hlc, wall_ms: u64) {
        let mut state = self.state.lock();
        if hlc <= state.hybrid_clock.now(0) || hlc.ms() > WALL_MS_CEILING {
            return;
        }

        let own_ms = self.wall_ms();
        let peer_offset_ms = self.median(&mut state, own_ms).skew_ms(wall_ms);
        if !self.exceeds_skew(peer_offset_ms) {
            self.advance(&mut state, hlc, own_ms);
        }
    }

    fn exceeds_skew(&self, by_ms: i64) -> bool {
        by_ms.unsigned_abs() > self.skew_max_ms
    }

    /// Stops issuing timestamps for a clean shutdown. Returns the greatest one issued or seen.
    pub fn close(&self) -> Hlc {
        let mut state = self.state.lock();
        state.is_closed = true;
        let last = state.hybrid_clock.now(0);
        drop(state);
        self.extension_finished.notify_waiters();
        last
    }

    /// Records a sample of another node's wall clock from one of its replies. This is cheap,
    /// because most samples change nothing.
    pub(crate) fn observe_wall(&self, node: NodeNum, wall_ms: u64, round_trip: Duration) {
        let round_trip_ms = u64::try_from(round_trip.as_millis()).unwrap_or(u64::MAX);
        let mut state = self.state.lock();
        self.member_clocks(&mut state).record_sample(
            node,
            wall_ms,
            round_trip_ms,
            self.monotonic_ms(),
        );
    }

    /// Returns the wall clock's offset from the median (positive if ahead), or `None` if the offset
    /// is small enough for this node to accept writes.
    pub(crate) fn excessive_wall_skew_ms(&self) -> Option<i64> {
        let by_ms = self.offset_from_median_ms();
        self.exceeds_skew(by_ms).then_some(by_ms)
    }

    /// Compares the wall clock with the clocks of the other members.
    pub(crate) fn check_wall_clock(&self) -> WallClock {
        let wall_ms = self.wall_ms();
        let now_ms = self.monotonic_ms();
        let mut state = self.state.lock();

        let by_ms = self.member_clocks(&mut state).median(wall_ms, now_ms).skew_ms(wall_ms);
        if self.exceeds_skew(by_ms) {
            WallClock::Skewed { by_ms }
        } else if self.majority_confirms(&mut state, wall_ms, now_ms) {
            WallClock::Confirmed
        } else {
            WallClock::Unconfirmed
        }
    }

    /// Returns how far our wall clock is ahead of `node`'s, or `None` without a sample.
    pub(crate) fn offset_from_node_ms(&self, node: NodeNum) -> Option<i64> {
        let wall_ms = self.wall_ms();
        let now_ms = self.monotonic_ms();
        self.member_clocks(&mut self.state.lock()).skew_from_node_ms(node, wall_ms, now_ms)
    }

    /// Returns how far the wall clock is certainly ahead of a majority of the members' clocks.
    pub(crate) fn lead_ms(&self) -> u64 {
        let wall_ms = self.wall_ms();
        self.member_clocks(&mut self.state.lock()).lead_ms(wall_ms, self.monotonic_ms())
    }

    fn offset_from_median_ms(&self) -> i64 {
        let wall_ms = self.wall_ms();
        self.median(&mut self.state.lock(), wall_ms).skew_ms(wall_ms)
    }

    /// Whether the other members' clocks show that this node's wall clock is wrong. If only two
    /// clocks are known and they disagree, neither counts as wrong.
    pub(crate) fn is_wall_clock_wrong(&self) -> bool {
        let wall_ms = self.wall_ms();
        self.exceeds_skew(self.median(&mut self.state.lock(), wall_ms).min_skew_ms(wall_ms))
    }

    /// Whether another member's clock was sampled in the last 30 s, or there is no other member.
    /// Without a sample, this node cannot know whether its own clock is right.
    pub(crate) fn has_peer_sample(&self) -> bool {
        self.member_clocks(&mut self.state.lock()).can_measure_skew(self.monotonic_ms())
    }

    /// Returns how many milliseconds the hybrid clock is ahead of the median, if this exceeds
    /// `CLOCK_SKEW_MAX`.
    pub(crate) fn excessive_hlc_lead_ms(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let median = self.median(&mut state, self.wall_ms());
        excessive_skew_ms(state.hybrid_clock.now(0), median.later().ms(), self.skew_max_ms)
    }

    /// Returns the members whose clocks need to be sampled. The list is usually empty, and may
    /// include this node.
    pub(crate) fn unsampled_members(&self) -> Vec<NodeNum> {
        self.member_clocks(&mut self.state.lock()).members_to_poll(self.monotonic_ms())
    }

    /// Waits for a sample of another member's clock, and gives up after two seconds.
    pub(crate) async fn wait_for_peer_sample(&self) {
        let deadline = Instant::now() + PEER_CLOCK_TIMEOUT;
        while !self.has_peer_sample() && Instant::now() < deadline {
            sleep(SAMPLE_POLL_INTERVAL).await;
        }
    }

    fn monotonic_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
mod tests;
