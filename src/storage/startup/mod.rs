//! Opens a data directory and produces a database that can be trusted. If the existing one is
//! unusable, it stays untouched until the other members agree to rebuild the node.
//!
//! | what is found | what happens | where |
//! |---|---|---|
//! | no identity, no database | a new instance starts | `data_dir/mod.rs` |
//! | a database without an identity | the start fails | `data_dir/mod.rs` |
//! | a log that `sqlite3` has merged | the instance continues | `data_dir/log_link.rs` |
//! | a lost database or log | the database is *unusable* | `data_dir/problem.rs` |
//! | an older database beside a log | the database is *unusable* | `data_dir/file_mark.rs` |
//! | a damaged page in the list of keys | the list is rebuilt | `key_list.rs` |
//! | another damaged page or schema | the database is *unusable* | `page_check.rs` |
//! | a lost log, and `accept-loss` | the instance continues | `data_dir/mod.rs` |
//! | unusable, no other members | the start fails | `data_dir/succession.rs` |
//! | unusable, with other members | a successor gets a scratch store | `data_dir/succession.rs` |
//! | a scratch store | it is admitted, and restarts | `node/topology/bootstrap/join.rs` |
//! | an admitted successor | the database is set aside | `data_dir/succession.rs` |
//! | a rebuilding instance | it fetches its slots | `node/topology/transfer/` |
//! | a rolled-back disk | it saves a renewal, and restarts | `node/repair/rollback/` |
//! | a renewal | it forgets its promises, and rebuilds | `renewal.rs` |

pub(crate) mod data_dir;
pub(crate) mod identity;
mod key_list;
pub(crate) mod page_check;
pub(crate) mod renewal;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use a3_ports::Entropy;
use a3_types::memory::MemoryPlan;
use a3_types::{Identity, NodeNum, PrefixRules, Renewal, TokenSeed, WarningCause};
use rusqlite::{Connection, ErrorCode};
use rustix::fs::{FlockOperation, fcntl_lock};

use super::database::connection::{self, Role, SyncMode};
use super::database::files::{is_out_of_space, is_quota_exhausted, sync_directory};
use super::database::open_error::OpenError;
use super::database::schema::SCHEMA_VERSION;
use super::engine::Engine;
use super::tables::singletons;
use data_dir::{DataDir, DatabaseProblem};

/// The buffer size for rewriting the log.
const REWRITE_BUFFER_BYTES: usize = 1024 * 1024;

#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory, which is created if it is missing. Only one process can use it at a
    /// time.
    pub data_dir: PathBuf,
    /// The node that must own the directory. A new directory is assigned to it.
    pub node: NodeNum,
    pub durability: SyncMode,
    /// The maximum total size of the hints' keys and contents. Further hints are rejected.
    pub hint_bytes_max: u64,
    /// The memory budget of the record cache.
    pub cache_bytes_max: u64,
    pub memory: MemoryPlan,
    /// The size limit of the write-ahead log, which may be exceeded by one batch. The log also
    /// outgrows it while a backup or an `sqlite3` shell holds a snapshot.
    pub wal_bytes_max: u64,
    /// For each key prefix, the disk usage at which its new values are rejected, as a percentage of
    /// the database's capacity.
    pub watermarks: PrefixRules<u8>,
}

/// The outcome of the startup checks.
pub(crate) struct CheckOutcome {
    /// Whether the database's pages were checked at startup or need no check. If this is `false`,
    /// they are checked in the background.
    pub(crate) pages_checked: bool,
    /// How to open read connections. Memory mapping is disabled if the file has an unreadable page.
    pub(crate) reader_role: Role,
    /// Whether the last run left a log, so that the database file may lack some commits.
    pub(crate) had_log: bool,
}

/// Opens the database, or a scratch one if it is unusable. Records on disk that the directory is in
/// use, so that the next startup can detect lost writes.
pub(crate) fn open(
    dir: &DataDir,
    options: &Options,
    now_ms: u64,
    entropy: &dyn Entropy,
) -> Result<(Identity, Engine, CheckOutcome), OpenError> {
    let identity = dir.start_next_generation(options.node, now_ms, entropy)?;
    let seed = identity.cluster.map(TokenSeed::for_cluster);

    // Recovering from a disk rollback deletes state that the engine has already loaded, so the
    // database is reopened in that case.
    let result = apply_rollback_recovery(dir, options, &identity)
        .and_then(|()| open_checked(dir, options, identity.has_peers(), seed));
    let (mut identity, (engine, checks)) = match result {
        Ok(checked) => (renewal::renewed_identity(identity, entropy), checked),
        Err(OpenError::Damaged { mut reason, .. }) if dir.problem().is_none() => {
            if dir.wal_path().exists() {
                reason.push_str("; if a3.db is an older copy, move a3.db-wal away");
            }
            let problem = DatabaseProblem::FoundAtStartup(reason);
            let identity = dir.start_new_instance(&identity, problem, now_ms, entropy)?;
            (identity, open_checked(dir, options, true, seed)?)
        }
        Err(error) => return Err(error),
    };

    if identity.unconfirmed_mark.is_none() {
        let mark = singletons::load_disk_mark(&engine.conn)
            .map_err(|e| OpenError::damaged(&dir.database_path(), &e))?;
        identity.unconfirmed_mark = Some(mark);
    }

    let io_error = |source| OpenError::Io { path: options.data_dir.clone(), source };
    if !dir.has_valid_log() {
        start_log(&engine.conn, &dir.database_path(), options.durability)
            .map_err(|e| OpenError::sqlite(&dir.database_path(), &e))?;
    }
    dir.record_open(&identity, SCHEMA_VERSION).map_err(io_error)?;

    if checks.reader_role == Role::Reader {
        connection::enable_mmap(&engine.conn)
            .map_err(|e| OpenError::sqlite(&dir.database_path(), &e))?;
    }
    Ok((identity, engine, checks))
}

