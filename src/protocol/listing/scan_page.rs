//! The page that a replica returns for a scan: its keys, the keys to skip, and its end.
//!
//! With a delimiter, one live key is enough to show its common prefix. So the replica skips the
//! other keys of the prefix, in all slots. Other replicas may have a newer copy, in which the key
//! is not live. The state machine then asks again from the position after the key, for more keys of
//! the prefix.

use a3_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use a3_types::{Key, RecordInfo, ScanEntry, ScanPage, ScanRequest};
use bytes::Bytes;

use super::{behind, common, prefix_end};

/// The key that the replica must pass to the builder next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanStep {
    /// The next key.
    On,
    /// The first key at or after this position.
    Skip(Bytes),
    /// No key, because the page is complete.
    Stop,
}

#[derive(Debug)]
pub struct ScanPageBuilder<'a> {
    scan: &'a ScanRequest,
    page: ScanPage,
    /// The number of live keys and common prefixes on the page.
    listed: u32,
    bytes: usize,
    /// The common prefix of the last live key, and how many of its live keys are on the page.
    within: Option<(Bytes, u32)>,
}

impl<'a> ScanPageBuilder<'a> {
    pub fn new(scan: &'a ScanRequest) -> Self {
        Self { scan, page: ScanPage::default(), listed: 0, bytes: 0, within: None }
    }

    /// Adds a key with its newest copy; `None` if a copy is damaged. Returns the step to the next
    /// key.
    pub fn tell(&mut self, key: Key, copy: Option<RecordInfo>) -> ScanStep {
        if !key.as_bytes().starts_with(&self.scan.prefix) {
            return ScanStep::Stop;
        }
        self.bytes += key.as_bytes().len() + copy.as_ref().map_or(0, RecordInfo::weight);
        let live = copy.as_ref().is_some_and(|copy| copy.is_live(self.scan.now));
        let skipped = if live { self.sample(&key) } else { None };
        let next = match &skipped {
            Some(common) => prefix_end(common),
            None => Some(behind(&key)),
        };
        self.page.entries.push(ScanEntry { key, copy, skips: skipped.is_some() });
        let full = self.listed >= self.scan.limit
            || self.bytes >= SCAN_BYTES_MAX
            || self.page.entries.len() >= SCAN_ROWS_MAX;
        match (next, skipped) {
            (Some(next), _) if full => {
                self.page.next = Some(next);
                ScanStep::Stop
            }
            (Some(next), Some(_)) => ScanStep::Skip(next),
            (Some(_), None) => ScanStep::On,
            // No key can follow.
            (None, _) => ScanStep::Stop,
        }
    }

    /// Counts a live key. Returns its common prefix if the page has enough keys of it.
    fn sample(&mut self, key: &Key) -> Option<Bytes> {
        let Some(common) = common(&self.scan.prefix, &self.scan.delimiter, key) else {
            self.listed += 1;
            return None;
        };
        match &mut self.within {
            Some((within, samples)) if *within == common => *samples += 1,
            within => {
                *within = Some((Bytes::copy_from_slice(common), 1));
                self.listed += 1;
            }
        }
        self.within
            .clone()
            .filter(|(_, samples)| *samples >= self.scan.samples)
            .map(|(common, _)| common)
    }

    /// Ends the page at this position, where the next one starts. The builder has seen all keys
    /// before it.
    pub fn cut(&mut self, next: Bytes) {
        self.page.next = Some(next);
    }

    pub fn finish(self) -> ScanPage {
        self.page
    }
}

/// Returns the reply of a replica that has these keys. They must be in order.
pub fn tell_all(
    rows: impl IntoIterator<Item = (Key, Option<RecordInfo>)>,
    scan: &ScanRequest,
) -> ScanPage {
    let mut builder = ScanPageBuilder::new(scan);
    let mut from = scan.from.clone().max(scan.prefix.clone());
    for (key, copy) in rows {
        if key.as_bytes() < &from[..] {
            continue;
        }
        if scan.omitted_max > 0 && copy.as_ref().is_some_and(|copy| copy.tombstone) {
            builder.page.has_omitted = true;
            continue;
        }
        match builder.tell(key, copy) {
            ScanStep::On => {}
            ScanStep::Skip(next) => from = next,
            ScanStep::Stop => break,
        }
    }
    builder.finish()
}
