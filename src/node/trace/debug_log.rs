//! The lines that `DEBUG_LOG` shows for a write: its replicas, their replies, and its effect on
//! each of them. Membership and handoff log their own lines.
//!
//! While these lines are off, each of the functions costs one load of an atomic.

use std::fmt;
use std::sync::Arc;

use a3_ports::{Inbox, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult, ReplyTo};
use a3_types::{Key, NodeNum, Record, Trace, Version};
use parking_lot::Mutex;

use crate::trace;

/// Logs that a coordinator starts a write.
pub(crate) fn write(node: NodeNum, key: &Key, record: &Record, replicas: &[NodeNum]) {
    let (version, delete) = (record.version, record.is_tombstone());
    tracing::debug!(target: "a3::events", %node, %key, %version, delete, "write to {}", NodeList(replicas));
}

/// Logs that a coordinator sent a record, or to a fallback a hint for `target`.
pub(crate) fn sent(to: NodeNum, target: Option<NodeNum>, key: &Key, version: Version) {
    match target {
        None => tracing::debug!(target: "a3::events", %key, %version, "replicate sent to {to}"),
        Some(home) => {
            tracing::debug!(target: "a3::events", %key, %version, "hint for {home} sent to {to}")
        }
    }
}

/// Logs the reply that the coordinator received.
pub(crate) fn answered(
    from: NodeNum,
    target: Option<NodeNum>,
    key: &Key,
    version: Version,
    reply: &ReplicaResult,
) {
    if !trace::wanted() {
        return;
    }
    match (target, reply) {
        (None, Ok(ReplicaReply::Stored { .. })) => {
            tracing::debug!(target: "a3::events", %key, %version, "replicate confirmed by {from}");
        }
        (Some(home), Ok(ReplicaReply::Hinted)) => {
            tracing::debug!(target: "a3::events", %key, %version, "hint for {home} confirmed by {from}");
        }
        (None, other) => {
            tracing::debug!(target: "a3::events", %key, %version, "replicate not stored by {from}: {}", RejectReason(other));
        }
        (Some(home), other) => {
            tracing::debug!(target: "a3::events", %key, %version, "hint for {home} not stored by {from}: {}", RejectReason(other));
        }
    }
}

/// Wraps the reply channel of a write from another node, or of a hint, so that the reply is logged.
pub(crate) fn log_reply(
    node: NodeNum,
    from: NodeNum,
    call: &ReplicaCall,
    reply_to: ReplyTo,
) -> ReplyTo {
    let (key, version, target) = match &call.request {
        ReplicaRequest::Write { key, record } if from != node => (key, record.version, None),
        ReplicaRequest::Hint { target, key, record, .. } => (key, record.version, Some(*target)),
        _ => return reply_to,
    };
    let (key, trace, reply_to) = (key.clone(), call.trace.clone(), Mutex::new(Some(reply_to)));
    let note = LoggedReply { node, from, target, key, version, trace, reply_to };
    ReplyTo::new(Arc::new(note), 0)
}

/// A reply channel that logs the reply. Created only while the lines are logged.
struct LoggedReply {
    node: NodeNum,
    from: NodeNum,
    target: Option<NodeNum>,
    key: Key,
    version: Version,
    trace: Option<Arc<Trace>>,
    reply_to: Mutex<Option<ReplyTo>>,
}

impl Inbox for LoggedReply {
    fn deliver(&self, _: u64, reply: ReplicaResult) {
        let Self { node, from, key, version, .. } = self;
        let _request = trace::span(self.trace.as_deref()).entered();
        match (&reply, self.target) {
            (Ok(ReplicaReply::Hinted), Some(home)) => {
                tracing::debug!(target: "a3::events", %node, %key, %version, "hint for {home} stored, from {from}");
            }
            (Ok(ReplicaReply::Stored { .. }), None) => {
                tracing::debug!(target: "a3::events", %node, %key, %version, "replicate from {from} stored");
            }
            (other, Some(home)) => {
                tracing::debug!(target: "a3::events", %node, %key, %version, "hint for {home} from {from} not stored: {}",
                    RejectReason(other));
            }
            (other, None) => {
                tracing::debug!(target: "a3::events", %node, %key, %version, "replicate from {from} not stored: {}",
                    RejectReason(other));
            }
        }
        if let Some(reply_to) = self.reply_to.lock().take() {
            reply_to.send(reply);
        }
    }
}

/// Formats nodes as `n1, n2`.
struct NodeList<'a>(&'a [NodeNum]);

impl fmt::Display for NodeList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, node) in self.0.iter().enumerate() {
            write!(f, "{}{node}", if place == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

/// The reason why nothing was stored.
struct RejectReason<'a>(&'a ReplicaResult);

impl fmt::Display for RejectReason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Ok(ReplicaReply::Superseded { by }) => write!(f, "it has version {}", by.version),
            Ok(ReplicaReply::BelowFloor { .. }) => f.write_str("it is older than the purge floor"),
            Ok(ReplicaReply::Refused(refusal)) => refusal.fmt(f),
            Ok(ReplicaReply::WrongEpoch { topology }) => {
                write!(f, "it uses epoch {}", topology.epoch)
            }
            Ok(_) => f.write_str("it sent a reply of the wrong kind"),
            Err(error) => error.fmt(f),
        }
    }
}
