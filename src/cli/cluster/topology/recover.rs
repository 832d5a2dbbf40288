//! `a3 recover`: the remaining members continue without those that are permanently lost.
//!
//! Invariant: the user confirms this, on a terminal or with `--yes`. The command shows first which
//! writes may be lost.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::CliError;
use crate::cli::client::{Client, Host, HostArgs, block_on};
use crate::cli::output::{self, Output, confirmed, read};
use crate::rest::states::FoundState;
use crate::rest::topology::{RecoveredBody, RecoveryBody, RecoveryMemberBody};

const PATH: &str = "/cluster/recovery";
/// How long the command waits until the state of each member is known. A silent member counts as
/// lost after a minute.
const WAIT_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Recover a cluster that has permanently lost its majority.
///
/// Use this command only if the missing members (for example, two out of three) have lost their
/// disks. If the disks still exist, start those members instead.
///
/// Point --host at a surviving member. The command shows which members are lost and which writes
/// may be missing. The cluster then continues without the lost instances, which can never serve or
/// vote again.
#[derive(Debug, Args)]
pub(in crate::cli) struct Recover {
    /// Recover the cluster without asking.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Recover {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(async {
            let (client, host) = (Client::new(), &self.asked.host);
            let recovery = fetch_recovery(&client, host).await?;
            // The report goes to stderr, because only the recovery is the result.
            output::note(&format!("{}\n", render(&recovery)));
            if let Some(why) = &recovery.refused {
                return Err(CliError::Failed(format!("nothing was changed: {why}")));
            }
            let lost = names(&recovery, FoundState::Lost);
            if !self.yes {
                let question = if lost.is_empty() {
                    "recover?".to_owned()
                } else {
                    format!("give up {lost} permanently?")
                };
                let needs = || {
                    CliError::Usage(
                        "nothing was changed: a3 recover needs --yes if there is no terminal"
                            .into(),
                    )
                };
                if !confirmed(&question)?.ok_or_else(needs)? {
                    return Err(CliError::Failed("nothing was changed".into()));
                }
            }
            let instances: Vec<&str> = in_state(&recovery, FoundState::Lost)
                .map(|member| member.instance.as_str())
                .collect();
            let request = json!({ "epoch": recovery.epoch, "lost": instances });
            let response =
                client.send_json(Method::POST, host, PATH, Some(request)).await?.json()?;
            self.output.show(&response, |RecoveredBody { epoch, members }| {
                format!(
                    "epoch {epoch}: the cluster continues with {}. Start new nodes with empty data directories; they join it.",
                    members.join(", ")
                )
            })
        })
    }
}

/// Fetches the report until the state of each member is known.
async fn fetch_recovery(client: &Client, host: &Host) -> Result<RecoveryBody, CliError> {
    let (deadline, mut waits_for) = (Instant::now() + WAIT_MAX, String::new());
    loop {
        let recovery: RecoveryBody = read(&client.get(host, PATH).await?.success()?.json()?)?;
        let unclear = names(&recovery, FoundState::Unclear);
        if unclear.is_empty() || Instant::now() >= deadline {
            return Ok(recovery);
        }
        if unclear != waits_for {
            output::note(&format!(
                "waiting for {unclear}: a member that does not respond counts as lost after 60 s"
            ));
            waits_for = unclear;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn in_state(
    recovery: &RecoveryBody,
    state: FoundState,
) -> impl Iterator<Item = &RecoveryMemberBody> {
    recovery.members.iter().filter(move |member| member.state == state)
}

fn names(recovery: &RecoveryBody, state: FoundState) -> String {
    in_state(recovery, state).map(|member| member.node.to_string()).collect::<Vec<_>>().join(", ")
}

/// Formats the members, and what may be missing without the lost ones.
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
    let table = output::rows(&["NODE", "STATE", "ADDRESS", "INSTANCE", "REASON"], &rows);
    let mut lines = vec![format!("{} has epoch {}", recovery.node, recovery.epoch), table];
    if recovery.refused.is_some() {
        return lines.join("\n\n");
    }
    let slots = &recovery.slots;
    let mut risks = Vec::new();
    if slots.lost > 0 {
        risks.push(format!(
            "{} of 256 slots have no complete copy left: their keys are lost, except those that another member has fetched.",
            slots.lost
        ));
    }
    if slots.at_risk > 0 {
        risks.push(format!(
            "{} of 256 slots have few copies left: acknowledged writes may be missing, conditional writes and locks too.",
            slots.at_risk
        ));
    }
    if slots.safe > 0 {
        risks.push(format!("{} of 256 slots lost copies, but no strict write.", slots.safe));
    }
    risks.push(
        "Any slot may miss writes with consistency=one, and writes made while a remaining member was down or cut off."
            .to_owned(),
    );
    let lost = names(recovery, FoundState::Lost);
    if !lost.is_empty() {
        risks.push(format!(
            "{lost}: given up permanently. An instance that still runs stops, and its writes since the cut are lost."
        ));
    }
    lines.push(risks.join("\n"));
    lines.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_output_lists_lost_members_and_slots_at_risk() {
        let member = |node: &str, state: &str| json!({"node": node, "state": state, "instance": "i", "reason": null});
        let members = [member("n1", "whole"), member("n2", "rebuilding"), member("n3", "lost")];
        let slots = json!({"complete": 1, "safe": 2, "at_risk": 3, "lost": 250});
        let found =
            json!({"node": "n1", "epoch": 7, "refused": null, "members": members, "slots": slots});
        let text = render(&read(&found).unwrap());
        for part in [
            "n1 has epoch 7",
            "250 of 256 slots have no complete copy",
            "3 of 256",
            "2 of 256",
            "n3: given up",
            "while a remaining member was down",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let refused = json!({"node": "n1", "refused": "no", "members": members});
        assert!(!render(&read(&refused).unwrap()).contains("slots"));
    }
}
