//! Linearizability of each key: some order of its operations, each between its request and its
//! result, explains every result ([`search`](super::search)).
//!
//! A history contains:
//! - linearizable reads, and reads at `quorum` or `all` that counted home replicas alone. They
//!   found exactly this version.
//! - linearizable writes, and plain writes with a strict receipt. They happened.
//! - conditional writes. Their condition was met, and they got the next even count above the
//!   existing version. Or their condition failed, for the version that the result names. All
//!   retries with one `Idempotency-Key` are one write.
//! - **maybes**: all other versions that a disk ever had or accepted. A maybe happened at some
//!   time, or never. A linearizable or conditional maybe happened after its request was first sent.
//!   Maybes include writes that are not strict, writes with an unknown or lost result, and the
//!   first version of a restamped write. Writes that share a ballot leave only their last record
//!   on the disks, so the versions before it are maybes, too ([`unstored`]).
//!
//! An expiry is no operation. A value with an expiry time may become its tombstone at any time, and
//! `locks` checks when.
//!
//! A register only ever gets newer, because replicas order writes by version. The version of a
//! plain maybe comes from a clock that may lag. So a plain maybe may be ordered before a version
//! that existed when the maybe was requested. `contents` checks that no read sees it before that.
//!
//! A history omits:
//! - reads at `one`, and reads that counted a fallback: they guarantee nothing.
//! - reads at `quorum` and `all` that report an expiry, which bypass the register. `ends` checks
//!   them.
//! - requests without effect for another reason than their condition (409, 422, 503). `contents`
//!   searches the disks for them.
//! - maybes that no operation read, named or built upon: they constrain nothing.
//!
//! All other maybes certainly happened. That makes the search cheap, because it is exponential in
//! maybes. A search that exceeds its budget is counted, and its history is accepted.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Key, Level, TokenSeed, Version};

use super::Verdict;
use super::events::Event;
use super::search::{Explained, Placeable, search};
use crate::history::{Contents, Held, Operation, Told, Wish};
use crate::world::World;

/// The number of operations that a failure shows before the wrong one.
const SHOWN: usize = 14;

/// The state of the key's register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Nothing,
    Record {
        version: Version,
        live: bool,
        /// Whether the value may expire.
        ends: bool,
    },
}

impl State {
    fn version(self) -> Option<Version> {
        if let State::Record { version, .. } = self { Some(version) } else { None }
    }

    fn live(self) -> Option<Version> {
        if let State::Record { version, live: true, .. } = self { Some(version) } else { None }
    }

    /// Returns the state after the value has expired, or `None` if it never expires.
    fn ended(self) -> Option<State> {
        match self {
            State::Record { version, live: true, ends: true } => {
                Some(State::Record { version: version.expiry(), live: false, ends: false })
            }
            _ => None,
        }
    }
}

#[derive(Clone, Debug)]
enum Effect {
    Read {
        found: Option<Version>,
    },
    /// The condition failed, for this live version.
    Refused {
        wish: Wish,
        /// Whether the write also requires a value.
        touches: bool,
        met: Option<Version>,
    },
    Write {
        version: Version,
        live: bool,
        ends: bool,
    },
    Conditional {
        version: Version,
        live: bool,
        ends: bool,
        wish: Wish,
        touches: bool,
        /// Whether the result says that the key was created. It is unknown for a maybe.
        created: Option<bool>,
        /// A key without a record is created above this version. It is the slot's purge floor or
        /// the cluster's base version.
        floor: Version,
    },
}

#[derive(Clone, Debug)]
struct Step<'a> {
    effect: Effect,
    began: u64,
    /// `None` for a maybe.
    ended: Option<u64>,
    operation: Option<&'a Operation>,
}

