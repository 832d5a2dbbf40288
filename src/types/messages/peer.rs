//! Rare messages between nodes about themselves and their cluster, one call each.

use std::sync::Arc;

use bytes::Bytes;

use super::changes::{ChangesPage, ChangesRequest};
use super::hashtree::{Digest, Leaf, LeafEntry, LeafSet, SlotSet, Span};
use super::proposal::{Proposal, Verdict};
use super::purge::{Floor, PurgeReply, PurgeStep};
use super::register::{Register, ResultId, StoredResult};
use super::scan::{ScanPage, ScanRequest};
use crate::id::{Epoch, InstanceId, NodeNum, Writer};
use crate::key::{Key, Slot, Token};
use crate::messages::health::HealthReport;
use crate::record::Record;
use crate::topology::features::Features;
use crate::topology::{Member, Topology, Vote};
use crate::trace::{Trace, TraceStep};
use crate::version::{Ballot, Hlc};

/// A rare request to another node, one call each.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerRequest {
    /// A packet of the gossip protocol, opaque here.
    Gossip(Bytes),
    /// Requests information about nodes that is newer than this digest. The reply always has the
    /// receiver's own information.
    NodeInfo { digest: Vec<InfoVersion> },
    /// Requests the receiver's topology.
    Topology,
    /// A new node introduces itself and looks for its cluster.
    Announce(Announcement),
    /// Proposes epoch 1 to every instance in it.
    Found { topology: Arc<Topology> },
    /// Commits a topology that was decided: the receiver stores it. Epoch 1 comes from its
    /// proposer, and a later epoch is a step from the current one.
    Founded { topology: Arc<Topology> },
    /// A new instance asks to join. It becomes a new member if its number is free, and otherwise
    /// replaces the member of that number. `succeeds` lists earlier instances of its data
    /// directory, which cannot be alive. If the member's instance is not among them, the member
    /// must have been down for a while.
    ///
    /// The request is valid only in `epoch`, the topology that the asked member reported. Executed
    /// later, it could readmit a removed instance or replace another one.
    Replace { epoch: Epoch, newcomer: Announcement, succeeds: Vec<InstanceId> },
    /// Requests a vote on the epoch after the receiver's: a promise of that ballot, or the
    /// acceptance of the proposal under it.
    Vote { epoch: Epoch, ballot: Ballot, proposal: Option<Arc<Topology>> },
    /// Proposes this conditional write, with a timeout in milliseconds. It is never retried or
    /// forwarded again. With `wants_steps`, the reply has the steps of the proposer.
    Propose {
        proposal: Box<Proposal>,
        timeout_ms: u64,
        trace: Option<Arc<Trace>>,
        wants_steps: bool,
        /// Further writes of the key, to be decided in order. Nodes up to 0.4.0 ignore them.
        followers: Vec<Proposal>,
    },
    /// Requests the digests of the sixteen parts of each span. They are summed over the slots that
    /// both nodes share under this epoch, without `left_out`. All spans have the same number of
    /// digits, and there are at most
    /// [`limits::CHUNK_HASH_SPANS_MAX`](crate::limits::CHUNK_HASH_SPANS_MAX).
    GetChunkHash { epoch: Epoch, left_out: SlotSet, spans: Vec<Span> },
    /// Compares the sender's records in some leaves with the receiver's.
    FetchRange(LeafComparison),
    /// Requests a new comparison between the receiver and that member.
    Converge { with: NodeNum, look: CompareDepth },
    /// Requests the leaves of a slot that differ from these 256 digests, in order. A node that has
    /// some of the slot already sends this before it fetches pages.
    CompareSlot { epoch: Epoch, slot: Slot, digests: Vec<Digest> },
    /// Requests a page of a slot, in key order: all registers, and the records of these leaves.
    FetchSlot { epoch: Epoch, slot: Slot, leaves: LeafSet, after: Option<Key> },
    /// Requests a page of the slot's table of results, in order. It follows the slot's last page,
    /// because results move from the registers into the table.
    FetchResults { epoch: Epoch, slot: Slot, after: Option<ResultId> },
    /// Requests the receiver's progress with the topology change of that epoch.
    CatchUp { epoch: Epoch },
    /// Requests one step of the purge of tombstones.
    Purge { epoch: Epoch, step: PurgeStep },
    /// Requests the keys of some slots, for a listing.
    Scan { epoch: Epoch, scan: ScanRequest },
    /// Requests the list of access tokens if it has another digest, and sends one to merge. Both
    /// lists are opaque here, and empty if there is none. With `partial`, the reply has only the
    /// entries of `list` that the receiver knows in another state.
    Access { digest: u64, list: Bytes, partial: bool },
    /// Sends this node's report, and requests the receiver's.
    DiskReport(DiskReport),
    /// Requests recent changes, for a watch.
    Changes { epoch: Epoch, ask: ChangesRequest },
}

