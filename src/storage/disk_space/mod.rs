//! Disk space accounting. New values are rejected once disk usage reaches a threshold, the
//! *watermark*. This leaves a reserve for the writes that free space or keep the node running:
//! deletes, expiry, purges, clock reservations and token revocations. Deletes and expiry may not
//! use the last quarter of the reserve, which the purge needs to remove their tombstones.
//!
//! A key prefix can be given a lower watermark. That watermark is compared with the size of the
//! whole database, since usage is not tracked per prefix. Reaching it rejects only that prefix's
//! values, and does not mark the store as full.
//!
//! No hints are stored for values rejected by a prefix's watermark, because they would displace all
//! other hints. Repair stops halfway between it and a full disk, because a larger disk keeps the
//! writes that the others rejected, and copying them all would fill the others.
//!
//! Each replica decides for itself whether it has enough space, because the coordinator's health
//! view would show freed space a second late.
//!
//! Caveats:
//! - The file system does not report quotas. Only a failed write reveals one, so no reserve is
//!   kept.
//! - Other processes may use up the reserve. Deleting the spare file then lets the node start.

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
use super::database::files::filesystem_space;
use super::database::wal::{CheckpointMode, checkpoint};
use super::engine::Mutation;
use super::status::StoreStatus;

const MIB: u64 = 1024 * 1024;
/// The reserve is the disk size divided by this number, clamped to the limits below.
const RESERVE_DIVISOR: u64 = 32;
const RESERVE_BYTES_MIN: u64 = 4 * MIB;
const RESERVE_BYTES_MAX: u64 = 64 * MIB;
/// The write-ahead log is limited to the free space divided by this number. A lack of space never
/// pushes the limit below [`WAL_LIMIT_BYTES_MIN`].
const WAL_LIMIT_DIVISOR: u64 = 8;
const WAL_LIMIT_BYTES_MIN: u64 = MIB;
/// A ballast file that is deleted to make space if the disk is completely full at startup.
const SPARE_FILE: &str = "spare";
const SPARE_BYTES: u64 = MIB;
/// Other processes also use the disk, so a measurement is only trusted for this long.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// The sizes of the disk and of the store's files, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUsage {
    pub(crate) total_bytes: u64,
    pub(crate) free_bytes: u64,
    /// The apparent length of the database file.
    pub(crate) file_length: u64,
    /// The disk space that the database file occupies, which excludes holes.
    pub(crate) allocated_bytes: u64,
    /// The size of the pages in use, including those that so far exist only in the log.
    pub(crate) used_bytes: u64,
    pub(crate) wal_bytes: u64,
    /// The size of the part of the write-ahead log that has not been checkpointed. The next
    /// checkpoint may grow the database file by this much.
    pub(crate) uncheckpointed_bytes: u64,
}

