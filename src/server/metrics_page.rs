//! Renders `docs/metrics.md` from the tables and checks that the file matches. `A3_WRITE_DOCS=1
//! cargo test --lib server::metrics_page` writes the file.

use std::fmt::Write as _;
use std::fs;

use a3_ports::metrics::{BUCKETS, Metric, MetricKind};

use super::metrics::all;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/metrics.md");

const HEAD: &str = "# Metrics

Each node serves its own metrics at `/metrics`, in the text format of Prometheus.

- A counter ends in `_total` and starts at 0 with the process.
- A histogram has the series `_bucket`, `_sum` and `_count`.
- Series with known label values exist from the start, with the value 0.
- The series of another node (`peer`, `target`) end when that node is no member any more.

`grafana/dashboards/` has dashboards, and `grafana/rules/` has alerts. Each alert has a
[runbook](runbooks/). This page is generated from the tables in `src/`.

| name | type | unit | labels | meaning |
|---|---|---|---|---|
";

const TAIL: &str = "
On Linux, there are also the usual metrics of the process: `process_cpu_seconds_total`,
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

/// Returns the unit, which Prometheus' naming rules put into the metric's name.
fn unit(metric: &Metric) -> &'static str {
    match metric.name.trim_end_matches("_total").rsplit('_').next() {
        Some("seconds") => "seconds",
        Some("bytes") => "bytes",
        _ => "count",
    }
}

/// Lists the labels, such as `operation` (`get`, `put`). Values are listed only if there are
/// several and they are known.
fn labels(metric: &Metric) -> String {
    let described = metric.labels.iter().map(|(label, values)| match values {
        [] | [_] => format!("`{label}`"),
        several => {
            format!(
                "`{label}`: {}",
                several.iter().map(|v| format!("`{v}`")).collect::<Vec<_>>().join(" ")
            )
        }
    });
    described.collect::<Vec<_>>().join(", ")
}

fn page() -> String {
    let mut page = HEAD.to_owned();
    for metric in all() {
        let (name, kind, unit, labels) =
            (metric.name, kind(&metric), unit(&metric), labels(&metric));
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
    let current = fs::read_to_string(PATH).unwrap_or_default() == page;
    assert!(current, "run `A3_WRITE_DOCS=1 cargo test --lib server::metrics_page`");
}

#[test]
fn names_follow_the_conventions() {
    for metric in all() {
        let name = metric.name;
        assert!(
            name.starts_with("a3_")
                && name.bytes().all(|b| b"abcdefghijklmnopqrstuvwxyz0123456789_".contains(&b))
        );
        assert_eq!(name.ends_with("_total"), metric.kind == MetricKind::Counter, "{name}");
        assert!(metric.help.ends_with('.'), "{name}");
        let has_buckets = BUCKETS.iter().any(|(end, _)| name.ends_with(end));
        assert!(metric.kind != MetricKind::Histogram || has_buckets, "{name}");
        assert_eq!(all().filter(|m| m.name == name).count(), 1, "{name}");
    }
}
