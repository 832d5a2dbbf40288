//! The ages of timestamps: which of them are old enough to be sealed or purged.
//!
//! A timestamp is as old as the median clock says. While the hybrid clock is ahead of the time, no
//! timestamp would get old that way. So each attempt then records a timestamp that every member has
//! passed, and the age of that timestamp counts from this moment.
//!
//! Caveat: the record is in memory. After a restart, such tombstones wait for another `GC_GRACE`.

use std::time::Duration;

use a3_protocol::peers::timeline::Timeline;
use a3_protocol::repair::purge::{RegisterAge, seal_age_ms};
use a3_protocol::topology::ring::Ring;
use a3_types::{Features, Hlc, PurgeReply, PurgeStep, SlotSet};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{ASK_DEADLINE, Purge};

/// The timestamps that every member has passed, by the milliseconds since `began`.
#[derive(Debug)]
pub(super) struct PassedTimestamps {
    began: Instant,
    timeline: Timeline,
}

impl PassedTimestamps {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), timeline: Timeline::default() }
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}

impl Purge {
    /// Returns the limit up to which timestamps have at least this age.
    pub(super) fn older_than(&self, age_ms: u64) -> Hlc {
        let by_time =
            Hlc::from_ms(self.parts.clock.median_time().earlier.ms().saturating_sub(age_ms));
        let passed = self.passed.lock();
        let then = passed.now_ms().checked_sub(age_ms);
        then.map_or(by_time, |then| passed.timeline.reading_at(then).max(by_time))
    }

    /// A register stays for as long as a result, and for the time that a request may be in flight.
    pub(super) fn register_age(&self) -> RegisterAge {
        let kept_ms = self.parts.options.results_kept.as_millis() as u64;
        let in_flight_ms = seal_age_ms(self.grace_ms(), self.parts.clock.skew_max_ms());
        let promised_up_to = self.older_than(kept_ms + in_flight_ms);
        RegisterAge { now: self.parts.clock.median_time().earlier, promised_up_to }
    }

    /// Records a timestamp that every member has passed, if the hybrid clock is ahead.
    pub(super) async fn record_passed(&self, ring: &Ring) {
        let (clock, topology) = (&self.parts.clock, ring.topology());
        let ahead_ms = clock.last().ms().saturating_sub(clock.median_time().earlier.ms());
        if Duration::from_millis(ahead_ms) <= self.look_every()
            || topology.features < Features::PURGE_WHILE_AHEAD
            || !topology.members.iter().all(|member| self.parts.health.is_reachable(member.node))
        {
            return;
        }
        // Each floor needs a greater timestamp, also if no client writes.
        let Some(mut least) = clock.issue_confirmed(Hlc::ZERO).await else { return };
        // A member follows the clock in the header of the request, and replies with its own.
        let requests = topology.members.iter().map(|member| {
            let step = PurgeStep::Survey { slots: SlotSet::NONE };
            self.ask(member.node, ring.epoch(), step, ASK_DEADLINE)
        });
        for reply in join_all(requests).await {
            let Ok(PurgeReply::Surveyed { now, .. }) = reply else { return };
            least = least.min(now);
        }
        let mut passed = self.passed.lock();
        let now_ms = passed.now_ms();
        passed.timeline.record(now_ms, least);
    }
}
