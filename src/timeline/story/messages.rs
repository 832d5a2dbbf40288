//! Works out which request a message between nodes serves, and how much it adds to the story.

use std::collections::BTreeMap;

use super::operations::{Operation, is_read};
use crate::{Cause, EventKind, MessageKind, TimelineEvent};

/// When space is short, events are left out in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Importance {
    /// Part of an operation that only repeats an earlier one.
    Repeated,
    /// An uncontested Paxos round, the read behind a poll, or a write that changed nothing.
    Routine,
    Acknowledgment,
    Read,
    /// A message that brings a new value to a replica.
    Write,
    /// A message that was lost, or that explains an anomaly or a duel between proposers.
    Trouble,
    /// Requests, responses, faults, changes on disk, the repairs that caused such changes, and all
    /// messages of the latest request.
    Essential,
}

/// What is known about the operation that a message serves.
#[derive(Clone, Copy, Default)]
pub(super) struct Purpose {
    pub(super) is_repeated: bool,
    pub(super) starts_repetition: bool,
    pub(super) is_remarked: bool,
    /// Whether an acceptor rejected a ballot while the operation was under way.
    pub(super) is_contested: bool,
    pub(super) has_written: bool,
}

/// What became of a message.
#[derive(Clone, Copy, Default)]
pub(super) struct Fate {
    changed_disk: bool,
    pub(super) is_repair: bool,
    /// Whether the message or its reply was lost, or the receiver rejected or ignored it.
    went_wrong: bool,
}

/// Returns the fate of the message that each event is part of.
pub(super) fn fates(events: &[TimelineEvent]) -> Vec<Fate> {
    let mut departures: Vec<usize> = Vec::new();
    let mut fates = vec![Fate::default(); events.len()];
    for (index, event) in events.iter().enumerate() {
        let departure = event.follows.and_then(|cause| departures.get(cause).copied());
        departures.push(departure.unwrap_or(index));

        let is_ignored =
            event.kind == EventKind::Received && !event.is_vote() && !event.label.is_empty();
        let fate = &mut fates[departures[index]];
        fate.changed_disk |= matches!(event.kind, EventKind::Stored | EventKind::Hinted);
        fate.is_repair |=
            event.is_repair() || event.cause.is_some_and(|cause| cause != Cause::Write);
        fate.went_wrong |= event.kind == EventKind::Lost || event.failed || is_ignored;
    }
    departures.into_iter().map(|departure| fates[departure]).collect()
}

pub(super) fn importance(event: &TimelineEvent, fate: Fate, purpose: Purpose) -> Importance {
    use MessageKind::{Accept, Forward, Prepare, Read, Verdict};

    let importance = match event.message {
        _ if fate.changed_disk && event.is_repair() => Importance::Essential,
        _ if purpose.is_repeated && !fate.changed_disk => Importance::Repeated,
        Some(Prepare | Accept) if purpose.is_contested || purpose.is_remarked => {
            Importance::Trouble
        }
        _ if fate.went_wrong => Importance::Trouble,
        Some(Read) if purpose.is_remarked => Importance::Trouble,
        Some(Read) if !purpose.starts_repetition => Importance::Read,
        Some(Forward | Verdict) if purpose.has_written => Importance::Write,
        _ if fate.changed_disk => Importance::Write,
        _ => Importance::Routine,
    };

    // The reply to a read carries its result, while other replies only confirm what the band shows.
    if event.kind == EventKind::Reply && event.message != Some(Read) {
        importance.min(Importance::Acknowledgment)
    } else {
        importance
    }
}

/// Returns the index of the request that each event most likely serves.
///
/// Messages carry no trace ID. An event that spreads a version belongs to the write of that
/// version, and any other message to the latest request at its node that could have caused it. A
/// wrong guess only affects whether a message is drawn.
pub(super) fn owners(events: &[TimelineEvent], operations: &[Operation]) -> Vec<Option<usize>> {
    // In reverse, so that a write takes precedence over its retries.
    let writers: BTreeMap<_, _> = operations
        .iter()
        .rev()
        .filter_map(|operation| Some((operation.written_rank(events)?, operation.request)))
        .collect();

    let mut owners: Vec<Option<usize>> = Vec::new();
    let mut latest_request = BTreeMap::new();
    let mut latest_write = BTreeMap::new();
    for (index, event) in events.iter().enumerate() {
        let node = &event.node;
        let writer = event.rank.and_then(|rank| writers.get(&rank));
        let owner = match (event.follows, event.message) {
            _ if event.kind == EventKind::Request => Some(&index),
            (Some(cause), _) => owners.get(cause).and_then(Option::as_ref),
            (_, Some(MessageKind::Read | MessageKind::ReadRepair)) => latest_request.get(node),
            (_, None | Some(MessageKind::Handoff | MessageKind::AntiEntropy)) => writer,
            _ => writer.or(latest_write.get(node)).or(latest_request.get(node)),
        };
        let owner = owner.copied();
        owners.push(owner);

        let is_forwarded =
            event.kind == EventKind::Received && event.message == Some(MessageKind::Forward);
        if let Some(request) = owner
            && (request == index || is_forwarded)
        {
            latest_request.insert(node, request);
            if !is_read(&events[request]) {
                latest_write.insert(node, request);
            }
        }
    }
    owners
}
