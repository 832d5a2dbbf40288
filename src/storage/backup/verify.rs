//! Verifies that every row of a backup is intact and stored where it belongs.

use a3_types::{BackupRows, Key, Record, Slot, TokenSeed};
use rusqlite::Connection;

use crate::tables::register;
use crate::tables::row::{self, LoadedRow, RECORD_COLUMN_COUNT};

/// Why a copy is not a valid backup.
#[derive(Debug)]
pub(super) enum InvalidBackup {
    /// A human-readable description of the damage.
    Damaged(String),
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for InvalidBackup {
    fn from(error: rusqlite::Error) -> Self {
        InvalidBackup::Sqlite(error)
    }
}

/// Verifies and visits all records, ordered by slot and key. Returns how many there are.
pub(super) fn for_each_record<E: From<InvalidBackup>>(
    conn: &Connection,
    seed: TokenSeed,
    mut visit: impl FnMut(&Key, Record) -> Result<(), E>,
) -> Result<u64, E> {
    let mut last: Option<(Slot, Key)> = None;
    let mut count = 0;
    let mut select = conn.prepare(row::SELECT_ALL_RECORDS).map_err(InvalidBackup::from)?;
    let mut rows = select.query([]).map_err(InvalidBackup::from)?;

    while let Some(row) = rows.next().map_err(InvalidBackup::from)? {
        let raw_key =
            row.get_ref(RECORD_COLUMN_COUNT).ok().and_then(row::bytes_of).unwrap_or_default();
        let damaged = |reason: &str| {
            InvalidBackup::Damaged(format!(
                "invalid record for {}: {reason}",
                raw_key.escape_ascii()
            ))
        };

        let stored_slot: i64 = row.get(RECORD_COLUMN_COUNT + 1).map_err(InvalidBackup::from)?;
        let key = Key::new(raw_key.to_vec()).map_err(|_| damaged("the key is invalid"))?;
        let slot = key.token(seed).slot();
        if i64::from(slot.0) != stored_slot {
            return Err(damaged("it is stored in the wrong slot").into());
        }

        let loaded = LoadedRow::from_row(row, &key).map_err(InvalidBackup::from)?;
        let intact = loaded.intact_row.ok_or_else(|| damaged("checksum mismatch"))?;
        let position = (slot, key);
        if last.as_ref().is_some_and(|last| *last >= position) {
            return Err(damaged("it is out of order").into());
        }

        visit(&position.1, intact.record)?;
        last = Some(position);
        count += 1;
    }
    Ok(count)
}

/// Verifies and counts a backup's records, hints and registers. Its schema must be up to date.
pub(super) fn verify_rows(conn: &Connection, seed: TokenSeed) -> Result<BackupRows, InvalidBackup> {
    let records = for_each_record::<InvalidBackup>(conn, seed, |_, _| Ok(()))?;
    let hints = for_each_hint::<InvalidBackup>(conn, seed, |_, _| Ok(()))?;
    Ok(BackupRows { records, registers: verify_registers(conn, seed)?, hints })
}

fn verify_registers(conn: &Connection, seed: TokenSeed) -> Result<u64, InvalidBackup> {
    let mut count = 0;
    let mut select = conn.prepare("SELECT slot, key FROM registers")?;
    let mut rows = select.query([])?;

    while let Some(row) = rows.next()? {
        let raw_key = row.get_ref(1).ok().and_then(row::bytes_of).unwrap_or_default();
        let damaged = |reason: &str| {
            InvalidBackup::Damaged(format!(
                "invalid register for {}: {reason}",
                raw_key.escape_ascii()
            ))
        };

        let key = Key::new(raw_key.to_vec()).map_err(|_| damaged("the key is invalid"))?;
        let slot = key.token(seed).slot();
        if row.get::<_, i64>(0)? != i64::from(slot.0) {
            return Err(damaged("it is stored in the wrong slot"));
        }

        register::read(conn, slot, &key)
            .map_err(|error| damaged(&error.to_string()))?
            .ok_or_else(|| damaged("it has neither a promise nor an accepted write"))?;
        count += 1;
    }
    Ok(count)
}

/// Verifies and visits all hints, and returns how many there are. A key may have several hints, for
/// different replicas.
pub(super) fn for_each_hint<E: From<InvalidBackup>>(
    conn: &Connection,
    seed: TokenSeed,
    mut visit: impl FnMut(&Key, Record) -> Result<(), E>,
) -> Result<u64, E> {
    let mut count = 0;
    let mut select = conn.prepare(row::SELECT_ALL_HINTS).map_err(InvalidBackup::from)?;
    let mut rows = select.query([]).map_err(InvalidBackup::from)?;

    while let Some(row) = rows.next().map_err(InvalidBackup::from)? {
        let raw_key =
            row.get_ref(RECORD_COLUMN_COUNT).ok().and_then(row::bytes_of).unwrap_or_default();
        let damaged = |reason: &str| {
            InvalidBackup::Damaged(format!("invalid hint for {}: {reason}", raw_key.escape_ascii()))
        };

        let slot: i64 = row.get(RECORD_COLUMN_COUNT + 1).map_err(InvalidBackup::from)?;
        let key = Key::new(raw_key.to_vec()).map_err(|_| damaged("the key is invalid"))?;
        let loaded = LoadedRow::from_row(row, &key).map_err(InvalidBackup::from)?;
        let intact = loaded.intact_row.ok_or_else(|| damaged("checksum mismatch"))?;
        if i64::from(key.token(seed).slot().0) != slot {
            return Err(damaged("it is stored in the wrong slot").into());
        }

        visit(&key, intact.record)?;
        count += 1;
    }
    Ok(count)
}
