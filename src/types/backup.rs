//! The metadata stored in a backup file.

use serde::{Deserialize, Serialize};

use super::id::{ClusterId, Epoch, InstanceId, NodeNum};

/// Describes where and when a backup was taken, and how large it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMetadata {
    pub node: NodeNum,
    /// The instance that was backed up. A node restored from the backup gets a new instance ID.
    pub instance: InstanceId,
    pub cluster: ClusterId,
    pub epoch: Epoch,
    /// When the backup started, in Unix milliseconds. It contains all writes acknowledged before
    /// then.
    pub taken_ms: u64,
    /// The release that created the backup, such as `0.1.0`.
    pub program: String,
    /// The version of the database schema.
    pub schema: u32,
    pub rows: BackupRows,
    /// Whether the node had a CA, in which case a node that is restored from the backup needs one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secured: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRows {
    /// The number of records, including tombstones.
    pub records: u64,
    pub registers: u64,
    pub hints: u64,
}
