//! The in-memory totals and hash sums of the store's rows, which every commit updates.
//!
//! Invariants:
//! - The counters reflect a commit before its replies are sent.
//! - A recount of a slot is exact. It opens its snapshot while holding the commit gate, so the
//!   snapshot contains exactly the changes that the counters reflected at that moment.
//! - Hash sums are returned only for slots where they are exact. Overwriting a damaged row makes
//!   the slot's sums uncertain, because that row's contribution is unknown. If a recount is already
//!   running, the slot is recounted again afterward.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::{HintTotals, StoreTotals};
use a3_types::{HashSum, Leaf, NodeNum, Slot};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rusqlite::Connection;
use smallvec::SmallVec;

use super::hashtree::{HashTree, HashTreeChange};
use crate::tables::row;
use crate::tables::slot_count::SlotCount;

/// The changes that a transaction makes to the counters once it is committed.
#[derive(Debug, Default)]
pub(crate) struct CounterChanges {
    pub(crate) row_changes: SmallVec<[HashTreeChange; 16]>,
    /// The new hint totals of all targets; `None` if no hint changed.
    pub(crate) hint_totals: Option<HintCounters>,
}

/// The totals of the stored hints, by target.
#[derive(Clone, Debug, Default)]
pub(crate) struct HintCounters {
    pub(crate) by_target: BTreeMap<NodeNum, HintTotals>,
}

impl HintCounters {
    /// Counts all hints in the database. This is only needed at startup.
    pub(crate) fn load(conn: &Connection) -> rusqlite::Result<Self> {
        let mut by_target = BTreeMap::new();
        let mut select = conn.prepare(row::SELECT_HINT_TOTALS)?;
        let mut rows = select.query([])?;

        while let Some(row) = rows.next()? {
            let int = |column| row.get::<_, i64>(column).map(|n| n as u64);
            let totals =
                HintTotals { count: int(1)?, bytes: int(3)?, oldest_ms: int(2)?, dropped: 0 };
            by_target.insert(NodeNum(row.get(0)?), totals);
        }
        Ok(Self { by_target })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.by_target.values().map(|t| t.bytes).sum()
    }

    pub(super) fn count(&self) -> u64 {
        self.by_target.values().map(|t| t.count).sum()
    }
}

/// Tracks whether a slot's counters are accurate, or must be recomputed from its rows.
#[derive(Clone, Copy, Debug)]
struct RecountState {
    /// Whether the slot needs a recount.
    is_due: bool,
    has_exact_totals: bool,
    has_exact_sums: bool,
    /// How many times the slot's Merkle hashes have been invalidated.
    invalidation_count: u64,
    /// Whether the last recount failed.
    has_failed: bool,
    /// Whether a write was rejected because of a damaged row.
    has_rejected_write: bool,
}

impl RecountState {
    const NEEDS_RECOUNT: RecountState = RecountState {
        is_due: true,
        has_exact_totals: false,
        has_exact_sums: false,
        invalidation_count: 0,
        has_failed: false,
        has_rejected_write: false,
    };

    fn invalidate_hashes(&mut self) {
        self.is_due = true;
        self.has_exact_sums = false;
        self.invalidation_count += 1;
        self.has_rejected_write = false;
    }
}

struct RecordCounters {
    slot_counts: Box<[SlotCount]>,
    total: SlotCount,
    tree: HashTree,
    recounts: Box<[RecountState]>,
    is_closing: bool,
}

impl RecordCounters {
    fn merge(&mut self, slot: Slot, change: SlotCount, sign: i64) {
        self.slot_counts[slot.index()].merge(change, sign);
        self.total.merge(change, sign);
    }

    fn take_slot_to_recount(&mut self) -> Option<Slot> {
        let slot = Slot::all().find(|slot| self.recounts[slot.index()].is_due)?;
        let recount = &mut self.recounts[slot.index()];
        recount.is_due = false;
        recount.has_failed = false;
        Some(slot)
    }

    fn has_failed_recount(&self) -> bool {
        self.recounts.iter().any(|recount| recount.has_failed)
    }
}

/// A slot's totals and Merkle hashes, recomputed from its rows.
pub(crate) struct SlotRecount {
    pub(crate) count: SlotCount,
    /// The hash of each Merkle leaf, or `None` if the seed for hashing keys is not known yet.
    pub(crate) leaf_hashes: Option<Vec<HashSum>>,
}

/// A slot's counters at the moment that a recount opened its snapshot.
pub(crate) struct CounterSnapshot {
    count: SlotCount,
    leaf_hashes: Vec<HashSum>,
    invalidation_count: u64,
}

/// The counters of a store, shared by its threads and by callers that need totals.
pub(crate) struct Counters {
    commit_lock: Mutex<()>,
    record_counters: Mutex<RecordCounters>,
    /// Wakes the counter thread when a slot needs a recount or the store is closing.
    recount_wakeup: Condvar,
    hint_counters: Mutex<HintCounters>,
    hint_count: AtomicU64,
    /// The total size of the stored hints when a new one was last rejected for lack of space. It is
    /// 0 if hint storage is not full.
    hint_bytes_at_last_rejection: AtomicU64,
    file_bytes: AtomicU64,
    wal_bytes: AtomicU64,
}

