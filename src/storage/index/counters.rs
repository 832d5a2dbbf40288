//! The counters of a store: the totals and hash sums of its rows, in memory. Each
//! commit updates them.
//!
//! Invariants:
//! - The counters have a commit before its replies are sent.
//! - A recount of a slot is exact. Its snapshot is opened between two commits (under the gate), so
//!   it has exactly the changes that the counters had by then.
//! - Hash sums are returned only for slots where they are exact. A write over a damaged row makes
//!   those of its slot uncertain, since it is unknown what the row had added. A recount that is
//!   already running does not change that: the slot is recounted once more.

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
    pub(crate) rows: SmallVec<[HashTreeChange; 16]>,
    /// The new hint totals of all targets; `None` if no hint changed.
    pub(crate) hints: Option<HintCounters>,
}

/// The totals of the stored hints, by target.
#[derive(Clone, Debug, Default)]
pub(crate) struct HintCounters {
    pub(crate) targets: BTreeMap<NodeNum, HintTotals>,
}

impl HintCounters {
    /// Counts all hints. Only the start does this.
    pub(crate) fn load(conn: &Connection) -> rusqlite::Result<Self> {
        let mut targets = BTreeMap::new();
        let mut select = conn.prepare(row::HINT_TOTALS)?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let int = |column| row.get::<_, i64>(column).map(|n| n as u64);
            let totals =
                HintTotals { count: int(1)?, bytes: int(3)?, oldest_ms: int(2)?, dropped: 0 };
            targets.insert(NodeNum(row.get(0)?), totals);
        }
        Ok(Self { targets })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.targets.values().map(|t| t.bytes).sum()
    }

    pub(super) fn count(&self) -> u64 {
        self.targets.values().map(|t| t.count).sum()
    }
}

/// The state of a slot's counters.
#[derive(Clone, Copy, Debug)]
struct RecountState {
    /// The slot needs a recount.
    due: bool,
    counted: bool,
    summed: bool,
    /// How often the sums became uncertain.
    times_uncertain: u64,
    /// The last recount failed.
    failed: bool,
    /// A damaged row rejected a write.
    rejecting: bool,
}

impl RecountState {
    const DUE: RecountState = RecountState {
        due: true,
        counted: false,
        summed: false,
        times_uncertain: 0,
        failed: false,
        rejecting: false,
    };

    fn mark_uncertain(&mut self) {
        *self = RecountState {
            due: true,
            summed: false,
            times_uncertain: self.times_uncertain + 1,
            rejecting: false,
            ..*self
        };
    }
}

struct RecordCounters {
    slots: Box<[SlotCount]>,
    all: SlotCount,
    tree: HashTree,
    recounts: Box<[RecountState]>,
    closing: bool,
}

impl RecordCounters {
    fn merge(&mut self, slot: Slot, change: SlotCount, sign: i64) {
        self.slots[slot.index()].merge(change, sign);
        self.all.merge(change, sign);
    }

    fn take_due(&mut self) -> Option<Slot> {
        let slot = Slot::all().find(|slot| self.recounts[slot.index()].due)?;
        let recount = &mut self.recounts[slot.index()];
        (recount.due, recount.failed) = (false, false);
        Some(slot)
    }

    fn any_failed(&self) -> bool {
        self.recounts.iter().any(|recount| recount.failed)
    }
}

/// The totals and hash sums of a slot, counted from its rows.
pub(crate) struct SlotRecount {
    pub(crate) count: SlotCount,
    /// `None` if the tokens of the rows are unknown.
    pub(crate) leaves: Option<Vec<HashSum>>,
}

/// The counters of a slot when a snapshot of it was opened.
pub(crate) struct CounterSnapshot {
    count: SlotCount,
    leaves: Vec<HashSum>,
    times_uncertain: u64,
}

/// The counters of a store, shared by its threads and by callers that need totals.
pub(crate) struct Counters {
    gate: Mutex<()>,
    rows: Mutex<RecordCounters>,
    /// Signals that a slot needs a recount, or that recounts stop.
    due: Condvar,
    hints: Mutex<HintCounters>,
    hints_kept: AtomicU64,
    /// The bytes of all hints when one was last rejected for lack of space, or 0.
    hints_full_at: AtomicU64,
    file_bytes: AtomicU64,
    wal_bytes: AtomicU64,
}

