//! `a3 events`: shows the cluster events that a node has observed.

use clap::Args;

use crate::rest::cluster::EventsBody;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, HostArgs, block_on, fetch};
use crate::toolkit::output::{self, Output};

/// Show recent cluster events.
///
/// Events cover membership, topology, repairs, hints and damage. Each node keeps its last 1000
/// events in memory. Times are in UTC.
#[derive(Debug, Args)]
pub(in crate::cli) struct Events {
    /// Maximum number of events to show.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Events {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let host = &self.target.host;
        let mut report: EventsBody = block_on(fetch(&Client::new(), host, "/cluster/events"))?;

        let limit = usize::try_from(self.limit).unwrap_or(usize::MAX);
        report.events.drain(..report.events.len().saturating_sub(limit));

        if self.output.is_json() {
            output::print_json(&report)
        } else {
            output::print_escaped(&render(&report))
        }
    }
}

fn render(report: &EventsBody) -> String {
    if report.events.is_empty() {
        return format!("{} has recorded no events since it started", report.node);
    }

    let lines = report.events.iter().map(|event| {
        format!("{}  {} {}", output::format_time(Some(event.at_ms)), event.node, event.text)
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn events_take_one_line_each() {
        let report =
            |events| serde_json::from_value(json!({"node": "n1", "events": events})).unwrap();
        let event = json!({"number": 1, "at_ms": 1000, "node": "n2", "text": "is down"});

        assert_eq!(render(&report(json!([event]))), "01 Jan 1970 00:00:01  n2 is down");
        assert_eq!(render(&report(json!([]))), "n1 has recorded no events since it started");
    }
}
