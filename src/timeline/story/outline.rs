//! Rates every event of a timeline, so that stories of different lengths can be selected from it.

use std::collections::{BTreeMap, BTreeSet};

use super::messages::{self, Importance, Purpose};
use super::operations::{self, Operation};
use crate::{EventKind, Timeline, TimelineEvent};

pub(super) struct Outline<'a> {
    pub(super) timeline: &'a Timeline,
    /// The operations that remain after collapsing, in the order of their requests.
    pub(super) operations: Vec<Operation>,
    /// For each event, the remaining operation that it belongs to.
    pub(super) owners: Vec<Option<Operation>>,
    pub(super) importance: Vec<Importance>,
}

impl<'a> Outline<'a> {
    pub(super) fn uncollapsed(timeline: &'a Timeline) -> Self {
        Self::new(timeline, operations::pair(&timeline.events))
    }

    pub(super) fn collapsed(timeline: &'a Timeline, repetitions_min: usize) -> Self {
        let events = &timeline.events;
        Self::new(
            timeline,
            operations::collapse(events, &operations::pair(events), repetitions_min),
        )
    }

    fn new(timeline: &'a Timeline, operations: Vec<Operation>) -> Self {
        let events = &timeline.events;
        let uncollapsed = operations::pair(events);
        let operation_at: BTreeMap<_, _> = operations
            .iter()
            .flat_map(|operation| [(operation.request, *operation), (operation.end(), *operation)])
            .collect();

        let requests = messages::owners(events, &uncollapsed);
        let fates = messages::fates(events);
        let purposes = purposes(events, &uncollapsed, &operation_at);
        let latest = uncollapsed.last();

        let mut outline = Self { timeline, operations, owners: Vec::new(), importance: Vec::new() };
        for (index, event) in events.iter().enumerate() {
            let owner = operation_at.get(&index).or_else(|| operation_at.get(&requests[index]?));
            outline.owners.push(owner.copied());

            let purpose = requests[index].and_then(|request| purposes.get(&request).copied());
            let purpose = purpose.unwrap_or_default();
            // A break stands for the changes that collapsed renewals make on the disks.
            let is_renewal = purpose.is_repeated && purpose.has_written;
            let serves_latest = latest.is_some_and(|latest| {
                requests[index] == Some(latest.request)
                    || (latest.request..latest.end()).contains(&index)
            });

            outline.importance.push(match event.kind {
                _ if operation_at.contains_key(&index) => Importance::Essential,
                EventKind::Request | EventKind::Response => Importance::Repeated,
                _ if serves_latest => Importance::Essential,
                _ if is_renewal && !fates[index].is_repair => Importance::Repeated,
                _ if event.is_message() => messages::importance(event, fates[index], purpose),
                _ => Importance::Essential,
            });
        }
        outline
    }

    /// Returns whether each event is at least this important.
    pub(super) fn select(&self, importance_min: Importance) -> Vec<bool> {
        self.importance.iter().map(|importance| *importance >= importance_min).collect()
    }
}

/// Describes each of the `uncollapsed` operations, keyed by the index of its request.
fn purposes(
    events: &[TimelineEvent],
    uncollapsed: &[Operation],
    remaining: &BTreeMap<usize, Operation>,
) -> BTreeMap<usize, Purpose> {
    let is_rejected_vote = |index: &usize| events[*index].is_vote() && events[*index].failed;
    let rejections: BTreeSet<_> = (0..events.len()).filter(is_rejected_vote).collect();

    let purpose = |operation: &Operation| {
        let duration = operation.request..operation.response.unwrap_or(events.len());
        Purpose {
            is_repeated: !remaining.contains_key(&operation.request),
            starts_repetition: remaining.get(&operation.request).is_some_and(|run| run.count > 1),
            is_remarked: operation.remarked_event(events).is_some(),
            is_contested: rejections.range(duration).next().is_some(),
            has_written: operation.written_rank(events).is_some(),
        }
    };
    uncollapsed.iter().map(|operation| (operation.request, purpose(operation))).collect()
}