/// Makes a durable no-op commit, so that the next startup can take an empty log for a lost one.
fn start_log(conn: &Connection, database: &Path, durability: SyncMode) -> rusqlite::Result<()> {
    connection::set_synchronous(conn, SyncMode::Full)?;
    match conn.pragma_update(None, "user_version", SCHEMA_VERSION) {
        // A node with a full disk must still start, because it can serve reads.
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DiskFull) => {}
        Err(error) if is_quota_exhausted(&error, database) => {}
        result => result?,
    }
    connection::set_synchronous(conn, durability)
}

/// Deletes the node's Paxos promises if the identity file records a disk rollback.
fn apply_rollback_recovery(
    dir: &DataDir,
    options: &Options,
    identity: &Identity,
) -> Result<(), OpenError> {
    match &identity.renewal {
        Some(Renewal::Forget { keeps_instance_above, only_copies }) => {
            dir.warn(WarningCause::DiskRolledBack);
            let seed = identity.cluster.map(TokenSeed::for_cluster);
            let (engine, _) = open_checked(dir, options, identity.has_peers(), seed)?;
            renewal::forget_promises(
                &dir.database_path(),
                &engine.conn,
                *keeps_instance_above,
                only_copies,
            )
        }
        Some(Renewal::Compare { .. }) | None => Ok(()),
    }
}

