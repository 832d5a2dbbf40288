//! Writes a backup or export file atomically.
//!
//! Invariants:
//! - A file under its final name is always complete. It is written as `FILE.part`, synced, and then
//!   renamed over any older file.
//! - A lock ensures that only one process writes `FILE.part`. If that process is killed, the lock
//!   is released and the next process starts over.
//! - Only the owner can read the file, because it contains user data.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use a3_storage::sync_directory;

use crate::toolkit::CliError;

/// A large file is synced in steps of this size. Flushing all of it at the end would stall a node
/// on the same disk for so long that its writes time out.
const UNSYNCED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A file that is still being written. By default, the file is deleted if this value is dropped
/// before `finish` is called.
pub(crate) struct PartFile {
    file: File,
    part_path: PathBuf,
    path: PathBuf,
    keep_on_drop: bool,
    unsynced_bytes: usize,
}

impl PartFile {
    pub(crate) fn create(path: &Path) -> Result<Self, CliError> {
        if path.is_dir() {
            return Err(CliError::Usage(format!(
                "{} is a directory; specify a file inside it",
                path.display()
            )));
        }

        let mut part_path = path.as_os_str().to_owned();
        part_path.push(".part");
        let part_path = PathBuf::from(part_path);
        let file = open_locked(&part_path)?;

        // A killed process may have left content in the file.
        file.set_len(0)
            .and_then(|()| file.set_permissions(Permissions::from_mode(0o600)))
            .map_err(|e| write_error(&part_path, &e))?;

        Ok(Self { file, part_path, path: path.to_owned(), keep_on_drop: false, unsynced_bytes: 0 })
    }

    /// Keeps `FILE.part` on disk even if it is never finished.
    pub(crate) fn keep_on_failure(mut self) -> Self {
        self.keep_on_drop = true;
        self
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn part_path(&self) -> &Path {
        &self.part_path
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.append(bytes).map_err(|e| write_error(&self.part_path, &e))
    }

    /// Like [`Self::write`], for callers that describe the error themselves.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;

        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        Ok(())
    }

    /// Syncs the file, gives it its final name, and syncs the directory.
    pub(crate) fn finish(&mut self) -> Result<PathBuf, CliError> {
        self.file.sync_all().map_err(|e| write_error(&self.part_path, &e))?;
        fs::rename(&self.part_path, &self.path).map_err(|e| write_error(&self.path, &e))?;
        self.keep_on_drop = true;

        let dir =
            self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        sync_directory(dir).map_err(|e| write_error(&self.path, &e))?;
        Ok(self.path.clone())
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.keep_on_drop {
            let _ = fs::remove_file(&self.part_path);
        }
    }
}

/// Opens or creates a file, and locks it. Fails if another process holds the lock.
fn open_locked(path: &Path) -> Result<File, CliError> {
    let in_use = || CliError::for_path(path, "another a3 process is writing to it");

    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|e| write_error(path, &e))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(in_use()),
        Err(TryLockError::Error(e)) => return Err(write_error(path, &e)),
    }

    // The previous lock holder may have finished and renamed the file after we opened it.
    let is_same_file = file.metadata().and_then(|ours| Ok(ours.ino() == fs::metadata(path)?.ino()));
    if !is_same_file.unwrap_or(false) {
        return Err(in_use());
    }

    Ok(file)
}

pub(crate) fn write_error(path: &Path, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_file_has_one_writer_and_is_renamed_or_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n.db");
        let part_path = dir.path().join("n.db.part");
        let begin = || PartFile::create(&path);
        let error = |result: Result<PartFile, CliError>| result.err().unwrap().to_string();

        // A killed process left this file.
        fs::write(&part_path, "half of one").unwrap();
        fs::write(&path, "the one before").unwrap();

        let mut first = begin().unwrap();
        let refused = error(begin());
        assert!(refused.contains("n.db.part: another a3 process is writing to it"), "{refused}");
        assert!(part_path.exists());

        drop(first);
        assert!(!part_path.exists());
        assert_eq!(fs::read(&path).unwrap(), b"the one before");

        first = begin().unwrap();
        first.file.write_all(b"new").unwrap();
        assert_eq!(first.finish().unwrap(), path);
        assert!(!part_path.exists());
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        let refused = error(PartFile::create(dir.path()));
        assert!(refused.contains("is a directory"), "{refused}");
    }
}
