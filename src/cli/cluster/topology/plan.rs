//! `a3 plan`: shows what a topology change would move, without starting it.

use a3_types::limits::{REPLICATION_FACTOR_MAX, WEIGHT_MAX};
use a3_types::text::pluralize;
use a3_types::units::human_bytes;
use clap::{Args, Subcommand};

use super::request::RequestedChange;
use crate::rest::topology::{PlanBody, PlanMemberBody};
use crate::toolkit::CliError;
use crate::toolkit::arguments::NodeArg;
use crate::toolkit::client::{Client, HostArgs, block_on};
use crate::toolkit::output::{self, Output};

/// Show what a topology change would move.
///
/// This is a dry run that leaves the cluster unchanged.
#[derive(Debug, Args)]
pub(in crate::cli) struct Plan {
    #[command(subcommand)]
    command: PlanCommand,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Subcommand)]
enum PlanCommand {
    /// Preview adding a node.
    Join {
        /// Node to add, such as n4.
        node: NodeArg,
        /// Share of the slots, relative to the other members.
        #[arg(long, default_value_t = 1,
            value_parser = clap::value_parser!(u32).range(..=i64::from(WEIGHT_MAX)))]
        weight: u32,
        /// The new node's zone.
        #[arg(long)]
        zone: Option<String>,
    },
    /// Preview removing a member.
    Leave {
        /// Member to remove, such as n2.
        node: NodeArg,
    },
    /// Preview changing a member's share of the slots.
    Weight {
        /// Member to change, such as n1.
        node: NodeArg,
        /// Share relative to the other members, 0 to 1000.
        #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(WEIGHT_MAX)))]
        weight: u32,
    },
    /// Preview changing a member's zone.
    Zone {
        /// Member to move, such as n1.
        node: NodeArg,
        /// Zone name (1 to 64 bytes).
        #[arg(required_unless_present = "none")]
        zone: Option<String>,
        /// Remove the member from its zone.
        #[arg(long, conflicts_with = "zone")]
        none: bool,
    },
    /// Preview changing the replication factor.
    #[command(visible_alias = "replication-factor")]
    Rf {
        /// Number of replicas, 1 to 16.
        #[arg(value_parser = clap::value_parser!(u8).range(1..=REPLICATION_FACTOR_MAX as i64))]
        copies: u8,
    },
}

impl Plan {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let requested = match self.command {
            PlanCommand::Join { node, weight, zone } => {
                RequestedChange::Join { node, weight, zone }
            }
            PlanCommand::Leave { node } => RequestedChange::Leave { node },
            PlanCommand::Weight { node, weight } => RequestedChange::Weight { node, weight },
            PlanCommand::Zone { node, zone, .. } => RequestedChange::Zone { node, zone },
            PlanCommand::Rf { copies } => RequestedChange::ReplicationFactor { rf: copies },
        };

        let plan = block_on(requested.fetch_plan(&Client::new(), &self.target.host))?;
        self.output.show(&plan, render)
    }
}

pub(super) fn render(plan: &PlanBody) -> String {
    let PlanBody {
        text, epoch, rf_before, rf, slots, copies, copies_ideal, bytes_estimate, ..
    } = plan;

    let mut lines = vec![format!("plan: {text} (from epoch {epoch})")];
    if rf != rf_before {
        lines.push(format!("{} of each key instead of {rf_before}", pluralize(rf, "copy")));
    }

    let bytes = human_bytes(*bytes_estimate);
    lines.push(format!("{slots} of 256 slots get other replicas"));
    lines.push(format!(
        "moves {}, about {bytes}; the minimum is {copies_ideal}",
        pluralize(copies, "slot copy")
    ));
    lines.extend(plan.warnings.iter().map(|warning| format!("warning: {warning}")));

    format!("{}\n\n{}", lines.join("\n"), member_table(&plan.members))
}

fn member_table(members: &[PlanMemberBody]) -> String {
    let mut table = output::new_table(&[
        "NODE",
        "ZONE",
        "WEIGHT",
        "SLOTS",
        "AFTER",
        "BY WEIGHT",
        "GAINS",
        "LOSES",
        "FETCHES",
    ]);

    for member in members {
        table.add_row([
            member.node.to_string(),
            member.zone.as_deref().unwrap_or("-").to_owned(),
            member.weight.to_string(),
            member.slots_before.to_string(),
            member.slots.to_string(),
            member.slots_by_weight.to_string(),
            member.gained.to_string(),
            member.given_up.to_string(),
            human_bytes(member.bytes_estimate),
        ]);
    }

    output::render_table(&table)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn plan_output_shows_moves_and_warnings() {
        let plan: PlanBody = serde_json::from_value(json!({
            "text": "n2 leaves", "epoch": 3, "rf": 2, "rf_before": 2, "slots": 170,
            "copies": 171, "copies_ideal": 170, "bytes_estimate": 2048, "warnings": ["two zones"],
            "members": [{
                "node": "n1", "zone": "a", "weight": 1, "slots_before": 170, "slots": 256,
                "slots_by_weight": 256, "gained": 86, "given_up": 0, "bytes_estimate": 1024,
            }],
        }))
        .unwrap();

        let text = render(&plan);

        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "plan: n2 leaves (from epoch 3)");
        assert!(lines[2].starts_with("moves 171 slot copies, about 2"), "{text}");
        assert!(lines[2].ends_with("the minimum is 170"), "{text}");
        assert_eq!(lines[3], "warning: two zones");
        let cells: Vec<&str> = lines[6].split_whitespace().collect();
        assert_eq!(cells[..8], ["n1", "a", "1", "170", "256", "256", "86", "0"], "{text}");
    }
}
