//! Finds the responses that an expiry explains.
//!
//! A value expires without any event, and the next write may replace it before a tombstone is
//! stored. Clocks may be wrong, so we infer the expiry from the responses: if a value with a TTL
//! was found missing although nobody had deleted it, it must have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use a3_types::Version;

use crate::observation::{
    ClientRequest, ClientResponse, Observation, Precondition, TimedObservation,
};

#[derive(Default)]
pub(super) struct Expiries {
    /// The versions that clients wrote, and whether each is known to have a TTL.
    has_ttl: BTreeMap<Version, bool>,
    /// The versions whose writes found the key without a value.
    created: BTreeSet<Version>,
}

impl Expiries {
    pub(super) fn from_observations(observations: &[TimedObservation<'_>]) -> Self {
        let mut expiries = Self::default();
        for entry in observations {
            match entry.observation {
                Observation::Row { copy: Some(copy), .. } => {
                    expiries.has_ttl.insert(copy.version, copy.expires_at_ms.is_some());
                }
                Observation::Response { response, .. } => {
                    let Some(version) = response.version else { continue };
                    expiries.has_ttl.entry(version).or_default();
                    if response.status == 201 {
                        expiries.created.insert(version);
                    }
                }
                _ => {}
            }
        }

        expiries.has_ttl.retain(|version, _| !version.is_expiry());
        expiries
    }

    /// Returns the version whose expiry led to this response, if any.
    pub(super) fn expired_version(
        &self,
        request: &ClientRequest<'_>,
        response: &ClientResponse<'_>,
    ) -> Option<Version> {
        // A client has tried to renew or release a lease that it no longer holds.
        if let Some(Precondition::Version(expected)) = request.condition
            && matches!(response.status, 404 | 412)
        {
            // An expiry that came only after this response does not explain it.
            if response.version.is_some_and(|current| current <= expected) {
                return None;
            }

            let has_vanished = match self.has_ttl.range((Excluded(expected), Unbounded)).next() {
                Some((next, _)) => self.expired_before(*next) == Some(expected),
                None => response.version.is_none() && self.has_ttl.get(&expected) == Some(&true),
            };
            return has_vanished.then_some(expected);
        }

        match response.status {
            201 | 404 => self.expired_before(response.version?),
            _ => None,
        }
    }

    /// Returns the direct predecessor of `version`, if it had expired when `version` was written.
    fn expired_before(&self, version: Version) -> Option<Version> {
        let (&previous, &has_ttl) = self.has_ttl.range(..version).next_back()?;
        let is_takeover = has_ttl
            && previous.next_conditional() == Some(version)
            && self.created.contains(&version);
        (is_takeover || previous.expiry() == version).then_some(previous)
    }
}