impl Counters {
    pub(crate) fn new(hints: HintCounters) -> Self {
        let rows = RecordCounters {
            slot_counts: vec![SlotCount::default(); Slot::COUNT].into(),
            total: SlotCount::default(),
            tree: HashTree::new(),
            recounts: vec![RecountState::NEEDS_RECOUNT; Slot::COUNT].into(),
            is_closing: false,
        };

        Self {
            commit_lock: Mutex::new(()),
            record_counters: Mutex::new(rows),
            recount_wakeup: Condvar::new(),
            hint_count: AtomicU64::new(hints.count()),
            hint_bytes_at_last_rejection: AtomicU64::new(0),
            hint_counters: Mutex::new(hints),
            file_bytes: AtomicU64::new(0),
            wal_bytes: AtomicU64::new(0),
        }
    }

    /// Takes the lock that blocks commits. The writer holds it from the start of each transaction
    /// until the counters are updated, so any other holder sees counters that match the database.
    pub(crate) fn commit_lock(&self) -> MutexGuard<'_, ()> {
        self.commit_lock.lock()
    }

    /// Applies a commit's changes to the counters. The caller must hold the `commit_lock` lock.
    pub(crate) fn apply(&self, changes: CounterChanges) {
        if !changes.row_changes.is_empty() {
            let mut rows = self.record_counters.lock();
            for HashTreeChange { leaf, count_delta, hash_delta, needs_recount } in
                changes.row_changes
            {
                rows.merge(leaf.slot(), count_delta, 1);
                rows.tree.add(leaf, hash_delta);
                if needs_recount {
                    rows.recounts[leaf.slot().index()].invalidate_hashes();
                    self.recount_wakeup.notify_one();
                }
            }
        }

        if let Some(hints) = changes.hint_totals {
            self.hint_count.store(hints.count(), Ordering::Release);
            *self.hint_counters.lock() = hints;
        }
    }

    /// Returns a slot's counters as the baseline for a recount. The caller must hold the
    /// `commit_lock` lock across this call and the opening of its database snapshot, so that the
    /// two match.
    pub(crate) fn snapshot(&self, slot: Slot) -> CounterSnapshot {
        let rows = self.record_counters.lock();
        let invalidation_count = rows.recounts[slot.index()].invalidation_count;
        CounterSnapshot {
            count: rows.slot_counts[slot.index()],
            leaf_hashes: rows.tree.leaf_hashes(slot),
            invalidation_count,
        }
    }

    /// Corrects a slot's counters after a recount. `found` holds the recounted values, and
    /// `baseline` holds the counters from when the recount began. Adding only the difference
    /// preserves any changes committed in the meantime.
    pub(crate) fn apply_recount(
        &self,
        slot: Slot,
        found: &SlotRecount,
        baseline: &CounterSnapshot,
    ) {
        let mut rows = self.record_counters.lock();
        rows.merge(slot, found.count, 1);
        rows.merge(slot, baseline.count, -1);
        if let Some(leaves) = &found.leaf_hashes {
            rows.tree.apply_recount(slot, leaves, &baseline.leaf_hashes);
        }

        let recount = &mut rows.recounts[slot.index()];
        recount.has_exact_totals = true;
        recount.has_exact_sums = found.leaf_hashes.is_some()
            && recount.invalidation_count == baseline.invalidation_count;
    }

    /// Invalidates a slot's Merkle hashes and schedules a recount.
    pub(crate) fn invalidate_hashes(&self, slot: Slot) {
        self.record_counters.lock().recounts[slot.index()].invalidate_hashes();
        self.recount_wakeup.notify_one();
    }

    /// Records that a write was rejected because of a damaged row in this slot.
    pub(crate) fn on_write_rejected(&self, slot: Slot) {
        self.record_counters.lock().recounts[slot.index()].has_rejected_write = true;
    }

    /// Records that a recount failed, so that it is retried later.
    pub(super) fn on_recount_failed(&self, slot: Slot) {
        self.record_counters.lock().recounts[slot.index()].has_failed = true;
    }

    /// Returns a slot that needs a recount.
    pub(crate) fn take_slot_to_recount(&self) -> Option<Slot> {
        self.record_counters.lock().take_slot_to_recount()
    }

    /// Waits for a slot that needs a recount. Returns `None` after [`Counters::stop_recounts`]. A
    /// failed recount is retried after `retry_after`, or when the slot's hashes are invalidated
    /// again.
    pub(super) fn wait_for_slot_to_recount(&self, retry_after: Duration) -> Option<Slot> {
        let mut rows = self.record_counters.lock();
        loop {
            if rows.is_closing {
                return None;
            }
            if let Some(slot) = rows.take_slot_to_recount() {
                return Some(slot);
            }

            if !rows.has_failed_recount() {
                self.recount_wakeup.wait(&mut rows);
            } else if self.recount_wakeup.wait_for(&mut rows, retry_after).timed_out() {
                for recount in &mut rows.recounts {
                    recount.is_due |= recount.has_failed;
                }
            }
        }
    }

    pub(crate) fn stop_recounts(&self) {
        self.record_counters.lock().is_closing = true;
        self.recount_wakeup.notify_all();
    }

    /// Returns each slot's Merkle hash in order, with `None` for slots that need a recount.
    pub(crate) fn slot_sums(&self) -> Vec<Option<HashSum>> {
        let rows = self.record_counters.lock();
        Slot::all()
            .map(|slot| rows.recounts[slot.index()].has_exact_sums.then(|| rows.tree.slot(slot)))
            .collect()
    }

    /// Returns the hashes of a slot's Merkle leaves in order, or `None` if the slot needs a
    /// recount.
    pub(crate) fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.slot(slot).map(|(_, leaves)| leaves)
    }

    /// Returns a slot's totals and leaf hashes, or `None` if the slot needs a recount.
    pub(super) fn slot(&self, slot: Slot) -> Option<(SlotCount, Vec<HashSum>)> {
        let rows = self.record_counters.lock();
        rows.recounts[slot.index()]
            .has_exact_sums
            .then(|| (rows.slot_counts[slot.index()], rows.tree.leaf_hashes(slot)))
    }

    /// Initializes a slot's counters from the values saved at shutdown, which avoids a recount.
    /// Must be called before anything else changes the counters.
    pub(crate) fn restore(&self, slot: Slot, count: SlotCount, leaves: &[HashSum]) {
        let mut rows = self.record_counters.lock();
        rows.merge(slot, count, 1);
        rows.tree.apply_recount(slot, leaves, &[HashSum::default(); Leaf::PER_SLOT]);
        rows.recounts[slot.index()] = RecountState {
            is_due: false,
            has_exact_totals: true,
            has_exact_sums: true,
            ..RecountState::NEEDS_RECOUNT
        };
    }

    /// Returns the total size of a slot's records, or `None` if it has not been counted yet.
    pub(crate) fn stored_bytes(&self, slot: Slot) -> Option<u64> {
        let rows = self.record_counters.lock();
        rows.recounts[slot.index()]
            .has_exact_totals
            .then(|| rows.slot_counts[slot.index()].bytes.max(0) as u64)
    }

    /// Returns the number of tombstones in a slot, or `None` if it has not been counted yet.
    pub(crate) fn tombstone_count(&self, slot: Slot) -> Option<u64> {
        let rows = self.record_counters.lock();
        rows.recounts[slot.index()]
            .has_exact_totals
            .then(|| rows.slot_counts[slot.index()].tombstones.max(0) as u64)
    }

    pub(crate) fn hints(&self) -> HintCounters {
        self.hint_counters.lock().clone()
    }

    pub(crate) fn on_hint_rejected(&self, stored_bytes: u64) {
        self.hint_bytes_at_last_rejection.store(stored_bytes, Ordering::Relaxed);
    }

    /// Whether hint storage is full. After a hint is rejected for lack of space, this stays true
    /// until usage has dropped by 10%.
    pub(crate) fn is_hint_storage_full(&self) -> bool {
        let full_at = self.hint_bytes_at_last_rejection.load(Ordering::Relaxed);
        if full_at > 0 && self.hint_counters.lock().bytes() < full_at - full_at / 10 {
            self.hint_bytes_at_last_rejection.store(0, Ordering::Relaxed);
            return false;
        }
        full_at > 0
    }

    /// Returns the nodes for which hints are stored. Takes no lock if there are no hints.
    pub(crate) fn hint_targets(&self) -> SmallVec<[NodeNum; 4]> {
        if self.hint_count.load(Ordering::Acquire) == 0 {
            return SmallVec::new();
        }

        self.hint_counters
            .lock()
            .by_target
            .iter()
            .filter(|(_, totals)| totals.count > 0)
            .map(|(target, _)| *target)
            .collect()
    }

    pub(crate) fn set_file_sizes(&self, file_bytes: u64, wal_bytes: u64) {
        self.file_bytes.store(file_bytes, Ordering::Relaxed);
        self.wal_bytes.store(wal_bytes, Ordering::Relaxed);
    }

    pub(crate) fn totals(&self, writable: bool) -> StoreTotals {
        let rows = self.record_counters.lock();
        // A slot's totals may be negative until it has been counted.
        let non_negative = |n: i64| n.max(0) as u64;

        StoreTotals {
            keys: non_negative(rows.total.keys),
            tombstones: non_negative(rows.total.tombstones),
            bytes: non_negative(rows.total.bytes),
            counted: rows.recounts.iter().all(|recount| recount.has_exact_totals),
            file_bytes: self.file_bytes.load(Ordering::Relaxed),
            wal_bytes: self.wal_bytes.load(Ordering::Relaxed),
            writable,
            rejecting: Slot::all()
                .filter(|slot| rows.recounts[slot.index()].has_rejected_write)
                .collect(),
        }
    }
}
