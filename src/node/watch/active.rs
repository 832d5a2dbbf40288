//! One watch of a client, and where its changes come from:
//!
//! 1. A reader of its own.
//! 2. The shared feed, if the node has several watches.
//! 3. A new reader, if the client has fallen behind or that feed has ended. Then the feed again.
//!
//! Invariant: a watch owns no change, only its cursor and its position in a feed.

use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_types::KeyChange;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::feed::{Feed, FeedEnd, Progress, Subscription};
use super::memory::Counted;
use super::own_reader::{Move, Overlap, OwnReader};
use super::{Cursor, WatchEnd, WatchError, WatchUpdate, Watches};

/// A watch that needs a new reader ends if none has begun after this time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

pub struct ActiveWatch {
    watches: Arc<Watches>,
    client: String,
    prefix: Bytes,
    /// The last cursor that an update had.
    cursor: Arc<Cursor>,
    subscription: Subscription,
    moved: oneshot::Receiver<Move>,
    overlap: Weak<Overlap>,
    _open: Counted,
}

impl ActiveWatch {
    pub(super) async fn begin(
        watches: &Arc<Watches>,
        client: &str,
        prefix: Bytes,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<Self, WatchError> {
        let _open = watches.open.enter();
        let reader = OwnReader::begin(watches, client, &prefix, cursor, deadline).await?;
        let feed = Feed::new(Progress::at(reader.began_at.clone()), None);
        let (cursor, subscription) = (feed.cursor(), feed.subscribe(&prefix));
        let (sender, moved) = oneshot::channel();
        watches.parts.spawn.spawn(Box::pin(reader.run(feed, sender)));
        let (watches, client, overlap) = (Arc::clone(watches), client.to_owned(), Weak::new());
        Ok(Self { watches, client, prefix, cursor, subscription, moved, overlap, _open })
    }

    /// Returns the next changes, or none if there are none before `until`. The future may be
    /// dropped at any time, without losing a change.
    ///
    /// # Errors
    /// The watch has ended.
    pub async fn next(&mut self, until: Instant) -> Result<WatchUpdate, WatchEnd> {
        loop {
            let is_news = |change: &KeyChange| {
                self.overlap.upgrade().is_none_or(|overlap| overlap.reported.is_new(change))
            };
            match self.subscription.next(until, is_news).await {
                Ok(update) => {
                    self.note(&update);
                    return Ok(update);
                }
                Err(FeedEnd::Detached) => {
                    let moved = self.moved.try_recv();
                    (self.subscription, self.overlap) =
                        moved.unwrap_or_else(|_| (self.resume(), Weak::new()));
                }
                Err(FeedEnd::Final(end)) => return Err(self.watches.counted(end)),
            }
        }
    }

    fn note(&mut self, update: &WatchUpdate) {
        self.watches.changes_sent.increment(update.changes.len() as u64);
        if let Some(cursor) = &update.cursor {
            self.cursor = Arc::clone(cursor);
            if let Some(overlap) = self.overlap.upgrade() {
                overlap.on_cursor(cursor);
            }
        }
    }

    /// Starts a new reader at the cursor.
    fn resume(&mut self) -> Subscription {
        let feed = Feed::new(Progress::at(Cursor::clone(&self.cursor)), None);
        let (subscription, (sender, moved)) = (feed.subscribe(&self.prefix), oneshot::channel());
        self.moved = moved;
        let watches = Arc::clone(&self.watches);
        let (client, prefix) = (self.client.clone(), self.prefix.clone());
        self.watches.parts.spawn.spawn(Box::pin(async move {
            let (cursor, deadline) = (feed.cursor(), Instant::now() + RESUME_TIMEOUT);
            match OwnReader::begin(&watches, &client, &prefix, Some(&cursor), deadline).await {
                Ok(reader) => Box::pin(reader.run(feed, sender)).await,
                Err(WatchError::Gone(gone)) => feed.end(FeedEnd::Final(WatchEnd::Gone(gone))),
                Err(_) => feed.end(FeedEnd::Final(WatchEnd::Stalled)),
            }
        }));
        subscription
    }
}
