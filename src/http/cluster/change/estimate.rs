//! Estimates the speed of a topology change, measured from the first request for its progress.
//!
//! Each node makes its own estimate. It is only approximate, because slots vary in size and client
//! load can change.

use std::time::Duration;

use a3_node::topology::views::ChangeView;
use a3_types::Epoch;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The transfer rate in slots per second, and the remaining time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ProgressEstimate {
    pub(super) slots_per_second: f64,
    /// `None` if a member is stalled or did not report, or if no slots are left to transfer.
    pub(super) remaining_time: Option<Duration>,
}

/// How far a change had progressed when we first looked at it.
#[derive(Clone, Copy, Debug)]
struct ProgressSample {
    /// Identifies the change by the epoch in which it started.
    epoch: Epoch,
    taken_at: Instant,
    slots_done: u64,
}

#[derive(Debug, Default)]
pub(in crate::http) struct ProgressEstimator(Mutex<Option<ProgressSample>>);

impl ProgressEstimator {
    /// Estimates the transfer rate and the remaining time of a change. Returns `None` until at
    /// least one slot has been transferred since the first sample was taken.
    pub(super) fn estimate(&self, view: &ChangeView, now: Instant) -> Option<ProgressEstimate> {
        let done: u64 = view.members.iter().map(|member| member.done).sum();
        let total: u64 = view.members.iter().map(|member| member.slots).sum();
        let baseline = self.baseline_sample(ProgressSample {
            epoch: view.since,
            taken_at: now,
            slots_done: done,
        });

        let newly_done = done - baseline.slots_done;
        let seconds = now.duration_since(baseline.taken_at).as_secs_f64();
        if newly_done == 0 || seconds <= 0.0 {
            return None;
        }

        let slots_per_second = newly_done as f64 / seconds;
        let all_advance = view.members.iter().all(|m| m.error.is_none() && !m.is_stalled);
        let remaining =
            Duration::try_from_secs_f64(total.saturating_sub(done) as f64 / slots_per_second).ok();
        Some(ProgressEstimate {
            slots_per_second,
            remaining_time: remaining.filter(|remaining| all_advance && !remaining.is_zero()),
        })
    }

    /// Returns the sample that progress is measured against. `current` becomes the new baseline if
    /// a different change has started, or if the number of transferred slots has gone down.
    fn baseline_sample(&self, current: ProgressSample) -> ProgressSample {
        let mut baseline = self.0.lock();
        match *baseline {
            // `slots_done` can decrease, because it omits members that have stopped responding.
            Some(old) if old.epoch == current.epoch && old.slots_done <= current.slots_done => old,
            _ => *baseline.insert(current),
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_node::topology::views::MemberProgress;
    use a3_types::{NodeNum, TopologyChange};

    use super::*;

    fn at(since: u64, done: u64, error: Option<&str>) -> ChangeView {
        let node = NodeNum(4);
        let error = error.map(str::to_owned);
        ChangeView {
            since: Epoch(since),
            epoch: Epoch(since),
            change: TopologyChange::Join { node },
            text: "n4 joins".to_owned(),
            slots: 100,
            members: vec![MemberProgress {
                node,
                slots: 100,
                done,
                keys: 0,
                bytes: 0,
                is_stalled: false,
                error,
            }],
            waiting_for: Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn time_left_follows_from_progress_since_first_call() {
        let estimator = ProgressEstimator::default();
        let start = Instant::now();
        let estimate = |view: ChangeView, seconds| {
            estimator.estimate(&view, start + Duration::from_secs(seconds))
        };

        assert_eq!(estimate(at(2, 10, None), 0), None);
        assert_eq!(estimate(at(2, 10, None), 5), None, "no progress yet");

        let rate = estimate(at(2, 30, None), 10).unwrap();
        assert_eq!(
            (rate.slots_per_second, rate.remaining_time),
            (2.0, Some(Duration::from_secs(35)))
        );
        assert_eq!(estimate(at(2, 30, Some("it is down")), 10).unwrap().remaining_time, None);

        let mut stalled = at(2, 30, None);
        stalled.members[0].is_stalled = true;
        assert_eq!(estimate(stalled, 10).unwrap().remaining_time, None);

        assert_eq!(estimate(at(3, 40, None), 20), None, "another change");
        assert_eq!(estimate(at(3, 20, None), 30), None, "progress went back: a new first sample");
        assert_eq!(
            estimate(at(3, 100, None), 40).unwrap(),
            ProgressEstimate { slots_per_second: 8.0, remaining_time: None },
            "nothing is left"
        );
    }
}
