//! Loads the records that handoff and anti-entropy send to other nodes.
//!
//! A huge value counts against the memory for reads until it is dropped. Otherwise, a node could
//! hold several of them for every peer, on top of its budget.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::ValuePool;
use a3_types::Key;
use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use rusqlite::Connection;

use crate::tables::record::FoundRow;
use crate::tables::row::LoadedRow;

pub(crate) struct RepairLoader {
    pub(crate) value_pool: Arc<ValuePool>,
    /// How long the read has been waiting for memory.
    pub(crate) waited: Duration,
}

impl RepairLoader {
    /// Reads the row's value. Returns `None` if there is no memory for it.
    pub(crate) fn load(
        &self,
        conn: &Connection,
        key: &Key,
        found: FoundRow,
    ) -> rusqlite::Result<Option<LoadedRow>> {
        let bytes = found.unread_bytes().unwrap_or(0);
        if bytes < HUGE_VALUE_BYTES_MIN {
            return found.load(conn, key).map(Some);
        }

        let Some(reservation) = self.value_pool.reserve_for_repair(bytes, self.waited) else {
            return Ok(None);
        };
        let mut row = found.load(conn, key)?;
        if let Some(intact) = &mut row.intact_row {
            reservation.attach_to(&mut intact.record);
        }
        Ok(Some(row))
    }
}
