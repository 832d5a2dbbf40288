//! The simulator: whole clusters in one thread and in virtual time. The nodes run the real code.
//! Their disks, clocks, network and randomness are simulated. A seed decides everything, so a
//! failure can be replayed.
//!
//! One seed is one run. A cluster is bootstrapped, and clients read and write. Meanwhile nodes
//! crash, hang, lose the network, lose disks, and run with wrong clocks. Then all faults end, the
//! cluster recovers, and `checks` verifies the result. `docs/simulation.md` describes it in full.
//!
//! `SIM_SEEDS=first..last` runs these seeds, without the last one. `SIM_ONLY` runs only the seeds
//! of one kind. `SIM_LINES` is the number of events to print for a failure, or for a single seed
//! that passes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod aging;
mod availability;
mod changes;
mod checks;
mod clients;
mod clocks;
mod counters;
mod degradation;
mod disk;
mod faults;
mod full_disks;
mod healing;
mod history;
mod hybrid_clocks;
mod imports;
mod lagging_members;
mod listing;
mod machine;
mod names;
mod network;
mod operator;
mod replaced_instance;
mod restores;
mod streams;
mod tokens;
mod watch;
mod weather;
mod world;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::Spawn;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use history::Tally;
use world::World;

/// The allocator of the program. The system allocator would cost a fifth of the run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The seeds that `cargo test` runs.
const SEEDS: Range<u64> = 0..16;
/// The seeds that reach all events of [`MET`].
const COVERING_SEEDS: Range<u64> = 0..200;
/// How long clients and faults are active, in virtual seconds.
const STORM: Range<u64> = 2..7;
/// As `STORM`, in worlds with rivals: two replicas become rivals only after some seconds.
const RIVALS_STORM: Range<u64> = 6..10;
/// As `STORM`, in worlds where a disk goes back in time: its node starts three times until it
/// serves again.
const AGING_STORM: Range<u64> = 14..24;
/// As `STORM`, in worlds whose topology changes: a change takes a second or more.
const CHANGING_STORM: Range<u64> = 6..14;
/// As `STORM`, in worlds where a live member is replaced: the replacement takes a minute.
const SUCCESSION_STORM: Range<u64> = 86..90;
/// As `STORM`, in worlds that purge tombstones.
const LONG_STORM: Range<u64> = 20..60;
/// The number of trace lines that a failure prints, unless `SIM_LINES` sets it.
const SHOWN: usize = 160;

/// Events that the covering seeds must reach. Without them the seeds prove little.
const MET: &[&str] = &[
    "touch: written",
    "touch: condition failed",
    "linearizable read: read, ended",
    "conditional: written",
    "conditional: condition failed",
    "conditional: conflict",
    "conditional: key reused",
    "conditional: unknown",
    "conditional: disk full",
    "linearizable read: read",
    "linearizable write: written",
    "linearizable write: clock skew",
    "plain write: written, not strict",
    "plain read: read, not strict",
    "counters: added",
    "counters: merged",
    "counters: out of range",
    "counters: too large",
    "counters: not upgraded",
    "counters: a repeat got the same answer",
    "counters: additions shared a ballot",
    "counters: additions of a batch shared a ballot",
    "restore: a client wrote the same key",
    "tokens: revoked",
    "tokens: a revocation failed",
    "tokens: a node waited for the list",
    "list: Strict",
    "list: Covered",
    "watch: told",
    "watch: moved",
    "watch: forgotten",
    "watch: ended by a lasting fault",
    "change: a world came to another topology",
    "change: joins",
    "change: leaves",
    "change: taken back",
    "change: moves to a zone",
    "change: copies, 5 to 3",
    "change: copies, 3 to 1",
    "succession: another instance had the place of one that lived",
    "succession: both were asked",
    "aging: a disk went back in time",
    "aging: its node got the lost data back",
    "operator: a record from before a purge was imported",
    "operator: an older disk after a rolling restart",
    "operator: the cluster was recovered",
    "clocks: a lock was taken again",
    "clocks: a minority started first, with its clocks ahead",
    "clocks: a line ahead of the time was refused",
    "full disks: all rejected a write",
    "full disks: an overruled request was repeated",
    "sickness: Firewall",
    "sickness: Frozen",
    "sickness: Full",
    "sickness: Slow",
    "sickness: Stalls",
    "upgrade: the features were switched on",
];

struct Run {
    verdict: Result<(), String>,
    tally: Tally,
    trace: Vec<String>,
}

/// Runs one seed: bootstrap, storm, recovery and checks.
fn run(seed: u64, traced: bool) -> Run {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let world = World::new(seed, traced);
        let verdict = live(&world).await;
        world.close();
        Run { verdict, tally: world.history.tally(), trace: world.trace.lines() }
    })
}

