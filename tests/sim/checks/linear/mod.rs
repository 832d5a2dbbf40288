//! Checks that each key's history is linearizable: its operations can be ordered, each between its
//! request and its response, so that every result is explained ([`search`](super::search)).
//!
//! A history contains:
//! - linearizable reads, and reads at `quorum` or `all` that relied only on home replicas.
//! - linearizable writes, and plain writes with a strict receipt.
//! - conditional writes, which either got the next even counter above the existing version or
//!   failed on the version in their response. All retries with one `Idempotency-Key` count as one
//!   write.
//! - **indeterminate writes**: all other versions that a disk ever stored or accepted. Each may or
//!   may not have taken effect, though a linearizable or conditional one cannot precede its
//!   request. They include non-strict writes, writes with an unknown outcome, and the first version
//!   of a restamped write. Writes that share a ballot leave only their last record on disk, so the
//!   versions before it are indeterminate too ([`gap_writes`]).
//!
//! Expiry is not modeled as an operation. A value with a TTL may turn into its tombstone at any
//! point, and `locks` checks the timing.
//!
//! A register's version only increases, because replicas order writes by version. However, an
//! indeterminate plain write is timestamped by a clock that may lag, so it may be ordered before a
//! version that already existed when it was sent. `contents` checks that no read sees it early.
//!
//! A history omits:
//! - reads at `one`, and reads that counted a fallback: they guarantee nothing.
//! - reads at `quorum` and `all` that report an expiry, which bypass the register. `expiry` checks
//!   them.
//! - requests rejected for a reason other than their condition (409, 422, 503). `contents` checks
//!   that they were not stored.
//! - indeterminate writes that no operation observed or built on, since they constrain nothing.
//!
//! An indeterminate write that was observed must have happened. Using that fact keeps the search
//! cheap, as its cost is exponential in the number of indeterminate writes. If a search still
//! exceeds its budget, that is tallied and the history is accepted.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Key, Level, TokenSeed, Version};

use super::Verdict;
use super::events::Event;
use super::search::{Placeable, SearchResult, search};
use crate::history::{Operation, Precondition, Response};
use crate::record_log::{Contents, StoredContent};
use crate::violation::Violation;
use crate::world::World;

/// How many operations a failure report shows.
const OPERATIONS_PER_REPORT: usize = 14;

