//! The reader of one watch. It checks the cursor and catches up. If the node has several watches, it
//! then moves its watch to the shared feed.
//!
//! Invariant: it is a task of its own, so a client that does not read cannot keep its memory. If
//! others want that memory, such a watch is left with only its cursor.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_protocol::watch::{IN_FLIGHT_MS, ReportedVersions};
use a3_types::WatchFilter;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::feed::{Feed, FeedEnd, Progress, Subscription};
use super::memory::ReaderMemory;
use super::reader::{LogReader, WAIT};
use super::{Cursor, WatchError, Watches};

/// Up to so many watches keep their own readers. The members then send only the watched keys.
const FEW_WATCHES: usize = 2;
/// In a larger cluster, all changes are much work for one node, so more watches keep their readers.
const FEW_MEMBERS: usize = 16;
/// How long members wait for a change at first, for a watch that moves to the shared feed.
const SHORT_WAIT: Duration = Duration::from_millis(10);
/// A watch subscribes when the shared feed has passed the changes from before the watch, or after
/// this many milliseconds.
const SUBSCRIBED_AFTER_MS: u64 = 50;
/// A subscription that the reader has not caught up with is renewed after this many milliseconds.
/// A member that died is not busy any more then.
const RENEWED_AFTER_MS: u64 = 2_000;
/// A client is slow once its reader has waited this much longer for it than for the members.
const SLOW_AFTER: Duration = Duration::from_secs(3);
/// It is also slow if it takes no change for this long.
const UNREAD_AFTER: Duration = Duration::from_millis(300);
/// Interval between checks whether others want the memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time for which an [`Overlap`] is kept.
const OVERLAP_MAX: Duration = Duration::from_secs(600);

/// The versions that a reader has reported. The shared feed may bring them again, or older ones.
pub(super) struct Overlap {
    pub(super) reported: ReportedVersions,
    cursor: Cursor,
    is_passed: AtomicBool,
}

impl Overlap {
    /// Notes that the watch has taken the changes of the shared feed up to this cursor.
    pub(super) fn on_cursor(&self, cursor: &Cursor) {
        self.is_passed.fetch_or(cursor.has_passed(&self.cursor), Ordering::Relaxed);
    }
}

/// With this, a watch continues at the shared feed.
pub(super) type Move = (Subscription, Weak<Overlap>);

pub(super) struct OwnReader {
    watches: Arc<Watches>,
    prefix: Bytes,
    reader: LogReader,
    memory: ReaderMemory,
    pub(super) began_at: Cursor,
    /// The subscription to move to, and its time by the clock of the reader.
    next: Option<(Subscription, u64)>,
}

impl Watches {
    /// Whether watches should move to the shared feed.
    fn should_share(&self) -> bool {
        let members = self.members();
        let half = self.memory.readers_max(members) / 2;
        self.open.get() > if members <= FEW_MEMBERS { FEW_WATCHES.min(half) } else { half }
    }
}

