//! The state of SQLite's write-ahead log, and the statements that copy it into the database.

use rusqlite::Connection;

use super::connection::PAGE_BYTES;

/// The size of a log frame, which consists of a header and one page.
const FRAME_BYTES: u64 = PAGE_BYTES + 24;

/// The length of the write-ahead log, and how much of it has been copied into the database file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WalStatus {
    frames: u64,
    checkpointed_frames: u64,
}

impl WalStatus {
    pub(crate) fn bytes(self) -> u64 {
        self.frames * FRAME_BYTES
    }

    pub(crate) fn uncopied_bytes(self) -> u64 {
        self.frames.saturating_sub(self.checkpointed_frames) * FRAME_BYTES
    }
}

pub(crate) enum CheckpointMode {
    /// Only reports the state of the log.
    Noop,
    /// Copies as much as possible without waiting for readers or writers.
    Passive,
    /// Copies everything and waits for readers. The next write then restarts the log.
    Restart,
}

/// Returns whether another connection blocked the checkpoint, and the resulting state of the log.
pub(crate) fn checkpoint(
    conn: &Connection,
    mode: &CheckpointMode,
) -> rusqlite::Result<(bool, WalStatus)> {
    let sql = match mode {
        CheckpointMode::Noop => "PRAGMA wal_checkpoint(NOOP)",
        CheckpointMode::Passive => "PRAGMA wal_checkpoint(PASSIVE)",
        CheckpointMode::Restart => "PRAGMA wal_checkpoint(RESTART)",
    };

    conn.prepare_cached(sql)?.query_row([], |row| {
        // SQLite reports -1 if there is no log.
        let frames = |column| row.get::<_, i64>(column).map(|n| n.max(0) as u64);
        let is_blocked = row.get::<_, i64>(0)? != 0;
        Ok((is_blocked, WalStatus { frames: frames(1)?, checkpointed_frames: frames(2)? }))
    })
}
