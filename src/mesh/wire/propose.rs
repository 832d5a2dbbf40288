//! Messages that forward a conditional write to its proposer and return the result.

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_types::limits::{CONDITION_TAGS_MAX, MEMBERS_MAX, PROPOSAL_TIMEOUT_MS_MAX};
use a3_types::{
    Addition, Condition, Content, Edit, EntityTags, IdempotentResult, MergePatch, NewContent,
    NodeNum, Place, Proposal, ProposalTimeout, Refusal, ReplyError, SendTime, TraceStep,
    TraceStepKind, Ttl, Update, UpdateError, Verdict,
};

use super::proto::propose_reply::shortfall::Cause;
use super::proto::{self, condition, propose_reply, propose_request};
use super::value::{
    CallMessage, WireValue, calls, convert, message, oneof, read, required, values,
    wrong_call_error,
};
use super::{Malformed, replica};

// ---------------------------------------------------------------------------------------- requests

impl CallMessage for proto::ProposeRequest {
    type Value = PeerRequest;

    fn write(request: PeerRequest) -> Result<Self, Malformed> {
        let PeerRequest::Propose { proposal, timeout, trace, wants_steps, followers } = request
        else {
            return Err(wrong_call_error(&request));
        };

        let Proposal { key, condition, edit, op, idempotency } = *proposal;
        let (content, update, ttl) = match edit {
            Edit::Touch { ttl } => (None, None, ttl),
            Edit::Update { update, ttl } => (None, Some(update), ttl),
            Edit::Write(content) => {
                let (content, ttl) = content.into_parts();
                (Some(content), None, ttl)
            }
        };

        let ProposalTimeout { timeout_ms, patience_ms, client_wait_ms, sent } = timeout;
        Ok(Self {
            header: None,
            key: key.into_wire(),
            condition: Some(condition).filter(|condition| !condition.is_empty()).into_wire(),
            content: content.into_wire(),
            op: op.into_wire(),
            idempotency: idempotency.into_wire(),
            timeout_ms: timeout_ms.into(),
            patience_ms,
            client_wait_ms,
            sent: sent.into_wire(),
            ttl_ms: ttl.map_or(0, Ttl::ms),
            trace: trace.as_deref().map(replica::write_trace),
            wants_steps,
            followers: followers.into_iter().map(write_follower).collect::<Result<_, _>>()?,
            update: update.into_wire(),
        })
    }

    fn read(self) -> Result<PeerRequest, Malformed> {
        if self.timeout_ms.max(self.patience_ms.into()) > PROPOSAL_TIMEOUT_MS_MAX {
            return Err("the timeout is too long".into());
        }
        let timeout = ProposalTimeout {
            timeout_ms: self.timeout_ms as u32,
            patience_ms: self.patience_ms,
            client_wait_ms: self.client_wait_ms,
            sent: read("sent", self.sent)?,
        };

        let condition: Option<Condition> = read("condition", self.condition)?;
        let proposal = Proposal {
            key: read("key", self.key)?,
            condition: condition.unwrap_or_default(),
            edit: read_edit(
                read("content", self.content)?,
                read("update", self.update)?,
                self.ttl_ms,
            )?,
            op: read("op", self.op)?,
            idempotency: read("idempotency", self.idempotency)?,
        };
        let trace = replica::read_trace(self.trace);

        let read_follower = |wire: Self| match wire.read()? {
            PeerRequest::Propose { proposal: next, .. } if next.key == proposal.key => Ok(*next),
            _ => Err(Malformed::from("the batched proposals have different keys")),
        };
        let followers = self.followers.into_iter().map(read_follower).collect::<Result<_, _>>()?;

        Ok(PeerRequest::Propose {
            proposal: Box::new(proposal),
            timeout,
            trace,
            wants_steps: self.wants_steps,
            followers,
        })
    }
}

fn write_follower(proposal: Proposal) -> Result<proto::ProposeRequest, Malformed> {
    proto::ProposeRequest::write(PeerRequest::Propose {
        proposal: Box::new(proposal),
        timeout: ProposalTimeout::default(),
        trace: None,
        wants_steps: false,
        followers: Vec::new(),
    })
}

