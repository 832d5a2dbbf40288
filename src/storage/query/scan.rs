//! Lists the keys of many slots in sorted order, by merging each slot's records with the hints
//! stored for it.
//!
//! Each of these ranges is read in chunks that start small and grow. To skip many keys, the scan
//! seeks instead of reading them. It runs in one snapshot, and `protocol::listing` bounds its size.
//!
//! Damage:
//! - A row with a bad checksum is reported as damaged.
//! - A slot is reported as doubtful if the scan may have missed one of its keys, either because it
//!   contains a stray row or because the row just outside the range is damaged.
//! - Rows that are out of order fail the whole scan (see `tables::slot_walk`).
//!
//! A scan may omit tombstones, in which case it only verifies their order. Because an omitted
//! tombstone may supersede a hint, a key that appears only in hints is looked up separately.
//!
//! Caveat: a large value is read only if values are requested. Otherwise, the row's columns are
//! taken at face value, and the only check is that its key hashes to its slot.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use a3_ports::StoreError;
use a3_protocol::listing::{ScanPageBuilder, ScanStep, position_after};
use a3_types::limits::SCAN_BYTES_MAX;
use a3_types::{Key, NodeNum, RecordInfo, ScanPage, ScanRequest, Slot, SlotSet, TokenSeed};
use bytes::Bytes;
use rusqlite::{Connection, params};

use super::blob_arena::BlobArena;
use crate::metrics::{Metrics, display_key, read_error};
use crate::tables::row::{self, LoadedRow, RECORD_COLUMN_COUNT, RowInfo, is_tombstone, read_key};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};
use crate::tables::{hint, record};

const CHUNK_ROWS_MAX: usize = 64;
/// The maximum number of tombstones that a scan omits per slot, which keeps the scan short.
const OMITTED_TOMBSTONES_MAX: usize = 2_048;

/// Returns one page of the scan. It is empty if the node has not joined a cluster (no `seed`).
///
/// # Errors
/// Returns [`StoreError::Damaged`] if the page cannot be read.
pub(crate) fn read_page(
    conn: &Connection,
    metrics: &Metrics,
    seed: Option<TokenSeed>,
    targets: &[NodeNum],
    scan: &ScanRequest,
) -> Result<ScanPage, StoreError> {
    let Some(seed) = seed else { return Ok(ScanPage::default()) };
    let damaged = |error| read_error(metrics, error);

    conn.execute_batch("BEGIN").map_err(damaged)?;
    let page = ScanMerge::new(conn, metrics, seed, targets, scan).run();
    // Unlike a commit, a rollback succeeds even if the transaction hit a damaged page.
    conn.execute_batch("ROLLBACK").map_err(damaged)?;
    page.map_err(damaged)
}

/// The record or hint that the scan found for a key, or `None` if it is damaged.
type ScannedCopy = Option<RecordInfo>;

/// An intact copy of a key, and where it is stored.
struct CandidateCopy {
    info: RecordInfo,
    hint_target: Option<NodeNum>,
}

/// Returns the newer of two copies. If either is damaged (`None`), there is no telling which is
/// newer, so the result is damaged too.
fn newer_copy(
    current: Option<CandidateCopy>,
    other: Option<CandidateCopy>,
) -> Option<CandidateCopy> {
    let (current, other) = current.zip(other)?;
    Some(if other.info.supersedes(&current.info) { other } else { current })
}

/// A key, and the newest copy found among its record and its hints.
struct MergedKey {
    key: Key,
    newest_copy: ScannedCopy,
    /// Whether the key came from the records, as opposed to only from hints.
    has_row: bool,
}

/// One sorted input of the merge: either a slot's records, or its hints for one target.
struct ScanRange {
    slot: Slot,
    hint_target: Option<NodeNum>,
    buffer: VecDeque<(Key, ScannedCopy)>,
    /// Where the next chunk starts, or `None` if the range is exhausted.
    next_position: Option<Bytes>,
    /// The number of rows to read in the next chunk.
    chunk_rows: usize,
    /// The total number of rows requested by all earlier chunks.
    rows_requested: usize,
    /// The number of tombstones omitted so far.
    omitted_tombstones: usize,
    omitted_tombstones_max: usize,
}

struct ScanMerge<'a> {
    conn: &'a Connection,
    metrics: &'a Metrics,
    seed: TokenSeed,
    scan: &'a ScanRequest,
    ranges: Vec<ScanRange>,
    /// A min-heap of each range's next key, paired with the range's index.
    next_keys: BinaryHeap<Reverse<(Key, usize)>>,
    uncertain_slots: SlotSet,
    blobs: BlobArena,
}