fn storm_of(world: &World) -> Range<u64> {
    match () {
        () if world.clocks.is_some() => clocks::storm(world.seed),
        () if world.predecessor.is_some() => SUCCESSION_STORM,
        () if world.grace.is_some() => LONG_STORM,
        () if world.changes() => CHANGING_STORM,
        () if aging::is_in(world) => AGING_STORM,
        () if faults::are_rivals(world) => RIVALS_STORM,
        () => STORM,
    }
}

async fn live(world: &Arc<World>) -> Result<(), String> {
    clocks::before_the_start(world);
    let lost_at = restores::time_of_the_loss(world);
    world.found().await?;
    if operator::is_in(world.seed) {
        return operator::live(world).await;
    }
    let storm = storm_of(world);
    let until = Instant::now() + Duration::from_secs(world.random.between(storm.start, storm.end));
    if world.clocks.is_some() {
        clocks::live(world, until);
        hybrid_clocks::live(world, until);
    } else {
        world.life.spawn(faults::faults(world.clone(), until).boxed());
        let clients = world.random.between(2, 5) + if world.has_crowd() { 6 } else { 0 };
        for number in 0..clients as usize {
            world.life.spawn(clients::client(world.clone(), number, until).boxed());
        }
    }
    if faults::are_rivals(world) {
        world.life.spawn(faults::rivals(world.clone(), until).boxed());
    }
    world.life.spawn(replaced_instance::succeed(world.clone(), until).boxed());
    if aging::is_in(world) {
        world.life.spawn(aging::go_back(world.clone(), until).boxed());
    }
    if world.changes() {
        world.life.spawn(changes::changes(world.clone(), until).boxed());
        world.life.spawn(lagging_members::hearers(world.clone(), until).boxed());
    }
    if listing::is_in(world.seed) && world.clocks.is_none() {
        world.life.spawn(listing::client(world.clone(), until).boxed());
    }
    if imports::is_in(world.seed) && world.clocks.is_none() {
        world.life.spawn(imports::client(world.clone(), until).boxed());
        world.life.spawn(restores::client(world.clone(), lost_at, until).boxed());
    }
    if watch::is_in(world.seed) && world.clocks.is_none() {
        world.life.spawn(watch::client(world.clone()).boxed());
    }
    let tokens = tokens::live(world, until);
    let counters = counters::live(world, until);
    sleep_until(until).await;
    // Requests in flight end, and nodes start again.
    sleep(Duration::from_secs(2)).await;
    let corrected = Instant::now();
    judge(world).await?;
    if let Some(counters) = counters {
        checks::counters::all(world, &counters).await?;
    }
    if degradation::is_in(world.seed) {
        degradation::costs_no_more_than_death(world, corrected).await?;
        judge(world).await?;
    }
    if full_disks::is_in(world) {
        full_disks::results_are_true(world, corrected).await?;
        judge(world).await?;
    }
    if availability::is_in(world) {
        availability::holds(world, corrected).await?;
        judge(world).await?;
    }
    tokens::agree(world, &tokens).await?;
    if watch::is_in(world.seed) && world.clocks.is_none() {
        streams::stay_truthful(world).await?;
    }
    Ok(())
}

/// Ends all faults, waits until the cluster has recovered, and runs every check.
async fn judge(world: &World) -> Result<(), String> {
    world.heal().await?;
    if watch::is_in(world.seed) && world.clocks.is_none() {
        sleep(watch::LAST_WORDS).await;
    }
    checks::all(world).await
}

/// Returns the seeds of `SIM_SEEDS`, or the usual ones.
fn seeds() -> Range<u64> {
    let Ok(wanted) = std::env::var("SIM_SEEDS") else { return SEEDS };
    let parsed = wanted.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
    parsed.unwrap_or_else(|| panic!("SIM_SEEDS={wanted} is not like 0..200"))
}

