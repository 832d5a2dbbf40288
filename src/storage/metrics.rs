//! The store's metrics, and helpers for counting and logging damaged data.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use a3_ports::StoreError;
use a3_ports::metrics::{self, Counter, Gauge, Histogram};
use a3_types::{Key, Slot, SlotSet, Version};
use parking_lot::Mutex;
use rusqlite::ErrorCode;
use xxhash_rust::xxh3::xxh3_64;

use crate::key_list::chain::ListError;

/// How many distinct damaged keys are counted, which limits the memory for their hashes.
const DAMAGED_KEYS_MAX: usize = 100_000;

metrics::table! {
    STORE_COMMIT_SECONDS: Histogram = "a3_store_commit_duration_seconds",
        "Duration of a group commit, in seconds.";
    STORE_COMMIT_BATCH: Histogram = "a3_store_commit_batch_requests",
        "Number of requests in each group commit.";
    STORE_CHECKPOINTS: Counter = "a3_store_checkpoints_total",
        "Number of write-ahead log checkpoints.";
    STORE_CACHE_HITS: Counter = "a3_store_cache_hits_total",
        "Reads served from the record cache.";
    STORE_CACHE_MISSES: Counter = "a3_store_cache_misses_total",
        "Reads that missed the record cache and went to the database.";
    STORE_WRITABLE: Gauge = "a3_store_writable",
        "Whether the store accepts writes (1) or not (0). It rejects writes if its disk is full or \
         it has stopped.";
    STORE_REJECTED_REPAIRS: Counter = "a3_store_prefix_rejected_repairs_total",
        "Repair writes rejected because of PREFIX_DISK_MAX.";
    pub(crate) STORE_DAMAGED: Counter = "a3_store_damaged_rows_total",
        "Reads of rows that failed their checksum.";
    STORE_DAMAGED_KEYS: Counter = "a3_store_damaged_keys_total",
        "Distinct keys whose rows were found damaged, up to 100,000.";
    STORE_CONFLICTS: Counter = "a3_store_version_conflicts_total",
        "Records found to have the same version but different contents. This should always be 0.";
    HINTS_STORED: Counter = "a3_hints_stored_total",
        "Hints stored by this node since startup.";
    HINTS_DROPPED: Counter = "a3_hints_dropped_total", "Hints dropped without being delivered.";
}

