//! The requests and replies of one round as steps of a trace, in words for people.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_ports::{ReadPart, ReplicaReply, ReplicaRequest, ReplicaResult};
use a3_types::{NodeNum, TraceStepKind};
use parking_lot::Mutex;

use super::recorder::Recorder;

/// Records the requests whose replies share one inbox. A reply is recorded when it arrives, also
/// if no driver waits for it any more.
#[derive(Debug)]
pub(crate) struct RoundRecorder {
    recorder: Arc<Recorder>,
    requests: Mutex<Vec<RecordedRequest>>,
    /// Whether the round has enough replies, so that further ones are late.
    is_met: AtomicBool,
}

#[derive(Debug)]
struct RecordedRequest {
    tag: u64,
    to: NodeNum,
    is_open: bool,
    /// Whether the request was sent when the round had enough replies, like an uncounted hint.
    is_after_met: bool,
    is_counted: bool,
    /// The index of the reply's step, until the reply is counted. `None` if no reply came.
    reply: Option<usize>,
}

impl RoundRecorder {
    pub(crate) fn new(recorder: Arc<Recorder>) -> Self {
        Self { recorder, requests: Mutex::default(), is_met: AtomicBool::new(false) }
    }

    pub(crate) fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// Records a request whose reply will have this tag.
    pub(crate) fn sent(&self, tag: u64, to: NodeNum, request: &ReplicaRequest) {
        let mut requests = self.requests.lock();
        let is_repeated = requests.iter().any(|request| request.tag == tag);
        let is_after_met = self.is_met.load(Ordering::Relaxed);
        requests.push(RecordedRequest {
            tag,
            to,
            is_open: true,
            is_after_met,
            is_counted: false,
            reply: None,
        });
        let (label, detail) = request_texts(request, is_repeated);
        self.recorder.add(TraceStepKind::Send, to, &label, &detail);
    }

    pub(crate) fn replied(&self, tag: u64, reply: &ReplicaResult) {
        let mut requests = self.requests.lock();
        let Some(request) = requests.iter_mut().find(|r| r.tag == tag && r.is_open) else { return };
        request.is_open = false;
        match reply {
            Ok(reply) => {
                let (label, mut detail) = reply_texts(reply);
                let is_late = self.is_met.load(Ordering::Relaxed) && !request.is_after_met;
                if is_late && detail.is_empty() {
                    detail.push_str("late");
                }
                request.reply = self.recorder.add(TraceStepKind::Reply, request.to, label, &detail);
            }
            Err(error) => {
                let detail = error.to_string();
                self.recorder.add(TraceStepKind::Silence, request.to, "no reply", &detail);
            }
        }
    }

    /// Notes at a reply that it counts: the round now has `have` of the replies that it needs.
    pub(crate) fn counted(&self, tag: u64, have: usize, needed: usize, is_met: bool) {
        self.is_met.fetch_or(is_met, Ordering::Relaxed);
        self.amend(
            tag,
            true,
            &match is_met {
                true if have > needed => format!("{have} now, {needed} needed"),
                true => format!("{have} of {needed}: enough"),
                false => format!("{have} of {needed}"),
            },
        );
    }

    /// Notes at a reply that it does not count.
    pub(crate) fn uncounted(&self, tag: u64) {
        self.amend(tag, false, "not counted");
    }

    /// Returns the nodes whose replies were counted.
    pub(crate) fn counted_nodes(&self) -> Vec<NodeNum> {
        self.requests.lock().iter().filter(|request| request.is_counted).map(|r| r.to).collect()
    }

    fn amend(&self, tag: u64, is_counted: bool, text: &str) {
        let mut requests = self.requests.lock();
        let mut of_tag = requests.iter_mut().filter(|request| request.tag == tag);
        if let Some((index, request)) = of_tag.find_map(|r| Some((r.reply.take()?, r))) {
            request.is_counted = is_counted;
            self.recorder.amend(index, text);
        }
    }
}

fn request_texts(request: &ReplicaRequest, is_repeated: bool) -> (String, String) {
    let (label, detail) = match request {
        ReplicaRequest::Read { hints: true, .. } => ("get hints", "it is a fallback"),
        ReplicaRequest::Read { part: ReadPart::Version | ReadPart::Confirmation(_), .. } => {
            ("get version", "")
        }
        ReplicaRequest::Read { .. } if is_repeated => ("get value", "its version is the newest"),
        ReplicaRequest::Read { .. } => ("get value", ""),
        ReplicaRequest::Write { record, .. } if record.is_tombstone() => ("tombstone", ""),
        ReplicaRequest::Write { .. } => ("write", ""),
        ReplicaRequest::Prepare { .. } => ("prepare", ""),
        ReplicaRequest::Accept { .. } => ("accept", ""),
        ReplicaRequest::Remember { .. } => {
            ("store results", "of earlier requests with an Idempotency-Key")
        }
        ReplicaRequest::Hint { target, counted, .. } => {
            let detail = match counted {
                true => format!("counts in place of {target}"),
                false => format!("kept until {target} is back"),
            };
            return (format!("hint for {target}"), detail);
        }
    };
    (label.to_owned(), detail.to_owned())
}

fn reply_texts(reply: &ReplicaReply) -> (&'static str, String) {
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
        ReplicaReply::BelowFloor { .. } => return ("too old", "below the purge floor".into()),
        ReplicaReply::Preempted { .. } => return ("preempted", "by a higher ballot".into()),
        ReplicaReply::Refused(refusal) => return ("rejected", refusal.to_string()),
        ReplicaReply::WrongEpoch { topology } => {
            return ("rejected", format!("it uses the newer epoch {}", topology.epoch));
        }
    };
    (label, String::new())
}
