//! The totals and hash sums that a clean stop saves, so that the next start need not
//! count the rows.
//!
//! Invariants:
//! - The saved copy is trusted only with its mark, which is written with it, after the last change.
//!   A start deletes the mark before anything can change, and syncs that whatever `DURABILITY`
//!   says. So a copy that is older than the rows has no mark.
//! - The mark is a checksum of all checksums in the copy. If any part of the copy is
//!   damaged, none of it is used.
//! - The copy lacks slots without records, and slots whose sums were uncertain. These are
//!   counted from their rows.

use a3_ports::log;
use a3_types::{HashSum, Slot};
use rusqlite::{Connection, params};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::counters::Counters;
use super::hashtree;
use crate::database::batch_error::is_damage;
use crate::database::connection::{self, SyncMode};
use crate::tables::singletons;
use crate::tables::slot_count::SlotCount;

struct SavedSlot {
    slot: Slot,
    count: SlotCount,
    leaves: Vec<HashSum>,
}

/// Saves the copy and its mark in one transaction. The caller must change nothing afterwards.
pub(crate) fn save(conn: &Connection, counters: &Counters) -> rusqlite::Result<()> {
    let transaction = conn.unchecked_transaction()?;
    transaction.execute("DELETE FROM sums", [])?;
    let mut total_checksum = Xxh3::new();
    for slot in Slot::all() {
        let Some((count, leaves)) =
            counters.slot(slot).filter(|(count, _)| *count != SlotCount::default())
        else {
            continue;
        };
        let leaves = hashtree::encode(&leaves);
        let checksum = checksum(slot, count, &leaves);
        total_checksum.update(&checksum.to_le_bytes());
        transaction.prepare_cached("INSERT INTO sums VALUES (?1, ?2, ?3, ?4, ?5, ?6)")?.execute(
            params![slot.0, count.keys, count.tombstones, count.bytes, leaves, checksum as i64],
        )?;
    }
    singletons::mark_sums(&transaction, total_checksum.digest())?;
    transaction.commit()
}

/// Loads a valid copy into the counters and deletes its mark. The deletion is on disk when this
/// returns. Afterwards, the connection syncs as `durability` requires.
///
/// # Errors
/// If the mark could not be deleted. Then nothing may be written.
pub(crate) fn restore(
    conn: &Connection,
    counters: &Counters,
    durability: SyncMode,
) -> rusqlite::Result<()> {
    let Some(mark) = singletons::sums_mark(conn)? else { return Ok(()) };
    let loaded = load(conn);
    connection::set_synchronous(conn, SyncMode::Full)?;
    singletons::unmark_sums(conn)?;
    connection::set_synchronous(conn, durability)?;
    match loaded {
        Ok((saved, total_checksum)) if mark == Some(total_checksum) => {
            log::info!(slots = saved.len(), "using the sums that were saved at the last stop");
            saved.iter().for_each(|SavedSlot { slot, count, leaves }| {
                counters.restore(*slot, *count, leaves)
            });
        }
        Ok(_) => log::warn!("the saved sums are damaged; the records are counted again"),
        Err(error) if is_damage(&error) => {
            log::warn!(%error, "the saved sums are damaged; the records are counted again")
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Returns the intact rows of the copy, and the checksum of their checksums.
fn load(conn: &Connection) -> rusqlite::Result<(Vec<SavedSlot>, u64)> {
    let mut saved = Vec::new();
    let mut total_checksum = Xxh3::new();
    let mut select = conn.prepare(
        "SELECT slot, keys, tombstones, bytes, leaves, checksum FROM sums ORDER BY slot",
    )?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let slot = Slot(row.get(0)?);
        let count = SlotCount { keys: row.get(1)?, tombstones: row.get(2)?, bytes: row.get(3)? };
        let leaves: Vec<u8> = row.get(4)?;
        let found = row.get::<_, i64>(5)? as u64;
        let Some(leaves) =
            hashtree::decode(&leaves).filter(|_| found == checksum(slot, count, &leaves))
        else {
            continue;
        };
        total_checksum.update(&found.to_le_bytes());
        saved.push(SavedSlot { slot, count, leaves });
    }
    Ok((saved, total_checksum.digest()))
}

fn checksum(slot: Slot, count: SlotCount, leaves: &[u8]) -> u64 {
    let mut bytes = Vec::with_capacity(25 + leaves.len());
    bytes.push(slot.0);
    [count.keys, count.tombstones, count.bytes]
        .iter()
        .for_each(|n| bytes.extend_from_slice(&n.to_le_bytes()));
    bytes.extend_from_slice(leaves);
    xxh3_64(&bytes)
}
