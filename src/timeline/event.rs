//! The types that make up a timeline, which are also the JSON output of `a3 dev timeline`. Control
//! characters in their strings are escaped, so the strings are safe to print.

use std::ops::Not;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Timeline {
    pub key: String,
    pub nodes: Vec<String>,
    /// The events in chronological order, so a cause always precedes its effects.
    pub events: Vec<TimelineEvent>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TimelineEvent {
    pub kind: EventKind,
    /// The node on which the event occurred, or `None` for a gap that affects all nodes.
    pub node: Option<String>,
    /// Unix time on the machine's clock, which injected clock faults do not affect.
    pub at_ms: u64,
    /// A one-sentence description of the event.
    pub text: String,
    /// A short label for the diagram.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub label: String,
    /// The other end of a message, or the node that a hint is meant for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// The index of the event that led to this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follows: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<MessageKind>,
    /// The value that the event concerns, truncated if it is long.
    pub value: Option<String>,
    /// A short name that tells the value apart from the others in this timeline. Each holder of a
    /// lock gets its own, such as `locked #2`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub short_value: Option<String>,
    /// When the value expires, in Unix time on the cluster's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Not::not")]
    pub tombstone: bool,
    /// Whether the record is the tombstone of an expired value.
    #[serde(skip_serializing_if = "Not::not")]
    pub expired: bool,
    pub version: Option<String>,
    /// The version's rank among all versions in this timeline. The oldest has rank 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rank: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// The consistency level of the client's request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    /// The HTTP status of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strict: Option<bool>,
    /// Explains a response that its status alone does not, such as a failure or a retry. On a
    /// request, it is a caption that the diagram puts before the box, such as "45 s later".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Whether a failed write took effect: `applied`, `not_applied` or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// Whether the request repeats an earlier one with the same idempotency key.
    #[serde(skip_serializing_if = "Not::not")]
    pub retry: bool,
    /// Whether a replica rejected the message, or a response never reached its client.
    #[serde(skip_serializing_if = "Not::not")]
    pub failed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub anomaly: Option<Anomaly>,
    /// Explains the anomaly or possible lost update that this response reveals.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Names a problem that the caller has found and described in `note`, such as a failed check
    /// of the simulator. The diagram highlights the operation as it would an anomaly.
    #[serde(skip)]
    pub tag: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    Request,
    Response,
    Sent,
    /// A node has handled a message that changed neither its record nor its hints.
    Received,
    /// A reply has reached the sender of a message.
    Reply,
    /// The sender has given up on a message.
    Lost,
    /// A node's stored record has changed. If the event has no version, the record was removed.
    Stored,
    Hinted,
    HintRemoved,
    Fault,
    Healed,
    /// The node has left the cluster, so its record and its hints no longer count.
    Left,
    /// Some events are missing, so the node's stored record is unknown until its next `Stored`
    /// event.
    #[default]
    Gap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MessageKind {
    Read,
    Write,
    Hint,
    Handoff,
    ReadRepair,
    AntiEntropy,
    Prepare,
    Accept,
    /// Passes a conditional write to the key's proposer.
    Forward,
    /// The proposer's reply to a `Forward`.
    Verdict,
}

/// Why a record changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    Write,
    Hint,
    ReadRepair,
    AntiEntropy,
    Expiry,
    Transfer,
    Purge,
    Drop,
    /// The message that caused the change is not part of this timeline.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Anomaly {
    /// A newer write was acknowledged before this read began.
    StaleRead,
    /// This write was acknowledged but had no effect, because an earlier write has a higher
    /// version.
    LostWrite,
}

impl Anomaly {
    pub fn name(self) -> &'static str {
        match self {
            Self::StaleRead => "STALE READ",
            Self::LostWrite => "LOST WRITE",
        }
    }
}

impl TimelineEvent {
    /// Returns the note, preceded by the name of the anomaly.
    pub fn remark(&self) -> Option<String> {
        let note = self.note.as_ref()?;
        Some(self.alert().map_or(note.clone(), |alert| format!("{alert}: {note}")))
    }

    /// Returns a generous estimate of the event's size as JSON.
    pub(crate) fn estimated_json_bytes(&self) -> usize {
        const OTHER_FIELDS_BYTES: usize = 300;

        let optional = [&self.value, &self.short_value, &self.detail, &self.note];
        let texts = optional.into_iter().flatten().chain([&self.text, &self.label]);
        let escaped_bytes = |text: &String| text.len() + text.matches(['"', '\\']).count();
        OTHER_FIELDS_BYTES + texts.map(escaped_bytes).sum::<usize>()
    }

    /// Returns the name of the problem that this event proves.
    pub(crate) fn alert(&self) -> Option<&str> {
        self.tag.as_deref().or(self.anomaly.map(Anomaly::name))
    }

    /// Whether this is a step of a message between nodes that left the disks unchanged.
    pub(crate) fn is_message(&self) -> bool {
        use EventKind::{Lost, Received, Reply, Sent};
        matches!(self.kind, Sent | Received | Reply | Lost)
    }

    /// Whether this replaces what is known about a node's record.
    pub(crate) fn changes_record(&self) -> bool {
        matches!(self.kind, EventKind::Stored | EventKind::Gap | EventKind::Left)
    }

    /// Whether this is an acceptor's vote on a ballot.
    pub(crate) fn is_vote(&self) -> bool {
        self.kind == EventKind::Received
            && matches!(self.message, Some(MessageKind::Prepare | MessageKind::Accept))
    }

    /// Whether a node has given up waiting for the reply to a message that it did send.
    pub(crate) fn is_timeout(&self) -> bool {
        self.kind == EventKind::Lost && self.follows.is_some()
    }

    pub(crate) fn is_repair(&self) -> bool {
        use MessageKind::{AntiEntropy, Handoff, ReadRepair};
        matches!(self.message, Some(Handoff | ReadRepair | AntiEntropy))
    }
}
