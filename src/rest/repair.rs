//! Documents for comparing replicas and tracking repairs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::NodeName;
use super::states::{CopyStatus, OperationStatus};

documents! {

/// Whether the copies are in sync.
#[schema(as = Convergence)]
struct ConvergenceBody {
    /// The node that was asked.
    node: NodeName,
    /// `differs` if any pair differs, `equal` if all pairs are equal and no slot moves, else
    /// `unknown`.
    #[schema(example = "equal", value_type = String)]
    status: CopyStatus,
    /// The number of slots that a topology change moves. They are compared after the change.
    #[schema(minimum = 0, maximum = 256)]
    moving_slots: usize,
    /// The pairs of members that share slots.
    pairs: Vec<PairBody>,
    /// The last scrub of each member.
    scrubs: Vec<ScrubBody>,
}

/// The last scrub of a member, which read and verified all its rows and repaired damaged ones from
/// other copies.
#[schema(as = Scrub)]
struct ScrubBody {
    node: NodeName,
    /// The end of the scrub, in milliseconds since 1970. Null if there was none since the node
    /// started, or if the node does not reply.
    ended_ms: Option<u64>,
}

/// Whether the copies on two members are in sync.
#[schema(as = Pair)]
struct PairBody {
    /// The two members.
    #[schema(min_items = 2, max_items = 2)]
    nodes: Vec<NodeName>,
    /// `differs` if any chunk differs, `equal` if all chunks are equal, else `unknown`.
    #[schema(example = "equal", value_type = String)]
    status: CopyStatus,
    /// The reason why neither member could report the status.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    reason: Option<String>,
    /// The chunks in which the two members share slots.
    chunks: Vec<ChunkBody>,
    /// The number of keys that differ, with `keys` or `deep`.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    differing: Option<u64>,
    /// The first 100000 keys that differ, with `keys` or `deep`.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    keys: Option<Vec<KeyBody>>,
}

/// One of the 16 chunks of the keyspace, on two members.
#[schema(as = Chunk)]
struct ChunkBody {
    /// The first hexadecimal digit of the tokens in the chunk.
    #[schema(minimum = 0, maximum = 15)]
    chunk: u8,
    /// `equal`, `differs` or `unknown`. It is `unknown` if a part of the chunk is being counted
    /// again or was never compared.
    #[schema(example = "equal", value_type = String)]
    status: CopyStatus,
    /// When the chunk entered this status, in milliseconds since 1970.
    since_ms: u64,
    /// The Unix time in milliseconds up to which all writes are known to match. Null if the
    /// replicas have not been found in sync since the node started.
    equal_up_to_ms: Option<u64>,
}

/// A key.
#[schema(as = Key)]
struct KeyBody {
    /// The key as text. Bytes that are not UTF-8 show as U+FFFD.
    key: String,
    /// The exact key. Present if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    key_base64: Option<String>,
}

/// The operations of the node that you asked.
#[schema(as = Operations)]
struct OperationsBody {
    /// The node that you asked. Other nodes have their own operations.
    node: NodeName,
    /// The operations, newest first.
    operations: Vec<OperationBody>,
}

/// A long-running operation.
#[schema(as = Operation)]
struct OperationBody {
    #[schema(format = "uuid")]
    id: String,
    /// The kind of the operation.
    #[schema(example = "repair")]
    kind: String,
    /// `running`, `done`, `failed` or `aborted`.
    #[schema(example = "running", value_type = String)]
    state: OperationStatus,
    /// The reason why the operation failed.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    reason: Option<String>,
    /// The start of the operation, in milliseconds since 1970.
    started_ms: u64,
    /// The end of the operation, in milliseconds since 1970. Null while it runs.
    ended_ms: Option<u64>,
    /// Whether the operation only counts differences.
    dry_run: bool,
    /// The number of Merkle tree leaves compared so far.
    done: u64,
    /// The number of leaves to compare. It is an estimate until all peers have been reached, and
    /// null until the first one has.
    total: Option<u64>,
    /// The number of records that differ.
    differing: u64,
    /// The number of records sent to peers.
    sent: u64,
    /// The number of records received from peers.
    received: u64,
    /// The size of the transferred records and comparison lists, in bytes. In a dry run, record
    /// sizes are estimated from the mean record size of this node.
    bytes: u64,
    /// The leaves compared per second since the start.
    per_second: f64,
    /// The estimated remaining time in milliseconds. Null if it is unknown.
    eta_ms: Option<u64>,
}

/// One Server-Sent Event of an operation.
struct OperationEvent {
    /// `progress`, or `end` for the last event.
    event: String,
    /// The operation, as JSON.
    data: String,
}

}

/// The options of a repair.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Repair)]
#[serde(deny_unknown_fields)]
pub struct RepairBody {
    /// Only counts the differences and repairs nothing. The default is false.
    #[schema(required = false, default = false)]
    pub dry_run: bool,
    /// The chunks to repair, from 0 to 15. The default is all of them.
    #[schema(required = false, default = json!([]), value_type = Vec<ChunkNumber>)]
    pub chunks: Vec<u8>,
}

/// The number of a chunk, which is the first hexadecimal digit of its tokens.
#[derive(Debug, ToSchema)]
#[schema(minimum = 0, maximum = 15)]
pub struct ChunkNumber(pub u8);
