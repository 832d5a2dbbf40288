//! The invariant "no clock follows a minority", and the clients that test it in worlds with wrong
//! clocks.
//!
//! A node whose wall clock is right has no timestamp more than `CLOCK_SKEW_MAX` ahead. The only
//! excuse is that enough clocks were ahead: half of all, or as many as acknowledge a write alone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::import::{ImportEntry, ImportLine, LineResult};
use a3_ports::{Clock, Entropy, PeerHandler, Spawn};
use a3_types::{Content, Hlc, Key, Level, Version, Writer, majority};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use crate::clients::operation;
use crate::clocks::{SKEW_MAX, Trouble};
use crate::history::{Ask, Request};
use crate::imports;
use crate::machine::Seeded;
use crate::world::World;

/// How long other members may still count a clock that was corrected.
const REMEMBERED: Duration = Duration::from_secs(31);
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// How far the lines of the client without an administrator's rights are ahead of the hybrid clock.
const LINES_AHEAD_MS: u64 = 240_000;
/// The number of the client with plain writes.
const WRITER: usize = 63;

/// Starts the check and the clients.
pub(crate) fn live(world: &Arc<World>, until: Instant) {
    world.life.spawn(check(world.clone()).boxed());
    let random = Seeded::new(world.seed, 64);
    if random.below(4) > 0 {
        world.life.spawn(writer(world.clone(), until).boxed());
    }
    if random.below(2) == 0 {
        world.life.spawn(imports::client(world.clone(), until).boxed());
        world.life.spawn(import_lines_ahead(world.clone(), until).boxed());
    }
}

/// Returns the levels of the world's plain writes. Few worlds have `one`, as it excuses any clock.
fn levels(world: &World) -> &'static [Level] {
    match Seeded::new(world.seed, 65).below(4) {
        0 => &[Level::One, Level::Quorum, Level::All, Level::Linearizable],
        _ => &[Level::Quorum, Level::All, Level::Linearizable],
    }
}

/// Checks the invariant until the world ends.
async fn check(world: Arc<World>) {
    let Some(clocks) = &world.clocks else { return };
    let write_needs =
        if levels(&world).contains(&Level::One) { 1 } else { majority(world.rf.into()) };
    let enough = write_needs.min(world.places.len().div_ceil(2));
    loop {
        sleep(CHECK_EVERY).await;
        let allowed_ms = excused_ms(&clocks.troubles.lock(), enough) + SKEW_MAX.as_millis() as u64;
        for place in &world.places {
            let (Some((node, _)), right_ms) = (place.node(), place.clock.right_ms()) else {
                continue;
            };
            let is_right = place.clock.wall_ms().abs_diff(right_ms) < 1_000;
            let ahead_ms = node.header(None).hlc.ms().saturating_sub(right_ms);
            if is_right && ahead_ms > allowed_ms {
                let (at, seconds) = (place.socket, world.trace.seconds(Instant::now()));
                return world.broken.lock().push(format!(
                    "a clock follows a minority: at {seconds:.3}, the timestamps of {at} are {ahead_ms} ms ahead"
                ));
            }
        }
    }
}

/// Returns the most that `enough` clocks were ahead at one time.
fn excused_ms(troubles: &[Trouble], enough: usize) -> u64 {
    let is_ahead = |trouble: &&Trouble| trouble.by_ms > 0;
    let has_enough = |trouble: &&Trouble| {
        let counts = |other: &&Trouble| {
            other.from <= trouble.from
                && other.until.is_none_or(|end| end + REMEMBERED >= trouble.from)
        };
        let ahead = troubles.iter().filter(is_ahead).filter(counts);
        ahead.flat_map(|other| &other.clocks).collect::<BTreeSet<_>>().len() >= enough
    };
    let excused = troubles.iter().filter(is_ahead).filter(has_enough);
    excused.map(|trouble| trouble.by_ms.unsigned_abs()).max().unwrap_or(0)
}

/// Writes and deletes the keys without conditions.
async fn writer(world: Arc<World>, until: Instant) {
    let random = Seeded::new(world.seed, WRITER as u64);
    let mut count = 0;
    while Instant::now() < until {
        sleep(Duration::from_millis(random.between(50, 2_000))).await;
        count += 1;
        let ask =
            if random.below(2) == 0 { Ask::Delete } else { Ask::Put(format!("c{WRITER}-{count}")) };
        let (key, level) = (random.pick(world.keys()).clone(), *random.pick(levels(&world)));
        let at = random.below(world.places.len() as u64) as usize;
        operation(&world, WRITER, at, Request::plain(key, level, ask)).await;
    }
}

/// Imports lines that are each some minutes ahead of the cluster's timestamps.
async fn import_lines_ahead(world: Arc<World>, until: Instant) {
    let random = Seeded::new(world.seed, 66);
    while Instant::now() < until {
        sleep(Duration::from_millis(random.between(500, 5_000))).await;
        let at = random.below(world.places.len() as u64) as usize;
        let Some((node, _)) = world.places[at].node() else { continue };
        let written = Hlc::from_ms(node.header(None).hlc.ms() + LINES_AHEAD_MS);
        let (version, content) = (Version::plain(written, Writer(u32::MAX)), Content::value("v"));
        let entry = ImportEntry::Exact { version, written, content };
        let line = ImportLine { number: 1, key: Key::new("ahead").unwrap(), entry };
        world.witness.may_be_taken_back(&line.key, version);
        if let Some(Ok(LineResult::Refused(_))) = imports::import(&world, at, line, None).await {
            world.history.count("clocks: a line ahead of the time was refused");
        }
    }
}
