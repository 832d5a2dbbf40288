//! The recent observations of all keys, in bounded memory.
//!
//! Each key has its own log, so a busy key displaces only its own history. If memory runs out, the
//! long logs are trimmed first, and only then are the least recently used keys evicted. Trimming
//! keeps each node's last stored record and hints. The timeline shows dropped events as a gap.
//!
//! Before a full log is trimmed, its older reads lose their messages, so that a client that polls
//! does not quickly displace the writes. This leaves no gap in the requests or the disk changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use a3_types::NodeNum;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3DefaultBuilder, xxh3_64};

use super::Moment;
use super::frame::{self, Topic};
use crate::observation::{GapReason, Observation, TimedObservation};

pub(crate) const HISTORY_BYTES_MAX: usize = 24 << 20;
/// The limit for one key's log, which is enough for about 800 plain writes or 4,000 reads.
const LOG_BYTES_MAX: usize = 512 << 10;
/// How many of the newest entries in a full log keep the messages of their reads.
const RECENT_ENTRY_COUNT: usize = 500;
/// Logs up to this size are never trimmed to free memory for other keys.
const LOG_TRIM_THRESHOLD_BYTES: usize = 8 << 10;
/// The estimated overhead per key in the hash map, including the map's spare capacity.
const KEY_OVERHEAD_BYTES: usize = 200;
/// The maximum length of the lists of faults, gaps and departures, which all keys share.
const CLUSTER_EVENTS_MAX: usize = 1000;
/// How many recent faults are always shown, even if nothing happened to the key during them.
const RECENT_FAULT_COUNT: usize = 2;
const BLOOM_FILTER_WORDS: usize = 1 << 18;

/// An observation in its encoded form.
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
    /// The command that injected the fault, such as `cut n1 n2`.
    pub label: String,
    /// A description of the fault.
    pub text: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentKey {
    pub key: Vec<u8>,
    /// When a client last requested the key, in Unix milliseconds.
    pub at_ms: u64,
    pub requests: u64,
}

struct FaultSpan {
    fault: ActiveFault,
    started_at: Moment,
    healed_at: Option<Moment>,
}

#[derive(Default)]
struct KeyLog {
    bytes: Vec<u8>,
    /// The time from which the log is complete, or zero if nothing was ever dropped. Of the earlier
    /// entries, at most each node's latest record and hints remain.
    complete_from: Moment,
    last_entry_at: Moment,
    last_request_at: Moment,
    requests: u64,
}

impl KeyLog {
    /// Returns the entries sorted by time. They arrive out of order, since nodes report in batches.
    fn entries(&self) -> Vec<LogEntry<'_>> {
        let mut rest = &self.bytes[..];
        let frames = std::iter::from_fn(|| frame::take(&mut rest));
        let mut entries: Vec<LogEntry> = frames.flat_map(postcard::from_bytes).collect();
        entries.sort_by_key(|entry| entry.at);
        entries
    }

    fn append(&mut self, entry: LogEntry<'_>) {
        // Trim a little early, so that the vector does not double its capacity at the limit.
        if self.bytes.len() > LOG_BYTES_MAX - 1024 {
            self.drop_old_read_messages();
            if self.bytes.len() > LOG_BYTES_MAX / 8 * 7 {
                self.trim();
            }
        }
        self.bytes.reserve(256);
        frame::append(&mut self.bytes, &entry);

        self.last_entry_at = self.last_entry_at.max(entry.at);
        if entry.topic == Topic::Request {
            self.last_request_at = self.last_request_at.max(entry.at);
            self.requests += 1;
        }
    }

    /// Drops the messages of reads, except among the newest entries.
    fn drop_old_read_messages(&mut self) {
        let entries = self.entries();
        let old_count = entries.len().saturating_sub(RECENT_ENTRY_COUNT);

        let mut bytes = Vec::with_capacity(LOG_BYTES_MAX);
        for (index, entry) in entries.iter().enumerate() {
            if index >= old_count || entry.topic != Topic::ReadMessage {
                frame::append(&mut bytes, entry);
            }
        }
        self.bytes = bytes;
    }

    /// Drops the older half of the entries, but keeps each node's last stored record and hints.
    fn trim(&mut self) {
        let entries = self.entries();
        let middle = entries.get(entries.len() / 2).map_or(0, |entry| entry.at);
        let from = middle.max(self.complete_from);

        let mut bytes = Vec::with_capacity(self.bytes.len() * 5 / 8);
        for entry in snapshot_and_entries_from(&entries, from) {
            frame::append(&mut bytes, &entry);
        }
        self.bytes = bytes;
        self.complete_from = from;
    }

    fn memory_bytes(&self, key: &[u8]) -> usize {
        KEY_OVERHEAD_BYTES + key.len() + self.bytes.capacity()
    }
}

