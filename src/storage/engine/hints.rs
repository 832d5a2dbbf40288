//! Stores and deletes hints within a transaction, and maintains their totals.
//!
//! Invariants:
//! - Every change updates the totals. Before the commit, [`Batch::update_oldest_hints`] looks up
//!   the oldest hint of each target that had one removed.
//! - A damaged hint is treated as absent: a new hint replaces it, and deleting it always succeeds.
//! - The clock reservation on disk is at least the timestamp of every hint that was delivered and
//!   deleted, because it stands for the handoff floors after a restart.

use a3_ports::{Refusal, ReplicaReply};
use a3_protocol::fallback;
use a3_protocol::replica::{self, HintDecision};
use a3_types::{Key, KeyChange, NodeNum, Record, Slot, Version};
use rusqlite::params;

use super::Batch;
use crate::index::counters::HintCounters;
use crate::tables::hint::{self, LoadedHint};
use crate::tables::row::{self, RecordColumns};
use crate::tables::singletons;

impl Batch<'_> {
    /// Finds and verifies a hint, which reads all of its value.
    fn verify_hint(
        &self,
        target: NodeNum,
        slot: Slot,
        key: &Key,
    ) -> rusqlite::Result<Option<LoadedHint>> {
        hint::verify(&self.engine.conn, target, slot, key, |bytes| self.count_stored(bytes))
    }

    pub(super) fn store_hint(
        &mut self,
        target: NodeNum,
        slot: Slot,
        key: &Key,
        record: &Record,
        counted: bool,
    ) -> rusqlite::Result<ReplicaReply> {
        let conn = &self.engine.conn;
        let found = self.verify_hint(target, slot, key)?;
        let stored = found.as_ref().and_then(|hint| hint.row.record());
        if found.is_some() && stored.is_none() {
            self.metrics.report_damaged_row(slot, key, &"hint checksum mismatch");
        }

        let old_bytes = found.as_ref().map_or(0, |hint| hint.row.size.bytes);
        let bytes = (key.as_bytes().len() + record.content_bytes()) as u64;
        let headroom =
            (self.engine.hint_bytes_max + old_bytes).saturating_sub(self.hint_counters().bytes());
        let existing = found
            .as_ref()
            .zip(stored)
            .map(|(hint, stored)| (stored.version, hint.counts_toward_quorum));

        let reply = if counted {
            let mut stored_hints = self.hints_for_other_targets(target, slot, key)?;
            stored_hints.extend(stored.map(|stored| stored.version));
            let handoff_floor = self.engine.handoff_floors.borrow().of(slot);
            fallback::reply_to_hint(record.version, &stored_hints, handoff_floor)
        } else {
            ReplicaReply::Hinted
        };

        match replica::decide_hint(existing, record.version, counted, bytes, headroom) {
            HintDecision::Full => {
                let stored_bytes = self.hint_counters().bytes();
                self.engine.counters.on_hint_rejected(stored_bytes);
                return Ok(ReplicaReply::Refused(Refusal::HintsFull));
            }
            HintDecision::AlreadyStored => return Ok(reply),
            HintDecision::Promote => {
                conn.prepare_cached(
                    "UPDATE hints SET counted = 1 WHERE target = ?1 AND slot = ?2 AND key = ?3",
                )?
                .execute(params![target.0, slot.0, key.as_bytes()])?;
                return Ok(reply);
            }
            HintDecision::Keep { counted } => {
                let large = found.as_ref().and_then(|hint| hint.row.large_value_id());
                let columns = RecordColumns::store_value(conn, key, record, large)?;
                let kept_at_ms = self.now.wall_ms as i64;
                columns.put(
                    &mut conn.prepare_cached(row::PUT_HINT)?,
                    params![target.0, slot.0, key.as_bytes(), counted, kept_at_ms],
                )?;

                self.hints_stored += 1;
                self.record_disk_change(key, Some(target), Some(record));
                self.key_changes.push(KeyChange::from_record(key, record));
            }
        }

        if let Some(old) = &found {
            self.subtract_from_totals(target, old);
        }
        self.add_to_totals(target, bytes);
        Ok(reply)
    }

    /// Returns the versions of the key's hints for all targets but this one.
    fn hints_for_other_targets(
        &mut self,
        target: NodeNum,
        slot: Slot,
        key: &Key,
    ) -> rusqlite::Result<Vec<Version>> {
        let totals = self.hint_counters().by_target.iter();
        let others = totals.filter(|(other, totals)| **other != target && totals.count > 0);
        let others: Vec<NodeNum> = others.map(|(other, _)| *other).collect();

        let mut versions = Vec::new();
        for other in others {
            let hint = self.verify_hint(other, slot, key)?;
            versions.extend(hint.and_then(|hint| Some(hint.row.record()?.version)));
        }
        Ok(versions)
    }

    pub(super) fn delete_delivered_hints(
        &mut self,
        hints: &[(NodeNum, Slot, Key, Version)],
    ) -> rusqlite::Result<()> {
        for (target, slot, key, version) in hints {
            self.remove_hint(*target, *slot, key, |hint| {
                hint.row.record().is_none_or(|record| record.version == *version)
            })?;
            self.engine.handoff_floors.borrow_mut().on_hint_delivered(*slot, *version);
        }
        self.save_handoff_floors()
    }

    /// Raises the clock reservation to the handoff floors. They need no row of their own, because
    /// any timestamp that is at least as high can stand for them after a restart.
    fn save_handoff_floors(&self) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        // A damaged reservation may have been higher. Only the clock knows what to replace it with.
        if singletons::clock_reservation(conn).is_err() {
            return Ok(());
        }
        singletons::reserve_clock(conn, self.engine.handoff_floors.borrow().highest())
    }

    pub(super) fn drop_hints(&mut self, kept_before_ms: u64, limit: u64) -> rusqlite::Result<u64> {
        let targets: Vec<NodeNum> = self.hint_counters().by_target.keys().copied().collect();
        let mut dropped = 0;

        for target in targets {
            let mut removed = 0;
            for (slot, key) in self.expired_hints(target, kept_before_ms, limit - dropped)? {
                if self.is_step_full() {
                    break;
                }
                removed += u64::from(self.remove_hint(target, slot, &key, |_| true)?);
            }

            self.hint_counters().by_target.entry(target).or_default().dropped += removed;
            dropped += removed;
        }
        Ok(dropped)
    }

    /// Returns up to `limit` hints for `target` that were stored before the given time and did not
    /// count toward a quorum.
    fn expired_hints(
        &self,
        target: NodeNum,
        kept_before_ms: u64,
        limit: u64,
    ) -> rusqlite::Result<Vec<(Slot, Key)>> {
        let mut select = self.engine.conn.prepare_cached(
            "SELECT slot, key FROM hints WHERE target = ?1 AND counted = 0 AND kept_at_ms < ?2 \
             LIMIT ?3",
        )?;
        let mut rows = select.query(params![target.0, kept_before_ms as i64, limit as i64])?;

        let mut hints = Vec::new();
        while let Some(row) = rows.next()? {
            // A hint with a damaged key cannot be looked up.
            if let Ok(key) = Key::new(row.get::<_, Vec<u8>>(1)?) {
                hints.push((Slot(row.get(0).unwrap_or_default()), key));
            }
        }
        Ok(hints)
    }

    fn remove_hint(
        &mut self,
        target: NodeNum,
        slot: Slot,
        key: &Key,
        matches: impl FnOnce(&LoadedHint) -> bool,
    ) -> rusqlite::Result<bool> {
        let conn = &self.engine.conn;
        let found = self.verify_hint(target, slot, key)?;
        let Some(hint) = found.filter(matches) else { return Ok(false) };

        conn.prepare_cached("DELETE FROM hints WHERE target = ?1 AND slot = ?2 AND key = ?3")?
            .execute(params![target.0, slot.0, key.as_bytes()])?;
        if let Some(id) = hint.row.large_value_id() {
            row::delete_large_value(conn, id)?;
        }

        self.subtract_from_totals(target, &hint);
        self.record_disk_change(key, Some(target), None);
        Ok(true)
    }

    /// Returns the hint totals, including this transaction's uncommitted changes.
    fn hint_counters(&mut self) -> &mut HintCounters {
        let counters = &self.engine.counters;
        self.counter_changes.hint_totals.get_or_insert_with(|| counters.hints())
    }

    fn add_to_totals(&mut self, target: NodeNum, bytes: u64) {
        let now_ms = self.now.wall_ms;
        let totals = self.hint_counters().by_target.entry(target).or_default();
        totals.oldest_ms = if totals.count == 0 { now_ms } else { totals.oldest_ms.min(now_ms) };
        totals.count += 1;
        totals.bytes += bytes;
    }

    fn subtract_from_totals(&mut self, target: NodeNum, hint: &LoadedHint) {
        let totals = self.hint_counters().by_target.entry(target).or_default();
        totals.count = totals.count.saturating_sub(1);
        totals.bytes = totals.bytes.saturating_sub(hint.row.size.bytes);
        self.targets_with_removed_hints.insert(target);
    }

    /// Refreshes the oldest-hint timestamp of every node for which this batch removed a hint.
    pub(super) fn update_oldest_hints(&mut self) -> rusqlite::Result<()> {
        for target in std::mem::take(&mut self.targets_with_removed_hints) {
            // The union takes two index lookups, instead of a scan of all the target's hints.
            let oldest = self
                .engine
                .conn
                .prepare_cached(
                    "SELECT ifnull(min(oldest), 0) FROM (\
                     SELECT min(kept_at_ms) AS oldest FROM hints \
                     WHERE target = ?1 AND counted = 0 UNION ALL \
                     SELECT min(kept_at_ms) FROM hints WHERE target = ?1 AND counted = 1)",
                )?
                .query_row([target.0], |row| row.get::<_, i64>(0))?;
            self.hint_counters().by_target.entry(target).or_default().oldest_ms = oldest as u64;
        }
        Ok(())
    }
}
