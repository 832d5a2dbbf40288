//! A feed: the last changes of one reader, for the watches that subscribe to it. A change wakes only
//! the watches of its prefixes.
//!
//! Invariants:
//! - A change is in memory once, however many prefixes it has. A subscriber has only a position.
//! - A subscriber gets a cursor only after all its changes before that cursor.
//! - A subscription ends if the feed has dropped a change that it has not taken.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_types::{KeyChange, NodeNum};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::batch::{Batch, Entry};
use super::{Changes, Cursor, WatchEnd, WatchUpdate};

pub(super) struct Feed {
    /// The limit of a shared feed. The reader of a single watch waits for that watch instead.
    bytes_max: Option<usize>,
    state: Mutex<FeedState>,
    /// Wakes that reader: the watch has taken a batch, or has left.
    taken: Notify,
    is_read: AtomicBool,
}

/// How far the reader of a feed is.
#[derive(Clone)]
pub(super) struct Progress {
    pub(super) cursor: Arc<Cursor>,
    pub(super) busy_members: Vec<NodeNum>,
    /// The number of its last report.
    pub(super) reports: u64,
}

impl Progress {
    pub(super) fn at(cursor: Cursor) -> Self {
        Self { cursor: Arc::new(cursor), busy_members: Vec::new(), reports: 0 }
    }
}

/// Why a subscription has ended.
#[derive(Clone, Copy)]
pub(super) enum FeedEnd {
    /// The watch may continue with another reader.
    Detached,
    Final(WatchEnd),
}

struct FeedState {
    progress: Progress,
    end: Option<FeedEnd>,
    /// The batches, their bytes, and the number of the first one.
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    first: u64,
    /// The inboxes of each prefix, by the numbers of their subscriptions.
    by_prefix: BTreeMap<Bytes, BTreeMap<u64, Arc<Inbox>>>,
    /// The lengths of these prefixes, and of some earlier ones.
    lengths: BTreeSet<usize>,
    subscriptions: u64,
    /// The number of the last report before the last subscription.
    last_subscribed: u64,
}

#[derive(Default)]
struct Inbox {
    /// The numbers of the batches that may have changes for the subscriber.
    unread: Mutex<Range<u64>>,
    filled: Notify,
}

impl Feed {
    pub(super) fn new(progress: Progress, bytes_max: Option<usize>) -> Arc<Self> {
        let state = FeedState {
            progress,
            end: None,
            batches: VecDeque::new(),
            bytes: 0,
            first: 0,
            by_prefix: BTreeMap::new(),
            lengths: BTreeSet::new(),
            subscriptions: 0,
            last_subscribed: 0,
        };
        let (taken, is_read) = Default::default();
        Arc::new(Self { bytes_max, state: Mutex::new(state), taken, is_read })
    }

    pub(super) fn subscribe(self: &Arc<Self>, prefix: &Bytes) -> Subscription {
        let mut state = self.state.lock();
        state.subscriptions += 1;
        state.last_subscribed = state.progress.reports;
        let (number, inbox) = (state.subscriptions, Arc::<Inbox>::default());
        state.lengths.insert(prefix.len());
        state.by_prefix.entry(prefix.clone()).or_default().insert(number, Arc::clone(&inbox));
        let (feed, prefix, began_at) = (Arc::clone(self), prefix.clone(), state.progress.clone());
        Subscription { feed, prefix, number, inbox, next_entry: 0, began_at }
    }

    pub(super) fn cursor(&self) -> Arc<Cursor> {
        Arc::clone(&self.state.lock().progress.cursor)
    }

    pub(super) fn is_used(&self) -> bool {
        !self.state.lock().by_prefix.is_empty()
    }

    /// Whether a subscriber has taken changes since the last call.
    pub(super) fn was_read(&self) -> bool {
        self.is_read.swap(false, Ordering::Relaxed)
    }

    /// Passes changes on. `repeats` go only to the watches that subscribed after their first
    /// report: such a write was on one replica when the watch began, and a listing may lack it.
    pub(super) fn publish(
        &self,
        repeats: &[(KeyChange, u64)],
        changes: &[KeyChange],
        progress: Progress,
    ) {
        let mut state = self.state.lock();
        let repeats = repeats.iter().filter(|(_, report)| *report <= state.last_subscribed);
        let repeats = repeats.map(|(change, report)| (change, Some(*report)));
        let number = state.first + state.batches.len() as u64;
        let entries: Box<[Entry]> = repeats
            .chain(changes.iter().map(|change| (change, None)))
            .filter(|(change, _)| state.announce(change, number))
            .map(|(change, repeats)| Entry::new(change, repeats))
            .collect();
        if !entries.is_empty() {
            let (cursor, is_shared) = (Arc::clone(&progress.cursor), self.bytes_max.is_some());
            let batch = Batch { entries, cursor, is_shared };
            state.shrink_to(self.bytes_max.unwrap_or(usize::MAX).saturating_sub(batch.bytes()));
            state.bytes += batch.bytes();
            state.batches.push_back(Arc::new(batch));
        }
        state.progress = progress;
    }

