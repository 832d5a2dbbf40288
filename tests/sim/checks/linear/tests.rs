//! Small histories, and whether some order explains them.

use a3_types::{Hlc, Writer};

use super::*;

fn v(hlc: u64, rmw: u32) -> Version {
    Version { hlc: Hlc(hlc), writer: Writer(1), rmw }
}

fn history(steps: &[(Effect, u64, Option<u64>)]) -> bool {
    let step = |(effect, began, ended): &(Effect, u64, Option<u64>)| Step {
        effect: effect.clone(),
        began: *began,
        ended: *ended,
        operation: None,
    };
    search(&with_what_was_seen(steps.iter().map(step).collect(), BTreeSet::new()), State::Nothing)
        == Explained::Yes
}

fn read(found: Option<Version>) -> Effect {
    Effect::Read { found }
}

fn write(version: Version) -> Effect {
    Effect::Write { version, live: true, ends: false }
}

fn ending(version: Version) -> Effect {
    Effect::Write { version, live: true, ends: true }
}

fn matched(version: Version, base: Version) -> Effect {
    let (wish, floor) = (Wish::Match(base), Version::default());
    Effect::Conditional {
        version,
        live: true,
        ends: false,
        wish,
        touches: false,
        created: None,
        floor,
    }
}

#[test]
fn read_must_see_earlier_writes() {
    assert!(history(&[(write(v(1, 0)), 1, Some(2)), (read(Some(v(1, 0))), 3, Some(4))]));
    assert!(!history(&[(write(v(1, 0)), 1, Some(2)), (read(None), 3, Some(4))]));
    assert!(history(&[(write(v(1, 0)), 1, Some(4)), (read(None), 2, Some(3))]));
}

#[test]
fn only_one_conditional_write_may_replace_a_version() {
    let (base, next) = (v(1, 0), v(1, 2));
    let before = (write(base), 1, Some(2));
    assert!(history(&[
        before.clone(),
        (matched(next, base), 3, Some(4)),
        (read(Some(next)), 5, Some(6))
    ]));
    assert!(!history(&[
        before.clone(),
        (matched(next, base), 3, Some(5)),
        (matched(next, base), 4, Some(6))
    ]));
    let refused = Effect::Refused { wish: Wish::Match(base), touches: false, met: Some(next) };
    assert!(history(&[
        before.clone(),
        (matched(next, base), 3, Some(5)),
        (refused.clone(), 4, Some(6))
    ]));
    assert!(!history(&[before, (refused, 3, Some(4)), (matched(next, base), 5, Some(6))]));
}

#[test]
fn expired_value_is_never_read_or_matched_again() {
    let (value, end, next) = (v(1, 0), v(1, 1), v(1, 2));
    let before = (ending(value), 1, Some(2));
    assert!(history(&[
        before.clone(),
        (read(Some(value)), 3, Some(4)),
        (read(Some(end)), 5, Some(6))
    ]));
    assert!(!history(&[
        before.clone(),
        (read(Some(end)), 3, Some(4)),
        (read(Some(value)), 5, Some(6))
    ]));
    assert!(
        !history(&[(write(value), 1, Some(2)), (read(Some(end)), 3, Some(4))]),
        "the value has no expiry time"
    );
    assert!(history(&[before.clone(), (matched(next, value), 3, Some(4))]));
    assert!(!history(&[
        before.clone(),
        (read(Some(end)), 3, Some(4)),
        (matched(next, value), 5, Some(6))
    ]));
    let created = Effect::Conditional {
        version: next,
        live: true,
        ends: false,
        wish: Wish::None,
        touches: false,
        created: Some(true),
        floor: Version::default(),
    };
    assert!(history(&[
        before.clone(),
        (created.clone(), 3, Some(4)),
        (read(Some(next)), 5, Some(6))
    ]));
    assert!(!history(&[(write(value), 1, Some(2)), (created, 3, Some(4))]));
    let untouched = (Effect::Refused { wish: Wish::Nothing, touches: true, met: None }, 3, Some(4));
    assert!(history(&[before.clone(), untouched.clone(), (read(Some(end)), 5, Some(6))]));
    assert!(!history(&[before, untouched, (read(Some(value)), 5, Some(6))]));
    let maybe = (ending(value), 1, None);
    assert!(history(&[maybe, (read(Some(end)), 3, Some(4))]));
}

#[test]
fn write_without_a_result_applies_at_any_time_or_never() {
    let maybe = (write(v(1, 0)), 1, None);
    assert!(history(&[maybe.clone(), (read(None), 2, Some(3)), (read(Some(v(1, 0))), 4, Some(5))]));
    assert!(history(&[maybe.clone(), (read(None), 2, Some(3)), (read(None), 4, Some(5))]));
    assert!(!history(&[maybe, (read(Some(v(1, 0))), 2, Some(3)), (read(None), 4, Some(5))]));
    let base = (write(v(1, 0)), 1, Some(2));
    let older = (write(v(1, 0)), 1, None);
    assert!(!history(&[older, (write(v(2, 0)), 2, Some(3)), (write(v(1, 2)), 4, Some(5))]));
    let built = (matched(v(1, 2), v(1, 0)), 3, None);
    let upon = (matched(v(1, 4), v(1, 2)), 4, Some(5));
    assert!(history(&[base.clone(), built, upon.clone()]));
    assert!(!history(&[base, upon]));
}
