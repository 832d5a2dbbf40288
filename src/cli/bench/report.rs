//! Collects and formats the results of a benchmark.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// Longer latencies are recorded as this value.
const LATENCY_US_MAX: u64 = 120_000_000;

/// Counts the requests that completed during the measurement.
#[derive(Debug)]
pub(super) struct BenchTally {
    /// The latencies of successful requests, in microseconds.
    latencies: Histogram<u64>,
    /// Error counts, keyed by HTTP status or by the kind of I/O error.
    error_counts: BTreeMap<String, u64>,
}

impl BenchTally {
    pub(super) fn new() -> Result<Self, hdrhistogram::CreationError> {
        Ok(Self {
            latencies: Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)?,
            error_counts: BTreeMap::new(),
        })
    }

    pub(super) fn record_success(&mut self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.latencies.saturating_record(us.max(1));
    }

    pub(super) fn record_error(&mut self, kind: String) {
        *self.error_counts.entry(kind).or_default() += 1;
    }

    pub(super) fn report(&self, duration: Duration) -> Report {
        let ms = |us: u64| us as f64 / 1000.0;
        let quantile_ms = |quantile: f64| ms(self.latencies.value_at_quantile(quantile));
        let operations = self.latencies.len();

        Report {
            operations,
            seconds: duration.as_secs_f64(),
            operations_per_second: operations as f64 / duration.as_secs_f64().max(f64::EPSILON),
            errors: self.error_counts.clone(),
            latency_ms: Latency {
                mean: self.latencies.mean() / 1000.0,
                p50: quantile_ms(0.5),
                p90: quantile_ms(0.9),
                p99: quantile_ms(0.99),
                p99_9: quantile_ms(0.999),
                max: ms(self.latencies.max()),
            },
        }
    }
}

/// The results of a run. Throughput and latency cover only successful requests.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Report {
    pub(super) operations: u64,
    pub(super) seconds: f64,
    pub(super) operations_per_second: f64,
    pub(super) errors: BTreeMap<String, u64>,
    pub(super) latency_ms: Latency,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Latency {
    pub(super) mean: f64,
    pub(super) p50: f64,
    pub(super) p90: f64,
    pub(super) p99: f64,
    pub(super) p99_9: f64,
    pub(super) max: f64,
}

impl Report {
    /// Formats the results for the terminal.
    pub(super) fn render(&self) -> String {
        let Latency { mean, p50, p90, p99, p99_9, max } = self.latency_ms;
        let errors: Vec<_> =
            self.errors.iter().map(|(kind, count)| format!("{kind}: {count}")).collect();
        let errors = if errors.is_empty() { "none".to_owned() } else { errors.join(", ") };

        format!(
            "{:.0} operations/s ({} in {:.1} s)\n\
             latency ms: mean {mean:.3}, p50 {p50:.3}, p90 {p90:.3}, p99 {p99:.3}, \
             p99.9 {p99_9:.3}, max {max:.3}\n\
             errors: {errors}",
            self.operations_per_second, self.operations, self.seconds
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_separates_successes_from_errors() {
        let mut tally = BenchTally::new().unwrap();
        for ms in 1..=100 {
            tally.record_success(Duration::from_millis(ms));
        }
        tally.record_error("503".into());
        tally.record_error("503".into());

        let report = tally.report(Duration::from_secs(2));
        assert_eq!((report.operations, report.errors["503"]), (100, 2));
        assert!((report.operations_per_second - 50.0).abs() < 0.01);
        assert!((report.latency_ms.p50 - 50.0).abs() < 0.1);
        assert!((report.latency_ms.max - 100.0).abs() < 0.1);
        assert!(report.render().contains("errors: 503: 2"));
    }
}
