//! Wraps a node's outgoing and incoming traffic, in order to record the messages that concern keys.

use std::sync::Arc;

use a3_ports::{
    CallKind, Deliveries, Delivery, Destination, Header, Inbox, PeerError, PeerHandler, PeerReply,
    PeerRequest, Peers, ReadPart, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult,
    ReplyTo,
};
use a3_types::{InstanceId, Key, NodeNum, ReplyError};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Recorder;
use crate::MessageKind;
use crate::observation::{MessageLoss, Observation, Reaction, RecordExcerpt, Subject, SubjectId};

type PeerFuture = BoxFuture<'static, Result<PeerReply, PeerError>>;

/// Records outgoing messages. This type wraps the fault injection layer, so even the messages that
/// an injected fault drops are recorded.
pub struct RecordingPeers {
    pub me: NodeNum,
    pub inner: Arc<dyn Peers>,
    pub recorder: Arc<Recorder>,
}

impl RecordingPeers {
    /// Records a request, and returns a `ReplyTo` that records its reply.
    fn record_request(&self, to: NodeNum, call: &ReplicaCall, mut reply_to: ReplyTo) -> ReplyTo {
        if let ReplicaRequest::Read { key, hints: true, .. } = &call.request {
            self.recorder.record(key, &Observation::AskedForHints);
        }

        let is_local = to == self.me;
        if let Some((kind, subject)) = classify_call(call, is_local) {
            let sent =
                self.recorder.record(call.request.key(), &Observation::Sent { to, kind, subject });
            if !is_local {
                let key = call.request.key().clone();
                let recorder = Arc::clone(&self.recorder);
                reply_to = tap_reply(reply_to, move |result| {
                    recorder.record(&key, &Observation::Replied { sent, result });
                });
            }
        }
        reply_to
    }
}

impl Peers for RecordingPeers {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        let reply_to = self.record_request(to, &call, reply_to);
        self.inner.send(to, call, reply_to);
    }

    fn send_many(&self, to: NodeNum, deliveries: Deliveries) {
        let recorded = deliveries.into_iter().map(|Delivery { call, reply_to }| {
            let reply_to = self.record_request(to, &call, reply_to);
            Delivery { call, reply_to }
        });
        self.inner.send_many(to, recorded.collect());
    }

    fn call(&self, to: Destination, request: PeerRequest, deadline: Instant) -> PeerFuture {
        let Destination::Member(peer) = to else { return self.inner.call(to, request, deadline) };
        let recorder = Arc::clone(&self.recorder);

        let Some((key, op)) = forwarded_write_id(&request) else {
            let reply = self.inner.call(to, request, deadline);
            return Box::pin(reply.inspect(move |result| record_fetches(&recorder, peer, result)));
        };

        let sent = recorder
            .record(&key, &sent_observation(peer, MessageKind::Forward, SubjectId::Forward(op)));
        Box::pin(self.inner.call(to, request, deadline).inspect(move |result| {
            let observation = match result {
                Ok(_) => received_observation(peer, SubjectId::Verdict(op)),
                Err(error) => Observation::Replied { sent, result: Err(classify_loss(error)) },
            };
            recorder.record(&key, &observation);
        }))
    }

    fn set_peer(&self, node: NodeNum, instance: InstanceId, mesh_address: &str) {
        self.inner.set_peer(node, instance, mesh_address);
    }

    fn retire_peer(&self, node: NodeNum) {
        self.inner.retire_peer(node);
    }

    fn is_connected(&self, to: NodeNum) -> bool {
        self.inner.is_connected(to)
    }

    fn addresses_of(&self, seed: &str) -> Vec<String> {
        self.inner.addresses_of(seed)
    }
}

/// If `result` is an anti-entropy reply, records the versions that were fetched from the peer.
fn record_fetches(recorder: &Recorder, from: NodeNum, result: &Result<PeerReply, PeerError>) {
    if let Ok(PeerReply::Differences(difference)) = result {
        for (key, record) in &difference.records {
            recorder.record(key, &Observation::Fetched { from, version: record.version });
        }
    }
}

/// Records incoming messages, and how the node reacts to them.
pub struct RecordingHandler {
    pub inner: Arc<dyn PeerHandler>,
    pub recorder: Arc<Recorder>,
}

impl PeerHandler for RecordingHandler {
    fn deliver(&self, from: NodeNum, instance: Option<InstanceId>, batch: Deliveries) {
        let tap = |Delivery { call, mut reply_to }| {
            let is_local = instance.is_none();
            if let Some((_, Subject { id: subject, .. })) = classify_call(&call, is_local) {
                let key = call.request.key().clone();
                let recorder = Arc::clone(&self.recorder);
                reply_to = tap_reply(reply_to, move |result| {
                    if let Ok(reply) = result {
                        recorder.record(&key, &Observation::Handled { from, subject, reply });
                    }
                });
            }
            Delivery { call, reply_to }
        };

        self.inner.deliver(from, instance, batch.into_iter().map(tap).collect());
    }