impl Counters {
    pub(crate) fn new(hints: HintCounters) -> Self {
        let rows = RecordCounters {
            slots: vec![SlotCount::default(); Slot::COUNT].into(),
            all: SlotCount::default(),
            tree: HashTree::new(),
            recounts: vec![RecountState::DUE; Slot::COUNT].into(),
            closing: false,
        };
        Self {
            gate: Mutex::new(()),
            rows: Mutex::new(rows),
            due: Condvar::new(),
            hints_kept: AtomicU64::new(hints.count()),
            hints_full_at: AtomicU64::new(0),
            hints: Mutex::new(hints),
            file_bytes: AtomicU64::new(0),
            wal_bytes: AtomicU64::new(0),
        }
    }

    /// The writer holds the gate during each transaction, until the counters have it. So any other
    /// holder is between two commits.
    pub(crate) fn gate(&self) -> MutexGuard<'_, ()> {
        self.gate.lock()
    }

    /// Adds the changes of a commit. The caller holds the gate.
    pub(crate) fn apply(&self, changes: CounterChanges) {
        if !changes.rows.is_empty() {
            let mut rows = self.rows.lock();
            for HashTreeChange { leaf, count, sum, doubtful } in changes.rows {
                rows.merge(leaf.slot(), count, 1);
                rows.tree.add(leaf, sum);
                if doubtful {
                    rows.recounts[leaf.slot().index()].mark_uncertain();
                    self.due.notify_one();
                }
            }
        }
        if let Some(hints) = changes.hints {
            self.hints_kept.store(hints.count(), Ordering::Release);
            *self.hints.lock() = hints;
        }
    }

    /// Returns the counters of a slot. The caller holds the gate, and opens its snapshot under it.
    pub(crate) fn booked(&self, slot: Slot) -> CounterSnapshot {
        let rows = self.rows.lock();
        let times_uncertain = rows.recounts[slot.index()].times_uncertain;
        CounterSnapshot {
            count: rows.slots[slot.index()],
            leaves: rows.tree.leaves(slot),
            times_uncertain,
        }
    }

    /// Adds what a recount found in its snapshot, and subtracts the counters as of that snapshot.
    pub(crate) fn apply_recount(&self, slot: Slot, found: &SlotRecount, booked: &CounterSnapshot) {
        let mut rows = self.rows.lock();
        rows.merge(slot, found.count, 1);
        rows.merge(slot, booked.count, -1);
        if let Some(leaves) = &found.leaves {
            rows.tree.replace(slot, leaves, &booked.leaves);
        }
        let recount = &mut rows.recounts[slot.index()];
        recount.counted = true;
        recount.summed =
            found.leaves.is_some() && recount.times_uncertain == booked.times_uncertain;
    }

    /// Marks the sums of a slot as uncertain, so that it is recounted.
    pub(crate) fn mark_uncertain(&self, slot: Slot) {
        self.rows.lock().recounts[slot.index()].mark_uncertain();
        self.due.notify_one();
    }

    /// Notes that a damaged row of the slot rejected a write.
    pub(crate) fn rejected(&self, slot: Slot) {
        self.rows.lock().recounts[slot.index()].rejecting = true;
    }

    /// Notes that a recount failed. It is retried later.
    pub(super) fn recount_failed(&self, slot: Slot) {
        self.rows.lock().recounts[slot.index()].failed = true;
    }

    /// Returns a slot that needs a recount.
    pub(crate) fn take_due(&self) -> Option<Slot> {
        self.rows.lock().take_due()
    }

    /// Waits for a slot that needs a recount. Returns `None` after [`Counters::stop_recounts`]. A
    /// failed recount is retried after `retry_after`, or when the sums become uncertain.
    pub(super) fn wait_due(&self, retry_after: Duration) -> Option<Slot> {
        let mut rows = self.rows.lock();
        loop {
            if rows.closing {
                return None;
            }
            if let Some(slot) = rows.take_due() {
                return Some(slot);
            }
            if !rows.any_failed() {
                self.due.wait(&mut rows);
            } else if self.due.wait_for(&mut rows, retry_after).timed_out() {
                rows.recounts
                    .iter_mut()
                    .filter(|recount| recount.failed)
                    .for_each(|recount| recount.due = true);
            }
        }
    }

    pub(crate) fn stop_recounts(&self) {
        self.rows.lock().closing = true;
        self.due.notify_all();
    }

    /// Returns the hash sum of each slot, in order, if it is exact.
    pub(crate) fn slot_sums(&self) -> Vec<Option<HashSum>> {
        let rows = self.rows.lock();
        Slot::all()
            .map(|slot| rows.recounts[slot.index()].summed.then(|| rows.tree.slot(slot)))
            .collect()
    }

    /// Returns the hash sums of a slot's leaves, in order, if they are exact.
    pub(crate) fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.slot(slot).map(|(_, leaves)| leaves)
    }

    /// Returns the totals and the leaves' hash sums of a slot, if they are exact.
    pub(super) fn slot(&self, slot: Slot) -> Option<(SlotCount, Vec<HashSum>)> {
        let rows = self.rows.lock();
        rows.recounts[slot.index()]
            .summed
            .then(|| (rows.slots[slot.index()], rows.tree.leaves(slot)))
    }

    /// Sets the counters of a slot to saved ones, in place of a recount. They must be empty before.
    pub(crate) fn restore(&self, slot: Slot, count: SlotCount, leaves: &[HashSum]) {
        let mut rows = self.rows.lock();
        rows.merge(slot, count, 1);
        rows.tree.replace(slot, leaves, &[HashSum::default(); Leaf::IN_SLOT]);
        rows.recounts[slot.index()] =
            RecountState { due: false, counted: true, summed: true, ..RecountState::DUE };
    }

    /// Returns the number of tombstones in a slot; `None` until the slot was counted.
    pub(crate) fn tombstones(&self, slot: Slot) -> Option<u64> {
        let rows = self.rows.lock();
        rows.recounts[slot.index()]
            .counted
            .then(|| rows.slots[slot.index()].tombstones.max(0) as u64)
    }

    pub(crate) fn hints(&self) -> HintCounters {
        self.hints.lock().clone()
    }

    pub(crate) fn reject_hint(&self, kept_bytes: u64) {
        self.hints_full_at.store(kept_bytes, Ordering::Relaxed);
    }

    /// Whether a hint was rejected, and less than a tenth of the hints has gone since.
    pub(crate) fn has_full_hints(&self) -> bool {
        let full_at = self.hints_full_at.load(Ordering::Relaxed);
        if full_at > 0 && self.hints.lock().bytes() < full_at - full_at / 10 {
            self.hints_full_at.store(0, Ordering::Relaxed);
            return false;
        }
        full_at > 0
    }

    /// Returns the targets with hints. Takes no lock if there are none.
    pub(crate) fn hint_targets(&self) -> SmallVec<[NodeNum; 4]> {
        if self.hints_kept.load(Ordering::Acquire) == 0 {
            return SmallVec::new();
        }
        self.hints
            .lock()
            .targets
            .iter()
            .filter(|(_, totals)| totals.count > 0)
            .map(|(target, _)| *target)
            .collect()
    }

    pub(crate) fn measured(&self, file_bytes: u64, wal_bytes: u64) {
        self.file_bytes.store(file_bytes, Ordering::Relaxed);
        self.wal_bytes.store(wal_bytes, Ordering::Relaxed);
    }

    pub(crate) fn totals(&self, writable: bool) -> StoreTotals {
        let rows = self.rows.lock();
        // Until a slot was counted, its totals may be negative.
        let non_negative = |n: i64| n.max(0) as u64;
        StoreTotals {
            keys: non_negative(rows.all.keys),
            tombstones: non_negative(rows.all.tombstones),
            bytes: non_negative(rows.all.bytes),
            counted: rows.recounts.iter().all(|recount| recount.counted),
            file_bytes: self.file_bytes.load(Ordering::Relaxed),
            wal_bytes: self.wal_bytes.load(Ordering::Relaxed),
            writable,
            rejecting: Slot::all().filter(|slot| rows.recounts[slot.index()].rejecting).collect(),
        }
    }
}
