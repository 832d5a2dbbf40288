//! Classifies SQLite errors: what they mean for a batch, and whether they indicate damage.

use rusqlite::{ErrorCode, ffi};

/// Why a whole batch was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The disk is full or the quota is exhausted. The batch was rolled back and changed nothing,
    /// and a later batch may succeed.
    #[error("the disk is full")]
    DiskFull,
    /// The disk filled up during the commit. The batch was rolled back, but all of it may already
    /// be in the write-ahead log file, in which case SQLite recovers it if the process dies before
    /// the next commit. A later batch may succeed.
    #[error("the disk is full; the batch may still be applied after a crash")]
    DiskFullInCommit,
    /// The batch was rolled back and changed nothing: another program has locked the database.
    #[error("another process has locked the database")]
    Busy,
    /// A write or a sync failed. It is unknown whether the batch is on disk.
    #[error("{0}")]
    Failed(String),
}

impl BatchError {
    pub(crate) fn from_sqlite(error: &rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DiskFull) => BatchError::DiskFull,
            _ if is_wal_index_out_of_space(error) => BatchError::DiskFull,
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => BatchError::Busy,
            _ => BatchError::Failed(error.to_string()),
        }
    }

    pub(crate) fn from_commit_error(error: &rusqlite::Error) -> Self {
        if is_wal_index_out_of_space(error) {
            BatchError::DiskFullInCommit
        } else {
            BatchError::from_sqlite(error)
        }
    }
}

/// Whether the disk was too full for SQLite to grow the write-ahead log's index (the `-shm` file).
/// When this happens in a commit, the log itself has already been synced (see `sqlite3WalFrames`).
fn is_wal_index_out_of_space(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|e| e.extended_code == ffi::SQLITE_IOERR_SHMSIZE)
}

/// Whether the error means that the database on disk is damaged.
pub(crate) fn indicates_damage(error: &rusqlite::Error) -> bool {
    // A statement that rewrites a row found a column whose type does not match the schema.
    if error.sqlite_error().is_some_and(|e| e.extended_code == ffi::SQLITE_CONSTRAINT_DATATYPE) {
        return true;
    }

    match error.sqlite_error_code() {
        Some(code) => matches!(code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase),
        // `rusqlite` could not convert a column, so its type has changed since it was written.
        None => true,
    }
}

/// Like [`indicates_damage`], but also recognizes a schema that does not match our statements.
pub(crate) fn indicates_damage_or_bad_schema(error: &rusqlite::Error) -> bool {
    // `SQLITE_ERROR` means that a table or column used by the statement is missing.
    indicates_damage(error) || error.sqlite_error_code() == Some(ErrorCode::Unknown)
}
