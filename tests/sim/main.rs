//! A deterministic simulator that runs whole clusters on one thread, in virtual time. The nodes
//! execute the real code, while their disks, clocks, network and randomness are simulated. One seed
//! determines everything, so any failure can be replayed.
//!
//! Each run bootstraps a cluster and then enters the *storm*, during which clients read and write
//! while nodes crash, hang, become partitioned, lose disks and suffer clock skew. Afterward the
//! faults are cleared, the cluster recovers, and `checks` verifies the history. See
//! `docs/simulation.md` for details.
//!
//! `SIM_SEEDS=start..end` selects a half-open range of seeds, and `SIM_ONLY` narrows it to one kind
//! of run. `SIM_LINES` sets how many events are printed for a failure, or for a single seed that
//! passes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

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
mod idempotency;
mod imports;
mod lagging_members;
mod listing;
mod network;
mod network_profile;
mod operator;
mod record_log;
mod replaced_instance;
mod restores;
mod rollback;
mod runtime;
mod streams;
mod tokens;
mod watch;
mod world;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::Spawn;
use a3_types::Hlc;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use history::Tally;
use world::World;

/// The same allocator as in production. The system allocator would cost a fifth of the run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The seeds that `cargo test` runs.
const SEEDS: Range<u64> = 0..16;
/// Together, these seeds trigger every event in [`REQUIRED_EVENTS`].
const COVERING_SEEDS: Range<u64> = 0..200;
/// How long clients and faults are active, in virtual seconds.
const STORM_SECS: Range<u64> = 2..7;
/// Two replicas take a few seconds to notice a cut link and start competing as proposers.
const RIVALS_STORM_SECS: Range<u64> = 6..10;
/// After a disk rollback, a node has to start three times before it serves requests again.
const ROLLBACK_STORM_SECS: Range<u64> = 14..24;
/// Each topology change takes at least a second.
const TOPOLOGY_STORM_SECS: Range<u64> = 6..14;
/// Replacing a live member takes a minute.
const REPLACEMENT_STORM_SECS: Range<u64> = 86..90;
/// Tombstones must outlive the grace period before they can be purged.
const PURGE_STORM_SECS: Range<u64> = 20..60;
/// The number of trace lines that a failure prints, unless `SIM_LINES` sets it.
const DEFAULT_TRACE_LINES: usize = 160;

/// Events that must occur in the covering seeds, because an uneventful run passes every check.
const REQUIRED_EVENTS: &[&str] = &[
    "touch: written",
    "touch: condition failed",
    "linearizable read: read, expired",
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
    "counters: a retry returned the same result",
    "counters: increments shared a ballot",
    "counters: batched increments shared a ballot",
    "restore: a client wrote the same key",
    "tokens: revoked",
    "tokens: a revocation failed",
    "tokens: a node waited for the list",
    "list: Strict",
    "list: Covered",
    "watch: reported changes",
    "watch: moved",
    "watch: cursor expired",
    "watch: closed during a long fault",
    "change: the epoch advanced",
    "change: join",
    "change: leave",
    "change: aborted",
    "change: new zone",
    "change: replication factor 5 to 3",
    "change: replication factor 3 to 1",
    "succession: a live member was replaced",
    "succession: the replaced instance received requests",
    "rollback: a disk was rolled back",
    "rollback: the node recovered its data",
    "operator: a record from before a purge was imported",
    "operator: a disk rollback after a rolling restart",
    "operator: the cluster was recovered",
    "clocks: a lock was reacquired",
    "clocks: a minority started first, with its clocks ahead",
    "clocks: an import from the future was rejected",
    "full disks: every replica rejected a write",
    "full disks: a preempted request was retried",
    "degradation: Firewall",
    "degradation: Frozen",
    "degradation: Full",
    "degradation: Slow",
    "degradation: Stalls",
    "upgrade: the features were enabled",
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
        let verdict = simulate(&world).await;
        world.close();

        Run { verdict, tally: world.history.tally(), trace: world.trace.lines() }
    })
}

fn storm_secs(world: &World) -> Range<u64> {
    if world.clocks.is_some() {
        clocks::storm(world.seed)
    } else if world.predecessor.is_some() {
        REPLACEMENT_STORM_SECS
    } else if world.grace.is_some() {
        PURGE_STORM_SECS
    } else if world.changes_topology() {
        TOPOLOGY_STORM_SECS
    } else if rollback::is_enabled(world) {
        ROLLBACK_STORM_SECS
    } else if faults::has_rival_proposers(world) {
        RIVALS_STORM_SECS
    } else {
        STORM_SECS
    }
}