#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) commit_seconds: Histogram,
    pub(crate) commit_batch_size: Histogram,
    pub(crate) checkpoints: Counter,
    pub(crate) cache_hits: Counter,
    pub(crate) cache_misses: Counter,
    pub(crate) writable: Gauge,
    pub(crate) rejected_repairs: Counter,
    pub(crate) hints_stored: Counter,
    pub(crate) hints_dropped: Counter,
    damaged_rows: Counter,
    damaged_keys: Counter,
    damaged_key_hashes: Arc<Mutex<BTreeSet<u64>>>,
    conflicts: Counter,
    /// SQLite's error message for the first damaged page.
    page_error: Arc<OnceLock<String>>,
    /// The slots with damage that the scrub has not heard of yet.
    suspect_slots: Arc<Mutex<SlotSet>>,
    is_key_list_damaged: Arc<AtomicBool>,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Self {
            commit_seconds: metrics::histogram(STORE_COMMIT_SECONDS, &[]),
            commit_batch_size: metrics::histogram(STORE_COMMIT_BATCH, &[]),
            checkpoints: metrics::counter(STORE_CHECKPOINTS, &[]),
            cache_hits: metrics::counter(STORE_CACHE_HITS, &[]),
            cache_misses: metrics::counter(STORE_CACHE_MISSES, &[]),
            writable: metrics::gauge(STORE_WRITABLE, &[]),
            rejected_repairs: metrics::counter(STORE_REJECTED_REPAIRS, &[]),
            hints_stored: metrics::counter(HINTS_STORED, &[]),
            hints_dropped: metrics::counter(HINTS_DROPPED, &[]),
            damaged_rows: metrics::counter(STORE_DAMAGED, &[]),
            damaged_keys: metrics::counter(STORE_DAMAGED_KEYS, &[]),
            damaged_key_hashes: Arc::default(),
            conflicts: metrics::counter(STORE_CONFLICTS, &[]),
            page_error: Arc::default(),
            suspect_slots: Arc::default(),
            is_key_list_damaged: Arc::default(),
        }
    }

    /// Lets damage count once, no matter whether the writer or a reader finds it.
    pub(crate) fn share_damaged_keys_with(&mut self, other: &Self) {
        self.damaged_key_hashes = Arc::clone(&other.damaged_key_hashes);
        self.is_key_list_damaged = Arc::clone(&other.is_key_list_damaged);
    }

    /// Counts and logs a damaged row, and requests an early scrub of its slot.
    pub(crate) fn report_damaged_row(&self, slot: Slot, key: &dyn Display, what: &dyn Display) {
        self.log_damaged_row(slot, key, what);
        self.suspect_slots.lock().insert(slot);
    }

    pub(crate) fn take_suspect_slots(&self) -> SlotSet {
        std::mem::take(&mut self.suspect_slots.lock())
    }

    /// Returns `None` if a read has met a broken chain, and requests a rebuild of the list.
    pub(crate) fn unless_key_list_is_damaged<T>(
        &self,
        read: Result<T, ListError>,
    ) -> rusqlite::Result<Option<T>> {
        match read {
            Ok(found) => Ok(Some(found)),
            Err(ListError::Sqlite(error)) => Err(error),
            Err(ListError::BrokenChain) => {
                self.report_damaged_key_list();
                Ok(None)
            }
        }
    }

    pub(crate) fn report_damaged_key_list(&self) {
        self.damaged_rows.increment(1);
        if !self.is_key_list_damaged.swap(true, Ordering::Relaxed) {
            tracing::error!("the list of keys is damaged, so it will be rebuilt");
        }
    }

    pub(crate) fn is_key_list_damaged(&self) -> bool {
        self.is_key_list_damaged.load(Ordering::Relaxed)
    }

    pub(crate) fn on_key_list_rebuilt(&self) {
        self.is_key_list_damaged.store(false, Ordering::Relaxed);
    }

    /// Counts and logs a damaged row.
    pub(crate) fn log_damaged_row(&self, slot: Slot, key: &dyn Display, what: &dyn Display) {
        self.damaged_rows.increment(1);
        tracing::error!(%slot, %key, %what, "a stored row is damaged and will not be used");

        let mut hashes = self.damaged_key_hashes.lock();
        if hashes.len() < DAMAGED_KEYS_MAX && hashes.insert(xxh3_64(key.to_string().as_bytes())) {
            self.damaged_keys.increment(1);
        }
    }

    /// Remembers the error if it indicates a corrupt database page, as opposed to a single bad row.
    pub(crate) fn record_page_error(&self, error: &rusqlite::Error) {
        if matches!(
            error.sqlite_error_code(),
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase)
        ) {
            self.page_error.get_or_init(|| error.to_string());
        }
    }

    /// Returns the error message for the first damaged page.
    pub(crate) fn page_error(&self) -> Option<&str> {
        self.page_error.get().map(String::as_str)
    }

    /// Counts and logs two different records with the same version.
    pub(crate) fn report_conflict(&self, slot: Slot, key: &Key, version: &Version) {
        self.conflicts.increment(1);
        tracing::error!(
            %slot, %key, %version,
            "two different records have the same version; was an old database file restored?"
        );
    }
}

/// Converts a failed read to [`StoreError::Damaged`], which does not by itself stop the store. Also
/// remembers the error if it points to a damaged page.
pub(crate) fn read_error(metrics: &Metrics, error: rusqlite::Error) -> StoreError {
    metrics.record_page_error(&error);
    StoreError::Damaged(error.to_string())
}

/// Formats the key of a damaged row as [`Key`] does, so that all reports agree on the row's name.
pub(crate) fn display_key(raw_key: &[u8]) -> String {
    match Key::new(raw_key.to_vec()) {
        Ok(key) => key.to_string(),
        Err(_) => raw_key.escape_ascii().to_string(),
    }
}
