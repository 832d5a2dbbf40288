//! The disk space. Values are rejected at a watermark, so that a reserve is left for all that
//! frees space or keeps the node running: deletes, expiry, the purge, the clock, revocations.
//! Deletes and expiry stop before its last quarter, which the purge needs to free their tombstones.
//!
//! A prefix may have a lower watermark. It depends on the size of the whole database, so no bytes
//! are counted by prefix. A store that rejects only such values is not full.
//!
//! Caveats:
//! - The file system does not report a quota. Only a failed write shows it, and it has no reserve.
//! - Other programs may take the reserve. The spare file then leaves space for a start.

pub(crate) mod free_pages;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use a3_ports::CallKind;
use a3_types::{DiskFault, PrefixRules};
use rusqlite::Connection;
use tokio::time::Instant;

use super::database::connection::PAGE_BYTES;
use super::database::wal::{CheckpointMode, checkpoint};
use super::engine::Mutation;
use super::status::StoreStatus;

const MIB: u64 = 1024 * 1024;
/// The reserve is this part of the disk, within the limits that follow.
const RESERVE_PART: u64 = 32;
const RESERVE_BYTES_MIN: u64 = 4 * MIB;
const RESERVE_BYTES_MAX: u64 = 64 * MIB;
/// The log may take this part of the free space, and at least the bytes that follow.
const LOG_PART: u64 = 8;
const LOG_BYTES_MIN: u64 = MIB;
/// The spare file, and its size.
const SPARE: &str = "spare";
const SPARE_BYTES: u64 = MIB;
/// Other programs use the disk, too. So no measurement counts for longer than this.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// The sizes of the disk and of the store's files, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUsage {
    pub(crate) total: u64,
    pub(crate) free: u64,
    /// The length of the database file, and the part of it that takes space on the disk.
    pub(crate) length: u64,
    pub(crate) allocated: u64,
    /// The pages in use, also those that are only in the log yet.
    pub(crate) live: u64,
    pub(crate) log: u64,
    /// The part of the log that is not in the database yet. A checkpoint may need as much space.
    pub(crate) waiting: u64,
}

impl DiskUsage {
    pub(crate) fn reserve(&self) -> u64 {
        (self.total / RESERVE_PART).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
    }

    /// Returns the bytes that are left for values. It is negative below the watermark.
    pub(crate) fn headroom(&self) -> i64 {
        if self.total == 0 {
            // Some FUSE file systems report no sizes.
            return i64::MAX / 2;
        }
        let [free, reserve] = [self.free, self.reserve()].map(|bytes| bytes as i64);
        // A file system that compresses allocates less than the pages have.
        let unused = (self.allocated as i64 - self.live as i64).max(-(self.log as i64));
        // Free pages take new values, but the log needs free space.
        (free + unused - reserve).min(self.space_for_deletes() - reserve / 4)
    }

    /// Returns the bytes that the database can have. Files of other programs are not a part of it.
    fn capacity(&self) -> i64 {
        self.live as i64 + self.headroom()
    }

    /// Returns the bytes that are left for rows without a value. A log that took more could not be
    /// copied into the database, and so would never become shorter.
    fn space_for_deletes(&self) -> i64 {
        if self.total == 0 {
            return i64::MAX / 2;
        }
        self.free as i64 - self.waiting as i64 - self.reserve() as i64 / 4
    }
}

/// Measures the disk of a store.
pub(crate) struct Disk {
    pub(crate) database: PathBuf,
    wal: PathBuf,
    wal_bytes_max: u64,
    /// The files that SQLite has open, with their inodes.
    opened: Vec<(PathBuf, u64)>,
    /// The limit of the log by the last measurement. It falls with the free space.
    log_limit: AtomicU64,
}

impl Disk {
    pub(crate) fn new(database: PathBuf, wal: PathBuf, wal_bytes_max: u64) -> Self {
        let with_inode = |path: &PathBuf| Some((path.clone(), fs::metadata(path).ok()?.ino()));
        let opened = [&database, &wal].into_iter().filter_map(with_inode).collect();
        Self { database, wal, wal_bytes_max, opened, log_limit: AtomicU64::new(wal_bytes_max) }
    }

    pub(crate) fn log_limit(&self) -> u64 {
        self.log_limit.load(Ordering::Relaxed)
    }

    /// Returns the sizes that need no connection. Those that cannot be read are 0.
    pub(crate) fn files(&self) -> DiskUsage {
        let (total, free) = space(&self.database).unwrap_or_default();
        let database = fs::metadata(&self.database);
        let (length, allocated) = database.map_or((0, 0), |file| (file.len(), file.blocks() * 512));
        let log = fs::metadata(&self.wal).map_or(0, |file| file.len());
        DiskUsage { total, free, length, allocated, live: length, log, waiting: 0 }
    }

