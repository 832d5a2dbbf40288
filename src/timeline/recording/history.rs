//! The recent observations of all keys, in bounded memory.
//!
//! Each key has a log of its own, so a busy key loses only its own past. When memory runs out, the
//! long logs are trimmed first, and only then are the least recently used keys forgotten. Trimming
//! keeps the last state of each disk, and every loss leaves a gap.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use a3_types::NodeNum;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3DefaultBuilder, xxh3_64};

use super::Moment;
use super::frame::{self, Topic};
use crate::observation::{GapReason, Observation, Observed};

pub(crate) const HISTORY_BYTES_MAX: usize = 24 << 20;
/// Enough for about 200 plain writes.
const LOG_BYTES_MAX: usize = 128 << 10;
/// A log of this size is never trimmed to make room for others.
const QUIET_LOG_BYTES: usize = 8 << 10;
/// The memory that a key needs in the map, including unused slots.
const KEY_OVERHEAD_BYTES: usize = 200;
/// The limit for past faults, and for gaps that affect all keys.
const CLUSTER_EVENTS_MAX: usize = 1000;
/// So many of the latest faults are shown even if nothing happened to the key during them.
const LATEST_FAULTS: usize = 2;
const FORGOTTEN_FILTER_WORDS: usize = 1 << 18;

/// An observation as it is stored.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LogEntry<'a> {
    pub(crate) at: Moment,
    pub(crate) node: NodeNum,
    pub(crate) topic: Topic,
    #[serde(serialize_with = "crate::observation::as_bytes")]
    pub(crate) encoded: &'a [u8],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveFault {
    pub node: NodeNum,
    /// The fault in the words of its command, such as `cut n1 n2`.
    pub label: String,
    pub text: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentKey {
    pub key: Vec<u8>,
    pub at_ms: u64,
    pub requests: u64,
}

struct FaultSpan {
    fault: ActiveFault,
    began: Moment,
    ended: Option<Moment>,
}

#[derive(Default)]
struct KeyLog {
    bytes: Vec<u8>,
    /// Before this moment, only the last state of each disk is known. Zero if nothing is missing.
    complete_from: Moment,
    last: Moment,
    last_request: Moment,
    requests: u64,
}

impl KeyLog {
    /// Returns the entries in order. Nodes report in batches, so they are not stored that way.
    fn entries(&self) -> Vec<LogEntry<'_>> {
        let mut rest = &self.bytes[..];
        let frames = std::iter::from_fn(|| frame::take(&mut rest));
        let mut entries: Vec<LogEntry> = frames.flat_map(postcard::from_bytes).collect();
        entries.sort_by_key(|entry| entry.at);
        entries
    }

    /// Drops the older half.
    fn trim(&mut self) {
        let entries = self.entries();
        let middle = entries.get(entries.len() / 2).map_or(0, |entry| entry.at);
        let from = middle.max(self.complete_from);
        let mut bytes = Vec::with_capacity(self.bytes.len() * 5 / 8);
        starting_at(&entries, from).for_each(|entry| frame::append(&mut bytes, &entry));
        self.bytes = bytes;
        self.complete_from = from;
    }

    fn memory(&self, key: &[u8]) -> usize {
        KEY_OVERHEAD_BYTES + key.len() + self.bytes.capacity()
    }
}

/// Returns the state of the disks at a moment, followed by all later entries.
fn starting_at<'a>(entries: &[LogEntry<'a>], from: Moment) -> impl Iterator<Item = LogEntry<'a>> {
    let (before, after) = entries.split_at(entries.partition_point(|entry| entry.at < from));
    let on_disk = before.iter().filter(|entry| entry.topic.is_on_disk());
    let state: BTreeMap<_, _> = on_disk.map(|entry| ((entry.node, entry.topic), entry)).collect();
    state.into_values().chain(after).copied()
}

#[derive(Default)]
pub(crate) struct KeyHistories {
    #[expect(clippy::disallowed_types, reason = "one lookup per observation, and order is unused")]
    logs: std::collections::HashMap<Box<[u8]>, KeyLog, Xxh3DefaultBuilder>,
    pub(crate) memory: usize,
    /// A Bloom filter of the forgotten keys. A false positive only shows a needless gap.
    forgotten: Vec<u64>,
    faults: VecDeque<FaultSpan>,
    gaps: VecDeque<Observed<'static>>,
}

impl KeyHistories {
    pub(crate) fn add(&mut self, key: &[u8], entry: LogEntry<'_>) {
        let log = match self.logs.get_mut(key) {
            Some(log) => log,
            None => {
                let (word, bits) = filter_bits(key);
                let was_forgotten =
                    self.forgotten.get(word).is_some_and(|word| word & bits == bits);
                let log = KeyLog { complete_from: was_forgotten.into(), ..KeyLog::default() };
                self.memory += log.memory(key);
                self.logs.entry(key.into()).or_insert(log)
            }
        };
        self.memory -= log.memory(key);
        // The margin keeps the vector from doubling once more.
        if log.bytes.len() > LOG_BYTES_MAX - 1024 {
            log.trim();
        }
        log.bytes.reserve(256);
        frame::append(&mut log.bytes, &entry);
        log.last = log.last.max(entry.at);
        if entry.topic == Topic::Request {
            log.last_request = log.last_request.max(entry.at);
            log.requests += 1;
        }
        self.memory += log.memory(key);
        if self.memory > HISTORY_BYTES_MAX {
            self.free_memory();
        }
    }

