//! The model store's Paxos acceptor.

use std::convert::Infallible;

use a3_protocol::register::{self, stub};
use a3_types::{Accepted, Ballot, Key, Promise, Register, ResultId, Slot};

use super::{MapRows, Rows};
use crate::{Refusal, ReplicaReply};

impl MapRows {
    pub(super) fn prepare(
        &mut self,
        slot: Slot,
        key: &Key,
        ballot: Ballot,
        results_of: &[u128],
    ) -> ReplicaReply {
        let kept = self.slot_floor(slot);
        let (promised, last) = self.registers.get(key).map_or_else(Default::default, |register| {
            (register.promised, register.accepted.as_ref().map(|accepted| accepted.ballot))
        });
        if let Err(promised) = register::prepare(promised, last, kept.max_rejected_ballot(), ballot)
        {
            return ReplicaReply::Preempted { promised };
        }

        let record = self.records.get(key).cloned();
        let floor = kept.reported_floor();
        let mut accepted = self.registers.get(key).and_then(|register| register.accepted.clone());
        if let Some(accepted) = &mut accepted {
            stub::restore_value(key, accepted, record.as_ref());
            if stub::lacks_value(accepted, record.as_ref(), &floor) {
                return ReplicaReply::Refused(Refusal::Damaged);
            }
        }
        let register = self.registers.entry(key.clone()).or_default();
        register.promised = ballot;
        let find = |of| {
            Ok::<_, Infallible>(self.results.get(&(slot, ResultId::from_keys(key, of))).copied())
        };
        let rows = self.results.len() as u64;
        let Ok(results) = register::look_up_results(results_of, accepted.as_ref(), rows, find);
        ReplicaReply::Promised(Box::new(Promise { accepted, record, floor, results }))
    }

    pub(super) fn accept(
        &mut self,
        slot: Slot,
        key: &Key,
        accepted: &Accepted,
        next: Ballot,
    ) -> ReplicaReply {
        let promised = self.registers.get(key).map_or(Ballot::default(), |r| r.promised);
        if let Err(promised) =
            register::accept(promised, self.slot_floor(slot).max_rejected_ballot(), accepted.ballot)
        {
            return ReplicaReply::Preempted { promised };
        }

        let promised = accepted.ballot.max(next);
        let register = Register { promised, accepted: Some(accepted.clone()) };
        self.registers.insert(key.clone(), register);
        self.release_copy(key);
        ReplicaReply::Accepted
    }

    /// Drops the register's copy of a value if the stored record makes it redundant.
    pub(super) fn release_copy(&mut self, key: &Key) {
        if let Some(row) = self.records.get(key).map(|row| (row.version, row.checksum))
            && let Some(Register { accepted: Some(accepted), .. }) = self.registers.get_mut(key)
            && let Some(stub) = stub::replace_if_redundant(key, accepted, row, self.copy_bytes_max)
        {
            *accepted = stub;
        }
    }
}
