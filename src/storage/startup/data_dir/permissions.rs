//! Keeps other users of the machine from reading the directory's files, which contain values.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::Mode;

use super::DATABASE_FILE;

/// Makes every file and directory that this process creates from now on private to its user,
/// including those that SQLite creates.
pub(super) fn restrict_new_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Makes the database files private to their owner. The first release left them readable by others,
/// and SQLite copies the database's mode to each new log. Files owned by another user are left
/// unchanged.
pub(super) fn restrict_database_files(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let is_database_file = entry.file_name().as_bytes().starts_with(DATABASE_FILE.as_bytes());
        if is_database_file && let Err(error) = make_private(&entry) {
            tracing::warn!(
                file = %entry.path().display(), %error,
                "cannot restrict the permissions of this file: other users of this machine may be \
                 able to read it"
            );
        }
    }
}

fn make_private(entry: &fs::DirEntry) -> io::Result<()> {
    let mode = entry.metadata()?.permissions().mode();
    if mode & 0o077 != 0 {
        fs::set_permissions(entry.path(), Permissions::from_mode(mode & 0o700))?;
    }
    Ok(())
}
