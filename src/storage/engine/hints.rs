//! Hints within a transaction: storing them, deleting them, and their totals.
//!
//! Invariants:
//! - The totals follow every change. Before the commit, [`Batch::update_oldest_hints`] looks up the
//!   oldest hint of each target that lost one.
//! - A damaged hint counts as not stored. A new hint replaces it, and deleting it always succeeds.

use a3_ports::{Refusal, ReplicaReply};
use a3_protocol::replica::{self, HintRule};
use a3_types::{Key, KeyChange, NodeNum, Record, Slot, Version};
use rusqlite::params;

use super::Batch;
use crate::index::counters::HintCounters;
use crate::tables::row::{self, LoadedHint, RecordColumns};

impl Batch<'_> {
    pub(super) fn hint(
        &mut self,
        (target, slot, key): (NodeNum, Slot, &Key),
        record: &Record,
        counted: bool,
    ) -> rusqlite::Result<ReplicaReply> {
        let conn = &self.engine.conn;
        let found = row::load_hint(&mut conn.prepare_cached(row::SELECT_HINT)?, target, slot, key)?;
        let stored = found.as_ref().and_then(|hint| hint.row.record());
        if found.is_some() && stored.is_none() {
            self.metrics.damaged(slot, key, &"checksum of a hint");
        }
        let old_bytes = found.as_ref().map_or(0, |hint| hint.row.weight.bytes);
        let bytes = (key.as_bytes().len() + record.content_bytes()) as u64;
        let headroom =
            (self.engine.hint_bytes_max + old_bytes).saturating_sub(self.hint_counters().bytes());
        let kept = found.as_ref().zip(stored).map(|(hint, stored)| (stored.version, hint.counted));
        match replica::hint(kept, record.version, counted, bytes, headroom) {
            HintRule::Full => {
                let kept_bytes = self.hint_counters().bytes();
                self.engine.counters.reject_hint(kept_bytes);
                return Ok(ReplicaReply::Refused(Refusal::HintsFull));
            }
            HintRule::Kept => return Ok(ReplicaReply::Hinted),
            HintRule::Promote => {
                conn.prepare_cached(
                    "UPDATE hints SET counted = 1 WHERE target = ?1 AND slot = ?2 AND key = ?3",
                )?
                .execute(params![target.0, slot.0, key.as_bytes()])?;
                return Ok(ReplicaReply::Hinted);
            }
            HintRule::Keep { counted } => {
                let large = found.as_ref().and_then(|hint| hint.row.large());
                let columns = RecordColumns::place(conn, key, record, large)?;
                let kept_at_ms = self.now.wall_ms as i64;
                columns.put(
                    &mut conn.prepare_cached(row::PUT_HINT)?,
                    params![target.0, slot.0, key.as_bytes(), counted, kept_at_ms],
                )?;
                self.hints_stored += 1;
                self.observe(key, Some(target), Some(record));
                self.changes.push(KeyChange::of(key, record));
            }
        }
        if let Some(old) = &found {
            self.subtract_hint(target, old);
        }
        let now_ms = self.now.wall_ms;
        let totals = self.hint_counters().targets.entry(target).or_default();
        totals.oldest_ms = if totals.count == 0 { now_ms } else { totals.oldest_ms.min(now_ms) };
        totals.count += 1;
        totals.bytes += bytes;
        Ok(ReplicaReply::Hinted)
    }

    pub(super) fn forget_hints(
        &mut self,
        hints: &[(NodeNum, Slot, Key, Version)],
    ) -> rusqlite::Result<()> {
        for (target, slot, key, version) in hints {
            self.remove_hint(*target, *slot, key, |hint| {
                hint.row.record().is_none_or(|record| record.version == *version)
            })?;
        }
        Ok(())
    }

    pub(super) fn drop_hints(&mut self, kept_before_ms: u64, limit: u64) -> rusqlite::Result<u64> {
        let conn = &self.engine.conn;
        let targets: Vec<NodeNum> = self.hint_counters().targets.keys().copied().collect();
        let mut dropped = 0;
        for target in targets {
            let mut select = conn.prepare_cached(
                "SELECT slot, key FROM hints WHERE target = ?1 AND counted = 0 AND kept_at_ms < ?2 LIMIT ?3",
            )?;
            let limit_left = (limit - dropped) as i64;
            let old =
                select.query_map(params![target.0, kept_before_ms as i64, limit_left], |row| {
                    // A hint with a damaged key cannot be looked up.
                    Ok(Key::new(row.get::<_, Vec<u8>>(1)?)
                        .ok()
                        .map(|key| (Slot(row.get(0).unwrap_or_default()), key)))
                })?;
            let old: Vec<_> = old.filter_map(Result::transpose).collect::<rusqlite::Result<_>>()?;
            let mut removed = 0;
            for (slot, key) in &old {
                removed += u64::from(self.remove_hint(target, *slot, key, |_| true)?);
            }
            self.hint_counters().targets.entry(target).or_default().dropped += removed;
            dropped += removed;
        }
        Ok(dropped)
    }

    fn remove_hint(
        &mut self,
        target: NodeNum,
        slot: Slot,
        key: &Key,
        matches: impl FnOnce(&LoadedHint) -> bool,
    ) -> rusqlite::Result<bool> {
        let conn = &self.engine.conn;
        let found = row::load_hint(&mut conn.prepare_cached(row::SELECT_HINT)?, target, slot, key)?;
        let Some(hint) = found.filter(matches) else { return Ok(false) };
        conn.prepare_cached("DELETE FROM hints WHERE target = ?1 AND slot = ?2 AND key = ?3")?
            .execute(params![target.0, slot.0, key.as_bytes()])?;
        hint.row.large().map_or(Ok(()), |id| row::forget_large(conn, id))?;
        self.subtract_hint(target, &hint);
        self.observe(key, Some(target), None);
        Ok(true)
    }

    /// Returns the totals as this transaction leaves them.
    fn hint_counters(&mut self) -> &mut HintCounters {
        let counters = &self.engine.counters;
        self.counter_changes.hints.get_or_insert_with(|| counters.hints())
    }

    fn subtract_hint(&mut self, target: NodeNum, hint: &LoadedHint) {
        let totals = self.hint_counters().targets.entry(target).or_default();
        totals.count = totals.count.saturating_sub(1);
        totals.bytes = totals.bytes.saturating_sub(hint.row.weight.bytes);
        self.reduced_targets.insert(target);
    }

    /// Looks up the oldest hint of each target that lost one.
    pub(super) fn update_oldest_hints(&mut self) -> rusqlite::Result<()> {
        for target in std::mem::take(&mut self.reduced_targets) {
            // Two index lookups, instead of a walk over all hints of the target.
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
            self.hint_counters().targets.entry(target).or_default().oldest_ms = oldest as u64;
        }
        Ok(())
    }
}