async fn simulate(world: &Arc<World>) -> Result<(), String> {
    clocks::skew_before_start(world);
    let lost_at = restores::lost_cluster_time(world);
    world.bootstrap().await?;
    if operator::is_enabled(world.seed) {
        return operator::run(world).await;
    }

    let storm = storm_secs(world);
    let deadline =
        Instant::now() + Duration::from_secs(world.random.between(storm.start, storm.end));
    spawn_storm(world, deadline);
    spawn_optional_clients(world, lost_at, deadline);
    let tokens = tokens::spawn(world, deadline);
    let counters = counters::spawn(world, deadline);
    sleep_until(deadline).await;

    // Let pending requests finish and crashed nodes restart.
    sleep(Duration::from_secs(2)).await;
    let clocks_corrected_at = Instant::now();
    recover_and_check(world).await?;
    if let Some(counters) = counters {
        checks::counters::all(world, &counters).await?;
    }

    run_phases_after_recovery(world, clocks_corrected_at).await?;
    tokens::wait_for_agreement(world, &tokens).await?;
    if has_watches(world) {
        streams::run(world).await?;
    }
    Ok(())
}

/// Starts the main clients and every source of faults.
fn spawn_storm(world: &Arc<World>, deadline: Instant) {
    if world.clocks.is_some() {
        clocks::spawn(world, deadline);
        hybrid_clocks::spawn(world, deadline);
    } else {
        world.harness.spawn(faults::run(world.clone(), deadline).boxed());
        let clients = world.random.between(2, 5) + if world.has_contention() { 6 } else { 0 };
        for number in 0..clients as usize {
            world.harness.spawn(clients::client(world.clone(), number, deadline).boxed());
        }
    }

    if faults::has_rival_proposers(world) {
        world.harness.spawn(faults::separate_proposers(world.clone(), deadline).boxed());
    }
    world.harness.spawn(replaced_instance::run(world.clone(), deadline).boxed());
    if rollback::is_enabled(world) {
        world.harness.spawn(rollback::roll_back(world.clone(), deadline).boxed());
    }
    if world.changes_topology() {
        world.harness.spawn(changes::run(world.clone(), deadline).boxed());
        world.harness.spawn(lagging_members::run(world.clone(), deadline).boxed());
    }
}

fn spawn_optional_clients(world: &Arc<World>, lost_at: Hlc, deadline: Instant) {
    if listing::is_enabled(world.seed) && world.clocks.is_none() {
        world.harness.spawn(listing::client(world.clone(), deadline).boxed());
    }
    if imports::is_enabled(world.seed) && world.clocks.is_none() {
        world.harness.spawn(imports::client(world.clone(), deadline).boxed());
        world.harness.spawn(restores::client(world.clone(), lost_at, deadline).boxed());
    }
    if has_watches(world) {
        world.harness.spawn(watch::client(world.clone()).boxed());
    }
}

fn has_watches(world: &World) -> bool {
    watch::is_enabled(world.seed) && world.clocks.is_none()
}

/// Runs the scenarios that need a healthy cluster to start from.
async fn run_phases_after_recovery(
    world: &Arc<World>,
    clocks_corrected_at: Instant,
) -> Result<(), String> {
    if degradation::is_enabled(world.seed) {
        degradation::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }
    if full_disks::is_enabled(world) {
        full_disks::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }
    if availability::is_enabled(world) {
        availability::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }

    Ok(())
}

/// Clears all faults, waits for the cluster to recover, and runs every check.
async fn recover_and_check(world: &World) -> Result<(), String> {
    world.heal().await?;
    if has_watches(world) {
        sleep(watch::CATCH_UP_DELAY).await;
    }
    checks::all(world).await
}

/// Returns the range in `SIM_SEEDS`, or the default range if the variable is not set.
fn seeds() -> Range<u64> {
    let Ok(wanted) = std::env::var("SIM_SEEDS") else { return SEEDS };
    let parsed = wanted.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
    parsed.unwrap_or_else(|| panic!("invalid SIM_SEEDS={wanted}; expected a range such as 0..200"))
}

