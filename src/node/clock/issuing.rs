//! Issues timestamps, and keeps the on-disk reservation ahead of them.
//!
//! The reservation is extended in advance only while timestamps are being issued. After ten idle
//! seconds, it is updated only every few minutes. The reservation reaches 2 s past the wall clock,
//! and at least 1 s past the hybrid clock. The latter margin is small so that repeated restarts do
//! not push the node's clock far ahead of its peers' clocks. A clean shutdown releases the unused
//! part ([`NodeClock::close`]).

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Store, StoreError};
use a3_types::Hlc;
use tokio::time::{Instant, sleep_until};

use super::{ClockState, NodeClock};

/// How far ahead of the wall clock timestamps are reserved on disk.
pub(super) const WALL_RESERVATION_MARGIN_MS: u64 = 2_000;
/// Timestamps are reserved at least this far ahead of the hybrid clock.
const HLC_RESERVATION_MARGIN_MS: u64 = 1_000;
/// The smallest extension of the reservation that is worth a disk write. As a result, a busy node
/// extends its reservation about once per second.
const RESERVATION_EXTENSION_MS_MIN: u64 = 1_000;
/// The node keeps reserving timestamps in advance for this long after it last issued one. A client
/// that writes every few seconds then never has to wait for a reservation.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the reservation task checks the clocks.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// If the reservation task oversleeps by this long, we assume that the process was suspended.
const SUSPENSION_THRESHOLD: Duration = Duration::from_secs(5);

impl NodeClock {
    /// Issues a timestamp greater than `above` and than every timestamp issued or seen. Returns
    /// `None` and leaves the clock unchanged if the reservation is used up or `above` is too far
    /// ahead.
    ///
    /// The timestamp is never behind the wall clock, so the caller must have validated that clock.
    pub(crate) fn issue(&self, above: Hlc) -> Option<Hlc> {
        self.issue_with(above, |_, wall_ms| wall_ms)
    }

    /// Like [`Self::issue`], but lets the caller choose the timestamp's lower bound, which
    /// `earliest_ms` computes from the wall clock.
    fn issue_with(
        &self,
        above: Hlc,
        earliest_ms: impl Fn(&mut ClockState, u64) -> u64,
    ) -> Option<Hlc> {
        let wall_ms = self.wall_ms();
        let mut state = self.state.lock();
        if self.is_too_far_ahead(above, &mut state) {
            return None;
        }

        // Tick a copy, so that the clock is unchanged if the timestamp cannot be issued.
        let mut clock = state.hybrid_clock;
        clock.observe(above);
        let timestamp = clock.tick(earliest_ms(&mut state, wall_ms));
        if state.is_closed {
            return None;
        }

        // Issue only timestamps that are reserved on disk. Any other timestamp could be issued a
        // second time after a crash.
        if timestamp > state.reserved_up_to {
            state.highest_requested = state.highest_requested.max(timestamp);
            return None;
        }

        self.advance(&mut state, timestamp, wall_ms);
        state.last_issued_at = Some(Instant::now());
        Some(timestamp)
    }

    /// Like [`Self::issue`], but waits until the reservation is extended. Returns `None` if the
    /// store fails, this node's clock is wrong ([`Self::excessive_wall_skew_ms`]), or `above` is
    /// too far ahead.
    pub(crate) async fn issue_reserved(&self, above: Hlc) -> Option<Hlc> {
        self.wait_to_issue(above, || self.issue(above)).await
    }

    /// Like [`Self::issue_reserved`], for a timestamp that does not have to reflect the current
    /// time. The wall clock is ignored unless the other members' clocks confirm it.
    pub(crate) async fn issue_confirmed(&self, above: Hlc) -> Option<Hlc> {
        let issue = || self.issue_with(above, |state, _| self.confirmed_wall_ms(state));
        self.wait_to_issue(above, issue).await
    }

    async fn wait_to_issue(&self, above: Hlc, issue: impl Fn() -> Option<Hlc>) -> Option<Hlc> {
        if let Some(timestamp) = issue() {
            return Some(timestamp);
        }

        let failures = self.state.lock().reservation_failures;
        loop {
            // Subscribe before trying, so that an extension right after the attempt is not missed.
            let extension_finished = self.extension_finished.notified();
            if let Some(timestamp) = issue() {
                return Some(timestamp);
            }
            {
                let mut state = self.state.lock();
                if state.is_closed || self.is_too_far_ahead(above, &mut state) {
                    return None;
                }
            }

            self.extension_needed.notify_one();
            extension_finished.await;
            if self.state.lock().reservation_failures != failures {
                return None;
            }
        }
    }

