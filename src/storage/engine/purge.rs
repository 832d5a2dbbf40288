//! The storage side of the tombstone purge. It records how far each slot has been purged, and
//! deletes old tombstones and Paxos registers.
//!
//! Invariants:
//! - Rows are dropped only as `protocol::repair::purge` allows. The transaction rechecks every
//!   candidate that a scan found.
//! - Damaged tombstones and registers are kept, since there is no telling whether they are safe to
//!   delete.

use a3_protocol::repair::purge::{self, RegisterRetention};
use a3_types::{DropRequest, DropResult, Floor, Hlc, Key, Slot, SlotFloor, TokenSeed};

use super::Batch;
use crate::query::tombstones::PurgeCandidate;
use crate::tables::floors;
use crate::tables::register::{self, RegisterReadError};
use crate::tables::row::LoadedRow;

impl Batch<'_> {
    /// Returns the slot's purge state, including this batch's uncommitted changes.
    pub(super) fn slot_floor(&self, slot: Slot) -> SlotFloor {
        self.changed_floors.get(&slot).copied().unwrap_or_else(|| self.engine.floors.get(slot))
    }

    pub(super) fn raise_floors(&mut self, floors: &[(Slot, SlotFloor)]) -> rusqlite::Result<()> {
        for (slot, floor) in floors {
            let before = self.slot_floor(*slot);
            let after = before.merge(floor);
            if after != before {
                floors::put(&self.engine.conn, *slot, &after)?;
                self.changed_floors.insert(*slot, after);
            }
        }
        Ok(())
    }

    /// Deletes the purge state of a slot for which this node is not a home replica.
    pub(super) fn drop_floor(&mut self, slot: Slot) -> rusqlite::Result<()> {
        if self.slot_floor(slot) != SlotFloor::default() {
            floors::delete(&self.engine.conn, slot)?;
            self.changed_floors.insert(slot, SlotFloor::default());
        }
        Ok(())
    }

    /// Rechecks each candidate against the purge rules, and deletes the eligible ones.
    pub(super) fn purge(
        &mut self,
        seed: TokenSeed,
        request: &DropRequest,
        age: RegisterRetention,
        keys: &[PurgeCandidate],
    ) -> rusqlite::Result<DropResult> {
        let mut dropped = DropResult::default();
        let floor = self.slot_floor(request.slot).floor;
        if floor.merge(&request.floor) != floor {
            return Ok(dropped);
        }

        for (raw_key, listed_at) in keys {
            match Key::new(raw_key.clone()) {
                Ok(key) => {
                    dropped += self.purge_key(seed, request, age, &floor, &key, *listed_at)?
                }
                // The key is damaged, so its record cannot be looked up. Delete only its entry in
                // the tombstone list, if it has one.
                Err(_) => {
                    self.delete_tombstone_entry_if_listed(request.slot, raw_key, *listed_at)?
                }
            }
        }
        Ok(dropped)
    }

    fn delete_tombstone_entry_if_listed(
        &self,
        slot: Slot,
        raw_key: &[u8],
        listed_at: Option<Hlc>,
    ) -> rusqlite::Result<()> {
        listed_at.map_or(Ok(()), |written| self.delete_tombstone_entry(slot, written, raw_key))
    }

    /// Drops the key's tombstone and register where allowed. `listed_at` is the timestamp of its
    /// entry in the tombstone list, if it has one.
    fn purge_key(
        &mut self,
        seed: TokenSeed,
        request: &DropRequest,
        age: RegisterRetention,
        floor: &Floor,
        key: &Key,
        listed_at: Option<Hlc>,
    ) -> rusqlite::Result<DropResult> {
        let slot = request.slot;
        let conn = &self.engine.conn;
        let mut dropped = DropResult::default();

        let register = match register::promise_and_results(conn, slot, key) {
            Ok(register) => register,
            Err(RegisterReadError::Damaged(reason)) => {
                self.metrics.report_damaged_row(slot, key, &reason);
                return Ok(dropped);
            }
            // SQLite may have rolled back the transaction, so the batch cannot continue.
            Err(RegisterReadError::Sqlite(error)) => return Err(error),
        };
        let promised = register.as_ref().map(|(promised, _)| *promised);

        let found = self.verify_record(slot, key)?;
        let token = key.token(seed);
        if found.as_ref().is_some_and(|row| row.intact_row.is_none() || token.slot() != slot) {
            // Leave a damaged or misplaced row alone, since we cannot tell whether it is safe to
            // purge.
            return Ok(dropped);
        }

        let tombstone =
            found.as_ref().and_then(LoadedRow::record).filter(|record| record.is_tombstone());
        if tombstone.map(|record| record.written) != listed_at {
            // The entry in the tombstone list no longer matches the key's record.
            self.delete_tombstone_entry_if_listed(slot, key.as_bytes(), listed_at)?;
        }

        match (&found, tombstone) {
            (Some(row), Some(record)) => {
                let written = (&record.version, record.written);
                match purge::check_tombstone_droppable(floor, request.up_to, written, promised) {
                    Ok(true) => self.delete_record(token, key, row)?,
                    Ok(false) => return Ok(dropped),
                    Err(_) => return Ok(DropResult { kept: 1, ..dropped }),
                }
                dropped.tombstones += 1;
            }
            // An orphaned register has no record, so only the register itself is dropped.
            (None, _)
                if listed_at.is_none()
                    && promised.is_some_and(|p| {
                        purge::may_drop_orphan_register(floor, request.up_to, p)
                    }) => {}
            _ => return Ok(dropped),
        }

        if register.is_some_and(|(promised, results)| !age.must_keep(promised, results.as_ref())) {
            self.count_register_value(slot, key)?;
            register::remove(conn, slot, key)?;
            dropped.registers += 1;
        }
        Ok(dropped)
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{ClusterId, NodeNum};
    use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

    use super::*;
    use crate::database::connection::SyncMode;
    use crate::engine::{BatchTime, Engine, Mutation};

    #[test]
    fn batch_fails_when_sqlite_cannot_read_a_register() {
        let dir = tempfile::tempdir().unwrap();
        let mut engine =
            Engine::open(&dir.path().join("db"), NodeNum(1), SyncMode::Normal, 0).unwrap();
        let batch = [Mutation::Purge {
            seed: TokenSeed::for_cluster(ClusterId(uuid::Uuid::nil())),
            drop: DropRequest { slot: Slot(7), floor: Floor::default(), up_to: Hlc::ZERO },
            age: RegisterRetention { now: Hlc::ZERO, promised_up_to: Hlc::ZERO },
            keys: vec![(b"key".to_vec(), None)],
        }];
        engine.apply(BatchTime::default(), &batch).unwrap();

        let deny_registers = |context: AuthContext<'_>| match context.action {
            AuthAction::Read { table_name: "registers", .. } => Authorization::Deny,
            _ => Authorization::Allow,
        };
        engine.conn.authorizer(Some(deny_registers)).unwrap();
        let applied = engine.apply(BatchTime::default(), &batch);

        assert!(applied.is_err(), "{applied:?}");
    }
}
