//! Searches for a failure that is small enough to draw: `cargo test --test sim small`.
//!
//! A *small world* has one key, up to twelve requests and a very bad network. A seed yields a
//! [`plan`] from one of the [`workloads`], [`execution`] carries it out, and the usual checks
//! decide whether it is a [`counterexample`]. If so, [`shrink`] removes whatever the failure does
//! not need, and [`report`] tells the story. None of these steps knows about any particular bug.

mod counterexample;
mod execution;
mod plan;
mod report;
pub(crate) mod self_test;
mod shrink;
mod workloads;

use std::io::Write as _;
use std::ops::Range;
use std::process::ExitCode;

use parking_lot::Mutex;

use crate::runner::{find_first, seeds_or};
use counterexample::{Counterexample, try_plan};
use plan::{PlannedRequest, Round, Verb};
use workloads::{WORKLOADS, plan_of, workload_of, worlds_per_pass};

#[test]
fn worlds_have_no_counterexample() -> ExitCode {
    let seeds = seeds_or(0..worlds_per_pass());
    if let Some((seed, found)) = search(seeds.clone()) {
        let found = with_final_read(shrink::shrink(found));
        println!("{}", report::publish(seed, &found));
        return ExitCode::FAILURE;
    }

    // Unlike `println!`, this is shown even though the test passes.
    writeln!(std::io::stdout(), "{}", describe_search(seeds)).unwrap();
    ExitCode::SUCCESS
}

/// Returns the first counterexample that clients can see or, failing that, the first internal one.
fn search(seeds: Range<u64>) -> Option<(u64, Counterexample)> {
    let first_internal = Mutex::new(None);
    let visible = find_first(seeds, |seed| {
        let found = try_plan(plan_of(seed))?;
        if !found.is_internal {
            return Some(found);
        }

        let mut first = first_internal.lock();
        if first.as_ref().is_none_or(|(lowest, _)| seed < *lowest) {
            *first = Some((seed, found));
        }
        None
    });
    visible.or(first_internal.into_inner())
}

/// Adds a read if the violation ends with a plain write. The version in the write's response proves
/// that it was lost, but a read that misses its value is more convincing.
fn with_final_read(found: Counterexample) -> Counterexample {
    let offender = found.violation.operations.last();
    let is_plain_write =
        offender.is_some_and(|op| op.receipt().is_some() && op.request.conditional.is_none());
    let Some(&last) = found.plan.requests().last() else { return found };
    if found.is_internal || !is_plain_write {
        return found;
    }

    let mut plan = found.plan.clone();
    let read = PlannedRequest { verb: Verb::Get, delay_ms: 0, ..last };
    plan.rounds.push(Round { requests: vec![read], faults: Vec::new() });
    try_plan(plan).filter(|extended| !extended.is_internal).unwrap_or(found)
}

fn describe_search(seeds: Range<u64>) -> String {
    let mut text = format!(
        "No counterexample in the small worlds {seeds:?}. Each has one key and a few requests, with\n\
         lost and late messages, cut links, crashes and wrong clocks:\n"
    );
    for workload in &WORKLOADS {
        let count = seeds.clone().filter(|seed| workload_of(*seed).name == workload.name).count();
        if count > 0 {
            text += &format!("{count:>8} with {}\n", workload.name);
        }
    }

    let further = seeds.end..seeds.end.saturating_add(10 * worlds_per_pass());
    format!(
        "{text}To search further: SIM_SEEDS={further:?} cargo test --test sim small\n\
         Purges, membership changes and disk faults need large worlds: tests/sim/run-seeds 0..2000"
    )
}