/// Returns the filter of `SIM_ONLY`, which selects the seeds to run.
fn only() -> fn(u64) -> bool {
    match std::env::var("SIM_ONLY").as_deref() {
        Ok("changes") => |seed| changes::outsiders(seed) > 0,
        Ok("clocks") => |seed| World::new(seed, false).clocks.is_some(),
        Ok("succession") => |seed| World::new(seed, false).predecessor.is_some(),
        Ok("aging") => |seed| aging::is_in(&World::new(seed, false)),
        Ok("availability") => |seed| availability::is_in(&World::new(seed, false)),
        Ok("batches") => |seed| counters::has_batches(&World::new(seed, false)),
        Ok("counters") => |seed| counters::is_in(&World::new(seed, false)),
        Ok("crowds") => |seed| World::new(seed, false).has_crowd(),
        Ok("full") => |seed| full_disks::is_in(&World::new(seed, false)),
        Ok("purges") => |seed| World::new(seed, false).grace.is_some(),
        Ok("rivals") => |seed| faults::are_rivals(&World::new(seed, false)),
        Ok("sickness") => degradation::is_in,
        Ok("imports") => imports::is_in,
        Ok("listings") => listing::is_in,
        Ok("operator") => operator::is_in,
        Ok("tokens") => tokens::is_in,
        Ok("watches") => watch::is_in,
        Ok(other) => panic!(
            "SIM_ONLY={other} is none of aging, availability, batches, changes, clocks, counters, crowds, full, imports, listings, operator, purges, rivals, sickness, succession, tokens and watches"
        ),
        Err(_) => |_| true,
    }
}

/// Returns the last events of the key that a verdict names, or the last events of all keys.
fn transcript(trace: &[String], why: &str) -> String {
    let shown =
        std::env::var("SIM_LINES").ok().and_then(|lines| lines.parse().ok()).unwrap_or(SHOWN);
    let key = why.find("Key(").and_then(|at| why[at..].split_inclusive(')').next());
    let concerns =
        |line: &&String| key.is_none_or(|key| line.contains(key) || !line.contains("Key("));
    let mut last: Vec<&str> =
        trace.iter().rev().filter(concerns).take(shown).map(String::as_str).collect();
    last.reverse();
    last.join("\n")
}

/// Runs the seeds on two threads until one fails. Returns the lowest seed that failed, and the
/// counted events.
fn run_all(seeds: Range<u64>) -> (Option<u64>, Tally) {
    let (next, failed, total) =
        (AtomicU64::new(seeds.start), AtomicU64::new(u64::MAX), Mutex::new(Tally::new()));
    let only = only();
    let work = || loop {
        let seed = next.fetch_add(1, Ordering::SeqCst);
        if seed >= seeds.end || seed > failed.load(Ordering::SeqCst) {
            return;
        }
        if !only(seed) {
            continue;
        }
        let Run { verdict, tally, .. } = run(seed, false);
        if verdict.is_err() {
            failed.fetch_min(seed, Ordering::SeqCst);
        }
        let mut total = total.lock();
        tally.into_iter().for_each(|(what, count)| *total.entry(what).or_default() += count);
    };
    std::thread::scope(|threads| {
        threads.spawn(work);
        work();
    });
    let failed = Some(failed.into_inner()).filter(|seed| *seed < u64::MAX);
    (failed, total.into_inner())
}

#[test]
fn same_seed_produces_the_same_trace() {
    check_replay(0..3);
}

fn check_replay(seeds: Range<u64>) {
    let mut registers = false;
    for seed in seeds {
        let (once, again) = (run(seed, true).trace, run(seed, true).trace);
        registers |= once.iter().any(|line| line.contains(" accepts "));
        let differs = once.iter().zip(&again).position(|(a, b)| a != b);
        if let Some(at) = differs {
            panic!(
                "seed {seed} went another way at line {at}:\n{}\n{}",
                once[..=at].join("\n"),
                again[at]
            );
        }
        assert_eq!(once.len(), again.len());
    }
    assert!(registers, "of registers too");
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn more_seeds_produce_the_same_trace() {
    check_replay(0..8);
}

#[test]
fn every_seed_holds() {
    check_seeds(seeds());
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn covering_seeds_hold_and_reach_all_events() {
    check_seeds(COVERING_SEEDS);
}

fn check_seeds(seeds: Range<u64>) {
    let (failed, tally) = run_all(seeds.clone());
    for (what, count) in &tally {
        println!("{count:>9} {what}");
    }
    let Some(seed) = failed else {
        if std::env::var_os("SIM_LINES").is_some() && seeds.clone().count() == 1 {
            println!("{}", transcript(&run(seeds.start, true).trace, ""));
        }
        let missing: Vec<&str> =
            MET.iter().copied().filter(|what| !tally.contains_key(*what)).collect();
        assert!(seeds != COVERING_SEEDS || missing.is_empty(), "never met: {missing:?}");
        return;
    };
    let Run { verdict, trace, .. } = run(seed, true);
    let why = verdict
        .err()
        .unwrap_or_else(|| "it held when it was run once more: it does not replay".into());
    let last = transcript(&trace, &why);
    let replay = format!("SIM_SEEDS={seed}..{} cargo test --test sim every_seed_holds", seed + 1);
    panic!("{last}\n\nseed {seed}: {why}\n\nreplay it: {replay}");
}
