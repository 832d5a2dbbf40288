//! Records the coordinator's decisions in a request's trace: which quorum a round needs, which home
//! replicas it skips, and which replies count.
//!
//! Every function returns immediately if the request has no recorder.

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
    /// Records the start of a round that is sent to `to` and needs a majority of home replicas.
    pub(crate) fn trace_majority_round(&self, label: &str, placement: &Placement, to: &[NodeNum]) {
        let Some(recorder) = trace::current_recorder() else { return };
        recorder.record_note(label, &describe_quorum(placement, Level::Linearizable));
        self.trace_skipped(&recorder, placement, to, &[]);
    }

    pub(super) fn trace_read(
        &self,
        inbox: &ReplyInbox,
        machine: &ReadMachine,
        requests: &[ReadToSend],
    ) {
        let Some(round) = inbox.round_recorder() else { return };
        let recorder = round.recorder();
        recorder.record_note("read", &describe_quorum(machine.placement(), machine.level()));

        let mut to = machine.placement().home_replicas().to_vec();
        to.retain(|node| machine.is_postponed(*node));
        if !to.is_empty() {
            recorder.record_note("order", "the fallback is asked first, because its hint may move");
        }

        to.extend(requests.iter().map(|outgoing| outgoing.to));
        self.trace_skipped(recorder, machine.placement(), &to, &[]);
    }

    pub(super) fn trace_write(
        &self,
        inbox: &ReplyInbox,
        machine: &WriteMachine,
        requests: &[WriteToSend],
    ) {
        let Some(round) = inbox.round_recorder() else { return };
        let recipient = |outgoing: &WriteToSend| match outgoing {
            WriteToSend::Write { to } | WriteToSend::Hint { to, .. } => *to,
        };
        let to: Vec<NodeNum> = requests.iter().map(recipient).collect();
        let up_to_date: Vec<NodeNum> = machine.acked().collect();

        round
            .recorder()
            .record_note("write", &describe_quorum(machine.placement(), machine.level()));
        self.trace_skipped(round.recorder(), machine.placement(), &to, &up_to_date);
    }

    /// Records why each home replica that is missing from `to` was skipped.
    fn trace_skipped(
        &self,
        recorder: &Recorder,
        placement: &Placement,
        to: &[NodeNum],
        up_to_date: &[NodeNum],
    ) {
        let mut skipped = placement.home_replicas();
        skipped.retain(|node| !to.contains(node));
        skipped.sort_unstable();

        for node in skipped {
            let reason = match self.parts.health.reachability(node) {
                _ if up_to_date.contains(&node) => "already has this version",
                Reachability::Disconnected => "unreachable",
                Reachability::LastResort | Reachability::Slow => "has not replied recently",
                Reachability::Reachable if to.is_empty() => "too few replicas are reachable",
                Reachability::Reachable => "not needed",
            };
            recorder.record_peer_step(TraceStepKind::Skip, node, "not asked", reason);
        }
    }
}

/// Records whether a read's reply counts toward the quorum. Call this after passing the reply to
/// the state machine.
pub(super) fn record_read_quorum(inbox: &ReplyInbox, machine: &ReadMachine, tag: RequestTag) {
    let Some(round) = inbox.round_recorder() else { return };
    let copies = machine.copies();
    if copies.iter().any(|(node, _)| *node == tag.replying_node()) {
        let needed = machine.placement().replies_needed(machine.level());
        round.mark_counted(tag.pack(), copies.len(), needed, machine.state() == QuorumState::Met);
    } else {
        round.mark_uncounted(tag.pack());
    }
}

/// Records whether a write's reply counts toward the quorum. Call this after passing the reply to
/// the state machine.
pub(super) fn record_write_quorum(
    inbox: &ReplyInbox,
    machine: &WriteMachine,
    tag: RequestTag,
    reply: &ReplicaResult,
) {
    let Some(round) = inbox.round_recorder() else { return };
    let counts = match tag {
        RequestTag::Hint { counts_toward_quorum, .. } => {
            let acknowledges = |reply: &ReplicaReply| match reply.newer_hint() {
                Some(_) => !machine.may_restamp(),
                None => reply.has_stored_hint(),
            };
            counts_toward_quorum && reply.as_ref().is_ok_and(acknowledges)
        }
        _ => machine.acked().any(|node| node == tag.replying_node()),
    };

    if counts {
        let needed = machine.placement().replies_needed(machine.level());
        round.mark_counted(
            tag.pack(),
            machine.copy_count(),
            needed,
            machine.state() == WriteState::Met,
        );
    } else {
        round.mark_uncounted(tag.pack());
    }
}

/// Records why a read has to write `record` back before it returns.
pub(super) fn record_write_back(inbox: &ReplyInbox, machine: &ReadMachine, record: &Record) {
    let Some(round) = inbox.round_recorder() else { return };
    if machine.record().is_none_or(|found| found.version != record.version) {
        round
            .recorder()
            .record_note("expiry", "the value has expired; writing its tombstone to a majority");
        return;
    }

    let (newest, older): (Vec<_>, Vec<_>) = machine
        .copies()
        .into_iter()
        .partition(|(_, copy)| copy.is_some_and(|copy| copy.copy_order() == record.copy_order()));
    let newest = format_nodes(newest.iter().map(|(node, _)| *node));
    let older = format_nodes(older.iter().map(|(node, _)| *node));

    let stale_nodes = if older.is_empty() { "a home replica" } else { &older };
    let detail = format!("the newest version is on {newest}, but not on {stale_nodes}");
    round.recorder().record_note("read repair", &detail);
}

/// Records that a write is being retried with a new timestamp.
pub(super) fn record_restamp(inbox: &ReplyInbox) {
    if let Some(round) = inbox.round_recorder() {
        round.recorder().record_note(
            "restamp",
            "a replica has a newer version; retrying with a later timestamp",
        );
    }
}

/// Describes how many replies a level requires, and from which nodes.
fn describe_quorum(placement: &Placement, level: Level) -> String {
    let describe_set = |set: &[NodeNum]| {
        format!("{} of {}", level.replies_needed(set.len()), format_nodes(set.iter().copied()))
    };
    let sets: Vec<String> = placement.write_sets.iter().map(|set| describe_set(set)).collect();
    let quorum = format!("level {level} needs {}", sets.join(" and "));

    let first_stand_in = |group| placement.stand_ins(group, level).next();
    let mut stand_ins: Vec<NodeNum> = placement.groups().filter_map(first_stand_in).collect();
    stand_ins.dedup();
    match (level, &stand_ins[..]) {
        (_, []) => quorum,
        (Level::One, [first, ..]) => format!("{quorum}; the first fallback is {first}"),
        (_, [fallback]) => format!("{quorum}; the fallback is {fallback}"),
        (_, [old, new, ..]) => format!("{quorum}; the fallback changes from {old} to {new}"),
    }
}

fn format_nodes(nodes: impl Iterator<Item = NodeNum>) -> String {
    let mut nodes: Vec<NodeNum> = nodes.collect();
    nodes.sort_unstable();
    nodes.iter().map(NodeNum::to_string).collect::<Vec<_>>().join(", ")
}
