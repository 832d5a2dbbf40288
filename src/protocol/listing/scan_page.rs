//! Builds a replica's reply to a scan.
//!
//! With a delimiter, one live key proves that its common prefix exists, so the replica skips the
//! remaining keys with that prefix, in all slots. If another replica knows that this key has been
//! deleted, the coordinator scans again from just after the key.

use a3_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use a3_types::{Direction, Key, KeyRange, RecordInfo, ScanEntry, ScanPage, ScanRequest};
use bytes::Bytes;

use super::common_prefix;

/// Tells the replica where to continue its scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanStep {
    /// Continue with the next key.
    Continue,
    /// Skip ahead to this position.
    Skip(Bytes),
    /// Stop, because the page is complete.
    Stop,
}

#[derive(Debug)]
pub struct ScanPageBuilder<'a> {
    scan: &'a ScanRequest,
    range: KeyRange,
    page: ScanPage,
    /// The number of live keys and common prefixes on the page.
    listed_count: u32,
    bytes: usize,
    /// The common prefix of the last live key, and how many live keys on the page share that
    /// prefix.
    current_prefix: Option<(Bytes, u32)>,
}

impl<'a> ScanPageBuilder<'a> {
    pub fn new(scan: &'a ScanRequest) -> Self {
        Self {
            scan,
            range: scan.range.within(&scan.prefix),
            page: ScanPage::default(),
            listed_count: 0,
            bytes: 0,
            current_prefix: None,
        }
    }

    /// Adds a key, and returns where the scan should continue. `copy` is the key's newest copy, or
    /// `None` if one of its copies is damaged.
    pub fn push(&mut self, key: Key, copy: Option<RecordInfo>) -> ScanStep {
        if !self.range.contains(&key) {
            return ScanStep::Stop;
        }

        self.bytes += key.as_bytes().len() + copy.as_ref().map_or(0, RecordInfo::message_bytes);
        let is_live = copy.as_ref().is_some_and(|copy| copy.is_live(self.scan.now));
        let skipped_prefix = if is_live { self.count_live_key(&key) } else { None };
        self.page.entries.push(ScanEntry { key, copy, skips: skipped_prefix.is_some() });
        if skipped_prefix.is_none() && !self.is_full() {
            return ScanStep::Continue;
        }

        let direction = self.range.direction;
        let next = match &skipped_prefix {
            Some(common) => direction.past_prefix(common),
            None => self.page.entries.last().map(|entry| direction.past_key(&entry.key)),
        };
        let Some(next) = next else { return ScanStep::Stop };
        if self.is_full() {
            self.page.next = Some(next);
            return ScanStep::Stop;
        }
        ScanStep::Skip(next)
    }

    fn is_full(&self) -> bool {
        self.listed_count >= self.scan.limit
            || self.bytes >= SCAN_BYTES_MAX
            || self.page.entries.len() >= SCAN_ROWS_MAX
    }

    /// Counts a live key toward the page's limit. Returns the key's common prefix if the remaining
    /// keys with that prefix can now be skipped.
    fn count_live_key(&mut self, key: &Key) -> Option<Bytes> {
        let Some(common) = common_prefix(&self.scan.prefix, &self.scan.delimiter, key) else {
            self.listed_count += 1;
            return None;
        };

        match &mut self.current_prefix {
            Some((current_prefix, samples)) if *current_prefix == common => *samples += 1,
            current_prefix => {
                *current_prefix = Some((Bytes::copy_from_slice(common), 1));
                self.listed_count += 1;
            }
        }

        let (prefix, samples) = self.current_prefix.as_ref()?;
        (*samples >= self.scan.samples).then(|| prefix.clone())
    }

    /// Ends the page early. All keys up to `next` must already have been added.
    pub fn end_at(&mut self, next: Bytes) {
        self.page.next = Some(next);
    }

    pub fn finish(self) -> ScanPage {
        self.page
    }
}

/// Runs a scan over in-memory rows, which must be sorted by key.
pub fn scan_rows(
    mut rows: impl DoubleEndedIterator<Item = (Key, Option<RecordInfo>)>,
    scan: &ScanRequest,
) -> ScanPage {
    let mut builder = ScanPageBuilder::new(scan);
    let mut position = builder.range.start();
    let direction = scan.range.direction;
    let rows = std::iter::from_fn(|| match direction {
        Direction::Forward => rows.next(),
        Direction::Reverse => rows.next_back(),
    });

    for (key, copy) in rows {
        if !direction.is_ahead(&key, &position) {
            continue;
        }
        if scan.omits_tombstones && copy.as_ref().is_some_and(|copy| copy.tombstone) {
            builder.page.has_omitted = true;
            continue;
        }

        match builder.push(key, copy) {
            ScanStep::Continue => {}
            ScanStep::Skip(next) => position = next,
            ScanStep::Stop => break,
        }
    }
    builder.finish()
}
