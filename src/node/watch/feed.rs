//! The feed: one reader of all keys, whose changes go to the watches of this node. A change costs
//! the members the same, however many watches there are. It wakes only the watches of its prefixes.
//!
//! Invariants:
//! - The feed runs only while watches use it or ask for it.
//! - All changes before its cursor are in the queues of their subscribers.
//! - A subscriber that falls behind loses its queue, and never delays the feed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use a3_types::{KeyChange, NodeNum, WatchFilter};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::reader::{LogReader, WAIT};
use super::{Changes, Cursor, WatchUpdate, Watches};

/// Under load, changes are gathered for this long. Each update costs each of its watches a write.
const GATHER: Duration = Duration::from_millis(20);
/// The feed ends when it has had no subscriber for this long.
const UNUSED_FOR: Duration = Duration::from_secs(10);
/// How long the feed may take to begin, and how often it looks whether it is used.
const PATIENCE: Duration = Duration::from_secs(1);
/// Limit of the memory of a queue, and that of a change besides its key, in bytes.
const QUEUE_BYTES_MAX: usize = 2 * 1024 * 1024;
const CHANGE_BYTES: usize = 160;

#[derive(Debug, Default)]
pub(super) struct Feed(Mutex<FeedState>);

#[derive(Debug, Default)]
struct FeedState {
    is_running: bool,
    /// The cursor and the busy members of the reader, while it is active.
    progress: Option<(Cursor, Vec<NodeNum>)>,
    /// The number of the reader's last published report, and that at the last subscription.
    reports: u64,
    last_subscribed: u64,
    by_prefix: BTreeMap<Bytes, Inboxes>,
    /// The lengths of these prefixes, and of some earlier ones.
    lengths: BTreeSet<usize>,
    subscriptions: u64,
}

/// The inboxes of one prefix, by the numbers of their subscriptions.
type Inboxes = BTreeMap<u64, Arc<Inbox>>;

#[derive(Debug, Default)]
struct Inbox {
    /// The number of the last report before the subscription.
    reports_before: u64,
    queue: Mutex<Queue>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    /// The updates with their bytes.
    updates: VecDeque<(WatchUpdate, usize)>,
    bytes: usize,
    /// The feed has ended, or the subscriber has fallen behind.
    has_ended: bool,
}

impl Inbox {
    fn push(&self, update: WatchUpdate, bytes: usize) {
        let mut queue = self.queue.lock();
        if queue.has_ended {
            return;
        }
        queue.bytes += bytes;
        queue.updates.push_back((update, bytes));
        if queue.bytes > QUEUE_BYTES_MAX {
            *queue = Queue { has_ended: true, ..Queue::default() };
        }
        self.filled.notify_one();
    }
}

/// The changes of one prefix, from a moment on.
#[derive(Debug)]
pub(super) struct Subscription {
    feed: Arc<Feed>,
    prefix: Bytes,
    number: u64,
    inbox: Arc<Inbox>,
    /// The progress of the feed at that moment.
    pub(super) began_at: (Cursor, Vec<NodeNum>),
}

impl Watches {
    /// Subscribes to the feed. Returns `None` until it is active, and starts it.
    pub(super) fn subscribe(self: &Arc<Self>, prefix: &Bytes) -> Option<Subscription> {
        let mut state = self.feed.0.lock();
        if !std::mem::replace(&mut state.is_running, true) {
            self.parts.spawn.spawn(Box::pin(Arc::clone(self).run_feed()));
        }
        let began_at = state.progress.clone()?;
        state.subscriptions += 1;
        state.last_subscribed = state.reports;
        let inbox = Inbox { reports_before: state.reports, ..Inbox::default() };
        let (number, inbox) = (state.subscriptions, Arc::new(inbox));
        state.lengths.insert(prefix.len());
        state.by_prefix.entry(prefix.clone()).or_default().insert(number, Arc::clone(&inbox));
        let (feed, prefix) = (Arc::clone(&self.feed), prefix.clone());
        Some(Subscription { feed, prefix, number, inbox, began_at })
    }

    /// When the feed ends, each watch finds out by its own cursor whether it can continue.
    async fn run_feed(self: Arc<Self>) {
        let everything = (WatchFilter::Prefix(Bytes::new()), WAIT);
        let reader = LogReader::begin(&self, everything, None, Instant::now() + PATIENCE).await;
        if let Ok(reader) = reader {
            self.feed.follow(reader).await;
        }
        let mut state = self.feed.0.lock();
        for inbox in state.by_prefix.values().flat_map(BTreeMap::values) {
            inbox.queue.lock().has_ended = true;
            inbox.filled.notify_one();
        }
        *state = FeedState { subscriptions: state.subscriptions, ..FeedState::default() };
    }
}

