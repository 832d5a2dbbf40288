//! Opens database connections, with the settings for each role.

use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::migrations::{self, MigrationError};

/// Which failures an acknowledged write survives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMode {
    /// The write is on disk: it survives a power cut.
    #[default]
    Full,
    /// The operating system has the write: it survives a crash of the process, but not a
    /// power cut. Registers, topology, proposal and clock are on disk all the same, since
    /// other nodes rely on them.
    Normal,
}

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Creates the file and migrates its schema.
    Writer(SyncMode),
    /// Serves reads, through a memory-mapped file.
    Reader,
    /// Reads without a map. A walk through all rows then does not count as memory of the process,
    /// and an unreadable page is an ordinary error.
    UnmappedReader,
    Checkpointer,
}

/// The size of a database page, in bytes. See docs/internals/09-storage.md.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// The page cache of a connection, in KiB. The operating system caches the rest.
const CACHE_KIB: i64 = 2048;
/// The writer's page cache, in KiB. The writer often reads pages that it changed a moment ago. They
/// are still in the log, which is not mapped, so without the cache each read is a system call.
const WRITER_CACHE_KIB: i64 = 8192;
/// How many bytes of the file the writer, the readers and the pool map.
pub(crate) const MMAP_BYTES: u32 = 1 << 30;
/// How long a connection waits for a lock of another program, such as a person's `sqlite3`.
const BUSY: Duration = Duration::from_secs(5);
/// How long a checkpoint waits for readers. Writes wait for the checkpoint meanwhile.
const CHECKPOINT_BUSY: Duration = Duration::from_millis(100);

pub(crate) fn open(path: &Path, role: Role) -> Result<Connection, MigrationError> {
    let access = match role {
        Role::Writer(_) => OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE,
        Role::Checkpointer => OpenFlags::SQLITE_OPEN_READ_WRITE,
        Role::Reader | Role::UnmappedReader => OpenFlags::SQLITE_OPEN_READ_ONLY,
    };
    let mut conn = Connection::open_with_flags(path, access | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    conn.busy_timeout(if role == Role::Checkpointer { CHECKPOINT_BUSY } else { BUSY })?;
    conn.set_prepared_statement_cache_capacity(48);
    conn.pragma_update(
        None,
        "cache_size",
        if let Role::Writer(_) = role { -WRITER_CACHE_KIB } else { -CACHE_KIB },
    )?;
    conn.pragma_update(None, "trusted_schema", false)?;
    // Without this guarantee, SQLite prepares a statement with `LIMIT ?` again for each new value,
    // since the query planner looks at bound values.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    match role {
        Role::Writer(durability) => {
            // Set first: it has no effect once the database has been created.
            conn.pragma_update(None, "page_size", PAGE_BYTES as i64)?;
            conn.pragma_update(None, "temp_store", "MEMORY")?;
            conn.pragma_update(None, "journal_mode", "WAL")?;
            // The checkpointer does this: see `checkpoint`.
            conn.pragma_update(None, "wal_autocheckpoint", 0)?;
            set_synchronous(&conn, SyncMode::Full)?;
            migrations::migrate(&mut conn)?;
            set_synchronous(&conn, durability)?;
        }
        Role::Checkpointer => {
            conn.pragma_update(None, "wal_autocheckpoint", 0)?;
            set_synchronous(&conn, SyncMode::Full)?;
        }
        Role::Reader => map(&conn)?,
        Role::UnmappedReader => {}
    }
    Ok(conn)
}

/// Makes the connection read through a memory map. A page that the disk cannot read then kills the
/// process with SIGBUS, so the writer gets its map only after the checks of the start.
pub(crate) fn map(conn: &Connection) -> rusqlite::Result<()> {
    conn.pragma_update(None, "mmap_size", MMAP_BYTES)
}

/// Makes the connection leave the log as it is when it closes. After a failed sync, the
/// operating system may have forgotten what it could not write. So this process must not copy
/// the log into the database.
pub(crate) fn leave_log(conn: &Connection) {
    // This fails only for a connection that cannot be closed, either.
    let _ = conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
}

pub(crate) fn set_synchronous(conn: &Connection, durability: SyncMode) -> rusqlite::Result<()> {
    let level = match durability {
        SyncMode::Full => "FULL",
        SyncMode::Normal => "NORMAL",
    };
    conn.pragma_update(None, "synchronous", level)?;
    if cfg!(target_vendor = "apple") {
        // Without this, a sync leaves data in the cache of the drive.
        conn.pragma_update(None, "fullfsync", durability == SyncMode::Full)?;
    }
    Ok(())
}