/// Returns the entries that describe the state of the disks at `from`, followed by all later ones.
fn snapshot_and_entries_from<'a>(
    entries: &[LogEntry<'a>],
    from: Moment,
) -> impl Iterator<Item = LogEntry<'a>> {
    let (before, after) = entries.split_at(entries.partition_point(|entry| entry.at < from));
    let on_disk = before.iter().filter(|entry| entry.topic.is_on_disk());
    let state: BTreeMap<_, _> = on_disk.map(|entry| ((entry.node, entry.topic), entry)).collect();
    state.into_values().chain(after).copied()
}

#[derive(Default)]
pub(crate) struct KeyHistories {
    #[expect(clippy::disallowed_types, reason = "lookups must be fast; order does not matter")]
    logs: std::collections::HashMap<Box<[u8]>, KeyLog, Xxh3DefaultBuilder>,
    pub(crate) used_bytes: usize,
    /// A Bloom filter of evicted keys. A false positive merely shows an unnecessary gap.
    evicted_keys: Vec<u64>,
    faults: VecDeque<FaultSpan>,
    gaps: VecDeque<TimedObservation<'static>>,
    departures: VecDeque<TimedObservation<'static>>,
}

impl KeyHistories {
    pub(crate) fn add(&mut self, key: &[u8], entry: LogEntry<'_>) {
        let log = match self.logs.get_mut(key) {
            Some(log) => log,
            None => {
                let (word, bits) = bloom_filter_bits(key);
                let was_evicted =
                    self.evicted_keys.get(word).is_some_and(|word| word & bits == bits);
                let log = KeyLog { complete_from: was_evicted.into(), ..KeyLog::default() };
                self.used_bytes += log.memory_bytes(key);
                self.logs.entry(key.into()).or_insert(log)
            }
        };

        self.used_bytes -= log.memory_bytes(key);
        log.append(entry);
        self.used_bytes += log.memory_bytes(key);

        if self.used_bytes > HISTORY_BYTES_MAX {
            self.free_memory();
        }
    }

    /// Reduces memory use to seven eighths of the limit. Freeing memory requires sorting the logs,
    /// so the headroom keeps that from happening often.
    fn free_memory(&mut self) {
        let goal = HISTORY_BYTES_MAX / 8 * 7;
        self.trim_busy_logs(goal);
        if self.used_bytes > goal {
            self.evict_oldest_keys(goal);
        }
    }

    /// Trims the longest logs first, until memory use drops to `goal`.
    fn trim_busy_logs(&mut self, goal: usize) {
        let mut busy: Vec<_> = self
            .logs
            .values_mut()
            .filter(|log| log.bytes.len() > LOG_TRIM_THRESHOLD_BYTES)
            .collect();
        busy.sort_unstable_by_key(|log| Reverse(log.bytes.len()));

        let mut busy_bytes: usize = busy.iter().map(|log| log.bytes.capacity()).sum();
        for log in busy {
            // Stop trimming once the long logs use only a small share of the memory. Otherwise, a
            // flood of new keys would erase the history of the few keys that the user is watching.
            if busy_bytes < HISTORY_BYTES_MAX / 8 {
                break;
            }

            busy_bytes -= log.bytes.capacity();
            self.used_bytes -= log.bytes.capacity();
            log.trim();
            self.used_bytes += log.bytes.capacity();
            if self.used_bytes <= goal {
                return;
            }
        }
    }

