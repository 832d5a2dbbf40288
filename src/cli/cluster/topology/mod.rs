//! Topology changes on the command line:
//! - `a3 leave`, `a3 weight`, `a3 zone` and `a3 replication-factor` start a change.
//! - `a3 plan` shows what a change would do, and `a3 change` shows its progress.
//! - `a3 recover` is for a cluster that has permanently lost its majority.
//!
//! Invariant: the plan is shown before a change starts, and on a terminal the user must confirm it.

mod change;
mod plan;
mod recover;
mod request;
mod shrink;

use std::time::Duration;

use a3_types::limits::{REPLICATION_FACTOR_MAX, WEIGHT_MAX};
use clap::Args;

use crate::cli::CliError;
use crate::cli::arguments::{NodeArg, duration, wait_for};
use crate::cli::client::{Client, HostArgs, block_on};
use crate::cli::output::{self, Output, confirmed, read};
use crate::rest::topology::PlanBody;
pub(in crate::cli) use change::{Change, summary};
pub(in crate::cli) use plan::Plan;
pub(in crate::cli) use recover::Recover;
use request::RequestedChange;

/// Remove a member from the cluster.
///
/// The other members transfer its slots. It serves requests until they have finished. A member that
/// is down can leave, too. If a stranger had access to its machine, also change the CA of the
/// cluster (docs/security.md).
///
/// On a terminal, the command asks first. Without one, it removes the member at once.
#[derive(Debug, Args)]
pub(in crate::cli) struct Leave {
    /// Number of the member, such as n2.
    #[arg(required_unless_present = "above")]
    node: Option<NodeArg>,
    /// Remove all members with a greater number instead, one after the other, and wait for that.
    /// Use it before you scale down to N nodes.
    #[arg(long, value_name = "N", conflicts_with = "node")]
    above: Option<NodeArg>,
    #[command(flatten)]
    how: StartChangeArgs,
}

/// Change a member's share of the slots.
#[derive(Debug, Args)]
pub(in crate::cli) struct Weight {
    /// Number of the member, such as n1.
    node: NodeArg,
    /// Share relative to the other members, 0 to 1000. With 0, the member has no slots, but stays a
    /// member.
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(WEIGHT_MAX)))]
    weight: u32,
    #[command(flatten)]
    how: StartChangeArgs,
}

/// Change the zone of a member.
///
/// The copies of a key are spread over zones.
#[derive(Debug, Args)]
pub(in crate::cli) struct Zone {
    /// Number of the member, such as n1.
    node: NodeArg,
    /// Name of the zone, 1 to 64 bytes.
    #[arg(required_unless_present = "none")]
    zone: Option<String>,
    /// Remove the member from its zone.
    #[arg(long, conflicts_with = "zone")]
    none: bool,
    #[command(flatten)]
    how: StartChangeArgs,
}

/// Change the number of copies of each key.
#[derive(Debug, Args)]
pub(in crate::cli) struct ReplicationFactor {
    /// Number of copies, 1 to 16. At least as many members must have slots.
    #[arg(value_parser = clap::value_parser!(u8).range(1..=REPLICATION_FACTOR_MAX as i64))]
    copies: u8,
    #[command(flatten)]
    how: StartChangeArgs,
}

impl Leave {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if let Some(node) = self.node {
            return self.how.run(&RequestedChange::Leave { node });
        }
        let last = self.above.map_or(u16::MAX, |last| last.0);
        block_on(wait_for(self.how.wait, "the change", self.how.shrink_to(last)))
    }
}

impl Weight {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.how.run(&RequestedChange::Weight { node: self.node, weight: self.weight })
    }
}

impl Zone {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.how.run(&RequestedChange::Zone { node: self.node, zone: self.zone })
    }
}

impl ReplicationFactor {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.how.run(&RequestedChange::ReplicationFactor { rf: self.copies })
    }
}

/// The options for starting a change.
#[derive(Debug, Args)]
struct StartChangeArgs {
    /// Wait until the change has ended, for at most this time if you give one. Exits with code 1 if
    /// the change is aborted.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true,
        value_parser = duration)]
    wait: Option<Option<Duration>>,
    /// Start without asking for confirmation. Without a terminal, such as in a script, the change
    /// starts even without --yes, and a warning is printed.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl StartChangeArgs {
    fn run(self, wanted: &RequestedChange) -> Result<(), CliError> {
        block_on(async {
            let (client, host) = (Client::new(), &self.asked.host);
            let planned = wanted.plan(&client, host).await?;
            if !self.output.is_json() {
                // The plan goes to stderr, because only the started change is the result.
                output::note(&format!("{}\n", plan::render(&read(&planned)?)));
            }
            if !self.yes && !agreed(&read(&planned)?, self.output)? {
                return Err(CliError::Failed("the change was not started".into()));
            }
            let started = wanted.begin(&client, host).await?;
            let result = if self.wait.is_some() {
                let ended = change::wait_until_ended(&client, host, &started, Some(wanted));
                wait_for(self.wait, "the change", ended).await?
            } else {
                started
            };
            change::show(&result, self.output)
        })
    }
}

/// Asks the user to confirm. Without a terminal, starting the command counts as confirmation.
fn agreed(plan: &PlanBody, output: Output) -> Result<bool, CliError> {
    let answer = confirmed(&format!("{}: start this change?", plan.text))?;
    if answer.is_none() {
        output.warn_unconfirmed("starting the change");
    }
    Ok(answer.unwrap_or(true))
}
