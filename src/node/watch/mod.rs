//! Watches: streams of changes, which any member can serve.
//!
//! This is the driver of [`protocol::watch`](a3_protocol::watch). A `reader` polls the change log
//! of every member that stores watched keys, and passes the changes through a `feed` to the
//! client's watch (`active`). Each watch starts with its own `dedicated_reader`. When a node
//! has many watches, they switch to the feed of a single `shared_reader`. All of these draw on one
//! memory budget (`memory`).
//!
//! If a member sends no page for six seconds and the others do not cover all slots, the stream
//! closes. If they could serve a new watch, but their logs do not cover this cursor, the watch is
//! gone, whereas a long poll falls back to rereading its key every three seconds.
//!
//! Invariant: a change is reported only after it has been written to disk.

mod active;
mod batch;
mod dedicated_reader;
mod feed;
mod long_poll;
mod memory;
mod notifier;
mod pacing;
mod reader;
mod serve;
mod shared_reader;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use a3_ports::ChangeLog;
use a3_ports::metrics::{self, Counter};
pub use a3_protocol::watch::{Cursor, WatchGone};
use a3_types::{NodeNum, SlotSet};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::kv::request::FailureKind;
use super::topology::consensus::TopologyConsensus;
use crate::parts::NodeParts;
pub use active::ActiveWatch;
pub use batch::Changes;
use memory::{LiveCount, WatchMemory};
use notifier::ChangeNotifier;
use shared_reader::SharedReader;

/// How long each step of starting a watch may take.
#[derive(Clone, Copy, Debug)]
pub struct WatchTimeouts {
    /// The wait for a reader, while other watches are starting or catching up.
    pub queue: Duration,
    /// The wait for the members' replies. It begins after the queue, so that a busy node does not
    /// blame healthy members.
    pub members: Duration,
}

impl WatchTimeouts {
    pub const fn each(timeout: Duration) -> Self {
        Self { queue: timeout, members: timeout }
    }
}

/// Why a watch could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchError {
    /// The watch cannot resume from its cursor without possibly missing a change.
    Gone(WatchGone),
    /// Too many other watches are starting or catching up.
    Busy,
    /// Too few members are reachable to guarantee that no change is missed.
    Failed {
        kind: FailureKind,
        slots: SlotSet,
        /// The members that did not reply, and why.
        failed: Vec<(NodeNum, String)>,
    },
}

/// Why a watch has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchEnd {
    /// The watch may have missed a change, so its cursor is no longer valid.
    Gone(WatchGone),
    /// This node cannot serve the watch right now, but its cursor remains valid.
    Stalled,
}

/// New changes, and the cursor from which to resume after them.
#[derive(Debug)]
pub struct WatchUpdate {
    pub changes: Changes,
    /// The cursor from which to resume, or `None` if more changes from the same batch will follow.
    /// An update without changes always has a cursor.
    pub cursor: Option<Arc<Cursor>>,
}

metrics::table! {
    WATCH_CHANGES: Counter = "a3_watch_changes_total",
        "Changes sent to clients by watches and long polls on this node.";
    WATCH_GONE: Counter = "a3_watch_gone_total",
        "Watches that could not continue or resume because the changes they needed were no longer \
         in memory or the topology had changed.";
}

/// Runs this node's watches, and serves its change log to the watches of other members.
pub struct Watches {
    parts: NodeParts,
    consensus: Arc<TopologyConsensus>,
    change_log: Arc<ChangeLog>,
    notifier: Arc<ChangeNotifier>,
    /// Permits for incoming requests for changes. Single keys (long polls) and prefixes (watches)
    /// have separate pools, so that long polls cannot starve watches.
    key_request_permits: Semaphore,
    prefix_request_permits: Semaphore,
    memory: WatchMemory,
    shared_reader: Mutex<SharedReader>,
    open_watches: LiveCount,
    changes_sent: Counter,
    watches_gone: Counter,
}

impl Watches {
    pub(crate) fn new(parts: &NodeParts, consensus: &Arc<TopologyConsensus>) -> Arc<Self> {
        let memory = WatchMemory::new(parts.options.memory.watch_bytes);
        let change_log = parts.store.changes();
        change_log.set_memory_limit(memory.log_bytes());

        Arc::new(Self {
            parts: parts.clone(),
            consensus: Arc::clone(consensus),
            change_log,
            notifier: Arc::default(),
            key_request_permits: Semaphore::new(memory.requests_max() / 4 * 3),
            prefix_request_permits: Semaphore::new(memory.requests_max() / 4),
            memory,
            shared_reader: Mutex::default(),
            open_watches: LiveCount::default(),
            changes_sent: metrics::counter(WATCH_CHANGES, &[]),
            watches_gone: metrics::counter(WATCH_GONE, &[]),
        })
    }

    pub(crate) fn start(&self) {
        self.parts
            .spawn
            .spawn(Box::pin(Arc::clone(&self.notifier).run(Arc::clone(&self.change_log))));
    }

    /// Starts a watch at `cursor`, or at the present. For every acknowledged write that begins
    /// after this call returns, the watch reports that write's version or a later one. `client`
    /// identifies the caller, so that memory is shared fairly between clients.
    ///
    /// # Errors
    /// Fails if the cursor has become invalid, the node is too busy, or too few members replied in
    /// time.
    pub async fn start_watch(
        self: &Arc<Self>,
        client: &str,
        prefix: Bytes,
        cursor: Option<&Cursor>,
        timeouts: WatchTimeouts,
    ) -> Result<ActiveWatch, WatchError> {
        let result = ActiveWatch::start(self, client, prefix, cursor, timeouts).await;
        if let Err(WatchError::Gone(_)) = result {
            self.watches_gone.increment(1);
        }
        result
    }

    /// Updates the metrics for a watch that has ended, and returns `end` unchanged.
    fn record_end(&self, end: WatchEnd) -> WatchEnd {
        if let WatchEnd::Gone(_) = end {
            self.watches_gone.increment(1);
        }
        end
    }

    fn member_count(&self) -> usize {
        self.parts.routing.topology().map_or(1, |topology| topology.members.len())
    }
}
