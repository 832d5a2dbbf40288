//! Reports the effect of each request to the trace and the witness.

use a3_ports::{ReplicaReply, ReplicaRequest};

use super::Disk;
use crate::history::text_of;

impl Disk {
    pub(super) fn note(&self, request: &ReplicaRequest, reply: &ReplicaReply) {
        self.check_against_purge(request, reply);
        let (me, trace) = (self.at, &self.trace);
        match (request, reply) {
            (ReplicaRequest::Write { key, record }, ReplicaReply::Stored { .. }) => {
                self.witness.stored(key, record);
                trace.note(format_args!(
                    "{me} stores {key:?} {:?} {:?}",
                    record.version,
                    text_of(record)
                ));
            }
            (ReplicaRequest::Hint { target, key, record, counted }, ReplicaReply::Hinted) => {
                self.witness.stored(key, record);
                trace.note(format_args!(
                    "{me} keeps {key:?} {:?} for {target} counted={counted}",
                    record.version
                ));
            }
            (ReplicaRequest::Prepare { key, ballot, .. }, ReplicaReply::Promised(promise)) => {
                let record = promise.record.as_ref().map(|r| r.version);
                let accepted = promise.accepted.as_ref().map(|a| (a.ballot, a.version()));
                trace.note(format_args!(
                    "{me} promises {key:?} {ballot:?}: holds {record:?}, accepted {accepted:?}"
                ));
            }
            (ReplicaRequest::Accept { key, accepted, .. }, ReplicaReply::Accepted) => {
                self.witness.accepted(key, accepted);
                let (ballot, version, op) = (accepted.ballot, accepted.version(), accepted.op);
                let text = accepted.record.as_ref().and_then(text_of);
                trace.note(format_args!(
                    "{me} accepts {key:?} {ballot:?}: {version:?} {text:?} of {op}"
                ));
            }
            (ReplicaRequest::Prepare { key, ballot, .. }, ReplicaReply::Preempted { promised }) => {
                trace.note(format_args!("{me} promises not {key:?} {ballot:?}, but {promised:?}"));
            }
            (
                ReplicaRequest::Accept { key, accepted, .. },
                ReplicaReply::Preempted { promised },
            ) => {
                trace.note(format_args!(
                    "{me} accepts not {key:?} {:?}: promised {promised:?}",
                    accepted.ballot
                ));
            }
            (ReplicaRequest::Remember { key, results }, _) => {
                trace.note(format_args!("{me} remembers {} results of {key:?}", results.len()));
            }
            _ => {}
        }
    }
}
