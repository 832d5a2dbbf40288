//! A client's watch. Over its lifetime, it may receive changes from several sources:
//!
//! 1. It starts with a dedicated reader.
//! 2. It switches to the shared feed if the node has several watches.
//! 3. If the client falls behind or the shared feed closes, it catches up with a new dedicated
//!    reader and then switches back.
//!
//! Invariant: a watch buffers no changes. It holds only its cursor and its position in a feed.

use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_types::KeyChange;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::dedicated_reader::{DedicatedReader, Handover, HandoverOverlap};
use super::feed::{Feed, FeedEnd, ReaderProgress, Subscription};
use super::memory::CountGuard;
use super::{Cursor, WatchEnd, WatchError, WatchTimeouts, WatchUpdate, Watches};

/// How long a watch may take to resume reading from its cursor, for example after its client has
/// fallen behind. If it takes longer, the watch is closed. The queue and the members share this
/// time, because an open stream must not stall.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

pub struct ActiveWatch {
    watches: Arc<Watches>,
    client: String,
    prefix: Bytes,
    /// The most recent cursor that was returned to the client.
    cursor: Arc<Cursor>,
    subscription: Subscription,
    /// Receives the subscription to the shared feed once the dedicated reader has caught up.
    handover_receiver: oneshot::Receiver<Handover>,
    overlap: Weak<HandoverOverlap>,
    _open_guard: CountGuard,
}

impl ActiveWatch {
    pub(super) async fn start(
        watches: &Arc<Watches>,
        client: &str,
        prefix: Bytes,
        cursor: Option<&Cursor>,
        timeouts: WatchTimeouts,
    ) -> Result<Self, WatchError> {
        let _open_guard = watches.open_watches.enter();
        let queue_deadline = Instant::now() + timeouts.queue;
        let memory = watches.admit_reader(client, cursor.is_some(), queue_deadline).await?;

        let deadline = Instant::now() + timeouts.members;
        let reader = DedicatedReader::start(watches, memory, &prefix, cursor, deadline).await?;

        let feed = Feed::new(ReaderProgress::from_cursor(reader.start_cursor.clone()), None);
        let cursor = feed.cursor();
        let subscription = feed.subscribe(&prefix);
        let (sender, handover_receiver) = oneshot::channel();
        watches.parts.spawn.spawn(Box::pin(reader.run(feed, sender)));

        Ok(Self {
            watches: Arc::clone(watches),
            client: client.to_owned(),
            prefix,
            cursor,
            subscription,
            handover_receiver,
            overlap: Weak::new(),
            _open_guard,
        })
    }

    /// Waits for the next changes, or returns an empty update at the deadline. This method is
    /// cancel safe.
    ///
    /// # Errors
    /// Fails if the watch has ended.
    pub async fn next(&mut self, deadline: Instant) -> Result<WatchUpdate, WatchEnd> {
        loop {
            let is_new = |change: &KeyChange| {
                self.overlap
                    .upgrade()
                    .is_none_or(|overlap| overlap.reported_versions.is_new(change))
            };
            match self.subscription.next_update(deadline, is_new).await {
                Ok(update) => {
                    self.record_update(&update);
                    return Ok(update);
                }
                Err(FeedEnd::Detached) => self.switch_feed(),
                Err(FeedEnd::Final(end)) => return Err(self.watches.record_end(end)),
            }
        }
    }

    fn record_update(&mut self, update: &WatchUpdate) {
        self.watches.changes_sent.increment(update.changes.len() as u64);
        if let Some(cursor) = &update.cursor {
            self.cursor = Arc::clone(cursor);
            if let Some(overlap) = self.overlap.upgrade() {
                overlap.on_cursor(cursor);
            }
        }
    }

    /// Switches to the shared feed if the dedicated reader has provided a subscription to it.
    /// Otherwise, starts a new dedicated reader.
    fn switch_feed(&mut self) {
        if let Ok(handover) = self.handover_receiver.try_recv() {
            self.subscription = handover.subscription;
            self.overlap = handover.overlap;
        } else {
            self.subscription = self.resume();
            self.overlap = Weak::new();
        }
    }

    /// Starts a new dedicated reader at the current cursor.
    fn resume(&mut self) -> Subscription {
        let feed = Feed::new(ReaderProgress::from_cursor(Cursor::clone(&self.cursor)), None);
        let subscription = feed.subscribe(&self.prefix);
        let (sender, handover) = oneshot::channel();
        self.handover_receiver = handover;

        let watches = Arc::clone(&self.watches);
        let client = self.client.clone();
        let prefix = self.prefix.clone();
        self.watches.parts.spawn.spawn(Box::pin(async move {
            let cursor = feed.cursor();
            let deadline = Instant::now() + RESUME_TIMEOUT;
            let start = async {
                let memory = watches.admit_reader(&client, true, deadline).await?;
                DedicatedReader::start(&watches, memory, &prefix, Some(&cursor), deadline).await
            };

            match start.await {
                Ok(reader) => Box::pin(reader.run(feed, sender)).await,
                Err(WatchError::Gone(gone)) => feed.close(FeedEnd::Final(WatchEnd::Gone(gone))),
                Err(_) => feed.close(FeedEnd::Final(WatchEnd::Stalled)),
            }
        }));
        subscription
    }
}
