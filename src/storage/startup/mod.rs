//! From a data directory to a database that can be trusted: the existing one, or an
//! empty one in its place.

pub(crate) mod data_dir;
pub(crate) mod identity;
pub(crate) mod page_check;
pub(crate) mod renewal;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use a3_ports::{Entropy, log};
use a3_types::memory::MemoryPlan;
use a3_types::{Identity, NodeNum, PrefixRules, Renewal};
use rustix::fs::{FlockOperation, fcntl_lock};

use super::database::connection::{self, Role, SyncMode};
use super::database::files::{is_out_of_space, sync_directory};
use super::database::migrations::KNOWN;
use super::database::open_error::OpenError;
use super::engine::Engine;
use super::tables::singletons;
use data_dir::DataDir;

/// The log is rewritten in parts of this many bytes.
const REWRITE_BYTES: usize = 1024 * 1024;

#[derive(Clone, Debug)]
pub struct Options {
    /// Created if it is missing. Only one process at a time can use it.
    pub data_dir: PathBuf,
    /// The node that the directory must belong to. A new directory becomes this node's.
    pub node: NodeNum,
    pub durability: SyncMode,
    /// Limit of all stored hints, in bytes of keys and contents. More are rejected.
    pub hint_bytes_max: u64,
    /// Limit of the cache of records, in bytes of memory.
    pub cache_bytes_max: u64,
    pub memory: MemoryPlan,
    /// Limit of the write-ahead log, in bytes. The log exceeds it by up to one batch. It also grows
    /// while a backup copies pages, or while a person's `sqlite3` holds a snapshot.
    pub wal_bytes_max: u64,
    /// The lower watermarks of prefixes, in percent of the size that the database can have.
    pub watermarks: PrefixRules<u8>,
}

/// The result of the checks at the start.
pub(crate) struct Pages {
    /// Whether the page check is complete, or not needed.
    pub(crate) are_checked: bool,
    /// The role of connections that serve reads.
    pub(crate) reader: Role,
}

/// Opens the database, and sets a damaged one aside. Notes on disk that the directory is in
/// use, so that the loss of any later write is noticed.
pub(crate) fn open(
    dir: &DataDir,
    options: &Options,
    now_ms: u64,
    entropy: &dyn Entropy,
) -> Result<(Identity, Engine, Pages), OpenError> {
    let identity = dir.start(options.node, now_ms, entropy)?;
    let opened = match &identity.renewal {
        Some(Renewal::Forget { keeps_instance_above, only_copies }) => {
            open_checked(dir, options, identity.has_peers()).and_then(|(engine, _)| {
                renewal::forget_promises(
                    &dir.database(),
                    &engine.conn,
                    *keeps_instance_above,
                    only_copies,
                )
            })
        }
        Some(Renewal::Compare { .. }) | None => Ok(()),
    };
    // Opened again: the first engine counted registers and hints before the renewal.
    let opened = opened.and_then(|()| open_checked(dir, options, identity.has_peers()));
    let (mut identity, (engine, pages)) = match opened {
        Ok(checked) => (renewal::renewed(identity, entropy), checked),
        Err(OpenError::Damaged { reason, .. }) => {
            let identity = dir.set_aside(identity, &reason, now_ms, entropy)?;
            (identity, open_checked(dir, options, true)?)
        }
        Err(error) => return Err(error),
    };
    if identity.unconfirmed_mark.is_none() {
        identity.unconfirmed_mark = Some(
            singletons::mark(&engine.conn).map_err(|e| OpenError::damaged(&dir.database(), &e))?,
        );
    }
    dir.opened(&identity, KNOWN)
        .map_err(|source| OpenError::Io { path: options.data_dir.clone(), source })?;
    if pages.reader == Role::Reader {
        connection::map(&engine.conn).map_err(|e| OpenError::sqlite(&dir.database(), &e))?;
    }
    Ok((identity, engine, pages))
}

