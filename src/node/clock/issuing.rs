//! Issues timestamps, and keeps their reservation on disk ahead of them.
//!
//! The reservation grows only while timestamps are issued: a node that has issued none for ten
//! seconds writes once in minutes. It reaches 2 s ahead of the wall clock, and at least 1 s ahead
//! of the hybrid clock. The second distance is short, so that repeated restarts do not move a node
//! far ahead of its peers. A clean stop releases the unused part ([`NodeClock::close`]).

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Store, StoreError, log};
use a3_types::Hlc;
use tokio::time::{Instant, sleep_until};

use super::{ClockState, NodeClock};

/// Distance of the reservation ahead of the wall clock, in milliseconds.
pub(super) const RESERVE_MS: u64 = 2_000;
/// Least distance of the reservation ahead of the hybrid clock, in milliseconds.
const RESERVE_BEYOND_MS: u64 = 1_000;
/// While timestamps are issued, the reservation is extended when it can grow by this much, in
/// milliseconds. That is when 1 s is left.
const EXTEND_AT_MS: u64 = 1_000;
/// How long the clock counts as in use after a timestamp. With a write every few seconds, no write
/// then waits for the disk.
const IN_USE_FOR: Duration = Duration::from_secs(10);
/// Interval between the driver's checks.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(500);
/// If a check is late by this much, the process was suspended.
const SUSPENDED: Duration = Duration::from_secs(5);

impl NodeClock {
    /// Issues a timestamp above `above` and above every timestamp issued or seen. Returns `None`,
    /// without a change, if the reservation is used up or `above` is too far ahead.
    ///
    /// The timestamp is not behind the wall clock, so the caller must have checked that clock.
    pub fn issue(&self, above: Hlc) -> Option<Hlc> {
        self.issue_by(above, |_, wall_ms| wall_ms)
    }

    /// As [`Self::issue`]. `least_ms` gets the wall clock, and returns the time to issue at least.
    fn issue_by(&self, above: Hlc, least_ms: impl Fn(&mut ClockState, u64) -> u64) -> Option<Hlc> {
        let wall_ms = self.wall_ms();
        let mut state = self.state.lock();
        if self.is_too_far_ahead(above, &mut state) {
            return None;
        }

        // Tick a copy, so that the clock is unchanged if the timestamp cannot be issued.
        let mut clock = state.hybrid;
        clock.observe(above);
        let timestamp = clock.tick(least_ms(&mut state, wall_ms));
        if state.closed {
            return None;
        }

        // Beyond the reservation, a crash could cause the same timestamp to be issued again.
        if timestamp > state.reserved {
            state.demanded = state.demanded.max(timestamp);
            return None;
        }
        self.advance(&mut state, timestamp, wall_ms);
        state.last_issued = Some(Instant::now());
        Some(timestamp)
    }

    /// Like [`Self::issue`], but waits until the reservation is extended. Returns `None` if the
    /// store fails, this node's clock is wrong ([`Self::skewed_by_ms`]), or `above` is too far
    /// ahead.
    pub async fn issue_reserved(&self, above: Hlc) -> Option<Hlc> {
        self.wait_to_issue(above, || self.issue(above)).await
    }

    /// Like [`Self::issue_reserved`], for a timestamp that need not show the time. The wall clock
    /// counts only if it is confirmed.
    pub async fn issue_confirmed(&self, above: Hlc) -> Option<Hlc> {
        let issue = || self.issue_by(above, |state, _| self.confirmed_wall_ms(state));
        self.wait_to_issue(above, issue).await
    }

    async fn wait_to_issue(&self, above: Hlc, issue: impl Fn() -> Option<Hlc>) -> Option<Hlc> {
        if let Some(timestamp) = issue() {
            return Some(timestamp);
        }
        let failures = self.state.lock().failures;
        loop {
            // Created before the next attempt, so that an extension after that attempt wakes this
            // task.
            let outcome = self.outcome.notified();
            if let Some(timestamp) = issue() {
                return Some(timestamp);
            }
            {
                let mut state = self.state.lock();
                if state.closed || self.is_too_far_ahead(above, &mut state) {
                    return None;
                }
            }
            self.demand.notify_one();
            outcome.await;
            if self.state.lock().failures != failures {
                return None;
            }
        }
    }

