//! Recounts a slot's rows while the node is serving. Each slot gets its own short snapshot, so a
//! large database neither delays startup nor blocks checkpoints.
//!
//! A row is verified before it is added to the hash sums. The exception is a row with a large
//! value, which the recount does not read, so its columns are taken at face value. A row whose key
//! hashes to another slot is damaged. It is left out of the sums, but still counts toward the
//! totals of the slot in its slot column.

use std::time::Duration;

use a3_types::{HashSum, Key, Leaf, Slot, Token, TokenSeed};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, params};

use super::counters::{Counters, SlotRecount};
use crate::tables::row::{self, COLUMN_LARGE_VALUE_ID, LoadedRow};
use crate::tables::slot_count::SlotCount;
use crate::tables::slot_walk;

/// How long to wait before a slot is read again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Runs the counter thread, which recounts slots as they become due until the store closes.
///
/// `seed` returns `None` until the node joins a cluster. It is called after each snapshot is
/// opened, so the seed is always known if the snapshot contains any rows.
pub(crate) fn run(
    conn: &Connection,
    counters: &Counters,
    seed: impl Fn() -> Option<TokenSeed>,
    on_error: impl Fn(&rusqlite::Error),
) {
    while let Some(slot) = counters.wait_for_slot_to_recount(RETRY_DELAY) {
        let result = recount_slot(conn, counters, slot, &seed);
        if let Err(error) = &result {
            counters.on_recount_failed(slot);
            on_error(error);
        }
        log_failure(slot, result);
    }
}

/// Like [`run`], but for an engine without threads. Returns once no slot needs a recount.
pub(crate) fn recount_due_slots(conn: &Connection, counters: &Counters, seed: Option<TokenSeed>) {
    while let Some(slot) = counters.take_slot_to_recount() {
        log_failure(slot, recount_slot(conn, counters, slot, &|| seed));
    }
}

fn log_failure(slot: Slot, result: rusqlite::Result<()>) {
    if let Err(error) = result {
        tracing::error!(
            %slot, %error,
            "cannot count the slot's records; anti-entropy will skip the slot for now"
        );
    }
}

fn recount_slot(
    conn: &Connection,
    counters: &Counters,
    slot: Slot,
    seed: &impl Fn() -> Option<TokenSeed>,
) -> rusqlite::Result<()> {
    let baseline = {
        let _between_commits = counters.commit_lock();
        let begin = conn.execute_batch("BEGIN; SELECT 1 FROM records LIMIT 1");
        begin.map(|()| counters.snapshot(slot))
    };
    let found = baseline.and_then(|baseline| Ok((baseline, count_rows(conn, slot, seed())?)));

    // Unlike a commit, a rollback succeeds even if the transaction hit a damaged page.
    if !conn.is_autocommit() {
        conn.execute_batch("ROLLBACK")?;
    }

    let (baseline, found) = found?;
    counters.apply_recount(slot, &found, &baseline);
    Ok(())
}

fn count_rows(
    conn: &Connection,
    slot: Slot,
    seed: Option<TokenSeed>,
) -> rusqlite::Result<SlotRecount> {
    let mut count = SlotCount::default();
    let mut leaves = vec![HashSum::default(); Leaf::PER_SLOT];
    let mut select = conn.prepare_cached(row::SCAN_METADATA_AFTER)?;
    let mut rows = select.query(params![slot.0, &[] as &[u8]])?;

    while let Some(row) = rows.next()? {
        let Ok((stored_slot, raw_key)) = slot_walk::slot_and_key(row) else { continue };
        let token = seed
            .map(|seed| seed.token(raw_key))
            .filter(|token| i64::from(token.slot().0) == stored_slot);
        if stored_slot != i64::from(slot.0) {
            // Stop at the first row whose key really hashes to another slot. If the slot column
            // disagrees with the key, the row is damaged and more of our rows may follow.
            if token.is_some() || seed.is_none() {
                break;
            }
            continue;
        }

        count.add(row::row_size(row, raw_key)?, 1);
        if let Some(token) = token
            && let Some(sum) = row_hash_sum(row, token, raw_key)?
        {
            leaves[Leaf::from_token(token).index_in_slot()].add(sum);
        }
    }

    let sums_are_known = seed.is_some() || count == SlotCount::default();
    Ok(SlotRecount { count, leaf_hashes: sums_are_known.then_some(leaves) })
}

/// Returns a row's contribution to the Merkle tree, or `None` if the row is damaged. A row with a
/// large value is not verified, because that would require reading the value.
fn row_hash_sum(row: &Row<'_>, token: Token, raw_key: &[u8]) -> rusqlite::Result<Option<HashSum>> {
    let Ok(key) = Key::new(raw_key.to_vec()) else { return Ok(None) };
    if row.get_ref(COLUMN_LARGE_VALUE_ID)? == ValueRef::Null {
        let loaded = LoadedRow::from_row(row, &key)?;
        return Ok(loaded.record().map(|r| HashSum::for_record(token, &r.version, r.checksum)));
    }

    Ok(row::version_and_checksum(row)
        .map(|(version, checksum)| HashSum::for_record(token, &version, checksum)))
}
