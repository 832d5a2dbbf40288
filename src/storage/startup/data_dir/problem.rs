//! Finds the problems that are evident from a directory's files, without changing any of them.

use std::fs::File;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{
    ACCEPT_LOSS_FILE, DATABASE_FILE, IdentityFile, LastRun, WAL_FILE, WAL_LINK_FILE, file_mark,
    log_link,
};
use crate::OpenError;
use crate::database::files::{is_non_empty, sync_directory};

/// Releases with at least this schema version always write [`LastRun::had_wal_content`].
pub(super) const FIRST_SCHEMA_WITH_WAL_FLAG: u32 = 7;

/// Why an instance cannot continue with its database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DatabaseProblem {
    #[error("the database file is missing or empty")]
    Missing,
    #[error("its write-ahead log is missing after an unclean shutdown, or was overwritten")]
    LogLost,
    /// Older files were copied over the directory of a crashed node, as `git checkout` does.
    #[error("its write-ahead log does not belong to the other files, which may be older copies")]
    LogOfOtherRun,
    #[error("{0}")]
    FoundWhileServing(String),
    #[error("{0}")]
    FoundAtStartup(String),
}

impl DatabaseProblem {
    /// Whether the database may still be usable, if an operator gives up the writes that it lacks.
    pub fn can_accept_loss(&self) -> bool {
        matches!(self, Self::LogLost | Self::LogOfOtherRun | Self::FoundWhileServing(_))
    }

    /// Describes the problem, and how to accept the loss if that is possible.
    pub(crate) fn explain(&self) -> String {
        if !self.can_accept_loss() {
            return self.to_string();
        }
        format!("{self}; as a last resort, a3 recover --accept-loss DATA_DIR uses it anyway")
    }
}

/// Returns the problem that the next start would find before it opens the database. This is safe to
/// call while a node is waiting in the directory.
///
/// # Errors
/// Fails if `dir` is not a node's data directory, or cannot be read.
pub fn find_problem(dir: &Path) -> Result<Option<DatabaseProblem>, OpenError> {
    let path = dir.to_owned();
    let Some(file) = IdentityFile::read(dir)? else {
        let reason = "it has no identity file; name the directory that contains a3.db".to_owned();
        return Err(OpenError::Identity { path, reason });
    };
    find(dir, &file).map_err(|source| OpenError::Io { path, source })
}

/// Whether the link still holds the last run's log, so that copying it back loses nothing. After a
/// run of an older release, the link is stale.
pub fn can_restore_log(dir: &Path) -> bool {
    let Ok(Some(file)) = IdentityFile::read(dir) else { return false };
    file.last_run.has_log_link && log_link::read_header(&dir.join(WAL_LINK_FILE)).is_some()
}

/// Allows the node to start once with a database that may lack acknowledged writes.
///
/// # Errors
/// Fails if the directory cannot be written.
pub fn accept_loss(dir: &Path) -> io::Result<()> {
    File::create(dir.join(ACCEPT_LOSS_FILE))?;
    sync_directory(dir)
}

/// Compares the files in `dir` with what its identity file says about the last run.
pub(super) fn find(dir: &Path, file: &IdentityFile) -> io::Result<Option<DatabaseProblem>> {
    if file.identity.generation == 0 {
        return Ok(None);
    }
    if !is_non_empty(&dir.join(DATABASE_FILE))? {
        return Ok(Some(DatabaseProblem::Missing));
    }
    if let Some(damage) = &file.last_run.damage {
        return Ok(Some(DatabaseProblem::FoundWhileServing(damage.clone())));
    }

    if !file.last_run.running {
        return Ok(has_log_of_crashed_run(dir).then_some(DatabaseProblem::LogOfOtherRun));
    }
    if is_log_lost(dir, &file.last_run)? {
        return Ok(Some(DatabaseProblem::LogLost));
    }
    Ok(file_mark::has_gone_back(dir, &file.identity).then_some(DatabaseProblem::LogOfOtherRun))
}

/// Whether the log of a crashed run is gone, and may have held commits that the database lacks.
fn is_log_lost(dir: &Path, last_run: &LastRun) -> io::Result<bool> {
    let log = dir.join(WAL_FILE);
    if last_run.has_log_link
        && let Some(linked_header) = log_link::read_header(&dir.join(WAL_LINK_FILE))
    {
        // Compare the headers, because another program may have started a new log.
        let is_in_place = log_link::read_header(&log) == Some(linked_header);
        return Ok(!is_in_place && !is_linked_log_merged(dir));
    }

    Ok(match last_run.had_wal_content {
        Some(true) => log_link::try_read_header(&log)?.is_none(),
        // An older release removed the `logged` field when it tried to open this database and
        // rejected the schema. SQLite checkpointed the log before deleting it, so no data was lost.
        None if last_run.schema_version >= Some(FIRST_SCHEMA_WITH_WAL_FLAG) => false,
        Some(false) | None => !log.try_exists()?,
    })
}

/// Whether a node crashed while it was using the log. A clean shutdown removes the link, so such a
/// log cannot belong to files that were closed cleanly. SQLite would apply it nonetheless.
fn has_log_of_crashed_run(dir: &Path) -> bool {
    let header = log_link::read_header(&dir.join(WAL_FILE));
    header.is_some()
        && header == log_link::read_header(&dir.join(WAL_LINK_FILE))
        && !is_linked_log_merged(dir)
}

fn is_linked_log_merged(dir: &Path) -> bool {
    let result = log_link::is_merged(&dir.join(WAL_LINK_FILE), &dir.join(DATABASE_FILE));
    let is_merged = result.unwrap_or(false);
    if is_merged {
        tracing::info!("the database already contains every commit of the last write-ahead log");
    }
    is_merged
}
