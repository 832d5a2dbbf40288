//! Simplifies a counterexample, one edit at a time, for as long as it keeps failing.

use a3_protocol::faults::MessageFate;

use super::counterexample::{AVAILABILITY, Counterexample, try_plan};
use super::plan::{Fault, Plan, PlannedRequest, Round, Verb};
use crate::runner::{TERMINATION, find_first};

/// Each kind of edit returns all the plans that it can make from one plan.
const EDITS: [fn(&Plan) -> Vec<Plan>; 7] = [
    without_a_round,
    without_a_request,
    without_faults,
    with_a_round_split,
    with_a_request_changed,
    with_a_message_lost,
    with_one_slow_clock,
];

pub(super) fn shrink(mut best: Counterexample) -> Counterexample {
    // Every attempt would take as long as the time limit, and leave another thread spinning.
    if best.violation.guarantee == Some(TERMINATION) {
        return best;
    }

    loop {
        let before = complexity(&best);
        for edit in EDITS {
            while let Some(simpler) = first_improvement(&best, &edit(&best.plan)) {
                best = simpler;
            }
        }
        if complexity(&best) == before {
            return best;
        }
    }
}

fn first_improvement(best: &Counterexample, plans: &[Plan]) -> Option<Counterexample> {
    let improvement = find_first(0..plans.len() as u64, |index| {
        let found = try_plan(plans[index as usize].clone())?;
        // An edit can move a request to an isolated node, where even correct code must fail it.
        let is_new_outage = is_outage(&found) && !is_outage(best);
        (complexity(&found) < complexity(best) && !is_new_outage).then_some(found)
    });
    improvement.map(|(_, found)| found)
}

fn is_outage(found: &Counterexample) -> bool {
    found.violation.guarantee == Some(AVAILABILITY)
}

/// Measures how hard a counterexample is to follow. Earlier entries matter more.
fn complexity(found: &Counterexample) -> [usize; 7] {
    let plan = &found.plan;
    let request_count = plan.requests().count();
    let concurrent_count = request_count - plan.rounds.len();

    [
        usize::from(found.is_internal),
        request_count,
        concurrent_count,
        plan.faults().count(),
        found.timeline.events.len(),
        plan.requests().map(|request| request.verb as usize).sum(),
        plan.requests().map(|request| request.delay_ms as usize).sum(),
    ]
}

/// Returns one plan for each replacement that `variants` offers for any round.
fn replace_rounds<R: IntoIterator<Item = Round>>(
    plan: &Plan,
    variants: impl Fn(&Round) -> Vec<R>,
) -> Vec<Plan> {
    let mut plans = Vec::new();
    for (index, round) in plan.rounds.iter().enumerate().rev() {
        for replacement in variants(round) {
            let mut edited = plan.clone();
            edited.rounds.splice(index..=index, replacement);
            edited.rounds.retain(|round| !round.requests.is_empty());
            plans.push(edited);
        }
    }
    plans
}

fn edited(round: &Round, edit: impl FnOnce(&mut Round)) -> [Round; 1] {
    let mut round = round.clone();
    edit(&mut round);
    [round]
}

fn without_a_round(plan: &Plan) -> Vec<Plan> {
    replace_rounds(plan, |_| vec![[]])
}

fn without_a_request(plan: &Plan) -> Vec<Plan> {
    replace_rounds(plan, |round| {
        let without = |index| edited(round, |round| _ = round.requests.remove(index));
        (0..round.requests.len()).map(without).collect()
    })
}

/// Most faults are irrelevant, so this tries to remove many at once before it tries single ones.
fn without_faults(plan: &Plan) -> Vec<Plan> {
    let without_chunks = |size| {
        replace_rounds(plan, |round| {
            let without = |chunk: &[Fault]| {
                edited(round, |round| round.faults.retain(|fault| !chunk.contains(fault)))
            };
            round.faults.chunks(size).map(without).collect()
        })
    };
    [8, 3, 1].into_iter().flat_map(without_chunks).collect()
}

/// Lets one request finish before the others of its round begin.
fn with_a_round_split(plan: &Plan) -> Vec<Plan> {
    replace_rounds(plan, |round| {
        let split = |index| {
            let mut rest = round.clone();
            let requests = vec![rest.requests.remove(index)];
            [Round { requests, faults: round.faults.clone() }, rest]
        };
        (0..round.requests.len()).map(split).collect()
    })
}

/// Sends a request earlier or to another node, or gives it a simpler verb.
fn with_a_request_changed(plan: &Plan) -> Vec<Plan> {
    replace_rounds(plan, |round| {
        let mut variants = Vec::new();
        for (index, &request) in round.requests.iter().enumerate() {
            let moved = plan.cluster.members().map(|node| PlannedRequest { node, ..request });
            let simplified = [Verb::Get, Verb::Put, Verb::PutIfAbsent]
                .map(|verb| PlannedRequest { verb: verb.min(request.verb), ..request });
            let earlier =
                [0, request.delay_ms / 2].map(|delay_ms| PlannedRequest { delay_ms, ..request });

            for changed in
                moved.chain(simplified).chain(earlier).filter(|changed| *changed != request)
            {
                variants.push(edited(round, |round| round.requests[index] = changed));
            }
        }
        variants
    })
}

/// Loses a message instead of delaying it, which spares the reader its arrival and its reply.
fn with_a_message_lost(plan: &Plan) -> Vec<Plan> {
    replace_rounds(plan, |round| {
        let mut variants = Vec::new();
        for (index, fault) in round.faults.iter().enumerate() {
            if let Fault::Message(message, MessageFate::Late(_)) = *fault {
                let lost = Fault::Message(message, MessageFate::Lost);
                variants.push(edited(round, |round| round.faults[index] = lost));
            }
        }
        variants
    })
}

/// A fast clock may need an extra request to spread its timestamps, which leaves some other node
/// behind. This drops a request, and sets that node's clock back instead.
fn with_one_slow_clock(plan: &Plan) -> Vec<Plan> {
    let is_clock = |fault: &Fault| matches!(fault, Fault::Clock { .. });
    let Some(Fault::Clock { offset_ms, .. }) = plan.faults().copied().find(is_clock) else {
        return Vec::new();
    };

    let mut plans = Vec::new();
    for node in plan.cluster.members() {
        let mut changed = plan.clone();
        for round in &mut changed.rounds {
            round.faults.retain(|fault| !is_clock(fault));
            round.faults.push(Fault::Clock { node, offset_ms: -offset_ms.abs() });
        }
        plans.extend(without_a_request(&changed));
    }
    plans
}
