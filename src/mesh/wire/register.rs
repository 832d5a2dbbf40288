//! Messages for Paxos registers: accepted states, promises and idempotency records.
//!
//! A replica that accepts a proposed record usually goes on to store it. When a message contains
//! both the accepted and the stored record, they are therefore often identical, in which case only
//! one is sent.

use a3_ports::{PeerReply, PeerRequest};
use a3_types::limits::{PROPOSALS_PER_BALLOT_MAX, REGISTER_RESULTS_MAX, RESULTS_PER_PAGE_MAX};
use a3_types::{
    Accepted, Epoch, FoundResults, IdempotencyHistory, IdempotencyId, IdempotencyRecord,
    IdempotentResult, Promise, Record, Register, StoredResult,
};

use super::value::{
    CallMessage, WireValue, calls, message, read, replica_replies, required, wrong_call_error,
};
use super::{Malformed, proto};

message!(proto::Accepted {
    ballot, op, record, recent if recent.len() <= REGISTER_RESULTS_MAX, ..Default::default()
} = Accepted);
message!(proto::Idempotency { key, request } = IdempotencyId);
required!(proto::Remembered = IdempotencyRecord);
message!(proto::FoundResults {
    matches if matches.len() <= PROPOSALS_PER_BALLOT_MAX, has_overflow, is_full
} = FoundResults);
message!(proto::StoredResult { id, result } = StoredResult: (id, result));
message!(proto::ResultsReply {
    results if results.len() <= RESULTS_PER_PAGE_MAX, ..Default::default()
} = Vec<StoredResult>: results);
calls! { ResultsRequest { epoch, slot, after } = PeerRequest::FetchResults { epoch, slot, after }; }
replica_replies! { ResultsReply = Results; }

impl WireValue<proto::Remembered> for IdempotencyRecord {
    fn into_wire(self) -> proto::Remembered {
        let (answer, number) = self.answer.into_wire();
        proto::Remembered {
            key: self.request.key.into_wire(),
            request: self.request.request.into_wire(),
            answer,
            version: self.version.into_wire(),
            until_ms: self.until_ms,
            number,
        }
    }

    fn from_wire(wire: proto::Remembered) -> Result<Self, Malformed> {
        Ok(Self {
            request: IdempotencyId {
                key: read("key", wire.key)?,
                request: read("request", wire.request)?,
            },
            answer: read("answer", (wire.answer, wire.number))?,
            version: read("version", wire.version)?,
            until_ms: wire.until_ms,
        })
    }
}

/// On the wire, the `answer` field holds the kind of result and `number` holds its payload.
impl WireValue<(i32, i64)> for IdempotentResult {
    fn into_wire(self) -> (i32, i64) {
        let (kind, number) = self.into_parts();
        (kind.into(), number)
    }

    fn from_wire((kind, number): (i32, i64)) -> Result<Self, Malformed> {
        let result = kind.try_into().ok().and_then(|kind| Self::from_parts(kind, number));
        result.ok_or_else(|| "unknown enum value".into())
    }
}

impl WireValue<Vec<proto::Remembered>> for IdempotencyHistory {
    fn into_wire(self) -> Vec<proto::Remembered> {
        self.entries().iter().map(|entry| entry.into_wire()).collect()
    }

    fn from_wire(wire: Vec<proto::Remembered>) -> Result<Self, Malformed> {
        Vec::from_wire(wire).map(Self::new)
    }
}

/// Whether the accepted record equals the stored one, so that it only needs to be sent once.
pub(in crate::mesh) fn accepted_equals_stored(promise: &Promise) -> bool {
    promise.accepted.as_ref().is_some_and(|state| is_stored_record(state, promise.record.as_ref()))
}

fn is_stored_record(state: &Accepted, stored: Option<&Record>) -> bool {
    state.record.is_some() && state.record.as_ref() == stored
}

impl WireValue<proto::Promise> for Promise {
    fn into_wire(self) -> proto::Promise {
        let accepted =
            self.accepted.map(|state| write_accepted_with_record(state, self.record.as_ref()));
        let results = Some(self.results).filter(|found| *found != FoundResults::default());
        let record = self.record.into_wire();
        let floor = self.floor.into_wire();
        proto::Promise { accepted, record, floor, results: results.into_wire() }
    }

    fn from_wire(wire: proto::Promise) -> Result<Self, Malformed> {
        let record: Option<Record> = read("record", wire.record)?;
        let accepted = wire
            .accepted
            .map(|state| read_accepted_with_record(state, record.as_ref()))
            .transpose()?;
        let results: Option<FoundResults> = read("results", wire.results)?;
        let floor = read("floor", wire.floor)?;
        Ok(Promise { accepted, record, floor, results: results.unwrap_or_default() })
    }
}

pub(super) fn write_register(register: Register, stored: Option<&Record>) -> proto::Register {
    let accepted = register.accepted.map(|state| write_accepted_with_record(state, stored));
    proto::Register { promised: register.promised.into_wire(), accepted }
}

pub(super) fn read_register(
    register: proto::Register,
    stored: Option<&Record>,
) -> Result<Register, Malformed> {
    let accepted =
        register.accepted.map(|state| read_accepted_with_record(state, stored)).transpose()?;
    Ok(Register { promised: read("promised", register.promised)?, accepted })
}

/// Encodes the state that a Paxos register has accepted. To save space, the accepted record is
/// omitted if it equals `stored`.
fn write_accepted_with_record(mut state: Accepted, stored: Option<&Record>) -> proto::Accepted {
    let as_stored = is_stored_record(&state, stored);
    if as_stored {
        state.record = None;
    }
    proto::Accepted { as_stored, ..state.into_wire() }
}

fn read_accepted_with_record(
    state: proto::Accepted,
    stored: Option<&Record>,
) -> Result<Accepted, Malformed> {
    match (state.as_stored, &state.record, stored) {
        (false, ..) => Accepted::from_wire(state),
        (true, None, Some(stored)) => {
            Ok(Accepted { record: Some(stored.clone()), ..Accepted::from_wire(state)? })
        }
        (true, ..) => Err("the accepted record is missing or was sent twice".into()),
    }
}
