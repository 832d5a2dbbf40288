//! Runs inside `a3 dev`, where it reads the nodes' observation streams and answers queries.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use a3_types::NodeNum;
use parking_lot::Mutex;
use rustix::net::{SendFlags, send};
use tokio::time::{Instant, sleep};

use super::frame::{self, FrameHead};
use super::history::{ActiveFault, KeyHistories, LogEntry, RecentKey};
use super::{Moment, now, spawn};
use crate::observation::{GapReason, Observation, TimedObservation};
use crate::{Timeline, TimelineEvent, analysis};

/// How long a query waits for the nodes to send their buffered observations. Without a timeout, a
/// suspended node would block the query forever.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the reader thread sleeps after receiving only a little data. This lets frames
/// accumulate, so that the thread does not wake up for every commit.
const READ_DELAY: Duration = Duration::from_millis(10);
const SMALL_READ_BYTES: usize = 8 << 10;
/// The limit for a timeline as JSON. It leaves space for a diagram in the 16 MiB reply of `a3 dev`.
const TIMELINE_BYTES_MAX: usize = 12 << 20;
const RECENT_KEYS_MAX: usize = 50;
const NANOS_PER_MS: u64 = 1_000_000;

#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<CollectorState>>);

#[derive(Default)]
struct CollectorState {
    history: KeyHistories,
    /// The nodes that have started, and have not left the cluster since.
    members: BTreeSet<NodeNum>,
    /// The open streams, keyed by the moment they were connected.
    streams: BTreeMap<Moment, NodeStream>,
}

struct NodeStream {
    node: NodeNum,
    socket: Arc<UnixStream>,
    /// The node has reported everything up to this moment.
    caught_up_to: Moment,
    /// The disk changes of the commit in progress, as raw frames.
    uncommitted: Vec<Vec<u8>>,
}

impl Collector {
    /// Opens a stream for a node that is about to start, and returns the node's end of it.
    ///
    /// # Errors
    /// Fails if the process has run out of file descriptors or threads.
    pub fn connect(&self, node: NodeNum, has_data: bool) -> io::Result<UnixStream> {
        let (ours, theirs) = UnixStream::pair()?;
        let socket = Arc::new(ours);
        let id = now();

        let mut state = self.0.lock();
        let is_first_start = state.members.insert(node);
        // We don't know the disk's history if it has data from an earlier run, or if its data was
        // deleted while the node was down.
        if has_data == is_first_start {
            state.history.add_gap(node, id, GapReason::UnknownDisk);
        }

        let stream = NodeStream {
            node,
            socket: Arc::clone(&socket),
            caught_up_to: 0,
            uncommitted: Vec::new(),
        };
        let collector = self.clone();
        spawn(move || collector.read_stream(id, &socket))?;
        state.streams.insert(id, stream);
        Ok(theirs)
    }

    pub fn set_faults(&self, active: Vec<ActiveFault>) {
        self.0.lock().history.set_faults(active, now());
    }

    /// Ends the lane of a node that has left the cluster. Repeated calls have no effect.
    pub fn remove_member(&self, node: NodeNum) {
        let mut state = self.0.lock();
        if state.members.remove(&node) {
            state.history.add_departure(node, now());
        }
    }

    /// Waits until `nodes` have reported everything that they observed before this call and have
    /// finished the commits that it includes, or until the wait times out. Returns the time at
    /// which the call began.
    pub async fn catch_up(&self, nodes: &[NodeNum]) -> Moment {
        let requested_at = now();
        let is_behind = |stream: &NodeStream| {
            nodes.contains(&stream.node)
                && (stream.caught_up_to < requested_at || stream.is_about_to_commit(requested_at))
        };
        for stream in self.0.lock().streams.values().filter(|stream| is_behind(stream)) {
            // If this fails, the node has either exited or already has a flush request pending.
            let _ = send(&stream.socket, &[0], SendFlags::DONTWAIT);
        }

        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while self.0.lock().streams.values().any(is_behind) && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
        requested_at
    }

    /// Returns a key's timeline, or `None` if nothing is recorded about the key. `until` should
    /// come from [`Self::catch_up`]. `since_ms` and `now_ms` are Unix times.
    pub fn timeline(
        &self,
        key: &[u8],
        since_ms: u64,
        until: Moment,
        now_ms: u64,
    ) -> Option<Timeline> {
        let boot_ms = now_ms.saturating_sub(now() / NANOS_PER_MS);
        let mut since = since_ms.saturating_sub(boot_ms).saturating_mul(NANOS_PER_MS);
        let state = self.0.lock();

        let mut end = until;
        let mut gaps = Vec::new();
        for stream in state.streams.values() {
            let Some((_, change)) =
                stream.uncommitted_changes().find(|(changed_key, _)| *changed_key == key)
            else {
                continue;
            };
            if stream.caught_up_to >= until {
                // The node is responsive, so its commit is about to finish. End the timeline at the
                // unconfirmed change, because later reads may already have seen it.
                end = end.min(change.at);
            } else {
                let observation = Observation::Gap(GapReason::UnfinishedCommit);
                gaps.push(TimedObservation { at: change.at, node: stream.node, observation });
            }
        }

        // Every message repeats its value, so a small log can still yield a huge timeline.
        let unix_ms = |at| boot_ms + at / NANOS_PER_MS;
        let trimmed = Observation::Gap(GapReason::Trimmed);
        let mut is_shortened = false;
        loop {
            let mut observations = state.history.observations(key, since, end)?;
            observations.extend(&gaps);
            observations.sort_by_key(|entry| entry.at);
            if is_shortened && observations[0].observation != trimmed {
                observations
                    .insert(0, TimedObservation { observation: trimmed, ..observations[0] });
            }

            // The faults and gaps of a former member matter only if it has a lane.
            let lanes = state.lanes(&observations);
            observations
                .retain(|entry| lanes.contains(&entry.node) || entry.observation == trimmed);

            let timeline = analysis::build_timeline(key, &lanes, &observations, unix_ms);
            let bytes: usize =
                timeline.events.iter().map(TimelineEvent::estimated_json_bytes).sum();
            let middle = observations.get(observations.len() / 2)?.at;
            if bytes <= TIMELINE_BYTES_MAX || middle <= since {
                return Some(timeline);
            }

            since = middle;
            is_shortened = true;
        }
    }