impl DiskUsage {
    pub(crate) fn reserve_bytes(&self) -> u64 {
        (self.total_bytes / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
    }

    /// Returns the bytes available for new values. The result is negative if disk usage has grown
    /// into the space reserved for deletes and maintenance.
    pub(crate) fn headroom_bytes(&self) -> i64 {
        if self.total_bytes == 0 {
            // Some FUSE file systems report no sizes.
            return i64::MAX / 2;
        }

        let free = self.free_bytes as i64;
        let reserve = self.reserve_bytes() as i64;
        // On a compressing file system, the allocated size can be smaller than the live data.
        let unused =
            (self.allocated_bytes as i64 - self.used_bytes as i64).max(-(self.wal_bytes as i64));
        // New values can reuse free pages, but the log needs actual free disk space.
        (free + unused - reserve).min(self.space_for_deletes() - reserve / 4)
    }

    /// Returns the size to which the database can grow, given what else is on the disk.
    fn capacity(&self) -> i64 {
        self.used_bytes as i64 + self.headroom_bytes()
    }

    /// Returns the space available for deletes and other writes without a value. If the log grew by
    /// more than this, there would not be enough space to checkpoint it.
    fn space_for_deletes(&self) -> i64 {
        if self.total_bytes == 0 {
            return i64::MAX / 2;
        }
        self.free_bytes as i64 - self.uncheckpointed_bytes as i64 - self.reserve_bytes() as i64 / 4
    }
}

/// Measures the disk that holds the store's files.
pub(crate) struct Disk {
    pub(crate) database_path: PathBuf,
    wal_path: PathBuf,
    wal_bytes_max: u64,
    /// The files that SQLite has open, with their inodes.
    open_files: Vec<(PathBuf, u64)>,
    /// The log's size limit as of the last measurement. It shrinks as the disk fills up.
    wal_limit_bytes: AtomicU64,
}

impl Disk {
    pub(crate) fn new(database_path: PathBuf, wal_path: PathBuf, wal_bytes_max: u64) -> Self {
        let with_inode = |path: &PathBuf| Some((path.clone(), fs::metadata(path).ok()?.ino()));
        let open_files = [&database_path, &wal_path].into_iter().filter_map(with_inode).collect();
        Self {
            database_path,
            wal_path,
            wal_bytes_max,
            open_files,
            wal_limit_bytes: AtomicU64::new(wal_bytes_max),
        }
    }

    pub(crate) fn wal_limit_bytes(&self) -> u64 {
        self.wal_limit_bytes.load(Ordering::Relaxed)
    }

    /// Returns the sizes that the file system reports, using 0 for any that cannot be read.
    pub(crate) fn measure_files(&self) -> DiskUsage {
        let (total_bytes, free_bytes) = filesystem_space(&self.database_path).unwrap_or_default();
        let database = fs::metadata(&self.database_path);
        let (length, allocated) = database.map_or((0, 0), |file| (file.len(), file.blocks() * 512));
        let wal_bytes = fs::metadata(&self.wal_path).map_or(0, |file| file.len());
        DiskUsage {
            total_bytes,
            free_bytes,
            file_length: length,
            allocated_bytes: allocated,
            used_bytes: length,
            wal_bytes,
            uncheckpointed_bytes: 0,
        }
    }

    /// Stops the store if one of its files was deleted or replaced. Writes to the open file would
    /// still succeed, and would be lost at the next start.
    pub(crate) fn check_files(&self, status: &StoreStatus) {
        for (path, inode) in &self.open_files {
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
            if *path == self.wal_path {
                // SQLite can still read the deleted log through its open descriptor, so allow the
                // checkpoint at shutdown to copy it into the database.
                status.stop_writing(reason);
            } else {
                status.fail(reason);
            }
        }
    }

    /// Measures disk usage, adjusts the write-ahead log's size limit, and records in `status`
    /// whether the disk is too full for new values.
    pub(crate) fn measure(&self, conn: &Connection, status: &StoreStatus) -> DiskUsage {
        self.check_files(status);

        let mut usage = self.measure_files();
        usage.used_bytes = live_bytes(conn).unwrap_or(usage.used_bytes);
        usage.uncheckpointed_bytes =
            checkpoint(conn, &CheckpointMode::Noop).map_or(0, |(_, log)| log.uncopied_bytes());

        if usage.total_bytes > 0 {
            let limit =
                ((usage.free_bytes + usage.wal_bytes) / WAL_LIMIT_DIVISOR).max(WAL_LIMIT_BYTES_MIN);
            self.wal_limit_bytes.store(limit.min(self.wal_bytes_max), Ordering::Relaxed);
        }

        if status.fault() == Some(DiskFault::Full) && usage.headroom_bytes() > 0 {
            // Simulate a disk on which only the reserve is left.
            usage = DiskUsage {
                free_bytes: usage.reserve_bytes(),
                allocated_bytes: usage.used_bytes,
                uncheckpointed_bytes: 0,
                ..usage
            };
        }
        status.set_watermark_reached(usage.headroom_bytes() <= 0);
        usage
    }