    /// Stops the store if one of its files was deleted or replaced. Writes to the open file would
    /// still succeed, and would be lost at the next start.
    pub(crate) fn check_files(&self, status: &StoreStatus) {
        for (path, inode) in &self.opened {
            let is_gone = match fs::metadata(path) {
                Ok(file) => file.ino() != *inode,
                Err(error) => {
                    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
                }
            };
            if !is_gone {
                continue;
            }

            let reason =
                format!("{} was deleted or replaced while the node was running", path.display());
            if *path == self.wal {
                // The open log is intact, so the last checkpoint can still save its commits.
                status.stop_writing(reason);
            } else {
                status.fail(reason);
            }
        }
    }

    /// Returns all sizes, and tells the status whether values fit.
    pub(crate) fn measure(&self, conn: &Connection, status: &StoreStatus) -> DiskUsage {
        self.check_files(status);
        let mut usage = self.files();
        usage.live = live_bytes(conn).unwrap_or(usage.live);
        usage.waiting =
            checkpoint(conn, &CheckpointMode::Noop).map_or(0, |(_, log)| log.waiting_bytes());
        if usage.total > 0 {
            let limit = ((usage.free + usage.log) / LOG_PART).max(LOG_BYTES_MIN);
            self.log_limit.store(limit.min(self.wal_bytes_max), Ordering::Relaxed);
        }
        if status.fault() == Some(DiskFault::Full) && usage.headroom() > 0 {
            usage = DiskUsage { free: usage.reserve(), allocated: usage.live, waiting: 0, ..usage };
        }
        status.set_watermark(usage.headroom() <= 0);
        usage
    }

    /// Creates the spare file if there is space.
    pub(crate) fn keep_spare(&self, usage: &DiskUsage) {
        let spare = self.database.with_file_name(SPARE);
        if usage.headroom() > SPARE_BYTES as i64 && !spare.exists() {
            // A part of it is as good as there can be.
            let _ = fs::write(spare, vec![0; SPARE_BYTES as usize]);
        }
    }
}

/// Deletes the spare file beside a database if the disk has almost no space.
pub(crate) fn free_spare(database: &Path) {
    let spare = database.with_file_name(SPARE);
    if space(&spare).is_ok_and(|(_, free)| free < SPARE_BYTES / 4) {
        // Without it, the next write reports the full disk.
        let _ = fs::remove_file(spare);
    }
}

/// Returns the size of the disk that has a file, and the free bytes that this process may use.
pub(crate) fn space(path: &Path) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize).min(i64::MAX as u64 / 4);
    Ok((bytes(disk.f_blocks), bytes(disk.f_bavail)))
}

/// Returns the bytes of the pages that are in use.
pub(crate) fn live_bytes(conn: &Connection) -> rusqlite::Result<u64> {
    let pages = |pragma| conn.pragma_query_value(None, pragma, |row| row.get::<_, u32>(0));
    Ok(u64::from(pages("page_count")?.saturating_sub(pages("freelist_count")?)) * PAGE_BYTES)
}

/// The space that the writer may use until it measures again.
#[derive(Debug, Default)]
pub(crate) struct Allowance {
    usage: DiskUsage,
    spent: i64,
    measured: Option<Instant>,
}

impl Allowance {
    pub(crate) fn new(usage: DiskUsage) -> Self {
        Self { usage, spent: 0, measured: Some(Instant::now()) }
    }

    /// Whether the disk must be measured again. Far from the watermark that is seldom.
    pub(crate) fn is_outdated(&self) -> bool {
        self.spent >= self.usage.headroom() / 8
            || self.measured.is_none_or(|at| at.elapsed() >= MEASURE_EVERY)
    }

    /// Whether a value would pass the watermark of its prefix, on a disk that is not full. The
    /// `watermarks` are in percent of the capacity.
    pub(crate) fn is_prefix_full(
        &self,
        change: &Mutation,
        kind: CallKind,
        watermarks: &PrefixRules<u8>,
    ) -> bool {
        // A slot transfer has no such limit, as one prefix must not stop a topology change.
        let (Mutation::Write { key, .. }
        | Mutation::Hint { key, .. }
        | Mutation::Accept { key, .. }) = change
        else {
            return false;
        };
        let Some(percent) = watermarks.of(key).filter(|percent| *percent < 100) else {
            return false;
        };

        // Replicas reach the watermark at different moments, so repair may pass it. However, it
        // stops halfway to a full disk, or it would fill a small disk from a larger one.
        let reserved = self.usage.capacity() / 100 * i64::from(100 - percent);
        let for_others = if kind == CallKind::Client { reserved } else { reserved / 2 };

        let headroom = self.usage.headroom();
        change.has_value() && headroom > 0 && headroom - self.spent - cost_of(change) < for_others
    }

    /// Whether a mutation may be applied. If so, it counts as spent. `is_stored` tells whether the
    /// disk has its value already.
    pub(crate) fn admits(
        &mut self,
        change: &Mutation,
        kind: CallKind,
        is_stored: impl FnOnce() -> bool,
    ) -> bool {
        if change.adds_rows() && self.usage.space_for_deletes() <= self.spent {
            return false;
        }
        let cost = cost_of(change);
        let left = self.usage.headroom() - self.spent;
        // The last value may cross the watermark, so that the disk is then plainly full.
        let fits = left + self.usage.reserve() as i64 / 2 >= cost;
        if !change.has_value() || fits && (left > 0 || kind == CallKind::ReadRepair) {
            self.spent += cost;
        } else if is_stored() {
            self.spent += PAGE_BYTES as i64;
        } else {
            return false;
        }
        true
    }
}