/// Opens the database and checks it. If no other member has the records, the pages are not
/// checked: the readable rows are all there is.
///
/// # Errors
/// [`OpenError::Damaged`] if the database is damaged, and the other errors for other reasons.
fn open_checked(
    dir: &DataDir,
    options: &Options,
    replaceable: bool,
) -> Result<(Engine, Pages), OpenError> {
    let path = dir.database();
    let damaged = |reason: String| OpenError::Damaged { path: path.clone(), reason };
    let failed = |source| OpenError::Io { path: path.clone(), source };
    let marks = dir.marks();
    let bytes = match std::fs::metadata(&path) {
        Ok(meta) => meta.len(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => 0,
        Err(e) => return Err(failed(e)),
    };
    let reader =
        if bytes == 0 || page_check::is_readable(&path, bytes, marks.running).map_err(failed)? {
            Role::Reader
        } else if replaceable {
            return Err(damaged("the disk cannot read a page of it".into()));
        } else {
            log::error!(
                database = %path.display(),
                "the disk cannot read a page of the database, and no other member has its records. \
                 Stop the node, and save the readable ones with a3 export --backup"
            );
            Role::UnmappedReader
        };
    if bytes > 0
        && let Some(what) = page_check::header(&path).map_err(failed)?
    {
        return Err(damaged(what.to_owned()));
    }
    rewrite_log(&dir.wal(), &path).map_err(failed)?;
    let engine = match Engine::open(&path, options.node, options.durability, options.hint_bytes_max)
    {
        Err(OpenError::NewerSchema { found, .. })
            if marks.schema.is_some_and(|written| written != found) =>
        {
            return Err(damaged(format!(
                "it has schema {found}, but was written with another one"
            )));
        }
        opened => opened?,
    };
    let check_pages =
        replaceable && bytes > 0 && page_check::is_worth_walking(bytes, marks.running);
    match page_check::contents(&engine.conn, check_pages) {
        Ok(None) => {
            Ok((engine, Pages { are_checked: check_pages || !replaceable || bytes == 0, reader }))
        }
        Ok(Some(what)) => Err(damaged(what)),
        Err(error) => Err(OpenError::sqlite(&path, &error)),
    }
}

/// Rewrites the log and syncs it. After a failed sync, Linux marks the pages as clean: they are in
/// the page cache, but perhaps not on disk. SQLite would append after them, and a power cut would
/// then end the log at the first lost page. A process killed between a write and its sync leaves
/// such pages, too. A log has at most about 256 MiB.
///
/// The log gets new blocks: after a failed write, ext4 may read the old ones as zeros, whatever is
/// written there later. So a copy replaces the file. If another program has the database open, the
/// log is rewritten in place, since that program would go on with the old file.
fn rewrite_log(path: &Path, database: &Path) -> io::Result<()> {
    let old = match File::options().read(true).write(true).open(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    if old.metadata()?.len() == 0 {
        return Ok(());
    }
    // In WAL mode, SQLite locks a part of the database before it opens the log, and keeps that lock
    // until it closes both. So no process opens the log while this file is locked here.
    let database = File::options().read(true).write(true).open(database);
    let is_alone =
        |database: &File| fcntl_lock(database, FlockOperation::NonBlockingLockExclusive).is_ok();
    if !database.as_ref().is_ok_and(is_alone) {
        return copy_synced(&old, &old);
    }
    let new = path.with_extension("db-wal.new");
    match File::create(&new).and_then(|file| copy_synced(&old, &file)) {
        Ok(()) => {
            std::fs::rename(&new, path)?;
            path.parent().map_or(Ok(()), sync_directory)
        }
        Err(error) => {
            // The new file may not exist.
            let _ = std::fs::remove_file(&new);
            if is_out_of_space(&error) { copy_synced(&old, &old) } else { Err(error) }
        }
    }
}

/// Copies with reads and writes, since a copy by the kernel may share blocks.
fn copy_synced(from: &File, to: &File) -> io::Result<()> {
    let (mut part, mut at) = (vec![0; REWRITE_BYTES], 0);
    loop {
        let read = from.read_at(&mut part, at)?;
        if read == 0 {
            return to.sync_all();
        }
        to.write_all_at(&part[..read], at)?;
        at += read as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::os::unix::fs::MetadataExt as _;
    use std::process::{Command, Stdio};

    use rusqlite::Connection;

    use super::*;

    #[test]
    fn log_is_rewritten_to_new_blocks_with_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let (log, database) = (dir.path().join("a3.db-wal"), dir.path().join("a3.db"));
        std::fs::write(&database, "rows").unwrap();
        rewrite_log(&log, &database).unwrap();
        assert!(!log.exists());
        let bytes: Vec<u8> = (0..REWRITE_BYTES + 5).map(|n| n as u8).collect();
        std::fs::write(&log, &bytes).unwrap();
        let block_of = |path: &Path| std::fs::metadata(path).unwrap().ino();
        let before = File::open(&log).unwrap();
        rewrite_log(&log, &database).unwrap();
        assert_eq!(std::fs::read(&log).unwrap(), bytes);
        assert_ne!(block_of(&log), before.metadata().unwrap().ino(), "in new blocks");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "the database and its log");
    }

    const HELD: &str = "A3_TEST_HELD_DATABASE";

    /// The other process in the next test: a process does not conflict with its own locks.
    #[test]
    fn other_process_holds_a_database_open() {
        let Some(path) = std::env::var_os(HELD) else { return };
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
            .env(HELD, &database)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(other.stdout.take().unwrap()).lines();
        assert!(lines.map_while(Result::ok).any(|line| line == "open"));
        let file = || std::fs::metadata(&log).unwrap().ino();
        let before = (file(), std::fs::read(&log).unwrap());
        rewrite_log(&log, &database).unwrap();
        assert_eq!((file(), std::fs::read(&log).unwrap()), before);
        other.kill().unwrap();
        other.wait().unwrap();
        rewrite_log(&log, &database).unwrap();
        assert_ne!(file(), before.0);
    }
}
