//! Lists the keys of some slots in order, by merging the list of keys with the slots' hints.
//!
//! To skip many keys, the scan seeks instead of reading them. It runs in one snapshot, and
//! `protocol::listing` bounds the size of its page.
//!
//! Damage:
//! - A key is reported as damaged if its row has a bad checksum, or is listed but cannot be found.
//! - A slot is reported as doubtful if the list may lack one of its keys. After a broken link,
//!   that is true of every slot.
//!
//! Caveat: a large value is read only if values are requested. Otherwise, the row's columns are
//! taken at face value.

mod input;

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use a3_ports::StoreError;
use a3_protocol::listing::{ScanPageBuilder, ScanStep};
use a3_types::limits::SCAN_ROWS_MAX;
use a3_types::{
    Direction, Key, KeyRange, NodeNum, RecordInfo, ScanPage, ScanRequest, Slot, SlotSet, TokenSeed,
};
use bytes::Bytes;
use rusqlite::{CachedStatement, Connection, Row, params};

use super::blob_arena::BlobArena;
use super::in_snapshot;
use crate::key_list::chain::ListError;
use crate::key_list::slot_keys::is_slot_empty;
use crate::key_list::{Section, gaps};
use crate::metrics::{Metrics, read_error};
use crate::tables::row::{self, LoadedRow, RowInfo};
use crate::tables::{hint, record};
use input::{Found, Input, Source};

/// A page ends after this many keys of other slots, which keeps the scan short.
const FOREIGN_KEYS_MAX: usize = 8 * SCAN_ROWS_MAX;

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

    let page = in_snapshot(conn, || ScanMerge::new(conn, metrics, seed, scan)?.run(targets));
    let page = metrics.unless_key_list_is_damaged(page).map_err(|e| read_error(metrics, e))?;
    Ok(page.unwrap_or_else(|| ScanPage { doubtful: scan.slots, ..ScanPage::default() }))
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

/// The next key of an input. The greatest head is the one that the scan reaches first.
#[derive(PartialEq, Eq)]
struct Head {
    key: Key,
    input: usize,
    direction: Direction,
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_key = self.direction.order(other.key.as_bytes(), self.key.as_bytes());
        by_key.then(other.input.cmp(&self.input))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// What the inputs share.
struct Reader<'a> {
    conn: &'a Connection,
    metrics: &'a Metrics,
    blobs: BlobArena,
}

impl Reader<'_> {
    fn read_copy(
        &mut self,
        row: &Row<'_>,
        slot: Slot,
        key: &Key,
        damage_reason: &str,
    ) -> rusqlite::Result<ScannedCopy> {
        Ok(match row::read_info(row, key, |blob| self.blobs.copy(blob))? {
            RowInfo::Whole(record) => Some(RecordInfo::from_record(&record, true)),
            RowInfo::MetadataOnly(info) => Some(info),
            RowInfo::Damaged => {
                self.metrics.report_damaged_row(slot, key, &damage_reason);
                None
            }
        })
    }
}

struct ScanMerge<'a> {
    reader: Reader<'a>,
    select_row: CachedStatement<'a>,
    seed: TokenSeed,
    scan: &'a ScanRequest,
    range: KeyRange,
    inputs: Vec<Input>,
    heads: BinaryHeap<Head>,
}

impl<'a> ScanMerge<'a> {
    fn new(
        conn: &'a Connection,
        metrics: &'a Metrics,
        seed: TokenSeed,
        scan: &'a ScanRequest,
    ) -> rusqlite::Result<Self> {
        Ok(Self {
            reader: Reader { conn, metrics, blobs: BlobArena::default() },
            select_row: conn.prepare_cached(row::SELECT_METADATA)?,
            seed,
            scan,
            range: scan.range.within(&scan.prefix),
            inputs: Vec::new(),
            heads: BinaryHeap::new(),
        })
    }

    fn run(mut self, targets: &[NodeNum]) -> Result<ScanPage, ListError> {
        let has_omitted = self.open_key_list()?;
        for &target in targets {
            for slot in self.scan.slots.iter() {
                self.open(Source::Hints { target, slot }, 2)?;
            }
        }

        let mut builder = ScanPageBuilder::new(self.scan);
        let mut foreign_keys = 0;
        let mut found = Vec::new();
        while let Some(key) = self.next_key(&mut found)? {
            let slot = key.token(self.seed).slot();
            if !self.scan.slots.contains(slot) {
                foreign_keys += 1;
                if foreign_keys == FOREIGN_KEYS_MAX {
                    builder.end_at(self.range.direction.past_key(&key));
                    break;
                }
                continue;
            }

            let copy = self.newest_copy(slot, &key, &mut found)?;
            match builder.push(key, copy) {
                ScanStep::Continue => {}
                ScanStep::Skip(position) => self.seek(&position)?,
                ScanStep::Stop => break,
            }
        }

        let page = builder.finish();
        let unlisted = gaps::slots_within(self.reader.conn, &self.range, page.next.as_ref())?;
        let doubtful = unlisted.iter().filter(|slot| self.scan.slots.contains(*slot)).collect();
        Ok(ScanPage { doubtful, has_omitted, ..page })
    }