    /// Keeps the reservation ahead of the clock while timestamps are issued. Never returns. If the
    /// store fails, it is tried again for the next timestamp.
    pub async fn keep_reserved(self: Arc<Self>, store: Arc<dyn Store>) {
        let mut next_check = Instant::now();
        let mut failing = false;
        let mut rejecting = false;
        let mut compared = false;
        loop {
            tokio::select! {
                biased;
                () = self.demand.notified() => {}
                () = sleep_until(next_check) => {}
            }
            if compared && next_check.elapsed() > SUSPENDED {
                // The known clocks are out of date, and this node's own may be wrong.
                self.compare().await;
            }
            if Instant::now() >= next_check {
                (rejecting, compared) = (self.report_skew(rejecting), self.is_compared());
                // A correction of the clocks may have left the hybrid clock ahead.
                self.advance(&mut self.state.lock(), Hlc::ZERO, self.wall_ms());
                next_check = Instant::now() + CHECK_EVERY;
            }
            let Some(until) = self.extension_due() else { continue };
            if let Some(by_ms) = self.skewed_by_ms() {
                log::debug!(by_ms, "no timestamps are reserved while the clock is wrong");
                self.on_failure();
                continue;
            }
            match store.reserve_clock(until).await {
                Ok(()) => {
                    self.on_reserved(until);
                    failing = false;
                }
                Err(error) => {
                    self.on_failure();
                    log_first_failure(&error, &mut failing);
                }
            }
        }
    }

    /// Updates the skew metric, and logs when this node starts or stops rejecting writes because of
    /// its wall clock. Returns whether it rejects them.
    fn report_skew(&self, rejected: bool) -> bool {
        let off_ms = self.off_by_ms();
        self.skew_seconds.set(off_ms as f64 / 1000.0);
        let rejects = self.is_off(off_ms);
        match (rejected, rejects) {
            (false, true) => {
                log::warn!(
                    off_ms,
                    "this node rejects writes: its wall clock differs too much from those of the other members"
                )
            }
            (true, false) => {
                log::info!(off_ms, "the wall clock is correct again: this node accepts writes")
            }
            _ => {}
        }
        rejects
    }

    /// Returns how far to extend the reservation, if it must be extended now.
    fn extension_due(&self) -> Option<Hlc> {
        let mut state = self.state.lock();
        if state.closed {
            return None;
        }
        let last = state.hybrid.now(0);
        let needed_ms = last.max(state.demanded).ms();
        // The next start begins above the reservation, so an unconfirmed clock must not extend it.
        let wall_ms = self.confirmed_wall_ms(&mut state).max(self.wall_ms().min(needed_ms));
        let target = Hlc::from_ms((needed_ms + RESERVE_BEYOND_MS).max(wall_ms + RESERVE_MS));
        let waited_for = state.demanded > state.reserved;
        let in_use = state.last_issued.is_some_and(|at| at.elapsed() < IN_USE_FOR);
        let running_out = in_use && target.ms() >= state.reserved.ms() + EXTEND_AT_MS;
        // After a crash, the wall clock makes up for a short reservation, unless it is far behind.
        let is_far_ahead = last.ms() > wall_ms.saturating_add(self.skew_max_ms);
        let seen_ahead = last.ms() > state.reserved.ms() + self.skew_max_ms / 2
            || is_far_ahead && last > state.reserved;
        (waited_for || running_out || seen_ahead).then_some(target)
    }

    fn on_reserved(&self, until: Hlc) {
        let mut state = self.state.lock();
        state.reserved = state.reserved.max(until);
        state.demanded = Hlc::ZERO;
        drop(state);
        self.outcome.notify_waiters();
    }

    fn on_failure(&self) {
        let mut state = self.state.lock();
        state.last_issued = None;
        state.demanded = Hlc::ZERO;
        state.failures += 1;
        drop(state);
        self.outcome.notify_waiters();
    }
}

/// Logs the first of several failures in a row. Otherwise every write that waits for a timestamp
/// would repeat it.
fn log_first_failure(error: &StoreError, failing: &mut bool) {
    if !*failing {
        log::warn!(%error, "cannot reserve timestamps on disk: this node coordinates no writes");
    }
    *failing = true;
}
