//! Checks that each increment and merge takes effect at most once, in real-time order and within
//! its bound. An acknowledged update is never lost, and a rejected one never appears.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Key, UpdateError, Version};

use super::Verdict;
use crate::counters::{Attempt, Counters, UpdateResult, last_value};
use crate::violation::{Violation, When};
use crate::world::World;

/// All attempts of one update, combined.
#[derive(Debug)]
struct Request<'a> {
    /// When its first attempt began.
    started_at: u64,
    /// The first attempt with a final result, or else one whose outcome is unknown.
    attempt: &'a Attempt,
}

impl Request<'_> {
    fn applied(&self) -> Option<(Version, Option<&str>)> {
        let UpdateResult::Applied { version, value } = &self.attempt.result else { return None };
        Some((*version, value.as_deref()))
    }

    fn may_be_applied(&self) -> bool {
        !matches!(self.attempt.result, UpdateResult::Unfit(_))
    }

    fn is_before(&self, other: &Self) -> bool {
        self.attempt.result.is_final() && self.attempt.finished_at < other.started_at
    }
}

pub(crate) async fn all(world: &World, counters: &Counters) -> Verdict {
    let attempts = counters.attempts.lock().clone();
    let Counters { counter, object, .. } = counters;

    let additions = requests(world, &attempts, counter)?;
    let final_value = last_value(world, counter).await?;
    let final_value = if final_value.is_empty() { Ok(0) } else { final_value.parse() };
    let final_value =
        final_value.map_err(|_| format!("the final value of {counter:?} is not a number"))?;
    check_totals(world, &additions, counters.max, final_value)
        .map_err(|violation| violation.with_details(format!("in {counter:?}")))?;

    let merges = requests(world, &attempts, object)?;
    let final_value = last_value(world, object).await?;
    check_merges(world, &merges, &final_value)
        .map_err(|violation| violation.with_details(format!("in {object:?}")))?;

    // Only the last version of a ballot is accepted.
    let accepted = world.record_log.ever_accepted().into_iter().filter(|(key, ..)| key == counter);
    let accepted: BTreeSet<Version> = accepted.map(|(_, version, _)| version).collect();
    if additions.iter().filter_map(Request::applied).any(|(v, _)| !accepted.contains(&v)) {
        world.history.count("counters: increments shared a ballot");
    }
    if attempts.array_windows().any(|[a, b]| a.key == *counter && is_sequence(a, b, &accepted)) {
        world.history.count("counters: batched increments shared a ballot");
    }
    Ok(())
}

fn violation_by(attempt: &Attempt, explanation: String) -> Violation {
    Violation::from(explanation).at(When::Tick(attempt.finished_at))
}

/// Whether two attempts were sent in one batch and applied in one ballot.
fn is_sequence(first: &Attempt, second: &Attempt, accepted: &BTreeSet<Version>) -> bool {
    let UpdateResult::Applied { version: earlier, .. } = first.result else { return false };
    let UpdateResult::Applied { version: later, .. } = second.result else { return false };
    first.started_at == second.started_at && accepted.range(earlier..).next() >= Some(&later)
}

/// Groups the attempts by request, and checks that each request's final results agree.
fn requests<'a>(
    world: &World,
    attempts: &'a [Attempt],
    key: &Key,
) -> Result<Vec<Request<'a>>, Violation> {
    let mut by_name: BTreeMap<&str, Vec<&Attempt>> = BTreeMap::new();
    for attempt in attempts.iter().filter(|a| a.key == *key && a.result != UpdateResult::Rejected) {
        by_name.entry(&attempt.name).or_default().push(attempt);
    }

    let mut requests = Vec::new();
    for same_id in by_name.values() {
        let mut finals = same_id.iter().filter(|a| a.result.is_final());
        let attempt = *finals.next().unwrap_or(&same_id[0]);
        for retry in finals {
            if !is_valid_retry(&attempt.result, &retry.result) {
                return Err(violation_by(
                    retry,
                    format!(
                        "idempotency violated: a retry's result differs:\n  {attempt:?}\n  {retry:?}"
                    ),
                ));
            }
            world.history.count("counters: a retry returned the same result");
        }
        requests.push(Request { started_at: same_id[0].started_at, attempt });
    }
    Ok(requests)
}

/// Whether a retry returned the right result. Retries get an increment's total again, but not a
/// merged object, which is not retained.
fn is_valid_retry(first: &UpdateResult, retry: &UpdateResult) -> bool {
    match (first, retry) {
        (UpdateResult::Applied { version, value: Some(text) }, _) if text.starts_with('{') => {
            *retry == UpdateResult::Applied { version: *version, value: None }
        }
        _ => first == retry,
    }
}

