//! Finds the responses that a single copy of the data could not have given.
//!
//! Each finding is proved by two operations that did not overlap. Missing events can therefore hide
//! an anomaly, but never invent one.

use std::collections::BTreeMap;

use a3_types::Version;

use super::Narrator;
use crate::Anomaly;
use crate::observation::{ClientRequest, ClientResponse, Observation, RequestAction};

pub(super) struct Remark {
    pub(super) anomaly: Option<Anomaly>,
    pub(super) note: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AcknowledgedWrite {
    version: Version,
    /// Whether the key may rightly be absent afterward: it was deleted, or given a `ttl`.
    allows_absence: bool,
}

/// What clients had been told at some moment.
#[derive(Clone, Copy, Default)]
struct ClientKnowledge {
    newest_write: Option<AcknowledgedWrite>,
    newest_read: Option<Version>,
    /// How many reads have returned that version.
    readers: usize,
}

impl Narrator<'_> {
    /// Returns the remarks by the index of their response.
    pub(super) fn remarks(&self) -> BTreeMap<usize, Remark> {
        let mut remarks = BTreeMap::new();
        let mut known = ClientKnowledge::default();
        let mut known_at_request = BTreeMap::new();

        let mut overwrites: BTreeMap<Version, Vec<(usize, usize)>> = BTreeMap::new();
        for (index, one) in self.all.iter().enumerate() {
            if let Observation::Request(request) = one.what {
                known_at_request.insert(index, (request, known));
            }
            let Observation::Response { response, .. } = one.what else { continue };
            let began = self.links.origin.get(&index).and_then(|at| known_at_request.get(at));
            let Some((request, before)) = began else { continue };
            if response.problem.is_some() || self.dropped_responses.contains(&index) {
                continue;
            }
            let anomaly =
                before.newest_write.and_then(|write| self.anomaly(request, &response, write));
            remarks.extend(anomaly.map(|remark| (index, remark)));
            let version = response.version.unwrap_or_default();
            if request.action == RequestAction::Get {
                if known.newest_read < Some(version) {
                    known.newest_read = Some(version);
                    known.readers = 0;
                }
                known.readers += usize::from(known.newest_read == Some(version));
                continue;
            }
            let allows_absence =
                request.action == RequestAction::Delete || request.ttl_ms.is_some();
            known.newest_write =
                known.newest_write.max(Some(AcknowledgedWrite { version, allows_absence }));
            if let (RequestAction::Put(_), None, Some(read)) =
                (request.action, request.condition, before.newest_read)
            {
                overwrites.entry(read).or_default().push((index, before.readers));
            }
        }
        // The recording cannot tell which client sent a request, so this is only a note.
        for (version, writes) in overwrites {
            let readers = writes.iter().map(|(_, readers)| *readers).max().unwrap_or(0);
            if let (2.., [_, .., (last, _)]) = (readers, &writes[..]) {
                let read = if version == Version::default() {
                    "no value".into()
                } else {
                    self.names.record(version)
                };
                let note = format!(
                    "The same version, {read}, was read {readers} times and then overwritten {} times without a \
                     condition. If the writes built on those reads, only one of the updates survives",
                    writes.len()
                );
                remarks.entry(*last).or_insert(Remark { anomaly: None, note });
            }
        }
        remarks
    }

    /// Compares a response with the newest write that was acknowledged before its request.
    fn anomaly(
        &self,
        request: &ClientRequest<'_>,
        response: &ClientResponse<'_>,
        earlier: AcknowledgedWrite,
    ) -> Option<Remark> {
        let version = response.version.or(response.purged_up_to).unwrap_or_default();
        if version >= earlier.version {
            return None;
        }
        let newer = self.names.record(earlier.version);
        let (anomaly, note) = match request.action {
            // One absence is as good as another.
            RequestAction::Get | RequestAction::Delete
                if earlier.allows_absence && response.value.is_none() =>
            {
                return None;
            }
            RequestAction::Get => {
                (Anomaly::StaleRead, format!("{newer} was acknowledged before this read began"))
            }
            // A retry returns the version of its first attempt, which may well be older.
            _ if request.has_idempotency_key => return None,
            _ => {
                let lost = self.names.record(version);
                let note = format!(
                    "{lost} was written after {newer}, but has the lower version and loses to it"
                );
                (Anomaly::LostWrite, note)
            }
        };
        Some(Remark { anomaly: Some(anomaly), note })
    }
}
