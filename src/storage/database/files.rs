//! Differences between file systems: quotas, and directories that cannot be synced.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;

use rusqlite::ffi;
use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::process::{Resource, getrlimit};

/// Space that every write fits in: a batch, or one value of the maximum size.
const PROBE_BYTES: usize = 96 * 1024 * 1024;
const CHUNK_BYTES: usize = 1024 * 1024;

/// Syncs the names in a directory. Some network and FUSE file systems do not support this, and some
/// directories may be written but not opened. A synced file in them is as safe as it can be.
///
/// # Errors
/// If the names may not be on disk.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    let synced = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
        opened => opened.and_then(|directory| directory.sync_all()),
    };
    synced.or_else(|error| if is_unsupported(&error) { Ok(()) } else { Err(error) })
}

fn is_unsupported(error: &io::Error) -> bool {
    let unsupported = [Errno::INVAL, Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS];
    Errno::from_io_error(error).is_some_and(|errno| unsupported.contains(&errno))
}

/// Whether a write failed because there is no space for it: on the disk, in the quota, or within
/// the limit of a file's size.
pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
    )
}

/// Whether SQLite could not write because a quota is exhausted. SQLite reports only a full disk as
/// such, and does not pass on other errors. So this writes a file of its own beside the database,
/// and looks at that error.
pub(crate) fn lacks_quota(error: &rusqlite::Error, database: &Path) -> bool {
    let extended_code = error.sqlite_error().map(|error| error.extended_code);
    extended_code == Some(ffi::SQLITE_IOERR_WRITE)
        && write_space(&database.with_extension("room")).is_err_and(|error| is_out_of_space(&error))
}

fn write_space(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    // The open file keeps its space, and a crash leaves nothing. Another thread may be writing the
    // same file, and have removed its name.
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let chunk = vec![1; CHUNK_BYTES];
    (0..PROBE_BYTES / CHUNK_BYTES).try_for_each(|_| file.write_all(&chunk))
}

/// Whether nine tenths of the files that the process may open are open. A new file gets the lowest
/// free number, so nothing has to be counted.
pub(crate) fn has_few_descriptors() -> bool {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return false };
    match fcntl_dupfd_cloexec(io::stderr(), 0) {
        Ok(lowest) => u64::try_from(lowest.as_raw_fd()).is_ok_and(|fd| fd >= limit - limit / 10),
        Err(error) => error == Errno::MFILE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_without_sync_is_no_error() {
        let dir = tempfile::tempdir().unwrap();
        sync_directory(dir.path()).unwrap();
        assert_eq!(
            sync_directory(&dir.path().join("none")).unwrap_err().kind(),
            ErrorKind::NotFound
        );
        let of = |errno: Errno| is_unsupported(&errno.into());
        assert_eq!(
            [Errno::INVAL, Errno::NOTSUP, Errno::IO, Errno::NOSPC].map(of),
            [true, true, false, false]
        );
    }

    #[test]
    fn exhausted_quota_counts_as_a_full_disk() {
        let of = |errno: Errno| is_out_of_space(&errno.into());
        assert_eq!(
            [Errno::NOSPC, Errno::DQUOT, Errno::FBIG, Errno::IO].map(of),
            [true, true, true, false]
        );
        let dir = tempfile::tempdir().unwrap();
        let failed = |code| rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
        assert!(!lacks_quota(&failed(ffi::SQLITE_IOERR_WRITE), &dir.path().join("a3.db")));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "no file is left");
    }
}
