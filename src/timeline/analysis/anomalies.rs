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

impl Narrator<'_> {
    /// Returns remarks about suspicious responses, keyed by the index of the response.
    pub(super) fn remarks(&self) -> BTreeMap<usize, Remark> {
        let mut remarks = BTreeMap::new();
        let mut newest_write = None;
        let mut requests = BTreeMap::new();

        for (index, entry) in self.observations.iter().enumerate() {
            // Remember what clients knew when the request began, in order to check the response
            // later.
            if let Observation::Request(request) = entry.observation {
                requests.insert(index, (request, newest_write));
            }
            let Observation::Response { response, .. } = entry.observation else { continue };
            let Some(origin) = self.links.origin.get(&index) else { continue };
            let Some((request, prior_write)) = requests.get(origin) else { continue };
            if response.problem.is_some() || self.dropped_responses.contains(&index) {
                continue;
            }

            if let Some(write) = *prior_write
                && let Some(remark) = self.detect_anomaly(request, &response, write)
            {
                remarks.insert(index, remark);
            }

            if request.action != RequestAction::Get {
                let version = response.version.unwrap_or_default();
                let allows_absence =
                    request.action == RequestAction::Delete || request.ttl_ms.is_some();
                newest_write =
                    newest_write.max(Some(AcknowledgedWrite { version, allows_absence }));
            }
        }

        for (index, note) in self.lost_update_notes() {
            remarks.entry(index).or_insert(Remark { anomaly: None, note });
        }
        remarks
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