impl<'a> ScanMerge<'a> {
    fn new(
        conn: &'a Connection,
        metrics: &'a Metrics,
        seed: TokenSeed,
        targets: &[NodeNum],
        scan: &'a ScanRequest,
    ) -> Self {
        let from = scan.from.clone().max(scan.prefix.clone());
        // Estimate how many rows each slot contributes to the page. Without a delimiter, the keys
        // are spread evenly over the slots. With one, the scan usually skips ahead after each row,
        // so reading more would be wasted.
        let expected_rows = if scan.delimiter.is_empty() {
            (scan.limit as usize / scan.slots.count().max(1)).min(CHUNK_ROWS_MAX / 2)
        } else {
            1
        };

        let range = |slot, hint_target, chunk_rows| ScanRange {
            slot,
            hint_target,
            buffer: VecDeque::new(),
            next_position: Some(from.clone()),
            chunk_rows,
            rows_requested: 0,
            omitted_tombstones: 0,
            omitted_tombstones_max: OMITTED_TOMBSTONES_MAX.min(scan.omitted_max as usize),
        };
        let records = scan.slots.iter().map(|slot| range(slot, None, expected_rows + 1));
        let hints = targets
            .iter()
            .flat_map(|target| scan.slots.iter().map(|slot| range(slot, Some(*target), 2)));
        let ranges = records.chain(hints).collect();

        Self {
            conn,
            metrics,
            seed,
            scan,
            ranges,
            next_keys: BinaryHeap::new(),
            uncertain_slots: SlotSet::NONE,
            blobs: BlobArena::default(),
        }
    }

    fn run(mut self) -> rusqlite::Result<ScanPage> {
        self.read_first_chunks()?;

        let mut builder = ScanPageBuilder::new(self.scan);
        while let Some(MergedKey { key, newest_copy, has_row }) = self.next_key()? {
            // When tombstones are being omitted, we see one here only if its slot has reached the
            // limit on omissions. End the page at this key to bound the scan's work.
            let is_tombstone =
                newest_copy.as_ref().is_some_and(|newest_copy| newest_copy.tombstone);
            let is_last = self.scan.omitted_max > 0 && has_row && is_tombstone;
            let resume_at = is_last.then(|| position_after(&key));

            match builder.push(key, newest_copy) {
                ScanStep::Continue => {
                    if let Some(resume_at) = resume_at {
                        builder.end_at(resume_at);
                        break;
                    }
                }
                ScanStep::Skip(position) => self.seek(&position)?,
                ScanStep::Stop => break,
            }
        }

        let has_omitted = self.ranges.iter().any(|range| range.omitted_tombstones > 0);
        Ok(ScanPage { doubtful: self.uncertain_slots, has_omitted, ..builder.finish() })
    }

    /// Values may fill the page long before it reaches its limit on keys, so the rows of the first
    /// slots tell how many are worth reading from the others.
    fn read_first_chunks(&mut self) -> rusqlite::Result<()> {
        let slot_count = self.scan.slots.count();
        let mut rows_read = 0;
        let mut value_bytes: usize = 0;

        for index in 0..self.ranges.len() {
            if self.scan.values
                && let Some(rows_per_page) = (SCAN_BYTES_MAX * rows_read).checked_div(value_bytes)
            {
                let chunk_rows = &mut self.ranges[index].chunk_rows;
                *chunk_rows = (rows_per_page / slot_count + 1).min(*chunk_rows);
            }
            self.start_range(index)?;

            for (_, copy) in &self.ranges[index].buffer {
                rows_read += 1;
                let bytes = copy.as_ref().map_or(0, |info| info.bytes as usize);
                value_bytes = value_bytes.saturating_add(bytes);
            }
        }
        Ok(())
    }

    fn next_key(&mut self) -> rusqlite::Result<Option<MergedKey>> {
        let Some(Reverse((key, first))) = self.next_keys.pop() else { return Ok(None) };
        let slot = self.ranges[first].slot;
        // The heap breaks ties by index, and records come before hints in `ranges`. If the key has
        // a record, it is therefore popped first.
        let has_row = self.ranges[first].hint_target.is_none();

        let mut newest = self.pop_from_range(first)?;
        while self.next_keys.peek().is_some_and(|Reverse((next, _))| *next == key) {
            let Some(Reverse((_, index))) = self.next_keys.pop() else { break };
            newest = newer_copy(newest, self.pop_from_range(index)?);
        }

        // The scan may have skipped a tombstone for this key that is newer than the key's hints.
        if !has_row
            && self.scan.omitted_max > 0
            && let Some(row) = record::load(self.conn, slot, &key)?
        {
            let info = row.record().map(|record| RecordInfo::from_record(record, true));
            newest = newer_copy(newest, info.map(|info| CandidateCopy { info, hint_target: None }));
        }

        let newest_copy = match newest {
            Some(candidate) => self.with_value(candidate, slot, &key)?,
            None => None,
        };
        Ok(Some(MergedKey { key, newest_copy, has_row }))
    }

