//! A watch's dedicated reader, which validates the cursor and catches up. If the node has several
//! watches, it then hands its watch over to the shared feed.
//!
//! Invariant: the reader runs in its own task, so a client that stops reading cannot pin the
//! reader's memory. If another watch needs that memory, the reader exits and the slow watch keeps
//! only its cursor.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_protocol::watch::{ReportedVersions, WRITE_IN_FLIGHT_MS};
use a3_types::WatchFilter;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::feed::{Feed, FeedEnd, ReaderProgress, Subscription};
use super::memory::ReaderMemory;
use super::reader::{LogReader, POLL_TIMEOUT};
use super::{Cursor, WatchError, Watches};

/// A node with at most this many watches does not use the shared feed. Dedicated readers are
/// cheaper in that case, because they fetch changes only for the watched keys.
const DEDICATED_READERS_MAX: usize = 2;
/// In clusters with more members than this, reading all changes for the shared feed is expensive,
/// so more watches are allowed to keep their dedicated readers.
const SMALL_CLUSTER_MEMBERS_MAX: usize = 16;
/// The initial poll timeout of a reader whose watch is about to move to the shared feed. It is
/// short so that the move happens quickly.
const HANDOVER_POLL_TIMEOUT: Duration = Duration::from_millis(10);
/// How long a reader waits for the shared feed to reach the watch's starting cursor. After that, it
/// subscribes anyway.
const SUBSCRIBE_DELAY_MS: u64 = 50;
/// How long a reader tries to catch up to the point where it subscribed to the shared feed. It then
/// subscribes again, because reaching the old point may depend on a member that has died.
const RESUBSCRIBE_INTERVAL_MS: u64 = 2_000;
/// A client is considered slow once the time spent waiting for it to read changes exceeds the time
/// spent fetching those changes by this much.
const CLIENT_LAG_MAX: Duration = Duration::from_secs(3);
/// A client that reads nothing for this long is considered slow.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often to check whether other watches are waiting for memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const OVERLAP_RETENTION_MAX: Duration = Duration::from_secs(600);

/// The versions that a dedicated reader has already reported. After the handover, they are used to
/// filter out duplicates and older versions from the shared feed.
pub(super) struct HandoverOverlap {
    pub(super) reported_versions: ReportedVersions,
    cursor: Cursor,
    has_ended: AtomicBool,
}

impl HandoverOverlap {
    /// Records that the watch has consumed the shared feed up to `cursor`.
    pub(super) fn on_cursor(&self, cursor: &Cursor) {
        self.has_ended.fetch_or(cursor.has_passed(&self.cursor), Ordering::Relaxed);
    }
}

/// Everything that a watch needs to continue on the shared feed.
pub(super) struct Handover {
    pub(super) subscription: Subscription,
    pub(super) overlap: Weak<HandoverOverlap>,
}

pub(super) struct DedicatedReader {
    watches: Arc<Watches>,
    prefix: Bytes,
    reader: LogReader,
    memory: ReaderMemory,
    pub(super) start_cursor: Cursor,
    /// The subscription to the shared feed that the watch will switch to once this reader has
    /// caught up, and the time when it was created, in milliseconds.
    shared_subscription: Option<(Subscription, u64)>,
}

impl Watches {
    /// Waits in the queue for the memory that a dedicated reader needs.
    pub(super) async fn admit_reader(
        &self,
        client: &str,
        is_resuming: bool,
        deadline: Instant,
    ) -> Result<ReaderMemory, WatchError> {
        let memory = self.memory.reserve_for_reader(client, is_resuming, self.member_count());
        timeout_at(deadline, memory).await.ok().flatten().ok_or(WatchError::Busy)
    }

    /// Whether watches should move to the shared feed.
    fn should_use_shared_feed(&self) -> bool {
        let members = self.member_count();
        let mut dedicated_max = self.memory.readers_max(members) / 2;
        if members <= SMALL_CLUSTER_MEMBERS_MAX {
            dedicated_max = dedicated_max.min(DEDICATED_READERS_MAX);
        }
        self.open_watches.get() > dedicated_max
    }
}

