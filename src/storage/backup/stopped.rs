//! Reads a database that no node uses: that of a stopped node, or one that was set aside.
//!
//! It may have the last copies of keys, and it may be damaged. So no file is changed or created,
//! and the reading continues after damage.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use a3_types::{Key, Record, Slot};
use rusqlite::{Connection, OpenFlags, Params, Row};

use super::in_place::JOURNAL_MODE;
use crate::database::connection;
use crate::database::migrations::{KNOWN, MigrationError};
use crate::startup::data_dir::{DATABASE, LOCK};
use crate::startup::page_check;
use crate::tables::row::{self, AFTER_RECORD, LoadedRow};

/// The journal mode in the header of a node's database. No backup has it.
const WITH_LOG: [u8; 2] = [2, 2];

type Visitor<'a> = &'a mut dyn FnMut(&Key, &Record) -> io::Result<()>;

/// Whether the file is the database of a node, and not a backup.
pub(super) fn is_database(path: &Path) -> bool {
    let mut mode = [0; 2];
    File::open(path)
        .and_then(|file| file.read_exact_at(&mut mode, JOURNAL_MODE.start as u64))
        .is_ok()
        && mode == WITH_LOG
}

pub(super) struct StoppedDatabase {
    conn: Connection,
    /// The first damage that was found.
    pub(super) damage: Option<String>,
    /// Keeps the node from starting meanwhile.
    _lock: Option<File>,
}

impl StoppedDatabase {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let path = path.canonicalize()?;
        let lock = File::open(path.with_file_name(LOCK)).ok().filter(|_| path.ends_with(DATABASE));
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(io::Error::other("its node is running; stop it, or leave out --backup"));
        }
        let mut log = path.clone().into_os_string();
        log.push("-wal");
        let conn = connect(&path, Path::new(&log).try_exists()?).map_err(io::Error::other)?;
        let damage = page_check::walk_pages(&conn).unwrap_or_else(|error| Some(error.to_string()));
        Ok(Self { conn, damage, _lock: lock })
    }

    /// Visits the intact records. A slot with a damaged page is read from both ends.
    pub(super) fn each_record(&mut self, visit: Visitor<'_>) -> io::Result<()> {
        let [forwards, backwards] = row::SLOT_FROM_BOTH_ENDS;
        for slot in Slot::all() {
            if !self.each_row(forwards, [slot.0], visit)? {
                self.each_row(backwards, [slot.0], visit)?;
            }
        }
        Ok(())
    }

    pub(super) fn each_hint(&mut self, visit: Visitor<'_>) -> io::Result<()> {
        self.each_row(row::ALL_HINTS, [], visit).map(drop)
    }

    /// Returns whether the query has reached its end. Only the visitor causes an error.
    fn each_row(&mut self, sql: &str, params: impl Params, visit: Visitor<'_>) -> io::Result<bool> {
        let read = self.conn.prepare_cached(sql).and_then(|mut select| {
            let mut rows = select.query(params)?;
            while let Some(row) = rows.next()? {
                let Some((key, record)) = intact(row) else {
                    self.damage.get_or_insert_with(|| "a row has a wrong checksum".into());
                    continue;
                };
                if let Err(error) = visit(&key, &record) {
                    return Ok(Err(error));
                }
            }
            Ok(Ok(true))
        });
        read.unwrap_or_else(|error| {
            self.damage.get_or_insert_with(|| error.to_string());
            Ok(false)
        })
    }
}

fn intact(row: &Row<'_>) -> Option<(Key, Record)> {
    let key = Key::new(row::bytes_of(row.get_ref(AFTER_RECORD).ok()?)?.to_vec()).ok()?;
    let record = LoadedRow::of(row, &key).ok()?.stored?.record;
    Some((key, record))
}

/// Even a read-only connection creates a log and its index. `immutable` creates neither, but
/// ignores an existing log. The exclusive mode keeps the index in memory, and works on a read-only
/// file only without locks.
fn connect(path: &Path, has_log: bool) -> Result<Connection, MigrationError> {
    let escaped: Vec<_> = path.as_os_str().as_bytes().iter().map(|b| format!("%{b:02x}")).collect();
    let mode = if has_log { "vfs=unix-none" } else { "immutable=1" };
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let conn = Connection::open_with_flags(format!("file:{}?{mode}", escaped.concat()), flags)?;
    connection::leave_log(&conn);
    conn.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
    conn.pragma_update(None, "trusted_schema", false)?;
    // With this, SQLite also reads a truncated file.
    conn.pragma_update(None, "writable_schema", true)?;
    match conn.pragma_query_value(None, "user_version", |row| row.get(0))? {
        found if found > KNOWN => Err(MigrationError::Newer { found }),
        _ => Ok(conn),
    }
}
