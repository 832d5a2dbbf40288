//! The lines that `DEBUG_LOG` shows for a write: which replicas were chosen, what each one stored,
//! and how it replied. Membership and handoff log their own lines.
//!
//! When debug logging is off, each function costs only an atomic load.

use std::fmt;
use std::sync::Arc;

use a3_ports::{Inbox, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult, ReplyTo};
use a3_types::{Key, NodeNum, Record, Trace, Version};
use parking_lot::Mutex;

use crate::trace;

/// Logs a line about one write, under the target that `DEBUG_LOG` enables.
macro_rules! event {
    ($($arguments:tt)*) => { tracing::debug!(target: "a3::events", $($arguments)*) };
}

/// Logs that a coordinator starts a write.
pub(crate) fn write_started(node: NodeNum, key: &Key, record: &Record, replicas: &[NodeNum]) {
    let version = record.version;
    let delete = record.is_tombstone();
    event!(%node, %key, %version, delete, "write to {}", NodeList(replicas));
}

/// Logs that a coordinator sent a record to a replica, or a hint for `target` to a fallback.
pub(crate) fn request_sent(to: NodeNum, target: Option<NodeNum>, key: &Key, version: Version) {
    match target {
        None => event!(%key, %version, "replicate sent to {to}"),
        Some(home) => event!(%key, %version, "hint for {home} sent to {to}"),
    }
}

/// Logs the reply that the coordinator received.
pub(crate) fn reply_received(
    from: NodeNum,
    target: Option<NodeNum>,
    key: &Key,
    version: Version,
    reply: &ReplicaResult,
) {
    if !trace::is_logging_enabled() {
        return;
    }

    let reason = RejectReason(reply);
    match (target, reply) {
        (None, Ok(ReplicaReply::Stored { .. })) => {
            event!(%key, %version, "replicate confirmed by {from}");
        }
        (Some(home), Ok(reply)) if reply.has_stored_hint() => {
            event!(%key, %version, "hint for {home} confirmed by {from}");
        }
        (None, _) => event!(%key, %version, "replicate not stored by {from}: {reason}"),
        (Some(home), _) => event!(%key, %version, "hint for {home} not stored by {from}: {reason}"),
    }
}

/// Wraps `reply_to` so that the reply is logged, if the call is a hint or another node's write.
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

    let logger = LoggedReply {
        node,
        from,
        hint_target: target,
        key: key.clone(),
        version,
        trace: call.trace.clone(),
        reply_to: Mutex::new(Some(reply_to)),
    };
    ReplyTo::new(Arc::new(logger), 0)
}

/// A reply channel that logs the reply and then forwards it. Only used while debug logging is on.
struct LoggedReply {
    node: NodeNum,
    from: NodeNum,
    hint_target: Option<NodeNum>,
    key: Key,
    version: Version,
    trace: Option<Arc<Trace>>,
    reply_to: Mutex<Option<ReplyTo>>,
}

impl Inbox for LoggedReply {
    fn deliver(&self, _: u64, reply: ReplicaResult) {
        let Self { node, from, key, version, .. } = self;
        let _span = trace::span(self.trace.as_deref()).entered();

        let reason = RejectReason(&reply);
        match (&reply, self.hint_target) {
            (Ok(reply), Some(home)) if reply.has_stored_hint() => {
                event!(%node, %key, %version, "hint for {home} stored, from {from}");
            }
            (Ok(ReplicaReply::Stored { .. }), None) => {
                event!(%node, %key, %version, "replicate from {from} stored");
            }
            (_, Some(home)) => {
                event!(%node, %key, %version, "hint for {home} from {from} not stored: {reason}");
            }
            (_, None) => {
                event!(%node, %key, %version, "replicate from {from} not stored: {reason}");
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
        for (index, node) in self.0.iter().enumerate() {
            write!(f, "{}{node}", if index == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

/// Formats the reason why a replica did not store a record.
struct RejectReason<'a>(&'a ReplicaResult);

impl fmt::Display for RejectReason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Ok(ReplicaReply::Superseded { by }) => {
                write!(f, "the replica already has version {}", by.version)
            }
            Ok(ReplicaReply::BelowFloor { .. }) => {
                f.write_str("the write is older than the purge floor")
            }
            Ok(ReplicaReply::Refused(refusal)) => refusal.fmt(f),
            Ok(ReplicaReply::WrongEpoch { topology }) => {
                write!(f, "the replica has a newer topology (epoch {})", topology.epoch)
            }
            Ok(_) => f.write_str("the replica sent an unexpected reply"),
            Err(error) => error.fmt(f),
        }
    }
}
