//! Recognizes retries. A retry of a write that was already applied gets the original receipt, so
//! its response looks like a new write even though it changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::Version;

use super::links::CausalLinks;
use crate::observation::{Observation, TimedObservation};

/// Observations are identified by their index.
#[derive(Default)]
pub(super) struct Retries {
    /// The requests that repeat an earlier one.
    pub(super) requests: BTreeSet<usize>,
    /// The responses that return the receipt of another attempt.
    pub(super) replays: BTreeSet<usize>,
}

impl Retries {
    pub(super) fn from_observations(
        observations: &[TimedObservation<'_>],
        links: &CausalLinks,
    ) -> Self {
        let mut retries = Self::default();
        let mut hash_by_request = BTreeMap::new();
        let mut hashes = BTreeSet::new();
        let mut receipts = BTreeSet::new();
        let first_stored = FirstStored::from_observations(observations);
        let first_request = observations
            .iter()
            .position(|entry| matches!(entry.observation, Observation::Request(_)))
            .unwrap_or_default();

        for (index, entry) in observations.iter().enumerate() {
            let Some(&request) = links.origin.get(&index) else { continue };
            match entry.observation {
                Observation::IdempotencyKey { hash, .. } => {
                    hash_by_request.insert(request, hash);
                    if !hashes.insert(hash) {
                        retries.requests.insert(request);
                    }
                }
                Observation::Response { response, .. } if response.problem.is_none() => {
                    let Some(&hash) = hash_by_request.get(&request) else { continue };
                    let Some(version) = response.version else { continue };

                    // The first attempt may be older than the timeline.
                    if first_stored.is_before(version, first_request) {
                        retries.requests.insert(request);
                    }

                    // An attempt that failed or was never answered may still have been applied.
                    let was_stored = retries.requests.contains(&request)
                        && first_stored.is_before(version, request);
                    let was_acknowledged = !receipts.insert((hash, version));
                    if was_stored || was_acknowledged {
                        retries.replays.insert(index);
                    }
                }
                _ => {}
            }
        }
        retries
    }
}

/// The index of the observation at which each version first reached a disk.
struct FirstStored(BTreeMap<Version, usize>);

impl FirstStored {
    fn from_observations(observations: &[TimedObservation<'_>]) -> Self {
        let mut indexes = BTreeMap::new();
        for (index, entry) in observations.iter().enumerate() {
            if let Observation::Row { copy: Some(copy), .. } = entry.observation {
                indexes.entry(copy.version).or_insert(index);
            }
        }
        Self(indexes)
    }

    /// Whether `version`, or a conditional write that builds on it, was stored before `index`.
    fn is_before(&self, version: Version, index: usize) -> bool {
        let Some((stored, stored_at)) = self.0.range(version..).next() else { return false };
        stored.has_same_base_write(&version) && *stored_at < index
    }
}
