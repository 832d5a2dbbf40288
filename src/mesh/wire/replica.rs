//! The messages on the hot path: requests to a replica, and its replies.

use std::sync::Arc;

use a3_ports::{
    CallKind, PeerError, ReadPart, Refusal, ReplicaCall, ReplicaReply, ReplicaRequest,
    ReplicaResult,
};
use a3_types::limits::{PROPOSALS_PER_BALLOT_MAX, REGISTER_RESULTS_MAX};
use a3_types::{Ballot, Topology, Trace};
use bytes::Bytes;

use super::Malformed;
use super::proto::{self, failed, refused, reply, request};
use super::value::{WireValue, convert, oneof, read};

// ---------------------------------------------------------------------------------------- requests

/// Encodes a request, whose reply will carry the same ID. The deadline is not sent, because it is
/// only meaningful on this node's clock.
pub(in crate::mesh) fn write_request(id: u64, call: ReplicaCall) -> proto::Request {
    use request::Request;

    let mut results_of = Vec::new();
    let (key, request) = match call.request {
        ReplicaRequest::Read { key, part, hints } => {
            let version_only = !part.includes_value();
            let omits_large = part.omits_large();
            let known_checksum =
                if let ReadPart::Confirmation(checksum) = part { Some(checksum) } else { None };
            (key, Request::Read(proto::Read { version_only, hints, known_checksum, omits_large }))
        }
        ReplicaRequest::Write { key, record } => {
            (key, Request::Write(proto::Write { record: record.into_wire() }))
        }
        ReplicaRequest::Hint { target, key, record, counted } => {
            let target = target.into_wire();
            let record = record.into_wire();
            (key, Request::Hint(proto::KeepHint { target, record, counted }))
        }
        ReplicaRequest::Prepare { key, ballot, results_of: wanted } => {
            results_of = wanted.into_wire();
            (key, Request::Prepare(ballot.into_wire()))
        }
        ReplicaRequest::Remember { key, results } => {
            (key, Request::Remember(proto::Remember { results: results.into_wire() }))
        }
        ReplicaRequest::Accept { key, accepted, next } => {
            let mut state: Box<proto::Accepted> = accepted.into_wire();
            state.next = Some(next).into_wire();
            (key, Request::Accept(state))
        }
    };

    proto::Request {
        id,
        epoch: call.epoch.0,
        key: key.into_wire(),
        request: Some(request),
        is_background: call.kind.is_background(),
        is_read_repair: call.kind == CallKind::ReadRepair,
        trace: call.trace.as_deref().map(write_trace),
        results_of,
    }
}

/// Decodes a received request. If it is malformed, its ID can still be used to send back the error.
pub(in crate::mesh) fn read_request(request: proto::Request) -> Result<ReplicaCall, Malformed> {
    use request::Request;

    let key = read("key", request.key)?;
    let inner = match request.request.ok_or("unknown request type")? {
        Request::Read(proto::Read { version_only, hints, known_checksum, omits_large }) => {
            let version = known_checksum.map_or(ReadPart::Version, ReadPart::Confirmation);
            let part = if version_only { version } else { ReadPart::Record };
            let part = if omits_large { part.unless_large() } else { part };
            ReplicaRequest::Read { key, part, hints }
        }
        Request::Write(write) => {
            ReplicaRequest::Write { key, record: read("record", write.record)? }
        }
        Request::Hint(proto::KeepHint { target, record, counted }) => ReplicaRequest::Hint {
            target: read("target", target)?,
            key,
            record: read("record", record)?,
            counted,
        },
        Request::Prepare(_) if request.results_of.len() > PROPOSALS_PER_BALLOT_MAX => {
            return Err("the prepare request asks for too many idempotency records".into());
        }
        Request::Prepare(ballot) => {
            let results_of = read("results_of", request.results_of)?;
            ReplicaRequest::Prepare { key, ballot: read("prepare", ballot)?, results_of }
        }
        Request::Remember(remember) if remember.results.len() > REGISTER_RESULTS_MAX => {
            return Err("the request contains too many idempotency records".into());
        }
        Request::Remember(remember) => {
            ReplicaRequest::Remember { key, results: read("results", remember.results)? }
        }
        Request::Accept(state) if state.as_stored => {
            return Err(
                "the accept request must include its record, not refer to a stored one".into()
            );
        }
        Request::Accept(mut state) => {
            let next: Option<Ballot> = read("next", state.next.take())?;
            let accepted = read("accept", state)?;
            ReplicaRequest::Accept { key, accepted, next: next.unwrap_or_default() }
        }
    };

    Ok(ReplicaCall {
        epoch: read("epoch", request.epoch)?,
        request: inner,
        deadline: None,
        kind: match (request.is_background, request.is_read_repair) {
            (true, _) => CallKind::Background,
            (false, true) => CallKind::ReadRepair,
            (false, false) => CallKind::Client,
        },
        trace: read_trace(request.trace),
    })
}

