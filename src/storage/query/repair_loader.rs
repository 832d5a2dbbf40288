//! Loads the records that handoff, anti-entropy and slot transfers send to other nodes.
//!
//! A huge value counts against the memory for reads until it is dropped. Otherwise, a node could
//! hold several of them for every peer, on top of its budget. Clients get that memory first.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Reservation, ValuePool};
use a3_types::Key;
use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use rusqlite::Connection;

use crate::tables::record::FoundRow;
use crate::tables::row::LoadedRow;

/// How long repair leaves the memory to clients. It then competes with them, so that a slow
/// download cannot hold it up.
const YIELD_TO_CLIENTS_MAX: Duration = Duration::from_secs(5);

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

        let Some(reservation) = self.reserve(bytes) else { return Ok(None) };
        let mut row = found.load(conn, key)?;
        if let Some(intact) = &mut row.intact_row {
            reservation.attach_to(&mut intact.record);
        }
        Ok(Some(row))
    }

    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        if self.waited < YIELD_TO_CLIENTS_MAX {
            self.value_pool.reserve_for_background(bytes)
        } else {
            self.value_pool.reserve(bytes)
        }
    }
}
