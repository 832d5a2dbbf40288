//! Checks that a minority of fast clocks cannot drag the other nodes' hybrid logical clocks
//! forward, and runs clients that try to make that happen.
//!
//! A node with a correct wall clock must never have a timestamp more than `CLOCK_SKEW_MAX` ahead.
//! The check is waived if half of all clocks were fast, or enough of them to acknowledge a write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::import::{ImportEntry, ImportLine, LineResult};
use a3_ports::{Clock, Entropy, PeerHandler, Spawn};
use a3_types::{Content, Hlc, Key, Level, Version, WriterId, majority};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use crate::clients::send_recorded;
use crate::clocks::{ClockFault, SKEW_MAX};
use crate::history::{Action, Request};
use crate::imports;
use crate::runtime::SimRng;
use crate::world::World;

/// How long other members may keep using a clock's old reading after it is corrected.
const READING_LIFETIME: Duration = Duration::from_secs(31);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How far ahead of the hybrid clock the unprivileged client dates its imports.
const LINES_AHEAD_MS: u64 = 240_000;
/// Identifies the client that sends plain writes.
const WRITER: usize = 63;

/// Starts the check and the clients.
pub(crate) fn spawn(world: &Arc<World>, deadline: Instant) {
    world.harness.spawn(check(world.clone()).boxed());
    let random = SimRng::new(world.seed, 64);
    if random.below(4) > 0 {
        world.harness.spawn(writer(world.clone(), deadline).boxed());
    }
    if random.below(2) == 0 {
        world.harness.spawn(imports::client(world.clone(), deadline).boxed());
        world.harness.spawn(import_lines_ahead(world.clone(), deadline).boxed());
    }
}

/// Returns the consistency levels for plain writes. `one` is rare because it waives the check.
fn levels(world: &World) -> &'static [Level] {
    match SimRng::new(world.seed, 65).below(4) {
        0 => &[Level::One, Level::Quorum, Level::All, Level::Linearizable],
        _ => &[Level::Quorum, Level::All, Level::Linearizable],
    }
}

/// Checks the invariant periodically for the rest of the run.
async fn check(world: Arc<World>) {
    let Some(clocks) = &world.clocks else { return };
    let write_quorum =
        if levels(&world).contains(&Level::One) { 1 } else { majority(world.rf.into()) };
    let threshold = write_quorum.min(world.machines.len().div_ceil(2));

    loop {
        sleep(CHECK_INTERVAL).await;
        let allowed_ms =
            tolerated_skew_ms(&clocks.faults.lock(), threshold) + SKEW_MAX.as_millis() as u64;
        for machine in &world.machines {
            let Some((node, _)) = machine.node() else { continue };
            let true_time_ms = machine.clock.true_time_ms();
            let is_right = machine.clock.wall_ms().abs_diff(true_time_ms) < 1_000;
            let ahead_ms = node.header(None).hlc.ms().saturating_sub(true_time_ms);

            if is_right && ahead_ms > allowed_ms {
                let socket = machine.socket;
                let seconds = world.trace.seconds(Instant::now());
                return world.report(format!(
                    "a minority of fast clocks advanced a hybrid clock: at {seconds:.3}, \
                     {socket}'s timestamps are {ahead_ms} ms ahead"
                ));
            }
        }
    }
}

/// Returns the largest skew injected while at least `threshold` clocks were fast.
fn tolerated_skew_ms(faults: &[ClockFault], threshold: usize) -> u64 {
    let is_ahead = |fault: &&ClockFault| fault.by_ms > 0;
    let has_enough = |fault: &&ClockFault| {
        let overlaps = |other: &&ClockFault| {
            other.from <= fault.from
                && other.to.is_none_or(|end| end + READING_LIFETIME >= fault.from)
        };
        let ahead = faults.iter().filter(is_ahead).filter(overlaps);
        ahead.flat_map(|other| &other.clocks).collect::<BTreeSet<_>>().len() >= threshold
    };

    let excused = faults.iter().filter(is_ahead).filter(has_enough);
    excused.map(|fault| fault.by_ms.unsigned_abs()).max().unwrap_or(0)
}

/// Writes and deletes the keys without conditions.
async fn writer(world: Arc<World>, deadline: Instant) {
    let random = SimRng::new(world.seed, WRITER as u64);
    let mut count = 0;

    while Instant::now() < deadline {
        sleep(Duration::from_millis(random.between(50, 2_000))).await;
        count += 1;
        let action = if random.below(2) == 0 {
            Action::Delete
        } else {
            Action::Put(format!("c{WRITER}-{count}"))
        };
        let key = random.pick(world.keys()).clone();
        let level = *random.pick(levels(&world));
        let index = random.below(world.machines.len() as u64) as usize;
        send_recorded(&world, WRITER, index, Request::plain(key, level, action)).await;
    }
}

/// Imports records dated a few minutes ahead of the cluster's timestamps.
async fn import_lines_ahead(world: Arc<World>, deadline: Instant) {
    let random = SimRng::new(world.seed, 66);
    while Instant::now() < deadline {
        sleep(Duration::from_millis(random.between(500, 5_000))).await;
        let index = random.below(world.machines.len() as u64) as usize;
        let Some((node, _)) = world.machines[index].node() else { continue };

        let written = Hlc::from_ms(node.header(None).hlc.ms() + LINES_AHEAD_MS);
        let version = Version::plain(written, WriterId(u32::MAX));
        let content = Content::value("v");
        let entry = ImportEntry::Exact { version, written, content };
        let line = ImportLine { number: 1, key: Key::new("ahead").unwrap(), entry };

        world.record_log.allow_retraction(&line.key, version);
        if let Some(Ok(LineResult::Refused(_))) = imports::import(&world, index, line, None).await {
            world.history.count("clocks: an import from the future was rejected");
        }
    }
}