    /// Adds the list of keys to the inputs, and returns whether that leaves out tombstones.
    fn open_key_list(&mut self) -> Result<bool, ListError> {
        // A fallback would otherwise walk through the keys of all its own slots, in vain.
        if self.scan.slots != SlotSet::ALL && !self.has_records()? {
            return Ok(false);
        }

        // With a delimiter, the scan usually skips ahead after each key.
        let has_delimiter = !self.scan.delimiter.is_empty();
        let expected_keys = if has_delimiter { 1 } else { self.scan.limit as usize };
        self.open(Source::List(Section::Live), expected_keys.saturating_add(1))?;

        let deleted = Source::List(Section::Deleted);
        if self.scan.omits_tombstones {
            let mut omitted = Input::new(deleted, self.range.clone(), 1);
            return Ok(omitted.peek(&mut self.reader)?.is_some());
        }
        self.open(deleted, 1)?;
        Ok(false)
    }

    fn has_records(&self) -> rusqlite::Result<bool> {
        for slot in self.scan.slots.iter() {
            if !is_slot_empty(self.reader.conn, self.seed, slot)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn open(&mut self, source: Source, expected_keys: usize) -> Result<(), ListError> {
        self.inputs.push(Input::new(source, self.range.clone(), expected_keys));
        self.push_head(self.inputs.len() - 1)
    }

    fn push_head(&mut self, input: usize) -> Result<(), ListError> {
        if let Some(key) = self.inputs[input].peek(&mut self.reader)? {
            self.heads.push(Head { key: key.clone(), input, direction: self.range.direction });
        }
        Ok(())
    }

    /// Takes the next key from all inputs that have it, and puts what they know into `found`.
    fn next_key(&mut self, found: &mut Vec<Found>) -> Result<Option<Key>, ListError> {
        found.clear();
        let Some(Head { key, mut input, .. }) = self.heads.pop() else { return Ok(None) };
        loop {
            found.extend(self.inputs[input].pop());
            self.push_head(input)?;

            match self.heads.peek() {
                Some(head) if head.key == key => input = head.input,
                _ => return Ok(Some(key)),
            }
            self.heads.pop();
        }
    }

    /// Advances the inputs that are behind this position.
    fn seek(&mut self, position: &Bytes) -> Result<(), ListError> {
        let direction = self.range.direction;
        let mut behind = Vec::new();
        while self.heads.peek().is_some_and(|head| !direction.is_ahead(&head.key, position)) {
            behind.extend(self.heads.pop());
        }

        behind.into_iter().try_for_each(|Head { input, .. }| {
            self.inputs[input].seek(direction, position);
            self.push_head(input)
        })
    }

    /// Returns the newest among the key's record and its hints.
    fn newest_copy(
        &mut self,
        slot: Slot,
        key: &Key,
        found: &mut Vec<Found>,
    ) -> rusqlite::Result<ScannedCopy> {
        // A key that has only hints may still have a tombstone, which the scan is omitting.
        let mut row = self.read_row(slot, key)?;
        if row.is_none() && found.iter().any(|found| matches!(found, Found::Entry)) {
            self.reader.metrics.report_damaged_row(slot, key, &"the listed row is missing");
            row = Some(None);
        }

        let candidate =
            |hint_target, copy: ScannedCopy| copy.map(|info| CandidateCopy { info, hint_target });
        let hints = found.drain(..).filter_map(|found| match found {
            Found::Entry => None,
            Found::Hint(target, copy) => Some(candidate(Some(target), *copy)),
        });
        let copies = row.map(|copy| candidate(None, copy)).into_iter().chain(hints);
        match copies.reduce(newer_copy).flatten() {
            Some(newest) => self.with_value(newest, slot, key),
            None => Ok(None),
        }
    }

    /// Returns `None` if the key has no row.
    fn read_row(&mut self, slot: Slot, key: &Key) -> rusqlite::Result<Option<ScannedCopy>> {
        let mut rows = self.select_row.query(params![slot.0, key.as_bytes()])?;
        rows.next()?
            .map(|row| self.reader.read_copy(row, slot, key, "checksum mismatch"))
            .transpose()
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

        let Reader { conn, metrics, .. } = self.reader;
        let loaded = match hint_target {
            None => record::load(conn, slot, key)?,
            Some(target) => hint::load(conn, target, slot, key)?.map(|hint| hint.row),
        };

        let intact_row = loaded.and_then(|LoadedRow { intact_row, .. }| intact_row);
        if intact_row.is_none() {
            metrics.report_damaged_row(slot, key, &"checksum mismatch");
        }
        Ok(intact_row.map(|intact_row| RecordInfo::from_record(&intact_row.record, true)))
    }
}
