//! A history of the hybrid logical clock, used to tell the age of a timestamp.
//!
//! Normally, a timestamp shows when it was issued. While the hybrid clock is ahead of real time,
//! however, it merely counts upward, and only this history reveals how old a timestamp is.

use std::collections::VecDeque;

use a3_types::Hlc;

/// The maximum number of clock readings to keep: one day's worth at one reading per second.
const READINGS_MAX: usize = 86_400;

/// Readings of the hybrid clock in chronological order. The caller chooses the unit of time.
#[derive(Clone, Debug, Default)]
pub struct ClockHistory(VecDeque<(u64, Hlc)>);

impl ClockHistory {
    /// Records a reading. Any readings from `at` onward are discarded, in case time went backward.
    pub fn record(&mut self, at: u64, timestamp: Hlc) {
        while self.0.back().is_some_and(|(last, _)| *last >= at) {
            self.0.pop_back();
        }
        if self.0.len() == READINGS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((at, timestamp));
    }

    /// Returns the latest reading taken no later than `at`, or zero if there is none.
    pub fn reading_at(&self, at: u64) -> Hlc {
        let later = self.0.partition_point(|(time, _)| *time <= at);
        later.checked_sub(1).and_then(|last| self.0.get(last)).map_or(Hlc::ZERO, |(_, hlc)| *hlc)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_counts_from_its_time_until_the_next_one() {
        let mut timeline = ClockHistory::default();
        for (at, timestamp) in [(10, 1), (10, 2), (20, 3), (30, 4)] {
            timeline.record(at, Hlc(timestamp));
        }

        let readings = |of: &ClockHistory| [9, 10, 19, 20, 99].map(|at| of.reading_at(at).0);
        assert_eq!(readings(&timeline), [0, 2, 2, 3, 4]);

        timeline.record(15, Hlc(5));
        assert_eq!(readings(&timeline), [0, 2, 5, 5, 5], "the clock was set back");
    }

    #[test]
    fn oldest_reading_is_deleted_at_the_limit() {
        let mut timeline = ClockHistory::default();
        for at in 0..=READINGS_MAX as u64 {
            timeline.record(at, Hlc(at + 1));
        }
        assert_eq!([0, 1].map(|at| timeline.reading_at(at).0), [0, 2]);
    }
}
