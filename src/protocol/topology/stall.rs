//! Decides whether a topology change has stopped making progress.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_types::{CatchUpStatus, Epoch, NodeNum};

/// This exceeds the minute after which a dead member is removed without its help.
const STALLED_AFTER: Duration = Duration::from_secs(180);

/// Watches one change. Its times are measured from any fixed instant.
#[derive(Debug)]
pub struct StallDetector {
    /// Identifies the change by the epoch in which it started.
    pub change: Epoch,
    first_seen: Duration,
    last_advance: Duration,
    last_reports: BTreeMap<NodeNum, CatchUpStatus>,
}

impl StallDetector {
    pub fn new(change: Epoch, now: Duration) -> Self {
        Self { change, first_seen: now, last_advance: now, last_reports: BTreeMap::new() }
    }

    /// Only a leaving member must deliver its hints, so those of other members do not count.
    pub fn on_report(
        &mut self,
        node: NodeNum,
        is_leaving: bool,
        new: &CatchUpStatus,
        now: Duration,
    ) {
        let Some(old) = self.last_reports.insert(node, new.clone()) else { return };
        if new.done > old.done || new.keys > old.keys || (is_leaving && new.hints < old.hints) {
            self.last_advance = now;
        }
    }

    pub fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.first_seen)
    }

    pub fn is_stalled(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_advance) >= STALLED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_stalls_after_three_minutes_without_any_kind_of_progress() {
        let at = Duration::from_secs;
        let status = |[done, keys, hints]: [u64; 3]| CatchUpStatus {
            done,
            keys,
            hints,
            ..CatchUpStatus::default()
        };

        for (second_report, is_leaving, has_advanced) in [
            ([5, 5, 5], true, false),
            ([0, 0, 9], true, false),
            ([5, 5, 4], false, false),
            ([5, 5, 4], true, true),
            ([6, 5, 5], false, true),
            ([5, 6, 5], false, true),
        ] {
            let mut detector = StallDetector::new(Epoch(2), at(20));
            detector.on_report(NodeNum(1), is_leaving, &status([5, 5, 5]), at(20));
            detector.on_report(NodeNum(1), is_leaving, &status(second_report), at(99));

            assert!(!detector.is_stalled(at(199)));
            assert_eq!(detector.is_stalled(at(200)), !has_advanced, "{second_report:?}");
            assert_eq!(detector.age(at(200)), at(180));
        }
    }
}