fn read_edit(
    content: Option<Content>,
    update: Option<Update>,
    ttl_ms: u64,
) -> Result<Edit, Malformed> {
    let ttl = match ttl_ms {
        0 => None,
        ms => Some(Ttl::from_ms(ms).ok_or("the time to live is too long")?),
    };

    Ok(match content {
        None => update.map_or(Edit::Touch { ttl }, |update| Edit::Update { update, ttl }),
        Some(_) if update.is_some() => {
            return Err("the proposal contains both a write and an update".into());
        }
        Some(Content::Value { expires_at_ms: Some(_), .. }) => {
            return Err("the proposal has an expiry time instead of a time to live".into());
        }
        Some(Content::Tombstone) if ttl.is_some() => {
            return Err("the proposal has a time to live without a value".into());
        }
        Some(content) => Edit::Write(NewContent::from_content(content, ttl)),
    })
}

message!(propose_request::SendTime { hlc, wall_ms } = SendTime);
message!(proto::Place { ticket, request, node } = Place);
required!(proto::Place = Place);
message!(propose_request::Addition { amount, min, max } = Addition);

impl WireValue<propose_request::Update> for Update {
    fn into_wire(self) -> propose_request::Update {
        match self {
            Update::Replace { bytes, content_type } => propose_request::Update::Replace(
                Content::Value { bytes, content_type, expires_at_ms: None }.into_wire(),
            ),
            Update::Add(addition) => propose_request::Update::Add(addition.into_wire()),
            Update::Merge { patch, bytes_max } => {
                propose_request::Update::Merge(propose_request::Merge {
                    patch: patch.bytes().clone(),
                    bytes_max: bytes_max.into_wire(),
                    needs_object: patch.needs_object(),
                })
            }
        }
    }

    fn from_wire(wire: propose_request::Update) -> Result<Self, Malformed> {
        Ok(match wire {
            propose_request::Update::Replace(content) => match read("replace", content)? {
                Content::Value { bytes, content_type, .. } => {
                    Update::Replace { bytes, content_type }
                }
                Content::Tombstone => return Err("an update cannot contain a tombstone".into()),
            },
            propose_request::Update::Add(addition) => Update::Add(read("add", addition)?),
            propose_request::Update::Merge(merge) => Update::Merge {
                patch: MergePatch::new(merge.patch)
                    .map_err(|error| error.to_string())?
                    .with_needs_object(merge.needs_object),
                bytes_max: read("bytes_max", merge.bytes_max)?,
            },
        })
    }
}

impl WireValue<proto::Condition> for Condition {
    fn into_wire(self) -> proto::Condition {
        proto::Condition {
            if_match: self.if_match.into_wire(),
            if_none_match: self.if_none_match.into_wire(),
            if_unmodified_since: self.if_unmodified_since,
            place: self.place.into_wire(),
        }
    }

    fn from_wire(wire: proto::Condition) -> Result<Self, Malformed> {
        Ok(Self {
            if_match: read("if_match", wire.if_match)?,
            if_none_match: read("if_none_match", wire.if_none_match)?,
            if_unmodified_since: wire.if_unmodified_since,
            place: read("place", wire.place)?,
            ..Self::default()
        })
    }
}

impl WireValue<condition::Tags> for EntityTags {
    fn into_wire(self) -> condition::Tags {
        let (any, versions) = match self {
            EntityTags::Any => (true, Vec::new()),
            EntityTags::Of(versions) => (false, versions),
        };
        condition::Tags { any, versions: versions.into_wire() }
    }

    fn from_wire(wire: condition::Tags) -> Result<Self, Malformed> {
        match (wire.any, wire.versions.len()) {
            (true, 0) => Ok(EntityTags::Any),
            (true, _) => Err("the condition has both * and a list of ETags".into()),
            (false, count) if count > CONDITION_TAGS_MAX => {
                Err("the condition has too many ETags".into())
            }
            (false, _) => Ok(EntityTags::Of(read("versions", wire.versions)?)),
        }
    }
}

// ---------------------------------------------------------------------------------------- verdicts

oneof!(propose_reply::Verdict = Verdict {
    Applied(propose_reply::Applied { version, created, acked, expires_at_ms, value }) =
        Applied { version, created, acked, expires_at_ms, value },
    Unfit(propose_reply::Unfit { error, expires_at_ms }) = Unfit { error, expires_at_ms },
    ConditionFailed(propose_reply::ConditionFailed { current }) = ConditionFailed { current },
    FailedBefore(propose_reply::FailedBefore { version }) = FailedBefore { version },
    MustWaitAt(proposer) = MustWait { proposer },
    // These numbers are the values of the protobuf enum `Plain`.
    Plain(1) = IdempotencyKeyReused {},
    Plain(2) = Conflict {},
    Plain(3) = VersionsExhausted {},
    Unavailable(propose_reply::Shortfall { required, acked, failed }) =
        Unavailable { required, acked, failed },
    Unknown(propose_reply::Shortfall { required, acked, failed }) =
        Unknown { required, acked, failed },
} else "the reply to a proposal has an unknown result type");