    fn handle(self: Arc<Self>, from: Header, request: PeerRequest) -> PeerFuture {
        let inner = Arc::clone(&self.inner);
        let Some((key, op)) = forwarded_write_id(&request) else {
            return inner.handle(from, request);
        };

        self.recorder.record(&key, &received_observation(from.node, SubjectId::Forward(op)));
        Box::pin(inner.handle(from, request).inspect(move |result| {
            if result.is_ok() {
                let verdict =
                    sent_observation(from.node, MessageKind::Verdict, SubjectId::Verdict(op));
                self.recorder.record(&key, &verdict);
            }
        }))
    }

    fn header(&self, to: Option<InstanceId>) -> Header {
        self.inner.header(to)
    }

    fn admit(&self, from: &Header, to: Option<InstanceId>) -> Result<(), PeerError> {
        self.inner.admit(from, to)
    }

    fn record_peer_clock(&self, from: &Header, sent_at: Instant) {
        self.inner.record_peer_clock(from, sent_at);
    }
}

/// Classifies a call for the timeline. Returns `None` for `Remember` calls, which do not affect the
/// record, and for local reads, since the diagram already shows what is on the node's disk.
fn classify_call(call: &ReplicaCall, is_local: bool) -> Option<(MessageKind, Subject<'_>)> {
    let mut proposed = None;
    let (kind, id) = match &call.request {
        ReplicaRequest::Read { .. } if is_local => return None,
        // `a3 where` checks for damage before it reads the key, which would show up as two reads.
        ReplicaRequest::Read { .. } if call.kind.is_background() => return None,
        ReplicaRequest::Remember { .. } => return None,
        ReplicaRequest::Read { .. } => (MessageKind::Read, SubjectId::Read),
        ReplicaRequest::Write { record, .. } => {
            let kind = match call.kind {
                CallKind::Client => MessageKind::Write,
                CallKind::ReadRepair => MessageKind::ReadRepair,
                CallKind::Handoff => MessageKind::Handoff,
                CallKind::Background => MessageKind::AntiEntropy,
            };
            (kind, SubjectId::Write(record.version))
        }
        ReplicaRequest::Hint { target, record, .. } => {
            (MessageKind::Hint, SubjectId::Hint(*target, record.version))
        }
        ReplicaRequest::Prepare { ballot, .. } => {
            (MessageKind::Prepare, SubjectId::Prepare(*ballot))
        }
        ReplicaRequest::Accept { accepted, .. } => {
            proposed = accepted.record.as_ref().map(RecordExcerpt::from_record);
            (MessageKind::Accept, SubjectId::Accept(accepted.ballot))
        }
    };
    let is_version_only = matches!(
        call.request,
        ReplicaRequest::Read { part: ReadPart::Version | ReadPart::VersionUnlessLarge, .. }
    );
    Some((kind, Subject { id, proposed, is_version_only }))
}

/// Returns the key and operation ID, if `request` forwards a conditional write to its proposer.
fn forwarded_write_id(request: &PeerRequest) -> Option<(Key, u64)> {
    let PeerRequest::Propose { proposal, .. } = request else { return None };
    Some((proposal.key.clone(), proposal.op.0.as_u64_pair().1))
}

fn sent_observation(to: NodeNum, kind: MessageKind, id: SubjectId) -> Observation<'static> {
    Observation::Sent { to, kind, subject: Subject::from(id) }
}

fn received_observation(from: NodeNum, subject: SubjectId) -> Observation<'static> {
    Observation::Handled { from, subject, reply: Reaction::Done }
}

fn classify_loss(error: &PeerError) -> MessageLoss {
    if error.may_have_executed() { MessageLoss::NoReply } else { MessageLoss::NotSent }
}

/// Wraps `reply_to` so that `observe` sees the reply before it is passed on.
fn tap_reply(
    reply_to: ReplyTo,
    observe: impl FnOnce(Result<Reaction<'_>, MessageLoss>) + Send + 'static,
) -> ReplyTo {
    ReplyTo::new(Arc::new(ReplyTap(Mutex::new(Some((reply_to, observe))))), 0)
}

struct ReplyTap<F>(Mutex<Option<(ReplyTo, F)>>);

impl<F: FnOnce(Result<Reaction<'_>, MessageLoss>) + Send> Inbox for ReplyTap<F> {
    fn deliver(&self, _: u64, result: ReplicaResult) {
        use ReplicaReply as Reply;
        let Some((reply_to, observe)) = self.0.lock().take() else { return };

        let reason;
        observe(match &result {
            Ok(Reply::Record { record, .. }) => {
                Ok(Reaction::Found(record.as_ref().map(|r| r.version)))
            }
            Ok(Reply::Version { seen, .. }) => Ok(Reaction::Found(seen.map(|seen| seen.version))),
            Ok(Reply::Stored { .. } | Reply::Promised(_) | Reply::Accepted) => Ok(Reaction::Done),
            Ok(Reply::Hinted | Reply::HintedBelow { .. }) => Ok(Reaction::Done),
            Ok(Reply::Superseded { by }) => Ok(Reaction::Kept(by.version)),
            Ok(Reply::Preempted { promised }) => Ok(Reaction::Preempted(*promised)),
            Ok(Reply::BelowFloor { .. } | Reply::WrongEpoch { .. } | Reply::Refused(_)) => {
                reason = ReplyError::from_result(&result).to_string();
                Ok(Reaction::Refused(&reason))
            }
            Err(error) => Err(classify_loss(error)),
        });

        reply_to.send(result);
    }
}
