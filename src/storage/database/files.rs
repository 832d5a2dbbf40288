//! The file system: free space, quotas, descriptor limits, and directories that cannot be synced.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;

use rusqlite::ffi;
use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::process::{Resource, getrlimit};

/// The size of the file that is written to test for an exhausted disk quota. It is larger than both
/// a full batch and the largest possible value.
const QUOTA_PROBE_BYTES: usize = 96 * 1024 * 1024;
const CHUNK_BYTES: usize = 1024 * 1024;

/// Syncs a directory's entries to disk.
///
/// Some network and FUSE file systems do not support this, and some directories are writable but
/// cannot be opened. Neither is an error, because nothing more can be done for the files in them.
///
/// # Errors
/// Fails if the directory cannot be synced, in which case the entries may not be on disk.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    let result = match File::open(path) {
        Ok(directory) => directory.sync_all(),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
        Err(error) => Err(error),
    };

    match result {
        Err(error) if is_unsupported(&error) => Ok(()),
        result => result,
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    let unsupported = [Errno::INVAL, Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS];
    Errno::from_io_error(error).is_some_and(|errno| unsupported.contains(&errno))
}

/// Whether the file exists and is not empty.
pub(crate) fn is_non_empty(path: &Path) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(meta) => Ok(meta.len() > 0),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Whether a write failed because of a full disk, an exhausted quota or a file size limit.
pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
    )
}

/// Whether SQLite's write failed because a quota is exhausted. SQLite reports that as a generic I/O
/// error, so this writes a probe file next to the database and checks how that fails.
pub(crate) fn is_quota_exhausted(error: &rusqlite::Error, database: &Path) -> bool {
    let extended_code = error.sqlite_error().map(|error| error.extended_code);
    extended_code == Some(ffi::SQLITE_IOERR_WRITE)
        && write_probe(&database.with_extension("room")).is_err_and(|error| is_out_of_space(&error))
}

fn write_probe(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    // Unlink the file so that a crash leaves nothing behind; it takes up space while it is open.
    // Another thread that is probing concurrently may have unlinked it already.
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let chunk = vec![1; CHUNK_BYTES];
    for _ in 0..QUOTA_PROBE_BYTES / CHUNK_BYTES {
        file.write_all(&chunk)?;
    }
    Ok(())
}

/// Whether 90% of the process's file descriptors are in use. A new descriptor gets the lowest free
/// number, so there is no need to count them.
pub(crate) fn is_low_on_file_descriptors() -> bool {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return false };
    match fcntl_dupfd_cloexec(io::stderr(), 0) {
        Ok(lowest) => u64::try_from(lowest.as_raw_fd()).is_ok_and(|fd| fd >= limit - limit / 10),
        Err(error) => error == Errno::MFILE,
    }
}

/// Returns the size of the disk that holds `path`, and the free bytes available to this process.
pub(crate) fn filesystem_space(path: &Path) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize).min(i64::MAX as u64 / 4);
    Ok((bytes(disk.f_blocks), bytes(disk.f_bavail)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_directory_sync_is_not_an_error() {
        let dir = tempfile::tempdir().unwrap();
        sync_directory(dir.path()).unwrap();
        assert_eq!(
            sync_directory(&dir.path().join("none")).unwrap_err().kind(),
            ErrorKind::NotFound
        );

        let classify = |errno: Errno| is_unsupported(&errno.into());
        assert_eq!(
            [Errno::INVAL, Errno::NOTSUP, Errno::IO, Errno::NOSPC].map(classify),
            [true, true, false, false]
        );
    }

    #[test]
    fn exhausted_quota_counts_as_a_full_disk() {
        let classify = |errno: Errno| is_out_of_space(&errno.into());
        assert_eq!(
            [Errno::NOSPC, Errno::DQUOT, Errno::FBIG, Errno::IO].map(classify),
            [true, true, true, false]
        );

        let dir = tempfile::tempdir().unwrap();
        let sqlite_error = |code| rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
        assert!(!is_quota_exhausted(
            &sqlite_error(ffi::SQLITE_IOERR_WRITE),
            &dir.path().join("a3.db")
        ));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "no file is left");
    }
}