impl DedicatedReader {
    pub(super) async fn start(
        watches: &Arc<Watches>,
        memory: ReaderMemory,
        prefix: &Bytes,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<Self, WatchError> {
        let wait =
            if watches.should_use_shared_feed() { HANDOVER_POLL_TIMEOUT } else { POLL_TIMEOUT };
        let filter = WatchFilter::Prefix(prefix.clone());
        let reader = LogReader::start(watches, filter, wait, cursor, deadline).await?;
        let start_cursor = cursor.cloned().unwrap_or_else(|| reader.machine.cursor());

        Ok(Self {
            watches: Arc::clone(watches),
            prefix: prefix.clone(),
            reader,
            memory,
            start_cursor,
            shared_subscription: None,
        })
    }

    /// Publishes changes to `feed` until the watch moves to the shared feed or the reader fails.
    /// Then closes `feed`.
    pub(super) fn run(
        mut self,
        feed: Arc<Feed>,
        handover: oneshot::Sender<Handover>,
    ) -> impl Future<Output = ()> {
        // Publish the changes that arrived during startup now, so that the client's first update
        // includes them even if the reader's task has not run yet.
        let early = self.reader.take_early_changes();
        feed.publish(&[], &early, ReaderProgress::from_cursor(self.reader.machine.cursor()));

        async move {
            match self.read_until_handover(&feed).await {
                Ok(subscription) => self.hand_over(subscription, &feed, handover).await,
                Err(end) => feed.close(end),
            }
        }
    }

    /// Reads the members' change logs until the watch can switch to the shared feed.
    async fn read_until_handover(&mut self, feed: &Feed) -> Result<Subscription, FeedEnd> {
        let mut lag = Duration::ZERO;
        loop {
            self.memory.resize_for(self.reader.machine.reported_versions_mut());
            self.wait_for_client(feed, &mut lag).await?;
            if let Some(subscription) = self.try_join_shared_feed() {
                return Ok(subscription);
            }

            let polled_at = Instant::now();
            let changes = tokio::select! {
                biased;
                () = feed.wait_until_unused() => return Err(FeedEnd::Detached),
                changes = self.reader.next_changes(polled_at + POLL_TIMEOUT) => {
                    changes.map_err(FeedEnd::Final)?
                }
            };
            lag = lag.saturating_sub(polled_at.elapsed());
            feed.publish(&[], &changes, ReaderProgress::from_cursor(self.reader.machine.cursor()));
        }
    }

    /// Waits until the client has consumed the feed. Gives up on a slow client if other watches
    /// need the memory.
    async fn wait_for_client(&mut self, feed: &Feed, lag: &mut Duration) -> Result<(), FeedEnd> {
        let mut read_at = Instant::now();
        loop {
            let started_at = Instant::now();
            let is_drained = timeout(CHECK_INTERVAL, feed.wait_until_drained()).await.is_ok();
            *lag = CLIENT_LAG_MAX.min(*lag + started_at.elapsed());
            if feed.was_read() {
                read_at = Instant::now();
            }

            let is_slow = *lag == CLIENT_LAG_MAX || read_at.elapsed() >= CLIENT_IDLE_TIMEOUT;
            if is_slow && self.watches.memory.has_waiters() {
                return Err(FeedEnd::Detached);
            }
            if is_drained {
                return Ok(());
            }
        }
    }

    /// Subscribes to the shared feed. Returns the subscription once the reader has caught up.
    fn try_join_shared_feed(&mut self) -> Option<Subscription> {
        if !self.watches.should_use_shared_feed() {
            self.reader.poll_timeout = POLL_TIMEOUT;
            self.shared_subscription = None;
            return None;
        }

        // Poll frequently at first so that the watch can switch quickly, and back off over time.
        let now_ms = self.reader.now_ms();
        self.reader.poll_timeout =
            Duration::from_millis(now_ms / 10).clamp(HANDOVER_POLL_TIMEOUT, POLL_TIMEOUT / 4);

        if let Some((subscription, since_ms)) = &self.shared_subscription
            && (subscription.has_ended() || now_ms >= since_ms + RESUBSCRIBE_INTERVAL_MS)
        {
            self.shared_subscription = None;
        }
        if self.shared_subscription.is_none() {
            let feed = self.watches.shared_feed()?;
            if now_ms >= SUBSCRIBE_DELAY_MS || feed.cursor().has_passed(&self.start_cursor) {
                self.shared_subscription = Some((feed.subscribe(&self.prefix), now_ms));
            }
        }

        if !self.has_caught_up_with_shared_feed() {
            return None;
        }
        self.shared_subscription.take().map(|(subscription, _)| subscription)
    }

    /// Whether the reader has reported every change up to the point where its subscription to the
    /// shared feed starts.
    fn has_caught_up_with_shared_feed(&self) -> bool {
        let Some((subscription, since_ms)) = &self.shared_subscription else { return false };
        let ReaderProgress { cursor, busy_members, .. } = &subscription.start;
        let machine = &self.reader.machine;

        cursor.epoch == machine.epoch()
            && (machine.has_reached_cursor(cursor, busy_members)
                || machine.has_caught_up(*since_ms, busy_members))
    }

    /// Moves the watch to the shared feed, and keeps the versions that were already reported (the
    /// [`HandoverOverlap`]) in memory for a while. They let the watch skip duplicate or older
    /// versions, which the shared feed may deliver while it is behind this reader or when a lagging
    /// replica catches up.
    async fn hand_over(
        self,
        subscription: Subscription,
        own_feed: &Feed,
        handover: oneshot::Sender<Handover>,
    ) {
        let Self { watches, mut reader, mut memory, .. } = self;
        let cursor = reader.machine.cursor();
        let reported_versions = std::mem::take(reader.machine.reported_versions_mut());
        drop(reader);
        memory.shrink_to_fit(&reported_versions);

        let overlap = Arc::new(HandoverOverlap {
            reported_versions,
            cursor,
            has_ended: AtomicBool::new(false),
        });
        drop(handover.send(Handover { subscription, overlap: Arc::downgrade(&overlap) }));
        own_feed.close(FeedEnd::Detached);

        let handed_over_at = Instant::now();
        while overlap.reported_versions.bytes() > 0 && Arc::weak_count(&overlap) > 0 {
            let is_passed = overlap.has_ended.load(Ordering::Relaxed);
            let retention = match (is_passed, watches.memory.has_waiters()) {
                (true, true) => Duration::ZERO,
                (false, true) => Duration::from_millis(WRITE_IN_FLIGHT_MS),
                (_, false) => OVERLAP_RETENTION_MAX,
            };
            if handed_over_at.elapsed() >= retention {
                return;
            }
            sleep((handed_over_at.elapsed() / 10).clamp(CHECK_INTERVAL, 10 * CHECK_INTERVAL)).await;
        }
    }
}
