//! What a node observes about a key. These types borrow their data, so recording never copies more
//! than the two ends of a value.

use a3_types::{Ballot, Content, NodeNum, Record, Version};
use serde::{Deserialize, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use crate::{Cause, MessageKind};

/// How much is recorded of each end of a value.
const EXCERPT_BYTES_MAX: usize = 64;

/// A timestamp in nanoseconds on the machine's monotonic clock. A node never gives two observations
/// the same timestamp, so it also serves as the ID of a request or message.
pub type Moment = u64;

/// An observation, along with when and where it was made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimedObservation<'a> {
    pub(crate) at: Moment,
    pub(crate) node: NodeNum,
    pub(crate) observation: Observation<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Observation<'a> {
    Request(#[serde(borrow)] ClientRequest<'a>),
    /// Identifies a request that has an idempotency key. All of its attempts have the same hash.
    IdempotencyKey {
        request: Moment,
        hash: u64,
    },
    Response {
        request: Moment,
        response: ClientResponse<'a>,
    },
    /// `a3 dev drop` has discarded the response to the write with this version.
    ResponseDropped(Version),
    Sent {
        to: NodeNum,
        kind: MessageKind,
        subject: Subject<'a>,
    },
    /// The node has asked a fallback, which may be itself, for its hints.
    AskedForHints,
    /// The node has handled a message from a peer.
    Handled {
        from: NodeNum,
        subject: SubjectId,
        reply: Reaction<'a>,
    },
    /// The sender of a message has received the reply, or has given up on it.
    Replied {
        sent: Moment,
        result: Result<Reaction<'a>, MessageLoss>,
    },
    /// Anti-entropy has found this newer version at a peer.
    Fetched {
        from: NodeNum,
        version: Version,
    },
    /// The stored record has changed. If a message caused the change, `cause` is `Unknown`, and the
    /// analysis later works out which message it was.
    Row {
        copy: Option<RecordExcerpt<'a>>,
        cause: Cause,
    },
    Hint {
        target: NodeNum,
        copy: Option<RecordExcerpt<'a>>,
        cause: Cause,
    },
    Fault {
        label: &'a str,
        text: &'a str,
    },
    Healed {
        fault: Moment,
        label: &'a str,
        text: &'a str,
    },
    Gap(GapReason),
    /// The node has left the cluster.
    Left,
}

impl Observation<'_> {
    /// Whether this is the departure, the arrival or the result of a read between nodes.
    pub(crate) fn is_read_message(&self) -> bool {
        matches!(
            self,
            Self::Sent { kind: MessageKind::Read, .. }
                | Self::AskedForHints
                | Self::Handled { subject: SubjectId::Read, .. }
                | Self::Replied { result: Ok(Reaction::Found(_)), .. }
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GapReason {
    /// Old events were dropped to limit memory.
    Trimmed,
    /// The node could not report its events.
    Overflow,
    /// The node began to commit a change, but never reported that it finished.
    UnfinishedCommit,
    /// The node started with a disk whose history was not recorded.
    UnknownDisk,
}

/// Enough of a value to show it, and to tell it apart from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Excerpt<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(crate) start: &'a [u8],
    /// The last bytes, as far as they are not part of `start`.
    #[serde(serialize_with = "as_bytes")]
    pub(crate) end: &'a [u8],
    /// The hash of the bytes between `start` and `end`, if there are any.
    pub(crate) middle_hash: Option<u64>,
    pub(crate) length: usize,
}

impl<'a> Excerpt<'a> {
    pub fn from_value(value: &'a [u8]) -> Self {
        let (start, rest) = value.split_at(value.len().min(EXCERPT_BYTES_MAX));
        let (middle, end) = rest.split_at(rest.len().saturating_sub(EXCERPT_BYTES_MAX));
        let middle_hash = (!middle.is_empty()).then(|| xxh3_64(middle));
        Self { start, end, middle_hash, length: value.len() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecordExcerpt<'a> {
    pub(crate) version: Version,
    /// `None` for a tombstone.
    #[serde(borrow)]
    pub(crate) value: Option<Excerpt<'a>>,
    pub(crate) expires_at_ms: Option<u64>,
}

impl<'a> RecordExcerpt<'a> {
    pub(crate) fn from_record(record: &'a Record) -> Self {
        let value = match &record.content {
            Content::Value { bytes, .. } => Some(Excerpt::from_value(bytes)),
            Content::Tombstone => None,
        };
        Self { version: record.version, value, expires_at_ms: record.expires_at_ms() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClientRequest<'a> {
    pub action: RequestAction<'a>,
    /// The consistency level.
    pub level: &'a str,
    pub condition: Option<Precondition>,
    pub ttl_ms: Option<u64>,
    pub has_idempotency_key: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum RequestAction<'a> {
    Get,
    Put(#[serde(borrow)] Excerpt<'a>),
    Delete,
    Add(i64),
    Merge(Excerpt<'a>),
    Touch,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Precondition {
    Absent,
    Present,
    Version(Version),
    Other,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientResponse<'a> {
    pub status: u16,
    /// The version that was read or written, or the key's current version if a condition failed.
    pub version: Option<Version>,
    /// The value that was read.
    pub value: Option<Excerpt<'a>>,
    pub strict: Option<bool>,
    /// For a read that found no record, the version up to which tombstones may have been purged.
    pub purged_up_to: Option<Version>,
    /// The error code, if the request failed.
    pub problem: Option<&'a str>,
    /// Why the request failed. The recorder truncates a long text.
    pub detail: Option<&'a str>,
    /// Whether a failed write took effect: `applied`, `not_applied` or `unknown`.
    pub outcome: Option<&'a str>,
}

/// What a message is about.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Subject<'a> {
    pub(crate) id: SubjectId,
    /// The record that a Paxos accept proposes. Its version is not enough to identify it, because
    /// competing proposals share a version.
    #[serde(borrow)]
    pub(crate) proposed: Option<RecordExcerpt<'a>>,
    /// Whether a read asks for the version alone.
    pub(crate) is_version_only: bool,
}

impl From<SubjectId> for Subject<'_> {
    fn from(id: SubjectId) -> Self {
        Self { id, proposed: None, is_version_only: false }
    }
}

/// Identifies a message by its contents, so that the sender's and receiver's observations of it can
/// be matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum SubjectId {
    Read,
    Write(Version),
    Hint(NodeNum, Version),
    Prepare(Ballot),
    Accept(Ballot),
    // `Forward` and `Verdict` carry the low 64 bits of the operation ID.
    Forward(u64),
    Verdict(u64),
}

/// What the receiver did with a message.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reaction<'a> {
    /// The receiver carried out the request.
    Done,
    /// A read found this version, or no record.
    Found(Option<Version>),
    /// The receiver ignored a write and kept its stored version, which is at least as new.
    Kept(Version),
    Preempted(Ballot),
    Refused(&'a str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MessageLoss {
    NotSent,
    NoReply,
}

/// Serializes the slice with a single copy. By default, serde would visit each byte separately.
pub(crate) fn as_bytes<S: Serializer>(bytes: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}
