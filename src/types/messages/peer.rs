//! Messages outside the hot path, such as those for membership, repair and listings.

use std::sync::Arc;

use bytes::Bytes;

use super::changes::{ChangesPage, ChangesRequest};
use super::hashtree::{Digest, Leaf, LeafEntry, LeafSet, SlotSet, Span};
use super::proposal::{Proposal, ProposalTimeout, Verdict};
use super::purge::{Floor, PurgeReply, PurgeStep};
use super::register::{Register, ResultId, StoredResult};
use super::scan::{ScanPage, ScanRequest};
use crate::condition::Place;
use crate::id::{Epoch, InstanceId, NodeNum, WriterId};
use crate::key::{Key, Slot, Token};
use crate::messages::health::HealthReport;
use crate::record::Record;
use crate::topology::features::FeatureLevel;
use crate::topology::{Member, Topology, Vote};
use crate::trace::{Trace, TraceStep};
use crate::version::{Ballot, Hlc};
use crate::warning::{BackupNote, Warnings};

/// A request that is sent to a peer as an individual call rather than in a batch.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerRequest {
    /// An opaque gossip packet.
    Gossip(Bytes),
    /// Requests the status reports that are newer than the versions listed in `digest`. The reply
    /// always includes the receiver's own report.
    NodeInfo { digest: Vec<InfoVersion> },
    /// Requests the receiver's topology.
    Topology,
    /// A new node introduces itself and looks for its cluster.
    Announce(Announcement),
    /// Proposes a new cluster's first topology to one of its founding members.
    Found { topology: Arc<Topology> },
    /// Tells the receiver to store a topology that the members have agreed on. A cluster's first
    /// topology must be sent by the node that proposed it. Any later topology must be a valid
    /// successor of the receiver's current one.
    Founded { topology: Arc<Topology> },
    /// A new instance asks to join. It becomes a new member if its node number is free, and
    /// otherwise replaces the member with that number. `succeeds` lists the earlier instances that
    /// used the same data directory, and so cannot be alive. Any other instance is replaced only
    /// after it has been down for a while.
    ///
    /// The request is valid only in `epoch`, which the receiver reported earlier. In a later epoch,
    /// the request could readmit a removed instance or replace the wrong one.
    Replace { epoch: Epoch, newcomer: Announcement, succeeds: Vec<InstanceId> },
    /// Requests a vote on the next epoch. The receiver is asked to accept `proposal` if there is
    /// one, and otherwise to promise `ballot`.
    Vote { epoch: Epoch, ballot: Ballot, proposal: Option<Arc<Topology>> },
    /// Asks the receiver to propose a conditional write. The request is never retried or forwarded
    /// again. With `wants_steps`, the reply includes the proposer's trace.
    Propose {
        proposal: Box<Proposal>,
        timeout: ProposalTimeout,
        trace: Option<Arc<Trace>>,
        wants_steps: bool,
        /// Additional writes to the same key, to be decided in order.
        followers: Vec<Proposal>,
    },
    /// Waits in the receiver's line for a key. The reply comes when it is this request's turn, or
    /// after `wait_ms`.
    Turn { key: Key, place: Place, wait_ms: u32 },
    /// Requests the digests of the sixteen children of each Merkle tree node in `spans`. The
    /// digests cover only the slots that both peers store in this epoch, minus `left_out`. All
    /// spans must be at the same depth, and their number must not exceed
    /// [`limits::CHUNK_HASH_SPANS_MAX`](crate::limits::CHUNK_HASH_SPANS_MAX).
    GetChunkHash { epoch: Epoch, left_out: SlotSet, spans: Vec<Span> },
    /// Asks the receiver to compare its records in the given Merkle leaves with the sender's.
    FetchRange(LeafComparison),
    /// Asks the receiver to compare its data with the given member's. If that member is the
    /// receiver, this is [`Self::restore_rows`] or [`Self::report_last_scrub`] instead.
    Converge { with: NodeNum, look: CompareDepth },
    /// Sends the digests of a slot's 256 leaves, and asks which of them differ on the receiver. A
    /// node that already has part of the slot uses this to fetch only what it lacks.
    CompareSlot { epoch: Epoch, slot: Slot, digests: Vec<Digest> },
    /// Requests the next page of a slot, in key order. It includes every key's Paxos register, but
    /// only the records in the Merkle leaves selected by `leaves`.
    FetchSlot { epoch: Epoch, slot: Slot, leaves: LeafSet, after: Option<Key> },
    /// Requests a page of the results that a slot stores under idempotency keys. Send this only
    /// after the last `FetchSlot`. Otherwise, a result that moves from its Paxos register to the
    /// `results` table in the meantime could be missed.
    FetchResults { epoch: Epoch, slot: Slot, after: Option<ResultId> },
    /// Asks how far the receiver has progressed with the topology change pending in `epoch`.
    CatchUp { epoch: Epoch },
    /// Asks the receiver to run one step of a tombstone purge.
    Purge { epoch: Epoch, step: PurgeStep },
    /// Requests the keys of some slots, for a listing.
    Scan { epoch: Epoch, scan: ScanRequest },
    /// Sends a list of access tokens to merge, and requests the receiver's list if its digest
    /// differs. Both lists are opaque and may be empty. With `partial`, the reply contains only
    /// those entries of `list` for which the receiver knows a different state.
    Access { digest: u64, list: Bytes, partial: bool },
    /// Exchanges disk reports, which let both nodes detect a disk rollback or a missed purge.
    DiskReport(DiskReport),
    /// Requests recent changes, for a watch.
    Changes { epoch: Epoch, ask: ChangesRequest },
}

