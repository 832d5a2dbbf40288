//! Random walks through larger worlds, with more clients and ballots, plain writes, deletions,
//! additions and repeated requests.

use proptest::prelude::*;

use crate::spec::{Asks, Change, Conditional, Op};
use crate::world::{Action, World};

/// Returns the operations of a client. Each writes its own value, and an `Idempotency-Key` always
/// has the same request.
fn plan(client: u8, kinds: &[u8]) -> Vec<Op> {
    let op = |(at, kind): (usize, &u8)| {
        let value = Change::Set(client * 8 + at as u8 + 1);
        let write_if = |asks, change| Conditional { asks, change, key: None };
        let propose = |asks, change| Op::Propose(write_if(asks, change));
        let create_once =
            Conditional { asks: Asks::Absent, change: Change::Set(100), key: Some(1) };
        let write_once =
            Conditional { asks: Asks::Nothing, change: Change::Set(101), key: Some(2) };
        match kind {
            0 => Op::Read,
            1 => Op::Write(client * 8 + at as u8 + 1),
            2 => propose(Asks::Absent, value),
            3 => propose(Asks::Present, value),
            // The client replaces 0 with the value that it last saw.
            4 | 5 => propose(Asks::Is(0), value),
            6 => propose(Asks::Present, Change::Delete),
            7 => Op::Propose(create_once),
            8 => Op::Propose(write_once),
            9 => Op::Both(write_if(Asks::Present, value), write_once),
            10 => Op::Both(create_once, write_if(Asks::Present, value)),
            _ => Op::Both(write_if(Asks::Present, Change::Delete), write_if(Asks::Absent, value)),
        }
    };
    kinds.iter().enumerate().map(op).collect()
}

/// Returns the operations of a client of a counter. Its values repeat, so no condition names one.
fn counter_plan(kinds: &[u8]) -> Vec<Op> {
    let add = |key| Conditional { asks: Asks::Nothing, change: Change::AddUpTo(3), key };
    let op = |kind: &u8| match kind {
        0 => Op::Read,
        1 | 2 => Op::Propose(add(None)),
        3 => Op::Propose(Conditional { asks: Asks::Present, ..add(None) }),
        4 => Op::Propose(Conditional { change: Change::Delete, ..add(None) }),
        5 | 6 => Op::Propose(add(Some(*kind))),
        7 => Op::Both(add(None), add(Some(5))),
        8 => Op::Both(add(Some(6)), add(Some(5))),
        _ => Op::Both(add(None), add(None)),
    };
    kinds.iter().map(op).collect()
}

/// Returns how often an action is chosen. Arriving messages are the most frequent.
fn weight(action: &Action) -> usize {
    match action {
        Action::Arrive(..) => 12,
        Action::ArriveLate(..) => 4,
        Action::Start(_) | Action::Retry(_) => 3,
        Action::LosePatience(_) | Action::Repeat(..) => 1,
    }
}

fn walk_through(world: &World, choices: &[prop::sample::Index]) -> Result<(), TestCaseError> {
    let mut state = world.begin();
    let mut walk = Vec::new();
    for choice in choices {
        let possible = world.possible(&state);
        let weighted = possible.iter().flat_map(|a| std::iter::repeat_n(*a, weight(a)));
        let wheel: Vec<_> = weighted.collect();
        if wheel.is_empty() {
            break;
        }
        let action = *choice.get(&wheel);
        walk.push(action);
        state = world.next(&state, action);
        prop_assert!(state.is_unambiguous() && state.is_durable(), "{:?}", walk);
    }
    prop_assert!(state.is_linearizable(), "{:?} by {:?}", state, walk);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2048))]

    #[test]
    fn key_is_linearizable_for_any_order_of_messages(
        stored in prop::option::of(Just(200)),
        kinds in prop::collection::vec(prop::collection::vec(0u8..12, 1..4), 2..5),
        choices in prop::collection::vec(any::<prop::sample::Index>(), 30..300),
    ) {
        let plans = kinds.iter().enumerate().map(|(c, kinds)| (plan(c as u8, kinds), 4)).collect();
        walk_through(&World { stored, plans, lean: false }, &choices)?;
    }

    #[test]
    fn counter_is_linearizable_for_any_order_of_messages(
        stored in prop::option::of(0u8..4),
        kinds in prop::collection::vec(prop::collection::vec(0u8..10, 1..4), 2..4),
        choices in prop::collection::vec(any::<prop::sample::Index>(), 30..300),
    ) {
        let plans = kinds.iter().map(|kinds| (counter_plan(kinds), 4)).collect();
        walk_through(&World { stored, plans, lean: false }, &choices)?;
    }
}