pub(super) fn write_trace(trace: &Trace) -> proto::Trace {
    let traceparent = trace.traceparent().unwrap_or_default().to_owned();
    proto::Trace { request_id: trace.request_id().to_owned(), traceparent }
}

/// Decodes a trace. An invalid one is ignored, because tracing must not fail a request.
pub(super) fn read_trace(trace: Option<proto::Trace>) -> Option<Arc<Trace>> {
    trace.and_then(|t| Trace::new(&t.request_id, Some(&t.traceparent))).map(Arc::new)
}

// ----------------------------------------------------------------------------------------- replies

oneof!(reply::Reply = ReplicaResult {
    Record(proto::ReadReply { record, floor }) = Ok(ReplicaReply::Record { record, floor }),
    Version(proto::VersionReply { seen, floor }) = Ok(ReplicaReply::Version { seen, floor }),
    Stored(proto::Stored { replaced }) = Ok(ReplicaReply::Stored { replaced }),
    Superseded(by) = Ok(ReplicaReply::Superseded { by }),
    BelowFloor(floor) = Ok(ReplicaReply::BelowFloor { floor }),
    Hinted(proto::Hinted { newer_hint: None }) = Ok(ReplicaReply::Hinted),
    Hinted(proto::Hinted { newer_hint: Some(newest) }) = Ok(ReplicaReply::HintedBelow { newest }),
    WrongEpoch(topology) = Ok(ReplicaReply::WrongEpoch { topology }),
    Refused(refusal) = Ok(ReplicaReply::Refused(refusal)),
    Promised(promise) = Ok(ReplicaReply::Promised(promise)),
    Accepted(proto::AcceptedReply {}) = Ok(ReplicaReply::Accepted),
    Outbid(promised) = Ok(ReplicaReply::Preempted { promised }),
    Failed(error) = Err(error),
});

/// Encodes the reply to the request with this ID.
pub(in crate::mesh) fn write_reply(
    id: u64,
    result: ReplicaResult,
    topologies: &mut TopologyCache,
) -> proto::Reply {
    let reply = match result {
        Ok(ReplicaReply::WrongEpoch { topology }) => {
            Some(reply::Reply::WrongEpoch(topologies.encode(&topology)))
        }
        result => result.into_wire(),
    };
    proto::Reply { id, reply }
}

/// Converts a received reply. An invalid one becomes [`PeerError::Lost`], because the request may
/// have been executed.
pub(in crate::mesh) fn read_reply(
    reply: Option<reply::Reply>,
    topologies: &mut TopologyCache,
) -> ReplicaResult {
    let result = match reply {
        Some(reply::Reply::WrongEpoch(json)) => {
            topologies.decode(&json).map(|topology| Ok(ReplicaReply::WrongEpoch { topology }))
        }
        reply => ReplicaResult::from_wire(reply),
    };

    result.unwrap_or_else(|malformed| {
        tracing::warn!(%malformed, "a peer sent an invalid reply");
        Err(PeerError::Lost)
    })
}

