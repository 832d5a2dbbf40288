//! Backs up the live database file directly, for when the disk has no space for a copy.
//!
//! The file does not change as long as a snapshot that was opened after a full checkpoint stays
//! open, because new writes remain in the write-ahead log. The backup's metadata cannot be added to
//! the live database as a table, so it is sent as an extra page at the end.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use rusqlite::Connection;

use crate::database::connection::PAGE_BYTES;
use crate::disk_space::free_pages::FreePages;

/// The header bytes that say whether a database uses a write-ahead log.
pub(super) const JOURNAL_MODE_HEADER_RANGE: std::ops::Range<usize> = 18..20;
/// The header value for a database without a write-ahead log. Backups use it so that SQLite does
/// not create log files when it opens them.
const ROLLBACK_JOURNAL_MODE: u8 = 1;

/// Streams an in-place backup: every page of the database snapshot, followed by one extra page that
/// holds the backup's metadata.
pub(super) struct SnapshotPages {
    file: Arc<File>,
    free_pages: FreePages,
    metadata_page: Vec<u8>,
    pub(super) position: u64,
    /// Holds the snapshot open.
    _conn: Connection,
}

impl SnapshotPages {
    pub(super) fn new(conn: Connection, file: Arc<File>, description: Vec<u8>) -> io::Result<Self> {
        Ok(Self {
            free_pages: FreePages::read(&file)?,
            file,
            metadata_page: description,
            position: 0,
            _conn: conn,
        })
    }
}

impl Read for SnapshotPages {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let page_index = self.position / PAGE_BYTES;
        let offset = (self.position % PAGE_BYTES) as usize;
        if page_index > self.free_pages.page_count {
            return Ok(0);
        }

        // Send zeros for free pages. They may still contain deleted values, and their disk space
        // may be reclaimed at any time.
        let mut page = [0; PAGE_BYTES as usize];
        if page_index == self.free_pages.page_count {
            let length = self.metadata_page.len().min(page.len());
            page[..length].copy_from_slice(&self.metadata_page[..length]);
        } else if !self.free_pages.contains(page_index) {
            self.file.read_exact_at(&mut page, page_index * PAGE_BYTES)?;
        }
        if page_index == 0 {
            page[JOURNAL_MODE_HEADER_RANGE].fill(ROLLBACK_JOURNAL_MODE);
        }

        let read = (&page[offset..]).read(buffer)?;
        self.position += read as u64;
        Ok(read)
    }
}
