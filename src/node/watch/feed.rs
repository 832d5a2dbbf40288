//! A feed buffers a reader's recent changes for the watches that subscribe to it. A change wakes
//! only the watches whose prefix it matches.
//!
//! Invariants:
//! - A change is stored once, however many prefixes it matches. A subscriber holds only a position.
//! - A subscriber receives a cursor only after it has received every matching change before that
//!   cursor.
//! - A subscription is closed if the feed evicts a change that the subscriber has not read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_types::{KeyChange, NodeNum};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::batch::{Batch, ChangeEntry};
use super::{Changes, Cursor, WatchEnd, WatchUpdate};

pub(super) struct Feed {
    /// The capacity of a shared feed. A dedicated feed needs no limit, because its reader waits for
    /// the client.
    bytes_max: Option<usize>,
    state: Mutex<FeedState>,
    /// Wakes a dedicated reader when its watch finishes a batch or unsubscribes.
    wake_reader: Notify,
    was_read: AtomicBool,
}

/// How far a feed's reader has progressed.
#[derive(Clone)]
pub(super) struct ReaderProgress {
    pub(super) cursor: Arc<Cursor>,
    pub(super) busy_members: Vec<NodeNum>,
    /// The sequence number of the last change that the reader reported.
    pub(super) last_sequence: u64,
}

impl ReaderProgress {
    pub(super) fn from_cursor(cursor: Cursor) -> Self {
        Self { cursor: Arc::new(cursor), busy_members: Vec::new(), last_sequence: 0 }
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
    progress: ReaderProgress,
    end_reason: Option<FeedEnd>,
    batches: VecDeque<Arc<Batch>>,
    /// The total size of `batches`.
    bytes: usize,
    /// The sequence number of the oldest batch.
    oldest_batch_number: u64,
    /// The subscribers' inboxes, by prefix and subscription number.
    inboxes_by_prefix: BTreeMap<Bytes, BTreeMap<u64, Arc<Inbox>>>,
    /// The lengths of all prefixes that were ever subscribed to. To find a key's subscribers, only
    /// its prefixes of these lengths need to be looked up.
    prefix_lengths: BTreeSet<usize>,
    last_subscription_number: u64,
    /// The value of [`ReaderProgress::last_sequence`] when the newest subscription was created.
    sequence_at_last_subscribe: u64,
}

#[derive(Default)]
struct Inbox {
    /// The numbers of the batches that may have changes for the subscriber.
    unread_batches: Mutex<Range<u64>>,
    wake_subscriber: Notify,
}

impl Feed {
    pub(super) fn new(progress: ReaderProgress, bytes_max: Option<usize>) -> Arc<Self> {
        let state = FeedState {
            progress,
            end_reason: None,
            batches: VecDeque::new(),
            bytes: 0,
            oldest_batch_number: 0,
            inboxes_by_prefix: BTreeMap::new(),
            prefix_lengths: BTreeSet::new(),
            last_subscription_number: 0,
            sequence_at_last_subscribe: 0,
        };
        Arc::new(Self {
            bytes_max,
            state: Mutex::new(state),
            wake_reader: Notify::new(),
            was_read: AtomicBool::new(false),
        })
    }

    pub(super) fn subscribe(self: &Arc<Self>, prefix: &Bytes) -> Subscription {
        let mut state = self.state.lock();
        state.last_subscription_number += 1;
        state.sequence_at_last_subscribe = state.progress.last_sequence;

        let number = state.last_subscription_number;
        let inbox = Arc::<Inbox>::default();
        state.prefix_lengths.insert(prefix.len());
        state
            .inboxes_by_prefix
            .entry(prefix.clone())
            .or_default()
            .insert(number, Arc::clone(&inbox));

        Subscription {
            feed: Arc::clone(self),
            prefix: prefix.clone(),
            number,
            inbox,
            next_entry: 0,
            start: state.progress.clone(),
        }
    }

