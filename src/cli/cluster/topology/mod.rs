//! Topology changes on the command line:
//! - `a3 leave`, `a3 weight`, `a3 zone` and `a3 replication-factor` start a change.
//! - `a3 plan` shows what a change would do, and `a3 change` shows its progress.
//! - `a3 recover` is for a cluster that has permanently lost its majority.
//!
//! Invariant: the plan is shown before a change starts, and on a terminal the user must confirm it.

mod accept_loss;
mod change;
mod plan;
mod recover;
mod request;
mod shrink;

use std::time::Duration;

use a3_types::limits::{REPLICATION_FACTOR_MAX, WEIGHT_MAX};
use clap::Args;

use crate::rest::topology::PlanBody;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{NodeArg, parse_duration_arg, with_wait_limit};
use crate::toolkit::client::{Client, HostArgs, block_on};
use crate::toolkit::output::{self, Output, ask_yes_no, from_json};
pub(in crate::cli) use change::{Change, summary};
pub(in crate::cli) use plan::Plan;
pub(in crate::cli) use recover::Recover;
use request::RequestedChange;

/// Remove a member from the cluster.
///
/// The member keeps serving requests until the others have taken over its slots. You can also
/// remove a member that is down. If its machine was compromised, rotate the cluster's CA as well
/// (docs/security.md).
///
/// On a terminal, the command asks for confirmation. Otherwise, it starts immediately.
#[derive(Debug, Args)]
pub(in crate::cli) struct Leave {
    /// Member to remove, such as n2.
    #[arg(required_unless_present = "above")]
    node: Option<NodeArg>,
    /// Remove all members numbered above N, one at a time, and wait until they have left. Use this
    /// before you scale down to N nodes.
    #[arg(long, value_name = "N", conflicts_with = "node")]
    above: Option<NodeArg>,
    #[command(flatten)]
    options: StartChangeArgs,
}

/// Change a member's share of the slots.
#[derive(Debug, Args)]
pub(in crate::cli) struct Weight {
    /// Member to change, such as n1.
    node: NodeArg,
    /// Share relative to the other members, 0 to 1000. A member with weight 0 stores no slots.
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(WEIGHT_MAX)))]
    weight: u32,
    #[command(flatten)]
    options: StartChangeArgs,
}

/// Change a member's zone.
///
/// The replicas of each key are spread across zones.
#[derive(Debug, Args)]
pub(in crate::cli) struct Zone {
    /// Member to move, such as n1.
    node: NodeArg,
    /// Zone name (1 to 64 bytes).
    #[arg(required_unless_present = "none")]
    zone: Option<String>,
    /// Remove the member from its zone.
    #[arg(long, conflicts_with = "zone")]
    none: bool,
    #[command(flatten)]
    options: StartChangeArgs,
}

/// Change the number of replicas of each key.
#[derive(Debug, Args)]
pub(in crate::cli) struct ReplicationFactor {
    /// Number of replicas, 1 to 16. Cannot exceed the number of members that store slots.
    #[arg(value_parser = clap::value_parser!(u8).range(1..=REPLICATION_FACTOR_MAX as i64))]
    copies: u8,
    #[command(flatten)]
    options: StartChangeArgs,
}

impl Leave {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if let Some(node) = self.node {
            return self.options.run(&RequestedChange::Leave { node });
        }

        let highest_kept = self.above.map_or(u16::MAX, |highest_kept| highest_kept.0);
        block_on(with_wait_limit(
            self.options.wait,
            "the change",
            self.options.shrink_to(highest_kept),
        ))
    }
}

impl Weight {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.options.run(&RequestedChange::Weight { node: self.node, weight: self.weight })
    }
}

impl Zone {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.options.run(&RequestedChange::Zone { node: self.node, zone: self.zone })
    }
}

impl ReplicationFactor {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.options.run(&RequestedChange::ReplicationFactor { rf: self.copies })
    }
}

/// The options for starting a change.
#[derive(Debug, Args)]
struct StartChangeArgs {
    /// Wait for the change to finish, with an optional time limit. Exits with code 1 if the change
    /// is aborted.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true,
        value_parser = parse_duration_arg)]
    wait: Option<Option<Duration>>,
    /// Start without asking for confirmation. Without a terminal, such as in a script, the change
    /// starts even without --yes, and a warning is printed.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl StartChangeArgs {
    fn run(self, requested: &RequestedChange) -> Result<(), CliError> {
        block_on(async {
            let client = Client::new();
            let host = &self.target.host;

            let plan = requested.fetch_plan(&client, host).await?;
            if !self.output.is_json() {
                // The plan goes to stderr, because stdout is reserved for the command's result.
                output::print_note(&format!("{}\n", plan::render(&from_json(&plan)?)));
            }
            if !self.yes && !confirm_plan(&from_json(&plan)?, self.output)? {
                return Err(CliError::Failed("the change was not started".into()));
            }

            let started = requested.begin(&client, host).await?;
            let result = if self.wait.is_some() {
                let completion =
                    change::wait_until_finished(&client, host, &started, Some(requested));
                with_wait_limit(self.wait, "the change", completion).await?
            } else {
                started
            };

            change::show(&result, self.output)
        })
    }
}

/// Asks the user to confirm. Without a terminal, starting the command counts as confirmation.
fn confirm_plan(plan: &PlanBody, output: Output) -> Result<bool, CliError> {
    let answer = ask_yes_no(&format!("{}: start this change?", plan.text))?;
    if answer.is_none() {
        output.warn_unconfirmed("starting the change");
    }
    Ok(answer.unwrap_or(true))
}
