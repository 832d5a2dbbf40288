//! Pairs requests with their responses, and collapses identical operations into one.
//!
//! The recording does not identify clients, so operations are identical if they send the same
//! request to the same node and have the same outcome. Other requests may come in between, which
//! lets several clients poll at once. Two successful writes always differ in their versions.

use std::collections::BTreeMap;

use crate::{EventKind, TimelineEvent};

/// A request and its response, or the first request and the last response of a repetition.
#[derive(Clone, Copy)]
pub(super) struct Operation {
    pub(super) request: usize,
    pub(super) response: Option<usize>,
    pub(super) count: usize,
    /// How long the operation took, or the slowest one of a repetition.
    pub(super) duration_ms: u64,
}

impl Operation {
    pub(super) fn end(self) -> usize {
        self.response.unwrap_or(self.request)
    }

    /// Returns the response or request that has a note, such as an anomaly.
    pub(super) fn remarked_event(self, events: &[TimelineEvent]) -> Option<&TimelineEvent> {
        [&events[self.end()], &events[self.request]].into_iter().find(|event| event.note.is_some())
    }

    /// Returns the rank of the version that the operation wrote.
    pub(super) fn written_rank(self, events: &[TimelineEvent]) -> Option<usize> {
        let response = &events[self.response?];
        let is_write = !is_read(&events[self.request]) && response.status < Some(300);
        if is_write { response.rank } else { None }
    }
}

pub(super) fn is_read(request: &TimelineEvent) -> bool {
    request.label.starts_with("GET")
}

/// Identifies what a request asks for. Its label alone has only the start of a long value.
fn contents(request: &TimelineEvent) -> (&str, &str) {
    // Of several attempts to write a value, only the successful one has a number, as in `ada #2`.
    let name = request.short_value.as_deref().unwrap_or_default();
    match name.rsplit_once(" #") {
        Some((value, number)) if number.parse::<usize>().is_ok() => (&request.label, value),
        _ => (&request.label, name),
    }
}

/// Whether a response reports that the cluster failed, or never reached its client.
pub(super) fn is_failure(event: &TimelineEvent) -> bool {
    event.kind == EventKind::Response && (event.failed || event.status >= Some(500))
}

/// Returns one operation for each request, in order.
pub(super) fn pair(events: &[TimelineEvent]) -> Vec<Operation> {
    let mut responses = BTreeMap::new();
    for (index, event) in events.iter().enumerate() {
        match (event.kind, event.follows) {
            (EventKind::Request, _) => responses.insert(index, None),
            (EventKind::Response, Some(request)) => responses.insert(request, Some(index)),
            _ => None,
        };
    }

    let operation = |(request, response): (usize, Option<usize>)| {
        let end_ms = events[response.unwrap_or(request)].at_ms;
        let duration_ms = end_ms.saturating_sub(events[request].at_ms);
        Operation { request, response, count: 1, duration_ms }
    };
    responses.into_iter().map(operation).collect()
}

/// Removes the retries that impatient clients sent while an earlier attempt was still under way,
/// except for one that was the first to report the write's success.
pub(super) fn without_hedges(events: &[TimelineEvent], operations: &[Operation]) -> Vec<Operation> {
    let mut first_success = BTreeMap::new();
    for operation in operations.iter().filter(|operation| !events[operation.end()].failed) {
        if let Some(rank) = operation.written_rank(events) {
            first_success.entry(rank).or_insert(operation.request);
        }
    }

    let mut remaining = Vec::new();
    let mut busy_until = BTreeMap::new();
    for &operation in operations {
        let request = &events[operation.request];
        let busy_until = busy_until.entry(contents(request)).or_insert(0);
        let is_hedge = request.retry && operation.request < *busy_until;
        *busy_until = operation.end().max(*busy_until);

        let success = operation.written_rank(events).and_then(|rank| first_success.get(&rank));
        let is_news =
            success == Some(&operation.request) || operation.remarked_event(events).is_some();
        if !is_hedge || is_news {
            remaining.push(operation);
        }
    }
    remaining
}

/// Finds the versions that repeat the previous value, as the renewal of a lease does. Maps the rank
/// of each to the rank that introduced the value.
pub(super) fn renewals(events: &[TimelineEvent]) -> BTreeMap<usize, usize> {
    let stored = events.iter().filter(|event| event.kind == EventKind::Stored);
    let values: BTreeMap<_, _> =
        stored.filter_map(|event| Some((event.rank?, event.short_value.as_ref()?))).collect();

    let mut originals = BTreeMap::new();
    for (&rank, value) in &values {
        let previous = rank.saturating_sub(1);
        if values.get(&previous) == Some(value) {
            originals.insert(rank, originals.get(&previous).copied().unwrap_or(previous));
        }
    }
    originals
}

