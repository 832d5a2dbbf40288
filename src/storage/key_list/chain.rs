//! Reads and changes the entries of the list of keys, which form a chain.
//!
//! Each entry has a *link*: a checksum of its key and the next one. The chain begins with an entry
//! for the empty key, and the last link leads back to that key. An intact link thus proves that no
//! key lies between two entries, whatever has happened to the B-tree around them. That covers a
//! damaged entry, a search that it has misled, and entries that have vanished.

use a3_types::{Direction, Key, KeyRange};
use bytes::Bytes;
use rusqlite::{Connection, Row, params};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Section, section_sql};
use crate::database::batch_error::indicates_damage;

/// The key with which a chain begins and ends. No record has it.
const END: &[u8] = b"";
const SMALLEST_KEY: &[u8] = b"\0";

#[derive(Debug, thiserror::Error)]
pub(crate) enum ListError {
    #[error("the list of keys is damaged")]
    BrokenChain,
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

/// SQLite stores a signed 32-bit number in four bytes. The migration writes an empty chain's link.
fn link(key: &[u8], next: &[u8]) -> i64 {
    if key == END && next == END {
        return 0;
    }
    (xxh3_64_with_seed(next, xxh3_64(key)) as i32).into()
}

fn check(holds: bool) -> Result<(), ListError> {
    if holds { Ok(()) } else { Err(ListError::BrokenChain) }
}

/// Returns the key and the link of an entry.
fn read_entry<'a>(row: &'a Row<'_>) -> Result<(&'a [u8], i64), ListError> {
    let entry = row.get_ref(0)?.as_blob().ok().zip(row.get_ref(1)?.as_i64().ok());
    entry.ok_or(ListError::BrokenChain)
}

/// A damaged page of the list is mended like a broken link, and is no reason to give up the records.
pub(super) fn blame_chain(error: ListError) -> ListError {
    match error {
        ListError::Sqlite(error) if indicates_damage(&error) => ListError::BrokenChain,
        error => error,
    }
}

impl Section {
    /// Returns the first keys of the range, up to `limit`. `copy` takes a key out of SQLite's memory.
    pub(crate) fn read_keys(
        self,
        conn: &Connection,
        range: &KeyRange,
        limit: usize,
        mut copy: impl FnMut(&[u8]) -> Bytes,
    ) -> Result<Vec<Key>, ListError> {
        let mut keys = Vec::with_capacity(limit);
        let visit = |key: &[u8]| match Key::new(copy(key)) {
            Ok(key) if range.contains(&key) => {
                keys.push(key);
                keys.len() < limit
            }
            _ => false,
        };

        let start = range.start();
        let start = SMALLEST_KEY.max(&start);
        match range.direction {
            Direction::Forward => self.walk_up(conn, start, visit).map(drop),
            Direction::Reverse => self.walk_down(conn, start, visit),
        }
        .map_err(blame_chain)?;
        Ok(keys)
    }

    pub(super) fn contains(self, conn: &Connection, key: &[u8]) -> Result<bool, ListError> {
        Ok(self.neighbors(conn, key)?.has_key)
    }

    pub(crate) fn insert(self, conn: &Connection, key: &[u8]) -> Result<(), ListError> {
        let Neighbors { previous, has_key: false, next } = self.neighbors(conn, key)? else {
            return Ok(());
        };
        self.put(conn, key, &next)?;
        Ok(self.put(conn, &previous, key)?)
    }

    pub(crate) fn remove(self, conn: &Connection, key: &[u8]) -> Result<(), ListError> {
        let Neighbors { previous, has_key: true, next } = self.neighbors(conn, key)? else {
            return Ok(());
        };
        conn.prepare_cached(section_sql!(self, "DELETE FROM", "WHERE key = ?1"))?.execute([key])?;
        Ok(self.put(conn, &previous, &next)?)
    }

