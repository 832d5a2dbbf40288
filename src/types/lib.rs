//! Plain values that every layer shares; no I/O, no clock, no randomness.
//!
//! Constructors enforce the invariants. A [`Key`] is never empty or too long, and a [`Record`]
//! carries a checksum of all its parts.
//!
//! Begin with [`Key`], its [`Token`] and [`Slot`], then [`Version`], [`Record`] and [`Topology`].

mod access;
mod backup;
mod condition;
mod id;
mod identity;
mod key;
mod key_range;
mod level;
pub mod limits;
pub mod memory;
mod messages;
mod prefix_rules;
mod record;
pub mod text;
mod topology;
pub mod trace;
pub mod units;
mod version;
mod warning;
mod write;

pub use access::{AccessToken, AccessTokenId, Grants};
pub use backup::{BackupMetadata, BackupRows};
pub use condition::{Condition, EntityTags, Place};
pub use id::{ClusterId, Epoch, InstanceId, NodeNum, OpId, WriterId};
pub use identity::{Identity, Renewal};
pub use key::{Key, KeyError, Slot, Token, TokenSeed};
pub use key_range::{Direction, KeyRange};
pub use level::{Level, LevelParseError, majority};
pub use messages::changes::{
    ChangeKind, ChangesPage, ChangesRequest, KeyChange, LogPosition, WatchFilter,
};
pub use messages::hashtree::{Digest, HashSum, Leaf, LeafEntry, LeafSet, SlotSet, Span};
pub use messages::health::{Degradation, DiskFault, HealthReport, PeerRoundTrip, StorageHealth};
pub use messages::peer::{
    Announcement, CatchUpStatus, ChunkHashes, ChunkState, CompareDepth, DiskReport, InfoVersion,
    LeafComparison, LeafDifference, NodeInfo, NodeState, PairConvergence, PeerReply, PeerRequest,
    SlotEntry, SyncStatus,
};
pub use messages::proposal::{Proposal, ProposalTimeout, SendTime, Verdict};
pub use messages::purge::{
    DropRequest, DropResult, Floor, PurgeReply, PurgeStatus, PurgeStep, SealResult, SlotFloor,
    SlotSurvey,
};
pub use messages::register::{
    Accepted, FoundResults, IdempotencyHistory, IdempotencyId, IdempotencyRecord, IdempotentResult,
    Promise, Register, ResultId, StoredResult,
};
pub use messages::replica::{
    PeerError, ReadPart, RecordSummary, Refusal, ReplicaReply, ReplicaRequest, ReplicaResult,
    ReplyError,
};
pub use messages::scan::{RecordInfo, ScanEntry, ScanPage, ScanRequest};
pub use prefix_rules::PrefixRules;
pub use record::{Content, ContentType, ContentTypeError, CopyOrder, Record};
pub use topology::features::FeatureLevel;
pub use topology::{
    DataLoss, Member, PendingChange, Topology, TopologyChange, TopologyError, Vote,
};
pub use trace::{Trace, TraceStep, TraceStepKind};
pub use version::{Ballot, Hlc, HybridClock, Version, VersionParseError};
pub use warning::{BackupNote, Warning, WarningCause, Warnings};
pub use write::merge::{MergePatch, MergePatchError};
pub use write::update::{Addition, Update, UpdateError, read_counter};
pub use write::{Edit, NewContent, Ttl};