    /// Evicts the least recently used keys, until memory use drops to `goal`.
    fn evict_oldest_keys(&mut self, goal: usize) {
        let mut by_age: Vec<_> =
            self.logs.iter().map(|(key, log)| (log.last_entry_at, log.memory_bytes(key))).collect();
        by_age.sort_unstable_by_key(|(last_entry_at, _)| Reverse(*last_entry_at));

        let mut retained_bytes = 0;
        let exceeds_goal = |(_, memory): &(Moment, usize)| {
            retained_bytes += memory;
            retained_bytes > goal
        };
        let Some((cutoff, _)) = by_age.into_iter().find(exceeds_goal) else { return };

        self.evicted_keys.resize(BLOOM_FILTER_WORDS, 0);
        for (key, log) in self.logs.extract_if(|_, log| log.last_entry_at <= cutoff) {
            let (word, bits) = bloom_filter_bits(&key);
            self.evicted_keys[word] |= bits;
            self.used_bytes -= log.memory_bytes(&key);
        }
    }

    /// Records that a node may have changed any key without reporting it.
    pub(super) fn add_gap(&mut self, node: NodeNum, at: Moment, reason: GapReason) {
        if self.gaps.len() >= CLUSTER_EVENTS_MAX {
            // Make space by dropping this node's earlier gaps. The new gap also marks the node's
            // stored records as unknown.
            self.gaps.retain(|gap| gap.node != node);
        }
        self.gaps.push_back(TimedObservation { at, node, observation: Observation::Gap(reason) });
    }

    /// Records that a node has left the cluster.
    pub(super) fn add_departure(&mut self, node: NodeNum, at: Moment) {
        if self.departures.len() >= CLUSTER_EVENTS_MAX {
            self.departures.pop_front();
        }
        self.departures.push_back(TimedObservation { at, node, observation: Observation::Left });
    }

    /// Whether the node left the cluster after `start`, but before `end`.
    fn has_left_between(&self, node: NodeNum, start: Moment, end: Moment) -> bool {
        self.departures.iter().any(|left| left.node == node && start <= left.at && left.at < end)
    }

    /// Ends the recorded faults that are no longer active, and starts the ones that are new.
    pub(super) fn set_faults(&mut self, mut active: Vec<ActiveFault>, now: Moment) {
        for span in self.faults.iter_mut().filter(|span| span.healed_at.is_none()) {
            match active.iter().position(|fault| *fault == span.fault) {
                Some(index) => {
                    active.remove(index);
                }
                None => span.healed_at = Some(now),
            }
        }

        // A fault's start time is also its ID, so simultaneous faults are a nanosecond apart.
        for (started_at, fault) in (now..).zip(active) {
            if self.faults.len() >= CLUSTER_EVENTS_MAX
                && let Some(oldest) = self.faults.iter().position(|span| span.healed_at.is_some())
            {
                self.faults.remove(oldest);
            }
            self.faults.push_back(FaultSpan { fault, started_at, healed_at: None });
        }
    }

    /// Returns every key, along with the time of its last request and its request count.
    pub(super) fn keys_with_request_stats(&self) -> impl Iterator<Item = (Moment, u64, &[u8])> {
        self.logs.iter().map(|(key, log)| (log.last_request_at, log.requests, &**key))
    }

    /// Returns what happened to a key between `since` and `until`, in chronological order. This
    /// includes the relevant faults, departures and gaps.
    pub(crate) fn observations(
        &self,
        key: &[u8],
        since: Moment,
        until: Moment,
    ) -> Option<Vec<TimedObservation<'_>>> {
        let log = self.logs.get(key)?;
        let from = since.max(log.complete_from);

