//! Estimates the p99 latency of recent operations from a histogram.
//!
//! Each power of two is divided into eight buckets, so the estimate is at most 12.5% too high. The
//! caller maintains [`BUCKET_COUNT`] cumulative counters. [`LatencyWindow`] keeps snapshots of
//! them, and subtracts the oldest snapshot to obtain the recent operations.

use std::collections::VecDeque;

/// Number of buckets. They cover up to 2^28 microseconds, about four and a half minutes. Longer
/// operations count in the last bucket.
pub const BUCKET_COUNT: usize = 208;
const BUCKETS_PER_DOUBLING: usize = 8;

/// Returns the bucket of an operation that took this many microseconds.
pub fn bucket_index(us: u64) -> usize {
    if us < BUCKETS_PER_DOUBLING as u64 {
        return us as usize;
    }

    let exponent = us.ilog2() as usize;
    let sub_bucket = (us >> (exponent - 3)) as usize & (BUCKETS_PER_DOUBLING - 1);
    ((exponent - 2) * BUCKETS_PER_DOUBLING + sub_bucket).min(BUCKET_COUNT - 1)
}

/// Returns the longest duration in a bucket, in microseconds.
fn upper_bound_us(bucket: usize) -> u64 {
    let next = bucket + 1;
    let first_of_next = if next < BUCKETS_PER_DOUBLING {
        next as u64
    } else {
        ((BUCKETS_PER_DOUBLING + next % BUCKETS_PER_DOUBLING) as u64)
            << (next / BUCKETS_PER_DOUBLING - 1)
    };
    first_of_next - 1
}

/// Returns the p99 latency in microseconds, or `None` if there were no operations. The result is a
/// bucket's upper bound, so it may be up to 12.5% too high.
fn p99_us(counts: impl Iterator<Item = u64> + Clone) -> Option<u64> {
    let total: u64 = counts.clone().sum();
    if total == 0 {
        return None;
    }

    // Walk down from the slowest bucket until the slowest 1% of operations are accounted for.
    let mut remaining = total.div_ceil(100);
    let counts: Vec<u64> = counts.collect();
    for (bucket, count) in counts.iter().enumerate().rev() {
        if *count >= remaining {
            return Some(upper_bound_us(bucket));
        }
        remaining -= count;
    }
    None
}

/// A sliding window over the last few snapshots of the histogram.
#[derive(Clone, Debug, Default)]
pub struct LatencyWindow {
    snapshots: VecDeque<Vec<u64>>,
}

impl LatencyWindow {
    /// Number of updates that the window covers.
    pub(crate) const SNAPSHOTS_MAX: usize = 10;

    /// Adds the current counts. Returns the p99 over the last `SNAPSHOTS_MAX` updates.
    pub fn update(&mut self, counts: Vec<u64>) -> Option<u64> {
        let now = counts.iter().copied();
        let p99 = match self.snapshots.front() {
            Some(then) => p99_us(now.zip(then).map(|(now, then)| now.saturating_sub(*then))),
            None => p99_us(now),
        };

        self.snapshots.push_back(counts);
        if self.snapshots.len() > Self::SNAPSHOTS_MAX {
            self.snapshots.pop_front();
        }
        p99
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous_and_narrow() {
        let mut last = 0;
        for us in 0..100_000u64 {
            let index = bucket_index(us);
            assert!(index == last || index == last + 1, "{us} falls into {index} after {last}");
            assert!(us <= upper_bound_us(index), "{us}: {index} ends at {}", upper_bound_us(index));
            assert!(
                upper_bound_us(index) <= us + us / 8,
                "{us}: {index} ends at {}",
                upper_bound_us(index)
            );
            last = index;
        }

        assert_eq!(
            (bucket_index(u64::MAX), bucket_index(1 << 28)),
            (BUCKET_COUNT - 1, BUCKET_COUNT - 1)
        );
        assert_eq!(upper_bound_us(BUCKET_COUNT - 1), (1 << 28) - 1);
    }

    #[test]
    fn p99_ignores_fewer_than_one_in_a_hundred() {
        let mut counts = vec![0; BUCKET_COUNT];
        assert_eq!(p99_us(counts.iter().copied()), None);

        counts[bucket_index(1_000)] = 99;
        counts[bucket_index(50_000)] = 1;
        assert!(
            p99_us(counts.iter().copied()).is_some_and(|us| (50_000..=57_000).contains(&us)),
            "the slowest reply counts"
        );

        counts[bucket_index(1_000)] = 200;
        assert!(p99_us(counts.iter().copied()).is_some_and(|us| (1_000..=1_125).contains(&us)));
    }

    #[test]
    fn old_latencies_leave_the_window() {
        let mut window = LatencyWindow::default();
        let mut counts = vec![0; BUCKET_COUNT];
        counts[bucket_index(9_000)] = 5;
        assert!(window.update(counts.clone()).is_some_and(|us| us >= 9_000));

        counts[bucket_index(100)] = 5;
        let p99s: Vec<_> =
            (0..LatencyWindow::SNAPSHOTS_MAX).map(|_| window.update(counts.clone())).collect();
        assert!(p99s.iter().all(|us| us.is_some_and(|us| us < 1_000)), "{p99s:?}");
        assert_eq!(window.update(counts), None, "there were no recent replies");
    }
}