    /// Removes and returns a range's next record or hint, and pushes the following key onto the
    /// heap. Returns `None` if the removed entry is damaged.
    fn pop_from_range(&mut self, index: usize) -> rusqlite::Result<Option<CandidateCopy>> {
        let range = &mut self.ranges[index];
        let hint_target = range.hint_target;
        let copy = range.buffer.pop_front().and_then(|(_, copy)| copy);

        self.push_head(index)?;
        Ok(copy.map(|info| CandidateCopy { info, hint_target }))
    }

    /// Pushes a range's first key onto the heap, reading another chunk if necessary.
    fn push_head(&mut self, index: usize) -> rusqlite::Result<()> {
        if self.ranges[index].buffer.is_empty() {
            self.read_chunk(index)?;
        }
        if let Some((key, _)) = self.ranges[index].buffer.front() {
            self.next_keys.push(Reverse((key.clone(), index)));
        }
        Ok(())
    }

    /// Advances every range to this position.
    fn seek(&mut self, position: &Bytes) -> rusqlite::Result<()> {
        self.next_keys.clear();
        for index in 0..self.ranges.len() {
            let range = &mut self.ranges[index];
            while range.buffer.front().is_some_and(|(key, _)| key.as_bytes() < &position[..]) {
                range.buffer.pop_front();
            }

            if range.buffer.is_empty()
                && range.next_position.as_ref().is_some_and(|next| next < position)
            {
                range.next_position = Some(position.clone());
                self.start_range(index)?;
            } else {
                self.push_head(index)?;
            }
        }
        Ok(())
    }

    /// Starts reading a range after a seek. Also checks the preceding row, because if that row is
    /// damaged, its real key could lie inside the range.
    fn start_range(&mut self, index: usize) -> rusqlite::Result<()> {
        let ScanRange { slot, hint_target, next_position, .. } = &self.ranges[index];
        if hint_target.is_none()
            && let Some(position) = next_position
            && !slot_walk::is_previous_row_intact(self.conn, self.seed, *slot, position)?
        {
            self.metrics.report_damage_before(*slot, &position.escape_ascii());
            self.uncertain_slots.insert(*slot);
        }
        self.push_head(index)
    }

    fn read_chunk(&mut self, index: usize) -> rusqlite::Result<()> {
        let range = &mut self.ranges[index];
        let Some(from) = range.next_position.take() else { return Ok(()) };

        match range.hint_target {
            None => self.read_records(index, &from)?,
            Some(target) => self.read_hints(index, target, &from)?,
        }

        let range = &mut self.ranges[index];
        // Grow the chunks slowly. A slot that has more keys on this page than estimated usually has
        // only a few more.
        range.rows_requested += range.chunk_rows;
        range.chunk_rows = (range.rows_requested / 2).clamp(2, CHUNK_ROWS_MAX);
        if range.next_position.is_some()
            && let Some((last, _)) = range.buffer.back()
        {
            range.next_position = Some(position_after(last));
        }
        Ok(())
    }