    /// Frees an eighth of the memory, so that the cost of sorting is amortized.
    fn free_memory(&mut self) {
        let goal = HISTORY_BYTES_MAX / 8 * 7;
        let mut busy: Vec<_> =
            self.logs.values_mut().filter(|log| log.bytes.len() > QUIET_LOG_BYTES).collect();
        busy.sort_unstable_by_key(|log| Reverse(log.bytes.len()));
        let mut busy_bytes: usize = busy.iter().map(|log| log.bytes.capacity()).sum();
        for log in busy {
            // Otherwise a flood of new keys would erase the few logs that somebody is watching.
            if busy_bytes < HISTORY_BYTES_MAX / 8 {
                break;
            }
            busy_bytes -= log.bytes.capacity();
            self.memory -= log.bytes.capacity();
            log.trim();
            self.memory += log.bytes.capacity();
            if self.memory <= goal {
                return;
            }
        }
        let mut by_age: Vec<_> =
            self.logs.iter().map(|(key, log)| (log.last, log.memory(key))).collect();
        by_age.sort_unstable_by_key(|(last, _)| Reverse(*last));
        let mut kept = 0;
        let exceeds_goal = |(_, memory): &(Moment, usize)| {
            kept += memory;
            kept > goal
        };
        let Some((too_old, _)) = by_age.into_iter().find(exceeds_goal) else { return };
        self.forgotten.resize(FORGOTTEN_FILTER_WORDS, 0);
        for (key, log) in self.logs.extract_if(|_, log| log.last <= too_old) {
            let (word, bits) = filter_bits(&key);
            self.forgotten[word] |= bits;
            self.memory -= log.memory(&key);
        }
    }

    /// Records that a node may have changed any key unobserved.
    pub(super) fn add_gap(&mut self, node: NodeNum, at: Moment, reason: GapReason) {
        if self.gaps.len() >= CLUSTER_EVENTS_MAX {
            // The new gap of this node covers its earlier ones.
            self.gaps.retain(|gap| gap.node != node);
        }
        self.gaps.push_back(Observed { at, node, what: Observation::Gap(reason) });
    }

    pub(super) fn set_faults(&mut self, mut active: Vec<ActiveFault>, now: Moment) {
        for span in self.faults.iter_mut().filter(|span| span.ended.is_none()) {
            match active.iter().position(|fault| *fault == span.fault) {
                Some(index) => drop(active.remove(index)),
                None => span.ended = Some(now),
            }
        }
        for (began, fault) in (now..).zip(active) {
            if self.faults.len() >= CLUSTER_EVENTS_MAX
                && let Some(oldest) = self.faults.iter().position(|span| span.ended.is_some())
            {
                self.faults.remove(oldest);
            }
            self.faults.push_back(FaultSpan { fault, began, ended: None });
        }
    }

    /// Returns each key with the moment of its last request, and the number of its requests.
    pub(super) fn keys(&self) -> impl Iterator<Item = (Moment, u64, &[u8])> {
        self.logs.iter().map(|(key, log)| (log.last_request, log.requests, &**key))
    }

    /// Returns what happened to a key in a period, in order.
    pub(crate) fn of(&self, key: &[u8], since: Moment, until: Moment) -> Option<Vec<Observed<'_>>> {
        let log = self.logs.get(key)?;
        let from = since.max(log.complete_from);
        let mut all = Vec::new();
        for LogEntry { at, node, encoded, .. } in starting_at(&log.entries(), from) {
            match postcard::from_bytes(encoded) {
                Ok(Observation::Hint { copy: None, .. }) if at < from => {}
                Ok(what) if at <= until.max(from) => all.push(Observed { at, node, what }),
                _ => {}
            }
        }
        all.sort_by_key(|observed| observed.at);
        let first = *all.first()?;
        let faults = self.faults_during(&all, from.max(first.at));
        let is_outdated = |gap: &Observed<'_>| {
            let mut state = all.iter().take_while(|one| one.at < from);
            state.any(|one| {
                one.node == gap.node
                    && one.at > gap.at
                    && matches!(one.what, Observation::Row { .. })
            })
        };
        let gaps: Vec<_> = self.gaps.iter().copied().filter(|gap| !is_outdated(gap)).collect();
        all.extend(faults.into_iter().chain(gaps));
        all.sort_by_key(|observed| observed.at);
        if log.complete_from > 0 {
            all.insert(0, Observed { what: Observation::Gap(GapReason::Trimmed), ..all[0] });
        }
        Some(all)
    }

    fn faults_during(&self, observed: &[Observed<'_>], from: Moment) -> Vec<Observed<'_>> {
        let count_before = |moment| observed.partition_point(|one| one.at < moment);
        let mut shown = Vec::new();
        for (index, FaultSpan { fault, began, ended }) in self.faults.iter().enumerate() {
            let is_latest = index + LATEST_FAULTS >= self.faults.len();
            let matters =
                |end| end > from && (is_latest || count_before(*began) < count_before(end));
            if ended.is_none_or(matters) {
                let ActiveFault { node, label, text } = fault;
                shown.push(Observed {
                    at: *began,
                    node: *node,
                    what: Observation::Fault { label, text },
                });
                let what = Observation::Healed { fault: *began, label, text };
                shown.extend(ended.map(|at| Observed { at, node: *node, what }));
            }
        }
        shown
    }
}

/// Returns a key's word in the Bloom filter, and its two bits in that word.
fn filter_bits(key: &[u8]) -> (usize, u64) {
    let hash = xxh3_64(key);
    ((hash >> 12) as usize % FORGOTTEN_FILTER_WORDS, 1 << (hash & 63) | 1 << (hash >> 6 & 63))
}
