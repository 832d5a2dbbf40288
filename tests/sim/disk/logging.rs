//! Reports the effect of each request to the trace, the timeline and the record log.

use a3_ports::{DiskChangeReason, ReplicaReply, ReplicaRequest};

use super::Disk;
use crate::history::text_of;

impl Disk {
    pub(super) fn log(&self, request: &ReplicaRequest, reply: &ReplicaReply) {
        self.check_against_purge(request, reply);

        let node = self.socket;
        let trace = &self.trace;
        match (request, reply) {
            (ReplicaRequest::Write { key, record }, ReplicaReply::Stored { .. }) => {
                self.record_row(key, record, DiskChangeReason::Request);
                self.record_log.stored(key, record);
                trace.log(format_args!(
                    "{node} stores {key:?} {:?} {:?}",
                    record.version,
                    text_of(record)
                ));
            }
            (ReplicaRequest::Hint { target, key, record, counted }, _)
                if reply.has_stored_hint() =>
            {
                if reply.newer_hint().is_some() {
                    self.record_log.hinted_below_newer(record.version);
                }
                self.record_hints();
                self.record_log.stored(key, record);
                trace.log(format_args!(
                    "{node} stores a hint of {key:?} {:?} for {target} counted={counted}",
                    record.version
                ));
            }
            (ReplicaRequest::Prepare { key, ballot, .. }, ReplicaReply::Promised(promise)) => {
                let record = promise.record.as_ref().map(|r| r.version);
                let accepted = promise.accepted.as_ref().map(|a| (a.ballot, a.version()));
                trace.log(format_args!(
                    "{node} promises {key:?} {ballot:?}: holds {record:?}, accepted {accepted:?}"
                ));
            }
            (ReplicaRequest::Accept { key, accepted, .. }, ReplicaReply::Accepted) => {
                self.record_log.accepted(key, accepted);
                let (ballot, version, op) = (accepted.ballot, accepted.version(), accepted.op);
                let text = accepted.record.as_ref().and_then(text_of);
                trace.log(format_args!(
                    "{node} accepts {key:?} {ballot:?}: {version:?} {text:?} of {op}"
                ));
            }
            (ReplicaRequest::Prepare { key, ballot, .. }, ReplicaReply::Preempted { promised }) => {
                trace.log(format_args!(
                    "{node} rejects prepare {key:?} {ballot:?}: promised {promised:?}"
                ));
            }
            (
                ReplicaRequest::Accept { key, accepted, .. },
                ReplicaReply::Preempted { promised },
            ) => {
                trace.log(format_args!(
                    "{node} rejects accept {key:?} {:?}: promised {promised:?}",
                    accepted.ballot
                ));
            }
            (ReplicaRequest::Remember { key, results }, _) => {
                trace.log(format_args!("{node} saves {} results for {key:?}", results.len()));
            }
            _ => {}
        }
    }
}
