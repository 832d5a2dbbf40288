//! Checks that `docs/metrics.md` matches the metric definitions. To regenerate the file, run
//! `A3_WRITE_DOCS=1 cargo test --lib server::metrics_page`.

use std::fmt::Write as _;
use std::fs;

use a3_ports::metrics::{HISTOGRAM_BUCKETS, Metric, MetricKind};

use super::metrics::all_metrics;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/metrics.md");

const HEAD: &str = "# Metrics

Each node serves its own metrics at `/metrics` in the Prometheus text format.

- Counters end in `_total` and reset when the process restarts.
- Histograms consist of `_bucket`, `_sum` and `_count` series.
- Series with known label values are initialized to 0 at startup.
- Series that describe another node (`peer`, `target`) disappear when it leaves the cluster.

For the dashboards and alerts built on these metrics, see
[Monitoring](operations/monitor.md). This page is generated from the tables in `src/`.

| name | type | unit | labels | meaning |
|---|---|---|---|---|
";

const TAIL: &str = "
On Linux, nodes also export the standard process metrics: `process_cpu_seconds_total`,
`process_resident_memory_bytes`, `process_virtual_memory_bytes`, `process_virtual_memory_max_bytes`,
`process_open_fds`, `process_max_fds`, `process_threads` and `process_start_time_seconds`.
";

fn kind(metric: &Metric) -> &'static str {
    match metric.kind {
        MetricKind::Counter => "counter",
        MetricKind::Gauge => "gauge",
        MetricKind::Histogram => "histogram",
    }
}

/// Derives a metric's unit from the suffix of its name, following Prometheus conventions.
fn unit(metric: &Metric) -> &'static str {
    match metric.name.trim_end_matches("_total").rsplit('_').next() {
        Some("seconds") => "seconds",
        Some("bytes") => "bytes",
        _ => "count",
    }
}

/// Formats a metric's labels. If a label has more than one known value, the values are listed too.
fn labels(metric: &Metric) -> String {
    let descriptions = metric.labels.iter().map(|(label, values)| match values {
        [] | [_] => format!("`{label}`"),
        several => {
            let values: Vec<_> = several.iter().map(|value| format!("`{value}`")).collect();
            format!("`{label}`: {}", values.join(" "))
        }
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

fn page() -> String {
    let mut page = HEAD.to_owned();
    for metric in all_metrics() {
        let name = metric.name;
        let kind = kind(&metric);
        let unit = unit(&metric);
        let labels = labels(&metric);
        let meaning = metric.help.replace('|', "\\|");
        writeln!(page, "| `{name}` | {kind} | {unit} | {labels} | {meaning} |").unwrap();
    }
    page + TAIL
}

#[test]
fn metrics_page_matches_the_tables() {
    let page = page();
    if std::env::var_os("A3_WRITE_DOCS").is_some() {
        fs::write(PATH, &page).unwrap();
    }

    let is_current = fs::read_to_string(PATH).unwrap_or_default() == page;
    assert!(is_current, "run `A3_WRITE_DOCS=1 cargo test --lib server::metrics_page`");
}

#[test]
fn names_follow_the_conventions() {
    for metric in all_metrics() {
        let name = metric.name;
        assert!(name.starts_with("a3_"), "{name}");
        assert!(name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_')), "{name}");
        assert_eq!(name.ends_with("_total"), metric.kind == MetricKind::Counter, "{name}");
        assert!(metric.help.ends_with('.'), "{name}");

        let has_buckets = HISTOGRAM_BUCKETS.iter().any(|(end, _)| name.ends_with(end));
        assert!(metric.kind != MetricKind::Histogram || has_buckets, "{name}");
        assert_eq!(all_metrics().filter(|m| m.name == name).count(), 1, "{name}");
    }
}
