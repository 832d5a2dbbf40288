//! The messages of the hot path: single-key requests to a replica, and their replies.

use std::sync::Arc;

use super::purge::Floor;
use super::register::{Accepted, IdempotencyRecord, Promise};
use crate::id::{ClusterId, Epoch, NodeNum};
use crate::key::Key;
use crate::record::{CopyOrder, Record};
use crate::topology::Topology;
use crate::version::{Ballot, Hlc, Version};

/// The part of a record that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadPart {
    /// The whole record.
    Record,
    /// Only the record's version and metadata, which are enough to compare copies.
    Version,
    /// Like `Version`, but the sender already holds the record with this checksum. If the replica
    /// stores the same record, it need not read and verify the value.
    Confirmation(u64),
    /// Like `Record`, but the replica may answer [`Refusal::TooLarge`] rather than read a value of
    /// more than [`BATCHED_VALUE_BYTES_MAX`](crate::limits::BATCHED_VALUE_BYTES_MAX).
    RecordUnlessLarge,
    /// The same for `Version`, which reads the value in order to verify it.
    VersionUnlessLarge,
}

impl ReadPart {
    /// Returns the same part for a reader that has no use for a large value.
    pub fn unless_large(self) -> Self {
        match self {
            Self::Record => Self::RecordUnlessLarge,
            Self::Version => Self::VersionUnlessLarge,
            other => other,
        }
    }

    pub fn omits_large(self) -> bool {
        matches!(self, Self::RecordUnlessLarge | Self::VersionUnlessLarge)
    }

    pub fn includes_value(self) -> bool {
        matches!(self, Self::Record | Self::RecordUnlessLarge)
    }
}

/// A coordinator's request to one replica about one key. Requests travel in batches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaRequest {
    Read {
        key: Key,
        part: ReadPart,
        /// Whether the replica should also look for the key in its hints. Set when reading from a
        /// fallback.
        hints: bool,
    },
    Write {
        key: Key,
        record: Record,
    },
    /// Stores the record as a hint for its home replica.
    Hint {
        target: NodeNum,
        key: Key,
        record: Record,
        /// Whether the hint may count towards the write's consistency level. Such a hint has no age
        /// limit, and stays until it is delivered.
        counted: bool,
    },
    /// The Paxos prepare request. The replica promises to reject lower ballots, and returns its
    /// state.
    Prepare {
        key: Key,
        ballot: Ballot,
        /// Hashes of the idempotency keys whose stored results the promise must include.
        results_of: Vec<u128>,
    },
    /// The Paxos accept request. The accepted state is not yet visible to reads.
    Accept {
        key: Key,
        accepted: Box<Accepted>,
        /// The proposer's next ballot. The replica promises it in advance, so that the next prepare
        /// needs no disk write. The default ballot makes no extra promise.
        next: Ballot,
    },
    /// Stores results under their idempotency keys, once Paxos has decided the writes.
    Remember {
        key: Key,
        results: Vec<IdempotencyRecord>,
    },
}

/// The key that probes read. No client is likely to use it.
const PROBE_KEY: &[u8] = b"\0a3 probe";

impl ReplicaRequest {
    /// Returns a cheap read that shows whether a node is alive. Any reply counts, including a
    /// refusal. A node whose disk is frozen replies with [`Refusal::WritesStopped`].
    pub fn probe() -> Option<Self> {
        let key = Key::new(PROBE_KEY).ok()?;
        Some(Self::Read { key, part: ReadPart::Version, hints: false })
    }

    pub fn is_probe(&self) -> bool {
        self.key().as_bytes() == PROBE_KEY
    }

    pub fn key(&self) -> &Key {
        match self {
            ReplicaRequest::Read { key, .. }
            | ReplicaRequest::Write { key, .. }
            | ReplicaRequest::Hint { key, .. }
            | ReplicaRequest::Prepare { key, .. }
            | ReplicaRequest::Accept { key, .. }
            | ReplicaRequest::Remember { key, .. } => key,
        }
    }

    /// Whether the request may write to disk.
    pub fn is_write(&self) -> bool {
        !matches!(self, ReplicaRequest::Read { .. })
    }
}

/// A stored record without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RecordSummary {
    pub version: Version,
    /// When the record was created.
    pub written: Hlc,
    /// Whether the record is a value that has not expired according to the replica's clock.
    pub live: bool,
    pub tombstone: bool,
    pub checksum: u64,
}

impl RecordSummary {
    pub fn from_record(record: &Record, now: Hlc) -> Self {
        Self {
            version: record.version,
            written: record.written,
            live: record.is_live(now),
            tombstone: record.is_tombstone(),
            checksum: record.checksum,
        }
    }

