//! Detects stale reads and lost writes, which could not occur if there were only one replica.
//!
//! An anomaly is reported only if two recorded, non-overlapping operations prove it. Missing events
//! can therefore hide an anomaly, but cannot cause a false report.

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
    /// Whether the key may legitimately be absent afterward, because it was deleted or given a TTL.
    allows_absence: bool,
}

/// What clients have learned from the responses up to some point in time.
#[derive(Clone, Copy, Default)]
struct ClientKnowledge {
    newest_write: Option<AcknowledgedWrite>,
    newest_read: Option<Version>,
    /// How many reads have returned `newest_read`.
    newest_read_count: usize,
}

impl ClientKnowledge {
    fn update(&mut self, request: &ClientRequest<'_>, version: Version) {
        if request.action != RequestAction::Get {
            let allows_absence =
                request.action == RequestAction::Delete || request.ttl_ms.is_some();
            let write = AcknowledgedWrite { version, allows_absence };
            self.newest_write = self.newest_write.max(Some(write));
        } else if self.newest_read < Some(version) {
            self.newest_read = Some(version);
            self.newest_read_count = 1;
        } else if self.newest_read == Some(version) {
            self.newest_read_count += 1;
        }
    }
}

/// Counts the unconditional puts that may have been based on the same version. A put is attributed
/// to the newest version that any client had read when the put began.
#[derive(Default)]
struct Overwrites {
    count: usize,
    /// How many times the version had been read when the last of these puts began.
    read_count: usize,
    /// The index of the last response to one of these puts.
    last_response: usize,
}

impl Narrator<'_> {
    /// Returns remarks about suspicious responses, keyed by the index of the response.
    pub(super) fn remarks(&self) -> BTreeMap<usize, Remark> {
        let mut remarks = BTreeMap::new();
        let mut knowledge = ClientKnowledge::default();
        let mut requests = BTreeMap::new();
        let mut overwrites_by_version: BTreeMap<Version, Overwrites> = BTreeMap::new();

        for (index, entry) in self.observations.iter().enumerate() {
            // Remember what clients knew when the request began, in order to check the response
            // later.
            if let Observation::Request(request) = entry.observation {
                requests.insert(index, (request, knowledge));
            }
            let Observation::Response { response, .. } = entry.observation else { continue };
            let Some(origin) = self.links.origin.get(&index) else { continue };
            let Some((request, prior)) = requests.get(origin) else { continue };
            if response.problem.is_some() || self.dropped_responses.contains(&index) {
                continue;
            }

            if let Some(write) = prior.newest_write
                && let Some(remark) = self.detect_anomaly(request, &response, write)
            {
                remarks.insert(index, remark);
            }
            knowledge.update(request, response.version.unwrap_or_default());

            if matches!(request.action, RequestAction::Put(_))
                && request.condition.is_none()
                && let Some(version) = prior.newest_read
            {
                let overwrites = overwrites_by_version.entry(version).or_default();
                overwrites.count += 1;
                overwrites.read_count = overwrites.read_count.max(prior.newest_read_count);
                overwrites.last_response = index;
            }
        }

        for (version, overwrites) in overwrites_by_version {
            if let Some(remark) = self.possible_lost_update(version, &overwrites) {
                remarks.entry(overwrites.last_response).or_insert(remark);
            }
        }
        remarks
    }

    /// Flags a version that was read and then overwritten more than once. The recording cannot tell
    /// which client sent each request, so this is only a note rather than an anomaly.
    fn possible_lost_update(&self, version: Version, overwrites: &Overwrites) -> Option<Remark> {
        let Overwrites { count, read_count: readers, .. } = *overwrites;
        if count < 2 || readers < 2 {
            return None;
        }

        let record = if version == Version::default() {
            "no value".into()
        } else {
            self.names.describe_record(version)
        };
        let note = format!(
            "The same version, {record}, was read {readers} times and then overwritten {count} \
             times without a condition. If the writes built on those reads, only one of the \
             updates survives"
        );
        Some(Remark { anomaly: None, note })
    }

    /// Checks a response for a stale read or a lost write. `earlier` is the newest write that was
    /// acknowledged before the request began.
    fn detect_anomaly(
        &self,
        request: &ClientRequest<'_>,
        response: &ClientResponse<'_>,
        earlier: AcknowledgedWrite,
    ) -> Option<Remark> {
        let version = response.version.or(response.purged_up_to).unwrap_or_default();
        if version >= earlier.version {
            return None;
        }

        let newer = self.names.describe_record(earlier.version);
        let (anomaly, note) = match request.action {
            // Finding no value is correct after a delete or a write with a TTL, even if the
            // response carries an older version.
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
                let lost = self.names.describe_record(version);
                let note = format!(
                    "{lost} was written after {newer}, but has the lower version and loses to it"
                );
                (Anomaly::LostWrite, note)
            }
        };
        Some(Remark { anomaly: Some(anomaly), note })
    }
}
