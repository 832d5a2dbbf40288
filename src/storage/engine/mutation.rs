//! The mutations that make up a batch, and their outcomes.

use std::sync::Arc;

use a3_ports::{DiskChangeReason, MergeLogging, ReplicaReply, ReplicaRequest, SlotEntry};
use a3_protocol::access::ListedToken;
use a3_protocol::repair::purge::RegisterRetention;
use a3_types::{
    Accepted, AccessTokenId, Ballot, DropRequest, DropResult, Floor, Hlc, IdempotencyRecord, Key,
    NodeNum, Record, ResultId, Slot, SlotFloor, StoredResult, Token, TokenSeed, Topology, Version,
    Vote,
};

use crate::key_list::rebuild::Disposal;

/// One change to the database.
#[derive(Clone, Debug, PartialEq)]
pub enum Mutation {
    Write {
        token: Token,
        key: Key,
        record: Record,
    },
    Hint {
        target: NodeNum,
        slot: Slot,
        key: Key,
        record: Record,
        /// Whether the hint counts toward its write's quorum.
        counted: bool,
    },
    Prepare {
        slot: Slot,
        key: Key,
        ballot: Ballot,
        /// The hashes of the idempotency keys whose stored results the reply should include.
        results_of: Vec<u128>,
    },
    Accept {
        slot: Slot,
        key: Key,
        accepted: Box<Accepted>,
        /// The ballot to promise for the proposer's next write.
        next: Ballot,
    },
    /// Stores the results of writes with idempotency keys, so that retries can be answered.
    Remember {
        slot: Slot,
        results: Vec<StoredResult>,
    },
    /// Deletes at most `limit` results whose idempotency keys have expired.
    ExpireResults {
        now: Hlc,
        limit: usize,
    },
    /// Deletes each of these hints if it still has the given version or is damaged.
    ForgetHints(Vec<(NodeNum, Slot, Key, Version)>),
    /// Deletes at most `limit` hints that were stored before the given time and did not count
    /// toward a quorum, or fewer if they are large.
    DropHints {
        kept_before_ms: u64,
        limit: u64,
    },
    /// If this topology is newer than the stored one, saves it and deletes the bootstrap proposal.
    Topology(Arc<Topology>),
    /// Saves the initial topology that this node accepted while bootstrapping the cluster.
    Proposal(Arc<Topology>),
    Vote(Box<Vote>),
    /// Replaces or deletes entries in the access token list.
    Tokens(Vec<(AccessTokenId, Option<ListedToken>)>),
    ReserveClock(Hlc),
    /// Saves the counter that lets peers detect a disk rollback.
    Mark(u64),
    /// Lowers the stored upper bound on this node's timestamps to the last one actually issued.
    ReleaseClock(Hlc),
    /// Replaces at most `limit` expired values with their tombstones, or fewer if they are large.
    ExpireDue {
        now: Hlc,
        limit: usize,
    },
    /// Merges records and registers received from another replica.
    MergeEntries(Vec<(Token, SlotEntry)>, MergeLogging),
    /// Deletes the records for these keys if they fall below the purge floor.
    DropCovered {
        floor: Floor,
        keys: Vec<(Token, Key)>,
    },
    /// Deletes the next batch of the slot's records and registers.
    DropSlot {
        seed: TokenSeed,
        slot: Slot,
    },
    /// Drops the next batch of redundant values that an older release left in registers.
    DropRedundantRegisterValues,
    /// Raises the purge floor and the ballot cutoff (seal) of each slot.
    Raise(Vec<(Slot, SlotFloor)>),
    /// Deletes the tombstones and registers of `keys` where the purge rules allow it. Each key is
    /// paired with the timestamp of its entry in the tombstone list, if it has one.
    Purge {
        seed: TokenSeed,
        drop: DropRequest,
        age: RegisterRetention,
        keys: Vec<(Vec<u8>, Option<Hlc>)>,
    },
    /// Deletes these rows, identified by their raw slot and key, if they are damaged.
    Discard {
        seed: TokenSeed,
        slot: Slot,
        rows: Vec<(i64, Vec<u8>)>,
    },
    /// Makes the list of keys agree with the rows of these keys, and closes a slot's gap.
    MendKeyList {
        seed: TokenSeed,
        keys: Vec<Key>,
        listed_slot: Option<Slot>,
    },
    RebuildKeyList(TokenSeed, Disposal),
}

impl Mutation {
    pub(super) fn reason(&self) -> DiskChangeReason {
        match self {
            Self::ExpireDue { .. } | Self::DropHints { .. } => DiskChangeReason::Expiry,
            Self::MergeEntries(..) => DiskChangeReason::Transfer,
            Self::Purge { .. } | Self::DropCovered { .. } => DiskChangeReason::Purge,
            Self::DropSlot { .. } => DiskChangeReason::SlotDropped,
            _ => DiskChangeReason::Request,
        }
    }

