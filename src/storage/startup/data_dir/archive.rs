//! Renames a former member's database, so that a new node can use the directory.

use std::io;
use std::path::{Path, PathBuf};

use a3_ports::Entropy;
use a3_types::Identity;

use super::{DATABASE_FILE, DataDir, new_identity, read_identity};
use crate::OpenError;
use crate::database::files::sync_directory;

const ARCHIVED_DATABASE: &str = "a3.db.left";

/// Resets a former member's directory for use by a new node, and returns the old database's new
/// path.
///
/// The database is renamed instead of deleted, because it may hold the only copy of data that the
/// cluster has declared lost. The new identity keeps the members' addresses, so that the node does
/// not bootstrap a separate cluster.
///
/// # Errors
/// Fails if the directory is in use, or a file cannot be moved.
pub fn forget_cluster(path: &Path, entropy: &dyn Entropy) -> Result<PathBuf, OpenError> {
    let dir = DataDir::open(path)?;
    let missing = || OpenError::Identity { path: dir.identity_path(), reason: "missing".into() };
    let Identity { node, known_addresses, .. } = read_identity(path)?.ok_or_else(missing)?;

    let io_error = |source| OpenError::Io { path: path.to_owned(), source };
    // Move the database first, or the new instance could inherit the old data after a power loss.
    let archive = dir.archive_database().map_err(io_error)?;
    dir.save_identity(&Identity { known_addresses, ..new_identity(node, entropy) })
        .map_err(io_error)?;
    Ok(archive)
}

impl DataDir {
    /// Durably renames the database to the first unused `a3.db.left` name, and returns that path.
    fn archive_database(&self) -> io::Result<PathBuf> {
        let exists = |name: &str| self.path.join(name).try_exists();
        let mut name = ARCHIVED_DATABASE.to_owned();
        let mut number = 1;
        while exists(&name)? || exists(&format!("{name}-wal"))? {
            number += 1;
            name = format!("{ARCHIVED_DATABASE}-{number}");
        }

        for suffix in ["-shm", "-wal", ""] {
            self.rename(&format!("{DATABASE_FILE}{suffix}"), &format!("{name}{suffix}"))?;
        }
        sync_directory(&self.path)?;
        Ok(self.path.join(name))
    }
}
