//! Records which addresses belong to this user's running `a3 dev` clusters, so that a command can
//! warn before it uses someone else's. Markers never decide where a request goes.
//!
//! A marker is a file in the temporary directory that lists one address per line. `a3 dev` keeps it
//! locked, so we can tell that a cluster is alive even if it is too busy to reply.

use std::fs::{DirEntry, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use a3_ports::Entropy as _;

use crate::system::SystemEntropy;

const FILE_PREFIX: &str = "a3-addresses-";

/// The marker of a running cluster. Dropping this value removes the file.
pub(crate) struct ClusterMarker {
    path: PathBuf,
    file: File,
}

impl ClusterMarker {
    pub(crate) fn create(temp_dir: &Path, addresses: &[String]) -> io::Result<Self> {
        let path = temp_dir.join(format!("{FILE_PREFIX}{:016x}", SystemEntropy::default().u64()));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        let mut marker = Self { path, file };

        marker.file.lock()?;
        marker.file.write_all(addresses.join("\n").as_bytes())?;
        Ok(marker)
    }
}

impl Drop for ClusterMarker {
    fn drop(&mut self) {
        // If this fails, the next reader removes the file.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Returns the addresses of each cluster that this user is running.
pub(crate) fn marked_clusters(temp_dir: &Path) -> Vec<Vec<String>> {
    let Ok(entries) = std::fs::read_dir(temp_dir) else { return Vec::new() };
    let markers = entries.flatten().filter(is_own_marker);
    markers.filter_map(|entry| read_or_remove_stale(&entry.path())).collect()
}

fn is_own_marker(entry: &DirEntry) -> bool {
    let user = rustix::process::geteuid().as_raw();
    entry.file_name().to_string_lossy().starts_with(FILE_PREFIX)
        && entry.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.uid() == user)
}

fn read_or_remove_stale(path: &Path) -> Option<Vec<String>> {
    let file = File::open(path).ok()?;
    // An empty marker is still being created, and may not be locked yet.
    let text = io::read_to_string(&file).ok().filter(|text| !text.is_empty())?;

    if file.try_lock_shared().is_ok() {
        // Its `a3 dev` was killed. A file that cannot be removed is harmless.
        let _ = std::fs::remove_file(path);
        return None;
    }
    Some(text.lines().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_clusters_are_listed_and_no_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(format!("{FILE_PREFIX}killed")), "h:9").unwrap();
        let addresses = vec!["h:1".to_owned(), "h:2".to_owned()];

        let marker = ClusterMarker::create(dir.path(), &addresses).unwrap();
        assert_eq!(marked_clusters(dir.path()), [addresses]);

        drop(marker);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