impl Placeable for Step<'_> {
    type State = State;

    fn span(&self) -> (u64, Option<u64>) {
        (self.began, self.ended)
    }

    fn after(&self, state: State) -> Option<State> {
        match self.effect {
            Effect::Read { found } => {
                let is = |state: &State| state.version() == found;
                Some(state).filter(is).or(state.ended().filter(is))
            }
            Effect::Refused { wish, touches, met } => {
                let holds = wish.holds(met) && (met.is_some() || !touches);
                let is = |state: &State| state.live() == met && !holds;
                Some(state).filter(is).or(state.ended().filter(is))
            }
            Effect::Write { version, live, ends } => {
                match (state.version() < Some(version), self.ended) {
                    (true, _) => Some(State::Record { version, live, ends }),
                    // The maybe arrived after a newer version, or never.
                    (false, None) => Some(state),
                    (false, Some(_)) => None,
                }
            }
            Effect::Conditional { version, live, ends, wish, touches, created, floor } => {
                let right = |state: State| {
                    let base = state.version().unwrap_or_default();
                    let told = created.is_none_or(|created| created == state.live().is_none());
                    let holds = wish.holds(state.live()) && (state.live().is_some() || !touches);
                    let anew =
                        || state.live().is_none() && version > base && is_anew(version, floor);
                    holds && (base.conditional() == Some(version) || anew()) && told
                };
                match (right(state) || state.ended().is_some_and(right), self.ended) {
                    (true, _) => Some(State::Record { version, live, ends }),
                    // The maybe never happened.
                    (false, None) => Some(state),
                    (false, Some(_)) => None,
                }
            }
        }
    }
}

impl Step<'_> {
    /// Whether the step leaves a value that never expires.
    fn leaves_a_value(&self) -> bool {
        matches!(
            self.effect,
            Effect::Write { live: true, ends: false, .. }
                | Effect::Conditional { live: true, ends: false, .. }
        )
    }

    fn version(&self) -> Option<Version> {
        match self.effect {
            Effect::Write { version, .. } | Effect::Conditional { version, .. } => Some(version),
            Effect::Read { .. } | Effect::Refused { .. } => None,
        }
    }
}

/// Whether this version may have created a key without a record. Such a version is the next one
/// above a purge floor or the cluster's base version. `floor` is the greatest of these.
fn is_anew(version: Version, floor: Version) -> bool {
    floor != Version::default() && Some(version) <= floor.conditional()
}

pub(super) fn all(world: &World, events: &[Event<'_>]) -> Verdict {
    let seen = world.witness.seen();
    for key in world.keys() {
        let steps = steps(world, key, events, &seen);
        match search(&steps, State::Nothing) {
            Explained::Yes => {}
            Explained::No => return Err(explained(key, &steps)),
            Explained::GivenUp => world.history.count("linear: given up"),
        }
    }
    Ok(())
}

// ------------------------------------------------------------------------------ building a history

fn steps<'a>(world: &World, key: &Key, events: &[Event<'a>], seen: &Contents) -> Vec<Step<'a>> {
    let base = world.topology().map_or_else(Version::default, |topology| {
        let slot = key.token(TokenSeed::of(topology.cluster_id)).slot();
        topology.base_after_loss(slot).max(Version::base_of(topology.cluster_id))
    });
    let of_key = || events.iter().filter(|e| e.operation.key() == key);
    let step = |effect, began, ended, operation| Step { effect, began, ended, operation };
    let mut steps: Vec<Step<'a>> = of_key()
        .filter_map(|e| {
            let (effect, definite) = effect_of(e.operation, base)?;
            let (began, ended) = if definite { (e.began, Some(e.ended)) } else { (0, None) };
            Some(step(effect, began, ended, Some(e.operation)))
        })
        .collect();
    let claimed: BTreeSet<Version> = steps.iter().filter_map(Step::version).collect();
    let rows = seen
        .iter()
        .filter(|((k, _), _)| k == key)
        .map(|((_, version), held)| (*version, held.clone()));
    let accepted = world
        .witness
        .ever_accepted()
        .into_iter()
        .filter(|(k, ..)| k == key)
        .map(|(_, v, held)| (v, held));
    let unclaimed: BTreeSet<(Version, Held)> = rows
        .chain(accepted)
        .filter(|(version, _)| !claimed.contains(version) && !version.is_expiry())
        .collect();
    for (version, held) in unclaimed {
        let by = |e: &&Event<'a>| e.operation.request.made(&held);
        let Some(first) = of_key().filter(by).min_by_key(|e| e.began) else { continue };
        let (live, ends) = (held.text.is_some(), held.ttl.is_some());
        let plain =
            version.rmw == 0 && (!live || first.operation.request.level != Level::Linearizable);
        let began = if plain { 0 } else { first.began };
        let effect = if version.rmw == 0 {
            Effect::Write { version, live, ends }
        } else {
            // It is unknown which delete wrote a tombstone.
            let terms = first.operation.request.terms.as_ref().filter(|_| live);
            let wish = terms.map_or(Wish::Nothing, |terms| terms.wish);
            let (touches, floor) = (held.is_touched(), world.floor(key).max(base));
            Effect::Conditional { version, live, ends, wish, touches, created: None, floor }
        };
        steps.push(step(effect, began, None, live.then_some(first.operation)));
    }
    let unanswered = of_key().filter(|e| is_unanswered(e.operation)).collect::<Vec<_>>();
    let is_row = |version: Version| seen.contains_key(&(key.clone(), version));
    let is_known = |version: Version| claimed.contains(&version) || is_row(version);
    let unstored = unstored(&steps, &unanswered, is_known, world.floor(key).max(base));
    let doubtful = unstored.iter().filter_map(Step::version).collect();
    steps.extend(unstored);
    with_what_was_seen(steps, doubtful)
}