impl PeerRequest {
    /// Asks `receiver` to search its rows for damage and restore them. The reply has their number
    /// in [`PairConvergence::differing`].
    pub fn restore_rows(receiver: NodeNum) -> Self {
        Self::Converge { with: receiver, look: CompareDepth::Deep }
    }

    /// Asks `receiver` for its [`PairConvergence::scrubbed_ms`].
    pub fn report_last_scrub(receiver: NodeNum) -> Self {
        Self::Converge { with: receiver, look: CompareDepth::Chunks }
    }
}

/// The disk marks and purge floors from which a peer can tell whether its own disk was rolled back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskReport {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub epoch: Epoch,
    /// The highest disk mark that the sender has seen from each other member.
    pub marks: Vec<(InstanceId, u64)>,
    /// The purge floor's timestamp for each slot that the sender is able to transfer.
    pub floors: Vec<(Slot, Hlc)>,
}

/// How closely two replicas are compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CompareDepth {
    /// Compares the hashes of whole chunks, which are kept in memory.
    #[default]
    Chunks,
    /// Also identifies the keys that differ.
    Keys,
    /// Reads every row instead of trusting the hashes, which also reveals damaged rows.
    Deep,
}

/// The result of comparing one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkState {
    pub chunk: u8,
    pub agreement: SyncStatus,
    /// When `agreement` last changed, in Unix milliseconds on the comparing node.
    pub since_ms: u64,
    /// The replicas were found to agree on all writes up to this time. It is 0 if they have not
    /// been found equal since startup.
    pub equal_up_to_ms: u64,
}

/// Whether two replicas have the same records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncStatus {
    Equal,
    Differs,
    /// The chunk has not been compared yet, or some of its hashes are being recomputed.
    Unknown,
}

/// The result of comparing two members.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PairConvergence {
    /// The chunks in which the two members share slots.
    pub chunks: Vec<ChunkState>,
    /// Keys that differ, in order, up to [`DIFFERING_KEYS_MAX`](crate::limits::DIFFERING_KEYS_MAX).
    pub keys: Vec<Key>,
    /// A lower bound on the number of differing keys, or 0 if only chunk hashes were compared.
    pub differing: u64,
    /// When the replying node last completed a scrub, in Unix milliseconds, or 0 if it never has.
    pub scrubbed_ms: u64,
}

/// A member's progress with a topology change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatchUpStatus {
    /// The number of slots that this topology change moves to the member.
    pub slots: u64,
    /// How many of the moving slots the member has fully fetched.
    pub done: u64,
    /// Whether the member has fetched all of its slots, and no longer relies on their previous
    /// replicas.
    pub caught_up: bool,
    /// The number of keys fetched since the change started.
    pub keys: u64,
    /// The total size of the fetched contents.
    pub bytes: u64,
    /// The number of hints for the nodes that may still be owed one from before this epoch.
    pub hints: u64,
    /// The slots in which such a hint may wait for an old home replica that is not leaving.
    pub hinted_slots: SlotSet,
    /// A human-readable explanation, if the transfer of a slot is making no progress.
    pub stuck: Option<String>,
}