impl Feed {
    /// Passes on the changes of the reader, until it ends or no watch is left.
    async fn follow(&self, mut reader: LogReader) {
        let (mut gathered, mut used) = (Vec::new(), Instant::now());
        let mut next_update = Instant::now();
        loop {
            if gathered.is_empty() || Instant::now() >= next_update {
                if !gathered.is_empty() {
                    next_update = Instant::now() + GATHER;
                }
                let mut state = self.0.lock();
                state.publish(std::mem::take(&mut gathered), &mut reader);
                if !state.by_prefix.is_empty() {
                    used = Instant::now();
                } else if used.elapsed() >= UNUSED_FOR {
                    return;
                }
            }
            let until = if gathered.is_empty() { Instant::now() + PATIENCE } else { next_update };
            let Ok(changes) = reader.next(until).await else { return };
            gathered.extend(changes.into_iter().flatten());
        }
    }
}

impl FeedState {
    fn publish(&mut self, changes: Vec<KeyChange>, reader: &mut LogReader) {
        let repeats = reader.fold.take_repeats();
        if let Some((cursor, _)) = &self.progress {
            self.repeat(repeats, cursor);
        }
        let mut matched: BTreeMap<&Bytes, Vec<KeyChange>> = BTreeMap::new();
        for change in &changes {
            for (prefix, _) in self.subscribers(change) {
                matched.entry(prefix).or_default().push(detached(change));
            }
        }
        let cursor = reader.fold.cursor();
        for (prefix, changes) in matched {
            let (update, bytes) = update_of(changes, &cursor);
            self.by_prefix[prefix].values().for_each(|inbox| inbox.push(update.clone(), bytes));
        }
        self.progress = Some((cursor, reader.fold.busy_members(reader.now_ms())));
        self.reports = reader.fold.reports();
    }

    /// Passes further copies of changes to the watches that subscribed after the first one. Such a
    /// write was on one replica when the watch began, and a listing may have missed it.
    fn repeat(&self, repeats: Vec<(KeyChange, u64)>, cursor: &Cursor) {
        for (change, report) in repeats.iter().filter(|(_, report)| *report <= self.last_subscribed)
        {
            let inboxes = self.subscribers(change).flat_map(|(_, inboxes)| inboxes.values());
            for inbox in inboxes.filter(|inbox| inbox.reports_before >= *report) {
                let (update, bytes) = update_of(vec![detached(change)], cursor);
                inbox.push(update, bytes);
            }
        }
    }

    fn subscribers(&self, change: &KeyChange) -> impl Iterator<Item = (&Bytes, &Inboxes)> {
        let key = change.key.as_bytes();
        let prefixes = self.lengths.range(..=key.len()).map(|length| &key[..*length]);
        prefixes.filter_map(|prefix| self.by_prefix.get_key_value(prefix))
    }
}

/// Copies the key. It is a part of a message, which a queue would keep in memory.
fn detached(change: &KeyChange) -> KeyChange {
    KeyChange { key: change.key.detached(), ..*change }
}

/// Returns an update, and its bytes in memory.
fn update_of(changes: Vec<KeyChange>, cursor: &Cursor) -> (WatchUpdate, usize) {
    let bytes = changes.iter().map(|one| 2 * one.key.as_bytes().len() + CHANGE_BYTES);
    let bytes = bytes.sum::<usize>() + size_of_val(&cursor.places[..]);
    (WatchUpdate { changes: Changes::of(changes), cursor: cursor.clone() }, bytes)
}

impl Subscription {
    pub(super) fn has_ended(&self) -> bool {
        self.inbox.queue.lock().has_ended
    }

    /// Returns the next update, or at `until` one without changes. Returns `None` if the
    /// subscription has ended. The future may be dropped.
    pub(super) async fn next(&self, until: Instant) -> Option<WatchUpdate> {
        let mut is_late = false;
        loop {
            // The cursor is read first. If the queue is empty afterwards, nothing is before it.
            let cursor = is_late.then(|| self.feed.0.lock().progress.clone()).flatten();
            {
                let mut queue = self.inbox.queue.lock();
                if let Some((update, bytes)) = queue.updates.pop_front() {
                    queue.bytes -= bytes;
                    return Some(update);
                }
                if queue.has_ended {
                    return None;
                }
            }
            if let Some((cursor, _)) = cursor {
                return Some(WatchUpdate { changes: Arc::default(), cursor });
            }
            is_late = timeout_at(until, self.inbox.filled.notified()).await.is_err();
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let by_prefix = &mut self.feed.0.lock().by_prefix;
        if let Some(inboxes) = by_prefix.get_mut(&self.prefix) {
            inboxes.remove(&self.number);
            if inboxes.is_empty() {
                by_prefix.remove(&self.prefix);
            }
        }
    }
}
