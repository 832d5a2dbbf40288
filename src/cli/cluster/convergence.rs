//! `a3 convergence`: shows whether copies are in sync.

use clap::Args;

use crate::rest::key_bytes;
use crate::rest::repair::{ConvergenceBody, KeyBody, PairBody};
use crate::rest::states::CopyStatus;
use crate::toolkit::CliError;
use crate::toolkit::arguments::display_key;
use crate::toolkit::client::{Client, HostArgs, block_on, fetch};
use crate::toolkit::output::{self, Output};

/// Show whether the replicas are in sync.
#[derive(Debug, Args)]
pub(in crate::cli) struct Convergence {
    /// List the keys that differ.
    #[arg(long)]
    keys: bool,
    /// Compare every record on disk (slower) and list the keys that differ.
    #[arg(long)]
    deep: bool,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Convergence {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let path = match (self.keys, self.deep) {
            (_, true) => "/cluster/convergence?deep=true",
            (true, false) => "/cluster/convergence?keys=true",
            (false, false) => "/cluster/convergence",
        };

        let report = block_on(fetch(&Client::new(), &self.target.host, path))?;
        self.output.show(&report, render)
    }
}

fn render(report: &ConvergenceBody) -> String {
    let mut text = format!("{}, as seen by {}", report.status, report.node);
    if report.moving_slots > 0 {
        text.push_str(&format!(
            "; {} of 256 slots are moving and were not compared",
            report.moving_slots
        ));
    }
    if report.pairs.is_empty() {
        return text;
    }

    text.push_str(&format!("\n\n{}", pair_table(&report.pairs)));
    for scrub in &report.scrubs {
        text.push_str(&format!(
            "\n{} last read all its rows: {}",
            scrub.node,
            output::format_time(scrub.ended_ms)
        ));
    }

    for pair in &report.pairs {
        let keys = pair.keys.as_deref().unwrap_or_default();
        if !keys.is_empty() {
            text.push_str(&format!("\n\n{} differ in", pair.nodes.join(" and ")));
        }
        for KeyBody { key, key_base64 } in keys {
            let key = display_key(&key_bytes(key, key_base64.as_deref()));
            text.push_str(&format!("\n  {key}"));
        }
    }

    text
}

fn pair_table(pairs: &[PairBody]) -> String {
    let mut table =
        output::new_table(&["NODES", "STATUS", "EQUAL CHUNKS", "DIFFERING KEYS", "EQUAL UP TO"]);

    for pair in pairs {
        let status = match &pair.reason {
            Some(reason) => format!("{}: {reason}", pair.status),
            None => pair.status.to_string(),
        };
        let equal = pair.chunks.iter().filter(|chunk| chunk.status == CopyStatus::Equal).count();
        table.add_row([
            pair.nodes.join(", "),
            status,
            format!("{equal} of {}", pair.chunks.len()),
            pair.differing.map_or_else(|| "-".into(), |count| count.to_string()),
            format_in_sync_time(pair),
        ]);
    }

    output::render_table(&table)
}

/// Formats the time up to which all of the two nodes' shared data is known to be in sync. This is
/// the earliest of the times reported for the individual chunks.
fn format_in_sync_time(pair: &PairBody) -> String {
    let earliest_ms = pair.chunks.iter().map(|chunk| chunk.equal_up_to_ms.unwrap_or(0)).min();
    output::format_time(earliest_ms.filter(|ms| *ms > 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::repair::ChunkBody;

    #[test]
    fn output_shows_pairs_and_differing_keys() {
        let response: ConvergenceBody = serde_json::from_value(serde_json::json!({
            "node": "n1", "status": "differs", "moving_slots": 3, "pairs": [
                {"nodes": ["n1", "n2"], "status": "differs", "differing": 3,
                 "chunks": [{"chunk": 0, "status": "equal", "equal_up_to_ms": 1000},
                            {"chunk": 1, "status": "differs", "equal_up_to_ms": 86_400_000}],
                 "keys": [{"key": "k"}, {"key": "a\u{1b}b"},
                          {"key": "\u{fffd}", "key_base64": "/w=="}]},
                {"nodes": ["n1", "n3"], "status": "unknown", "reason": "unreachable", "chunks": []},
            ], "scrubs": [{"node": "n1", "ended_ms": 2000}, {"node": "n3", "ended_ms": null}]
        }))
        .unwrap();

        let text = render(&response);

        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "differs, as seen by n1; 3 of 256 slots are moving and were not compared"
        );
        assert!(lines[3].starts_with("n1, n2"), "{text}");
        assert!(lines[3].contains("1 of 2"), "{text}");
        assert!(lines[3].ends_with("01 Jan 1970 00:00:01"), "{text}");
        assert!(lines[4].contains("unknown: unreachable"), "{text}");
        assert!(lines[4].ends_with('-'), "{text}");

        let scrubs =
            ["n1 last read all its rows: 01 Jan 1970 00:00:02", "n3 last read all its rows: -"];
        assert_eq!(lines[5..7], scrubs);
        assert_eq!(lines[8..], ["n1 and n2 differ in", "  k", r"  $'a\x1bb'", r"  $'\xff'"]);
    }

    #[test]
    fn missing_and_invalid_times_are_shown_as_a_dash() {
        for ms in [None, Some(0), Some(u64::MAX)] {
            let chunk =
                ChunkBody { status: "equal".into(), equal_up_to_ms: ms, ..ChunkBody::default() };
            assert_eq!(
                format_in_sync_time(&PairBody { chunks: vec![chunk], ..PairBody::default() }),
                "-"
            );
        }
    }
}
