//! `a3 recover`: lets the surviving members continue without those that are permanently lost.
//!
//! Invariant: the command first shows which writes may be lost, and proceeds only after the user
//! has confirmed, either on a terminal or with `--yes`. For `--accept-loss`, the flag itself is
//! the confirmation.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::accept_loss;
use crate::rest::states::FoundState;
use crate::rest::topology::{RecoveredBody, RecoveryBody, RecoveryMemberBody};
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, HostArgs, block_on};
use crate::toolkit::output::{self, Output, ask_yes_no, from_json};

const RECOVERY_PATH: &str = "/cluster/recovery";
/// How long to wait for every member's state to become known. An unresponsive member is considered
/// lost after a minute.
const MEMBER_STATE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Recover a cluster that has permanently lost a majority.
///
/// That can be a majority of its members, or of the replicas of a slot.
///
/// Use this command only if the missing members (for example, two out of three) have lost their
/// disks. If the disks still exist, start those members instead.
///
/// Point --host at a surviving member. The command shows which members are lost and which writes
/// may be missing. The cluster then continues without the lost instances, which can never serve or
/// vote again.
#[derive(Debug, Args)]
pub(in crate::cli) struct Recover {
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Keep all members instead, and let the nodes in these data directories continue with
    /// databases that may lack acknowledged writes, for example after a3.db-wal was deleted. Takes
    /// effect at their next start.
    #[arg(long, value_name = "DATA_DIR", num_args = 1..)]
    accept_loss: Vec<PathBuf>,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Recover {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if !self.accept_loss.is_empty() {
            return accept_loss::run(&self.accept_loss, self.output);
        }

        block_on(async {
            let client = Client::new();
            let host = &self.target.host;

            let recovery = fetch_recovery(&client, host).await?;
            // The report goes to stderr, because stdout is reserved for the command's result.
            output::print_note(&format!("{}\n", render(&recovery)));
            if let Some(reason) = &recovery.refused {
                return Err(CliError::Failed(format!("nothing was changed: {reason}")));
            }
            if !self.yes {
                confirm_recovery(&recovery)?;
            }

            let instances: Vec<&str> = members_in_state(&recovery, FoundState::Lost)
                .map(|member| member.instance.as_str())
                .collect();
            let request = json!({ "epoch": recovery.epoch, "lost": instances });
            let response =
                client.send_json(Method::POST, host, RECOVERY_PATH, Some(request)).await?.json()?;

            self.output.show(&response, |RecoveredBody { epoch, members }| {
                format!(
                    "epoch {epoch}: the cluster continues with {}. To add members, start new \
                     nodes with empty data directories. Keep the old ones, whose keys you can \
                     read with a3 export --backup.",
                    members.join(", ")
                )
            })
        })
    }
}

fn confirm_recovery(recovery: &RecoveryBody) -> Result<(), CliError> {
    let lost = names_in_state(recovery, FoundState::Lost);
    let question = if lost.is_empty() {
        "recover the cluster?".to_owned()
    } else {
        format!("permanently remove {lost}?")
    };

    match ask_yes_no(&question)? {
        Some(true) => Ok(()),
        Some(false) => Err(CliError::Failed("nothing was changed".into())),
        None => Err(CliError::Usage(
            "nothing was changed: a3 recover needs --yes when run without a terminal".into(),
        )),
    }
}

/// Polls the recovery report until every member's state is known, or the wait times out.
async fn fetch_recovery(client: &Client, host: &Host) -> Result<RecoveryBody, CliError> {
    let deadline = Instant::now() + MEMBER_STATE_TIMEOUT;
    let mut last_announced = String::new();

    loop {
        let recovery: RecoveryBody =
            from_json(&client.get(host, RECOVERY_PATH).await?.error_for_status()?.json()?)?;
        let unclear = names_in_state(&recovery, FoundState::Unclear);
        if unclear.is_empty() || Instant::now() >= deadline {
            return Ok(recovery);
        }

        if unclear != last_announced {
            output::print_note(&format!(
                "waiting for {unclear}: an unresponsive member is considered lost after 60 s"
            ));
            last_announced = unclear;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn members_in_state(
    recovery: &RecoveryBody,
    state: FoundState,
) -> impl Iterator<Item = &RecoveryMemberBody> {
    recovery.members.iter().filter(move |member| member.state == state)
}

fn names_in_state(recovery: &RecoveryBody, state: FoundState) -> String {
    members_in_state(recovery, state)
        .map(|member| member.node.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Formats the state of each member, and which data a recovery may lose.
fn render(recovery: &RecoveryBody) -> String {
    let row = |member: &RecoveryMemberBody| {
        let RecoveryMemberBody { node, state, mesh_address, instance, reason, .. } = member.clone();
        vec![
            node.to_string(),
            state.to_string(),
            mesh_address,
            instance,
            reason.unwrap_or_else(|| "-".into()),
        ]
    };
    let rows: Vec<_> = recovery.members.iter().map(row).collect();
    let table = output::render_rows(&["NODE", "STATE", "ADDRESS", "INSTANCE", "REASON"], &rows);

    let mut sections = vec![format!("{} has epoch {}", recovery.node, recovery.epoch), table];
    if recovery.refused.is_none() {
        sections.push(describe_risks(recovery));
    }
    sections.join("\n\n")
}

fn describe_risks(recovery: &RecoveryBody) -> String {
    let slots = &recovery.slots;
    let mut risks = Vec::new();

    if slots.lost > 0 {
        risks.push(format!(
            "{} of 256 slots have no complete copy left: their keys are lost unless another \
             member has already fetched them.",
            slots.lost
        ));
    }
    if slots.at_risk > 0 {
        risks.push(format!(
            "{} of 256 slots have too few copies left: acknowledged writes may be missing, \
             including conditional writes and locks.",
            slots.at_risk
        ));
    }
    if slots.safe > 0 {
        risks.push(format!(
            "{} of 256 slots lost copies, but no writes acknowledged by a strict quorum.",
            slots.safe
        ));
    }

    risks.push(
        "Any slot may be missing writes made with consistency=one, or while a remaining member \
         was down or cut off."
            .to_owned(),
    );

    let lost = names_in_state(recovery, FoundState::Lost);
    if !lost.is_empty() {
        risks.push(format!(
            "{lost} will be removed permanently. A removed instance that is still running will \
             shut down, and any writes it accepted while cut off will be lost."
        ));
    }

    risks.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_output_lists_lost_members_and_slots_at_risk() {
        fn member(node: &str, state: &str) -> serde_json::Value {
            json!({"node": node, "state": state, "instance": "i", "reason": null})
        }

        let members = [member("n1", "whole"), member("n2", "rebuilding"), member("n3", "lost")];
        let slots = json!({"complete": 1, "safe": 2, "at_risk": 3, "lost": 250});
        let report =
            json!({"node": "n1", "epoch": 7, "refused": null, "members": members, "slots": slots});

        let text = render(&from_json(&report).unwrap());
        for part in [
            "n1 has epoch 7",
            "250 of 256 slots have no complete copy",
            "3 of 256",
            "2 of 256",
            "n3 will be removed",
            "while a remaining member was down",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }

        let refused = json!({"node": "n1", "refused": "no", "members": members});
        assert!(!render(&from_json(&refused).unwrap()).contains("slots"));
    }
}