    /// Returns the total size of the values and content types that the mutation writes.
    pub(crate) fn content_bytes(&self) -> usize {
        match self {
            Mutation::Write { record, .. } | Mutation::Hint { record, .. } => {
                record.content_bytes()
            }
            Mutation::Accept { accepted, .. } => {
                accepted.record.as_ref().map_or(0, Record::content_bytes)
            }
            Mutation::MergeEntries(entries, _) => entries
                .iter()
                .flat_map(|(_, (_, record, _))| record)
                .map(Record::content_bytes)
                .sum(),
            _ => 0,
        }
    }

    /// Whether the mutation may add per-key rows, which take space even without a value.
    pub(crate) fn adds_rows(&self) -> bool {
        use Mutation::{Accept, ExpireDue, Hint, MergeEntries, Prepare, Remember, Write};
        matches!(
            self,
            Write { .. }
                | Hint { .. }
                | Prepare { .. }
                | Accept { .. }
                | Remember { .. }
                | ExpireDue { .. }
                | MergeEntries(..)
        )
    }

    pub(crate) fn has_value(&self) -> bool {
        let is_value = |record: &Record| !record.is_tombstone();
        match self {
            Mutation::Write { record, .. } | Mutation::Hint { record, .. } => is_value(record),
            Mutation::Accept { accepted, .. } => accepted.record.as_ref().is_some_and(is_value),
            Mutation::MergeEntries(entries, _) => {
                entries.iter().flat_map(|(_, (_, record, _))| record).any(is_value)
            }
            _ => false,
        }
    }

    /// Whether the mutation must be synced regardless of `DURABILITY`, because other nodes rely on
    /// it. For example, if a power failure erased a promise, two conditional writes could both win.
    pub(crate) fn always_syncs(&self) -> bool {
        match self {
            Mutation::Prepare { .. }
            | Mutation::Accept { .. }
            | Mutation::Remember { .. }
            | Mutation::Topology(_)
            | Mutation::Proposal(_)
            | Mutation::Vote(_)
            | Mutation::Tokens(_)
            | Mutation::ReserveClock(_)
            | Mutation::ReleaseClock(_)
            | Mutation::Mark(_)
            | Mutation::MergeEntries(..)
            | Mutation::Raise(_)
            | Mutation::DropSlot { .. } => true,
            Mutation::Write { .. }
            | Mutation::Hint { .. }
            | Mutation::ForgetHints(_)
            | Mutation::DropHints { .. }
            | Mutation::ExpireDue { .. }
            | Mutation::ExpireResults { .. }
            | Mutation::Purge { .. }
            | Mutation::DropCovered { .. }
            | Mutation::DropRedundantRegisterValues
            | Mutation::MendKeyList { .. }
            | Mutation::RebuildKeyList(..)
            | Mutation::Discard { .. } => false,
        }
    }
}

/// The outcome of one mutation in a committed batch.
#[derive(Clone, Debug, PartialEq)]
pub enum MutationOutcome {
    /// The replica's reply to a `Write`, `Hint`, `Prepare`, `Accept` or `Remember`.
    Reply(ReplicaReply),
    /// For `DropHints`, `DropCovered`, `ExpireResults` and `Discard`: the number of deleted
    /// rows. For `MendKeyList`: the number of mended keys.
    Dropped(u64),
    /// For `DropSlot`: the number of deleted records and registers, and whether there may be more.
    DroppedPart(u64, bool),
    Purged(DropResult),
    /// For `ExpireDue`: the expired keys, and the tombstones that replaced their values.
    Ended(Vec<(Key, Record)>),
    Done,
    /// The mutation hit a damaged part of the database. `MergeEntries` still merges the intact
    /// keys.
    Damaged,
}

/// The clock readings that a whole batch shares.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchTime {
    /// Determines which values have expired.
    pub hlc: Hlc,
    /// Determines the age of hints.
    pub wall_ms: u64,
}

/// Returns the mutation for a request, or `None` for a read.
pub(crate) fn to_mutation(token: Token, request: ReplicaRequest) -> Option<Mutation> {
    let slot = token.slot();
    match request {
        ReplicaRequest::Write { key, record } => Some(Mutation::Write { token, key, record }),
        ReplicaRequest::Hint { target, key, record, counted } => {
            Some(Mutation::Hint { target, slot, key, record, counted })
        }
        ReplicaRequest::Prepare { key, ballot, results_of } => {
            Some(Mutation::Prepare { slot, key, ballot, results_of })
        }
        ReplicaRequest::Remember { key, results } => {
            let with_id =
                |result: IdempotencyRecord| (ResultId::from_keys(&key, result.request.key), result);
            Some(Mutation::Remember { slot, results: results.into_iter().map(with_id).collect() })
        }
        ReplicaRequest::Accept { key, accepted, next } => {
            Some(Mutation::Accept { slot, key, accepted, next })
        }
        ReplicaRequest::Read { .. } => None,
    }
}
