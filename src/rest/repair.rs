//! JSON bodies for comparing replicas and tracking repairs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::NodeName;
use super::states::{CopyStatus, OperationStatus};

documents! {

/// Whether the copies are in sync.
#[schema(as = Convergence)]
struct ConvergenceBody {
    /// The node that served this request.
    node: NodeName,
    /// `differs` if any pair differs, `equal` if all pairs match and no slots are moving, and
    /// `unknown` otherwise.
    #[schema(example = "equal", value_type = String)]
    status: CopyStatus,
    /// The number of slots being moved by a topology change. They are not compared until it
    /// completes.
    #[schema(minimum = 0, maximum = 256)]
    moving_slots: usize,
    /// The pairs of members that share slots.
    pairs: Vec<PairBody>,
    /// The last scrub of each member.
    scrubs: Vec<ScrubBody>,
}

/// A member's most recent scrub. A scrub verifies every row and repairs damaged ones from other
/// replicas.
#[schema(as = Scrub)]
struct ScrubBody {
    node: NodeName,
    /// When the scrub finished, in milliseconds since 1970. Null if none has finished since the
    /// node started, or if the node did not reply.
    ended_ms: Option<u64>,
}

/// Whether the copies on two members are in sync.
#[schema(as = Pair)]
struct PairBody {
    /// The two members.
    #[schema(min_items = 2, max_items = 2)]
    nodes: Vec<NodeName>,
    /// `differs` if any chunk differs, `equal` if all chunks are equal, and `unknown` otherwise.
    #[schema(example = "equal", value_type = String)]
    status: CopyStatus,
    /// Why neither member could report the status.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    reason: Option<String>,
    /// The chunks in which the two members share slots.
    chunks: Vec<ChunkBody>,
    /// The number of keys that differ. Requires the `keys` or `deep` parameter.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    differing: Option<u64>,
    /// The first 100,000 keys that differ. Requires the `keys` or `deep` parameter.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    keys: Option<Vec<KeyBody>>,
}

/// The result of comparing one of the 16 keyspace chunks between two members.
#[schema(as = Chunk)]
struct ChunkBody {
    /// The chunk number, which is the first hexadecimal digit of its keys' hashes.
    #[schema(minimum = 0, maximum = 15)]
    chunk: u8,
    /// `equal`, `differs` or `unknown`. The status is `unknown` if part of the chunk has never been
    /// compared, or its hashes are being recomputed.
    #[schema(example = "equal", value_type = String)]
    status: CopyStatus,
    /// When the chunk entered this status, in milliseconds since 1970.
    since_ms: u64,
    /// The Unix time in milliseconds up to which all writes are known to match. Null if the
    /// replicas have not been found in sync since the node started.
    equal_up_to_ms: Option<u64>,
}

/// A key whose copies differ.
#[schema(as = Key)]
struct KeyBody {
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    key: String,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    key_base64: Option<String>,
}

/// The long-running operations on the responding node.
#[schema(as = Operations)]
struct OperationsBody {
    /// The node that served this request. Other nodes have their own operations.
    node: NodeName,
    /// The operations, newest first.
    operations: Vec<OperationBody>,
}

/// A long-running operation.
#[schema(as = Operation)]
struct OperationBody {
    #[schema(format = "uuid")]
    id: String,
    /// The operation type.
    #[schema(example = "repair")]
    kind: String,
    /// `running`, `done`, `failed` or `aborted`.
    #[schema(example = "running", value_type = String)]
    state: OperationStatus,
    /// Why the operation failed.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    reason: Option<String>,
    /// When the operation started, in milliseconds since 1970.
    started_ms: u64,
    /// When the operation finished, in milliseconds since 1970. Null while it is running.
    ended_ms: Option<u64>,
    /// Whether the operation only counts differences, without repairing them.
    dry_run: bool,
    /// The number of Merkle tree leaves compared so far.
    done: u64,
    /// The total number of Merkle tree leaves to compare. Null until the first peer has been
    /// reached. The number is an estimate until every peer has been reached.
    total: Option<u64>,
    /// The number of records that differ.
    differing: u64,
    /// The number of records sent to peers, including the damaged rows that peers restored.
    sent: u64,
    /// The number of records received from peers.
    received: u64,
    /// The number of bytes transferred, including both the records and the version lists that the
    /// replicas compare. In a dry run and for restored rows, record sizes are estimated from this
    /// node's mean record size.
    bytes: u64,
    /// The average number of Merkle tree leaves compared per second.
    per_second: f64,
    /// The estimated remaining time in milliseconds. Null if it is unknown.
    eta_ms: Option<u64>,
}

/// A Server-Sent Event that reports an operation's progress.
struct OperationEvent {
    /// `progress`, or `end` for the last event.
    event: String,
    /// The operation, as JSON.
    data: String,
}

}

/// Options for a repair.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Repair)]
#[serde(deny_unknown_fields)]
pub struct RepairBody {
    /// If true, differences are counted but not repaired, and writes from the last five seconds
    /// are ignored. The default is false.
    #[schema(required = false, default = false)]
    pub dry_run: bool,
    /// The chunks to repair, from 0 to 15. The default is all of them.
    #[schema(required = false, default = json!([]), value_type = Vec<ChunkNumber>)]
    pub chunks: Vec<u8>,
}

/// A chunk number, which is the first hexadecimal digit of the hashes of the chunk's keys.
#[derive(Debug, ToSchema)]
#[schema(minimum = 0, maximum = 15)]
pub struct ChunkNumber(pub u8);