    /// Buffers a chunk of a slot's records, and sets its `next_position` if there may be more.
    fn read_records(&mut self, index: usize, from: &Bytes) -> rusqlite::Result<()> {
        let Self { conn, metrics, seed, uncertain_slots, blobs, .. } = self;
        let prefix = &self.scan.prefix;
        let range = &mut self.ranges[index];
        let slot = range.slot;

        let mut walk = SlotWalk::starting_at(*seed, slot, from);
        let mut select = conn.prepare_cached(row::SCAN_METADATA_FROM)?;
        let mut rows = select.query(params![slot.0, &from[..]])?;

        while let Some(row) = rows.next()? {
            match walk.advance(row)? {
                RowPlacement::InSlot(_) => {}
                RowPlacement::WrongSlot => {
                    let (_, raw_key) = slot_walk::slot_and_key(row)?;
                    metrics.report_damaged_row(
                        slot,
                        &display_key(raw_key),
                        &"key is in the wrong slot",
                    );
                    uncertain_slots.insert(slot);
                    continue;
                }
                RowPlacement::EndOfWalk => return Ok(()),
            }

            if range.omitted_tombstones < range.omitted_tombstones_max
                && walk.key().starts_with(prefix)
                && is_tombstone(row)?
            {
                range.omitted_tombstones += 1;
                continue;
            }

            let Some(key) = read_key(row, RECORD_COLUMN_COUNT, |key| blobs.copy(key)) else {
                metrics.report_damaged_row(slot, &"unreadable", &"invalid key");
                uncertain_slots.insert(slot);
                continue;
            };
            if !key.as_bytes().starts_with(prefix) {
                // The first key without the prefix ends the scan of this slot. If that key is damaged,
                // however, we may be stopping too early, so flag the slot as possibly incomplete.
                if !slot_walk::is_intact(row, *seed)? {
                    metrics.report_damaged_row(
                        slot,
                        &key,
                        &"a row's key is damaged, so the listing may be incomplete",
                    );
                    uncertain_slots.insert(slot);
                }
                return Ok(());
            }

            let copy = read_copy(row, slot, &key, blobs, metrics, "checksum mismatch")?;
            // Do not end the chunk on a damaged row. Its key may sort too high, so resuming after it
            // could skip intact rows. Reading one more row detects that as an ordering error.
            let rows_max = if copy.is_some() { range.chunk_rows } else { CHUNK_ROWS_MAX + 1 };
            range.buffer.push_back((key, copy));
            if range.buffer.len() >= rows_max {
                range.next_position = Some(from.clone());
                return Ok(());
            }
        }
        Ok(())
    }

    /// Reads a chunk of the hints for one node.
    fn read_hints(&mut self, index: usize, target: NodeNum, from: &Bytes) -> rusqlite::Result<()> {
        let Self { conn, metrics, blobs, .. } = self;
        let prefix = &self.scan.prefix;
        let range = &mut self.ranges[index];

        let mut select = conn.prepare_cached(row::SCAN_HINT_METADATA)?;
        let mut rows =
            select.query(params![target.0, range.slot.0, &from[..], range.chunk_rows as i64])?;

        let mut rows_read = 0;
        while let Some(row) = rows.next()? {
            rows_read += 1;
            let Some(key) = read_key(row, RECORD_COLUMN_COUNT, |key| blobs.copy(key)) else {
                // It is safe to skip this damaged hint, because it can never be delivered or returned
                // by a read.
                metrics.report_damaged_row(range.slot, &"unreadable", &"invalid hint key");
                continue;
            };
            if !key.as_bytes().starts_with(prefix) {
                return Ok(());
            }

            let copy = read_copy(row, range.slot, &key, blobs, metrics, "hint checksum mismatch")?;
            range.buffer.push_back((key, copy));
        }

        range.next_position =
            (rows_read == range.chunk_rows && !range.buffer.is_empty()).then(|| from.clone());
        Ok(())
    }

    /// If the scan requests values, loads and verifies any value that is stored outside its row.
    /// Otherwise, returns only the metadata.
    fn with_value(
        &self,
        candidate: CandidateCopy,
        slot: Slot,
        key: &Key,
    ) -> rusqlite::Result<ScannedCopy> {
        let CandidateCopy { info, hint_target } = candidate;
        if !self.scan.values {
            return Ok(Some(RecordInfo { value: None, ..info }));
        }
        let is_omitted = self.scan.omits_huge && info.is_huge_value_omitted();
        if info.tombstone || info.value.is_some() || is_omitted {
            return Ok(Some(info));
        }

        let loaded = match hint_target {
            None => record::load(self.conn, slot, key)?,
            Some(target) => hint::load(self.conn, target, slot, key)?.map(|hint| hint.row),
        };

        let intact_row = loaded.and_then(|LoadedRow { intact_row, .. }| intact_row);
        if intact_row.is_none() {
            self.metrics.report_damaged_row(slot, key, &"checksum mismatch");
        }
        Ok(intact_row.map(|intact_row| RecordInfo::from_record(&intact_row.record, true)))
    }
}

fn read_copy(
    row: &rusqlite::Row<'_>,
    slot: Slot,
    key: &Key,
    blobs: &mut BlobArena,
    metrics: &Metrics,
    damage_reason: &str,
) -> rusqlite::Result<ScannedCopy> {
    Ok(match row::read_info(row, key, |blob| blobs.copy(blob))? {
        RowInfo::Whole(record) => Some(RecordInfo::from_record(&record, true)),
        RowInfo::MetadataOnly(info) => Some(info),
        RowInfo::Damaged => {
            metrics.report_damaged_row(slot, key, &damage_reason);
            None
        }
    })
}
