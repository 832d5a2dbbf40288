//! The registers of the model: promises and accepted states.

use std::convert::Infallible;

use a3_protocol::register;
use a3_types::{Accepted, Ballot, Key, Promise, Register, ResultId, Slot};

use super::{MapRows, Rows};
use crate::ReplicaReply;

impl MapRows {
    pub(super) fn prepare(
        &mut self,
        slot: Slot,
        key: &Key,
        ballot: Ballot,
        results_of: &[u128],
    ) -> ReplicaReply {
        let kept = self.kept(slot);
        let (promised, last) = self.registers.get(key).map_or_else(Default::default, |register| {
            (register.promised, register.accepted.as_ref().map(|accepted| accepted.ballot))
        });
        if let Err(promised) = register::prepare(promised, last, kept.refused_up_to(), ballot) {
            return ReplicaReply::Preempted { promised };
        }
        let register = self.registers.entry(key.clone()).or_default();
        register.promised = ballot;
        let (accepted, record) = (register.accepted.clone(), self.records.get(key).cloned());
        let find =
            |of| Ok::<_, Infallible>(self.results.get(&(slot, ResultId::of(key, of))).copied());
        let rows = self.results.len() as u64;
        let Ok(results) = register::found_results(results_of, accepted.as_ref(), rows, find);
        let floor = kept.reported_floor();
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
            register::accept(promised, self.kept(slot).refused_up_to(), accepted.ballot)
        {
            return ReplicaReply::Preempted { promised };
        }
        let promised = accepted.ballot.max(next);
        let register = Register { promised, accepted: Some(accepted.clone()) };
        self.registers.insert(key.clone(), register);
        ReplicaReply::Accepted
    }
}