    /// Waits until the only subscriber has taken all changes, and drops them.
    pub(super) async fn drained(&self) {
        while self.state.lock().inboxes().any(|inbox| !inbox.unread.lock().is_empty()) {
            self.taken.notified().await;
        }
        self.state.lock().shrink_to(0);
    }

    /// Waits until the only subscriber has left.
    pub(super) async fn unused(&self) {
        while self.is_used() {
            self.taken.notified().await;
        }
    }

    /// Ends all subscriptions, and drops the changes.
    pub(super) fn end(&self, end: FeedEnd) {
        let mut state = self.state.lock();
        state.end = Some(end);
        state.shrink_to(0);
        state.inboxes().for_each(|inbox| inbox.filled.notify_one());
    }
}

impl FeedState {
    /// Notes a batch in the inboxes of a change. Returns whether there are any.
    fn announce(&self, change: &KeyChange, batch: u64) -> bool {
        let (key, mut is_watched) = (change.key.as_bytes(), false);
        let lengths = self.lengths.range(..=key.len()).rev();
        let prefixes = lengths.filter_map(|length| self.by_prefix.get(&key[..*length]));
        for inbox in prefixes.flat_map(BTreeMap::values) {
            is_watched = true;
            let mut unread = inbox.unread.lock();
            if unread.end > batch {
                // An earlier change had this prefix, and so all shorter ones.
                break;
            }
            let first = if unread.is_empty() { batch } else { unread.start };
            *unread = first..batch + 1;
            inbox.filled.notify_one();
        }
        is_watched
    }

    fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(oldest) = self.batches.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.first += 1;
        }
    }

    fn inboxes(&self) -> impl Iterator<Item = &Arc<Inbox>> {
        self.by_prefix.values().flat_map(BTreeMap::values)
    }
}

/// The changes of one prefix, from a moment on.
pub(super) struct Subscription {
    feed: Arc<Feed>,
    prefix: Bytes,
    number: u64,
    inbox: Arc<Inbox>,
    /// The position in the first unread batch.
    next_entry: usize,
    pub(super) began_at: Progress,
}

enum Unread {
    Batch(Arc<Batch>),
    NothingBefore(Arc<Cursor>),
}

impl Subscription {
    pub(super) fn has_ended(&self) -> bool {
        self.unread().is_err()
    }

    /// Returns the next changes that are news, or at `until` none. The future may be dropped.
    pub(super) async fn next(
        &mut self,
        until: Instant,
        is_news: impl Fn(&KeyChange) -> bool,
    ) -> Result<WatchUpdate, FeedEnd> {
        loop {
            match self.unread()? {
                Unread::Batch(batch) => {
                    let update = self.take(&batch, &is_news);
                    if !update.changes.is_empty() {
                        return Ok(update);
                    }
                }
                Unread::NothingBefore(cursor) if Instant::now() >= until => {
                    return Ok(WatchUpdate { changes: Changes::default(), cursor: Some(cursor) });
                }
                Unread::NothingBefore(_) => {
                    let _ = timeout_at(until, self.inbox.filled.notified()).await;
                }
            }
        }
    }

    fn unread(&self) -> Result<Unread, FeedEnd> {
        let state = self.feed.state.lock();
        state.end.map_or(Ok(()), Err)?;
        let unread = self.inbox.unread.lock();
        if unread.is_empty() {
            return Ok(Unread::NothingBefore(Arc::clone(&state.progress.cursor)));
        }
        let at = unread.start.checked_sub(state.first).and_then(|at| usize::try_from(at).ok());
        let batch = at.and_then(|at| state.batches.get(at)).ok_or(FeedEnd::Detached)?;
        Ok(Unread::Batch(Arc::clone(batch)))
    }

    fn take(&mut self, batch: &Arc<Batch>, is_news: impl Fn(&KeyChange) -> bool) -> WatchUpdate {
        let (changes, rest) = batch.take(self.next_entry, |entry| {
            entry.change.key.as_bytes().starts_with(&self.prefix)
                && entry.repeats.is_none_or(|report| report <= self.began_at.reports)
                && is_news(&entry.change)
        });
        self.feed.is_read.store(true, Ordering::Relaxed);
        self.next_entry = rest.unwrap_or(0);
        if rest.is_none() {
            self.inbox.unread.lock().start += 1;
            self.feed.taken.notify_one();
        }
        WatchUpdate { changes, cursor: rest.is_none().then(|| Arc::clone(&batch.cursor)) }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let by_prefix = &mut self.feed.state.lock().by_prefix;
        if let Some(inboxes) = by_prefix.get_mut(&self.prefix) {
            inboxes.remove(&self.number);
            if inboxes.is_empty() {
                by_prefix.remove(&self.prefix);
            }
        }
        self.feed.taken.notify_one();
    }
}