impl OwnReader {
    pub(super) async fn begin(
        watches: &Arc<Watches>,
        client: &str,
        prefix: &Bytes,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<Self, WatchError> {
        let memory = watches.memory.for_reader(client, cursor.is_some(), watches.members());
        let memory = timeout_at(deadline, memory).await.ok().flatten().ok_or(WatchError::Busy)?;
        let wait = if watches.should_share() { SHORT_WAIT } else { WAIT };
        let watched = (WatchFilter::Prefix(prefix.clone()), wait);
        let reader = LogReader::begin(watches, watched, cursor, deadline).await?;
        let began_at = cursor.cloned().unwrap_or_else(|| reader.machine.cursor());
        let (watches, prefix) = (Arc::clone(watches), prefix.clone());
        Ok(Self { watches, prefix, reader, memory, began_at, next: None })
    }

    /// Passes changes to the feed of its watch, and ends that feed.
    pub(super) fn run(
        mut self,
        feed: Arc<Feed>,
        moved: oneshot::Sender<Move>,
    ) -> impl Future<Output = ()> {
        // The first update of the watch has these changes, even if the task has not run yet.
        let early = self.reader.take_early_changes();
        feed.publish(&[], &early, Progress::at(self.reader.machine.cursor()));
        async move {
            match self.follow(&feed).await {
                Ok(subscription) => self.move_to(subscription, &feed, moved).await,
                Err(end) => feed.end(end),
            }
        }
    }

    /// Reads the logs until the watch can continue with a subscription to the shared feed.
    async fn follow(&mut self, feed: &Feed) -> Result<Subscription, FeedEnd> {
        let mut lag = Duration::ZERO;
        loop {
            self.memory.fit(self.reader.machine.reported_mut());
            self.wait_for_client(feed, &mut lag).await?;
            if let Some(subscription) = self.try_to_share() {
                return Ok(subscription);
            }
            let asked = Instant::now();
            let changes = tokio::select! {
                biased;
                () = feed.unused() => return Err(FeedEnd::Detached),
                changes = self.reader.next(asked + WAIT) => changes.map_err(FeedEnd::Final)?,
            };
            lag = lag.saturating_sub(asked.elapsed());
            feed.publish(&[], &changes, Progress::at(self.reader.machine.cursor()));
        }
    }

    async fn wait_for_client(&mut self, feed: &Feed, lag: &mut Duration) -> Result<(), FeedEnd> {
        let mut read_at = Instant::now();
        loop {
            let began = Instant::now();
            let is_drained = timeout(CHECK_INTERVAL, feed.drained()).await.is_ok();
            *lag = SLOW_AFTER.min(*lag + began.elapsed());
            if feed.was_read() {
                read_at = Instant::now();
            }
            let is_slow = *lag == SLOW_AFTER || read_at.elapsed() >= UNREAD_AFTER;
            if is_slow && self.watches.memory.is_wanted() {
                return Err(FeedEnd::Detached);
            }
            if is_drained {
                return Ok(());
            }
        }
    }

    /// Subscribes to the shared feed. Returns the subscription once the reader has caught up.
    fn try_to_share(&mut self) -> Option<Subscription> {
        if !self.watches.should_share() {
            (self.reader.wait, self.next) = (WAIT, None);
            return None;
        }
        let now_ms = self.reader.now_ms();
        // A watch that cannot move yet polls less and less often.
        self.reader.wait = Duration::from_millis(now_ms / 10).clamp(SHORT_WAIT, WAIT / 4);
        self.next.take_if(|(next, at_ms)| next.has_ended() || now_ms >= *at_ms + RENEWED_AFTER_MS);
        if self.next.is_none() {
            let feed = self.watches.shared_feed()?;
            let is_due = now_ms >= SUBSCRIBED_AFTER_MS || feed.cursor().has_passed(&self.began_at);
            self.next = is_due.then(|| (feed.subscribe(&self.prefix), now_ms));
        }
        let machine = &self.reader.machine;
        let has_caught_up = |(next, since_ms): &mut (Subscription, u64)| {
            let Progress { cursor, busy_members: busy, .. } = &next.began_at;
            cursor.epoch == machine.epoch()
                && (machine.has_passed(cursor, busy) || machine.has_caught_up(*since_ms, busy))
        };
        self.next.take_if(has_caught_up).map(|(subscription, _)| subscription)
    }

    /// Moves the watch, and keeps the overlap. Until the watch has passed it, the overlap keeps
    /// versions in order. Later it stops the old copies of late replicas: the shared feed knows
    /// nothing of the versions from before its start.
    async fn move_to(self, subscription: Subscription, own: &Feed, moved: oneshot::Sender<Move>) {
        let Self { watches, mut reader, mut memory, .. } = self;
        let (cursor, reported) =
            (reader.machine.cursor(), std::mem::take(reader.machine.reported_mut()));
        drop(reader);
        memory.keep_only(&reported);
        let overlap = Arc::new(Overlap { reported, cursor, is_passed: AtomicBool::new(false) });
        drop(moved.send((subscription, Arc::downgrade(&overlap))));
        own.end(FeedEnd::Detached);
        let since = Instant::now();
        while overlap.reported.bytes() > 0 && Arc::weak_count(&overlap) > 0 {
            let is_passed = overlap.is_passed.load(Ordering::Relaxed);
            let kept_for = match (is_passed, watches.memory.is_wanted()) {
                (true, true) => Duration::ZERO,
                (false, true) => Duration::from_millis(IN_FLIGHT_MS),
                (_, false) => OVERLAP_MAX,
            };
            if since.elapsed() >= kept_for {
                return;
            }
            sleep((since.elapsed() / 10).clamp(CHECK_INTERVAL, 10 * CHECK_INTERVAL)).await;
        }
    }
}
