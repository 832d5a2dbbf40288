//! The table `unlisted_slots`, which says where the list of keys may lack a key of a slot.
//!
//! A node without peers keeps a damaged row for good. Only the listings that could have contained
//! its key should fail because of it.

use a3_types::{Direction, KeyRange, Slot, SlotSet};
use bytes::Bytes;
use rusqlite::{Connection, params};

use super::chain::{ListError, blame_chain};

const WIDEN_GAP: &str = "INSERT INTO unlisted_slots VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE \
    SET first_key = min(first_key, ?2), last_key = max(last_key, ?3)";
const SELECT_SLOTS: &str = "SELECT slot FROM unlisted_slots \
    WHERE (last_key IS NULL OR last_key >= ?1) AND (?2 IS NULL OR first_key < ?2)";

/// The keys among which one may be missing. The default is all keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gap {
    pub(super) first_key: Vec<u8>,
    /// `None` if there is no upper bound.
    pub(super) last_key: Option<Vec<u8>>,
}

impl Gap {
    pub(crate) fn of_key(key: &[u8]) -> Self {
        Self { first_key: key.to_vec(), last_key: Some(key.to_vec()) }
    }

    /// A slot has only one gap, which grows to include this one.
    pub(crate) fn record(&self, conn: &Connection, slot: Slot) -> rusqlite::Result<()> {
        let gap = params![slot.0, self.first_key, self.last_key];
        conn.prepare_cached(WIDEN_GAP)?.execute(gap).map(drop)
    }
}

/// Returns the slots with a gap in the range, which a walk has covered up to `next`.
pub(crate) fn slots_within(
    conn: &Connection,
    range: &KeyRange,
    next: Option<&Bytes>,
) -> Result<SlotSet, ListError> {
    let (from, before) = match range.direction {
        Direction::Forward => (&range.from, next.or(range.before.as_ref())),
        Direction::Reverse => (next.unwrap_or(&range.from), range.before.as_ref()),
    };

    let mut select = conn.prepare_cached(SELECT_SLOTS)?;
    let bounds = params![&from[..], before.map(|before| &before[..])];
    let slots = select.query_map(bounds, |row| row.get(0).map(Slot)).and_then(Iterator::collect);
    slots.map_err(|error| blame_chain(error.into()))
}

pub(crate) fn close(conn: &Connection, slot: Slot) -> rusqlite::Result<()> {
    conn.prepare_cached("DELETE FROM unlisted_slots WHERE slot = ?1")?.execute([slot.0]).map(drop)
}
