//! Counts crashes. A node that comes back within seconds never looks down for long enough to raise
//! an alert, and counting all restarts would mistake a few rolling restarts for crashes.

use serde::{Deserialize, Serialize};

const FREQUENT_CRASHES: usize = 3;
const WINDOW_MS: u64 = 3600 * 1000;

/// When the node started after its latest crashes, in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct RecentCrashes(Vec<u64>);

impl RecentCrashes {
    /// A clean shutdown shows that an operator has stepped in, so it restarts the count.
    pub(super) fn on_start(&mut self, has_crashed: bool, now_ms: u64) {
        if !has_crashed {
            return self.0.clear();
        }

        self.0.insert(0, now_ms);
        self.0.retain(|at_ms| at_ms.abs_diff(now_ms) <= WINDOW_MS);
        self.0.truncate(FREQUENT_CRASHES);
    }

    pub(super) fn are_frequent(&self) -> bool {
        self.0.len() >= FREQUENT_CRASHES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_crashes_in_a_row_within_an_hour_are_frequent() {
        let are_frequent = |starts: &[(bool, u64)]| {
            let mut crashes = RecentCrashes::default();
            for (has_crashed, minute) in starts {
                crashes.on_start(*has_crashed, minute * 60_000);
            }
            crashes.are_frequent()
        };

        assert!(are_frequent(&[(true, 0), (true, 30), (true, 60)]));
        assert!(are_frequent(&[(true, 0), (true, 70), (true, 71), (true, 72), (true, 73)]));
        assert!(!are_frequent(&[(true, 0), (true, 30), (true, 61)]));
        assert!(!are_frequent(&[(true, 0), (true, 1), (false, 2), (true, 3), (true, 4)]));
    }
}
