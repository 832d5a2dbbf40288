//! Scenarios: scripts that run commands on whole nodes and check the messages that they exchange.
//!
//! A script in `scripts/` consists of comments (`#`) and commands, each followed by its indented
//! output. All commands operate on the same key. Versions and ballots are numbered as they appear.
//! `A3_WRITE_DOCS=1 cargo test --lib scenarios` records the output.

mod distance;
mod failover;
mod late_writes;
mod network;
mod outages;
mod patience;
mod requests;
mod sickness;
mod turns;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use a3_protocol::peers::patience::{PATIENCE, Timeout};
use a3_types::units::parse_duration;
use a3_types::{Condition, Edit, EntityTags, Level, NewContent, NodeNum};
use tokio::time::{Instant, sleep};

use crate::kv::request::{ConditionalPut, Failure, Get, Put, ReadPurpose, Write};
use network::Cluster;
use requests::REQUEST_TIMEOUT;

/// How long a command waits for the messages that follow its response.
const TRAILING_MESSAGE_DELAY: Duration = Duration::from_millis(20);

fn node(word: &str) -> NodeNum {
    NodeNum(word.trim_start_matches('n').parse().unwrap())
}

fn describe_failure(failure: &Failure) -> String {
    let outcome = failure.outcome.map(|outcome| format!("; outcome: {}", outcome.as_str()));
    format!("{}{}", failure.kind, outcome.unwrap_or_default())
}

async fn write(cluster: &Cluster, at: &str, write: Write) {
    let response = match cluster.node(node(at)).write(write).await {
        Ok(receipt) => {
            let hints = receipt.hinted.iter().map(|(a, b)| format!(", a hint for {a} on {b}"));
            let acked: Vec<_> = receipt.acked.iter().map(NodeNum::to_string).collect();
            let version = cluster.version(receipt.version);
            format!("{version} is on {}{}", acked.join(" and "), hints.collect::<String>())
        }
        Err(failure) => describe_failure(&failure),
    };
    cluster.note(format!("{at} responds: {response}"));
}

async fn run_command(cluster: &Arc<Cluster>, words: &[&str]) {
    let key = cluster.key.clone();
    let deadline =
        Timeout { duration: REQUEST_TIMEOUT, patience: PATIENCE }.starting_at(Instant::now());
    let level = Level::Quorum;
    let value = |text: &str| NewContent::value(text.to_owned());

    match *words {
        ["put", text, "at", at] => {
            let content = value(text);
            write(
                cluster,
                at,
                Write::Plain(Put { key, content, level, deadline, first_attempt_ms: None }),
            )
            .await;
        }
        ["delete", "at", at] => {
            let content = NewContent::Tombstone;
            write(
                cluster,
                at,
                Write::Plain(Put { key, content, level, deadline, first_attempt_ms: None }),
            )
            .await;
        }
        ["put", text, "if", state, "at", at] => {
            let any = |wanted| (state == wanted).then_some(EntityTags::Any);
            let condition = Condition {
                if_match: any("present"),
                if_none_match: any("absent"),
                ..Condition::default()
            };
            let edit = Edit::Write(value(text));
            let put = ConditionalPut { key, condition, edit, idempotency: None, deadline };
            write(cluster, at, Write::Conditional(put)).await;
        }
        ["get", "at", at] => {
            let get = Get { key, level, deadline, purpose: ReadPurpose::Value };
            let response = match cluster.node(node(at)).get(get, || deadline.at).await {
                Ok(found) => cluster.record(found.record.as_ref()),
                Err(failure) => describe_failure(&failure),
            };
            cluster.note(format!("{at} responds: {response}"));
        }
        ["cut", "off", name] => cluster.cut_off(Some(node(name))),
        ["lose", "replies", "to", name] => cluster.lose_replies_to(node(name)),
        ["heal"] => cluster.cut_off(None),
        ["advance", "clock", "of", name, "by", time] => {
            cluster.advance_clock(node(name), parse_duration(time).unwrap());
        }
        ["wait", time] => sleep(parse_duration(time).unwrap()).await,
        ["show", "disks"] => cluster.show_disks(),
        _ => panic!("no such command: {words:?}"),
    }
}

async fn run(name: &str) {
    let path = format!("{}/scenarios/scripts/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let script = fs::read_to_string(&path).unwrap();

    let mut cluster = None;
    let mut transcript = String::new();
    for line in script.lines().filter(|line| !line.starts_with(' ')) {
        transcript += &format!("{line}\n");
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["" | "#", ..] => {}
            ["start", nodes, "nodes", "with", copies, "copies"] => {
                cluster = Some(Cluster::start(node(nodes).0, copies.parse().unwrap()).await);
            }
            ref words => {
                let cluster = cluster.as_ref().unwrap();
                run_command(cluster, words).await;
                if words.contains(&"at") {
                    sleep(TRAILING_MESSAGE_DELAY).await;
                }
                transcript.extend(cluster.take_notes().iter().map(|note| format!("    {note}\n")));
            }
        }
    }

    if std::env::var_os("A3_WRITE_DOCS").is_some() {
        return fs::write(path, transcript).unwrap();
    }
    assert!(transcript == script, "the output differs from {path}:\n{transcript}");
}

macro_rules! scenarios {
    ($($name:ident),*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            run(stringify!($name)).await;
        }
    )*};
}

scenarios!(hint, read_repair, restamp, unknown_outcome, preemption, purge);
