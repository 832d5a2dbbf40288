//! A backup without a copy, for a disk that has no space for one: the database file itself.
//!
//! The file does not change while a snapshot is open that began after a complete checkpoint. New
//! writes stay in the log meanwhile. The description cannot be a table, so it is one more page.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use rusqlite::Connection;

use crate::database::connection::PAGE_BYTES;
use crate::disk_space::free_pages::FreePages;

/// The bytes of the header that say whether a database has a write-ahead log, and their value
/// without one. A reader then needs no files beside the backup.
pub(super) const JOURNAL_MODE: std::ops::Range<usize> = 18..20;
const WITHOUT_LOG: u8 = 1;

/// Reads the pages of a snapshot, and then the description.
pub(super) struct SnapshotPages {
    file: Arc<File>,
    free: FreePages,
    description: Vec<u8>,
    pub(super) position: u64,
    /// Its transaction is the snapshot.
    _conn: Connection,
}

impl SnapshotPages {
    pub(super) fn new(conn: Connection, file: Arc<File>, description: Vec<u8>) -> io::Result<Self> {
        Ok(Self { free: FreePages::read(&file)?, file, description, position: 0, _conn: conn })
    }
}

impl Read for SnapshotPages {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (number, offset) = (self.position / PAGE_BYTES, (self.position % PAGE_BYTES) as usize);
        let mut page = [0; PAGE_BYTES as usize];
        if number > self.free.pages {
            return Ok(0);
        } else if number == self.free.pages {
            page.iter_mut().zip(&self.description).for_each(|(byte, from)| *byte = *from);
        } else if !self.free.contains(number) {
            // Free pages stay empty: they have deleted values, and may become holes meanwhile.
            self.file.read_exact_at(&mut page, number * PAGE_BYTES)?;
        }
        if number == 0 {
            page[JOURNAL_MODE].fill(WITHOUT_LOG);
        }
        let read = (&page[offset..]).read(buffer)?;
        self.position += read as u64;
        Ok(read)
    }
}
