//! Reads a database that is not in use, because its node is stopped or it was set aside.
//!
//! Such a database may hold the last copy of some keys, and may be damaged. No file is therefore
//! changed or created, and reading continues past any damage.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use a3_types::{Key, Record, Slot};
use rusqlite::{Connection, Params, Row};

use super::in_place::JOURNAL_MODE_HEADER_RANGE;
use crate::database::connection;
use crate::startup::data_dir::{DATABASE_FILE, LOCK_FILE};
use crate::startup::page_check;
use crate::tables::row::{self, LoadedRow, RECORD_COLUMN_COUNT};

/// The journal mode in the header of a node's database. Backups never use this mode.
const WAL_MODE: [u8; 2] = [2, 2];

type Visitor<'a> = &'a mut dyn FnMut(&Key, &Record) -> io::Result<()>;

/// Whether the file is a node's database, as opposed to a backup.
pub(super) fn is_database(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let mut mode = [0; 2];
    file.read_exact_at(&mut mode, JOURNAL_MODE_HEADER_RANGE.start as u64).is_ok()
        && mode == WAL_MODE
}

pub(super) struct StoppedDatabase {
    conn: Connection,
    /// The first damage that was found.
    pub(super) damage: Option<String>,
    /// Keeps the node from starting while its database is being read.
    _lock: Option<File>,
}

impl StoppedDatabase {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let path = path.canonicalize()?;

        // Only the node's current database needs the lock. One that was moved aside has a different
        // file name, and the node never opens it.
        let lock = if path.ends_with(DATABASE_FILE) {
            File::open(path.with_file_name(LOCK_FILE)).ok()
        } else {
            None
        };
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(io::Error::other(
                "the node that owns it is running; stop the node, or omit --backup",
            ));
        }

        let mut log = path.clone().into_os_string();
        log.push("-wal");
        let conn = connection::open_untouched(&path, Path::new(&log).try_exists()?)
            .map_err(io::Error::other)?;
        let damage =
            page_check::check_integrity(&conn).unwrap_or_else(|error| Some(error.to_string()));
        Ok(Self { conn, damage, _lock: lock })
    }

    /// Visits every intact record. If a damaged page interrupts a slot, the slot is also read in
    /// reverse order to reach the records beyond that page.
    pub(super) fn for_each_record(&mut self, visit: Visitor<'_>) -> io::Result<()> {
        let [ascending, descending] = row::SCAN_SLOT_ASC_AND_DESC;
        for slot in Slot::all() {
            if !self.for_each_row(ascending, [slot.0], visit)? {
                self.for_each_row(descending, [slot.0], visit)?;
            }
        }
        Ok(())
    }

    pub(super) fn for_each_hint(&mut self, visit: Visitor<'_>) -> io::Result<()> {
        self.for_each_row(row::SELECT_ALL_HINTS, [], visit).map(drop)
    }

    /// Visits the intact rows of a query, and returns whether it ran to completion. Damage is
    /// recorded in `self.damage`, so any error comes from the visitor.
    fn for_each_row(
        &mut self,
        sql: &str,
        params: impl Params,
        visit: Visitor<'_>,
    ) -> io::Result<bool> {
        let result = self.conn.prepare_cached(sql).and_then(|mut select| {
            let mut rows = select.query(params)?;
            while let Some(row) = rows.next()? {
                let Some((key, record)) = read_verified(row) else {
                    self.damage.get_or_insert_with(|| "a row failed its checksum".into());
                    continue;
                };
                if let Err(error) = visit(&key, &record) {
                    return Ok(Err(error));
                }
            }
            Ok(Ok(true))
        });

        result.unwrap_or_else(|error| {
            self.damage.get_or_insert_with(|| error.to_string());
            Ok(false)
        })
    }
}

fn read_verified(row: &Row<'_>) -> Option<(Key, Record)> {
    let key = Key::new(row::bytes_of(row.get_ref(RECORD_COLUMN_COUNT).ok()?)?.to_vec()).ok()?;
    let record = LoadedRow::from_row(row, &key).ok()?.intact_row?.record;
    Some((key, record))
}
