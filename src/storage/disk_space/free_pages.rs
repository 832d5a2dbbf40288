//! Returns the space of free pages to the file system.
//!
//! SQLite tracks unused pages in its freelist. The list's leaf pages "contain no information" and
//! are never read (SQLite file format, section 1.5), so holes can be punched in their place. No
//! page has to move, and writes do not get slower. See docs/internals/09-storage.md.
//!
//! Invariants:
//! - The freelist is read only while the file contains every commit and no reader holds an older
//!   snapshot. The holes are punched before the next commit.
//! - The file stays open until the last connection is closed. Closing any descriptor for a file
//!   releases all of the process's POSIX locks on it, including SQLite's.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Duration;

use tokio::time::Instant;

use super::DiskUsage;
use crate::database::connection::PAGE_BYTES;

/// Reclaiming starts once the unused space reaches the live data size divided by this number.
const RECLAIM_THRESHOLD_DIVISOR: u64 = 16;
/// The minimum amount of unused space that is worth reclaiming.
const UNUSED_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// How long each round of hole punching may block commits.
const STEP_TIME_MAX: Duration = Duration::from_millis(20);
const HOLE_PAGES_MAX: u64 = 2048;

/// A bitmap of the freelist's leaf pages. Pages are numbered from 0 here, but from 1 in the file.
pub(crate) struct FreePages {
    bitmap: Vec<u64>,
    /// The total number of pages in the database.
    pub(crate) page_count: u64,
}

impl FreePages {
    /// Reads the freelist directly from the database file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or its freelist contradicts its header.
    pub(crate) fn read(file: &File) -> io::Result<Self> {
        let damaged = || io::Error::other("the list of free pages is damaged");
        let mut page = [0; PAGE_BYTES as usize];

        // The database header gives the file's size, and the freelist's start and length.
        file.read_exact_at(&mut page, 0)?;
        let page_count = read_word(&page, 7);
        let mut trunk = read_word(&page, 8);
        let mut remaining = read_word(&page, 9);
        if page_count * PAGE_BYTES > file.metadata()?.len() {
            return Err(damaged());
        }

        // Each trunk page holds the next trunk's number, a count, and that many leaf page numbers.
        let index = |number: u64| (2..=page_count).contains(&number).then(|| number - 1);
        let mut bitmap = vec![0; page_count.div_ceil(64) as usize];
        while trunk != 0 {
            file.read_exact_at(&mut page, index(trunk).ok_or_else(damaged)? * PAGE_BYTES)?;
            let leaves = read_word(&page, 1);
            if leaves + 2 > PAGE_BYTES / 4 {
                return Err(damaged());
            }

            remaining = remaining.checked_sub(leaves + 1).ok_or_else(damaged)?;
            for offset in 0..leaves as usize {
                let leaf = index(read_word(&page, 2 + offset)).ok_or_else(damaged)?;
                bitmap[leaf as usize / 64] |= 1 << (leaf % 64);
            }
            trunk = read_word(&page, 0);
        }

        if remaining == 0 { Ok(Self { bitmap, page_count }) } else { Err(damaged()) }
    }

    pub(crate) fn contains(&self, page: u64) -> bool {
        self.bitmap.get(page as usize / 64).is_some_and(|bits| bits >> (page % 64) & 1 == 1)
    }

    /// Returns the next run of consecutive free pages.
    fn next_run(&self, from: u64) -> Option<Range<u64>> {
        let first = (from..self.page_count).find(|page| self.contains(*page))?;
        let length =
            (first..first + HOLE_PAGES_MAX).take_while(|page| self.contains(*page)).count();
        Some(first..first + length as u64)
    }
}

/// Returns the big-endian 32-bit word at this index in the page.
fn read_word(page: &[u8], index: usize) -> u64 {
    page[4 * index..][..4].iter().fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// Reclaims free space by making incremental passes over the file and punching holes.
#[derive(Debug, Default)]
pub(crate) struct Reclaimer {
    /// The page at which the current pass over the file resumes, or `None` between passes.
    next_page: Option<u64>,
    /// The bytes in use when the current pass began.
    used_bytes_at_start: u64,
    /// The unused bytes that the last pass could not reclaim.
    unreclaimed_bytes: u64,
    has_failed: bool,
}

impl Reclaimer {
    /// Starts a pass if enough space is unused. Returns whether a pass is running.
    pub(crate) fn is_due(&mut self, usage: &DiskUsage) -> bool {
        let unused = usage.allocated_bytes.saturating_sub(usage.used_bytes);
        if self.next_page.is_none() && !self.has_failed {
            self.unreclaimed_bytes = self.unreclaimed_bytes.min(unused);
            if unused - self.unreclaimed_bytes
                >= UNUSED_BYTES_MIN.max(usage.used_bytes / RECLAIM_THRESHOLD_DIVISOR)
            {
                self.next_page = Some(0);
                self.used_bytes_at_start = usage.used_bytes;
            }
        }
        self.next_page.is_some()
    }

    /// Punches the next batch of holes. Must be called between commits, after a full checkpoint.
    pub(crate) fn punch_next_batch(&mut self, file: &File, usage: &DiskUsage) {
        match self.next_page.map_or(Ok(None), |from| punch_holes(file, from)) {
            Ok(next_page) => {
                // Remember how much unused space is still allocated. Exclude pages freed since this
                // pass began, so that they can trigger another pass.
                let allocated = file.metadata().map_or(0, |file| file.blocks() * 512);
                self.unreclaimed_bytes =
                    allocated.saturating_sub(self.used_bytes_at_start.max(usage.used_bytes));
                self.next_page = next_page;
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot return free space to the file system; the database will reuse it"
                );
                self.next_page = None;
                self.has_failed = true;
            }
        }
    }
}

/// Punches holes until time runs out. Returns the page at which to continue, or `None` when done.
fn punch_holes(file: &File, mut from: u64) -> io::Result<Option<u64>> {
    let free = FreePages::read(file)?;
    let started_at = Instant::now();

    while let Some(run) = free.next_run(from) {
        punch_hole(file, run.start * PAGE_BYTES, (run.end - run.start) * PAGE_BYTES)?;
        from = run.end;
        if started_at.elapsed() >= STEP_TIME_MAX {
            return Ok(Some(from));
        }
    }
    Ok(None)
}

#[cfg(target_os = "linux")]
fn punch_hole(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)?)
}

#[cfg(not(target_os = "linux"))]
fn punch_hole(_: &File, _: u64, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