    pub(super) fn cursor(&self) -> Arc<Cursor> {
        Arc::clone(&self.state.lock().progress.cursor)
    }

    pub(super) fn has_subscribers(&self) -> bool {
        !self.state.lock().inboxes_by_prefix.is_empty()
    }

    /// Whether a subscriber has read any changes since the previous call.
    pub(super) fn was_read(&self) -> bool {
        self.was_read.swap(false, Ordering::Relaxed)
    }

    /// Publishes a batch of changes. `repeats` were already published once, and go only to watches
    /// that have subscribed since. Those watches need them because a write that had reached only
    /// one replica may be missing from the client's initial listing. Returns how many watches
    /// have new changes.
    pub(super) fn publish(
        &self,
        repeats: &[(KeyChange, u64)],
        changes: &[KeyChange],
        progress: ReaderProgress,
    ) -> u64 {
        let mut state = self.state.lock();
        let repeats =
            repeats.iter().filter(|(_, report)| *report <= state.sequence_at_last_subscribe);
        let repeats = repeats.map(|(change, report)| (change, Some(*report)));
        let changes = changes.iter().map(|change| (change, None));

        // Keep only the changes that somebody is watching.
        let number = state.oldest_batch_number + state.batches.len() as u64;
        let mut entries = Vec::new();
        let mut watches_woken = 0;
        for (change, earlier_report) in repeats.chain(changes) {
            if let Some(woken) = state.notify_subscribers(change, number) {
                watches_woken += woken;
                entries.push(ChangeEntry::new(change, earlier_report));
            }
        }

        if !entries.is_empty() {
            let batch = Batch {
                entries: entries.into(),
                cursor: Arc::clone(&progress.cursor),
                is_shared: self.bytes_max.is_some(),
            };
            state.shrink_to(self.bytes_max.unwrap_or(usize::MAX).saturating_sub(batch.bytes()));
            state.bytes += batch.bytes();
            state.batches.push_back(Arc::new(batch));
        }
        state.progress = progress;
        watches_woken
    }

    /// Waits until the sole subscriber has read all changes, and then frees them.
    pub(super) async fn wait_until_drained(&self) {
        while self.state.lock().inboxes().any(|inbox| !inbox.unread_batches.lock().is_empty()) {
            self.wake_reader.notified().await;
        }
        self.state.lock().shrink_to(0);
    }

    /// Waits until the sole subscriber has unsubscribed.
    pub(super) async fn wait_until_unused(&self) {
        while self.has_subscribers() {
            self.wake_reader.notified().await;
        }
    }

    /// Closes all subscriptions and frees the buffered changes.
    pub(super) fn close(&self, end: FeedEnd) {
        let mut state = self.state.lock();
        state.end_reason = Some(end);
        state.shrink_to(0);
        for inbox in state.inboxes() {
            inbox.wake_subscriber.notify_one();
        }
    }
}

impl FeedState {
    /// Marks `batch` as unread for the subscribers that match `change`. Returns how many of them
    /// were not notified of this batch before, or `None` if nobody watches the key.
    fn notify_subscribers(&self, change: &KeyChange, batch: u64) -> Option<u64> {
        let key = change.key.as_bytes();
        let prefix_lengths = self.prefix_lengths.range(..=key.len()).rev();
        let prefixes =
            prefix_lengths.filter_map(|length| self.inboxes_by_prefix.get(&key[..*length]));

        let mut is_watched = false;
        let mut woken = 0;
        for inbox in prefixes.flat_map(BTreeMap::values) {
            is_watched = true;
            let mut unread = inbox.unread_batches.lock();
            if unread.end > batch {
                // An earlier change in this batch already notified the subscribers of this prefix
                // and of all shorter ones.
                break;
            }
            let first_batch = if unread.is_empty() { batch } else { unread.start };
            *unread = first_batch..batch + 1;
            inbox.wake_subscriber.notify_one();
            woken += 1;
        }
        is_watched.then_some(woken)
    }

    fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(oldest) = self.batches.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.oldest_batch_number += 1;
        }
    }

    fn inboxes(&self) -> impl Iterator<Item = &Arc<Inbox>> {
        self.inboxes_by_prefix.values().flat_map(BTreeMap::values)
    }
}

/// A watch's position in a feed. It yields the changes under one key prefix that were published
/// after the watch subscribed.
pub(super) struct Subscription {
    feed: Arc<Feed>,
    prefix: Bytes,
    number: u64,
    inbox: Arc<Inbox>,
    /// The position in the first unread batch.
    next_entry: usize,
    pub(super) start: ReaderProgress,
}

enum UnreadState {
    Batch(Arc<Batch>),
    /// The subscriber has read everything up to this cursor.
    CaughtUp(Arc<Cursor>),
}

impl Subscription {
    pub(super) fn has_ended(&self) -> bool {
        self.next_unread().is_err()
    }

    /// Waits for changes that pass `is_new`, or returns an empty update at the deadline. This
    /// method is cancel safe.
    pub(super) async fn next_update(
        &mut self,
        deadline: Instant,
        is_new: impl Fn(&KeyChange) -> bool,
    ) -> Result<WatchUpdate, FeedEnd> {
        loop {
            match self.next_unread()? {
                UnreadState::Batch(batch) => {
                    let update = self.take_changes(&batch, &is_new);
                    if !update.changes.is_empty() {
                        return Ok(update);
                    }
                }
                UnreadState::CaughtUp(cursor) if Instant::now() >= deadline => {
                    return Ok(WatchUpdate { changes: Changes::default(), cursor: Some(cursor) });
                }
                UnreadState::CaughtUp(_) => {
                    let _ = timeout_at(deadline, self.inbox.wake_subscriber.notified()).await;
                }
            }
        }
    }

    fn next_unread(&self) -> Result<UnreadState, FeedEnd> {
        let state = self.feed.state.lock();
        if let Some(end) = state.end_reason {
            return Err(end);
        }

        let unread = self.inbox.unread_batches.lock();
        if unread.is_empty() {
            return Ok(UnreadState::CaughtUp(Arc::clone(&state.progress.cursor)));
        }

        // If the batch has been evicted, the subscriber has fallen too far behind.
        let index = unread
            .start
            .checked_sub(state.oldest_batch_number)
            .and_then(|i| usize::try_from(i).ok());
        let batch = index.and_then(|index| state.batches.get(index)).ok_or(FeedEnd::Detached)?;
        Ok(UnreadState::Batch(Arc::clone(batch)))
    }

    fn take_changes(
        &mut self,
        batch: &Arc<Batch>,
        is_new: impl Fn(&KeyChange) -> bool,
    ) -> WatchUpdate {
        let (changes, rest) = batch.select_changes(self.next_entry, |entry| {
            entry.change.key.as_bytes().starts_with(&self.prefix)
                && entry
                    .first_reported_sequence
                    .is_none_or(|report| report <= self.start.last_sequence)
                && is_new(&entry.change)
        });
        self.feed.was_read.store(true, Ordering::Relaxed);

        // The batch's cursor is only valid once the whole batch has been read.
        if let Some(next_entry) = rest {
            self.next_entry = next_entry;
            return WatchUpdate { changes, cursor: None };
        }

        self.next_entry = 0;
        self.inbox.unread_batches.lock().start += 1;
        self.feed.wake_reader.notify_one();
        WatchUpdate { changes, cursor: Some(Arc::clone(&batch.cursor)) }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let by_prefix = &mut self.feed.state.lock().inboxes_by_prefix;
        if let Some(inboxes) = by_prefix.get_mut(&self.prefix) {
            inboxes.remove(&self.number);
            if inboxes.is_empty() {
                by_prefix.remove(&self.prefix);
            }
        }
        self.feed.wake_reader.notify_one();
    }
}