    /// Returns the keys that clients have used most recently, newest first.
    pub fn recent_keys(&self, now_ms: u64) -> Vec<RecentKey> {
        let boot_ms = now_ms.saturating_sub(now() / NANOS_PER_MS);
        let state = self.0.lock();
        let mut keys: Vec<_> = state
            .history
            .keys_with_request_stats()
            .filter(|(_, requests, _)| *requests > 0)
            .collect();
        keys.sort_unstable_by_key(|(at, ..)| Reverse(*at));

        let describe = |(at, requests, key): (Moment, u64, &[u8])| RecentKey {
            key: key.to_vec(),
            at_ms: boot_ms + at / NANOS_PER_MS,
            requests,
        };
        keys.into_iter().take(RECENT_KEYS_MAX).map(describe).collect()
    }

    /// Reads a node's stream until it closes. This runs on a dedicated thread.
    fn read_stream(&self, id: Moment, mut socket: &UnixStream) {
        let mut buffer = vec![0; 256 << 10];
        let mut filled = 0;
        loop {
            let length = match socket.read(&mut buffer[filled..]) {
                Ok(length @ 1..) => length,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                _ => break,
            };

            // Move any incomplete frame to the front of the buffer, where the next read extends it.
            let end = filled + length;
            filled = self.0.lock().receive(id, &buffer[..end]);
            buffer.copy_within(end - filled..end, 0);

            if length < SMALL_READ_BYTES {
                std::thread::park_timeout(READ_DELAY);
            }
        }

        let CollectorState { history, streams, .. } = &mut *self.0.lock();
        if let Some(mut stream) = streams.remove(&id) {
            stream.abandon_commit(history);
            if filled > 0 {
                history.add_gap(stream.node, now(), GapReason::Overflow);
            }
        }
    }
}

impl CollectorState {
    /// Returns the current members, and the nodes that leave during these observations.
    fn lanes(&self, observations: &[TimedObservation<'_>]) -> BTreeSet<NodeNum> {
        let departures = observations.iter().filter(|entry| entry.observation == Observation::Left);
        departures.map(|entry| entry.node).chain(self.members.iter().copied()).collect()
    }

    /// Handles all complete frames in `bytes`, and returns the number of bytes left over.
    fn receive(&mut self, id: Moment, mut bytes: &[u8]) -> usize {
        let Some(stream) = self.streams.get_mut(&id) else { return 0 };
        let history = &mut self.history;
        let node = stream.node;

        while let Some(frame) = frame::take(&mut bytes) {
            match postcard::take_from_bytes(frame) {
                Ok((FrameHead::Observation { topic, .. }, _)) if topic.is_on_disk() => {
                    stream.uncommitted.push(frame.to_vec());
                }
                Ok((FrameHead::Observation { at, key, topic }, encoded)) => {
                    history.add(key, LogEntry { at, node, topic, encoded });
                }
                Ok((FrameHead::Committing, _)) => stream.abandon_commit(history),
                Ok((FrameHead::Committed, _)) => {
                    for (key, change) in stream.uncommitted_changes() {
                        history.add(key, change);
                    }
                    stream.uncommitted.clear();
                }
                Ok((FrameHead::CaughtUp(at), _)) => stream.caught_up_to = at,
                Ok((FrameHead::Dropped(at), _)) => {
                    stream.abandon_commit(history);
                    history.add_gap(node, at, GapReason::Overflow);
                }
                Err(_) => history.add_gap(node, now(), GapReason::Overflow),
            }
        }
        bytes.len()
    }
}

impl NodeStream {
    /// Whether a commit that began shortly before `moment` is unfinished. An older one is stuck.
    fn is_about_to_commit(&self, moment: Moment) -> bool {
        let stuck_before = moment.saturating_sub(CATCH_UP_TIMEOUT.as_nanos() as Moment);
        let first_change = self.uncommitted_changes().next();
        first_change.is_some_and(|(_, change)| (stuck_before..moment).contains(&change.at))
    }

    /// Returns the uncommitted changes with their keys.
    fn uncommitted_changes(&self) -> impl Iterator<Item = (&[u8], LogEntry<'_>)> {
        self.uncommitted.iter().filter_map(|frame| match postcard::take_from_bytes(frame) {
            Ok((FrameHead::Observation { at, key, topic }, encoded)) => {
                Some((key, LogEntry { at, node: self.node, topic, encoded }))
            }
            _ => None,
        })
    }

    /// Replaces each uncommitted change with a gap, because it may or may not be on disk.
    fn abandon_commit(&mut self, history: &mut KeyHistories) {
        for (key, change) in self.uncommitted_changes() {
            let gap = postcard::to_stdvec(&Observation::Gap(GapReason::UnfinishedCommit));
            history.add(key, LogEntry { encoded: &gap.unwrap_or_default(), ..change });
        }
        self.uncommitted.clear();
    }
}
