//! Splits long reads into chunks and pages, so that no snapshot is held for long.

use rusqlite::Connection;

use crate::metrics::Metrics;

/// A long scan that is split into chunks, each of which is read in its own short-lived snapshot.
pub(crate) trait ChunkedScan {
    /// Reads the next chunk. Returns `false` after the last one.
    fn read_chunk(&mut self, conn: &Connection, metrics: &Metrics) -> rusqlite::Result<bool>;
}

/// A page is full once its keys and contents reach this size.
pub(crate) const PAGE_BYTES_MAX: usize = 1024 * 1024;

/// Collects items into a page until it reaches its item limit or [`PAGE_BYTES_MAX`].
pub(crate) struct PageBuilder<T> {
    pub(crate) items: Vec<T>,
    bytes: usize,
    limit: usize,
}

impl<T> PageBuilder<T> {
    pub(crate) fn new(limit: usize) -> Self {
        Self { items: Vec::new(), bytes: 0, limit }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.items.len() >= self.limit || self.bytes >= PAGE_BYTES_MAX
    }

    pub(crate) fn add(&mut self, item: T, bytes: u64) {
        self.items.push(item);
        self.bytes += bytes as usize;
    }
}