    /// Writes an entry that links to `next`.
    fn put(self, conn: &Connection, key: &[u8], next: &[u8]) -> rusqlite::Result<()> {
        let sql = section_sql!(self, "REPLACE INTO", "VALUES (?1, ?2)");
        conn.prepare_cached(sql)?.execute(params![key, link(key, next)]).map(drop)
    }

    fn neighbors(self, conn: &Connection, key: &[u8]) -> Result<Neighbors, ListError> {
        let mut has_key = false;
        let mut next = END.to_vec();
        let visit = |found: &[u8]| {
            if found == key {
                has_key = true;
            } else {
                next = found.to_vec();
            }
            found == key
        };

        let previous = self.walk_up(conn, key, visit).map_err(blame_chain)?;
        Ok(Neighbors { previous, has_key, next })
    }

    /// Visits the keys from `start` on, while `visit` returns true. Returns the key before them.
    fn walk_up(
        self,
        conn: &Connection,
        start: &[u8],
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<Vec<u8>, ListError> {
        let mut select = conn.prepare_cached(self.select_below())?;
        let mut rows = select.query([start])?;
        let (before_start, mut last_link) =
            read_entry(rows.next()?.ok_or(ListError::BrokenChain)?)?;
        check(before_start < start)?;

        let mut last = before_start.to_vec();
        let mut select = conn.prepare_cached(self.select_from())?;
        let mut rows = select.query([start])?;
        while let Some(row) = rows.next()? {
            let (key, next_link) = read_entry(row)?;
            check(key >= start && last_link == link(&last, key))?;
            if !visit(key) {
                return Ok(before_start.to_vec());
            }

            key.clone_into(&mut last);
            last_link = next_link;
        }

        check(last_link == link(&last, END))?;
        Ok(before_start.to_vec())
    }

    /// Visits the keys below `start` in descending order, while `visit` returns true.
    fn walk_down(
        self,
        conn: &Connection,
        start: &[u8],
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), ListError> {
        let mut last = END.to_vec();
        if let Some(row) = conn.prepare_cached(self.select_from())?.query([start])?.next()? {
            read_entry(row)?.0.clone_into(&mut last);
            check(&last[..] >= start)?;
        }

        let mut select = conn.prepare_cached(self.select_below())?;
        let mut rows = select.query([start])?;
        loop {
            let (key, stored_link) = read_entry(rows.next()?.ok_or(ListError::BrokenChain)?)?;
            check(key < start && stored_link == link(key, &last))?;
            if key == END || !visit(key) {
                return Ok(());
            }
            key.clone_into(&mut last);
        }
    }

    fn select_from(self) -> &'static str {
        section_sql!(self, "SELECT key, link FROM", "WHERE key >= ?1 ORDER BY key")
    }

    fn select_below(self) -> &'static str {
        section_sql!(self, "SELECT key, link FROM", "WHERE key < ?1 ORDER BY key DESC")
    }
}

/// The entries on both sides of a key's place in the chain.
struct Neighbors {
    previous: Vec<u8>,
    has_key: bool,
    next: Vec<u8>,
}

/// Fills an empty section with ascending keys, without reading it.
pub(super) struct ChainBuilder {
    section: Section,
    /// The entry for this key is written once the next key is known.
    last: Vec<u8>,
}

impl ChainBuilder {
    pub(super) fn new(section: Section) -> Self {
        Self { section, last: END.to_vec() }
    }

    /// Adds the key, unless it is out of order. Returns whether it did.
    pub(super) fn push(&mut self, conn: &Connection, key: &[u8]) -> rusqlite::Result<bool> {
        if key <= &self.last[..] {
            return Ok(false);
        }
        self.section.put(conn, &self.last, key)?;
        key.clone_into(&mut self.last);
        Ok(true)
    }

    pub(super) fn finish(self, conn: &Connection) -> rusqlite::Result<()> {
        self.section.put(conn, &self.last, END)
    }
}