/// Collapses every run of at least `repetitions_min` identical operations into one.
pub(super) fn collapse(
    events: &[TimelineEvent],
    operations: &[Operation],
    repetitions_min: usize,
) -> Vec<Operation> {
    let mut collapsed = Vec::new();
    for Run { members, .. } in find_runs(events, operations) {
        if members.len() < repetitions_min {
            collapsed.extend(members);
        } else {
            let response = members.iter().filter_map(|member| member.response).max();
            let duration_ms = members.iter().map(|member| member.duration_ms).fold(0, u64::max);
            collapsed.push(Operation { response, count: members.len(), duration_ms, ..members[0] });
        }
    }

    collapsed.sort_unstable_by_key(|operation| operation.request);
    collapsed
}

struct Run {
    members: Vec<Operation>,
    /// The index at which the same request first had another outcome. Only requests that were
    /// already under way can still join the run.
    closed_at: usize,
}

impl Run {
    /// Whether `request` may join. A run must not span a whole fault during which it sent nothing,
    /// because that would suggest that the key was available.
    fn is_open_to(&self, request: usize, events: &[TimelineEvent], heals: &[usize]) -> bool {
        let previous = self.members.last().map_or(request, |member| member.request);
        let heals_before = |index| heals.partition_point(|heal| *heal < index);
        let heals_between = &heals[heals_before(previous)..heals_before(request)];

        request <= self.closed_at
            && heals_between.iter().all(|heal| events[*heal].follows < Some(previous))
    }
}

fn find_runs(events: &[TimelineEvent], operations: &[Operation]) -> Vec<Run> {
    let renewals = renewals(events);
    let heals: Vec<_> =
        (0..events.len()).filter(|index| events[*index].kind == EventKind::Healed).collect();

    let mut runs: Vec<Run> = Vec::new();
    let mut run_by_outcome: BTreeMap<_, usize> = BTreeMap::new();
    let mut latest_run = BTreeMap::new();
    for &operation in operations {
        let request = &events[operation.request];
        let signature = (&request.node, contents(request), &request.level, &request.note);
        let outcome = Outcome::new(events, operation, &renewals, &heals);

        let run = run_by_outcome.entry((signature, outcome)).or_insert(runs.len());
        if runs.get(*run).is_none_or(|run| !run.is_open_to(operation.request, events, &heals)) {
            *run = runs.len();
            runs.push(Run { members: Vec::new(), closed_at: usize::MAX });
        }
        runs[*run].members.push(operation);

        // Of two runs that overlap, the newer one supersedes the older one.
        let latest = latest_run.entry(signature).or_insert(*run);
        if *latest < *run {
            runs[*latest].closed_at = operation.end();
            *latest = *run;
        }
    }
    runs
}

/// Everything that distinguishes two responses to the same request.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Outcome<'a> {
    status: Option<u16>,
    label: &'a str,
    /// The full name of the request's value, including its number.
    value_name: Option<&'a str>,
    note: Option<&'a str>,
    detail: Option<&'a str>,
    is_strict: Option<bool>,
    rank: Option<usize>,
    /// For a failure, how many faults were healed before it. This keeps outages apart.
    outage: Option<usize>,
}

impl<'a> Outcome<'a> {
    fn new(
        events: &'a [TimelineEvent],
        operation: Operation,
        renewals: &BTreeMap<usize, usize>,
        heals: &[usize],
    ) -> Self {
        let response = &events[operation.end()];

        // To a client that waits for a lock, it makes no difference how often the holder renews it.
        let (rank, detail) = match response.rank {
            Some(rank) if response.status == Some(412) => {
                (renewals.get(&rank).copied().or(Some(rank)), None)
            }
            rank => (rank, response.detail.as_deref()),
        };
        let earlier_heals = heals.partition_point(|heal| *heal < operation.request);

        Self {
            status: response.status,
            label: &response.label,
            value_name: events[operation.request].short_value.as_deref(),
            note: response.note.as_deref(),
            is_strict: response.strict,
            detail,
            rank,
            outage: is_failure(response).then_some(earlier_heals),
        }
    }
}