    pub fn copy_order(&self) -> CopyOrder {
        let Self { version, tombstone, checksum, .. } = *self;
        CopyOrder { version, tombstone, checksum }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaReply {
    /// The reply to a read of [`ReadPart::Record`].
    Record { record: Option<Record>, floor: Floor },
    /// The reply to a read of [`ReadPart::Version`].
    Version { seen: Option<RecordSummary>, floor: Floor },
    /// The record is on disk. `replaced` describes the record that it overwrote, if any.
    Stored { replaced: Option<RecordSummary> },
    /// A record that is at least as new is stored already. Nothing changed.
    Superseded { by: RecordSummary },
    /// The write was ignored, because the key has no record and the write is below the purge floor.
    /// It could otherwise bring back a deleted value.
    BelowFloor { floor: Floor },
    /// The hint is on disk.
    Hinted,
    /// A counted hint is on disk, but the key may have had a newer hint, whose timestamp is at most
    /// `newest`.
    HintedBelow { newest: Hlc },
    /// The reply to `Prepare`, sent once the promise is on disk.
    Promised(Box<Promise>),
    /// The reply to `Accept` or `Remember`, sent once the data is on disk.
    Accepted,
    /// A `Prepare` or `Accept` lost to a ballot that the replica has already promised. Nothing
    /// changed.
    Preempted { promised: Ballot },
    /// The request has an older epoch than the replica's topology. Nothing changed.
    WrongEpoch { topology: Arc<Topology> },
    /// Nothing changed, and a retry fails in the same way until the cause is resolved.
    Refused(Refusal),
}

impl ReplicaReply {
    /// Returns the timestamp of a [`Self::HintedBelow`] reply.
    pub fn newer_hint(&self) -> Option<Hlc> {
        match self {
            Self::HintedBelow { newest } => Some(*newest),
            _ => None,
        }
    }

    /// Whether the reply says that a hint is on disk, with or without reporting a newer one.
    pub fn has_stored_hint(&self) -> bool {
        matches!(self, Self::Hinted | Self::HintedBelow { .. })
    }
}

/// Why a replica rejects a request. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    #[error("the timestamp is {ahead_ms} ms ahead of the replica's clock")]
    ClockSkew { ahead_ms: u64 },
    #[error("the disk is full")]
    DiskFull,
    /// The key's prefix has reached its disk limit. Other keys can still be written.
    #[error("the disk has no more space for this prefix (PREFIX_DISK_MAX)")]
    PrefixFull,
    #[error("the node's database is no longer accepting writes")]
    WritesStopped,
    #[error("the node has no space for more hints (HINT_BYTES_MAX)")]
    HintsFull,
    #[error("the row is damaged")]
    Damaged,
    #[error("the value is {bytes} bytes long, over this replica's limit")]
    TooLarge { bytes: u64 },
    #[error("the record does not match its checksum")]
    Corrupt,
    #[error("the node is not a member of the topology")]
    NotMember,
    #[error("the node is not ready")]
    NotReady,
    #[error("the node has too many requests in progress")]
    Overloaded,
}

/// Why a peer did not reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum PeerError {
    /// The peer is not connected. Nothing was sent.
    #[error("unreachable")]
    Unreachable,
    /// One side failed to authenticate as a member of the cluster. Nothing was sent.
    #[error("{0}")]
    Untrusted(String),
    /// Too many requests are queued for this peer. Nothing was sent.
    #[error("overloaded")]
    Overloaded,
    /// The deadline passed. The request may have been executed.
    #[error("timed out")]
    TimedOut,
    /// The connection or the peer was lost. The request may have been executed.
    #[error("connection lost")]
    Lost,
    /// A different instance is listening at the peer's address. Nothing was done.
    #[error("another instance answers at that address")]
    WrongRecipient,
    /// The peer belongs to a different cluster, whose ID is given. Nothing was done.
    #[error("the peer belongs to another cluster, {0}")]
    ForeignCluster(ClusterId),
    /// The peer's reply, or this node's request, was not understood. Nothing was done.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// The peer understood the request but rejected it. Nothing was done.
    #[error("refused: {0}")]
    Refused(String),
    /// A node may not join, because a live member has its number. Nothing was done.
    #[error("refused: {0}")]
    NumberInUse(String),
}

impl PeerError {
    /// Whether the request may have been executed despite the error.
    pub fn may_have_executed(&self) -> bool {
        matches!(self, PeerError::TimedOut | PeerError::Lost)
    }
}

/// Why a replica does not count toward a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ReplyError {
    #[error("not asked: the level cannot be met")]
    NotAsked,
    #[error("no reply yet")]
    NoReply,
    #[error("is a fallback and holds no hint for the key")]
    NoHint,
    #[error("has a newer version")]
    NewerVersion,
    #[error("has the same version with a different value")]
    ValueConflict,
    #[error("may have purged the record")]
    BelowFloor,
    #[error("has promised a higher ballot")]
    Preempted,
    #[error("has a newer topology (epoch {0})")]
    WrongEpoch(Epoch),
    #[error("sent an unexpected reply")]
    UnexpectedReply,
    #[error(transparent)]
    Refused(Refusal),
    #[error(transparent)]
    Peer(PeerError),
    #[error("has reached its limit of stored results for requests with an Idempotency-Key")]
    TooManyResults,
    /// Any other reason, such as one from a peer that this release cannot parse.
    #[error("{0}")]
    Other(String),
}

impl ReplyError {
    /// Converts a failed or unexpected reply into an error.
    pub fn from_result(result: &ReplicaResult) -> Self {
        match result {
            Ok(ReplicaReply::Refused(refusal)) => Self::Refused(*refusal),
            Ok(ReplicaReply::BelowFloor { .. }) => Self::BelowFloor,
            Ok(ReplicaReply::Preempted { .. }) => Self::Preempted,
            Ok(ReplicaReply::WrongEpoch { topology }) => Self::WrongEpoch(topology.epoch),
            Ok(_) => Self::UnexpectedReply,
            Err(error) => Self::Peer(error.clone()),
        }
    }

    /// Whether the replica has neither replied nor failed, so that a longer wait might have helped.
    pub fn is_late(&self) -> bool {
        matches!(self, Self::NoReply | Self::Peer(PeerError::TimedOut))
    }

    /// Whether the replica refused for a reason that does not pass within a request's timeout.
    pub fn is_lasting_refusal(&self) -> bool {
        match self {
            Self::Refused(Refusal::Overloaded | Refusal::NotReady) => false,
            error => matches!(error, Self::Refused(_)),
        }
    }

    /// Whether the replica has no space on its disk for the value.
    pub fn lacks_space(&self) -> bool {
        matches!(self, Self::Refused(Refusal::DiskFull | Refusal::PrefixFull))
    }
}

pub type ReplicaResult = Result<ReplicaReply, PeerError>;
