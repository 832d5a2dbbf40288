//! Hands a directory with an unusable database over to a new instance, its *successor*.
//!
//! People tend to make the same mistake on every node, and then nobody is left to rebuild them. So
//! a node gives up nothing until the members have admitted its successor:
//!
//! 1. The successor's ID is added to the identity file, which still belongs to the old instance.
//! 2. The process runs as the successor in a scratch directory, only to ask for admission. If it is
//!    restarted now, it examines the files again, and the old instance resumes if they are intact.
//! 3. The admission is recorded in the identity file, and the process restarts.
//! 4. The database is set aside, and the successor's identity replaces the old one.
//!
//! The scratch database cannot store a topology, so the successor makes no promises there.

use std::fs;
use std::io;
use std::path::Path;

use a3_ports::{Entropy, metrics};
use a3_types::{Identity, InstanceId, WarningCause};
use serde::{Deserialize, Serialize};

use super::{
    ACCEPT_LOSS_FILE, DATABASE_FILE, DataDir, DatabaseProblem, IdentityFile, LastRun, SCRATCH_DIR,
    SHM_FILE, STORE_SET_ASIDE, WAL_FILE, WAL_LINK_FILE, new_identity,
};
use crate::OpenError;
use crate::database::files::sync_directory;

/// The instance that has asked to replace the owner of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Successor {
    instance: InstanceId,
    problem: DatabaseProblem,
    pub(super) is_admitted: bool,
}

/// Returns what was wrong with a directory's database at the last start, if its node is still
/// waiting for admission. This is safe to call while the node is running.
pub fn pending_problem(dir: &Path) -> Option<DatabaseProblem> {
    let successor = IdentityFile::read(dir).ok()??.last_run.successor?;
    (!successor.is_admitted).then_some(successor.problem)
}

impl DataDir {
    /// Returns the identity of a new instance, because `old` cannot continue with its database.
    ///
    /// # Errors
    /// Returns [`OpenError::DatabaseLost`] or [`OpenError::Damaged`] if the cluster has no other
    /// member, in which case nothing is changed.
    pub(in crate::startup) fn start_new_instance(
        &self,
        old: &Identity,
        problem: DatabaseProblem,
        now_ms: u64,
        entropy: &dyn Entropy,
    ) -> Result<Identity, OpenError> {
        let io_error = |source| OpenError::Io { path: self.path.clone(), source };
        // A consent that did not help must not cover a later loss.
        self.remove(ACCEPT_LOSS_FILE).map_err(io_error)?;
        if old.has_peers() {
            return self.start_in_scratch_dir(old, problem, entropy).map_err(io_error);
        }

        let Some(cluster) = old.cluster else {
            // A node that never joined a cluster has no records, and nobody to ask.
            let new = Identity { generation: 1, ..new_identity(old.node, entropy) };
            return self.set_aside(old, new, &problem, now_ms).map_err(io_error);
        };

        let path = self.database_path();
        Err(match problem {
            DatabaseProblem::Missing => OpenError::DatabaseLost { path, cluster },
            _ => OpenError::Damaged { path, reason: problem.explain() },
        })
    }

    fn start_in_scratch_dir(
        &self,
        old: &Identity,
        problem: DatabaseProblem,
        entropy: &dyn Entropy,
    ) -> io::Result<Identity> {
        tracing::error!(
            database = %self.database_path().display(), damage = %problem,
            "the database cannot be used; {} is asking the other members to rebuild it", old.node
        );

        // Reuse the ID from an earlier start, because the members may have admitted it already.
        let earlier = self.last_run().successor.map(|successor| successor.instance);
        let instance = earlier.unwrap_or_else(|| InstanceId(entropy.uuid()));
        self.last_run.lock().successor =
            Some(Successor { instance, problem: problem.clone(), is_admitted: false });
        self.save_identity(old)?;

        fs::create_dir(self.path.join(SCRATCH_DIR))?;
        self.problem.get_or_init(|| problem);
        *self.last_run.lock() = LastRun::default();
        Ok(old.successor(instance))
    }

    /// Durably allows the next start to set the database aside.
    pub(crate) fn record_admission(&self) -> io::Result<()> {
        let file = IdentityFile::read(&self.path).map_err(io::Error::other)?;
        let mut file = file.ok_or(io::ErrorKind::NotFound)?;

        if let Some(successor) = &mut file.last_run.successor {
            successor.is_admitted = true;
        }
        file.write(&self.path)
    }

    /// Gives the directory to an admitted successor, and returns its identity.
    pub(super) fn hand_over(
        &self,
        old: &Identity,
        successor: &Successor,
        now_ms: u64,
    ) -> io::Result<Identity> {
        metrics::counter(STORE_SET_ASIDE, &[]).increment(1);
        self.warn(WarningCause::DatabaseSetAside);
        self.set_aside(old, old.successor(successor.instance), &successor.problem, now_ms)
    }

    /// Moves the database aside, and then durably replaces the `old` identity.
    fn set_aside(
        &self,
        old: &Identity,
        new: Identity,
        problem: &DatabaseProblem,
        now_ms: u64,
    ) -> io::Result<Identity> {
        let new_name = format!("{DATABASE_FILE}.damaged-{now_ms}");
        self.rename(DATABASE_FILE, &new_name)?;
        self.keep_unused_log(problem, now_ms)?;
        self.rename(WAL_FILE, &format!("{new_name}-wal"))?;
        // This file is only the log's index, which SQLite can rebuild.
        self.rename(SHM_FILE, &format!("{new_name}-shm"))?;
        self.remove(WAL_LINK_FILE)?;
        self.remove(ACCEPT_LOSS_FILE)?;
        sync_directory(&self.path)?;

        tracing::error!(
            database = %self.database_path().display(), kept = %new_name, damage = %problem,
            was = %old.instance, instance = %new.instance,
            "the database cannot be used and was moved aside; {} continues as a new instance",
            old.node
        );

        *self.last_run.lock() = LastRun::default();
        self.save_identity(&new)?;
        Ok(new)
    }

    /// Keeps a log whose writes are being given up, under a name that SQLite ignores.
    pub(super) fn keep_unused_log(&self, problem: &DatabaseProblem, now_ms: u64) -> io::Result<()> {
        let log = match problem {
            DatabaseProblem::LogOfOtherRun => WAL_FILE,
            DatabaseProblem::LogLost => WAL_LINK_FILE,
            _ => return Ok(()),
        };
        self.rename(log, &format!("{WAL_FILE}.other-{now_ms}"))
    }

    pub(super) fn remove_scratch_dir(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.path.join(SCRATCH_DIR)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}