/// The versions of the sender's records in selected leaves of a slot, for the receiver to compare
/// with its own.
#[derive(Clone, Debug, PartialEq)]
pub struct LeafComparison {
    pub epoch: Epoch,
    pub slot: Slot,
    /// The leaves to compare, sorted and without duplicates.
    pub leaves: Vec<Leaf>,
    /// The sender's records, sorted by token. There are at most
    /// [`limits::FETCH_RANGE_ENTRIES_MAX`](crate::limits::FETCH_RANGE_ENTRIES_MAX), unless they all
    /// belong to one leaf.
    pub held: Vec<LeafEntry>,
    /// Whether the reply should list only the differing keys, without their records.
    pub names_only: bool,
    /// If set, only records up to this timestamp are compared. Otherwise, all records are compared
    /// except very recent ones, which may still be in flight.
    pub up_to: Option<Hlc>,
}

/// The reply to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum PeerReply {
    /// Acknowledges `Gossip`, `Found` or `Founded`. `Found` and `Founded` are acknowledged only
    /// once their topology is on disk.
    Done,
    /// Answers `Turn`.
    Waited,
    NodeInfo {
        infos: Vec<NodeInfo>,
        digest: Vec<InfoVersion>,
    },
    Topology {
        topology: Option<Arc<Topology>>,
    },
    /// Answers `Announce` with the topology, if any, and the nodes taking part in the bootstrap:
    /// first the replying node, then those that recently announced themselves to it.
    Announced {
        topology: Option<Arc<Topology>>,
        heard: Vec<Announcement>,
    },
    /// Answers `Replace` with the topology that lists the new instance, or `None` if the sender
    /// should retry.
    Replaced {
        topology: Option<Arc<Topology>>,
    },
    /// Answers `Vote` with the voter's current Paxos state. If the voter has promised a higher
    /// ballot than the requested one, it has rejected the request.
    Voted(Box<Vote>),
    /// Answers `Propose` with the verdict and, if requested, the trace.
    Proposed {
        verdict: Box<Verdict>,
        steps: Vec<TraceStep>,
        followers: Vec<Verdict>,
    },
    ChunkHashes(ChunkHashes),
    Convergence(Box<PairConvergence>),
    /// Answers `FetchRange`.
    Differences(LeafDifference),
    /// Answers `CompareSlot` with the differing leaves and the slot's purge floor. The floor is at
    /// least as recent as the hashes that were compared.
    SlotCompared {
        differing: LeafSet,
        floor: Floor,
    },
    /// Answers `FetchSlot` with a page of records and registers, and the slot's purge floor.
    SlotPage {
        entries: Vec<SlotEntry>,
        floor: Floor,
        /// The next page begins after this key; `None` at the end of the slot.
        next: Option<Key>,
        /// Whether the slot has results stored under idempotency keys, which must be fetched with
        /// `FetchResults`. This is checked after the page is read.
        has_results: bool,
    },
    /// Answers `FetchResults`. An empty page marks the end.
    Results(Vec<StoredResult>),
    /// Answers `CatchUp` with the receiver's progress.
    CaughtUp(CatchUpStatus),
    /// The merged list of access tokens, which is empty if its digest matches the request's.
    Access {
        list: Bytes,
        /// Whether the list may be missing revocations.
        unreliable: bool,
    },
    /// The receiver is in a different epoch and did nothing. This can answer `CatchUp`, `Changes`
    /// and any request that compares, fetches or lists slots.
    WrongEpoch {
        epoch: Epoch,
    },
    DiskReport(DiskReport),
    Purge(PurgeReply),
    /// Answers `Scan`.
    Scanned(ScanPage),
    /// Answers `Changes`.
    Changed(ChangesPage),
}

pub type SlotEntry = (Key, Option<Record>, Option<Register>);

/// The reply to [`PeerRequest::GetChunkHash`].
#[derive(Clone, Debug, PartialEq)]
pub struct ChunkHashes {
    /// Slots excluded from the digests because the replying node does not currently know their
    /// hashes.
    pub left_out: SlotSet,
    /// Sixteen digests for each span, in order.
    pub digests: Vec<Digest>,
}

/// The reply to [`PeerRequest::FetchRange`].
#[derive(Clone, Debug, PartialEq)]
pub struct LeafDifference {
    /// Records that are missing or outdated on the replying node.
    pub wanted: Vec<Token>,
    /// Records that are missing or outdated on the requesting node, as many as fit in one message.
    pub records: Vec<(Key, Record)>,
    /// The differing keys, sent instead of `records` if the request set `names_only`.
    pub names: Vec<Key>,
    /// Whether the reply was truncated. The requester asks again for any remaining `records`, but
    /// not for remaining `names`.
    pub more: bool,
    /// Whether the replying node has client traffic, in which case the requester should slow down.
    pub serving: bool,
}