/// Whether a conditional write may have happened without a receipt.
fn is_unanswered(o: &Operation) -> bool {
    o.request.terms.is_some() && o.receipt().is_none() && !o.without_effect()
}

/// Returns the maybes for the gaps below conditional versions. Each version of a gap is one of the
/// unanswered writes, so a gap is no longer than their number.
fn unstored<'a>(
    steps: &[Step<'a>],
    unanswered: &[&Event<'a>],
    is_known: impl Fn(Version) -> bool,
    floor: Version,
) -> Vec<Step<'a>> {
    let before = |version: &Version| {
        let rmw = version.rmw.checked_sub(2).filter(|rmw| *rmw > 0)?;
        Some(Version { rmw, ..*version }).filter(|before| !is_known(*before))
    };
    let gap_below =
        |top: Version| std::iter::successors(before(&top), before).take(unanswered.len());
    let gaps: BTreeSet<Version> =
        steps.iter().filter_map(Step::version).flat_map(gap_below).collect();
    let mut first_began: BTreeMap<(bool, bool), u64> = BTreeMap::new();
    for event in unanswered {
        let began = first_began.entry(event.operation.request.leaves()).or_insert(event.began);
        *began = event.began.min(*began);
    }
    let maybes = |version: Version| {
        first_began.iter().map(move |(&(live, ends), &began)| {
            let (wish, touches, created) = (Wish::Nothing, false, None);
            let effect = Effect::Conditional { version, live, ends, wish, touches, created, floor };
            Step { effect, began, ended: None, operation: None }
        })
    };
    gaps.into_iter().flat_map(maybes).collect()
}

/// Returns the effect of an operation by its result, and whether the effect is certain.
fn effect_of(o: &Operation, base: Version) -> Option<(Effect, bool)> {
    let ((live, ends), touches) = (o.request.leaves(), o.request.touches().is_some());
    match (&o.told, &o.request.terms) {
        (Told::Found { version, .. }, _) => {
            let unregistered =
                o.request.level != Level::Linearizable && version.is_some_and(|v| v.is_expiry());
            o.strict_read().filter(|_| !unregistered).map(|found| (Effect::Read { found }, true))
        }
        (Told::Wrote(r), None) => {
            Some((Effect::Write { version: r.version, live, ends }, r.strict))
        }
        (Told::Wrote(r), Some(terms)) => {
            let (version, created, floor) = (r.version, Some(r.created), o.floor.max(base));
            Some((
                Effect::Conditional {
                    version,
                    live,
                    ends,
                    wish: terms.wish,
                    touches,
                    created,
                    floor,
                },
                true,
            ))
        }
        (_, Some(terms)) => {
            o.met().map(|met| (Effect::Refused { wish: terms.wish, touches, met }, true))
        }
        _ => None,
    }
}

