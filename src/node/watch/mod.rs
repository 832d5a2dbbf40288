//! Watches: streams of changes, which any member can serve.
//!
//! This is the driver of [`protocol::watch`](a3_protocol::watch). A `reader` asks each member with
//! watched keys for the changes in its log. Each watch (`active`) begins with a reader of its own.
//! On a node with several watches, they then move to the `feed`, which has one reader for all.
//!
//! Invariant: only changes that are on a disk are reported.

mod active;
mod feed;
mod long_poll;
mod notifier;
mod reader;
mod serve;

#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use a3_ports::ChangeLog;
use a3_ports::metrics::{self, Counter};
pub use a3_protocol::watch::{Cursor, WatchGone};
use a3_types::{KeyChange, NodeNum, SlotSet, WatchFilter};
use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::kv::request::FailureKind;
use super::topology::consensus::TopologyConsensus;
use crate::parts::NodeParts;
pub use active::ActiveWatch;
use feed::Feed;
use notifier::ChangeNotifier;

/// Limit of watches of prefixes that have a reader of their own. Each may take 2 MiB.
const READERS_MAX: usize = 256;
/// Limit of requests from members that wait for a change here.
const ANSWERING_MAX: usize = 16_384;

/// Why a watch could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchError {
    Gone(WatchGone),
    /// Too many other watches are starting or catching up.
    Busy,
    /// Too few members are reachable for a watch that misses no change.
    Failed {
        kind: FailureKind,
        slots: SlotSet,
        /// The members that did not reply, and why.
        failed: Vec<(NodeNum, String)>,
    },
}

/// New changes, and the cursor from which to resume after them.
#[derive(Clone, Debug)]
pub struct WatchUpdate {
    pub changes: Arc<Changes>,
    pub cursor: Cursor,
}

/// Changes in their order. Watches of the same prefix share them, and their text.
#[derive(Debug, Default)]
pub struct Changes {
    list: Vec<KeyChange>,
    text: OnceLock<Bytes>,
}

impl Changes {
    fn of(list: Vec<KeyChange>) -> Arc<Self> {
        Arc::new(Self { list, text: OnceLock::new() })
    }

    /// Returns the text for clients. Only the first watch writes it.
    pub fn text(&self, write: impl FnOnce(&[KeyChange]) -> Bytes) -> Bytes {
        self.text.get_or_init(|| write(&self.list)).clone()
    }
}

impl Deref for Changes {
    type Target = [KeyChange];

    fn deref(&self) -> &[KeyChange] {
        &self.list
    }
}

metrics::table! {
    WATCH_CHANGES: Counter = "a3_watch_changes_total",
        "Changes sent to clients by watches and long polls on this node.";
    WATCH_GONE: Counter = "a3_watch_gone_total",
        "Watches that could not continue or resume, because changes were no longer in memory or the topology changed.";
}

/// The driver of watches. It also replies to the watches of other members.
pub struct Watches {
    parts: NodeParts,
    consensus: Arc<TopologyConsensus>,
    log: Arc<ChangeLog>,
    notifier: Arc<ChangeNotifier>,
    answering: Semaphore,
    feed: Arc<Feed>,
    /// The open watches of prefixes, and the permits for their own readers.
    open: AtomicUsize,
    readers: Arc<Semaphore>,
    changes_sent: Counter,
    gone: Counter,
}

impl Watches {
    pub(crate) fn new(parts: &NodeParts, consensus: &Arc<TopologyConsensus>) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            consensus: Arc::clone(consensus),
            log: parts.store.changes(),
            notifier: Arc::default(),
            answering: Semaphore::new(ANSWERING_MAX),
            feed: Arc::default(),
            open: AtomicUsize::new(0),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            changes_sent: metrics::counter(WATCH_CHANGES, &[]),
            gone: metrics::counter(WATCH_GONE, &[]),
        })
    }

    pub(crate) fn start(&self) {
        self.parts.spawn.spawn(Box::pin(Arc::clone(&self.notifier).run(Arc::clone(&self.log))));
    }

    /// Starts a watch from now on, or from a cursor. For every write that begins after this
    /// returned and is acknowledged, the watch reports its version or a later one.
    ///
    /// # Errors
    /// The cursor has become invalid, or too few members replied in time.
    pub async fn begin(
        self: &Arc<Self>,
        watched: WatchFilter,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<ActiveWatch, WatchError> {
        ActiveWatch::begin(self, watched, cursor, deadline).await
    }

    fn gone_error(&self, gone: WatchGone) -> WatchError {
        self.gone.increment(1);
        WatchError::Gone(gone)
    }
}