/// How a node without a topology introduces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub zone: Option<String>,
    pub weight: u32,
    pub mesh_address: String,
    pub http_address: String,
    pub cluster_size: u16,
    pub rf: u8,
    /// The feature level that the node supports.
    pub features: FeatureLevel,
}

impl Announcement {
    pub fn node_instance(&self) -> (NodeNum, InstanceId) {
        (self.node, self.instance)
    }

    pub fn to_member(&self, writer: WriterId) -> Member {
        Member {
            node: self.node,
            instance: self.instance,
            writer,
            zone: self.zone.clone(),
            weight: self.weight,
            mesh_address: self.mesh_address.clone(),
            http_address: self.http_address.clone(),
        }
    }
}

/// The version of a node's status report. Versions are ordered by `generation`, then by `info`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InfoVersion {
    pub node: NodeNum,
    pub instance: InstanceId,
    /// Increases each time the instance starts.
    pub generation: u64,
    /// Increases with each change within a generation. It jumps by
    /// [`InfoVersion::STATE_CHANGE_INCREMENT`] if other nodes should fetch the change immediately.
    pub info: u64,
}

impl InfoVersion {
    /// How much `info` increases when the node's state, address or epoch changes. An update that
    /// affects only statistics increases it by less.
    pub const STATE_CHANGE_INCREMENT: u64 = 1 << 32;

    /// Whether this version is newer and belongs to the same instance.
    pub fn newer_than(&self, other: &InfoVersion) -> bool {
        self.instance == other.instance
            && (self.generation, self.info) > (other.generation, other.info)
    }

    /// Whether anything other than statistics has changed since `other`.
    pub fn state_changed_since(&self, other: &InfoVersion) -> bool {
        let change =
            |stamp: &InfoVersion| (stamp.generation, stamp.info / Self::STATE_CHANGE_INCREMENT);
        self.instance == other.instance && change(self) > change(other)
    }
}

/// A node's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeState {
    /// The node is opening its store or looking for its cluster.
    Starting,
    Serving,
    /// The node completes its requests and accepts no new ones.
    Draining,
    /// The node is alive, but its store has stopped writing.
    Failed,
}

/// The information that a node publishes about itself. Other nodes pull it; it is not gossiped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// Identifies the node and the version of this report.
    pub stamp: InfoVersion,
    pub mesh_address: String,
    pub http_address: String,
    pub zone: Option<String>,
    pub weight: u32,
    pub state: NodeState,
    /// The node's release, such as `0.1.0`.
    pub program: String,
    /// The feature level that the node supports.
    pub features: FeatureLevel,
    pub epoch: Epoch,
    pub keys: u64,
    pub bytes: u64,
    /// The hints stored on this node, as (target, count, bytes).
    pub hints: Vec<(NodeNum, u64, u64)>,
    /// Client operations that started in the last full second.
    pub requests_per_second: u64,
    /// The p99 of client operations in the last ten seconds, in microseconds, if there were any.
    pub p99_us: Option<u64>,
    /// The node's health report.
    pub health: HealthReport,
    /// A hash of the per-prefix settings.
    pub prefix_rules: Option<u64>,
    /// The warnings that only this node can know about.
    pub warnings: Warnings,
    pub last_backup: Option<BackupNote>,
}

impl NodeInfo {
    /// Whether the difference is significant enough to tell other nodes immediately. Small changes
    /// in statistics are not.
    pub fn differs_significantly(&self, other: &Self) -> bool {
        // A relative threshold keeps updates rare as the counts grow.
        let is_large_change = |a: u64, b: u64| a.abs_diff(b) > a.max(b) / 4;
        let hints = |info: &Self| info.hints.iter().map(|(_, count, _)| count).sum();

        // List every field, so that adding one causes a compile error here.
        let Self {
            mesh_address,
            http_address,
            zone,
            weight,
            state,
            program,
            features: _,
            prefix_rules: _,
            epoch,
            keys,
            hints: _,
            stamp: _,
            bytes: _,
            requests_per_second: _,
            p99_us: _,
            health,
            warnings,
            last_backup,
        } = self;

        is_large_change(*keys, other.keys)
            || health.differs_significantly(&other.health)
            || (warnings, last_backup) != (&other.warnings, &other.last_backup)
            || is_large_change(hints(self), hints(other))
            || (mesh_address, http_address, zone)
                != (&other.mesh_address, &other.http_address, &other.zone)
            || (program, *weight, *state, *epoch)
                != (&other.program, other.weight, other.state, other.epoch)
    }
}
