//! Scans: the keys of many slots in one order. A scan merges the records of the slots with the
//! hints that are stored for them.
//!
//! Each range is read in chunks, which are small at first. To skip many keys, a scan seeks to the
//! next place. It runs in one snapshot; `protocol::listing` limits its size.
//!
//! Damage:
//! - A row with a wrong checksum is returned as damaged.
//! - A slot is returned as doubtful if it may miss a key. Either a row does not belong to its slot,
//!   or the row before the start of a range is damaged.
//! - Rows out of order fail the whole scan, as they fail every walk.
//!
//! A scan may leave out tombstones, and then verifies only their order. A hint may be older than
//! such a tombstone, so its key is looked up.
//!
//! Caveat: a large value is read only if values are requested. Otherwise its row is returned as its
//! columns say, and verified only by the slot of its key.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use a3_ports::StoreError;
use a3_protocol::listing::{ScanPageBuilder, ScanStep, behind};
use a3_types::{Key, NodeNum, RecordInfo, ScanPage, ScanRequest, Slot, SlotSet, TokenSeed};
use bytes::Bytes;
use rusqlite::{Connection, params};

use crate::metrics::{Metrics, damaged};
use crate::tables::record;
use crate::tables::row::{self, AFTER_RECORD, LoadedRow, RowInfo, is_tombstone, key_of};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};

/// Limit of rows in a chunk.
const CHUNK_MAX: usize = 64;
/// Limit of tombstones that one scan leaves out in a slot. It keeps the scan short.
const OMITTED_MAX: usize = 2_048;

/// Returns the page for this request. Without a seed there are no records.
///
/// # Errors
/// [`StoreError::Damaged`] if the page cannot be read.
pub(crate) fn page(
    conn: &Connection,
    metrics: &Metrics,
    seed: Option<TokenSeed>,
    targets: &[NodeNum],
    scan: &ScanRequest,
) -> Result<ScanPage, StoreError> {
    let Some(seed) = seed else { return Ok(ScanPage::default()) };
    let damaged = |error| damaged(metrics, error);
    conn.execute_batch("BEGIN").map_err(damaged)?;
    let page = ScanMerge::new(conn, metrics, seed, targets, scan).run();
    // SQLite does not commit after it met a damaged page, but it rolls back.
    conn.execute_batch("ROLLBACK").map_err(damaged)?;
    page.map_err(damaged)
}

/// The copy of a key in one range; `None` if it is damaged.
type ScannedCopy = Option<RecordInfo>;

/// One range: the records of a slot, or the hints for one node in it.
struct ScanRange {
    slot: Slot,
    hints_of: Option<NodeNum>,
    read: VecDeque<(Key, ScannedCopy)>,
    /// The place from which to continue; `None` at the end of the range.
    next: Option<Bytes>,
    /// The rows of the next chunk, and of all chunks before it.
    chunk: usize,
    rows_before: usize,
    /// The tombstones that were left out, and how many may be.
    omitted: usize,
    omitted_max: usize,
}

