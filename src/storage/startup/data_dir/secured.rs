//! Remembers that a data directory belongs to a secured node, so that a start without its settings
//! does not expose the data.
//!
//! The mark is the mere existence of the file in which the server lists its CAs. Earlier releases
//! write that file too, so it also marks the directories that they secured. It is empty until the
//! node has been ready once, and thus needs no space on a full disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::OpenError;
use crate::database::files::sync_directory;

pub(crate) const CA_IDS_FILE: &str = "ca-ids";

/// Returns the file that lists the CAs that the node trusted when it was last ready.
pub fn ca_ids_path(dir: &Path) -> PathBuf {
    dir.join(CA_IDS_FILE)
}

/// Whether the directory is marked as secured.
///
/// # Errors
/// Fails if the directory exists but cannot be read.
pub fn is_secured(dir: &Path) -> Result<bool, OpenError> {
    ca_ids_path(dir).try_exists().map_err(|source| OpenError::Io { path: dir.to_owned(), source })
}

/// Adds or removes the mark durably. The caller must hold the directory's lock.
///
/// # Errors
/// Fails if the directory cannot be changed.
pub fn set_secured(dir: &Path, secured: bool) -> Result<(), OpenError> {
    if is_secured(dir)? == secured {
        return Ok(());
    }

    let path = ca_ids_path(dir);
    let result: io::Result<()> = if secured {
        File::create(&path).and_then(|file| file.sync_all())
    } else {
        fs::remove_file(&path)
    };
    result.and_then(|()| sync_directory(dir)).map_err(|source| OpenError::Io { path, source })
}
