//! Watches that stay at one node while a fault lasts. The faults of a storm are too short to show a
//! stream that looks alive and reports nothing.
//!
//! This is the last phase of a world with watches. In most rounds several watches share the feed of
//! their node, and more of them join between the writes.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_ports::Entropy;
use a3_types::{Key, Level, Version};
use bytes::Bytes;
use futures_util::future::{join_all, join3};
use tokio::time::{Instant, sleep, sleep_until};

use crate::checks::watch::{REPORTED_WITHIN, ascends, reports_or_ends};
use crate::clients::operation;
use crate::faults::cut;
use crate::history::{Ask, Request, Told};
use crate::machine::Seeded;
use crate::world::{Place, World};

const ROUNDS: usize = 2;
const WRITES: u64 = 8;
const SECOND: Duration = Duration::from_secs(1);
/// The client number of this phase in the history.
const CLIENT: usize = 87;

/// All that one connection received.
pub(crate) struct Stream {
    pub(crate) began: Instant,
    /// When the node ended the stream, or the client left.
    pub(crate) ended: Instant,
    pub(crate) changes: Vec<(Instant, Key, Version)>,
}

pub(crate) struct StrictWrite {
    pub(crate) began: Instant,
    pub(crate) acknowledged: Instant,
    pub(crate) key: Key,
    pub(crate) version: Version,
}

pub(crate) async fn stay_truthful(world: &World) -> Result<(), String> {
    let random = Seeded::new(world.seed, 87);
    for _ in 0..ROUNDS {
        let members = world.member_places();
        let [watched, victim, writer] = [(); 3].map(|()| *random.pick(&members));
        let (now, is_shared) = (Instant::now(), random.below(4) > 0);
        let (fault_at, writes_at) = (now + SECOND, now + 2 * SECOND);
        let healed_at = writes_at + REPORTED_WITHIN + 2 * SECOND;
        let joining = (0..6).map(|_| writes_at + Duration::from_millis(random.below(200)));
        let starts = [now; 3].into_iter().chain(joining).take(if is_shared { 9 } else { 1 });
        let (streams, writes, ()) = join3(
            join_all(starts.map(|at| follow(world, watched, at, healed_at + 3 * SECOND))),
            write(world, writer, writes_at, &random),
            fault(world, (victim, watched), (fault_at, healed_at), &random),
        )
        .await;
        for stream in streams.iter().flatten() {
            let verdict = ascends(stream).and_then(|()| reports_or_ends(stream, &writes));
            verdict.map_err(|why| format!("at {}, {why}", watched.socket))?;
        }
    }
    Ok(())
}

async fn fault(
    world: &World,
    (victim, watched): (&Place, &Place),
    (from, until): (Instant, Instant),
    random: &Seeded,
) {
    sleep_until(from).await;
    let sick = victim.socket;
    let links_to = |places: &[Place]| -> BTreeSet<_> {
        let others = places.iter().map(|place| place.socket).filter(|other| *other != sick);
        others.flat_map(|other| [(sick, other), (other, sick)]).collect()
    };
    match random.below(7) {
        0 | 1 => cut(world, &links_to(&world.places), sleep_until(until)).await,
        2 => cut(world, &links_to(std::slice::from_ref(watched)), sleep_until(until)).await,
        3 => {
            world.trace.note(format_args!("{sick} hangs"));
            world.network.hang(sick, until);
        }
        4 => {
            world.trace.note(format_args!("the disk of {sick} is frozen"));
            victim.disk.freeze(until);
        }
        _ => {
            world.trace.note(format_args!("{sick} is slow"));
            world.network.slow(sick, Duration::from_millis(random.between(50, 400)));
            sleep_until(until).await;
            world.network.slow(sick, Duration::ZERO);
        }
    }
}

/// Writes one key several times, and then deletes it.
async fn write(world: &World, place: &Place, from: Instant, random: &Seeded) -> Vec<StrictWrite> {
    sleep_until(from).await;
    let at = world.places.iter().position(|one| one.socket == place.socket).unwrap();
    let (key, mut writes) = (random.pick(world.keys()), Vec::new());
    for number in 1..=WRITES {
        let ask =
            if number < WRITES { Ask::Put(format!("w{}", world.tick())) } else { Ask::Delete };
        let (began, request) = (Instant::now(), Request::plain(key.clone(), Level::Quorum, ask));
        if let Told::Wrote(receipt) = operation(world, CLIENT, at, request).await
            && receipt.strict
        {
            let (key, version) = (key.clone(), receipt.version);
            writes.push(StrictWrite { began, acknowledged: Instant::now(), key, version });
        }
        sleep(Duration::from_millis(random.below(30))).await;
    }
    writes
}

/// Reads a watch without a pause. Returns `None` if it could not begin.
async fn follow(world: &World, place: &Place, from: Instant, until: Instant) -> Option<Stream> {
    sleep_until(from).await;
    let (node, life) = place.node()?;
    let mut watch = node.watch("streams", Bytes::new(), None, from + SECOND).await.ok()?;
    let (began, mut changes) = (Instant::now(), Vec::new());
    while Instant::now() < until && life.is_alive() {
        let Ok(update) = watch.next(Instant::now() + SECOND).await else {
            world.history.count("watch: ended by a lasting fault");
            break;
        };
        let now = Instant::now();
        changes.extend(update.changes.iter().map(|one| (now, one.key.clone(), one.version)));
    }
    Some(Stream { began, ended: Instant::now(), changes })
}
