//! The Paxos acceptor's side of a transaction: storing promises and accepted states in registers.
//!
//! Invariants:
//! - A rejected request changes nothing: everything is verified before anything is written.
//! - A damaged register rejects every prepare and accept.
//!
//! Caveat: an accept only needs to read the promise, so it can overwrite a damaged accepted value.
//! A prepare would have to return that value, so it is rejected.

use a3_ports::{Refusal, ReplicaReply};
use a3_protocol::register::{self as rules, stub};
use a3_types::{Accepted, Ballot, Key, Promise, Record, Register, ResultId, Slot};

use super::{Batch, MutationOutcome};
use crate::tables::register::{self, AcceptedRow, RegisterHead, RegisterReadError};

impl Batch<'_> {
    /// Handles a Paxos prepare: promises the ballot, and returns the accepted state and the stored
    /// record. Nothing is written if the ballot is preempted or already promised, or if the
    /// register is damaged.
    pub(super) fn prepare(
        &mut self,
        slot: Slot,
        key: &Key,
        ballot: Ballot,
        results_of: &[u128],
    ) -> rusqlite::Result<ReplicaReply> {
        let reply = self.promise(slot, key, ballot, results_of);
        self.fall_back_if_damaged(slot, key, reply, ReplicaReply::Refused(Refusal::Damaged))
    }

    /// Handles a Paxos accept: stores the state and promises the `next` ballot. Nothing is written
    /// if the ballot is preempted or the register is damaged.
    pub(super) fn accept(
        &mut self,
        slot: Slot,
        key: &Key,
        accepted: &Accepted,
        next: Ballot,
    ) -> rusqlite::Result<ReplicaReply> {
        let reply = self.accept_state(slot, key, accepted, next);
        self.fall_back_if_damaged(slot, key, reply, ReplicaReply::Refused(Refusal::Damaged))
    }

    /// Merges another replica's register for the key into the local one.
    pub(super) fn merge_peer_register(
        &mut self,
        slot: Slot,
        key: &Key,
        other: &Register,
    ) -> rusqlite::Result<MutationOutcome> {
        let merged = self.merge_register(slot, key, other).map(|()| MutationOutcome::Done);
        self.fall_back_if_damaged(slot, key, merged, MutationOutcome::Damaged)
    }

    /// Unwraps `result`. If the register is damaged, reports the damage and returns `fallback`.
    fn fall_back_if_damaged<T>(
        &self,
        slot: Slot,
        key: &Key,
        result: Result<T, RegisterReadError>,
        fallback: T,
    ) -> rusqlite::Result<T> {
        match result {
            Ok(outcome) => Ok(outcome),
            Err(RegisterReadError::Damaged(reason)) => {
                self.metrics.report_damaged_row(slot, key, &reason);
                Ok(fallback)
            }
            Err(RegisterReadError::Sqlite(error)) => Err(error),
        }
    }

    /// Counts an accepted state's large value, if it has one.
    pub(super) fn count_accepted_value(
        &self,
        slot: Slot,
        key: &Key,
        state: Option<&AcceptedRow>,
    ) -> rusqlite::Result<()> {
        if state.is_some_and(|state| state.large_value_id.is_some()) {
            self.count_register_value(slot, key)?;
        }
        Ok(())
    }

    fn promise(
        &mut self,
        slot: Slot,
        key: &Key,
        ballot: Ballot,
        results_of: &[u128],
    ) -> Result<ReplicaReply, RegisterReadError> {
        let slot_floor = self.slot_floor(slot);
        let conn = &self.engine.conn;
        let RegisterHead { promised_ballot: promised, accepted: state } =
            register::load_head(conn, slot, key)?;
        let last_accepted = state.as_ref().map(|state| state.ballot);
        if let Err(promised) =
            rules::prepare(promised, last_accepted, slot_floor.max_rejected_ballot(), ballot)
        {
            return Ok(ReplicaReply::Preempted { promised });
        }

        self.count_accepted_value(slot, key, state.as_ref())?;
        let mut accepted = state
            .as_ref()
            .map(|state| register::load_accepted(conn, slot, key, state))
            .transpose()?;
        let record = register::intact_record(
            self.load_record(slot, key)?,
            "checksum mismatch in the register's record",
        )
        .inspect_err(|_| self.engine.counters.on_write_rejected(slot))?;

        let floor = slot_floor.reported_floor();
        if let Some(accepted) = &mut accepted {
            stub::restore_value(key, accepted, record.as_ref());
            if stub::lacks_value(accepted, record.as_ref(), &floor) {
                return Err(RegisterReadError::Damaged(
                    "the register's value is lost; write or delete the key without a condition",
                ));
            }
        }

        let find =
            |idempotency_key| self.find_result(slot, ResultId::from_keys(key, idempotency_key));
        let results =
            rules::look_up_results(results_of, accepted.as_ref(), self.result_count(), find)?;

        if ballot > promised {
            register::put_promise(conn, slot, key, ballot, state.as_ref())?;
        }
        Ok(ReplicaReply::Promised(Box::new(Promise { accepted, record, floor, results })))
    }

    fn accept_state(
        &mut self,
        slot: Slot,
        key: &Key,
        accepted: &Accepted,
        next: Ballot,
    ) -> Result<ReplicaReply, RegisterReadError> {
        let refused_up_to = self.slot_floor(slot).max_rejected_ballot();
        let conn = &self.engine.conn;
        let RegisterHead { promised_ballot: promised, accepted: previous } =
            register::load_head(conn, slot, key)?;
        if let Err(promised) = rules::accept(promised, refused_up_to, accepted.ballot) {
            return Ok(ReplicaReply::Preempted { promised });
        }

        let stub = self.stub_if_redundant(slot, key, accepted)?;
        self.count_accepted_value(slot, key, previous.as_ref())?;
        register::put_accepted(conn, slot, key, stub.as_ref().unwrap_or(accepted), next, previous)?;
        Ok(ReplicaReply::Accepted)
    }

    fn merge_register(
        &mut self,
        slot: Slot,
        key: &Key,
        other: &Register,
    ) -> Result<(), RegisterReadError> {
        let conn = &self.engine.conn;
        let RegisterHead { promised_ballot, accepted: state } =
            register::load_head(conn, slot, key)?;
        let promised_ballot = promised_ballot.max(other.promised);

        let ballot = state.as_ref().map(|state| state.ballot);
        if let Some(newer) = other.accepted.as_ref().filter(|theirs| Some(theirs.ballot) > ballot) {
            let stub = self.stub_if_redundant(slot, key, newer)?;
            let newer = stub.as_ref().unwrap_or(newer);
            self.count_touched(newer.record.as_ref().map_or(0, Record::content_bytes) as u64);
            self.count_accepted_value(slot, key, state.as_ref())?;
            register::put_accepted(conn, slot, key, newer, promised_ballot, state)?;
        } else {
            register::put_promise(conn, slot, key, promised_ballot, state.as_ref())?;
        }
        Ok(())
    }
}
