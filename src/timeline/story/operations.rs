//! Pairs requests with their responses, and collapses identical operations into one.
//!
//! The recording does not identify clients, so operations are identical if they send the same
//! request to the same node and have the same outcome. Other requests may come in between, which
//! lets several clients poll at once. Two successful writes differ in their versions, so they are
//! identical only if they renew the same lease.
//!
//! A collapsed box spans from the first request to the last response, and shows that response. It
//! never spans a whole fault during which none of its requests was sent.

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

/// Finds the leases that were renewed: values with a TTL that were written again before it ran out.
/// Maps the rank of each of their versions to the rank of the first one.
fn renewed_leases(events: &[TimelineEvent]) -> BTreeMap<usize, usize> {
    // In reverse, so that the first copy of each version takes precedence.
    let expiring: BTreeMap<_, _> = events
        .iter()
        .rev()
        .filter(|event| event.kind == EventKind::Stored && event.expires_at_ms.is_some())
        .filter_map(|event| Some((event.rank?, event)))
        .collect();

    let mut leases = BTreeMap::new();
    for (&rank, record) in &expiring {
        if let Some(next) = expiring.get(&(rank + 1))
            && next.short_value == record.short_value
            && Some(next.at_ms) < record.expires_at_ms
        {
            let first = *leases.entry(rank).or_insert(rank);
            leases.insert(rank + 1, first);
        }
    }
    leases
}

/// Removes the number from a condition such as `if v7`, which changes with every renewal.
fn without_expected_version(label: &str) -> String {
    let Some((action, rest)) = label.rsplit_once(" if v") else { return label.to_owned() };
    format!("{action} if v{}", rest.trim_start_matches(char::is_numeric))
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
    let leases = renewed_leases(events);
    let heals: Vec<_> =
        (0..events.len()).filter(|index| events[*index].kind == EventKind::Healed).collect();

    let mut runs: Vec<Run> = Vec::new();
    let mut run_by_outcome: BTreeMap<_, usize> = BTreeMap::new();
    let mut latest_run = BTreeMap::new();
    for &operation in operations {
        let request = &events[operation.request];
        let (label, value) = contents(request);
        let label = match operation.written_rank(events) {
            Some(_) => without_expected_version(label),
            None => label.to_owned(),
        };
        let signature = (&request.node, label, value, &request.level, &request.note);
        let outcome = Outcome::new(events, operation, &leases, &heals);

        let run = run_by_outcome.entry((signature.clone(), outcome)).or_insert(runs.len());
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
        leases: &BTreeMap<usize, usize>,
        heals: &[usize],
    ) -> Self {
        let response = &events[operation.end()];

        // All versions of a lease count as one, so the texts that name them are not compared.
        let lease = response.rank.and_then(|rank| leases.get(&rank).copied());
        let label = if lease.is_some() { "" } else { response.label.as_str() };
        let detail_names_lease = lease.is_some() && response.status == Some(412);
        let detail = if detail_names_lease { None } else { response.detail.as_deref() };
        let earlier_heals = heals.partition_point(|heal| *heal < operation.request);

        Self {
            status: response.status,
            label,
            value_name: events[operation.request].short_value.as_deref(),
            note: response.note.as_deref(),
            is_strict: response.strict,
            detail,
            rank: lease.or(response.rank),
            outage: is_failure(response).then_some(earlier_heals),
        }
    }
}