/// The marks and floors that show whether the disk of another node is behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskReport {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub epoch: Epoch,
    /// The highest mark that it knows of each other member.
    pub marks: Vec<(InstanceId, u64)>,
    /// The time of its purge floor, for each slot that it can be a source of.
    pub floors: Vec<(Slot, Hlc)>,
}

/// How closely two replicas are compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CompareDepth {
    /// By chunks, from the sums in memory.
    #[default]
    Chunks,
    /// Down to the keys that differ.
    Keys,
    /// Every key, from the rows and not from the sums. This also finds what damaged rows hide.
    Deep,
}

/// The result of comparing one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkState {
    pub chunk: u8,
    pub agreement: Agreement,
    /// Since when the result is the same, in wall milliseconds of the node that compared.
    pub since_ms: u64,
    /// When both were last found equal, in all that was written by then; 0 if not since the start.
    pub equal_up_to_ms: u64,
}

/// Whether two replicas have the same records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreement {
    Equal,
    Differs,
    /// A slot in the chunk is being recounted, or was never compared.
    Unknown,
}

/// The result of comparing two members.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PairConvergence {
    /// The chunks in which they share slots.
    pub chunks: Vec<ChunkState>,
    /// Keys that differ, in order, up to [`limits::NAMES_MAX`](crate::limits::NAMES_MAX).
    pub keys: Vec<Key>,
    /// At least this many keys differ; 0 if only chunks were compared.
    pub differing: u64,
    /// When the replying node last completed a scrub, in wall milliseconds; 0 if not yet.
    pub scrubbed_ms: u64,
}

/// A member's progress with a topology change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatchUpStatus {
    /// Slots that the member owns after the change and whose home replicas change. `done` counts
    /// those that it has completely.
    pub slots: u64,
    pub done: u64,
    /// Whether the member has all these slots, and does not rely on the previous write sets.
    pub caught_up: bool,
    /// Keys that were fetched since the change started, and the bytes of their contents.
    pub keys: u64,
    pub bytes: u64,
    /// Hints that the member stores for others.
    pub hints: u64,
    /// A slot whose transfer makes no progress, and why; for people.
    pub stuck: Option<String>,
}

/// One side's records in some leaves of one slot.
#[derive(Clone, Debug, PartialEq)]
pub struct LeafComparison {
    pub epoch: Epoch,
    pub slot: Slot,
    /// In order, each once.
    pub leaves: Vec<Leaf>,
    /// In order of tokens. At most
    /// [`limits::EXCHANGE_ENTRIES_MAX`](crate::limits::EXCHANGE_ENTRIES_MAX), or one leaf.
    pub held: Vec<LeafEntry>,
    /// The reply names the keys that differ, and has no records.
    pub names_only: bool,
    /// Compares all records up to this timestamp. If absent, records in flight are left out.
    pub up_to: Option<Hlc>,
}

/// The reply to a [`PeerRequest`], in the same order.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerReply {
    /// To `Gossip`, `Found` (accepted and on disk), `Founded` (stored).
    Done,
    NodeInfo {
        infos: Vec<NodeInfo>,
        digest: Vec<InfoVersion>,
    },
    Topology {
        topology: Option<Arc<Topology>>,
    },
    /// To `Announce`: the topology if there is one, and the nodes that take part in a bootstrap.
    /// The replying node comes first, then all that recently announced themselves to it.
    Announced {
        topology: Option<Arc<Topology>>,
        heard: Vec<Announcement>,
    },
    /// To `Replace`: the topology that lists the new instance. If absent, ask again.
    Replaced {
        topology: Option<Arc<Topology>>,
    },
    /// To `Vote`: the receiver's current vote. A promise above the requested ballot is a rejection.
    Voted(Box<Vote>),
    /// To `Propose`: the result, and the steps until then if the request wants them.
    Proposed {
        verdict: Box<Verdict>,
        steps: Vec<TraceStep>,
        followers: Vec<Verdict>,
    },
    ChunkHashes(ChunkHashes),
    Convergence(Box<PairConvergence>),
    Differences(LeafDifference),
    /// To `CompareSlot`: the leaves that differ, and the slot's floor. The floor is read after the
    /// sums, so it covers every tombstone that the sums do not count because it was purged.
    SlotCompared {
        differing: LeafSet,
        floor: Floor,
    },
    /// To `FetchSlot`: a page of keys with their records and registers, and the slot's floor.
    SlotPage {
        entries: Vec<SlotEntry>,
        floor: Floor,
        /// The next page begins after this key; `None` at the end of the slot.
        next: Option<Key>,
        /// Whether the table of results had rows of the slot, after this page was read.
        has_results: bool,
    },
    /// To `FetchResults`. An empty page is the last one.
    Results(Vec<StoredResult>),
    CaughtUp(CatchUpStatus),
    /// To `Access`: the merged list, or empty if it has the requested digest.
    Access {
        list: Bytes,
        /// The sender of the request must not conclude that the list has all revocations.
        unreliable: bool,
    },
    /// To a request that compares, fetches or lists slots, to `CatchUp` and to `Changes`: the
    /// receiver has another topology. Nothing was done.
    WrongEpoch {
        epoch: Epoch,
    },
    DiskReport(DiskReport),
    Purge(PurgeReply),
    Scanned(ScanPage),
    Changed(ChangesPage),
}

