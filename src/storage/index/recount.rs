//! Recounts the rows of a slot while the node serves. Each slot has a short snapshot of its own, so
//! a large file neither delays the start nor blocks checkpoints.
//!
//! A row is verified before it adds to the hash sums. A row with a large value is not, since
//! the recount does not read that value: it adds what its columns say. A row whose key belongs
//! to another slot was damaged. It adds nothing to the sums, but still counts in the totals of
//! the slot in its columns.

use std::time::Duration;

use a3_ports::log;
use a3_types::{HashSum, Key, Leaf, Slot, Token, TokenSeed};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, params};

use super::counters::{Counters, SlotRecount};
use crate::tables::row::{self, COLUMN_LARGE, LoadedRow};
use crate::tables::slot_count::SlotCount;
use crate::tables::slot_walk;

/// How long to wait before a slot is read again after an error.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Runs the counter thread: recounts each slot that is due, until the counters stop it.
/// Calls `seed` under each snapshot: a node that has rows has a cluster by then. Calls
/// `failed` with each error.
pub(crate) fn run(
    conn: &Connection,
    counters: &Counters,
    seed: impl Fn() -> Option<TokenSeed>,
    failed: impl Fn(&rusqlite::Error),
) {
    while let Some(slot) = counters.wait_due(RETRY_AFTER) {
        let result = count(conn, counters, slot, &seed);
        if let Err(error) = &result {
            counters.recount_failed(slot);
            failed(error);
        }
        report(slot, result);
    }
}

/// Does the same for an engine without threads. Returns once no slot is due.
pub(crate) fn run_due(conn: &Connection, counters: &Counters, seed: Option<TokenSeed>) {
    while let Some(slot) = counters.take_due() {
        report(slot, count(conn, counters, slot, &|| seed));
    }
}

fn report(slot: Slot, result: rusqlite::Result<()>) {
    if let Err(error) = result {
        log::error!(%slot, %error, "cannot count the records of a slot; it is not compared with its copies");
    }
}

fn count(
    conn: &Connection,
    counters: &Counters,
    slot: Slot,
    seed: &impl Fn() -> Option<TokenSeed>,
) -> rusqlite::Result<()> {
    let opened = {
        let _between_commits = counters.gate();
        let opened = conn.execute_batch("BEGIN; SELECT 1 FROM records LIMIT 1");
        opened.map(|()| counters.booked(slot))
    };
    let found = opened.and_then(|booked| Ok((booked, find(conn, slot, seed())?)));
    // SQLite does not commit after it met a damaged page, but it rolls back.
    if !conn.is_autocommit() {
        conn.execute_batch("ROLLBACK")?;
    }
    let (booked, found) = found?;
    counters.apply_recount(slot, &found, &booked);
    Ok(())
}

fn find(conn: &Connection, slot: Slot, seed: Option<TokenSeed>) -> rusqlite::Result<SlotRecount> {
    let mut count = SlotCount::default();
    let mut leaves = vec![HashSum::default(); Leaf::IN_SLOT];
    let mut select = conn.prepare_cached(row::WALK_OUTLINES)?;
    let mut rows = select.query(params![slot.0, &[] as &[u8]])?;
    while let Some(row) = rows.next()? {
        let Ok((stored_slot, name)) = slot_walk::slot_and_key(row) else { continue };
        let token = seed
            .map(|seed| seed.token(name))
            .filter(|token| i64::from(token.slot().0) == stored_slot);
        if stored_slot != i64::from(slot.0) {
            // The slot ends at a row that certainly belongs to another slot.
            if token.is_some() || seed.is_none() {
                break;
            }
            continue;
        }
        count.add(row::weight(row, name)?, 1);
        if let Some((token, sum)) =
            token.and_then(|token| Some((token, sum_of(row, token, name).transpose()?)))
        {
            leaves[Leaf::of(token).within_slot()].add(sum?);
        }
    }
    let known = seed.is_some() || count == SlotCount::default();
    Ok(SlotRecount { count, leaves: known.then_some(leaves) })
}

/// Returns what a row adds to the sums. A damaged row adds nothing, unless only its large
/// value shows the damage.
fn sum_of(row: &Row<'_>, token: Token, name: &[u8]) -> rusqlite::Result<Option<HashSum>> {
    let Ok(key) = Key::new(name.to_vec()) else { return Ok(None) };
    if row.get_ref(COLUMN_LARGE)? == ValueRef::Null {
        let loaded = LoadedRow::of(row, &key)?;
        return Ok(loaded.record().map(|r| HashSum::of(token, &r.version, r.checksum)));
    }
    Ok(row::version_and_checksum(row)
        .map(|(version, checksum)| HashSum::of(token, &version, checksum)))
}