/// Opens and checks the database. If no other member has copies of the records, the page check is
/// skipped, because the readable rows have to be served either way.
///
/// # Errors
/// Returns [`OpenError::Damaged`] if the database is damaged, or another variant if it cannot be
/// opened.
fn open_checked(
    dir: &DataDir,
    options: &Options,
    replaceable: bool,
    seed: Option<TokenSeed>,
) -> Result<(Engine, CheckOutcome), OpenError> {
    let path = dir.database_path();
    let damaged = |reason: String| OpenError::Damaged { path: path.clone(), reason };
    let io_error = |source| OpenError::Io { path: path.clone(), source };
    let last_run = dir.last_run();
    let bytes = match std::fs::metadata(&path) {
        Ok(meta) => meta.len(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => 0,
        Err(e) => return Err(io_error(e)),
    };

    // Check the raw file before SQLite gets to see it.
    let reader = if bytes == 0
        || page_check::is_readable(&path, bytes, last_run.running).map_err(io_error)?
    {
        Role::Reader
    } else if replaceable {
        return Err(damaged("the disk cannot read a page of the file".into()));
    } else {
        tracing::error!(
            database = %path.display(),
            "the disk cannot read a page of the database, and no other member has its records. \
             Stop the node, and save the readable records with a3 export --backup"
        );
        Role::UnmappedReader
    };
    if bytes > 0
        && let Some(reason) = page_check::check_header(&path).map_err(io_error)?
    {
        return Err(damaged(reason.to_owned()));
    }

    rewrite_wal(&dir.wal_path(), &path).map_err(io_error)?;
    if let Err(error) = dir.renew_log_link() {
        tracing::info!(%error, "cannot renew the hard link to the write-ahead log");
    }

    let had_log = dir.has_valid_log();
    let Options { node, durability, hint_bytes_max, .. } = *options;
    let engine = match Engine::open_with_seed(&path, seed, node, durability, hint_bytes_max) {
        Err(OpenError::NewerSchema { found, .. })
            if last_run.schema_version.is_some_and(|written| written != found) =>
        {
            return Err(damaged(format!(
                "it has schema {found}, but was last opened with a different schema"
            )));
        }
        result => result?,
    };

    let is_small = bytes > 0 && page_check::is_checked_at_startup(bytes, last_run.running);
    if is_small && let Some(seed) = seed {
        key_list::check_pages(&engine.conn, seed, replaceable);
    }

    let check_pages = replaceable && is_small;
    match page_check::check_contents(&engine.conn, check_pages) {
        Ok(None) => {
            let are_checked = check_pages || !replaceable || bytes == 0;
            Ok((engine, CheckOutcome { pages_checked: are_checked, reader_role: reader, had_log }))
        }
        Ok(Some(reason)) => Err(damaged(reason)),
        Err(error) => Err(OpenError::sqlite(&path, &error)),
    }
}

/// Rewrites and syncs the write-ahead log, to make sure that all of it is really on disk. The log
/// is at most about 256 MiB.
///
/// After a failed sync, Linux marks the pages as clean even though they may exist only in the page
/// cache. SQLite would append after them, and a power failure would then cut the log off at the
/// first lost page. A process that is killed between a write and its sync also leaves unsynced
/// pages.
///
/// The file is replaced with a copy, because after a failed write, ext4 may keep reading the old
/// blocks as zeros no matter what is written to them. However, if another process has the database
/// open, the log is rewritten in place, since that process would keep using the old file.
fn rewrite_wal(path: &Path, database: &Path) -> io::Result<()> {
    let old = match File::options().read(true).write(true).open(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    if old.metadata()?.len() == 0 {
        return Ok(());
    }

    // In WAL mode, SQLite locks part of the database before it opens the log, and holds that lock
    // until it closes both. While we hold an exclusive lock, no other process can open the log.
    let database = File::options().read(true).write(true).open(database);
    let try_lock =
        |database: &File| fcntl_lock(database, FlockOperation::NonBlockingLockExclusive).is_ok();
    if !database.as_ref().is_ok_and(try_lock) {
        return copy_and_sync(&old, &old);
    }

    let new = path.with_extension("db-wal.new");
    match File::create(&new).and_then(|file| copy_and_sync(&old, &file)) {
        Ok(()) => {
            std::fs::rename(&new, path)?;
            path.parent().map_or(Ok(()), sync_directory)
        }
        Err(error) => {
            // Ignore errors, since the new file may never have been created.
            let _ = std::fs::remove_file(&new);
            if is_out_of_space(&error) { copy_and_sync(&old, &old) } else { Err(error) }
        }
    }
}

/// Copies with plain reads and writes, because an in-kernel copy may share blocks with the source.
fn copy_and_sync(from: &File, to: &File) -> io::Result<()> {
    let mut buffer = vec![0; REWRITE_BUFFER_BYTES];
    let mut offset = 0;

    loop {
        let read = from.read_at(&mut buffer, offset)?;
        if read == 0 {
            return to.sync_all();
        }
        to.write_all_at(&buffer[..read], offset)?;
        offset += read as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::os::unix::fs::MetadataExt as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn log_is_rewritten_to_new_blocks_with_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a3.db-wal");
        let database = dir.path().join("a3.db");
        std::fs::write(&database, "rows").unwrap();
        rewrite_wal(&log, &database).unwrap();
        assert!(!log.exists());

        let bytes: Vec<u8> = (0..REWRITE_BUFFER_BYTES + 5).map(|n| n as u8).collect();
        std::fs::write(&log, &bytes).unwrap();
        let inode_of = |path: &Path| std::fs::metadata(path).unwrap().ino();
        let before = File::open(&log).unwrap();

        rewrite_wal(&log, &database).unwrap();
        assert_eq!(std::fs::read(&log).unwrap(), bytes);
        assert_ne!(inode_of(&log), before.metadata().unwrap().ino(), "in new blocks");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "the database and its log");
    }

    const DATABASE_ENV_VAR: &str = "A3_TEST_HELD_DATABASE";

    /// Runs as a child of the next test, because a process never conflicts with its own locks.
    #[test]
    fn other_process_holds_a_database_open() {
        let Some(path) = std::env::var_os(DATABASE_ENV_VAR) else { return };
        let conn = Connection::open(path).unwrap();
        conn.execute_batch(
            "PRAGMA journal_mode = WAL; CREATE TABLE t (n); INSERT INTO t VALUES (1)",
        )
        .unwrap();

        println!("\nopen");
        io::stdin().read_to_end(&mut Vec::new()).unwrap();
    }

    #[test]
    fn log_keeps_its_file_while_another_process_has_it_open() {
        let dir = tempfile::tempdir().unwrap();
        let [database, log] = ["a3.db", "a3.db-wal"].map(|name| dir.path().join(name));
        let (_, module) = module_path!().split_once("::").unwrap();

        let mut other = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "--nocapture",
                &format!("{module}::other_process_holds_a_database_open"),
            ])
            .env(DATABASE_ENV_VAR, &database)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(other.stdout.take().unwrap()).lines();
        assert!(lines.map_while(Result::ok).any(|line| line == "open"));

        let file = || std::fs::metadata(&log).unwrap().ino();
        let before = (file(), std::fs::read(&log).unwrap());
        rewrite_wal(&log, &database).unwrap();
        assert_eq!((file(), std::fs::read(&log).unwrap()), before);

        other.kill().unwrap();
        other.wait().unwrap();
        rewrite_wal(&log, &database).unwrap();
        assert_ne!(file(), before.0);
    }
}
