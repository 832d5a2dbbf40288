//! Opens database connections, with the settings for each role.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::files::is_non_empty;
use super::migrations::MigrationError;
use super::schema::SCHEMA_VERSION;

/// Which failures an acknowledged write survives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMode {
    /// The write is on disk, so it survives a power failure.
    #[default]
    Full,
    /// The write has reached the operating system, so it survives a process crash but not a power
    /// failure. Registers, the topology, the proposal and the clock are still synced, because other
    /// nodes rely on them.
    Normal,
}

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Applies all writes. Opening this connection also creates the file.
    Writer(SyncMode),
    /// Serves reads, through a memory-mapped file.
    Reader,
    /// Reads without a memory map, so that a full scan does not inflate the process's memory usage
    /// and an unreadable page is an ordinary error.
    UnmappedReader,
    Checkpointer,
}

/// The size of a database page, in bytes. See docs/internals/09-storage.md.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// The page cache of a connection, in KiB. The operating system caches the rest.
const CACHE_KIB: i64 = 2048;
/// The size of the writer's page cache, in KiB. The writer often rereads pages that it has just
/// changed. Those pages are in the write-ahead log, which is not memory-mapped, so every cache miss
/// costs a system call.
const WRITER_CACHE_KIB: i64 = 8192;
/// How much of the file the writer, the readers and the pool map into memory.
pub(crate) const MMAP_BYTES: u32 = 1 << 30;
/// How long a connection waits for a lock held by another process, such as the `sqlite3` shell.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a checkpoint waits for readers. It is short, because writes are blocked in the
/// meantime.
const CHECKPOINT_BUSY_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) fn open(path: &Path, role: Role) -> rusqlite::Result<Connection> {
    let access = match role {
        Role::Writer(_) => OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE,
        Role::Checkpointer => OpenFlags::SQLITE_OPEN_READ_WRITE,
        Role::Reader | Role::UnmappedReader => OpenFlags::SQLITE_OPEN_READ_ONLY,
    };
    let conn = Connection::open_with_flags(path, access | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;

    // If the database fails its startup checks, the log that a crash left behind must survive,
    // because someone may yet put the right database back.
    if matches!(role, Role::Writer(_))
        && is_non_empty(&path.with_extension("db-wal")).unwrap_or(true)
    {
        keep_log_on_close(&conn);
    }

    conn.busy_timeout(if role == Role::Checkpointer {
        CHECKPOINT_BUSY_TIMEOUT
    } else {
        BUSY_TIMEOUT
    })?;
    conn.set_prepared_statement_cache_capacity(64);
    let cache_kib = if let Role::Writer(_) = role { WRITER_CACHE_KIB } else { CACHE_KIB };
    // SQLite interprets a negative size as KiB instead of pages.
    conn.pragma_update(None, "cache_size", -cache_kib)?;
    conn.pragma_update(None, "trusted_schema", false)?;
    // A user's table that references one of ours must not block our writes.
    conn.pragma_update(None, "foreign_keys", false)?;
    // Without the query planner stability guarantee, the planner looks at bound values, and so
    // recompiles a statement with `LIMIT ?` whenever the limit changes.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;

    match role {
        Role::Writer(durability) => {
            // This must come first, because it has no effect once the database exists.
            conn.pragma_update(None, "page_size", PAGE_BYTES as i64)?;
            conn.pragma_update(None, "temp_store", "MEMORY")?;
            conn.pragma_update(None, "journal_mode", "WAL")?;
            // Checkpoints are left to the checkpointer thread.
            conn.pragma_update(None, "wal_autocheckpoint", 0)?;
            set_synchronous(&conn, durability)?;
        }
        Role::Checkpointer => {
            conn.pragma_update(None, "wal_autocheckpoint", 0)?;
            set_synchronous(&conn, SyncMode::Full)?;
        }
        Role::Reader => enable_mmap(&conn)?,
        Role::UnmappedReader => {}
    }
    Ok(conn)
}

/// Opens the database without creating or changing any file.
///
/// Normally, even a read-only connection creates the `-wal` and `-shm` files. The `immutable`
/// option prevents that, but it would ignore an existing write-ahead log. To read the log, we use
/// exclusive locking mode instead, which needs no `-shm` file. On a read-only connection, that mode
/// only works with file locking disabled (`unix-none`).
pub(crate) fn open_untouched(path: &Path, reads_log: bool) -> Result<Connection, MigrationError> {
    let escaped: Vec<_> = path.as_os_str().as_bytes().iter().map(|b| format!("%{b:02x}")).collect();
    let mode = if reads_log { "vfs=unix-none" } else { "immutable=1" };
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let conn = Connection::open_with_flags(format!("file:{}?{mode}", escaped.concat()), flags)?;

    keep_log_on_close(&conn);
    conn.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
    conn.pragma_update(None, "trusted_schema", false)?;
    // This lets SQLite read even a truncated file.
    conn.pragma_update(None, "writable_schema", true)?;

    match conn.pragma_query_value(None, "user_version", |row| row.get(0))? {
        found if found > SCHEMA_VERSION => Err(MigrationError::NewerSchema { found }),
        _ => Ok(conn),
    }
}

/// Makes the connection read through a memory map. A page that the disk cannot read then kills the
/// process with SIGBUS, so the writer enables this only after the startup checks.
pub(crate) fn enable_mmap(conn: &Connection) -> rusqlite::Result<()> {
    conn.pragma_update(None, "mmap_size", MMAP_BYTES)
}

/// Makes the connection leave the log untouched when it closes. After a failed sync, the operating
/// system may have discarded the unwritten pages, so the log must not be copied into the database.
pub(crate) fn keep_log_on_close(conn: &Connection) {
    // This can only fail if the connection is too broken to be closed anyway.
    let _ = conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
}

pub(crate) fn set_synchronous(conn: &Connection, durability: SyncMode) -> rusqlite::Result<()> {
    let level = match durability {
        SyncMode::Full => "FULL",
        SyncMode::Normal => "NORMAL",
    };
    conn.pragma_update(None, "synchronous", level)?;

    if cfg!(target_vendor = "apple") {
        // On Apple systems, a plain sync leaves the data in the drive's cache.
        conn.pragma_update(None, "fullfsync", durability == SyncMode::Full)?;
    }
    Ok(())
}
