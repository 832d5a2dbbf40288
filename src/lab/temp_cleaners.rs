//! Protects a running cluster from the system's cleaner of old temporary files, which would
//! otherwise delete the files that never change, such as the nodes' identities.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
use tokio::time::sleep;

const TOUCH_INTERVAL: Duration = Duration::from_secs(3600);

/// Runs until it is canceled. Errors are ignored, because the cluster also works unprotected.
pub(super) async fn protect(dir: PathBuf) {
    // systemd-tmpfiles skips a locked directory. Other cleaners, such as that of macOS, go by the
    // age of each file.
    let _lock = File::open(&dir).inspect(|handle| drop(handle.try_lock_shared()));
    loop {
        sleep(TOUCH_INTERVAL).await;
        if dir.parent() == Some(&std::env::temp_dir()) {
            touch_contents(&dir);
        }
    }
}

fn touch_contents(dir: &Path) {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };

    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let _ = utimensat(CWD, entry.path(), &times, AtFlags::SYMLINK_NOFOLLOW);
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            touch_contents(&entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn old_files_of_a_node_are_touched() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("node1")).unwrap();
        let identity = File::create(dir.path().join("node1/identity")).unwrap();
        identity.set_modified(UNIX_EPOCH).unwrap();

        let _ = tokio::time::timeout(2 * TOUCH_INTERVAL, protect(dir.path().to_owned())).await;

        assert!(identity.metadata().unwrap().modified().unwrap() > UNIX_EPOCH);
    }
}
