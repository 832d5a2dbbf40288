//! A backup or an export while it is written.
//!
//! Invariants:
//! - The file with the final name is always complete. It is written as `FILE.part`, synced and
//!   renamed. It then replaces an older file of that name.
//! - Only one process writes a `FILE.part`, because it locks the file. If that process is killed,
//!   the lock ends, and the next process starts again from the beginning.
//! - Only the owner may read the file, because it contains values.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use a3_storage::sync_directory;

use crate::cli::CliError;

/// An incomplete file. It is removed if it is dropped before it is complete.
pub(in crate::cli) struct PartFile {
    file: File,
    part: PathBuf,
    path: PathBuf,
    stays: bool,
}

impl PartFile {
    pub(in crate::cli) fn begin(path: &Path) -> Result<Self, CliError> {
        if path.is_dir() {
            return Err(CliError::Usage(format!(
                "{} is a directory; name a file in it",
                path.display()
            )));
        }
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = PathBuf::from(part);
        let failed = |e: io::Error| cannot(&part, &e);
        let taken = || CliError::Failed(format!("{}: another a3 is writing to it", part.display()));
        let file =
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&part);
        let file = file.map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(taken()),
            Err(TryLockError::Error(e)) => return Err(failed(e)),
        }
        // The previous owner of the lock may have renamed the file. Then it is not a part file any
        // more.
        let is_part = file.metadata().and_then(|ours| Ok(ours.ino() == fs::metadata(&part)?.ino()));
        if !is_part.unwrap_or(false) {
            return Err(taken());
        }
        // A killed process may have left content in the file.
        file.set_len(0)
            .and_then(|()| file.set_permissions(Permissions::from_mode(0o600)))
            .map_err(failed)?;
        Ok(Self { file, part, path: path.to_owned(), stays: false })
    }

    /// Leaves the incomplete file after a failure.
    pub(in crate::cli) fn kept(mut self) -> Self {
        self.stays = true;
        self
    }

    pub(in crate::cli) fn file(&self) -> &File {
        &self.file
    }

    pub(in crate::cli) fn part(&self) -> &Path {
        &self.part
    }

    pub(in crate::cli) fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.file.write_all(bytes).map_err(|e| cannot(&self.part, &e))
    }

    /// Syncs the file, gives it its final name, and syncs the directory.
    pub(in crate::cli) fn finish(&mut self) -> Result<PathBuf, CliError> {
        self.file.sync_all().map_err(|e| cannot(&self.part, &e))?;
        let failed = |e: io::Error| cannot(&self.path, &e);
        fs::rename(&self.part, &self.path).map_err(failed)?;
        self.stays = true;
        let folder = self
            .path
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        sync_directory(folder).map_err(|e| cannot(&self.path, &e))?;
        Ok(self.path.clone())
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.stays {
            let _ = fs::remove_file(&self.part);
        }
    }
}

pub(in crate::cli) fn cannot(path: &Path, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_file_has_one_writer_and_is_renamed_or_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, part) = (dir.path().join("n.db"), dir.path().join("n.db.part"));
        let begin = || PartFile::begin(&path);
        let error = |result: Result<PartFile, CliError>| result.err().unwrap().to_string();
        // A killed process left this file.
        fs::write(&part, "half of one").unwrap();
        fs::write(&path, "the one before").unwrap();
        let mut first = begin().unwrap();
        let refused = error(begin());
        assert!(refused.contains("n.db.part: another a3 is writing to it"), "{refused}");
        assert!(part.exists());
        drop(first);
        assert!(!part.exists() && fs::read(&path).unwrap() == b"the one before");
        first = begin().unwrap();
        first.file.write_all(b"new").unwrap();
        assert_eq!(first.finish().unwrap(), path);
        assert!(!part.exists() && fs::read(&path).unwrap() == b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let refused = error(PartFile::begin(dir.path()));
        assert!(refused.contains("is a directory"), "{refused}");
    }
}
