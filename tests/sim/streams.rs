//! Keeps watches open on one node throughout a long fault. The storm's faults are too short to
//! expose a stream that looks alive but reports nothing.
//!
//! This is the last phase of a run with watches. In most rounds, several watches share their node's
//! feed, and more join between the writes.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_ports::Entropy;
use a3_types::{Key, Level, Version};
use bytes::Bytes;
use futures_util::future::{join_all, join3};
use tokio::time::{Instant, sleep, sleep_until};

use crate::checks::watch::{REPORT_TIMEOUT, reports_or_closes, versions_ascend};
use crate::clients::send_recorded;
use crate::faults::cut;
use crate::history::{Action, Request, Response};
use crate::runtime::SimRng;
use crate::watch::TIMEOUTS;
use crate::world::{Machine, World};

const ROUNDS: usize = 2;
const WRITES: u64 = 8;
const SECOND: Duration = Duration::from_secs(1);
/// Identifies this phase's requests in the history.
const CLIENT: usize = 87;

/// Everything that one watch connection received.
pub(crate) struct Stream {
    pub(crate) started_at: Instant,
    /// When the node ended the stream, or the client left.
    pub(crate) finished_at: Instant,
    pub(crate) changes: Vec<(Instant, Key, Version)>,
}

pub(crate) struct QuorumWrite {
    pub(crate) started_at: Instant,
    pub(crate) acknowledged: Instant,
    pub(crate) key: Key,
    pub(crate) version: Version,
}

pub(crate) async fn run(world: &World) -> Result<(), String> {
    let random = SimRng::new(world.seed, 87);
    for _ in 0..ROUNDS {
        let members = world.member_machines();
        let [watched, victim, writer] = [(); 3].map(|()| *random.pick(&members));
        let is_shared = random.below(4) > 0;

        let now = Instant::now();
        let fault_at = now + SECOND;
        let writes_at = now + 2 * SECOND;
        let healed_at = writes_at + REPORT_TIMEOUT + 2 * SECOND;
        let joining = (0..6).map(|_| writes_at + Duration::from_millis(random.below(200)));
        let starts = [now; 3].into_iter().chain(joining).take(if is_shared { 9 } else { 1 });

        let (streams, writes, ()) = join3(
            join_all(starts.map(|index| follow(world, watched, index, healed_at + 3 * SECOND))),
            write(world, writer, writes_at, &random),
            inject_fault(world, victim, watched, fault_at, healed_at, &random),
        )
        .await;

        for stream in streams.iter().flatten() {
            let verdict = versions_ascend(stream).and_then(|()| reports_or_closes(stream, &writes));
            verdict.map_err(|reason| format!("at {}, {reason}", watched.socket))?;
        }
    }
    Ok(())
}

async fn inject_fault(
    world: &World,
    victim: &Machine,
    watched: &Machine,
    from: Instant,
    deadline: Instant,
    random: &SimRng,
) {
    sleep_until(from).await;
    let socket = victim.socket;
    let links_to = |machines: &[Machine]| -> BTreeSet<_> {
        let others = machines.iter().map(|machine| machine.socket).filter(|other| *other != socket);
        others.flat_map(|other| [(socket, other), (other, socket)]).collect()
    };

    match random.below(7) {
        0 | 1 => cut(world, &links_to(&world.machines), sleep_until(deadline)).await,
        2 => cut(world, &links_to(std::slice::from_ref(watched)), sleep_until(deadline)).await,
        3 => {
            world.trace.log(format_args!("{socket} hangs"));
            world.network.hang(socket, deadline);
        }
        4 => {
            world.trace.log(format_args!("{socket}'s disk is frozen"));
            victim.disk.freeze(deadline);
        }
        _ => {
            world.trace.log(format_args!("{socket} is slow"));
            world.network.slow(socket, Duration::from_millis(random.between(50, 400)));
            sleep_until(deadline).await;
            world.network.slow(socket, Duration::ZERO);
        }
    }
}

/// Writes one key several times, and then deletes it.
async fn write(
    world: &World,
    machine: &Machine,
    from: Instant,
    random: &SimRng,
) -> Vec<QuorumWrite> {
    sleep_until(from).await;
    let index = world.machines.iter().position(|other| other.socket == machine.socket).unwrap();
    let key = random.pick(world.keys());

    let mut writes = Vec::new();
    for number in 1..=WRITES {
        let action = if number < WRITES {
            Action::Put(format!("w{}", world.tick()))
        } else {
            Action::Delete
        };
        let request = Request::plain(key.clone(), Level::Quorum, action);
        let started_at = Instant::now();
        if let Response::Wrote(receipt) = send_recorded(world, CLIENT, index, request).await {
            writes.push(QuorumWrite {
                started_at,
                acknowledged: Instant::now(),
                key: key.clone(),
                version: receipt.version,
            });
        }
        sleep(Duration::from_millis(random.below(30))).await;
    }
    writes
}

/// Consumes a watch as fast as it delivers. Returns `None` if it could not be opened.
async fn follow(
    world: &World,
    machine: &Machine,
    from: Instant,
    deadline: Instant,
) -> Option<Stream> {
    sleep_until(from).await;
    let (node, process) = machine.node()?;
    let mut watch = node.watch("streams", Bytes::new(), None, TIMEOUTS).await.ok()?;
    let started_at = Instant::now();

    let mut changes = Vec::new();
    while Instant::now() < deadline && process.is_alive() {
        let Ok(update) = watch.next(Instant::now() + SECOND).await else {
            world.history.count("watch: closed during a long fault");
            break;
        };
        let now = Instant::now();
        changes
            .extend(update.changes.iter().map(|change| (now, change.key.clone(), change.version)));
    }
    Some(Stream { started_at, finished_at: Instant::now(), changes })
}
