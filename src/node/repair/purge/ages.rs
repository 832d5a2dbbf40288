//! Decides which timestamps are old enough to be sealed or purged.
//!
//! A timestamp's age is normally its distance from the cluster's median wall clock. But if a wrong
//! clock once pushed the hybrid clocks a year ahead, new tombstones would not look old for a year.
//! In that case, each purge attempt records the lowest hybrid clock reading among the members.
//! Timestamps up to that reading then age from that moment, as measured by the monotonic clock.
//!
//! These observations are kept in memory only, so after a restart the affected tombstones have to
//! wait for another `GC_GRACE`.

use std::time::Duration;

use a3_protocol::peers::timeline::ClockHistory;
use a3_protocol::repair::purge::{RegisterRetention, seal_age_ms};
use a3_protocol::topology::ring::Ring;
use a3_types::{Hlc, PurgeReply, PurgeStep, SlotSet};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{Purge, STEP_TIMEOUT};

/// Tracks the lowest hybrid clock reading among the members over time. Entries are keyed by the
/// number of milliseconds since `started_at`.
#[derive(Debug)]
pub(super) struct LowestClockHistory {
    started_at: Instant,
    timeline: ClockHistory,
}

impl LowestClockHistory {
    pub(super) fn new() -> Self {
        Self { started_at: Instant::now(), timeline: ClockHistory::default() }
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

impl Purge {
    /// Returns the latest timestamp that is known to be at least `age_ms` old.
    pub(super) fn cutoff_for_age(&self, age_ms: u64) -> Hlc {
        let now_ms = self.parts.clock.median_time().earlier.ms();
        let clock_cutoff = Hlc::from_ms(now_ms.saturating_sub(age_ms));

        let timestamps = self.lowest_clock_history.lock();
        match timestamps.now_ms().checked_sub(age_ms) {
            Some(then_ms) => timestamps.timeline.reading_at(then_ms).max(clock_cutoff),
            None => clock_cutoff,
        }
    }

    /// Returns the cutoff for purging registers. A register is kept as long as the results stored
    /// under idempotency keys, plus the time that a request may spend in flight.
    pub(super) fn register_retention(&self) -> RegisterRetention {
        let retention_ms = self.parts.options.results_kept.as_millis() as u64;
        let in_flight_ms = seal_age_ms(self.grace_ms(), self.parts.clock.skew_max_ms());
        let promised_up_to = self.cutoff_for_age(retention_ms + in_flight_ms);
        RegisterRetention { now: self.parts.clock.median_time().earlier, promised_up_to }
    }

    /// Reads every member's hybrid clock and records the lowest reading, so that
    /// [`Self::cutoff_for_age`] can tell the age of timestamps that lie in the future.
    ///
    /// Does nothing unless this node's hybrid clock is well ahead of the median wall clock.
    pub(super) async fn record_lowest_clock(&self, ring: &Ring) {
        let clock = &self.parts.clock;
        let topology = ring.topology();
        let ahead_ms = clock.last().ms().saturating_sub(clock.median_time().earlier.ms());
        if Duration::from_millis(ahead_ms) <= self.attempt_interval()
            || !topology.members.iter().all(|member| self.parts.health.is_reachable(member.node))
        {
            return;
        }

        // Each purge floor needs a higher timestamp than the previous one, so advance the clock
        // even if no client is writing.
        let Some(mut lowest_clock) = clock.issue_confirmed(Hlc::ZERO).await else { return };

        // Each member advances its hybrid clock to the timestamp in our request, and replies with
        // its new clock reading.
        let requests = topology.members.iter().map(|member| {
            let step = PurgeStep::Survey { slots: SlotSet::NONE };
            self.send_step(member.node, ring.epoch(), step, STEP_TIMEOUT)
        });
        for reply in join_all(requests).await {
            let Ok(PurgeReply::Surveyed { now, .. }) = reply else { return };
            lowest_clock = lowest_clock.min(now);
        }

        let mut timestamps = self.lowest_clock_history.lock();
        let now_ms = timestamps.now_ms();
        timestamps.timeline.record(now_ms, lowest_clock);
    }
}
