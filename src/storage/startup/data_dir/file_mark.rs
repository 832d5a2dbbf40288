//! Notes which disk mark the database file has reached without its log.
//!
//! SQLite applies a log to whatever file it finds beside it. If that is an older copy, the result
//! has the log's current mark, but lacks what earlier logs held. So after a crash, the file's own
//! mark is compared with this note.
//!
//! The note is never synced, because losing it only skips the comparison. It names its run, since
//! the mark starts over with a new instance, and older releases leave the note behind.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use a3_types::Identity;

use super::{DATABASE_FILE, FILE_MARK_FILE};
use crate::database::connection;
use crate::tables::singletons;

#[derive(Default)]
pub(crate) struct FileMarkNote {
    /// `None` if the note could not be created, for example on a full disk.
    file: Option<File>,
    run: String,
}

impl FileMarkNote {
    pub(super) fn create(dir: &Path, identity: &Identity) -> Self {
        let file = File::create(dir.join(FILE_MARK_FILE)).inspect_err(
            |error| tracing::debug!(%error, "cannot create the note of the file's mark"),
        );
        Self { file: file.ok(), run: name_of_run(identity) }
    }

    /// Records a mark that is durably in the database file.
    pub(crate) fn record(&self, mark: u64) {
        let Some(file) = &self.file else { return };

        // With a fixed width, each note replaces all of the previous one.
        let text = format!("{}{mark:020}\n", self.run);
        if let Err(error) = file.write_all_at(text.as_bytes(), 0) {
            tracing::debug!(%error, "cannot note the file's mark");
        }
    }
}

/// Whether the database file is older than it was during the run that `identity` describes.
pub(super) fn has_gone_back(dir: &Path, identity: &Identity) -> bool {
    let Some(noted) = read_note(dir, identity) else { return false };

    // An unreadable mark proves nothing, because a crash during a checkpoint leaves a file that only
    // its log completes.
    read_mark_without_log(dir).is_some_and(|found| found < noted)
}

fn read_note(dir: &Path, identity: &Identity) -> Option<u64> {
    let text = fs::read_to_string(dir.join(FILE_MARK_FILE)).ok()?;
    text.strip_prefix(&name_of_run(identity))?.strip_suffix('\n')?.parse().ok()
}

fn read_mark_without_log(dir: &Path) -> Option<u64> {
    let conn = connection::open_untouched(&dir.join(DATABASE_FILE), false).ok()?;
    singletons::find_disk_mark(&conn).ok()?
}

fn name_of_run(identity: &Identity) -> String {
    format!("{} {} ", identity.instance, identity.generation)
}
