//! A deterministic simulator that runs whole clusters on one thread, in virtual time. The nodes
//! execute the real code, while their disks, clocks, network and randomness are simulated. One seed
//! determines everything, so any failure can be replayed.
//!
//! Each run bootstraps a cluster and then enters the *storm*, during which clients read and write
//! while nodes crash, hang, become partitioned, lose disks and suffer clock skew. Afterward the
//! faults are cleared, the cluster recovers, and `checks` verifies the history. See
//! `docs/simulation.md` for details. The `small` module runs the same nodes and checks with only a
//! few requests, in order to find a failure that fits in a picture.
//!
//! `SIM_SEEDS=start..end` selects a half-open range of seeds, and `SIM_ONLY` narrows it to one kind
//! of run. `SIM_LINES` sets how many events are printed for a failure, or for a single seed that
//! passes.
//!
//! These bugs would take too many seeds to find, so unit tests cover them:
//!
//! - Queued operations use the result of an outdated ballot.
//! - A result for retries leaves the register when only one replica has stored it.
//! - A linearizable write ignores the versions stored on a majority.
//! - The median clock uses a delayed reply.
//! - A node keeps its promises or its instance ID after a disk rollback.
//! - A purge drops a promise above the floor, or a new instance copies slots without their floors.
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
mod hindered_changes;
mod history;
mod hybrid_clocks;
mod idempotency;
mod imports;
mod lagging_members;
mod late_hints;
mod listing;
mod network;
mod network_profile;
mod operator;
mod partial_listings;
mod record_log;
mod recording;
mod replaced_instance;
mod restores;
mod retried_writes;
mod rollback;
mod runner;
mod runtime;
mod settings;
mod sites;
mod small;
mod streams;
mod tokens;
mod trace;
mod violation;
mod watch;
mod watch_restarts;
mod world;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::Spawn;
use a3_types::Hlc;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use history::Tally;
use runner::{Limits, Run};
use settings::Settings;
use violation::Verdict;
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
/// Far beyond what the longest runs need, even in a debug build on a busy machine.
const LIMITS: Limits = Limits { virtual_time: Duration::from_secs(2 * 3600), stall_secs: 120 };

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
    "overlap: checked with three nodes",
    "overlap: checked with more than three nodes",
    "overlap: checked through topology changes",
    "availability: one member down during a change",
    "counters: added",
    "counters: merged",
    "counters: out of range",
    "counters: too large",
    "counters: a retry returned the same result",
    "counters: increments shared a ballot",
    "counters: batched increments shared a ballot",
    "restore: a client wrote the same key",
    "tokens: revoked",
    "tokens: a revocation failed",
    "tokens: a node waited for the list",
    "list: strict",
    "list: sloppy",
    "list: partial",
    "retried write: completed its attempt",
    "retried write: failed after an update",
    "watch: reported changes",
    "watch: moved",
    "watch: cursor expired",
    "watch: closed during a long fault",
    "change: the epoch advanced",
    "change: join",
    "change: leave",
    "change: aborted",
    "change: new zone",
    "change: replication factor 4 to 2",
    "change: replication factor 3 to 1",
    "late hints: the group changed",
    "late hints: a dead replica was removed",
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
    "full disk in a change: Finished",
    "degradation: Firewall",
    "degradation: Frozen",
    "degradation: Full",
    "degradation: Slow",
    "degradation: Stalls",
    "sites: one was cut off",
    "upgrade: the features were enabled",
];

/// Runs one seed: bootstrap, storm, recovery and checks.
fn run(seed: u64, traced: bool) -> Run {
    runner::run(Settings::draw(seed), traced, LIMITS, simulate)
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
    } else if sites::is_enabled(world) {
        sites::STORM_SECS
    } else if faults::has_rival_proposers(world) {
        RIVALS_STORM_SECS
    } else {
        STORM_SECS
    }
}

async fn simulate(world: &Arc<World>) -> Verdict {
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
    if sites::is_enabled(world) {
        sleep(sites::ALLOWANCE_MAX).await;
    }
    let clocks_corrected_at = Instant::now();
    recover_and_check(world).await?;
    if let Some(counters) = counters {
        checks::counters::all(world, &counters).await?;
    }

    run_phases_after_recovery(world, clocks_corrected_at).await?;
    tokens::wait_for_agreement(world, &tokens).await?;
    if has_watches(world) {
        streams::run(world).await?;
        watch_restarts::run(world).await?;
    }
    run_phases_with_own_keys(world, clocks_corrected_at).await
}