/// Drops the maybes that no operation saw, named or built upon. Each other maybe happened before
/// the first operation that saw it returned. It can be placed right before that operation, because
/// no result reveals the difference. That leaves little to search. The `contested` versions stay
/// maybes.
fn with_what_was_seen(steps: Vec<Step<'_>>, mut contested: BTreeSet<Version>) -> Vec<Step<'_>> {
    let (mut kept, mut maybes): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|s| s.ended.is_some());
    let mut seen = Seen::default();
    kept.iter().for_each(|step| seen.by(step));
    // A conditional write builds on an older version. With the newest versions first, every
    // operation that saw a version comes before it.
    maybes.sort_unstable_by_key(|step| Reverse(step.version()));
    let same = maybes.windows(2).filter(|two| two[0].version() == two[1].version());
    contested.extend(same.filter_map(|two| two[0].version()));
    for step in maybes {
        let (Some(version), live) = (step.version(), step.leaves_a_value()) else { continue };
        let witness = seen.versions.get(&version).copied();
        let first =
            witness.map(|(began, _)| began).into_iter().chain(seen.nothing.filter(|_| !live)).min();
        let Some(first) = first else { continue };
        let began = step.began.max(first);
        // Two proposals may have been accepted under one version. At most one of them was chosen.
        let alone = !contested.contains(&version);
        let ended =
            witness.map(|(_, told)| told.max(began)).filter(|told| alone && *told < u64::MAX);
        let step = Step { began, ended, ..step };
        seen.by(&step);
        kept.push(step);
    }
    kept
}

/// The first operations that saw each version.
#[derive(Default)]
struct Seen {
    /// When the first operation that saw a version began, and when the first of them returned. The
    /// latter is `u64::MAX` if none did.
    versions: BTreeMap<Version, (u64, u64)>,
    /// When the first operation began whose condition failed because there was no value. Its result
    /// does not name the tombstone.
    nothing: Option<u64>,
}

impl Seen {
    fn by(&mut self, step: &Step<'_>) {
        let version = match step.effect {
            // An operation that saw an expiry tombstone proves that the value existed.
            Effect::Read { found } => {
                found.map(|v| if v.is_expiry() { Version { rmw: v.rmw - 1, ..v } } else { v })
            }
            Effect::Refused { met: None, .. } => {
                self.nothing = Some(self.nothing.map_or(step.began, |began| began.min(step.began)));
                None
            }
            Effect::Refused { met, .. } => met,
            Effect::Conditional { version, floor, .. } => {
                if is_anew(version, floor) {
                    self.nothing =
                        Some(self.nothing.map_or(step.began, |began| began.min(step.began)));
                }
                Some(Version { rmw: version.rmw.saturating_sub(2), ..version })
            }
            Effect::Write { .. } => None,
        };
        let Some(version) = version else { return };
        let ended = step.ended.unwrap_or(u64::MAX);
        let (first, told) = self.versions.entry(version).or_insert((step.began, ended));
        (*first, *told) = (step.began.min(*first), ended.min(*told));
    }
}

// ---------------------------------------------------------------------------- explaining a failure

/// Returns the first result that no order explains, with the operations before it.
fn explained(key: &Key, steps: &[Step<'_>]) -> String {
    let mut ends: Vec<u64> = steps.iter().filter_map(|s| s.ended).collect();
    ends.sort_unstable();
    let wrong =
        ends.into_iter().find(|end| search(&until(steps, *end), State::Nothing) == Explained::No);
    let wrong = wrong.unwrap_or(u64::MAX);
    let mut shown: Vec<&Step<'_>> = steps.iter().filter(|s| s.began <= wrong).collect();
    shown.sort_by_key(|s| s.ended.unwrap_or(u64::MAX).min(wrong));
    let line = |s: &&Step<'_>| match (s.ended, s.operation) {
        (Some(_), Some(operation)) => format!("  {operation}"),
        (_, operation) => {
            let by =
                operation.map_or_else(|| "some write".to_owned(), |o| format!("{}", o.request));
            format!("  maybe, at {} or later: {:?} by {by}", s.began, s.version())
        }
    };
    let first = shown.len().saturating_sub(SHOWN);
    let lines: Vec<String> = shown[first..].iter().map(line).collect();
    format!("{key:?} has no linear history up to event {wrong}:\n{}", lines.join("\n"))
}

/// Returns the history up to an event. Operations in progress at that event may have happened.
/// Reads in progress are dropped.
fn until<'a>(steps: &[Step<'a>], end: u64) -> Vec<Step<'a>> {
    let begun = steps.iter().filter(|s| s.began <= end).cloned();
    let cut = begun.map(|s| Step { ended: s.ended.filter(|e| *e <= end), ..s });
    cut.filter(|s| s.ended.is_some() || s.version().is_some()).collect()
}