/// The state of the key's register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Nothing,
    Record {
        version: Version,
        live: bool,
        /// Whether the value may expire.
        expires: bool,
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
    fn after_expiry(self) -> Option<State> {
        match self {
            State::Record { version, live: true, expires: true } => {
                Some(State::Record { version: version.expiry(), live: false, expires: false })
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
    /// The precondition failed when evaluated against `failed_on`.
    ConditionFailed {
        precondition: Precondition,
        /// Whether the write also requires a value.
        touches: bool,
        failed_on: Option<Version>,
    },
    Write {
        version: Version,
        live: bool,
        expires: bool,
    },
    Conditional {
        version: Version,
        live: bool,
        expires: bool,
        precondition: Precondition,
        touches: bool,
        /// Whether the response said that the key was created. `None` for an indeterminate write.
        created: Option<bool>,
        /// A key without a record is created above this version. It is the slot's purge floor or
        /// the cluster's base version.
        floor: Version,
    },
}

#[derive(Clone, Debug)]
struct Step<'a> {
    effect: Effect,
    started_at: u64,
    /// `None` for an indeterminate write.
    finished_at: Option<u64>,
    operation: Option<&'a Operation>,
}

impl Placeable for Step<'_> {
    type State = State;

    fn span(&self) -> (u64, Option<u64>) {
        (self.started_at, self.finished_at)
    }

    fn after(&self, state: State) -> Option<State> {
        match self.effect {
            Effect::Read { found } => {
                let matches = |state: &State| state.version() == found;
                Some(state).filter(matches).or(state.after_expiry().filter(matches))
            }
            Effect::ConditionFailed { precondition, touches, failed_on } => {
                let holds = precondition.holds(failed_on) && (failed_on.is_some() || !touches);
                let matches = |state: &State| state.live() == failed_on && !holds;
                Some(state).filter(matches).or(state.after_expiry().filter(matches))
            }
            Effect::Write { version, live, expires } => {
                match (state.version() < Some(version), self.finished_at) {
                    (true, _) => Some(State::Record { version, live, expires }),
                    // The indeterminate write was lost, or arrived after a newer version.
                    (false, None) => Some(state),
                    (false, Some(_)) => None,
                }
            }
            Effect::Conditional {
                version,
                live,
                expires,
                precondition,
                touches,
                created,
                floor,
            } => {
                let can_apply = |state: State| {
                    let base = state.version().unwrap_or_default();
                    let is_absent = state.live().is_none();
                    let matches_response = created.is_none_or(|created| created == is_absent);
                    let holds = precondition.holds(state.live()) && !(is_absent && touches);
                    let recreates =
                        || is_absent && version > base && may_recreate_key(version, floor);
                    holds
                        && (base.next_conditional() == Some(version) || recreates())
                        && matches_response
                };

                match (
                    can_apply(state) || state.after_expiry().is_some_and(can_apply),
                    self.finished_at,
                ) {
                    (true, _) => Some(State::Record { version, live, expires }),
                    // The indeterminate write never took effect.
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
            Effect::Write { live: true, expires: false, .. }
                | Effect::Conditional { live: true, expires: false, .. }
        )
    }

    fn version(&self) -> Option<Version> {
        match self.effect {
            Effect::Write { version, .. } | Effect::Conditional { version, .. } => Some(version),
            Effect::Read { .. } | Effect::ConditionFailed { .. } => None,
        }
    }
}

/// Whether this version may have created a key without a record. Such a version is the next one
/// above a purge floor or the cluster's base version. `floor` is the greatest of these.
fn may_recreate_key(version: Version, floor: Version) -> bool {
    floor != Version::default() && Some(version) <= floor.next_conditional()
}

pub(super) fn all(world: &World, events: &[Event<'_>]) -> Verdict {
    let contents = world.record_log.contents();
    for key in world.keys() {
        let steps = steps(world, key, events, &contents);
        match search(&steps, State::Nothing) {
            SearchResult::Found => {}
            SearchResult::Impossible => return Err(describe_violation(key, &steps)),
            SearchResult::BudgetExceeded => world.history.count("linear: search limit reached"),
        }
    }
    Ok(())
}

/// Builds the history of one key.
fn steps<'a>(world: &World, key: &Key, events: &[Event<'a>], contents: &Contents) -> Vec<Step<'a>> {
    let base = world.topology().map_or_else(Version::default, |topology| {
        let slot = key.token(TokenSeed::for_cluster(topology.cluster_id)).slot();
        topology.base_version_after_loss(slot).max(Version::base_for_cluster(topology.cluster_id))
    });

    let for_key = || events.iter().filter(|e| e.operation.key() == key);
    let step = |effect, started_at, finished_at, operation| Step {
        effect,
        started_at,
        finished_at,
        operation,
    };
    let mut steps: Vec<Step<'a>> = for_key()
        .filter_map(|e| {
            let (effect, definite) = effect_of(e.operation, base)?;
            let (started_at, finished_at) =
                if definite { (e.started_at, Some(e.finished_at)) } else { (0, None) };
            Some(step(effect, started_at, finished_at, Some(e.operation)))
        })
        .collect();

    // Any other version that reached a disk is an indeterminate write.
    let claimed: BTreeSet<Version> = steps.iter().filter_map(Step::version).collect();
    for (version, content) in versions_on_disk(world, key, contents) {
        if claimed.contains(&version) || version.is_expiry() {
            continue;
        }
        let writers = for_key().filter(|e| e.operation.request.may_have_written(&content));
        let Some(first) = writers.min_by_key(|e| e.started_at) else { continue };

        let live = content.text.is_some();
        let expires = content.ttl.is_some();
        let plain =
            version.rmw == 0 && (!live || first.operation.request.level != Level::Linearizable);
        let started_at = if plain { 0 } else { first.started_at };
        let effect = if version.rmw == 0 {
            Effect::Write { version, live, expires }
        } else {
            // It is unknown which delete wrote a tombstone.
            let conditional = first.operation.request.conditional.as_ref().filter(|_| live);
            let precondition = conditional
                .map_or(Precondition::Unconditional, |conditional| conditional.precondition);
            let touches = content.is_touched();
            let floor = world.floor(key).max(base);
            Effect::Conditional {
                version,
                live,
                expires,
                precondition,
                touches,
                created: None,
                floor,
            }
        };
        steps.push(step(effect, started_at, None, live.then_some(first.operation)));
    }

    let unanswered = for_key().filter(|e| is_unanswered(e.operation)).collect::<Vec<_>>();
    let is_row = |version: Version| contents.contains_key(&(key.clone(), version));
    let is_known = |version: Version| claimed.contains(&version) || is_row(version);
    let gap_writes = gap_writes(&steps, &unanswered, is_known, world.floor(key).max(base));
    let contested = gap_writes.iter().filter_map(Step::version).collect();
    steps.extend(gap_writes);
    resolve_indeterminate(steps, contested)
}

/// Returns every version of the key that was ever stored or accepted, with its content.
fn versions_on_disk(
    world: &World,
    key: &Key,
    contents: &Contents,
) -> BTreeSet<(Version, StoredContent)> {
    let stored = contents.iter().filter(|((k, _), _)| k == key);
    let stored = stored.map(|((_, version), content)| (*version, content.clone()));

    let accepted = world.record_log.ever_accepted().into_iter().filter(|(k, ..)| k == key);
    stored.chain(accepted.map(|(_, version, content)| (version, content))).collect()
}

/// Whether a conditional write may have happened without a receipt.
fn is_unanswered(op: &Operation) -> bool {
    op.request.conditional.is_some() && op.receipt().is_none() && !op.had_no_effect()
}

/// Returns indeterminate writes that fill the gaps below conditional versions. Each missing version
/// must belong to an unanswered write, which limits the length of a gap.
fn gap_writes<'a>(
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

    let mut earliest_starts: BTreeMap<(bool, bool), u64> = BTreeMap::new();
    for event in unanswered {
        let started_at = earliest_starts
            .entry(event.operation.request.resulting_state())
            .or_insert(event.started_at);
        *started_at = event.started_at.min(*started_at);
    }

    let indeterminate = |version: Version| {
        earliest_starts.iter().map(move |(&(live, expires), &started_at)| {
            let effect = Effect::Conditional {
                version,
                live,
                expires,
                precondition: Precondition::Unconditional,
                touches: false,
                created: None,
                floor,
            };
            Step { effect, started_at, finished_at: None, operation: None }
        })
    };
    gaps.into_iter().flat_map(indeterminate).collect()
}

