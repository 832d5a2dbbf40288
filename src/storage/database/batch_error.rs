//! Translates an error of SQLite for a batch, and decides whether the database is damaged.

use rusqlite::{ErrorCode, ffi};

/// Why a whole batch was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch was rolled back and changed nothing. A later batch may find space. An exhausted
    /// quota counts as a full disk.
    #[error("the disk is full")]
    Full,
    /// The batch was rolled back, but all of it may be in the log, behind the log's end. It takes
    /// effect if the process dies before the next commit. A later batch may find space.
    #[error("the disk is full, and a crash may apply the batch")]
    FullInCommit,
    /// The batch was rolled back and changed nothing: another program has locked the database.
    #[error("another program has locked the database")]
    Busy,
    /// A write or a sync failed. It is unknown whether the batch is on disk.
    #[error("{0}")]
    Failed(String),
}

impl BatchError {
    pub(crate) fn of(error: &rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DiskFull) => BatchError::Full,
            _ if lacks_space_for_index(error) => BatchError::Full,
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => BatchError::Busy,
            _ => BatchError::Failed(error.to_string()),
        }
    }

    pub(crate) fn of_commit(error: &rusqlite::Error) -> Self {
        if lacks_space_for_index(error) { BatchError::FullInCommit } else { BatchError::of(error) }
    }
}

/// Whether SQLite could not enlarge the log's index because the disk is full. A commit syncs the
/// log before it extends the index (`sqlite3WalFrames`).
fn lacks_space_for_index(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|e| e.extended_code == ffi::SQLITE_IOERR_SHMSIZE)
}

/// Whether the error means that the database on disk is damaged.
pub(crate) fn is_damage(error: &rusqlite::Error) -> bool {
    match error.sqlite_error_code() {
        // A statement that rewrites a row found a column of another type than the declared one.
        _ if error
            .sqlite_error()
            .is_some_and(|e| e.extended_code == ffi::SQLITE_CONSTRAINT_DATATYPE) =>
        {
            true
        }
        Some(code) => matches!(code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase),
        // An error of `rusqlite`: a column has another type than it was written with.
        None => true,
    }
}

/// Whether the error of one of this program's statements means that the database is damaged.
pub(crate) fn is_unsound(error: &rusqlite::Error) -> bool {
    // `SQLITE_ERROR`: the schema lacks a name that the statement uses.
    is_damage(error) || error.sqlite_error_code() == Some(ErrorCode::Unknown)
}