struct ScanMerge<'a> {
    conn: &'a Connection,
    metrics: &'a Metrics,
    seed: TokenSeed,
    scan: &'a ScanRequest,
    ranges: Vec<ScanRange>,
    /// The first key of each range that has one, with the number of the range.
    heads: BinaryHeap<Reverse<(Key, usize)>>,
    doubtful: SlotSet,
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
        // Common prefixes are in every slot; other keys are spread evenly.
        let expected = if scan.delimiter.is_empty() {
            (scan.limit as usize / scan.slots.count().max(1)).min(CHUNK_MAX / 2)
        } else {
            1
        };
        let range = |slot, hints_of, chunk| ScanRange {
            slot,
            hints_of,
            read: VecDeque::new(),
            next: Some(from.clone()),
            chunk,
            rows_before: 0,
            omitted: 0,
            omitted_max: OMITTED_MAX.min(scan.omitted_max as usize),
        };
        let records = scan.slots.iter().map(|slot| range(slot, None, expected + 1));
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
            heads: BinaryHeap::new(),
            doubtful: SlotSet::NONE,
        }
    }

    fn run(mut self) -> rusqlite::Result<ScanPage> {
        for number in 0..self.ranges.len() {
            self.start_range(number)?;
        }
        let mut builder = ScanPageBuilder::new(self.scan);
        while let Some((key, copy, has_row)) = self.next()? {
            // A slot has left out all that it may, so the scan has come as far as it should.
            let is_last = self.scan.omitted_max > 0
                && has_row
                && copy.as_ref().is_some_and(|copy| copy.tombstone);
            let next = is_last.then(|| behind(&key));
            match builder.tell(key, copy) {
                ScanStep::On if is_last => {
                    next.into_iter().for_each(|next| builder.cut(next));
                    break;
                }
                ScanStep::On => {}
                ScanStep::Skip(place) => self.seek(&place)?,
                ScanStep::Stop => break,
            }
        }
        let has_omitted = self.ranges.iter().any(|range| range.omitted > 0);
        Ok(ScanPage { doubtful: self.doubtful, has_omitted, ..builder.finish() })
    }

    /// Returns the next key with its newest copy, and whether a range of records had the key.
    fn next(&mut self) -> rusqlite::Result<Option<(Key, ScannedCopy, bool)>> {
        let Some(Reverse((key, first))) = self.heads.pop() else { return Ok(None) };
        let slot = self.ranges[first].slot;
        // Of equal keys, that of the records comes first.
        let has_row = self.ranges[first].hints_of.is_none();
        let mut newest = self.take(first)?;
        let mut merge = |copy: Option<(RecordInfo, _)>| {
            let both = newest.take().zip(copy);
            newest =
                both.map(|(newest, copy)| if copy.0.supersedes(&newest.0) { copy } else { newest });
        };
        while self.heads.peek().is_some_and(|Reverse((next, _))| *next == key) {
            let Some(Reverse((_, number))) = self.heads.pop() else { break };
            merge(self.take(number)?);
        }
        if !has_row
            && self.scan.omitted_max > 0
            && let Some(omitted) = record::load(self.conn, slot, &key)?
        {
            merge(omitted.record().map(|record| (RecordInfo::of(record, true), None)));
        }
        let copy = match newest {
            Some((info, hints_of)) => self.with_value(info, (slot, &key), hints_of)?,
            None => None,
        };
        Ok(Some((key, copy, has_row)))
    }

    /// Returns the first copy of a range, and puts the range's next key among the heads.
    fn take(&mut self, number: usize) -> rusqlite::Result<Option<(RecordInfo, Option<NodeNum>)>> {
        let range = &mut self.ranges[number];
        let (hints_of, first) = (range.hints_of, range.read.pop_front());
        self.push_head(number)?;
        Ok(first.and_then(|(_, copy)| copy).map(|info| (info, hints_of)))
    }

    /// Puts the first key of a range among the heads.
    fn push_head(&mut self, number: usize) -> rusqlite::Result<()> {
        if self.ranges[number].read.is_empty() {
            self.read_chunk(number)?;
        }
        if let Some((key, _)) = self.ranges[number].read.front() {
            self.heads.push(Reverse((key.clone(), number)));
        }
        Ok(())
    }

    /// Continues every range at this place.
    fn seek(&mut self, place: &Bytes) -> rusqlite::Result<()> {
        self.heads.clear();
        for number in 0..self.ranges.len() {
            let range = &mut self.ranges[number];
            while range.read.front().is_some_and(|(key, _)| key.as_bytes() < &place[..]) {
                range.read.pop_front();
            }
            if range.read.is_empty() && range.next.as_ref().is_some_and(|next| next < place) {
                range.next = Some(place.clone());
                self.start_range(number)?;
            } else {
                self.push_head(number)?;
            }
        }
        Ok(())
    }

    /// Starts to read a range at its next place. The row before the place was not
    /// read, so it is checked.
    fn start_range(&mut self, number: usize) -> rusqlite::Result<()> {
        let ScanRange { slot, hints_of, next, .. } = &self.ranges[number];
        if let (None, Some(place)) = (hints_of, next)
            && !slot_walk::is_intact_before(self.conn, self.seed, *slot, place)?
        {
            self.metrics.damaged(*slot, &place.escape_ascii(), &"the row before that place");
            self.doubtful.insert(*slot);
        }
        self.push_head(number)
    }

    fn read_chunk(&mut self, number: usize) -> rusqlite::Result<()> {
        let range = &mut self.ranges[number];
        let Some(from) = range.next.take() else { return Ok(()) };
        match range.hints_of {
            None => read_records(
                self.conn,
                self.metrics,
                self.seed,
                (range, &from),
                &self.scan.prefix,
                &mut self.doubtful,
            )?,
            Some(target) => {
                read_hints(self.conn, self.metrics, (range, target, &from), &self.scan.prefix)?
            }
        }
        // Half of the slots have more keys in a page than expected, but most of them only a few.
        range.rows_before += range.chunk;
        range.chunk = (range.rows_before / 2).clamp(2, CHUNK_MAX);
        if let Some((last, _)) = range.read.back().filter(|_| range.next.is_some()) {
            range.next = Some(behind(last));
        }
        Ok(())
    }

    /// Adds a large value, if values are requested, and verifies it with its record.
    fn with_value(
        &self,
        info: RecordInfo,
        (slot, key): (Slot, &Key),
        hints_of: Option<NodeNum>,
    ) -> rusqlite::Result<ScannedCopy> {
        if !self.scan.values {
            return Ok(Some(RecordInfo { value: None, ..info }));
        }
        if info.tombstone || info.value.is_some() || self.scan.omits_huge && info.lacks_huge_value()
        {
            return Ok(Some(info));
        }
        let loaded = match hints_of {
            None => record::load(self.conn, slot, key)?,
            Some(target) => {
                row::load_hint(&mut self.conn.prepare_cached(row::SELECT_HINT)?, target, slot, key)?
                    .map(|hint| hint.row)
            }
        };
        let stored = loaded.and_then(|LoadedRow { stored, .. }| stored);
        if stored.is_none() {
            self.metrics.damaged(slot, key, &"checksum");
        }
        Ok(stored.map(|stored| RecordInfo::of(&stored.record, true)))
    }
}

