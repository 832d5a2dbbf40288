//! Verifies a copy from end to end: every row is intact, and where it belongs.

use a3_types::{BackupRows, Key, Record, Slot, TokenSeed};
use rusqlite::Connection;

use crate::tables::register;
use crate::tables::row::{self, AFTER_RECORD, LoadedRow};

/// Why a copy is not a valid backup.
#[derive(Debug)]
pub(super) enum InvalidBackup {
    /// The damage, described for people.
    Damaged(String),
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for InvalidBackup {
    fn from(error: rusqlite::Error) -> Self {
        InvalidBackup::Sqlite(error)
    }
}

/// Verifies all records in the order of slots and keys, and calls `visit` with each.
/// Returns their number.
pub(super) fn each_record<E: From<InvalidBackup>>(
    conn: &Connection,
    seed: TokenSeed,
    mut visit: impl FnMut(&Key, Record) -> Result<(), E>,
) -> Result<u64, E> {
    let mut last: Option<(Slot, Key)> = None;
    let mut seen = 0;
    let mut select = conn.prepare(row::ALL_RECORDS).map_err(InvalidBackup::from)?;
    let mut rows = select.query([]).map_err(InvalidBackup::from)?;
    while let Some(row) = rows.next().map_err(InvalidBackup::from)? {
        let name = row.get_ref(AFTER_RECORD).ok().and_then(row::bytes_of).unwrap_or_default();
        let damaged = |what: &str| {
            InvalidBackup::Damaged(format!("the record of {}: {what}", name.escape_ascii()))
        };
        let slot: i64 = row.get(AFTER_RECORD + 1).map_err(InvalidBackup::from)?;
        let key = Key::new(name.to_vec()).map_err(|_| damaged("the key is invalid"))?;
        let slot = Some(key.token(seed).slot()).filter(|of_key| i64::from(of_key.0) == slot);
        let slot = slot.ok_or_else(|| damaged("it is stored in the wrong slot"))?;
        let stored = LoadedRow::of(row, &key)
            .map_err(InvalidBackup::from)?
            .stored
            .ok_or_else(|| damaged("checksum"))?;
        let position = (slot, key);
        if last.as_ref().is_some_and(|last| *last >= position) {
            return Err(damaged("it is out of order").into());
        }
        visit(&position.1, stored.record)?;
        last = Some(position);
        seen += 1;
    }
    Ok(seen)
}

/// Verifies every row of a copy that has the known schema.
pub(super) fn rows(conn: &Connection, seed: TokenSeed) -> Result<BackupRows, InvalidBackup> {
    let records = each_record::<InvalidBackup>(conn, seed, |_, _| Ok(()))?;
    let hints = each_hint::<InvalidBackup>(conn, seed, |_, _| Ok(()))?;
    Ok(BackupRows { records, registers: registers(conn, seed)?, hints })
}

fn registers(conn: &Connection, seed: TokenSeed) -> Result<u64, InvalidBackup> {
    let mut seen = 0;
    let mut select = conn.prepare("SELECT slot, key FROM registers")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let name = row.get_ref(1).ok().and_then(row::bytes_of).unwrap_or_default();
        let damaged = |what: &str| {
            InvalidBackup::Damaged(format!("the register of {}: {what}", name.escape_ascii()))
        };
        let key = Key::new(name.to_vec()).map_err(|_| damaged("the key is invalid"))?;
        let slot = key.token(seed).slot();
        if row.get::<_, i64>(0)? != i64::from(slot.0) {
            return Err(damaged("it is stored in the wrong slot"));
        }
        register::read(conn, slot, &key)
            .map_err(|what| damaged(&what))?
            .ok_or_else(|| damaged("it is empty"))?;
        seen += 1;
    }
    Ok(seen)
}

/// Verifies all hints, and calls `visit` with each. Returns their number. A key may have several
/// hints, for different replicas.
pub(super) fn each_hint<E: From<InvalidBackup>>(
    conn: &Connection,
    seed: TokenSeed,
    mut visit: impl FnMut(&Key, Record) -> Result<(), E>,
) -> Result<u64, E> {
    let mut seen = 0;
    let mut select = conn.prepare(row::ALL_HINTS).map_err(InvalidBackup::from)?;
    let mut rows = select.query([]).map_err(InvalidBackup::from)?;
    while let Some(row) = rows.next().map_err(InvalidBackup::from)? {
        let name = row.get_ref(AFTER_RECORD).ok().and_then(row::bytes_of).unwrap_or_default();
        let damaged = |what: &str| {
            InvalidBackup::Damaged(format!("a hint for {}: {what}", name.escape_ascii()))
        };
        let slot: i64 = row.get(AFTER_RECORD + 1).map_err(InvalidBackup::from)?;
        let key = Key::new(name.to_vec()).map_err(|_| damaged("the key is invalid"))?;
        let stored = LoadedRow::of(row, &key)
            .map_err(InvalidBackup::from)?
            .stored
            .ok_or_else(|| damaged("checksum"))?;
        if i64::from(key.token(seed).slot().0) != slot {
            return Err(damaged("it is stored in the wrong slot").into());
        }
        visit(&key, stored.record)?;
        seen += 1;
    }
    Ok(seen)
}
