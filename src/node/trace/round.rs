//! Describes a round's requests and replies as human-readable trace steps.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_ports::{ReadPart, ReplicaReply, ReplicaRequest, ReplicaResult};
use a3_types::{NodeNum, TraceStepKind};
use parking_lot::Mutex;

use super::recorder::Recorder;

/// Records the requests whose replies share one inbox. A reply is recorded when it arrives, even if
/// the driver has stopped waiting for it.
#[derive(Debug)]
pub(crate) struct RoundRecorder {
    recorder: Arc<Recorder>,
    requests: Mutex<Vec<RecordedRequest>>,
    /// Whether the quorum has been reached. Replies that arrive afterward are labeled as late.
    has_quorum: AtomicBool,
}

#[derive(Debug)]
struct RecordedRequest {
    tag: u64,
    to: NodeNum,
    awaits_reply: bool,
    /// Whether the request was sent after the quorum was reached, which is the case for best-effort
    /// hints.
    was_sent_after_quorum: bool,
    is_counted: bool,
    /// The index of the trace step for the reply. It is cleared once that step has been annotated.
    reply: Option<usize>,
}

impl RoundRecorder {
    pub(crate) fn new(recorder: Arc<Recorder>) -> Self {
        Self { recorder, requests: Mutex::default(), has_quorum: AtomicBool::new(false) }
    }

    pub(crate) fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// Records a request whose reply will have this tag.
    pub(crate) fn on_request(&self, tag: u64, to: NodeNum, request: &ReplicaRequest) {
        let mut requests = self.requests.lock();
        let is_follow_up = requests.iter().any(|request| request.tag == tag);
        let was_sent_after_quorum = self.has_quorum.load(Ordering::Relaxed);
        requests.push(RecordedRequest {
            tag,
            to,
            awaits_reply: true,
            was_sent_after_quorum,
            is_counted: false,
            reply: None,
        });

        let (label, detail) = describe_request(request, is_follow_up);
        self.recorder.record_peer_step(TraceStepKind::Send, to, &label, &detail);
    }

    pub(crate) fn on_reply(&self, tag: u64, reply: &ReplicaResult) {
        let mut requests = self.requests.lock();
        let Some(request) = requests.iter_mut().find(|r| r.tag == tag && r.awaits_reply) else {
            return;
        };
        request.awaits_reply = false;

        match reply {
            Ok(reply) => {
                let (label, mut detail) = describe_reply(reply);
                let is_late =
                    self.has_quorum.load(Ordering::Relaxed) && !request.was_sent_after_quorum;
                if is_late && detail.is_empty() {
                    detail.push_str("late");
                }
                request.reply = self.recorder.record_peer_step(
                    TraceStepKind::Reply,
                    request.to,
                    label,
                    &detail,
                );
            }
            Err(error) => {
                let detail = error.to_string();
                self.recorder.record_peer_step(
                    TraceStepKind::NoReply,
                    request.to,
                    "no reply",
                    &detail,
                );
            }
        }
    }

    /// Annotates a reply as counting toward the quorum. `count` is the number of counted replies so
    /// far, including this one.
    pub(crate) fn mark_counted(&self, tag: u64, count: usize, required: usize, has_quorum: bool) {
        self.has_quorum.fetch_or(has_quorum, Ordering::Relaxed);

        let progress = if !has_quorum {
            format!("{count} of {required}")
        } else if count > required {
            format!("{count} replies, {required} needed")
        } else {
            format!("{count} of {required}: enough")
        };
        self.append_detail(tag, true, &progress);
    }

    /// Annotates a reply as not counting toward the quorum.
    pub(crate) fn mark_uncounted(&self, tag: u64) {
        self.append_detail(tag, false, "not counted");
    }

    /// Returns the nodes whose replies were counted.
    pub(crate) fn counted_nodes(&self) -> Vec<NodeNum> {
        self.requests.lock().iter().filter(|request| request.is_counted).map(|r| r.to).collect()
    }

    fn append_detail(&self, tag: u64, is_counted: bool, text: &str) {
        let mut requests = self.requests.lock();
        for request in requests.iter_mut().filter(|request| request.tag == tag) {
            if let Some(index) = request.reply.take() {
                request.is_counted = is_counted;
                self.recorder.append_detail(index, text);
                return;
            }
        }
    }
}

/// Returns the label and detail text that describe a request in a trace.
fn describe_request(request: &ReplicaRequest, is_follow_up: bool) -> (String, String) {
    let (label, detail) = match request {
        ReplicaRequest::Read { hints: true, .. } => ("get hints", "it is a fallback"),
        ReplicaRequest::Read { part: ReadPart::Version | ReadPart::VersionUnlessLarge, .. }
            if is_follow_up =>
        {
            ("get version", "again, because a hint may have moved there")
        }
        ReplicaRequest::Read { part, .. } if !part.includes_value() => ("get version", ""),
        ReplicaRequest::Read { .. } if is_follow_up => ("get value", "its version is the newest"),
        ReplicaRequest::Read { .. } => ("get value", ""),
        ReplicaRequest::Write { record, .. } if record.is_tombstone() => ("tombstone", ""),
        ReplicaRequest::Write { .. } => ("write", ""),
        ReplicaRequest::Prepare { .. } => ("prepare", ""),
        ReplicaRequest::Accept { .. } => ("accept", ""),
        ReplicaRequest::Remember { .. } => {
            ("store results", "of earlier requests with an Idempotency-Key")
        }
        ReplicaRequest::Hint { target, counted, .. } => {
            let detail = if *counted {
                format!("stands in for {target}")
            } else {
                format!("kept until {target} is back")
            };
            return (format!("hint for {target}"), detail);
        }
    };
    (label.to_owned(), detail.to_owned())
}

/// Returns the label and detail text that describe a reply in a trace.
fn describe_reply(reply: &ReplicaReply) -> (&'static str, String) {
    let label = match reply {
        ReplicaReply::Record { record: None, .. } | ReplicaReply::Version { seen: None, .. } => {
            "no copy"
        }
        ReplicaReply::Record { record: Some(record), .. } if record.is_tombstone() => "tombstone",
        ReplicaReply::Record { .. } => "value",
        ReplicaReply::Version { .. } => "version",
        ReplicaReply::Stored { .. } => "on disk",
        ReplicaReply::Hinted => "hint stored",
        ReplicaReply::Promised(_) => "promise",
        ReplicaReply::Accepted => "accepted",
        ReplicaReply::Superseded { by } => return ("not newer", format!("it has {}", by.version)),
        ReplicaReply::HintedBelow { .. } => {
            return ("hint stored", "it may have had a newer one".into());
        }
        ReplicaReply::BelowFloor { .. } => return ("too old", "below the purge floor".into()),
        ReplicaReply::Preempted { .. } => return ("preempted", "by a higher ballot".into()),
        ReplicaReply::Refused(refusal) => return ("rejected", refusal.to_string()),
        ReplicaReply::WrongEpoch { topology } => {
            return ("rejected", format!("it is already at epoch {}", topology.epoch));
        }
    };
    (label, String::new())
}