impl WireValue<proto::Refused> for Refusal {
    fn into_wire(self) -> proto::Refused {
        use refused::Reason;
        let (reason, amount) = match self {
            Refusal::ClockSkew { ahead_ms } => (Reason::ClockSkew, ahead_ms),
            // On the wire, `PrefixFull` is `DiskFull` plus a flag.
            Refusal::DiskFull | Refusal::PrefixFull => (Reason::DiskFull, 0),
            Refusal::WritesStopped => (Reason::NotWriting, 0),
            Refusal::HintsFull => (Reason::HintsFull, 0),
            Refusal::Damaged => (Reason::Damaged, 0),
            Refusal::TooLarge { bytes } => (Reason::TooLarge, bytes),
            Refusal::Corrupt => (Reason::Corrupt, 0),
            Refusal::NotMember => (Reason::NotMember, 0),
            Refusal::NotReady => (Reason::NotReady, 0),
            Refusal::Overloaded => (Reason::Overloaded, 0),
        };
        proto::Refused {
            reason: reason.into(),
            amount,
            is_prefix_full: self == Refusal::PrefixFull,
        }
    }

    fn from_wire(wire: proto::Refused) -> Result<Self, Malformed> {
        use refused::Reason;
        Ok(match wire.reason() {
            Reason::Unspecified => return Err("unknown refusal reason".into()),
            Reason::ClockSkew => Refusal::ClockSkew { ahead_ms: wire.amount },
            Reason::DiskFull if wire.is_prefix_full => Refusal::PrefixFull,
            Reason::DiskFull => Refusal::DiskFull,
            Reason::NotWriting => Refusal::WritesStopped,
            Reason::HintsFull => Refusal::HintsFull,
            Reason::Damaged => Refusal::Damaged,
            Reason::TooLarge => Refusal::TooLarge { bytes: wire.amount },
            Reason::Corrupt => Refusal::Corrupt,
            Reason::NotMember => Refusal::NotMember,
            Reason::NotReady => Refusal::NotReady,
            Reason::Overloaded => Refusal::Overloaded,
        })
    }
}

impl WireValue<proto::Failed> for PeerError {
    fn into_wire(self) -> proto::Failed {
        use failed::Kind;
        let (kind, reason) = match self {
            PeerError::Protocol(detail) => (Kind::NotUnderstood, detail),
            PeerError::Refused(reason) => (Kind::Refused, reason),
            lost if lost.may_have_executed() => (Kind::Lost, lost.to_string()),
            not_executed => (Kind::Refused, not_executed.to_string()),
        };
        proto::Failed { reason, kind: kind.into() }
    }

    fn from_wire(wire: proto::Failed) -> Result<Self, Malformed> {
        use failed::Kind;
        Ok(match wire.kind() {
            Kind::Unspecified | Kind::Lost => PeerError::Lost,
            Kind::NotUnderstood => PeerError::Protocol(wire.reason),
            Kind::Refused => PeerError::Refused(wire.reason),
        })
    }
}

/// Caches the most recently converted topology. After an epoch change, every pending request is
/// answered with the same topology, so this avoids converting its JSON over and over.
#[derive(Debug, Default)]
pub(in crate::mesh) struct TopologyCache(Option<(Bytes, Arc<Topology>)>);

impl TopologyCache {
    fn encode(&mut self, topology: &Arc<Topology>) -> Bytes {
        match &self.0 {
            Some((json, last)) if Arc::ptr_eq(last, topology) => json.clone(),
            _ => {
                let json = Bytes::from(topology.encode());
                self.0 = Some((json.clone(), topology.clone()));
                json
            }
        }
    }

    fn decode(&mut self, json: &Bytes) -> Result<Arc<Topology>, Malformed> {
        match &self.0 {
            Some((last, topology)) if last == json => Ok(topology.clone()),
            _ => {
                let topology =
                    Arc::new(Topology::decode(json).map_err(|e| Malformed::from(e.to_string()))?);
                // Copy the bytes, so that the cache does not keep the whole message in memory.
                self.0 = Some((Bytes::copy_from_slice(json), topology.clone()));
                Ok(topology)
            }
        }
    }
}