/// Reads a chunk of a slot's records. `next` stays set if there may be more.
fn read_records(
    conn: &Connection,
    metrics: &Metrics,
    seed: TokenSeed,
    (range, from): (&mut ScanRange, &Bytes),
    prefix: &[u8],
    doubtful: &mut SlotSet,
) -> rusqlite::Result<()> {
    let slot = range.slot;
    let mut walk = SlotWalk::at(seed, slot, from);
    let mut select = conn.prepare_cached(row::SCAN_OUTLINES)?;
    let mut rows = select.query(params![slot.0, &from[..]])?;
    while let Some(row) = rows.next()? {
        match walk.place(row)? {
            RowPlacement::Here(_) => {}
            RowPlacement::Stray => {
                let (_, name) = slot_walk::slot_and_key(row)?;
                metrics.damaged(slot, &name.escape_ascii(), &"a key of another slot");
                doubtful.insert(slot);
                continue;
            }
            RowPlacement::End => return Ok(()),
        }
        if range.omitted < range.omitted_max && walk.key().starts_with(prefix) && is_tombstone(row)?
        {
            range.omitted += 1;
            continue;
        }
        let Some(key) = key_of(row, AFTER_RECORD) else {
            metrics.damaged(slot, &"unreadable", &"key");
            doubtful.insert(slot);
            continue;
        };
        if !key.as_bytes().starts_with(prefix) {
            // If the key of this row is damaged, it may hide others, or have the prefix itself.
            if !slot_walk::is_intact(row, seed)? {
                metrics.damaged(slot, &key, &"the row after the prefix");
                doubtful.insert(slot);
            }
            return Ok(());
        }
        let copy = read_copy(row, slot, &key, metrics, "checksum")?;
        // The key of a damaged row may be too great, and hide the rows after it from this page. The
        // next row shows that, as it is out of order.
        let rows_max = if copy.is_some() { range.chunk } else { CHUNK_MAX + 1 };
        range.read.push_back((key, copy));
        if range.read.len() >= rows_max {
            range.next = Some(from.clone());
            return Ok(());
        }
    }
    Ok(())
}

/// Reads a chunk of the hints for one node.
fn read_hints(
    conn: &Connection,
    metrics: &Metrics,
    (range, target, from): (&mut ScanRange, NodeNum, &Bytes),
    prefix: &[u8],
) -> rusqlite::Result<()> {
    let mut select = conn.prepare_cached(row::SCAN_HINT_OUTLINES)?;
    let mut rows = select.query(params![target.0, range.slot.0, &from[..], range.chunk as i64])?;
    let mut seen = 0;
    while let Some(row) = rows.next()? {
        seen += 1;
        let Some(key) = key_of(row, AFTER_RECORD) else {
            // Skipped, as by every read of hints: it cannot be delivered, and no
            // result depends on it.
            metrics.damaged(range.slot, &"unreadable", &"key of a hint");
            continue;
        };
        if !key.as_bytes().starts_with(prefix) {
            return Ok(());
        }
        let copy = read_copy(row, range.slot, &key, metrics, "checksum of a hint")?;
        range.read.push_back((key, copy));
    }
    range.next = (seen == range.chunk && !range.read.is_empty()).then(|| from.clone());
    Ok(())
}

fn read_copy(
    row: &rusqlite::Row<'_>,
    slot: Slot,
    key: &Key,
    metrics: &Metrics,
    what: &str,
) -> rusqlite::Result<ScannedCopy> {
    Ok(match row::read_info(row, key)? {
        RowInfo::Whole(record) => Some(RecordInfo::of(&record, true)),
        RowInfo::Part(info) => Some(info),
        RowInfo::Damaged => {
            metrics.damaged(slot, key, &what);
            None
        }
    })
}
