//! One watch of a client, and where its changes come from:
//!
//! 1. A reader of its own. It checks the cursor, and catches up.
//! 2. The feed, if the node has several watches. For a moment the watch still leaves out the
//!    versions that its reader has reported.
//! 3. A new reader, if the client has fallen behind or the feed has ended. Then the feed again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_protocol::watch::{IN_FLIGHT_MS, WatchFold};
use a3_types::{KeyChange, WatchFilter};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::feed::Subscription;
use super::reader::{LogReader, WAIT};
use super::{Changes, Cursor, READERS_MAX, WatchError, WatchGone, WatchUpdate, Watches};

/// Up to so many watches keep their own readers. The members then send only the watched keys.
const FEW_WATCHES: usize = 2;
/// In a larger cluster, all changes are much work for one node, so more watches keep their readers.
const FEW_MEMBERS: usize = 16;
/// How long members wait for a change, for a watch that moves to the feed. It subscribes after the
/// first such wait, when the feed has passed the changes from before the watch.
const SHORT_WAIT: Duration = Duration::from_millis(50);
/// A subscription that the reader has not caught up with is renewed after this many milliseconds.
/// A member that died is not busy any more then.
const RENEWED_AFTER_MS: u64 = 2_000;

pub struct ActiveWatch {
    watches: Arc<Watches>,
    watched: WatchFilter,
    source: Source,
    /// Held with a fold of a prefix, which may take much memory.
    permit: Option<OwnedSemaphorePermit>,
    /// Whether a reader has reported changes, which the feed may bring again.
    has_reported: bool,
    _open: Option<OpenWatch>,
}

enum Source {
    Own {
        reader: Box<LogReader>,
        /// The subscription to move to, and its time by the clock of the reader.
        next: Option<(Subscription, u64)>,
    },
    Shared {
        subscription: Subscription,
        /// The cursor of the last update.
        cursor: Cursor,
        /// The fold of the reader, until the feed has passed it or until that time.
        reported: Option<(Box<WatchFold>, Instant)>,
    },
}

impl Watches {
    /// Returns the prefix of a watch that should move to the feed.
    fn prefix_to_share<'a>(&self, watched: &'a WatchFilter) -> Option<&'a Bytes> {
        let WatchFilter::Prefix(prefix) = watched else { return None };
        let members = self.parts.routing.topology()?.members.len();
        let few = if members <= FEW_MEMBERS { FEW_WATCHES } else { READERS_MAX / 2 };
        (self.open.load(Ordering::Relaxed) > few).then_some(prefix)
    }

    async fn permit_for_reader(&self, deadline: Instant) -> Option<OwnedSemaphorePermit> {
        timeout_at(deadline, Arc::clone(&self.readers).acquire_owned()).await.ok()?.ok()
    }
}

