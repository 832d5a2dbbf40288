//! One sorted input of a scan. It is read in chunks that start small and grow.

use std::collections::VecDeque;

use a3_types::{Direction, Key, KeyRange, NodeNum, Slot};
use bytes::Bytes;
use rusqlite::params;

use super::{Reader, ScannedCopy};
use crate::key_list::Section;
use crate::key_list::chain::ListError;
use crate::tables::row::{self, RECORD_COLUMN_COUNT, read_key};

const CHUNK_KEYS_MAX: usize = 256;

#[derive(Clone, Copy)]
pub(super) enum Source {
    List(Section),
    Hints { target: NodeNum, slot: Slot },
}

/// What an input knows about a key.
pub(super) enum Found {
    /// The key should have a record.
    Entry,
    Hint(NodeNum, Box<ScannedCopy>),
}

pub(super) struct Input {
    source: Source,
    buffer: VecDeque<(Key, Found)>,
    /// The keys after the buffered ones, or `None` if there are no more.
    unread: Option<KeyRange>,
    chunk_keys: usize,
}

impl Input {
    pub(super) fn new(source: Source, range: KeyRange, expected_keys: usize) -> Self {
        let chunk_keys = expected_keys.clamp(1, CHUNK_KEYS_MAX);
        Self { source, buffer: VecDeque::new(), unread: Some(range), chunk_keys }
    }

    /// Returns the next key, reading another chunk if necessary.
    pub(super) fn peek(&mut self, reader: &mut Reader<'_>) -> Result<Option<&Key>, ListError> {
        if self.buffer.is_empty()
            && let Some(range) = self.unread.take()
        {
            self.buffer = match self.source {
                Source::List(section) => self.read_entries(reader, section, &range)?,
                Source::Hints { target, slot } => self.read_hints(reader, target, slot, &range)?,
            };
            if let Some((last, _)) = self.buffer.get(self.chunk_keys - 1) {
                self.unread = Some(range.rest_at(range.direction.past_key(last)));
            }
            self.chunk_keys = (2 * self.chunk_keys).min(CHUNK_KEYS_MAX);
        }
        Ok(self.buffer.front().map(|(key, _)| key))
    }

    pub(super) fn pop(&mut self) -> Option<Found> {
        self.buffer.pop_front().map(|(_, found)| found)
    }

    /// Skips the keys up to `position`.
    pub(super) fn seek(&mut self, direction: Direction, position: &Bytes) {
        while self.buffer.front().is_some_and(|(key, _)| !direction.is_ahead(key, position)) {
            self.buffer.pop_front();
        }

        if self.buffer.is_empty()
            && let Some(range) = &mut self.unread
        {
            *range = range.rest_at(position.clone());
            // The scan will probably skip ahead again after the next key.
            self.chunk_keys = 1;
        }
    }

    fn read_entries(
        &self,
        reader: &mut Reader<'_>,
        section: Section,
        range: &KeyRange,
    ) -> Result<VecDeque<(Key, Found)>, ListError> {
        let copy = |key: &[u8]| reader.blobs.copy(key);
        let keys = section.read_keys(reader.conn, range, self.chunk_keys, copy)?;
        Ok(keys.into_iter().map(|key| (key, Found::Entry)).collect())
    }

    fn read_hints(
        &self,
        reader: &mut Reader<'_>,
        target: NodeNum,
        slot: Slot,
        range: &KeyRange,
    ) -> rusqlite::Result<VecDeque<(Key, Found)>> {
        let mut select = reader.conn.prepare_cached(match range.direction {
            Direction::Forward => row::SCAN_HINT_METADATA_FROM,
            Direction::Reverse => row::SCAN_HINT_METADATA_BEFORE,
        })?;
        let mut rows = select.query(params![target.0, slot.0, &range.start()[..]])?;

        let mut hints = VecDeque::new();
        while hints.len() < self.chunk_keys
            && let Some(row) = rows.next()?
        {
            let Some(key) = read_key(row, RECORD_COLUMN_COUNT, |key| reader.blobs.copy(key)) else {
                // It is safe to skip this damaged hint, because it can never be delivered or returned
                // by a read.
                reader.metrics.report_damaged_row(slot, &"unreadable", &"invalid hint key");
                continue;
            };
            let copy = reader.read_copy(row, slot, &key, "hint checksum mismatch")?;
            if range.contains(&key) {
                hints.push_back((key, Found::Hint(target, Box::new(copy))));
            } else if copy.is_some() {
                // A damaged key must not end the range, because it could hide the later hints.
                break;
            }
        }
        Ok(hints)
    }
}
