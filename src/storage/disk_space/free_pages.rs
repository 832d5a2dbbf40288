//! Returns the space of free pages to the file system.
//!
//! SQLite keeps a list of its free pages. The leaves of that list "contain no information", and it
//! does not read them (its file format, section 1.5). So they may become holes in the file. No page
//! moves, and writes cost no more. See docs/internals/09-storage.md.
//!
//! Invariants:
//! - The list is read from the file only while the file has all commits, and no reader has an older
//!   snapshot. Holes are made before the next commit.
//! - The file stays open until the last connection is closed. Closing any descriptor of a file
//!   drops all POSIX locks that the process has on it, also those of SQLite.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Duration;

use tokio::time::Instant;

use super::DiskUsage;
use crate::database::connection::PAGE_BYTES;

/// A pass begins if free pages take this part of the file, and at least the bytes that follow.
const UNUSED_PART: u64 = 16;
const UNUSED_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// How long one step may keep commits waiting, and the pages of the largest hole that it makes.
const STEP_TIME: Duration = Duration::from_millis(20);
const HOLE_PAGES_MAX: u64 = 2048;

/// The leaves of the list of free pages. Pages count from 0 here, and from 1 in the file.
pub(crate) struct FreePages {
    bits: Vec<u64>,
    /// The number of all pages.
    pub(crate) pages: u64,
}

impl FreePages {
    /// # Errors
    /// If the file cannot be read, or its list contradicts its header.
    pub(crate) fn read(file: &File) -> io::Result<Self> {
        let damaged = || io::Error::other("the list of free pages is damaged");
        let mut page = [0; PAGE_BYTES as usize];
        let word = |page: &[u8], at: usize| {
            page[4 * at..][..4].iter().fold(0, |word, byte| word << 8 | u64::from(*byte))
        };
        file.read_exact_at(&mut page, 0)?;
        let (pages, mut trunk, mut left) = (word(&page, 7), word(&page, 8), word(&page, 9));
        if pages * PAGE_BYTES > file.metadata()?.len() {
            return Err(damaged());
        }
        let index = |number: u64| (2..=pages).contains(&number).then(|| number - 1);
        let mut bits = vec![0; pages.div_ceil(64) as usize];
        while trunk != 0 {
            file.read_exact_at(&mut page, index(trunk).ok_or_else(damaged)? * PAGE_BYTES)?;
            let leaves = Some(word(&page, 1)).filter(|leaves| leaves + 2 <= PAGE_BYTES / 4);
            let leaves = leaves.ok_or_else(damaged)?;
            left = left.checked_sub(leaves + 1).ok_or_else(damaged)?;
            for at in 0..leaves as usize {
                let leaf = index(word(&page, 2 + at)).ok_or_else(damaged)?;
                bits[leaf as usize / 64] |= 1 << (leaf % 64);
            }
            trunk = word(&page, 0);
        }
        if left == 0 { Ok(Self { bits, pages }) } else { Err(damaged()) }
    }

    pub(crate) fn contains(&self, page: u64) -> bool {
        self.bits.get(page as usize / 64).is_some_and(|bits| bits >> (page % 64) & 1 == 1)
    }

    /// Returns the next free pages that are neighbors.
    fn next_run(&self, from: u64) -> Option<Range<u64>> {
        let first = (from..self.pages).find(|page| self.contains(*page))?;
        let length =
            (first..first + HOLE_PAGES_MAX).take_while(|page| self.contains(*page)).count();
        Some(first..first + length as u64)
    }
}

/// The passes over the file that make holes.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    /// The page at which the running pass continues.
    next: Option<u64>,
    /// The bytes in use when that pass began.
    live_before: u64,
    /// The unused bytes that the last pass could not return.
    left_over: u64,
    has_failed: bool,
}

impl Reclaim {
    /// Whether a pass is running, or should begin.
    pub(crate) fn is_due(&mut self, usage: &DiskUsage) -> bool {
        let unused = usage.allocated.saturating_sub(usage.live);
        if self.next.is_none() && !self.has_failed {
            self.left_over = self.left_over.min(unused);
            if unused - self.left_over >= UNUSED_BYTES_MIN.max(usage.live / UNUSED_PART) {
                (self.next, self.live_before) = (Some(0), usage.live);
            }
        }
        self.next.is_some()
    }

    /// Continues the pass for a moment. See the invariants of this file.
    pub(crate) fn step(&mut self, file: &File, usage: &DiskUsage) {
        match self.next.map_or(Ok(None), |from| make_holes(file, from)) {
            Ok(next) => {
                // Pages that became free behind the pass are for the next one.
                let allocated = file.metadata().map_or(0, |file| file.blocks() * 512);
                self.left_over = allocated.saturating_sub(self.live_before.max(usage.live));
                self.next = next;
            }
            Err(error) => {
                // Users name this target in `LOG_FILTER`, so it does not follow the module path.
                tracing::warn!(target: "a3::storage::room::free_pages", %error, "cannot return free space to the file system; the database reuses it");
                (self.next, self.has_failed) = (None, true);
            }
        }
    }
}

/// Returns the page at which to continue.
fn make_holes(file: &File, mut from: u64) -> io::Result<Option<u64>> {
    let free = FreePages::read(file)?;
    let began = Instant::now();
    while let Some(run) = free.next_run(from) {
        make_hole(file, run.start * PAGE_BYTES, (run.end - run.start) * PAGE_BYTES)?;
        from = run.end;
        if began.elapsed() >= STEP_TIME {
            return Ok(Some(from));
        }
    }
    Ok(None)
}

#[cfg(target_os = "linux")]
fn make_hole(file: &File, at: u64, bytes: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, bytes)?)
}

#[cfg(not(target_os = "linux"))]
fn make_hole(_: &File, _: u64, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