    /// Creates [`SPARE_FILE`] if it is missing and there is enough disk space.
    pub(crate) fn ensure_spare_file(&self, usage: &DiskUsage) {
        let spare = self.database_path.with_file_name(SPARE_FILE);
        if usage.headroom_bytes() > SPARE_BYTES as i64 && !spare.exists() {
            // This is best effort: even a partially written file helps.
            let _ = fs::write(spare, vec![0; SPARE_BYTES as usize]);
        }
    }
}

/// Deletes [`SPARE_FILE`] if the disk is almost completely full, so that the node can start.
pub(crate) fn release_spare_file(database: &Path) {
    let spare = database.with_file_name(SPARE_FILE);
    if filesystem_space(&spare).is_ok_and(|(_, free)| free < SPARE_BYTES / 4) {
        // If this fails, the next write will report the full disk.
        let _ = fs::remove_file(spare);
    }
}

/// Returns the total size of the pages in use.
pub(crate) fn live_bytes(conn: &Connection) -> rusqlite::Result<u64> {
    let pages = |pragma| conn.pragma_query_value(None, pragma, |row| row.get::<_, u32>(0));
    Ok(u64::from(pages("page_count")?.saturating_sub(pages("freelist_count")?)) * PAGE_BYTES)
}

/// How much space the writer may use before it has to measure the disk again.
#[derive(Debug, Default)]
pub(crate) struct WriteBudget {
    usage: DiskUsage,
    spent_bytes: i64,
    measured_at: Option<Instant>,
}

impl WriteBudget {
    pub(crate) fn new(usage: DiskUsage) -> Self {
        Self { usage, spent_bytes: 0, measured_at: Some(Instant::now()) }
    }

    /// Whether disk usage must be measured again. The fuller the disk, the more often it is
    /// measured.
    pub(crate) fn is_outdated(&self) -> bool {
        self.spent_bytes >= self.usage.headroom_bytes() / 8
            || self.measured_at.is_none_or(|at| at.elapsed() >= MEASURE_INTERVAL)
    }

    /// Whether the mutation's value would push disk usage over the limit configured for its key
    /// prefix, even though the disk is not full. `watermarks` holds those limits, as percentages of
    /// the capacity.
    pub(crate) fn is_prefix_full(
        &self,
        mutation: &Mutation,
        kind: CallKind,
        watermarks: &PrefixRules<u8>,
    ) -> bool {
        // Slot transfers are exempt, because one full prefix must not block a topology change.
        let (Mutation::Write { key, .. }
        | Mutation::Hint { key, .. }
        | Mutation::Accept { key, .. }) = mutation
        else {
            return false;
        };
        let Some(percent) = watermarks.lookup(key).filter(|percent| *percent < 100) else {
            return false;
        };

        // Repair writes may exceed the prefix's disk limit, because replicas reach that limit at
        // different times. However, they may use only half of the space above the limit, so that a
        // replica with a larger disk cannot fill this node's disk.
        let reserved = self.usage.capacity() / 100 * i64::from(100 - percent);
        let for_others = if kind == CallKind::Client { reserved } else { reserved / 2 };

        let headroom = self.usage.headroom_bytes();
        mutation.has_value()
            && headroom > 0
            && headroom - self.spent_bytes - disk_cost(mutation) < for_others
    }

