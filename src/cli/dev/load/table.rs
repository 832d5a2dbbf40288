//! The figures of the load for people.

use crate::cli::dev_control::load_report::{
    CounterReport, CountingOperation, CountingWay, LoadReport,
};
use crate::cli::output;

/// Formats the table, and with `has_cases` the last case behind each number.
pub(in crate::cli::dev) fn render(report: &LoadReport, has_cases: bool) -> String {
    let header = ["WAY", "REFUSED", "STALE READS", "LOST ADDITIONS", "LATENCY"];
    let rows: Vec<Vec<String>> = report.ways.iter().map(row).collect();
    let state = if report.running { "have been counting" } else { "have stopped; they counted" };
    let mut parts =
        vec![format!("the clients {state} for {} s", report.seconds), output::rows(&header, &rows)];
    if !report.marks.is_empty() {
        let marks = report.marks.iter().map(|mark| format!("{} at {} s", mark.text, mark.second));
        parts.push(format!("faults: {}", marks.collect::<Vec<_>>().join("; ")));
    }
    for counter in report.ways.iter().filter(|_| has_cases) {
        let cases = [
            ("refusal", &counter.last_refused),
            ("stale read", &counter.last_old),
            ("lost addition", &counter.last_lost),
        ];
        for (what, operations) in cases.into_iter().filter(|(_, case)| !case.is_empty()) {
            let lines: String = operations.iter().map(line).collect();
            parts.push(format!("{}, the last {what}:{lines}", name(counter.way)));
        }
    }
    parts.join("\n\n")
}

fn name(way: CountingWay) -> &'static str {
    if way == CountingWay::Conditional { "quorum with a condition" } else { way.name() }
}

fn row(counter: &CounterReport) -> Vec<String> {
    let at = counter.refused_at.iter().map(|(node, count)| format!("{count} at n{node}"));
    let refused = match at.collect::<Vec<_>>().join(", ") {
        at if at.is_empty() => "0".to_owned(),
        at if counter.unknown == 0 => at,
        at => format!("{at} ({} unknown)", counter.unknown),
    };
    vec![
        name(counter.way).to_owned(),
        refused,
        counter.old.to_string(),
        format!("{} of {}", counter.lost, counter.acknowledged),
        counter.latency_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms")),
    ]
}

fn line(operation: &CountingOperation) -> String {
    let [begin, end] = [operation.begin_ms, operation.end_ms].map(|ms| ms as f64 / 1000.0);
    format!("\n  {begin:.3} to {end:.3} s  {}", operation.text)
}
