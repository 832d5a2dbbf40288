//! A recording of nodes that all run in one process, as they do in the simulator.

use std::collections::BTreeSet;
use std::sync::Arc;

use a3_types::{Key, NodeNum};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ActiveFault, Moment};
use crate::Timeline;
use crate::analysis::build_timeline;
use crate::observation::{Observation, TimedObservation};

/// Observations beyond this limit are dropped, in case a node is stuck in a loop.
const OBSERVATIONS_MAX: usize = 100_000;

/// Collects the observations of [`Recorder::in_memory`](super::Recorder::in_memory). It reads
/// Tokio's clock, so a run in virtual time always produces the same timeline.
#[derive(Debug)]
pub struct MemoryRecording {
    started_at: Instant,
    started_at_unix_ms: u64,
    entries: Mutex<Vec<Entry>>,
}

#[derive(Debug)]
struct Entry {
    at: Moment,
    node: NodeNum,
    /// `None` for a fault, which concerns every key.
    key: Option<Key>,
    /// The observation is stored in encoded form, because it borrows its data.
    encoded: Vec<u8>,
}

impl MemoryRecording {
    pub fn new(now_unix_ms: u64) -> Arc<Self> {
        Arc::new(Self {
            started_at: Instant::now(),
            started_at_unix_ms: now_unix_ms,
            entries: Mutex::default(),
        })
    }

    /// Records the start of a fault, and returns an ID to pass to [`Self::record_healing`].
    pub fn record_fault(&self, fault: &ActiveFault) -> Moment {
        let ActiveFault { node, label, text } = fault;
        self.record(*node, None, &Observation::Fault { label, text })
    }

    pub fn record_healing(&self, fault: &ActiveFault, id: Moment) {
        let ActiveFault { node, label, text } = fault;
        self.record(*node, None, &Observation::Healed { fault: id, label, text });
    }

    pub(super) fn record(
        &self,
        node: NodeNum,
        key: Option<&Key>,
        observation: &Observation<'_>,
    ) -> Moment {
        // Virtual time stands still while a node works, but each observation needs its own moment.
        let mut entries = self.entries.lock();
        let earliest = entries.last().map_or(0, |last| last.at + 1);
        let at = earliest.max(self.started_at.elapsed().as_nanos() as Moment);

        if entries.len() < OBSERVATIONS_MAX
            && let Ok(encoded) = postcard::to_stdvec(observation)
        {
            entries.push(Entry { at, node, key: key.cloned(), encoded });
        }
        at
    }

    /// Returns the timeline of a key, with one lane for each of `nodes`.
    pub fn timeline(&self, key: &Key, nodes: &BTreeSet<NodeNum>) -> Timeline {
        let entries = self.entries.lock();
        let observations: Vec<_> = entries
            .iter()
            .filter(|entry| entry.key.as_ref().is_none_or(|own| own == key))
            .filter_map(Entry::decode)
            .collect();

        let unix_ms = |at| self.started_at_unix_ms + at / 1_000_000;
        build_timeline(key.as_bytes(), nodes, &observations, unix_ms)
    }
}

impl Entry {
    fn decode(&self) -> Option<TimedObservation<'_>> {
        let observation = postcard::from_bytes(&self.encoded).ok()?;
        Some(TimedObservation { at: self.at, node: self.node, observation })
    }
}