    /// Returns whether there is space for a mutation, and if so, charges its cost to the budget.
    /// `is_stored` reports whether the mutation's value is already on disk.
    pub(crate) fn try_charge(
        &mut self,
        mutation: &Mutation,
        kind: CallKind,
        is_stored: impl FnOnce() -> bool,
    ) -> bool {
        if mutation.adds_rows() && self.usage.space_for_deletes() <= self.spent_bytes {
            return false;
        }

        let cost = disk_cost(mutation);
        let remaining = self.usage.headroom_bytes() - self.spent_bytes;
        // Allow one value to overshoot the disk limit by up to half of the reserve. Otherwise,
        // usage would stay just below the limit, and the store would never report itself as full.
        let fits = remaining + self.usage.reserve_bytes() as i64 / 2 >= cost;
        let accepts_value = fits && (remaining > 0 || kind == CallKind::ReadRepair);

        if !mutation.has_value() || accepts_value {
            self.spent_bytes += cost;
        } else if is_stored() {
            self.spent_bytes += PAGE_BYTES as i64;
        } else {
            return false;
        }
        true
    }
}

/// Estimates the space that a mutation needs. Its content is written to both the log and the
/// database, and may split a page.
fn disk_cost(mutation: &Mutation) -> i64 {
    2 * mutation.content_bytes() as i64 + PAGE_BYTES as i64
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, Hlc, Key, Record, Token, Version, WriterId};

    use super::*;
    use CallKind::{Background, Client, ReadRepair};

    /// A disk of 400 MiB, which has a reserve of 12.5 MiB.
    fn usage(free_mib: u64, unused_mib: u64) -> DiskUsage {
        let allocated = (300 + unused_mib) * MIB;
        DiskUsage {
            total_bytes: 400 * MIB,
            free_bytes: free_mib * MIB,
            file_length: allocated,
            allocated_bytes: allocated,
            used_bytes: 300 * MIB,
            wal_bytes: MIB,
            uncheckpointed_bytes: 0,
        }
    }

    fn write(content: Content) -> Mutation {
        let key = Key::new("k").unwrap();
        let written = Hlc(1);
        let record = Record::new(&key, Version::plain(written, WriterId(1)), written, content);
        Mutation::Write { token: Token(0), key, record }
    }

    fn value(mib: u64) -> Mutation {
        write(Content::value(vec![0; (mib * MIB) as usize]))
    }

    fn admits(usage: DiskUsage, mutation: &Mutation, kind: CallKind) -> bool {
        WriteBudget::new(usage).try_charge(mutation, kind, || false)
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
        assert!(!admits(
            DiskUsage { uncheckpointed_bytes: 8 * MIB, ..usage(11, 0) },
            &delete,
            Client
        ));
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
        let admits =
            |free| WriteBudget::new(usage(free, 0)).try_charge(&value(30), Client, || true);
        assert_eq!([admits(4), admits(3)], [true, false]);
    }

    #[test]
    fn free_pages_are_usable_only_while_the_log_has_space() {
        assert!(admits(usage(12, 5), &value(1), Client));
        assert!(!admits(usage(1, 50), &value(0), Client));
    }

    #[test]
    fn values_of_one_batch_add_up() {
        let mut allowance = WriteBudget::new(usage(17, 0));
        let admitted = (0..9).filter(|_| allowance.try_charge(&value(1), Client, || false));
        assert_eq!(admitted.count(), 3);
        assert!(allowance.is_outdated());
    }

    fn is_prefix_full(usage: DiskUsage, mutation: &Mutation, kind: CallKind) -> bool {
        let watermarks = [("k".to_owned(), 80)].into_iter().collect();
        WriteBudget::new(usage).is_prefix_full(mutation, kind, &watermarks)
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
    fn prefix_watermark_ignores_deletes_and_unrelated_files() {
        assert!(!is_prefix_full(usage(20, 0), &write(Content::Tombstone), Client));

        let shared = DiskUsage { used_bytes: MIB, allocated_bytes: MIB, ..usage(40, 0) };
        let unknown = DiskUsage::default();
        let full = usage(12, 0);
        for usage in [shared, unknown, full] {
            assert!(!is_prefix_full(usage, &value(1), Client), "{usage:?}");
        }
    }

    #[test]
    fn compression_and_unknown_sizes_do_not_look_full() {
        assert!(DiskUsage { allocated_bytes: 30 * MIB, ..usage(50, 0) }.headroom_bytes() > 0);
        assert!(DiskUsage::default().headroom_bytes() > 0);
    }
}