    /// Keeps the reservation ahead of the clock while timestamps are being issued. Never returns.
    /// After a store failure, it tries again when the next timestamp is requested.
    pub(crate) async fn maintain_reservation(self: Arc<Self>, store: Arc<dyn Store>) {
        let mut next_check = Instant::now();
        let mut is_failing = false;
        let mut is_rejecting = false;
        let mut had_peer_clocks = false;

        loop {
            tokio::select! {
                biased;
                () = self.extension_needed.notified() => {}
                () = sleep_until(next_check) => {}
            }

            if had_peer_clocks && next_check.elapsed() > SUSPENSION_THRESHOLD {
                // Our samples of the peers' clocks are stale, so check our own clock against fresh
                // ones.
                self.wait_for_peer_sample().await;
            }

            if Instant::now() >= next_check {
                is_rejecting = self.report_skew(is_rejecting);
                had_peer_clocks = self.has_peer_sample();
                // If the wall clocks were set back, the hybrid clock is now ahead of them. Record
                // its value, so that `timestamp_at` can look it up later.
                self.advance(&mut self.state.lock(), Hlc::ZERO, self.wall_ms());
                next_check = Instant::now() + CHECK_INTERVAL;
            }

            let Some(limit) = self.next_reservation() else { continue };
            if let Some(by_ms) = self.excessive_wall_skew_ms() {
                tracing::debug!(by_ms, "cannot reserve timestamps while the clock is skewed");
                self.on_reservation_failed();
                continue;
            }

            match store.reserve_clock(limit).await {
                Ok(()) => {
                    self.on_reserved(limit);
                    is_failing = false;
                }
                Err(error) => {
                    self.on_reservation_failed();
                    log_first_failure(&error, &mut is_failing);
                }
            }
        }
    }

    /// Updates the skew metric, and logs when this node starts or stops rejecting writes because of
    /// its wall clock. Returns whether writes are now being rejected.
    fn report_skew(&self, was_rejecting: bool) -> bool {
        let off_ms = self.offset_from_median_ms();
        self.skew_seconds.set(off_ms as f64 / 1000.0);

        let is_rejecting = self.exceeds_skew(off_ms);
        match (was_rejecting, is_rejecting) {
            (false, true) => {
                tracing::warn!(
                    off_ms,
                    "this node is rejecting writes because its wall clock differs too much from \
                     the other members' clocks"
                )
            }
            (true, false) => {
                tracing::info!(off_ms, "the wall clock is correct again; resuming writes")
            }
            _ => {}
        }
        is_rejecting
    }

    /// Returns how far to extend the reservation, if it must be extended now.
    fn next_reservation(&self) -> Option<Hlc> {
        let mut state = self.state.lock();
        if state.is_closed {
            return None;
        }

        let last = state.hybrid_clock.now(0);
        let needed_ms = last.max(state.highest_requested).ms();
        // Use the wall clock only if peers have confirmed it. The hybrid clock resumes from the
        // reservation after a restart, so a wrong time saved here would persist.
        let wall_ms = self.confirmed_wall_ms(&mut state).max(self.wall_ms().min(needed_ms));
        let target = Hlc::from_ms(
            (needed_ms + HLC_RESERVATION_MARGIN_MS).max(wall_ms + WALL_RESERVATION_MARGIN_MS),
        );

        let has_waiters = state.highest_requested > state.reserved_up_to;
        let in_use = state.last_issued_at.is_some_and(|at| at.elapsed() < IDLE_TIMEOUT);
        let is_running_out =
            in_use && target.ms() >= state.reserved_up_to.ms() + RESERVATION_EXTENSION_MS_MIN;

        // The reservation must also keep up with the timestamps received from peers. Otherwise,
        // after a crash, this node could reject those timestamps as too far in the future.
        let is_far_ahead = last.ms() > wall_ms.saturating_add(self.skew_max_ms);
        let trails_peers = last.ms() > state.reserved_up_to.ms() + self.skew_max_ms / 2
            || (is_far_ahead && last > state.reserved_up_to);

        (has_waiters || is_running_out || trails_peers).then_some(target)
    }

    fn on_reserved(&self, limit: Hlc) {
        let mut state = self.state.lock();
        state.reserved_up_to = state.reserved_up_to.max(limit);
        state.highest_requested = Hlc::ZERO;
        drop(state);
        self.extension_finished.notify_waiters();
    }

    fn on_reservation_failed(&self) {
        let mut state = self.state.lock();
        state.last_issued_at = None;
        state.highest_requested = Hlc::ZERO;
        state.reservation_failures += 1;
        drop(state);
        self.extension_finished.notify_waiters();
    }
}

/// Logs only the first in a series of failures, because every waiting write triggers another one.
fn log_first_failure(error: &StoreError, is_failing: &mut bool) {
    if !*is_failing {
        tracing::warn!(%error, "cannot reserve timestamps on disk; unable to coordinate writes");
    }
    *is_failing = true;
}
