//! Estimates how fast a topology change progresses, from the first request about it on.
//!
//! Caveats: each node has its own estimate. It is rough, because slots differ in size and the load
//! of clients may change.

use std::time::Duration;

use a3_node::topology::views::ChangeView;
use a3_types::Epoch;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The rate in slots per second, and the time that is left.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ProgressEstimate {
    pub(super) per_second: f64,
    /// `None` if a member does not report its progress, or if nothing is left.
    pub(super) left: Option<Duration>,
}

/// The first known progress of a change.
#[derive(Clone, Copy, Debug)]
struct FirstSample {
    since: Epoch,
    at: Instant,
    done: u64,
}

#[derive(Debug, Default)]
pub(in crate::http) struct ProgressEstimator(Mutex<Option<FirstSample>>);

impl ProgressEstimator {
    /// Returns the estimate for a change, and stores its first progress. `None` until more slots
    /// are done than at first.
    pub(super) fn estimate(&self, view: &ChangeView, now: Instant) -> Option<ProgressEstimate> {
        let sum = |of: fn(&a3_node::topology::views::MemberProgress) -> u64| {
            view.members.iter().map(of).sum::<u64>()
        };
        let (done, total) = (sum(|m| m.done), sum(|m| m.slots));
        let mut first = self.0.lock();
        // If a member stops reporting, its finished slots are missing from the sum. The estimate
        // then starts again.
        let sample = first.filter(|first| first.since == view.since && first.done <= done);
        let sample =
            *first.insert(sample.unwrap_or(FirstSample { since: view.since, at: now, done }));
        drop(first);
        let (newly_done, seconds) =
            (done - sample.done, now.duration_since(sample.at).as_secs_f64());
        if newly_done == 0 || seconds <= 0.0 {
            return None;
        }
        let per_second = newly_done as f64 / seconds;
        let all_replied = view.members.iter().all(|m| m.error.is_none());
        let left = Duration::try_from_secs_f64(total.saturating_sub(done) as f64 / per_second).ok();
        Some(ProgressEstimate {
            per_second,
            left: left.filter(|left| all_replied && !left.is_zero()),
        })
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
            members: vec![MemberProgress { node, slots: 100, done, keys: 0, bytes: 0, error }],
            waiting_for: Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn time_left_follows_from_progress_since_first_call() {
        let (estimator, start) = (ProgressEstimator::default(), Instant::now());
        let estimate = |view: ChangeView, seconds| {
            estimator.estimate(&view, start + Duration::from_secs(seconds))
        };
        assert_eq!(estimate(at(2, 10, None), 0), None);
        assert_eq!(estimate(at(2, 10, None), 5), None, "no progress yet");
        let rate = estimate(at(2, 30, None), 10).unwrap();
        assert_eq!((rate.per_second, rate.left), (2.0, Some(Duration::from_secs(35))));
        assert_eq!(estimate(at(2, 30, Some("it is down")), 10).unwrap().left, None);
        assert_eq!(estimate(at(3, 40, None), 20), None, "another change");
        assert_eq!(estimate(at(3, 20, None), 30), None, "progress went back: a new first sample");
        assert_eq!(
            estimate(at(3, 100, None), 40).unwrap(),
            ProgressEstimate { per_second: 8.0, left: None },
            "nothing is left"
        );
    }
}
