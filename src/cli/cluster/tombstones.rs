//! `a3 tombstones`: shows tombstone counts, and which members are holding up the purge.

use clap::Args;

use crate::rest::cluster::TombstonesBody;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, HostArgs, block_on, fetch};
use crate::toolkit::output::{self, Output};

/// Show tombstone counts and what is delaying their purge.
#[derive(Debug, Args)]
pub(in crate::cli) struct Tombstones {
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Tombstones {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let report = block_on(fetch(&Client::new(), &self.target.host, "/tombstones"))?;
        self.output.show(&report, render)
    }
}

fn render(report: &TombstonesBody) -> String {
    let waiting: Vec<String> =
        report.waiting_for.iter().map(|w| format!("{} ({})", w.node, w.reason)).collect();
    let headline = match (report.tombstones, waiting.is_empty()) {
        (0, true) => "none".to_owned(),
        (_, true) => "no member is delaying the purge: tombstones are purged after the grace \
         period (GC_GRACE).\nBy default, this takes up to another 45 minutes, or about 30 after \
         a restart, on top of the 24 hours of grace"
            .to_owned(),
        (_, false) => format!("waiting for {}", waiting.join(", ")),
    };

    let mut table = output::new_table(&["NODE", "TOMBSTONES", "PURGED"]);
    for member in &report.members {
        let count =
            |count: Option<u64>| count.map_or_else(|| "-".to_owned(), |count| count.to_string());
        table.add_row([member.node.to_string(), count(member.tombstones), count(member.purged)]);
    }

    format!("{headline}\n\n{}", output::render_table(&table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_delay_the_purge_are_shown_first() {
        let response = |waiting| -> TombstonesBody {
            serde_json::from_value(serde_json::json!({
                "tombstones": 3, "waiting_for": waiting,
                "members": [
                    {"node": "n1", "tombstones": 3, "purged": 2},
                    {"node": "n2", "tombstones": null},
                ],
            }))
            .unwrap()
        };

        let waiting =
            render(&response(serde_json::json!([{"node": "n2", "reason": "unreachable"}])));
        let lines: Vec<&str> = waiting.lines().collect();
        assert_eq!(lines[0], "waiting for n2 (unreachable)");
        assert_eq!(lines[3].split_whitespace().collect::<Vec<_>>(), ["n1", "3", "2"]);
        assert_eq!(lines[4].split_whitespace().collect::<Vec<_>>(), ["n2", "-", "-"]);

        assert!(
            render(&response(serde_json::json!([]))).starts_with("no member is delaying the purge")
        );
    }
}