/// Derives an operation's effect from its response, and returns whether the effect is certain.
fn effect_of(op: &Operation, base: Version) -> Option<(Effect, bool)> {
    let (live, expires) = op.request.resulting_state();
    let touches = op.request.touch_ttl_ms().is_some();

    match (&op.response, &op.request.conditional) {
        (Response::Found { version, .. }, _) => {
            let bypassed_register =
                op.request.level != Level::Linearizable && version.is_some_and(|v| v.is_expiry());
            if bypassed_register {
                return None;
            }
            Some((Effect::Read { found: op.strict_read()? }, true))
        }
        (Response::Wrote(r), None) => {
            Some((Effect::Write { version: r.version, live, expires }, r.strict))
        }
        (Response::Wrote(r), Some(conditional)) => {
            let effect = Effect::Conditional {
                version: r.version,
                live,
                expires,
                precondition: conditional.precondition,
                touches,
                created: Some(r.created),
                floor: op.floor.max(base),
            };
            Some((effect, true))
        }
        (_, Some(conditional)) => op.failed_on().map(|failed_on| {
            (
                Effect::ConditionFailed {
                    precondition: conditional.precondition,
                    touches,
                    failed_on,
                },
                true,
            )
        }),
        _ => None,
    }
}

/// Shrinks the search by resolving indeterminate writes. Those that nobody observed are dropped.
/// Each of the others took effect before its first observer returned, and can be placed right
/// before that observer because no result would reveal the difference. The `contested` versions
/// remain indeterminate.
fn resolve_indeterminate(steps: Vec<Step<'_>>, mut contested: BTreeSet<Version>) -> Vec<Step<'_>> {
    let (mut kept, mut indeterminate): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|s| s.finished_at.is_some());
    let mut observations = Observations::default();
    for step in &kept {
        observations.record(step);
    }

    // A conditional write builds on an older version. With the newest versions first, every
    // operation that saw a version comes before it.
    indeterminate.sort_unstable_by_key(|step| Reverse(step.version()));
    let same = indeterminate.windows(2).filter(|pair| pair[0].version() == pair[1].version());
    contested.extend(same.filter_map(|pair| pair[0].version()));

    for step in indeterminate {
        let Some(version) = step.version() else { continue };
        let observer = observations.versions.get(&version).copied();
        let absent_at = if step.leaves_a_value() { None } else { observations.first_absence };
        let first = observer.map(|(started_at, _)| started_at).into_iter().chain(absent_at).min();
        let Some(first) = first else { continue };

        let started_at = step.started_at.max(first);
        // Two proposals may have been accepted under one version. At most one of them was chosen.
        let is_uncontested = !contested.contains(&version);
        let finished_at = observer
            .map(|(_, returned_at)| returned_at.max(started_at))
            .filter(|returned_at| is_uncontested && *returned_at < u64::MAX);
        let step = Step { started_at, finished_at, ..step };
        observations.record(&step);
        kept.push(step);
    }
    kept
}

