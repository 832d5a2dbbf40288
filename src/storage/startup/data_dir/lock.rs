//! The lock that lets only one process use a directory. The kernel releases it no matter how the
//! process exits.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Write as _;
use std::path::Path;

use super::LOCK_FILE;
use crate::OpenError;

/// Dropping this releases the lock.
#[derive(Debug)]
pub(super) struct DirectoryLock(File);

impl DirectoryLock {
    /// Locks `dir` without waiting.
    pub(super) fn acquire(dir: &Path) -> Result<Self, OpenError> {
        let io_error = |source| OpenError::Io { path: dir.to_owned(), source };
        let path = dir.join(LOCK_FILE);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(io_error)?;

        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => {
                let holder = fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
                Err(OpenError::Locked { path: dir.to_owned(), holder })
            }
            Err(TryLockError::Error(source)) => Err(io_error(source)),
        }
    }

    /// Writes this process's ID into the file, for the error that another process reports.
    pub(super) fn record_process_id(&mut self) {
        // The ID is only informational, so a full disk must not keep the node from starting.
        let _ = self.0.set_len(0).and_then(|()| writeln!(self.0, "{}", std::process::id()));
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Unlock explicitly, because a newly forked child may still share the file descriptor.
        let _ = self.0.unlock();
    }
}
