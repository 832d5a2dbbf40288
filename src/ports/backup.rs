//! Types for streaming a backup, which is a verified copy of this node's database.

use std::io;

use a3_types::BackupMetadata;
use bytes::Bytes;
use tokio::sync::mpsc;

/// A verified database file that is being sent. Dropping this value ends the backup.
pub struct Backup {
    /// Where and when the backup was taken.
    pub about: BackupMetadata,
    /// The size of the backup file.
    pub bytes: u64,
    pub sha256: Vec<u8>,
    /// The contents of the backup file, as a stream of consecutive chunks.
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

/// Why a backup failed. A failed backup leaves no file behind, and does not change the store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("another backup of this node is in progress")]
    Busy,
    #[error("{0}")]
    NotReady(String),
    #[error("{0}")]
    DiskFull(String),
    /// The store has damaged data, so a backup of it would be useless.
    #[error("the store is damaged: {0}")]
    Damaged(String),
    #[error("{0}")]
    Failed(String),
}