impl ActiveWatch {
    pub(super) async fn begin(
        watches: &Arc<Watches>,
        watched: WatchFilter,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<Self, WatchError> {
        let _open = matches!(watched, WatchFilter::Prefix(_)).then(|| OpenWatch::new(watches));
        let permit = match _open {
            None => None,
            Some(_) => Some(watches.permit_for_reader(deadline).await.ok_or(WatchError::Busy)?),
        };
        let wait = watches.prefix_to_share(&watched).map_or(WAIT, |_| SHORT_WAIT);
        let reader = LogReader::begin(watches, (watched.clone(), wait), cursor, deadline).await?;
        let source = Source::Own { reader: Box::new(reader), next: None };
        Ok(Self {
            watches: Arc::clone(watches),
            watched,
            source,
            permit,
            has_reported: false,
            _open,
        })
    }

    /// Returns the changes since the last call, or none if there are none before `until`. The
    /// future may be dropped at any time, without losing a change.
    ///
    /// # Errors
    /// The watch ends because it may have missed a change.
    pub async fn next(&mut self, until: Instant) -> Result<WatchUpdate, WatchGone> {
        loop {
            let update = match self.source {
                Source::Own { .. } => self.next_of_reader(until).await,
                Source::Shared { .. } => self.next_of_feed(until).await,
            };
            if let Some(update) = update.inspect_err(|_| self.watches.gone.increment(1))? {
                self.watches.changes_sent.increment(update.changes.len() as u64);
                return Ok(update);
            }
        }
    }

    /// Takes one reply, and moves to the feed if it can. Returns `None` if the watch waits on.
    async fn next_of_reader(&mut self, until: Instant) -> Result<Option<WatchUpdate>, WatchGone> {
        let Source::Own { reader, next } = &mut self.source else { return Ok(None) };
        let reply = reader.next(until).await?;
        let (is_late, changes) = (reply.is_none(), reply.unwrap_or_default());
        let cursor = reader.fold.cursor();
        self.has_reported |= !changes.is_empty();
        let (shared, now_ms) = (self.watches.prefix_to_share(&self.watched), reader.now_ms());
        // A watch that cannot move yet polls less and less often.
        let wait = Duration::from_millis(now_ms / 10).clamp(SHORT_WAIT, 10 * SHORT_WAIT);
        reader.wait = shared.map_or(WAIT, |_| wait);
        next.take_if(|(next, since_ms)| next.has_ended() || now_ms >= *since_ms + RENEWED_AFTER_MS);
        if let Some(prefix) = shared.filter(|_| now_ms >= SHORT_WAIT.as_millis() as u64)
            && next.is_none()
        {
            *next = self.watches.subscribe(prefix).map(|next| (next, reader.now_ms()));
        }
        let has_caught_up = |(next, since_ms): &mut (Subscription, u64)| {
            let (theirs, busy) = &next.began_at;
            theirs.epoch == cursor.epoch && reader.fold.has_caught_up(*since_ms, busy)
        };
        if let Some((subscription, _)) = next.take_if(has_caught_up) {
            self.move_to(subscription, cursor.clone());
        }
        let is_due = is_late || !changes.is_empty() || Instant::now() > until;
        Ok(is_due.then(|| WatchUpdate { changes: Changes::of(changes), cursor }))
    }

    fn move_to(&mut self, subscription: Subscription, cursor: Cursor) {
        let shared = Source::Shared { subscription, cursor, reported: None };
        let own = std::mem::replace(&mut self.source, shared);
        match (own, &mut self.source) {
            (Source::Own { reader, .. }, Source::Shared { reported, .. }) if self.has_reported => {
                let until = Instant::now() + Duration::from_millis(IN_FLIGHT_MS);
                *reported = Some((Box::new(reader.fold), until));
            }
            _ => self.permit = None,
        }
    }

    /// Takes one update of the feed. Returns `None` if the watch waits on.
    async fn next_of_feed(&mut self, until: Instant) -> Result<Option<WatchUpdate>, WatchGone> {
        let Source::Shared { subscription, cursor, reported } = &mut self.source else {
            return Ok(None);
        };
        let Some(mut update) = subscription.next(until).await else {
            if self.permit.is_none() {
                self.permit = self.watches.permit_for_reader(until).await;
            }
            if self.permit.is_none() {
                return Ok(Some(WatchUpdate { changes: Arc::default(), cursor: cursor.clone() }));
            }
            let reader = LogReader::resume(&self.watches, self.watched.clone(), cursor)?;
            self.source = Source::Own { reader: Box::new(reader), next: None };
            return Ok(None);
        };
        cursor.clone_from(&update.cursor);
        let Some((fold, kept_until)) = reported else { return Ok(Some(update)) };
        let had_changes = !update.changes.is_empty();
        let is_news = |change: &&KeyChange| fold.is_news(change);
        update.changes = Changes::of(update.changes.iter().filter(is_news).cloned().collect());
        if cursor.has_passed(&fold.cursor()) || Instant::now() >= *kept_until {
            (*reported, self.permit) = (None, None);
        }
        Ok((!had_changes || !update.changes.is_empty()).then_some(update))
    }
}

/// Counts a watch of a prefix as open, from before it begins.
struct OpenWatch(Arc<Watches>);

impl OpenWatch {
    fn new(watches: &Arc<Watches>) -> Self {
        watches.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(watches))
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}
