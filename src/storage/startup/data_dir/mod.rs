//! The data directory, which belongs to one node forever and is used by one process at a time. It
//! contains user data, so only its owner has access (modes 0700 and 0600).
//!
//! ```text
//! lock                 locked while a process uses the directory; contains its process id
//! identity             the node's identity, and how its last process ended; outlives the database
//! a3.db                the database, with a3.db-wal and a3.db-shm while it is open
//! a3.db-wal.link       a hard link to the log, which shows whether a deleted log was merged first
//! file-mark            how far a3.db had come without its log, which exposes an older copy of it
//! spare                reserves 1 MiB, and is deleted if the disk is full at startup
//! backup.tmp           a backup in progress; the next start deletes one that a crash left
//! restoring            a backup is being restored: no node starts until that is done
//! successor.tmp/       a scratch directory, used while the database is unusable (`succession`)
//! accept-loss          an operator's consent to start once with a database that lacks writes
//! a3.db-wal.other-<ms> a log that was not applied to the database; never read, never deleted
//! a3.db.damaged-<ms>   a database that was set aside, with its -wal; never read, never deleted
//! a3.db.left[-<n>]     a database from before the node left its cluster; never read, never deleted
//! ca-ids               marks a secured node, and lists the CAs that it trusted when last ready
//! ```
//!
//! Invariants:
//! - The identity is replaced atomically, by renaming a synced file over the old one.
//! - A database without an identity is rejected: its records belong to an unknown instance.
//! - Without an operator's consent, an instance never starts if its database or log is lost or
//!   damaged. It would forget its promises and its clock reservation, and issue timestamps twice.
//!   Instead, a *new* instance transfers the slots before it serves them
//!   (docs/internals/recovery.md). Without other members, the start fails.
//! - Nothing is set aside until the members have admitted that new instance.
//! - A log is never used with another database: it is set aside before a new database is created.

mod archive;
mod crashes;
mod file_mark;
mod lock;
mod log_link;
mod permissions;
mod problem;
mod secured;
mod succession;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use a3_ports::{Entropy, metrics};
use a3_types::{Identity, InstanceId, NodeNum, WarningCause};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::database::files::{is_non_empty, sync_directory};
use crate::database::schema::SCHEMA_VERSION;
use crate::{OpenError, disk_space};
pub use archive::forget_cluster;
use crashes::RecentCrashes;
pub(crate) use file_mark::FileMarkNote;
use lock::DirectoryLock;
pub use problem::{DatabaseProblem, accept_loss, can_restore_log, find_problem};
pub(crate) use secured::CA_IDS_FILE;
pub use secured::{ca_ids_path, is_secured, set_secured};
use succession::Successor;
pub use succession::pending_problem;

metrics::table! {
    pub(crate) STORE_SET_ASIDE: Counter = "a3_store_set_aside_total",
        "Number of databases moved aside at startup because of lost or damaged data. When this \
         happens, the node starts as a new instance.";
}

pub(crate) const DATABASE_FILE: &str = "a3.db";
pub(crate) const LOCK_FILE: &str = "lock";
const IDENTITY_FILE: &str = "identity";
const WAL_FILE: &str = "a3.db-wal";
const WAL_LINK_FILE: &str = "a3.db-wal.link";
const FILE_MARK_FILE: &str = "file-mark";
const SHM_FILE: &str = "a3.db-shm";
const SCRATCH_DIR: &str = "successor.tmp";
const ACCEPT_LOSS_FILE: &str = "accept-loss";
/// Exists while a backup is being restored into the directory.
pub(crate) const RESTORE_MARKER_FILE: &str = "restoring";
/// The temporary copy for a backup in progress. If a crash leaves it behind, startup deletes it.
const BACKUP_FILE: &str = "backup.tmp";

/// How the last process to use the directory exited, and what state it left behind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastRun {
    /// Whether the database was opened and not closed cleanly. If so, it is incomplete without its
    /// log.
    #[serde(default)]
    pub(super) running: bool,
    /// Whether the write-ahead log had a valid header when the database was last opened. Only a
    /// clean shutdown empties the log, so finding no header after a crash means that data was lost.
    /// The first release does not write this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "logged")]
    pub(super) had_wal_content: Option<bool>,
    /// The newest schema version that the database may have. A higher one indicates damage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "schema")]
    pub(super) schema_version: Option<u32>,
    /// Any damage that was found while the node was serving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) damage: Option<String>,
    /// Whether [`WAL_LINK_FILE`], if it exists, is this run's log. An older release leaves a stale
    /// link behind, but it also drops this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_log_link: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    successor: Option<Successor>,
    /// Whether an operator has accepted a loss that the topology does not record yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_unrecorded_loss: bool,
    #[serde(default, skip_serializing_if = "RecentCrashes::is_empty")]
    crashes: RecentCrashes,
}

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    #[serde(flatten)]
    identity: Identity,
    #[serde(flatten)]
    last_run: LastRun,
}