/// Returns the filter of `SIM_ONLY`, which selects the seeds to run.
fn seed_filter() -> fn(u64) -> bool {
    match std::env::var("SIM_ONLY").as_deref() {
        Ok("changes") => |seed| changes::spare_count(seed) > 0,
        Ok("clocks") => |seed| World::new(seed, false).clocks.is_some(),
        Ok("succession") => |seed| World::new(seed, false).predecessor.is_some(),
        Ok("aging") => |seed| rollback::is_enabled(&World::new(seed, false)),
        Ok("availability") => |seed| availability::is_enabled(&World::new(seed, false)),
        Ok("batches") => |seed| counters::has_batches(&World::new(seed, false)),
        Ok("counters") => |seed| counters::is_enabled(&World::new(seed, false)),
        Ok("crowds") => |seed| World::new(seed, false).has_contention(),
        Ok("full") => |seed| full_disks::is_enabled(&World::new(seed, false)),
        Ok("purges") => |seed| World::new(seed, false).grace.is_some(),
        Ok("rivals") => |seed| faults::has_rival_proposers(&World::new(seed, false)),
        Ok("sickness") => degradation::is_enabled,
        Ok("imports") => imports::is_enabled,
        Ok("listings") => listing::is_enabled,
        Ok("operator") => operator::is_enabled,
        Ok("tokens") => tokens::is_enabled,
        Ok("watches") => watch::is_enabled,
        Ok(other) => panic!(
            "unknown SIM_ONLY={other}; expected aging, availability, batches, changes, clocks, \
             counters, crowds, full, imports, listings, operator, purges, rivals, sickness, \
             succession, tokens or watches"
        ),
        Err(_) => |_| true,
    }
}

/// Returns the tail of the trace. If the violation mentions a key, events about other keys are left
/// out.
fn transcript(trace: &[String], reason: &str) -> String {
    let line_limit = std::env::var("SIM_LINES")
        .ok()
        .and_then(|lines| lines.parse().ok())
        .unwrap_or(DEFAULT_TRACE_LINES);
    let key = reason.find("Key(").and_then(|index| reason[index..].split_inclusive(')').next());
    let is_relevant =
        |line: &&String| key.is_none_or(|key| line.contains(key) || !line.contains("Key("));

    let mut last: Vec<&str> =
        trace.iter().rev().filter(is_relevant).take(line_limit).map(String::as_str).collect();
    last.reverse();
    last.join("\n")
}

/// Runs the seeds on two threads until one fails. Returns the lowest seed that failed, and the
/// counted events.
fn run_all(seeds: Range<u64>) -> (Option<u64>, Tally) {
    let next = AtomicU64::new(seeds.start);
    let failed = AtomicU64::new(u64::MAX);
    let total = Mutex::new(Tally::new());

    let seed_filter = seed_filter();
    let work = || loop {
        let seed = next.fetch_add(1, Ordering::SeqCst);
        if seed >= seeds.end || seed > failed.load(Ordering::SeqCst) {
            return;
        }
        if !seed_filter(seed) {
            continue;
        }

        let Run { verdict, tally, .. } = run(seed, false);
        if verdict.is_err() {
            failed.fetch_min(seed, Ordering::SeqCst);
        }

        let mut total = total.lock();
        for (event, count) in tally {
            *total.entry(event).or_default() += count;
        }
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
    let mut covers_paxos = false;
    for seed in seeds {
        let original = run(seed, true).trace;
        let replay = run(seed, true).trace;
        covers_paxos |= original.iter().any(|line| line.contains(" accepts "));

        let first_difference = original.iter().zip(&replay).position(|(a, b)| a != b);
        if let Some(index) = first_difference {
            panic!(
                "seed {seed} is not deterministic; the traces diverge at line {index}:\n{}\n{}",
                original[..=index].join("\n"),
                replay[index]
            );
        }
        assert_eq!(original.len(), replay.len());
    }

    assert!(covers_paxos, "the replayed seeds must exercise Paxos");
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
    for (event, count) in &tally {
        println!("{count:>9} {event}");
    }

    let Some(seed) = failed else {
        if std::env::var_os("SIM_LINES").is_some() && seeds.clone().count() == 1 {
            println!("{}", transcript(&run(seeds.start, true).trace, ""));
        }

        let missing: Vec<&str> =
            REQUIRED_EVENTS.iter().copied().filter(|event| !tally.contains_key(*event)).collect();
        assert!(
            seeds != COVERING_SEEDS || missing.is_empty(),
            "these required events never occurred: {missing:?}"
        );
        return;
    };

    let Run { verdict, trace, .. } = run(seed, true);
    let reason = verdict.err().unwrap_or_else(|| {
        "the failure did not recur on replay, so the run is not deterministic".into()
    });
    let last = transcript(&trace, &reason);
    let replay = format!("SIM_SEEDS={seed}..{} cargo test --test sim every_seed_holds", seed + 1);
    panic!("{last}\n\nseed {seed}: {reason}\n\nreplay it: {replay}");
}