/// Checks the totals that the increments returned against each other and the final value.
fn check_totals(world: &World, additions: &[Request<'_>], max: i64, final_value: i64) -> Verdict {
    let mut by_sum: BTreeMap<i64, &Request<'_>> = BTreeMap::new();
    for request in additions {
        if let UpdateResult::Unfit(error) = request.attempt.result {
            if error != (UpdateError::OutOfRange { counter: max }) || final_value != max {
                return Err(violation_by(
                    request.attempt,
                    format!(
                        "wrongly rejected increment (final value {final_value}, limit \
                     {max}): {request:?}"
                    ),
                ));
            }
            if let Some(later) =
                additions.iter().find(|r| request.is_before(r) && r.applied().is_some())
            {
                return Err(violation_by(
                    later.attempt,
                    format!(
                        "an increment succeeded after the limit was reached:\n  \
                     {request:?}\n  {later:?}"
                    ),
                ));
            }
            world.history.count("counters: out of range");
        }

        let Some((_, value)) = request.applied() else { continue };
        let sum = value.and_then(|text| text.parse().ok());
        let sum = sum.ok_or_else(|| format!("an increment returned no total: {request:?}"))?;
        let started_count =
            additions.iter().filter(|r| r.may_be_applied() && !request.is_before(r)).count();
        if !(1..=final_value.min(started_count as i64)).contains(&sum) {
            return Err(violation_by(
                request.attempt,
                format!(
                    "impossible total ({started_count} increments, final value \
                 {final_value}): {request:?}"
                ),
            ));
        }

        if let Some(other) = by_sum.insert(sum, request) {
            return Err(violation_by(
                request.attempt,
                format!(
                    "lost update: two increments returned the same total:\n  {other:?}\n  {request:?}"
                ),
            ));
        }
        world.history.count("counters: added");
    }

    for (sum, lower) in &by_sum {
        let is_wrong = |higher: &&Request<'_>| {
            higher.is_before(lower) || higher.applied().map(|a| a.0) <= lower.applied().map(|a| a.0)
        };
        if let Some(higher) = by_sum.range(sum + 1..).map(|(_, r)| *r).find(is_wrong) {
            return Err(violation_by(
                lower.attempt,
                format!(
                    "the totals contradict real-time or version order:\n  {higher:?}\n  {lower:?}"
                ),
            ));
        }
    }

    // The totals are distinct and none exceeds the final value, so no acknowledged increment was
    // lost. It remains to check that none was applied twice.
    let possible = additions.iter().filter(|request| request.may_be_applied()).count() as i64;
    if final_value > possible.min(max) {
        return Err(format!(
            "the final value {final_value} is too high for {possible} increments with limit {max}"
        )
        .into());
    }
    Ok(())
}

/// Checks the object returned by each merge, as well as the final object.
fn check_merges(world: &World, merges: &[Request<'_>], final_value: &str) -> Verdict {
    for request in merges {
        if let Some((version, Some(object))) = request.applied() {
            check_fields(merges, object, Some((version, request)))?;
            world.history.count("counters: merged");
        }
        if !request.may_be_applied() {
            world.history.count("counters: too large");
        }
    }
    check_fields(merges, final_value, None)
}

/// Checks that an object contains exactly the fields merged up to and including `made_by`.
fn check_fields(
    merges: &[Request<'_>],
    object: &str,
    made_by: Option<(Version, &Request<'_>)>,
) -> Verdict {
    let mut names: BTreeSet<&str> = object.split('"').skip(1).step_by(2).collect();
    for request in merges.iter().filter(|request| request.may_be_applied()) {
        let is_present = names.remove(request.attempt.name.as_str());
        let is_right = match (request.applied(), made_by) {
            (_, Some((_, maker))) if maker.is_before(request) => !is_present,
            (Some(_), Some((_, maker))) if request.is_before(maker) => is_present,
            (Some((version, _)), _) => {
                is_present == made_by.is_none_or(|(latest, _)| version <= latest)
            }
            (None, _) => true,
        };
        if !is_right {
            return Err(violation_by(
                made_by.map_or(request, |(_, maker)| maker).attempt,
                format!(
                    "{object}, returned by {made_by:?}, is inconsistent with this merge:\n  {request:?}"
                ),
            ));
        }
    }

    names
        .first()
        .map_or(Ok(()), |name| Err(format!("the rejected merge {name} appears in {object}").into()))
}