impl IdentityFile {
    fn read(dir: &Path) -> Result<Option<Self>, OpenError> {
        let path = dir.join(IDENTITY_FILE);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map(Some)
                .map_err(|e| OpenError::Identity { path, reason: e.to_string() }),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(OpenError::Io { path, source }),
        }
    }

    /// Replaces the file atomically, so an error never leaves it partially written.
    fn write(&self, dir: &Path) -> io::Result<()> {
        let mut text = serde_json::to_vec_pretty(self)?;
        text.push(b'\n');

        let new = dir.join("identity.new");
        let mut file = File::create(&new)?;
        file.write_all(&text)?;
        file.sync_all()?;

        fs::rename(&new, dir.join(IDENTITY_FILE))?;
        sync_directory(dir)
    }
}

/// Reads a data directory's identity file, if there is one. This is safe to call while another
/// process is using the directory.
///
/// # Errors
/// Fails if the identity file exists but cannot be read or parsed.
pub fn read_identity(dir: &Path) -> Result<Option<Identity>, OpenError> {
    Ok(IdentityFile::read(dir)?.map(|file| file.identity))
}

/// A directory that this process has locked. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    last_run: Mutex<LastRun>,
    /// Set if the real database is unusable. The process then works in the scratch directory.
    problem: OnceLock<DatabaseProblem>,
    /// What this startup has found that the operator must know.
    warnings: Mutex<Vec<WarningCause>>,
    _lock: DirectoryLock,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // If this fails, the next start tries again.
        let _ = self.remove_scratch_dir();
    }
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it. From then on, all files that this
    /// process creates are private to its user.
    pub(crate) fn open(path: &Path) -> Result<Self, OpenError> {
        let io_error = |source| OpenError::Io { path: path.to_owned(), source };
        permissions::restrict_new_files();
        fs::create_dir_all(path).map_err(io_error)?;
        for parent in path.canonicalize().map_err(io_error)?.ancestors().skip(1) {
            // Sync the parents, or a power failure could lose a new directory with all its data.
            // Errors are ignored, since we cannot have created anything in a parent that we cannot
            // open.
            let _ = sync_directory(parent);
        }

        let mut lock = DirectoryLock::acquire(path)?;
        permissions::restrict_database_files(path);
        disk_space::release_spare_file(&path.join(DATABASE_FILE));
        lock.record_process_id();
        Ok(Self {
            path: path.to_owned(),
            last_run: Mutex::default(),
            problem: OnceLock::new(),
            warnings: Mutex::default(),
            _lock: lock,
        })
    }

    /// Returns why this process runs on a scratch database, if it does.
    pub(crate) fn problem(&self) -> Option<&DatabaseProblem> {
        self.problem.get()
    }

    pub(crate) fn warnings(&self) -> Vec<WarningCause> {
        self.warnings.lock().clone()
    }

    pub(super) fn warn(&self, cause: WarningCause) {
        self.warnings.lock().push(cause);
    }

    /// Returns the directory with the database and identity that this process uses.
    fn active_dir(&self) -> PathBuf {
        if self.problem().is_some() { self.path.join(SCRATCH_DIR) } else { self.path.clone() }
    }

    pub(crate) fn database_path(&self) -> PathBuf {
        self.active_dir().join(DATABASE_FILE)
    }

    pub(crate) fn wal_path(&self) -> PathBuf {
        self.active_dir().join(WAL_FILE)
    }

    pub(crate) fn new_file_mark_note(&self, identity: &Identity) -> FileMarkNote {
        FileMarkNote::create(&self.active_dir(), identity)
    }

    pub(super) fn has_valid_log(&self) -> bool {
        log_link::read_header(&self.wal_path()).is_some()
    }

    pub(crate) fn backup_path(&self) -> PathBuf {
        self.path.join(BACKUP_FILE)
    }

    /// Whether the directory is marked as secured. If the mark cannot be read, it is assumed.
    pub(crate) fn is_secured(&self) -> bool {
        is_secured(&self.path).unwrap_or(true)
    }

    pub(super) fn last_run(&self) -> LastRun {
        self.last_run.lock().clone()
    }

    /// Loads the node's identity and increments its generation, which increases with every start.
    ///
    /// An empty directory gets a new instance. If the database is unusable, this returns a successor
    /// that works in the scratch directory. The start after its admission sets the old files aside,
    /// with `now_ms` as a suffix. The instance's ID is on disk when this returns, and only then may
    /// the database be created.
    pub(super) fn start_next_generation(
        &self,
        node: NodeNum,
        now_ms: u64,
        entropy: &dyn Entropy,
    ) -> Result<Identity, OpenError> {
        let path = self.identity_path();
        let io_error = |source| OpenError::Io { path: path.clone(), source };
        if self.path.join(RESTORE_MARKER_FILE).try_exists().map_err(io_error)? {
            let reason = "a restore into this directory did not finish; run a3 restore again, or \
                          move the directory aside";
            return Err(OpenError::Identity { path, reason: reason.to_owned() });
        }
        remove_temp_copy(&self.backup_path());
        self.remove_scratch_dir().map_err(io_error)?;

        let file = self.load_identity_file(node, entropy)?;
        if let Some(successor) = &file.last_run.successor
            && successor.is_admitted
        {
            return self.hand_over(&file.identity, successor, now_ms).map_err(io_error);
        }

        let problem = problem::find(&self.path, &file).map_err(io_error)?;
        let has_consent = self.path.join(ACCEPT_LOSS_FILE).try_exists().map_err(io_error)?;
        let IdentityFile { mut identity, mut last_run } = file;
        last_run.crashes.on_start(last_run.running, now_ms);
        if last_run.crashes.are_frequent() {
            self.warn(WarningCause::Crashes);
        }
        *self.last_run.lock() = last_run;

        if let Some(problem) = problem {
            if !has_consent || !problem.can_accept_loss() {
                return self.start_new_instance(&identity, problem, now_ms, entropy);
            }

            tracing::warn!(%problem, "starting with a database that may lack acknowledged writes");
            self.last_run.lock().has_unrecorded_loss = true;
            self.save_identity(&identity).map_err(io_error)?;
            self.keep_unused_log(&problem, now_ms).map_err(io_error)?;
        }

        // If the node is killed just after a migration, an older release must not take the new
        // schema for damage.
        if let Some(version) = &mut self.last_run.lock().schema_version {
            *version = SCHEMA_VERSION.max(*version);
        }

        identity.generation += 1;
        self.save_identity(&identity).map_err(io_error)?;
        Ok(identity)
    }

    /// Reads the identity file of `node`, or returns a new one if the directory is unused.
    fn load_identity_file(
        &self,
        node: NodeNum,
        entropy: &dyn Entropy,
    ) -> Result<IdentityFile, OpenError> {
        if let Some(file) = IdentityFile::read(&self.path)? {
            let found = file.identity.node;
            if found != node {
                return Err(OpenError::OtherNode { path: self.path.clone(), found, wanted: node });
            }
            return Ok(file);
        }

        let database = self.database_path();
        let io_error = |source| OpenError::Io { path: database.clone(), source };
        if is_non_empty(&database).map_err(io_error)? {
            let reason = format!(
                "the identity file is missing, but a database exists; put the file back, or move \
                 the whole directory aside to start over. To read its keys: a3 export --backup {}",
                database.display()
            );
            return Err(OpenError::Identity { path: self.identity_path(), reason });
        }
        Ok(IdentityFile { identity: new_identity(node, entropy), last_run: LastRun::default() })
    }

    /// Renames a file in the directory, if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        match fs::rename(self.path.join(from), self.path.join(to)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Deletes a file in the active directory, if it exists.
    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.active_dir().join(name)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Records in the identity file that the database is open with this schema version. From now
    /// on, the database is incomplete without its write-ahead log.
    pub(super) fn record_open(&self, identity: &Identity, schema: u32) -> io::Result<()> {
        self.remove(ACCEPT_LOSS_FILE)?;
        self.remove(WAL_LINK_FILE)?;

        let LastRun { has_unrecorded_loss, crashes, .. } = self.last_run();
        *self.last_run.lock() = LastRun {
            running: true,
            had_wal_content: Some(self.has_valid_log()),
            schema_version: Some(schema),
            has_log_link: true,
            has_unrecorded_loss,
            crashes,
            ..LastRun::default()
        };
        self.save_identity(identity)?;

        // Link last, so that a link never exists while the identity records a clean shutdown.
        self.create_log_link()
    }

    /// Records in the identity file that the database is closed. Unless it was fully
    /// `checkpointed`, the next startup still requires its write-ahead log.
    pub(crate) fn record_close(
        &self,
        identity: &Identity,
        checkpointed: bool,
        damage: Option<String>,
    ) -> io::Result<()> {
        let needs_log = damage.is_some() || !checkpointed;
        if !needs_log {
            self.remove(WAL_LINK_FILE)?;
        }

        {
            let mut last_run = self.last_run.lock();
            last_run.running = needs_log;
            last_run.damage = damage;
        }
        self.save_identity(identity)
    }

    pub(crate) fn has_unrecorded_loss(&self) -> bool {
        self.last_run.lock().has_unrecorded_loss
    }

    /// Takes effect on disk when the identity is next saved.
    pub(crate) fn mark_loss_recorded(&self) {
        self.last_run.lock().has_unrecorded_loss = false;
    }

    /// Replaces the identity file atomically.
    pub(crate) fn save_identity(&self, identity: &Identity) -> io::Result<()> {
        let file = IdentityFile { identity: identity.clone(), last_run: self.last_run() };
        file.write(&self.active_dir())
    }

    fn identity_path(&self) -> PathBuf {
        self.path.join(IDENTITY_FILE)
    }
}

fn new_identity(node: NodeNum, entropy: &dyn Entropy) -> Identity {
    Identity::fresh(node, InstanceId(entropy.uuid()))
}

/// Deletes a backup's temporary copy, and any journal that SQLite left next to it.
pub(crate) fn remove_temp_copy(copy: &Path) {
    let mut journal = copy.as_os_str().to_owned();
    journal.push("-journal");

    for path in [copy, Path::new(&journal)] {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "cannot delete a temporary backup file");
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