/// The contents go into the log and into the database, and may split a page.
fn cost_of(change: &Mutation) -> i64 {
    2 * change.content_bytes() as i64 + PAGE_BYTES as i64
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, Hlc, Key, Record, Token, Version, Writer};

    use super::*;
    use CallKind::{Background, Client, ReadRepair};

    /// A disk of 400 MiB, which has a reserve of 12.5 MiB.
    fn usage(free_mib: u64, unused_mib: u64) -> DiskUsage {
        let (live, allocated) = (300 * MIB, (300 + unused_mib) * MIB);
        let (total, free) = (400 * MIB, free_mib * MIB);
        DiskUsage { total, free, length: allocated, allocated, live, log: MIB, waiting: 0 }
    }

    fn write(content: Content) -> Mutation {
        let (key, written) = (Key::new("k").unwrap(), Hlc(1));
        let record = Record::seal(&key, Version::plain(written, Writer(1)), written, content);
        Mutation::Write { token: Token(0), key, record }
    }

    fn value(mib: u64) -> Mutation {
        write(Content::value(vec![0; (mib * MIB) as usize]))
    }

    fn admits(usage: DiskUsage, change: &Mutation, kind: CallKind) -> bool {
        Allowance::new(usage).admits(change, kind, || false)
    }

    #[test]
    fn reserve_takes_deletes_but_no_new_values() {
        assert!(admits(usage(13, 0), &value(1), Client));
        assert!(!admits(usage(13, 0), &value(8), Client));
        assert!(!admits(usage(12, 0), &value(0), Client));
        assert!(admits(usage(4, 0), &write(Content::Tombstone), Background));
    }

    #[test]
    fn last_quarter_of_the_reserve_is_for_the_checkpoint_and_the_node() {
        let delete = write(Content::Tombstone);
        assert!(!admits(usage(3, 0), &delete, Client));
        assert!(!admits(DiskUsage { waiting: 8 * MIB, ..usage(11, 0) }, &delete, Client));
        assert!(admits(usage(0, 0), &Mutation::ReserveClock(Hlc(1)), Client));
    }

    #[test]
    fn read_may_use_half_of_the_reserve_but_repair_may_not() {
        assert!(admits(usage(12, 0), &value(1), ReadRepair));
        assert!(!admits(usage(12, 0), &value(1), Background));
        assert!(!admits(usage(7, 0), &value(1), ReadRepair));
    }

    #[test]
    fn value_that_is_stored_already_needs_the_space_of_a_delete() {
        let admits = |free| Allowance::new(usage(free, 0)).admits(&value(30), Client, || true);
        assert_eq!([admits(4), admits(3)], [true, false]);
    }

    #[test]
    fn free_pages_are_space_while_the_log_has_space() {
        assert!(admits(usage(12, 5), &value(1), Client));
        assert!(!admits(usage(1, 50), &value(0), Client));
    }

    #[test]
    fn values_of_one_batch_add_up() {
        let mut allowance = Allowance::new(usage(17, 0));
        let admitted = (0..9).filter(|_| allowance.admits(&value(1), Client, || false));
        assert_eq!(admitted.count(), 3);
        assert!(allowance.is_outdated());
    }

    fn is_prefix_full(usage: DiskUsage, change: &Mutation, kind: CallKind) -> bool {
        let watermarks = [("k".to_owned(), 80)].into_iter().collect();
        Allowance::new(usage).is_prefix_full(change, kind, &watermarks)
    }

    #[test]
    fn prefix_stops_at_its_watermark_and_its_repair_halfway_to_a_full_disk() {
        let stops =
            |kind| [95, 85, 50, 45].map(|free| is_prefix_full(usage(free, 0), &value(1), kind));
        assert_eq!(stops(Client), [false, true, true, true]);
        assert_eq!([stops(Background), stops(ReadRepair)], [[false, false, false, true]; 2]);
        assert!(is_prefix_full(usage(95, 0), &value(8), Client));
    }

    #[test]
    fn watermark_of_a_prefix_ignores_deletes_and_the_files_of_others() {
        assert!(!is_prefix_full(usage(20, 0), &write(Content::Tombstone), Client));
        let shared = DiskUsage { live: MIB, allocated: MIB, ..usage(40, 0) };
        let (unknown, full) = (DiskUsage::default(), usage(12, 0));
        for usage in [shared, unknown, full] {
            assert!(!is_prefix_full(usage, &value(1), Client), "{usage:?}");
        }
    }

    #[test]
    fn compression_and_unknown_sizes_do_not_look_full() {
        assert!(DiskUsage { allocated: 30 * MIB, ..usage(50, 0) }.headroom() > 0);
        assert!(DiskUsage::default().headroom() > 0);
    }
}
