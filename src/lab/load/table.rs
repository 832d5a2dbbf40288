//! Formats the workload statistics for the terminal.

use crate::toolkit::dev_control::load_report::{
    CounterOperation, CounterReport, IncrementStrategy, LoadReport,
};
use crate::toolkit::output;

/// Formats the table. With `show_cases`, also shows the most recent example of each anomaly.
pub(in crate::lab) fn render(report: &LoadReport, show_cases: bool) -> String {
    let header = ["WAY", "REFUSED", "STALE READS", "LOST ADDITIONS", "LATENCY"];
    let rows: Vec<Vec<String>> = report.strategies.iter().map(row).collect();
    let state = if report.running { "have been running" } else { "have stopped after running" };
    let mut parts = vec![
        format!("the clients {state} for {} s", report.seconds),
        output::render_rows(&header, &rows),
    ];

    if !report.fault_marks.is_empty() {
        let marks =
            report.fault_marks.iter().map(|mark| format!("{} at {} s", mark.text, mark.second));
        parts.push(format!("faults: {}", marks.collect::<Vec<_>>().join("; ")));
    }
    if show_cases {
        parts.extend(report.strategies.iter().flat_map(describe_recent_anomalies));
    }
    parts.join("\n\n")
}

/// Returns one paragraph for each kind of anomaly that has occurred.
fn describe_recent_anomalies(counter: &CounterReport) -> Vec<String> {
    let cases = [
        ("refusal", &counter.last_failure),
        ("stale read", &counter.last_stale_read),
        ("lost addition", &counter.last_lost_update),
    ];

    let mut paragraphs = Vec::new();
    for (anomaly, operations) in cases {
        if !operations.is_empty() {
            let lines: String = operations.iter().map(describe_operation).collect();
            paragraphs.push(format!("{}, the last {anomaly}:{lines}", name(counter.strategy)));
        }
    }
    paragraphs
}

fn name(strategy: IncrementStrategy) -> &'static str {
    match strategy {
        IncrementStrategy::Conditional => "quorum with a condition",
        _ => strategy.name(),
    }
}

fn row(counter: &CounterReport) -> Vec<String> {
    let by_node =
        counter.failures_by_node.iter().map(|(node, count)| format!("{count} at n{node}"));
    let refused = match by_node.collect::<Vec<_>>().join(", ") {
        by_node if by_node.is_empty() => "0".to_owned(),
        by_node if counter.unknown_outcomes == 0 => by_node,
        by_node => format!("{by_node} ({} unknown)", counter.unknown_outcomes),
    };

    vec![
        name(counter.strategy).to_owned(),
        refused,
        counter.stale_reads.to_string(),
        format!("{} of {}", counter.lost_increments, counter.acknowledged_increments),
        counter.latency_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms")),
    ]
}

fn describe_operation(operation: &CounterOperation) -> String {
    let [begin, end] = [operation.begin_ms, operation.end_ms].map(|ms| ms as f64 / 1000.0);
    format!("\n  {begin:.3} to {end:.3} s  {}", operation.text)
}