/// Runs the scenarios that check their results themselves. They come last, because the other checks
/// do not know their keys.
async fn run_phases_with_own_keys(world: &Arc<World>, clocks_corrected_at: Instant) -> Verdict {
    if retried_writes::is_enabled(world.seed) {
        world.recover_without_purge().await?;
        retried_writes::run(world).await?;
    }
    if partial_listings::is_enabled(world) {
        sleep_until(clocks_corrected_at + availability::CLOCK_CORRECTION_DELAY).await;
        world.recover_without_purge().await?;
        partial_listings::run(world).await?;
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
    if sites::is_enabled(world) {
        world.harness.spawn(sites::lose_one(world.clone(), deadline).boxed());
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
async fn run_phases_after_recovery(world: &Arc<World>, clocks_corrected_at: Instant) -> Verdict {
    if degradation::is_enabled(world.seed) {
        degradation::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }
    if full_disks::is_enabled(world) {
        full_disks::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }
    if late_hints::is_enabled(world) {
        late_hints::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }
    if availability::is_enabled(world) {
        availability::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }
    if hindered_changes::is_enabled(world) {
        hindered_changes::run(world, clocks_corrected_at).await?;
        recover_and_check(world).await?;
    }

    Ok(())
}

/// Clears all faults, waits for the cluster to recover, and runs every check.
async fn recover_and_check(world: &World) -> Verdict {
    world.heal().await?;
    if has_watches(world) {
        sleep(watch::CATCH_UP_DELAY).await;
    }
    checks::all(world).await
}

/// Returns the filter of `SIM_ONLY`, which selects the seeds to run.
fn seed_filter() -> fn(u64) -> bool {
    fn world(seed: u64) -> Arc<World> {
        World::new(Settings::draw(seed), false)
    }

    match std::env::var("SIM_ONLY").as_deref() {
        Ok("changes") => |seed| changes::spare_count(seed) > 0,
        Ok("clocks") => |seed| world(seed).clocks.is_some(),
        Ok("succession") => |seed| world(seed).predecessor.is_some(),
        Ok("aging") => |seed| rollback::is_enabled(&world(seed)),
        Ok("availability") => |seed| availability::is_enabled(&world(seed)),
        Ok("batches") => |seed| counters::has_batches(&world(seed)),
        Ok("counters") => |seed| counters::is_enabled(&world(seed)),
        Ok("crowds") => |seed| world(seed).has_contention(),
        Ok("full") => |seed| full_disks::is_enabled(&world(seed)),
        Ok("hindered") => |seed| hindered_changes::is_enabled(&world(seed)),
        Ok("hints") => |seed| late_hints::is_enabled(&world(seed)),
        Ok("partial") => |seed| partial_listings::is_enabled(&world(seed)),
        Ok("purges") => |seed| world(seed).grace.is_some(),
        Ok("rivals") => |seed| faults::has_rival_proposers(&world(seed)),
        Ok("sites") => |seed| sites::is_enabled(&world(seed)),
        Ok("sickness") => degradation::is_enabled,
        Ok("imports") => imports::is_enabled,
        Ok("listings") => listing::is_enabled,
        Ok("retries") => retried_writes::is_enabled,
        Ok("operator") => operator::is_enabled,
        Ok("tokens") => tokens::is_enabled,
        Ok("watches") => watch::is_enabled,
        Ok(other) => panic!(
            "unknown SIM_ONLY={other}; expected aging, availability, batches, changes, clocks, \
             counters, crowds, full, hindered, hints, imports, listings, operator, partial, purges, \
             retries, rivals, sickness, sites, succession, tokens or watches"
        ),
        Err(_) => |_| true,
    }
}

/// Runs the seeds until one fails. Returns the lowest seed that failed, and the counted events.
fn run_all(seeds: Range<u64>) -> (Option<u64>, Tally) {
    let total = Mutex::new(Tally::new());
    let is_selected = seed_filter();

    let failure = runner::find_first(seeds, |seed| {
        if !is_selected(seed) {
            return None;
        }

        let Run { world, verdict } = run(seed, false);
        let mut total = total.lock();
        for (event, count) in world.history.tally() {
            *total.entry(event).or_default() += count;
        }
        verdict.err()
    });
    (failure.map(|(seed, _)| seed), total.into_inner())
}

#[test]
fn same_seed_produces_the_same_trace() {
    check_replay(0..3);
}

fn check_replay(seeds: Range<u64>) {
    let mut covers_paxos = false;
    for seed in seeds {
        let original = run(seed, true).world.trace.lines();
        let replay = run(seed, true).world.trace.lines();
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

/// Declared outside of `small`, so that an experiment runs nothing but the search.
#[test]
fn counterexample_is_shrunk_and_marked() {
    small::self_test::shrink_and_report_an_isolated_node();
}

#[test]
fn every_seed_holds() {
    check_seeds(runner::seeds_or(SEEDS));
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn covering_seeds_hold_and_reach_all_events() {
    check_seeds(COVERING_SEEDS);
}

fn check_seeds(seeds: Range<u64>) {
    let (failed, tally) = run_all(seeds.clone());
    if let Some(seed) = failed {
        panic!("{}", explain_failure(seed));
    }

    for (event, count) in &tally {
        println!("{count:>9} {event}");
    }
    if std::env::var_os("SIM_LINES").is_some() && seeds.clone().count() == 1 {
        println!("{}", run(seeds.start, true).world.trace.excerpt(None, &[None]));
    }

    let missing: Vec<&str> =
        REQUIRED_EVENTS.iter().copied().filter(|event| !tally.contains_key(*event)).collect();
    assert!(
        seeds != COVERING_SEEDS || missing.is_empty(),
        "these required events never occurred: {missing:?}"
    );
}

/// Runs a failing seed again, this time with a trace, and describes what led to the violation.
fn explain_failure(seed: u64) -> String {
    let Run { world, verdict } = run(seed, true);
    let violation = verdict.err().unwrap_or_else(|| {
        "the failure did not recur on replay, so the run is not deterministic".into()
    });

    let events = world.trace.excerpt(violation.key().as_deref(), &violation.times(&world.history));
    let replay = format!("SIM_SEEDS={seed}..{} cargo test --test sim every_seed_holds", seed + 1);
    format!("{events}\n\nseed {seed}: {violation}\n\nreplay it: {replay}")
}
