//! Additions and merges. Each takes effect once at most, in the order of real time, and within its
//! bound. An acknowledged one is never lost, and a rejected one never appears.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Key, UpdateError, Version};

use super::Verdict;
use crate::counters::{Answer, Attempt, Counters, last_value};
use crate::world::World;

/// A request that had an effect, or may have one.
#[derive(Debug)]
struct Request<'a> {
    /// When its first attempt began.
    began: u64,
    /// The first attempt with a final answer. Without one, an attempt with an unknown outcome.
    told: &'a Attempt,
}

impl Request<'_> {
    fn applied(&self) -> Option<(Version, Option<&str>)> {
        let Answer::Applied { version, value } = &self.told.answer else { return None };
        Some((*version, value.as_deref()))
    }

    fn may_be_applied(&self) -> bool {
        !matches!(self.told.answer, Answer::Unfit(_))
    }

    fn is_before(&self, other: &Self) -> bool {
        self.told.answer.is_final() && self.told.ended < other.began
    }
}

pub(crate) async fn all(world: &World, counters: &Counters) -> Verdict {
    let attempts = counters.attempts.lock().clone();
    let (counter, object) = (&counters.counter, &counters.object);
    let additions = requests(world, &attempts, counter)?;
    let last = last_value(world, counter).await?;
    let last = if last.is_empty() { Ok(0) } else { last.parse() };
    let last = last.map_err(|_| format!("{counter:?} is no number at last"))?;
    sums(world, &additions, counters.max, last).map_err(|why| format!("{counter:?}: {why}"))?;
    let merges = requests(world, &attempts, object)?;
    let last = last_value(world, object).await?;
    members(world, &merges, &last).map_err(|why| format!("{object:?}: {why}"))?;
    // Only the last version of a ballot is accepted.
    let accepted = world.witness.ever_accepted().into_iter().filter(|(key, ..)| key == counter);
    let accepted: BTreeSet<Version> = accepted.map(|(_, version, _)| version).collect();
    if additions.iter().filter_map(Request::applied).any(|(v, _)| !accepted.contains(&v)) {
        world.history.count("counters: additions shared a ballot");
    }
    if attempts.array_windows().any(|[a, b]| a.key == *counter && is_sequence(a, b, &accepted)) {
        world.history.count("counters: additions of a batch shared a ballot");
    }
    Ok(())
}

/// Whether two attempts were sent in one batch and applied in one ballot.
fn is_sequence(first: &Attempt, second: &Attempt, accepted: &BTreeSet<Version>) -> bool {
    let Answer::Applied { version: earlier, .. } = first.answer else { return false };
    let Answer::Applied { version: later, .. } = second.answer else { return false };
    first.began == second.began && accepted.range(earlier..).next() >= Some(&later)
}

/// Joins the attempts of each request, and checks that all final answers to it agree.
fn requests<'a>(
    world: &World,
    attempts: &'a [Attempt],
    key: &Key,
) -> Result<Vec<Request<'a>>, String> {
    let mut named: BTreeMap<&str, Vec<&Attempt>> = BTreeMap::new();
    for attempt in attempts.iter().filter(|a| a.key == *key && a.answer != Answer::Rejected) {
        named.entry(&attempt.name).or_default().push(attempt);
    }
    let mut requests = Vec::new();
    for of_name in named.values() {
        let mut finals = of_name.iter().filter(|attempt| attempt.answer.is_final());
        let told = *finals.next().unwrap_or(&of_name[0]);
        for again in finals {
            if !is_retry(&told.answer, &again.answer) {
                return Err(format!("a repeat was told something else:\n  {told:?}\n  {again:?}"));
            }
            world.history.count("counters: a repeat got the same answer");
        }
        requests.push(Request { began: of_name[0].began, told });
    }
    Ok(requests)
}

/// The object of a merge is not kept for retries. A sum is.
fn is_retry(first: &Answer, again: &Answer) -> bool {
    match (first, again) {
        (Answer::Applied { version, value: Some(text) }, _) if text.starts_with('{') => {
            *again == Answer::Applied { version: *version, value: None }
        }
        _ => first == again,
    }
}

fn sums(world: &World, additions: &[Request<'_>], max: i64, last: i64) -> Verdict {
    let mut by_sum: BTreeMap<i64, &Request<'_>> = BTreeMap::new();
    for request in additions {
        if let Answer::Unfit(error) = request.told.answer {
            if error != (UpdateError::OutOfRange { counter: max }) || last != max {
                return Err(format!("unfit, with {last} of {max} at last: {request:?}"));
            }
            if let Some(later) =
                additions.iter().find(|r| request.is_before(r) && r.applied().is_some())
            {
                return Err(format!("added after the bound:\n  {request:?}\n  {later:?}"));
            }
            world.history.count("counters: out of range");
        }
        let Some((_, value)) = request.applied() else { continue };
        let sum = value.and_then(|text| text.parse().ok());
        let sum = sum.ok_or_else(|| format!("an addition without its sum: {request:?}"))?;
        let begun =
            additions.iter().filter(|r| r.may_be_applied() && !request.is_before(r)).count();
        if !(1..=last.min(begun as i64)).contains(&sum) {
            return Err(format!("{begun} additions had begun, and {last} is last: {request:?}"));
        }
        if let Some(other) = by_sum.insert(sum, request) {
            return Err(format!("two additions got one sum:\n  {other:?}\n  {request:?}"));
        }
        world.history.count("counters: added");
    }
    for (sum, lower) in &by_sum {
        let is_wrong = |higher: &&Request<'_>| {
            higher.is_before(lower) || higher.applied().map(|a| a.0) <= lower.applied().map(|a| a.0)
        };
        if let Some(higher) = by_sum.range(sum + 1..).map(|(_, r)| *r).find(is_wrong) {
            return Err(format!("sums against time or versions:\n  {higher:?}\n  {lower:?}"));
        }
    }
    // The sums differ and none is above the last value, so that counts all acknowledged additions.
    let possible = additions.iter().filter(|request| request.may_be_applied()).count() as i64;
    if last > possible.min(max) {
        return Err(format!("{last} at last, after at most {possible} additions up to {max}"));
    }
    Ok(())
}

/// Checks each object that a merge returned, and the last one.
fn members(world: &World, merges: &[Request<'_>], last: &str) -> Verdict {
    for request in merges {
        if let Some((version, Some(object))) = request.applied() {
            has_members(merges, object, Some((version, request)))?;
            world.history.count("counters: merged");
        }
        if !request.may_be_applied() {
            world.history.count("counters: too large");
        }
    }
    has_members(merges, last, None)
}

/// Checks that an object has the members of all merges up to the one that made it, and no others.
fn has_members(
    merges: &[Request<'_>],
    object: &str,
    made_by: Option<(Version, &Request<'_>)>,
) -> Verdict {
    let mut names: BTreeSet<&str> = object.split('"').skip(1).step_by(2).collect();
    for request in merges.iter().filter(|request| request.may_be_applied()) {
        let is_present = names.remove(request.told.name.as_str());
        let is_right = match (request.applied(), made_by) {
            (_, Some((_, maker))) if maker.is_before(request) => !is_present,
            (Some(_), Some((_, maker))) if request.is_before(maker) => is_present,
            (Some((version, _)), _) => is_present == made_by.is_none_or(|(at, _)| version <= at),
            (None, _) => true,
        };
        if !is_right {
            return Err(format!("{object} of {made_by:?} is wrong about\n  {request:?}"));
        }
    }
    names.first().map_or(Ok(()), |name| Err(format!("{name} was rejected, and is in {object}")))
}
