//! The end of the recording in `a3 dev`: reads the streams of the nodes, and answers queries.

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
use crate::observation::{GapReason, Observation, Observed};
use crate::{Timeline, analysis};

/// How long a query waits for a node, which may have been suspended by hand.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a small read. It lets frames accumulate, instead of waking up for each commit.
const READ_PAUSE: Duration = Duration::from_millis(10);
const SMALL_READ_BYTES: usize = 8 << 10;
const RECENT_KEYS_MAX: usize = 50;
const NANOS_PER_MS: u64 = 1_000_000;

#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<Collected>>);

#[derive(Default)]
struct Collected {
    history: KeyHistories,
    nodes: BTreeSet<NodeNum>,
    /// The open streams, by the moment at which they were connected.
    streams: BTreeMap<Moment, NodeStream>,
}

struct NodeStream {
    node: NodeNum,
    socket: Arc<UnixStream>,
    caught_up: Moment,
    /// The frames with the changes of the commit in progress.
    uncommitted: Vec<Vec<u8>>,
}

impl Collector {
    /// Returns the socket for the recorder of a node that is about to start.
    ///
    /// # Errors
    /// If the process has run out of files or threads.
    pub fn connect(&self, node: NodeNum, has_data: bool) -> io::Result<UnixStream> {
        let (ours, theirs) = UnixStream::pair()?;
        let socket = Arc::new(ours);
        let id = now();
        let mut collected = self.0.lock();
        let is_first_start = collected.nodes.insert(node);
        // The data is either from an earlier run, or was deleted while the node was down.
        if has_data == is_first_start {
            collected.history.add_gap(node, id, GapReason::OtherDisk);
        }
        let stream =
            NodeStream { node, socket: Arc::clone(&socket), caught_up: 0, uncommitted: Vec::new() };
        let collector = self.clone();
        spawn(move || collector.read_stream(id, &socket))?;
        collected.streams.insert(id, stream);
        Ok(theirs)
    }

    pub fn set_faults(&self, active: Vec<ActiveFault>) {
        self.0.lock().history.set_faults(active, now());
    }

    /// Waits until these nodes have reported everything up to the moment that is returned.
    pub async fn catch_up(&self, nodes: &[NodeNum]) -> Moment {
        let asked = now();
        let is_behind =
            |stream: &NodeStream| nodes.contains(&stream.node) && stream.caught_up < asked;
        for stream in self.0.lock().streams.values().filter(|stream| is_behind(stream)) {
            // If this fails, the node has ended or has earlier bytes to read.
            let _ = send(&stream.socket, &[0], SendFlags::DONTWAIT);
        }
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while self.0.lock().streams.values().any(is_behind) && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
        asked
    }

    /// Returns the timeline up to the result of [`Self::catch_up`], or `None` for an unknown key.
    /// `since_ms` and `now_ms` are Unix times.
    pub fn timeline(
        &self,
        key: &[u8],
        since_ms: u64,
        until: Moment,
        now_ms: u64,
    ) -> Option<Timeline> {
        let boot_ms = now_ms.saturating_sub(now() / NANOS_PER_MS);
        let since = since_ms.saturating_sub(boot_ms).saturating_mul(NANOS_PER_MS);
        let collected = self.0.lock();
        let mut end = until;
        let mut gaps = Vec::new();
        for stream in collected.streams.values() {
            let Some((_, change)) = stream.changes().find(|(changed, _)| *changed == key) else {
                continue;
            };
            if stream.caught_up >= until {
                // The commit will end soon. Readers may already see it, so stop before it.
                end = end.min(change.at);
            } else {
                let what = Observation::Gap(GapReason::UnfinishedCommit);
                gaps.push(Observed { at: change.at, node: stream.node, what });
            }
        }
        let mut observed = collected.history.of(key, since, end)?;
        observed.extend(gaps);
        observed.sort_by_key(|one| one.at);
        Some(analysis::explain(key, &collected.nodes, &observed, |at| boot_ms + at / NANOS_PER_MS))
    }

    /// Returns the keys that clients have used most recently, newest first.
    pub fn recent_keys(&self, now_ms: u64) -> Vec<RecentKey> {
        let boot_ms = now_ms.saturating_sub(now() / NANOS_PER_MS);
        let collected = self.0.lock();
        let mut keys: Vec<_> =
            collected.history.keys().filter(|(_, requests, _)| *requests > 0).collect();
        keys.sort_unstable_by_key(|(at, ..)| Reverse(*at));
        let describe = |(at, requests, key): (Moment, u64, &[u8])| RecentKey {
            key: key.to_vec(),
            at_ms: boot_ms + at / NANOS_PER_MS,
            requests,
        };
        keys.into_iter().take(RECENT_KEYS_MAX).map(describe).collect()
    }

    fn read_stream(&self, id: Moment, mut socket: &UnixStream) {
        let mut buffer = vec![0; 256 << 10];
        let mut filled = 0;
        loop {
            let read = match socket.read(&mut buffer[filled..]) {
                Ok(read @ 1..) => read,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                _ => break,
            };
            let end = filled + read;
            filled = self.0.lock().receive(id, &buffer[..end]);
            buffer.copy_within(end - filled..end, 0);
            if read < SMALL_READ_BYTES {
                std::thread::park_timeout(READ_PAUSE);
            }
        }
        let Collected { history, streams, .. } = &mut *self.0.lock();
        if let Some(mut stream) = streams.remove(&id) {
            stream.abandon_commit(history);
            if filled > 0 {
                history.add_gap(stream.node, now(), GapReason::Overflow);
            }
        }
    }
}

impl Collected {
    /// Returns how many bytes at the end belong to an incomplete frame.
    fn receive(&mut self, id: Moment, mut bytes: &[u8]) -> usize {
        let Some(stream) = self.streams.get_mut(&id) else { return 0 };
        let history = &mut self.history;
        let node = stream.node;
        while let Some(frame) = frame::take(&mut bytes) {
            match postcard::take_from_bytes(frame) {
                Ok((FrameHead::Observed { topic, .. }, _)) if topic.is_on_disk() => {
                    stream.uncommitted.push(frame.to_vec());
                }
                Ok((FrameHead::Observed { at, key, topic }, encoded)) => {
                    history.add(key, LogEntry { at, node, topic, encoded });
                }
                Ok((FrameHead::Committing, _)) => stream.abandon_commit(history),
                Ok((FrameHead::Committed, _)) => {
                    stream.changes().for_each(|(key, change)| history.add(key, change));
                    stream.uncommitted.clear();
                }
                Ok((FrameHead::CaughtUp(at), _)) => stream.caught_up = at,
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
    /// Returns the uncommitted changes with their keys.
    fn changes(&self) -> impl Iterator<Item = (&[u8], LogEntry<'_>)> {
        self.uncommitted.iter().filter_map(|frame| match postcard::take_from_bytes(frame) {
            Ok((FrameHead::Observed { at, key, topic }, encoded)) => {
                Some((key, LogEntry { at, node: self.node, topic, encoded }))
            }
            _ => None,
        })
    }

    /// Replaces each uncommitted change with a gap, because it may or may not be on disk.
    fn abandon_commit(&mut self, history: &mut KeyHistories) {
        for (key, change) in self.changes() {
            let gap = postcard::to_stdvec(&Observation::Gap(GapReason::UnfinishedCommit));
            history.add(key, LogEntry { encoded: &gap.unwrap_or_default(), ..change });
        }
        self.uncommitted.clear();
    }
}