impl WireValue<Option<propose_reply::UpdateError>> for UpdateError {
    fn into_wire(self) -> Option<propose_reply::UpdateError> {
        let (answer, number) = IdempotentResult::Unfit(self).into_wire();
        Some(propose_reply::UpdateError { answer, number })
    }

    fn from_wire(wire: Option<propose_reply::UpdateError>) -> Result<Self, Malformed> {
        let wire = wire.unwrap_or_default();
        match read("answer", (wire.answer, wire.number))? {
            IdempotentResult::Unfit(error) => Ok(error),
            _ => Err("the reply rejects the update without a valid reason".into()),
        }
    }
}

/// The failure causes that affect the HTTP response. Any other travels only as text.
static FAILURE_CAUSES: [(Cause, ReplyError); 8] = [
    (Cause::NotAsked, ReplyError::NotAsked),
    (Cause::NoReply, ReplyError::NoReply),
    (Cause::DiskFull, ReplyError::Refused(Refusal::DiskFull)),
    (Cause::Unreachable, ReplyError::Peer(PeerError::Unreachable)),
    (Cause::Lost, ReplyError::Peer(PeerError::Lost)),
    (Cause::LinkOverloaded, ReplyError::Peer(PeerError::Overloaded)),
    (Cause::ReplicaOverloaded, ReplyError::Refused(Refusal::Overloaded)),
    (Cause::WritesStopped, ReplyError::Refused(Refusal::WritesStopped)),
];

impl WireValue<propose_reply::shortfall::Failed> for (NodeNum, ReplyError) {
    fn into_wire(self) -> propose_reply::shortfall::Failed {
        let (node, error) = self;
        let known = FAILURE_CAUSES.iter().find(|(_, known)| *known == error);
        propose_reply::shortfall::Failed {
            node: node.into_wire(),
            reason: error.to_string(),
            cause: known.map_or(Cause::Unspecified, |(cause, _)| *cause).into(),
            is_prefix_full: error == ReplyError::Refused(Refusal::PrefixFull),
        }
    }

    fn from_wire(wire: propose_reply::shortfall::Failed) -> Result<Self, Malformed> {
        let known = FAILURE_CAUSES.iter().find(|(cause, _)| *cause == wire.cause());
        let error = match known {
            _ if wire.is_prefix_full => ReplyError::Refused(Refusal::PrefixFull),
            Some((_, error)) => error.clone(),
            None => ReplyError::Other(wire.reason),
        };
        Ok((read("node", wire.node)?, error))
    }
}

values! {
    Option<propose_reply::Verdict> = Box<Verdict>:
        |verdict: Box<Verdict>| (*verdict).into_wire(), read_verdict;
    proto::ProposeReply = Verdict:
        |verdict: Verdict| proto::ProposeReply { verdict: verdict.into_wire(), ..Default::default() },
        |wire: proto::ProposeReply| read_verdict(wire.verdict).map(|verdict| *verdict);
    String = TraceStepKind: |kind: TraceStepKind| kind.as_str().to_owned(),
        |name: String| Ok(TraceStepKind::from_name(&name));
}
message!(proto::TraceStep { at_us, node, kind, peer, label, detail } = TraceStep);
calls! {
    ProposeReply { verdict, steps, followers } = PeerReply::Proposed { verdict, steps, followers };
    TurnRequest { key, place, wait_ms if u64::from(wait_ms) <= PROPOSAL_TIMEOUT_MS_MAX } =
        PeerRequest::Turn { key, place, wait_ms };
    TurnReply {} = PeerReply::Waited {};
}

fn read_verdict(wire: Option<propose_reply::Verdict>) -> Result<Box<Verdict>, Malformed> {
    let verdict = Verdict::from_wire(wire)?;
    let node_count = match &verdict {
        Verdict::Applied { acked, .. } => acked.len(),
        Verdict::Unavailable { acked, failed, .. } | Verdict::Unknown { acked, failed, .. } => {
            acked.len().max(failed.len())
        }
        _ => 0,
    };

    if node_count > MEMBERS_MAX {
        return Err("the reply lists too many nodes".into());
    }
    Ok(Box::new(verdict))
}
