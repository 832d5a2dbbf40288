//! Stores each slot's purge floor (how far its tombstones have been purged) and seal (the cutoff
//! for Paxos ballots). Both are checksummed on disk, and cached in memory because every request
//! needs them.
//!
//! Invariants:
//! - The cache holds only committed floors. Until a batch commits, the floors that it raises are
//!   visible only to that batch.
//! - A floor or seal never decreases while this node is a home replica of the slot.
//! - A damaged row makes the whole database count as damaged, because a deleted key could come back
//!   without its floor.

use std::sync::Arc;

use a3_ports::StoreError;
use a3_types::{Ballot, Floor, Hlc, Slot, SlotFloor, Version, WriterId};
use parking_lot::RwLock;
use rusqlite::{Connection, Row, params};
use xxhash_rust::xxh3::xxh3_64;

const SELECT_FLOORS: &str = "SELECT slot, written, hlc, writer, rmw, ballot_hlc, ballot_writer, \
    sealed, checksum FROM floors ORDER BY slot";
const PUT_FLOOR: &str = "REPLACE INTO floors VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";

/// The purge floors of all slots, shared by the store's threads.
pub(crate) struct FloorTable(RwLock<Box<[SlotFloor]>>);

impl FloorTable {
    /// Loads the purge floors of all slots.
    ///
    /// # Errors
    /// Returns [`StoreError::Damaged`] if a floor is damaged or cannot be read.
    pub(crate) fn load(conn: &Connection) -> Result<Arc<Self>, StoreError> {
        let mut floors = vec![SlotFloor::default(); Slot::COUNT];
        let damaged =
            |e: rusqlite::Error| StoreError::Damaged(format!("cannot read the purge floors: {e}"));
        let mut select = conn.prepare(SELECT_FLOORS).map_err(damaged)?;
        let mut rows = select.query([]).map_err(damaged)?;

        while let Some(row) = rows.next().map_err(damaged)? {
            let (slot, floor) = read(row)
                .ok_or_else(|| StoreError::Damaged("a slot's purge floor is invalid".into()))?;
            floors[slot.index()] = floor;
        }
        Ok(Arc::new(Self(RwLock::new(floors.into()))))
    }

    pub(crate) fn get(&self, slot: Slot) -> SlotFloor {
        self.0.read()[slot.index()]
    }

    /// Updates the cached purge floors once the changes are committed.
    pub(crate) fn set(&self, changes: impl Iterator<Item = (Slot, SlotFloor)>) {
        let mut floors = self.0.write();
        for (slot, floor) in changes {
            floors[slot.index()] = floor;
        }
    }
}

/// Inserts or replaces a slot's purge state.
pub(crate) fn put(conn: &Connection, slot: Slot, slot_floor: &SlotFloor) -> rusqlite::Result<()> {
    let SlotFloor { floor: Floor { written, version, ballot }, sealed } = slot_floor;
    conn.prepare_cached(PUT_FLOOR)?.execute(params![
        slot.0,
        written.0 as i64,
        version.hlc.0 as i64,
        version.writer.0,
        version.rmw,
        ballot.hlc.0 as i64,
        ballot.writer.0,
        sealed.0 as i64,
        checksum(slot, slot_floor) as i64,
    ])?;
    Ok(())
}

pub(crate) fn delete(conn: &Connection, slot: Slot) -> rusqlite::Result<()> {
    conn.prepare_cached("DELETE FROM floors WHERE slot = ?1")?.execute([slot.0]).map(drop)
}

/// Returns `None` if the row is damaged.
fn read(row: &Row<'_>) -> Option<(Slot, SlotFloor)> {
    let hlc = |column| row.get::<_, i64>(column).map(|n| Hlc(n as u64)).ok();
    let int = |column| row.get::<_, u32>(column).ok();

    let version = Version { hlc: hlc(2)?, writer: WriterId(int(3)?), rmw: int(4)? };
    let ballot = Ballot { hlc: hlc(5)?, writer: WriterId(int(6)?) };
    let slot_floor =
        SlotFloor { floor: Floor { written: hlc(1)?, version, ballot }, sealed: hlc(7)? };
    let slot = Slot(row.get(0).ok()?);

    let stored_checksum = row.get::<_, i64>(8).ok()? as u64;
    (stored_checksum == checksum(slot, &slot_floor)).then_some((slot, slot_floor))
}

fn checksum(slot: Slot, slot_floor: &SlotFloor) -> u64 {
    let SlotFloor { floor: Floor { written, version, ballot }, sealed } = slot_floor;
    let parts = [
        u64::from(slot.0),
        written.0,
        version.hlc.0,
        version.writer.0.into(),
        version.rmw.into(),
        ballot.hlc.0,
        ballot.writer.0.into(),
        sealed.0,
    ];

    let mut bytes = [0; 64];
    for (chunk, part) in bytes.chunks_exact_mut(8).zip(parts) {
        chunk.copy_from_slice(&part.to_le_bytes());
    }
    xxh3_64(&bytes)
}
