//! Looks for lost updates: several clients read the same version, and each then overwrites it.
//!
//! The recording cannot tell which client sent a request, and one client may harmlessly read a few
//! times and then write a few times. A note therefore requires a sign of several writers.
//!
//! The signs are that the writes overlap, that they write the same new value, or that there is
//! exactly one for each read, at the same node.

use std::collections::BTreeMap;

use a3_types::{NodeNum, Version};

use super::Narrator;
use crate::observation::{Excerpt, Observation, RequestAction, TimedObservation};

/// A successful unconditional put. `request` and `response` are indexes of observations.
struct Overwrite<'a> {
    node: NodeNum,
    value: Excerpt<'a>,
    request: usize,
    response: usize,
    /// How many times the overwritten version had been read when this put began.
    read_count: usize,
}

/// The reads of one version, and the puts that may have been based on them. A put is attributed to
/// the newest version that any client had read when the put began.
#[derive(Default)]
struct VersionUsage<'a> {
    value: Option<Excerpt<'a>>,
    /// The node that answered each read.
    read_nodes: Vec<NodeNum>,
    /// The puts, in the order in which they began.
    overwrites: Vec<Overwrite<'a>>,
}

impl VersionUsage<'_> {
    /// Returns the number of reads that a put could have been based on.
    fn read_count(&self) -> usize {
        self.overwrites.last().map_or(0, |put| put.read_count)
    }

    fn suggests_lost_update(&self) -> bool {
        if self.read_count() < 2 {
            return false;
        }

        let mut pairs = self.overwrites.iter().zip(self.overwrites.iter().skip(1));
        let has_rival_puts = pairs.any(|(first, second)| {
            let is_concurrent = second.request < first.response;
            // For example, both clients read 10 and write 9.
            let is_same_change = first.value == second.value && Some(first.value) != self.value;
            is_concurrent || is_same_change
        });
        has_rival_puts || self.has_one_put_per_read()
    }

    /// Whether each read can be paired with a put at the same node.
    fn has_one_put_per_read(&self) -> bool {
        let mut read_nodes = self.read_nodes[..self.read_count()].to_vec();
        let mut put_nodes: Vec<_> = self.overwrites.iter().map(|put| put.node).collect();
        read_nodes.sort_unstable();
        put_nodes.sort_unstable();
        read_nodes == put_nodes
    }
}

impl<'a> Narrator<'a> {
    /// Returns a note for each likely lost update, keyed by the index of the last response in it.
    pub(super) fn lost_update_notes(&self) -> BTreeMap<usize, String> {
        let mut notes = BTreeMap::new();
        for (version, usage) in self.usage_by_version() {
            if usage.suggests_lost_update()
                && let Some(last_response) = usage.overwrites.iter().map(|put| put.response).max()
            {
                notes.insert(last_response, self.describe_lost_update(version, &usage));
            }
        }
        notes
    }

    fn usage_by_version(&self) -> BTreeMap<Version, VersionUsage<'a>> {
        let mut usages: BTreeMap<Version, VersionUsage> = BTreeMap::new();
        for (index, entry) in self.observations.iter().enumerate() {
            if let Observation::Response { response, .. } = entry.observation
                && response.problem.is_none()
                && let Some((_, request)) = self.links.request_of(self.observations, index)
                && request.action == RequestAction::Get
            {
                let usage = usages.entry(response.version.unwrap_or_default()).or_default();
                usage.value = response.value;
                usage.read_nodes.push(entry.node);
            }

            if let Some(newest) = usages.values_mut().next_back() {
                newest.overwrites.extend(self.overwrite_at(index, newest.read_nodes.len()));
            }
        }
        usages
    }

    /// Returns the unconditional put that begins at `index`, if it was applied and acknowledged.
    fn overwrite_at(&self, index: usize, read_count: usize) -> Option<Overwrite<'a>> {
        let TimedObservation { node, observation, .. } = self.observations[index];
        let Observation::Request(request) = observation else { return None };
        let RequestAction::Put(value) = request.action else { return None };
        let response = *self.links.completion.get(&index)?;

        let is_overwrite = request.condition.is_none()
            && self.links.resulting_version(self.observations, index).is_some()
            && !self.dropped_responses.contains(&response)
            && !self.retries.replays.contains(&response);
        is_overwrite.then_some(Overwrite { node, value, request: index, response, read_count })
    }

    fn describe_lost_update(&self, version: Version, usage: &VersionUsage<'_>) -> String {
        let reading = if version == Version::default() {
            "The key was found absent".into()
        } else {
            format!("The same version, {}, was read", self.names.describe_record(version))
        };
        format!(
            "{reading} {} times and then overwritten {} times without a condition. If the writes \
             were based on those reads, only one of the updates survives",
            usage.read_count(),
            usage.overwrites.len(),
        )
    }
}
