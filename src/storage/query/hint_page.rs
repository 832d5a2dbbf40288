//! Reads a page of hints for handoff.

use a3_ports::{Hint, StoreError};
use a3_types::{Key, NodeNum, Slot};
use bytes::Bytes;
use rusqlite::{CachedStatement, Connection};
use smallvec::SmallVec;

use super::chunks::PageBuilder;
use super::repair_loader::RepairLoader;
use crate::metrics::{Metrics, read_error};
use crate::tables::hint::{self, LoadedHint};
use crate::tables::record::FoundRow;
use crate::tables::row::{self, read_key};

pub(crate) struct HintPage {
    pub(crate) hints: Vec<Hint>,
    /// The keys of the damaged hints that were skipped.
    pub(crate) damaged: SmallVec<[(Slot, Key); 1]>,
}

/// Reads the hints for `target` that follow `after`. Returns `None` if there is no memory for
/// the first of them.
pub(crate) fn scan_hints(
    conn: &Connection,
    metrics: &Metrics,
    loader: &RepairLoader,
    target: NodeNum,
    after: Option<&(Slot, Key)>,
    limit: usize,
) -> Result<Option<HintPage>, StoreError> {
    let damaged = |error| read_error(metrics, error);
    let mut page = PageBuilder::new(limit);
    let mut damaged_hints: SmallVec<[(Slot, Key); 1]> = SmallVec::new();
    let mut slots_with_unreadable_key = Vec::new();

    let mut select: CachedStatement<'_> = conn.prepare_cached(row::SCAN_HINTS).map_err(damaged)?;
    let (slot, key) =
        after.map_or((-1, &[][..]), |(slot, key)| (i64::from(slot.0), key.as_bytes()));
    let mut rows = select.query(rusqlite::params![target.0, slot, key]).map_err(damaged)?;

    while !page.is_full() {
        let Some(columns) = rows.next().map_err(damaged)? else { break };
        let slot = columns.get(hint::COLUMN_SLOT).map(Slot).ok();
        let key = read_key(columns, hint::COLUMN_KEY, Bytes::copy_from_slice);
        let Some((slot, key)) = slot.zip(key) else {
            slots_with_unreadable_key.push(slot.unwrap_or(Slot(0)));
            continue;
        };

        let found = FoundRow::from_row(columns, &key).map_err(damaged)?;
        let row = match loader.load(conn, &key, found).map_err(damaged)? {
            Some(row) => row,
            None if page.items.is_empty() => return Ok(None),
            None => break,
        };

        let LoadedHint { row, counts_toward_quorum: counted, stored_at_ms: kept_at_ms } =
            LoadedHint::new(row, columns).map_err(damaged)?;
        let Some(stored) = row.intact_row else {
            damaged_hints.push((slot, key));
            continue;
        };

        let record = stored.record;
        page.add(Hint { target, slot, key, record, counted, kept_at_ms }, row.size.bytes);
    }

    // Report damage only now, so that a read that is retried reports it once.
    for slot in slots_with_unreadable_key {
        metrics.report_damaged_row(slot, &"unreadable", &"invalid hint key");
    }
    for (slot, key) in &damaged_hints {
        metrics.report_damaged_row(*slot, key, &"hint checksum mismatch");
    }
    Ok(Some(HintPage { hints: page.items, damaged: damaged_hints }))
}
