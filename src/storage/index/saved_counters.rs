//! Saves the totals and hash sums at a clean shutdown, so that the next startup does not have to
//! count the rows.
//!
//! Invariants:
//! - The saved counters are trusted only together with their overall checksum, which is written in
//!   the same transaction, after the last change. Startup deletes that checksum before anything can
//!   change, and syncs the deletion regardless of `DURABILITY`. Stale counters are thus never used.
//! - The overall checksum covers every slot's checksum. If one slot is damaged, none is used.
//! - Empty slots and slots with uncertain sums are not saved. They are counted from their rows.

use a3_types::{HashSum, Slot};
use rusqlite::{Connection, params};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::counters::Counters;
use super::hashtree;
use crate::database::batch_error::indicates_damage;
use crate::database::connection::{self, SyncMode};
use crate::tables::singletons;
use crate::tables::slot_count::SlotCount;

struct SavedSlot {
    slot: Slot,
    count: SlotCount,
    leaf_hashes: Vec<HashSum>,
}

/// Saves the counters and their checksum in one transaction. Nothing may be written afterward.
pub(crate) fn save(conn: &Connection, counters: &Counters) -> rusqlite::Result<()> {
    let transaction = conn.unchecked_transaction()?;
    transaction.execute("DELETE FROM sums", [])?;

    let mut total_checksum = Xxh3::new();
    for slot in Slot::all() {
        let Some((count, leaves)) = counters.slot(slot) else { continue };
        if count == SlotCount::default() {
            continue;
        }

        let leaves = hashtree::encode(&leaves);
        let checksum = checksum(slot, count, &leaves);
        total_checksum.update(&checksum.to_le_bytes());
        transaction.prepare_cached("INSERT INTO sums VALUES (?1, ?2, ?3, ?4, ?5, ?6)")?.execute(
            params![slot.0, count.keys, count.tombstones, count.bytes, leaves, checksum as i64],
        )?;
    }

    singletons::save_counters_checksum(&transaction, total_checksum.digest())?;
    transaction.commit()
}

/// Loads the saved counters if they are valid, and durably deletes their checksum so that they
/// cannot be reused after a crash. Leaves the connection's sync mode set to `durability`.
///
/// # Errors
/// Fails if the checksum cannot be deleted, in which case nothing may be written.
pub(crate) fn restore(
    conn: &Connection,
    counters: &Counters,
    durability: SyncMode,
) -> rusqlite::Result<()> {
    let Some(expected_checksum) = singletons::load_counters_checksum(conn)? else { return Ok(()) };
    let loaded = load(conn);

    connection::set_synchronous(conn, SyncMode::Full)?;
    singletons::delete_counters_checksum(conn)?;
    connection::set_synchronous(conn, durability)?;

    match loaded {
        Ok((saved, total_checksum)) if expected_checksum == Some(total_checksum) => {
            tracing::info!(
                slots = saved.len(),
                "loaded the Merkle tree hashes that were saved at the last stop"
            );
            for SavedSlot { slot, count, leaf_hashes } in &saved {
                counters.restore(*slot, *count, leaf_hashes);
            }
        }
        Ok(_) => tracing::warn!("the saved Merkle tree hashes are damaged; recounting the records"),
        Err(error) if indicates_damage(&error) => {
            tracing::warn!(%error, "the saved Merkle tree hashes are damaged; recounting the records")
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Returns the saved slots that are intact, and the overall checksum of those slots.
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
        let leaf_hashes: Vec<u8> = row.get(4)?;
        let stored_checksum = row.get::<_, i64>(5)? as u64;
        if stored_checksum != checksum(slot, count, &leaf_hashes) {
            continue;
        }

        let Some(leaf_hashes) = hashtree::decode(&leaf_hashes) else { continue };
        total_checksum.update(&stored_checksum.to_le_bytes());
        saved.push(SavedSlot { slot, count, leaf_hashes });
    }
    Ok((saved, total_checksum.digest()))
}

fn checksum(slot: Slot, count: SlotCount, leaves: &[u8]) -> u64 {
    let mut bytes = Vec::with_capacity(25 + leaves.len());
    bytes.push(slot.0);
    for total in [count.keys, count.tombstones, count.bytes] {
        bytes.extend_from_slice(&total.to_le_bytes());
    }
    bytes.extend_from_slice(leaves);
    xxh3_64(&bytes)
}
