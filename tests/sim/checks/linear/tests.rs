//! Tests of the linearizability checker on small hand-built histories.

use a3_types::{Hlc, WriterId};

use super::*;

fn v(hlc: u64, rmw: u32) -> Version {
    Version { hlc: Hlc(hlc), writer: WriterId(1), rmw }
}

fn is_linearizable(steps: &[(Effect, u64, Option<u64>)]) -> bool {
    let step = |(effect, started_at, finished_at): &(Effect, u64, Option<u64>)| Step {
        effect: effect.clone(),
        started_at: *started_at,
        finished_at: *finished_at,
        operation: None,
    };
    search(
        &resolve_indeterminate(steps.iter().map(step).collect(), BTreeSet::new()),
        State::Nothing,
    ) == SearchResult::Found
}

fn read(found: Option<Version>) -> Effect {
    Effect::Read { found }
}

fn write(version: Version) -> Effect {
    Effect::Write { version, live: true, expires: false }
}

fn write_with_ttl(version: Version) -> Effect {
    Effect::Write { version, live: true, expires: true }
}

fn write_if_match(version: Version, base: Version) -> Effect {
    let precondition = Precondition::Match(base);
    let floor = Version::default();
    Effect::Conditional {
        version,
        live: true,
        expires: false,
        precondition,
        touches: false,
        created: None,
        floor,
    }
}

#[test]
fn read_must_see_earlier_writes() {
    assert!(is_linearizable(&[(write(v(1, 0)), 1, Some(2)), (read(Some(v(1, 0))), 3, Some(4))]));
    assert!(!is_linearizable(&[(write(v(1, 0)), 1, Some(2)), (read(None), 3, Some(4))]));
    assert!(is_linearizable(&[(write(v(1, 0)), 1, Some(4)), (read(None), 2, Some(3))]));
}

#[test]
fn only_one_conditional_write_may_replace_a_version() {
    let base = v(1, 0);
    let next = v(1, 2);
    let before = (write(base), 1, Some(2));

    assert!(is_linearizable(&[
        before.clone(),
        (write_if_match(next, base), 3, Some(4)),
        (read(Some(next)), 5, Some(6))
    ]));
    assert!(!is_linearizable(&[
        before.clone(),
        (write_if_match(next, base), 3, Some(5)),
        (write_if_match(next, base), 4, Some(6))
    ]));

    let refused = Effect::ConditionFailed {
        precondition: Precondition::Match(base),
        touches: false,
        failed_on: Some(next),
    };
    assert!(is_linearizable(&[
        before.clone(),
        (write_if_match(next, base), 3, Some(5)),
        (refused.clone(), 4, Some(6))
    ]));
    assert!(!is_linearizable(&[
        before,
        (refused, 3, Some(4)),
        (write_if_match(next, base), 5, Some(6))
    ]));
}

#[test]
fn expired_value_is_never_read_or_matched_again() {
    let value = v(1, 0);
    let tombstone = v(1, 1);
    let next = v(1, 2);
    let before = (write_with_ttl(value), 1, Some(2));

    assert!(is_linearizable(&[
        before.clone(),
        (read(Some(value)), 3, Some(4)),
        (read(Some(tombstone)), 5, Some(6))
    ]));
    assert!(!is_linearizable(&[
        before.clone(),
        (read(Some(tombstone)), 3, Some(4)),
        (read(Some(value)), 5, Some(6))
    ]));
    assert!(
        !is_linearizable(&[(write(value), 1, Some(2)), (read(Some(tombstone)), 3, Some(4))]),
        "the value has no expiry time"
    );

    assert!(is_linearizable(&[before.clone(), (write_if_match(next, value), 3, Some(4))]));
    assert!(!is_linearizable(&[
        before.clone(),
        (read(Some(tombstone)), 3, Some(4)),
        (write_if_match(next, value), 5, Some(6))
    ]));

    let created = Effect::Conditional {
        version: next,
        live: true,
        expires: false,
        precondition: Precondition::Absent,
        touches: false,
        created: Some(true),
        floor: Version::default(),
    };
    assert!(is_linearizable(&[
        before.clone(),
        (created.clone(), 3, Some(4)),
        (read(Some(next)), 5, Some(6))
    ]));
    assert!(!is_linearizable(&[(write(value), 1, Some(2)), (created, 3, Some(4))]));

    let untouched = (
        Effect::ConditionFailed {
            precondition: Precondition::Unconditional,
            touches: true,
            failed_on: None,
        },
        3,
        Some(4),
    );
    assert!(is_linearizable(&[
        before.clone(),
        untouched.clone(),
        (read(Some(tombstone)), 5, Some(6))
    ]));
    assert!(!is_linearizable(&[before, untouched, (read(Some(value)), 5, Some(6))]));

    let indeterminate = (write_with_ttl(value), 1, None);
    assert!(is_linearizable(&[indeterminate, (read(Some(tombstone)), 3, Some(4))]));
}

#[test]
fn write_without_a_result_applies_at_any_time_or_never() {
    let indeterminate = (write(v(1, 0)), 1, None);
    assert!(is_linearizable(&[
        indeterminate.clone(),
        (read(None), 2, Some(3)),
        (read(Some(v(1, 0))), 4, Some(5))
    ]));
    assert!(is_linearizable(&[
        indeterminate.clone(),
        (read(None), 2, Some(3)),
        (read(None), 4, Some(5))
    ]));
    assert!(!is_linearizable(&[
        indeterminate,
        (read(Some(v(1, 0))), 2, Some(3)),
        (read(None), 4, Some(5))
    ]));

    let base = (write(v(1, 0)), 1, Some(2));
    let older = (write(v(1, 0)), 1, None);
    assert!(!is_linearizable(&[older, (write(v(2, 0)), 2, Some(3)), (write(v(1, 2)), 4, Some(5))]));

    let built = (write_if_match(v(1, 2), v(1, 0)), 3, None);
    let dependent = (write_if_match(v(1, 4), v(1, 2)), 4, Some(5));
    assert!(is_linearizable(&[base.clone(), built, dependent.clone()]));
    assert!(!is_linearizable(&[base, dependent]));
}
