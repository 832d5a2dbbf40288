//! Reads a range of the list of keys, and makes sure that no damaged entry hides a key of it.
//!
//! A damaged entry keeps its place in the B-tree, whatever its key now says. A search that it
//! misleads ends right beside it. Reads therefore verify the entry before their first one, and
//! continue up to an intact entry beyond the range.
//!
//! The statements have no condition other than their start. SQLite would apply it to the unverified
//! key, and so silently skip an entry or end the range.

use a3_types::{Direction, Key, KeyRange};
use bytes::Bytes;
use rusqlite::{Connection, Row};

use super::{Section, checksum, section_sql};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ListError {
    #[error("an entry in the list of keys is damaged")]
    DamagedEntry,
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

/// Returns the first keys of the range, up to `limit`. `copy` takes a key out of SQLite's memory.
pub(crate) fn read_keys(
    conn: &Connection,
    section: Section,
    range: &KeyRange,
    limit: usize,
    mut copy: impl FnMut(&[u8]) -> Bytes,
) -> Result<Vec<Key>, ListError> {
    let up = section_sql!(section, "SELECT key, checksum FROM", "WHERE key >= ?1 ORDER BY key");
    let down =
        section_sql!(section, "SELECT key, checksum FROM", "WHERE key < ?1 ORDER BY key DESC");
    let (ahead, behind) = match range.direction {
        Direction::Forward => (up, down),
        Direction::Reverse => (down, up),
    };
    let start = range.start();

    if let Some(neighbor) = conn.prepare_cached(behind)?.query([&start[..]])?.next()? {
        verified_key(neighbor)?;
    }

    let mut keys: Vec<Key> = Vec::with_capacity(limit);
    let mut select = conn.prepare_cached(ahead)?;
    let mut rows = select.query([&start[..]])?;
    while keys.len() < limit
        && let Some(row) = rows.next()?
    {
        let key = Key::new(copy(verified_key(row)?)).map_err(|_| ListError::DamagedEntry)?;
        let is_in_order = match keys.last() {
            Some(last) => range.direction.order(last.as_bytes(), key.as_bytes()).is_lt(),
            None => range.direction.is_ahead(&key, &start),
        };
        if !is_in_order {
            return Err(ListError::DamagedEntry);
        }
        if !range.contains(&key) {
            break;
        }
        keys.push(key);
    }
    Ok(keys)
}

fn verified_key<'a>(row: &'a Row<'_>) -> Result<&'a [u8], ListError> {
    match (row.get_ref(0)?.as_blob(), row.get_ref(1)?.as_i64()) {
        (Ok(key), Ok(stored)) if stored == checksum(key) => Ok(key),
        _ => Err(ListError::DamagedEntry),
    }
}