        let mut observations = Vec::new();
        for LogEntry { at, node, encoded, .. } in snapshot_and_entries_from(&log.entries(), from) {
            match postcard::from_bytes(encoded) {
                // The initial state has neither removed hints nor the disks of former members.
                Ok(Observation::Hint { copy: None, .. }) if at < from => {}
                _ if self.has_left_between(node, at, from) => {}
                Ok(observation) if at <= until.max(from) => {
                    observations.push(TimedObservation { at, node, observation })
                }
                _ => {}
            }
        }
        observations.sort_by_key(|entry| entry.at);

        let start = from.max(observations.first()?.at);
        let faults = self.faults_during(&observations, start);
        let gaps: Vec<_> = self
            .gaps
            .iter()
            .copied()
            .filter(|gap| !is_superseded(gap, &observations, from))
            .filter(|gap| !self.has_left_between(gap.node, gap.at, start))
            .collect();
        observations.extend(faults);

        // A node that only carries an old record into the timeline before it leaves gets no lane.
        let recent: Vec<_> =
            observations.iter().copied().filter(|entry| entry.at >= from).collect();
        let departures: Vec<_> = self
            .departures
            .iter()
            .copied()
            .filter(|left| left.at >= start && is_involved(left.node, &recent))
            .collect();
        observations.extend(departures.into_iter().chain(gaps));
        observations.sort_by_key(|entry| entry.at);

        if log.complete_from > 0 {
            let observation = Observation::Gap(GapReason::Trimmed);
            observations.insert(0, TimedObservation { observation, ..observations[0] });
        }
        Some(observations)
    }

    /// Returns the start and end of each fault that is still active, is among the most recent, or
    /// overlaps with one of the observations.
    fn faults_during(
        &self,
        observations: &[TimedObservation<'_>],
        from: Moment,
    ) -> Vec<TimedObservation<'_>> {
        let count_before = |moment| observations.partition_point(|entry| entry.at < moment);

        let mut faults = Vec::new();
        for (index, FaultSpan { fault, started_at, healed_at }) in self.faults.iter().enumerate() {
            let is_latest = index + RECENT_FAULT_COUNT >= self.faults.len();
            let is_relevant =
                |end| end > from && (is_latest || count_before(*started_at) < count_before(end));
            if !healed_at.is_none_or(is_relevant) {
                continue;
            }

            let ActiveFault { node, label, text } = fault;
            let observation = Observation::Fault { label, text };
            faults.push(TimedObservation { at: *started_at, node: *node, observation });
            if let Some(at) = *healed_at {
                let observation = Observation::Healed { fault: *started_at, label, text };
                faults.push(TimedObservation { at, node: *node, observation });
            }
        }
        faults
    }
}

/// Whether the node made one of these observations, or was sent a message in one.
fn is_involved(node: NodeNum, observations: &[TimedObservation<'_>]) -> bool {
    observations.iter().any(|entry| {
        entry.node == node
            || matches!(entry.observation, Observation::Sent { to, .. } if to == node)
    })
}

/// Whether the node reported its record after `gap` but before `from`. If so, the record is known
/// when the timeline starts, and the gap need not be shown.
fn is_superseded(
    gap: &TimedObservation<'_>,
    observations: &[TimedObservation<'_>],
    from: Moment,
) -> bool {
    let mut initial_state = observations.iter().take_while(|entry| entry.at < from);
    initial_state.any(|entry| {
        entry.node == gap.node
            && entry.at > gap.at
            && matches!(entry.observation, Observation::Row { .. })
    })
}

/// Returns a key's word in the Bloom filter, and its two bits in that word.
fn bloom_filter_bits(key: &[u8]) -> (usize, u64) {
    let hash = xxh3_64(key);
    ((hash >> 12) as usize % BLOOM_FILTER_WORDS, 1 << (hash & 63) | 1 << (hash >> 6 & 63))
}