/// The first operations that saw each version.
#[derive(Default)]
struct Observations {
    /// When the first operation that saw a version began, and when the first of them returned. The
    /// latter is `u64::MAX` if none did.
    versions: BTreeMap<Version, (u64, u64)>,
    /// The start of the first operation whose condition failed because the key was absent. Such a
    /// response does not say which tombstone it saw.
    first_absence: Option<u64>,
}

impl Observations {
    fn record(&mut self, step: &Step<'_>) {
        let version = match step.effect {
            // An operation that saw an expiry tombstone proves that the value existed.
            Effect::Read { found } => {
                found.map(|v| if v.is_expiry() { Version { rmw: v.rmw - 1, ..v } } else { v })
            }
            Effect::ConditionFailed { failed_on: None, .. } => {
                self.first_absence = Some(
                    self.first_absence
                        .map_or(step.started_at, |started_at| started_at.min(step.started_at)),
                );
                None
            }
            Effect::ConditionFailed { failed_on, .. } => failed_on,
            Effect::Conditional { version, floor, .. } => {
                if may_recreate_key(version, floor) {
                    self.first_absence = Some(
                        self.first_absence
                            .map_or(step.started_at, |started_at| started_at.min(step.started_at)),
                    );
                }
                Some(Version { rmw: version.rmw.saturating_sub(2), ..version })
            }
            Effect::Write { .. } => None,
        };

        let Some(version) = version else { return };
        let finished_at = step.finished_at.unwrap_or(u64::MAX);
        let (first, returned_at) =
            self.versions.entry(version).or_insert((step.started_at, finished_at));
        *first = step.started_at.min(*first);
        *returned_at = finished_at.min(*returned_at);
    }
}

/// Returns the first result that no order explains, with the operations before it.
fn describe_violation(key: &Key, steps: &[Step<'_>]) -> Violation {
    let mut finish_times: Vec<u64> = steps.iter().filter_map(|s| s.finished_at).collect();
    finish_times.sort_unstable();
    let failed_at = finish_times.into_iter().find(|end| {
        search(&history_up_to(steps, *end), State::Nothing) == SearchResult::Impossible
    });
    let failed_at = failed_at.unwrap_or(u64::MAX);

    let mut shown: Vec<&Step<'_>> = steps.iter().filter(|s| s.started_at <= failed_at).collect();
    shown.sort_by_key(|s| s.finished_at.unwrap_or(u64::MAX).min(failed_at));
    let line = |s: &&Step<'_>| match (s.finished_at, s.operation) {
        (Some(_), Some(operation)) => format!("  {operation}"),
        (_, operation) => {
            let writer =
                operation.map_or_else(|| "some write".to_owned(), |op| format!("{}", op.request));
            format!("  indeterminate, at {} or later: {:?} by {writer}", s.started_at, s.version())
        }
    };

    let first = shown.len().saturating_sub(OPERATIONS_PER_REPORT);
    let lines: Vec<String> = shown[first..].iter().map(line).collect();
    let unexplained =
        steps.iter().filter_map(|s| s.operation).find(|op| op.finished_at == failed_at);
    Violation::new("linearizability", "no order of the requests explains this response")
        .shown_by(unexplained)
        .with_details(format!("the history of {key:?} up to that point:\n{}", lines.join("\n")))
}

/// Returns the history up to an event. Operations in progress at that event may have happened.
/// Reads in progress are dropped.
fn history_up_to<'a>(steps: &[Step<'a>], end: u64) -> Vec<Step<'a>> {
    let begun = steps.iter().filter(|s| s.started_at <= end).cloned();
    let cut = begun.map(|s| Step { finished_at: s.finished_at.filter(|e| *e <= end), ..s });
    cut.filter(|s| s.finished_at.is_some() || s.version().is_some()).collect()
}