pub type SlotEntry = (Key, Option<Record>, Option<Register>);

/// The reply to [`PeerRequest::GetChunkHash`].
#[derive(Clone, Debug, PartialEq)]
pub struct ChunkHashes {
    /// Slots whose sums the replying node does not know now. The digests are without them, too.
    pub left_out: SlotSet,
    /// Sixteen digests for each span, in order.
    pub digests: Vec<Digest>,
}

/// The reply to [`PeerRequest::FetchRange`].
#[derive(Clone, Debug, PartialEq)]
pub struct LeafDifference {
    /// Records of which the requesting node has a newer version, or the only one.
    pub wanted: Vec<Token>,
    /// Records of which the replying node has a newer version, or the only one: as many as fit into
    /// a message.
    pub records: Vec<(Key, Record)>,
    /// The keys of all such records, if only names were requested.
    pub names: Vec<Key>,
    /// Whether more records did not fit: request them once these are stored. Names that did not fit
    /// are left out.
    pub more: bool,
    /// The replying node serves clients, so the requesting node must throttle its requests.
    pub serving: bool,
}

/// The introduction of a node that has no topology yet.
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
    /// The features that its program supports.
    pub features: Features,
}

impl Announcement {
    pub fn node_instance(&self) -> (NodeNum, InstanceId) {
        (self.node, self.instance)
    }

    pub fn to_member(&self, writer: Writer) -> Member {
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

/// The version of the information about a node. A higher (generation, info) is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InfoVersion {
    pub node: NodeNum,
    pub instance: InstanceId,
    /// Grows with each start of the instance.
    pub generation: u64,
    /// Grows with each change within a generation: by [`InfoVersion::CHANGE`] if other nodes should
    /// fetch it at once.
    pub info: u64,
}

impl InfoVersion {
    /// The step for a change of state, address or epoch. Changes of counters take smaller steps.
    pub const CHANGE: u64 = 1 << 32;

    /// Whether this version is newer, and of the same instance.
    pub fn newer_than(&self, other: &InfoVersion) -> bool {
        self.instance == other.instance
            && (self.generation, self.info) > (other.generation, other.info)
    }

    /// Whether more than counters changed since the other version.
    pub fn changed_since(&self, other: &InfoVersion) -> bool {
        let change = |stamp: &InfoVersion| (stamp.generation, stamp.info / Self::CHANGE);
        self.instance == other.instance && change(self) > change(other)
    }
}

/// The stage of a node's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeState {
    /// The node looks for its cluster, or opens its store.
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
    pub stamp: InfoVersion,
    pub mesh_address: String,
    pub http_address: String,
    pub zone: Option<String>,
    pub weight: u32,
    pub state: NodeState,
    /// The version of the program, such as `0.1.0`.
    pub program: String,
    /// The features that the program supports. Older programs drop this when they pass an info on.
    pub features: Features,
    pub epoch: Epoch,
    pub keys: u64,
    pub bytes: u64,
    /// The hints on this node: target, number and bytes.
    pub hints: Vec<(NodeNum, u64, u64)>,
    /// Client operations that started in the last full second.
    pub requests_per_second: u64,
    /// The p99 of client operations in the last ten seconds, in microseconds, if there were any.
    pub p99_us: Option<u64>,
    /// Older programs report nothing, and drop this when they pass an info on.
    pub health: HealthReport,
    /// A hash of the rules by prefix. Older programs have none, and drop this, too.
    pub prefix_rules: Option<u64>,
}

impl NodeInfo {
    /// Whether two infos of one node differ in more than counters, or much in a counter. The others
    /// learn of such a difference at once.
    pub fn differs_much(&self, other: &Self) -> bool {
        // A counter's threshold grows with it, so that there are few updates.
        let moved = |a: u64, b: u64| a.abs_diff(b) > a.max(b) / 4;
        let hints = |info: &Self| info.hints.iter().map(|(_, count, _)| count).sum();
        // The list is complete, so that the compiler asks about each new field.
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
        } = self;
        moved(*keys, other.keys)
            || health.differs_much(&other.health)
            || moved(hints(self), hints(other))
            || (mesh_address, http_address, zone)
                != (&other.mesh_address, &other.http_address, &other.zone)
            || (program, *weight, *state, *epoch)
                != (&other.program, other.weight, other.state, other.epoch)
    }
}
