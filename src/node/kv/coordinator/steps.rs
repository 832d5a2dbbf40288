//! The coordinator's decisions as steps of a trace: the quorum of a round, the home replicas that
//! it skips, and the replies that count.
//!
//! For a request without a recorder, each function returns at its first check.

use a3_ports::{ReplicaReply, ReplicaResult};
use a3_protocol::quorum::{
    QuorumState, Reachability, ReadMachine, ReadToSend, WriteMachine, WriteState, WriteToSend,
};
use a3_protocol::topology::ring::Placement;
use a3_types::{Level, NodeNum, Record, TraceStepKind};

use super::Coordinator;
use super::in_flight::RequestTag;
use crate::shared::reply_inbox::ReplyInbox;
use crate::trace::{self, Recorder};

impl Coordinator {
    /// Records the start of a round that needs a majority of home replicas, and asks these.
    pub(crate) fn trace_majority(&self, label: &str, placement: &Placement, to: &[NodeNum]) {
        let Some(recorder) = trace::recorder() else { return };
        recorder.note(label, &requirement(placement, Level::Linearizable));
        self.trace_skipped(&recorder, placement, to, &[]);
    }

    pub(super) fn trace_read(
        &self,
        inbox: &ReplyInbox,
        machine: &ReadMachine,
        asks: &[ReadToSend],
    ) {
        let Some(round) = inbox.round() else { return };
        let to: Vec<NodeNum> = asks.iter().map(|ask| ask.to).collect();
        round.recorder().note("read", &requirement(machine.placement(), machine.level()));
        self.trace_skipped(round.recorder(), machine.placement(), &to, &[]);
    }

    pub(super) fn trace_write(
        &self,
        inbox: &ReplyInbox,
        machine: &WriteMachine,
        asks: &[WriteToSend],
    ) {
        let Some(round) = inbox.round() else { return };
        let recipient = |ask: &WriteToSend| match ask {
            WriteToSend::Write { to } | WriteToSend::Hint { to, .. } => *to,
        };
        let to: Vec<NodeNum> = asks.iter().map(recipient).collect();
        let have: Vec<NodeNum> = machine.acked().collect();
        round.recorder().note("write", &requirement(machine.placement(), machine.level()));
        self.trace_skipped(round.recorder(), machine.placement(), &to, &have);
    }

    /// Records why the other home replicas get no request. Those in `have` have the record.
    fn trace_skipped(
        &self,
        recorder: &Recorder,
        placement: &Placement,
        to: &[NodeNum],
        have: &[NodeNum],
    ) {
        let mut skipped = placement.home_replicas();
        skipped.retain(|node| !to.contains(node));
        skipped.sort_unstable();
        for node in skipped {
            let why = match self.parts.health.reachability(node) {
                _ if have.contains(&node) => "has this version: counts",
                Reachability::Disconnected => "unreachable",
                Reachability::LastResort | Reachability::Slow => "has not replied recently",
                Reachability::Reachable if to.is_empty() => "too few are reachable",
                Reachability::Reachable => "not needed",
            };
            recorder.add(TraceStepKind::Skip, node, "not asked", why);
        }
    }
}

/// Records whether a reply counts, after the state machine has seen it.
pub(super) fn count_read(inbox: &ReplyInbox, machine: &ReadMachine, tag: RequestTag) {
    let Some(round) = inbox.round() else { return };
    let copies = machine.copies();
    if copies.iter().any(|(node, _)| *node == tag.from()) {
        let needed = machine.placement().needed(machine.level());
        round.counted(tag.pack(), copies.len(), needed, machine.state() == QuorumState::Met);
    } else {
        round.uncounted(tag.pack());
    }
}

/// Records whether a reply of the current round counts, after the state machine has seen it.
pub(super) fn count_write(
    inbox: &ReplyInbox,
    machine: &WriteMachine,
    tag: RequestTag,
    reply: &ReplicaResult,
) {
    let Some(round) = inbox.round() else { return };
    let counts = match tag {
        RequestTag::Hint { counted, .. } => counted && matches!(reply, Ok(ReplicaReply::Hinted)),
        _ => machine.acked().any(|node| node == tag.from()),
    };
    if counts {
        let needed = machine.placement().needed(machine.level());
        round.counted(tag.pack(), machine.copies(), needed, machine.state() == WriteState::Met);
    } else {
        round.uncounted(tag.pack());
    }
}

/// Records why a read writes this record before it returns.
pub(super) fn write_back(inbox: &ReplyInbox, machine: &ReadMachine, record: &Record) {
    let Some(round) = inbox.round() else { return };
    if machine.record().is_none_or(|found| found.version != record.version) {
        return round
            .recorder()
            .note("expiry", "the value has expired: a majority gets its tombstone");
    }
    let (newest, older): (Vec<_>, Vec<_>) = machine
        .copies()
        .into_iter()
        .partition(|(_, copy)| copy.is_some_and(|copy| copy.order() == record.order()));
    let [newest, older] =
        [newest, older].map(|copies| listed(copies.iter().map(|(node, _)| *node)));
    let lacking = if older.is_empty() { "a home replica" } else { &older };
    let detail = format!("the newest version is on {newest}, but not on {lacking}");
    round.recorder().note("read repair", &detail);
}

/// Records that a write gets a new timestamp.
pub(super) fn restamp(inbox: &ReplyInbox) {
    if let Some(round) = inbox.round() {
        round
            .recorder()
            .note("restamp", "a replica has a newer version: the write gets a later one");
    }
}

/// Returns the replies that a level needs, and the nodes that may give them.
fn requirement(placement: &Placement, level: Level) -> String {
    let of_set = |set: &[NodeNum]| {
        format!("{} of {}", level.required(set.len()), listed(set.iter().copied()))
    };
    let sets: Vec<String> = placement.write_sets.iter().map(|set| of_set(set)).collect();
    let needs = format!("level {level} needs {}", sets.join(" and "));
    match placement.fallbacks.first().filter(|_| level.counts_fallbacks()) {
        Some(fallback) => format!("{needs}; the first fallback is {fallback}"),
        None => needs,
    }
}

fn listed(nodes: impl Iterator<Item = NodeNum>) -> String {
    let mut nodes: Vec<NodeNum> = nodes.collect();
    nodes.sort_unstable();
    nodes.iter().map(NodeNum::to_string).collect::<Vec<_>>().join(", ")
}
