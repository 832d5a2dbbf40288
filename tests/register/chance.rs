//! Random walks through larger worlds, with more clients and ballots, plain writes, deletions and
//! repeated requests.

use proptest::prelude::*;

use crate::spec::{Asks, Conditional, Op};
use crate::world::{Action, World};

/// Returns the operations of a client. Each writes its own value, and an `Idempotency-Key` always
/// has the same request.
fn plan(client: u8, kinds: &[u8]) -> Vec<Op> {
    let op = |(at, kind): (usize, &u8)| {
        let value = Some(client * 8 + at as u8 + 1);
        let write_if = |asks, value| Conditional { asks, value, key: None };
        let propose = |asks, value| Op::Propose(write_if(asks, value));
        let create_once = Conditional { asks: Asks::Absent, value: Some(100), key: Some(1) };
        let write_once = Conditional { asks: Asks::Nothing, value: Some(101), key: Some(2) };
        match kind {
            0 => Op::Read,
            1 => Op::Write(client * 8 + at as u8 + 1),
            2 => propose(Asks::Absent, value),
            3 => propose(Asks::Present, value),
            // The client replaces 0 with the value that it last saw.
            4 | 5 => propose(Asks::Is(0), value),
            6 => propose(Asks::Present, None),
            7 => Op::Propose(create_once),
            8 => Op::Propose(write_once),
            9 => Op::Both(write_if(Asks::Present, value), write_once),
            10 => Op::Both(create_once, write_if(Asks::Present, value)),
            _ => Op::Both(write_if(Asks::Present, None), write_if(Asks::Absent, value)),
        }
    };
    kinds.iter().enumerate().map(op).collect()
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

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2048))]

    #[test]
    fn key_is_linearizable_for_any_order_of_messages(
        stored in prop::option::of(Just(200)),
        kinds in prop::collection::vec(prop::collection::vec(0u8..12, 1..4), 2..5),
        choices in prop::collection::vec(any::<prop::sample::Index>(), 30..300),
    ) {
        let plans = kinds.iter().enumerate().map(|(c, kinds)| (plan(c as u8, kinds), 4)).collect();
        let world = World { stored, plans, lean: false };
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
    }
}
