//! Watches: streams of changes, which any member can serve.
//!
//! This is the driver of [`protocol::watch`](a3_protocol::watch). It repeatedly asks each
//! member with watched keys for the changes after a position in the member's log. A member without
//! such changes waits for one before it replies.
//!
//! Invariants:
//! - A watch pulls changes. It requests one page at a time from each member, and none while the
//!   client reads nothing. Before it is active, it takes at most one page of changes from each
//!   member. So it keeps a page of each member and the recently reported versions in memory, at
//!   most 2 MiB, however slowly the client reads. A watch that falls behind the members' logs ends.
//! - Only changes that are on a disk are reported.

mod long_poll;
mod notifier;
mod serve;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::metrics::{self, Counter};
use a3_ports::{ChangeLog, Destination, PeerError, PeerReply, PeerRequest};
use a3_protocol::watch::WatchFold;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use super::kv::request::FailureKind;
use super::topology::consensus::TopologyConsensus;
use crate::parts::NodeParts;
pub use a3_protocol::watch::{Cursor, WatchGone};
use a3_types::{ChangesRequest, KeyChange, NodeNum, Slot, SlotSet, WatchFilter};

use notifier::ChangeNotifier;

/// How long a member waits for a change before it replies that there is none.
const WAIT: Duration = Duration::from_secs(5);
/// How much longer its reply may take.
const REPLY_MARGIN: Duration = Duration::from_secs(5);
/// Pause before a member that could not be asked is asked again.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a watch that could start waits for further members. It then starts with the members
/// that have replied, and the others count later.
const START_WAIT: Duration = Duration::from_millis(250);
/// Limit of requests from members that wait for a change here.
const ANSWERING_MAX: usize = 16_384;

/// Why a watch could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchError {
    Gone(WatchGone),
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
    pub changes: Vec<KeyChange>,
    pub cursor: Cursor,
}

metrics::table! {
    WATCH_CHANGES: Counter = "a3_watch_changes_total",
        "Changes sent to clients by watches and long polls on this node.";
    WATCH_GONE: Counter = "a3_watch_gone_total",
        "Watches that could not continue or resume, because changes were no longer in memory or the topology changed.";
}

/// The driver of watches. It also replies to the watches of other members.
#[derive(Debug)]
pub struct Watches {
    parts: NodeParts,
    consensus: Arc<TopologyConsensus>,
    log: Arc<ChangeLog>,
    notifier: Arc<ChangeNotifier>,
    answering: Semaphore,
    changes_sent: Counter,
    gone: Counter,
}

pub struct ActiveWatch {
    watches: Arc<Watches>,
    watched: WatchFilter,
    fold: WatchFold,
    requests: FuturesUnordered<BoxFuture<'static, ChangesAnswer>>,
    /// The start of the watch. Its times are relative to this moment.
    since: Instant,
    /// Changes that arrived before the watch was active: at most one page of each member.
    early_changes: Vec<KeyChange>,
    /// Members that sent changes before the watch was active. They are asked again once it is.
    /// `None` from then on.
    paused: Option<Vec<NodeNum>>,
}

/// The member, when it was asked (in milliseconds since the start of the watch), and its reply.
type ChangesAnswer = (NodeNum, u64, Result<PeerReply, PeerError>);

impl Watches {
    pub(crate) fn new(parts: &NodeParts, consensus: &Arc<TopologyConsensus>) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            consensus: Arc::clone(consensus),
            log: parts.store.changes(),
            notifier: Arc::default(),
            answering: Semaphore::new(ANSWERING_MAX),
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
        let failure = |kind| WatchError::Failed { kind, slots: SlotSet::NONE, failed: Vec::new() };
        let ring = self.parts.routing.ring().ok_or_else(|| failure(FailureKind::NotReady))?;
        let slots = match &watched {
            WatchFilter::One(key) => [ring.token(key).slot()].into_iter().collect(),
            WatchFilter::Prefix(_) => Slot::all().collect(),
        };
        let fold = WatchFold::new(ring, slots, cursor).map_err(|gone| self.gone_error(gone))?;
        let (requests, since) = (FuturesUnordered::new(), Instant::now());
        let mut watching = ActiveWatch {
            watches: Arc::clone(self),
            watched,
            fold,
            requests,
            since,
            early_changes: Vec::new(),
            paused: Some(Vec::new()),
        };
        let members: Vec<NodeNum> = watching.fold.members().collect();
        members.into_iter().for_each(|node| watching.ask(node, Duration::ZERO, Duration::ZERO));
        watching.activate(deadline).await?;
        Ok(watching)
    }

    fn gone_error(&self, gone: WatchGone) -> WatchError {
        self.gone.increment(1);
        WatchError::Gone(gone)
    }
}

impl ActiveWatch {
    /// Returns the changes since the last call, or none if there are none before `until`. The
    /// future may be dropped at any time, without losing a change.
    ///
    /// # Errors
    /// The watch ends because it may have missed a change.
    pub async fn next(&mut self, until: Instant) -> Result<WatchUpdate, WatchGone> {
        let mut changes = std::mem::take(&mut self.early_changes);
        while changes.is_empty() {
            let Ok(Some(answered)) = timeout_at(until, self.requests.next()).await else { break };
            changes = self.take(answered).inspect_err(|_| self.watches.gone.increment(1))?;
        }
        self.watches.changes_sent.increment(changes.len() as u64);
        Ok(WatchUpdate { changes, cursor: self.fold.cursor() })
    }

    /// Waits until enough members have replied, and briefly for the others. Then activates the
    /// watch.
    async fn activate(&mut self, deadline: Instant) -> Result<(), WatchError> {
        let (mut failed, mut until) = (BTreeMap::new(), deadline);
        while self.fold.has_pending_members() {
            if self.fold.is_covered() {
                until = until.min(Instant::now() + START_WAIT);
            }
            let Ok(Some(answered)) = timeout_at(until, self.requests.next()).await else { break };
            if let (node, _, Err(error)) = &answered {
                failed.insert(*node, error.to_string());
            }
            let changes = self.take(answered).map_err(|gone| self.watches.gone_error(gone))?;
            self.early_changes.extend(changes);
        }
        if !self.fold.is_covered() {
            let kind =
                if failed.is_empty() { FailureKind::TimedOut } else { FailureKind::Unavailable };
            let slots = self.fold.uncovered();
            return Err(WatchError::Failed { kind, slots, failed: failed.into_iter().collect() });
        }
        self.fold.activate();
        for node in self.paused.take().unwrap_or_default() {
            self.ask(node, Duration::ZERO, WAIT);
        }
        Ok(())
    }

    /// Processes a reply, and asks the member again.
    fn take(
        &mut self,
        (node, asked_ms, reply): ChangesAnswer,
    ) -> Result<Vec<KeyChange>, WatchGone> {
        let (changes, pause) = match reply {
            Ok(PeerReply::Changed(page)) => {
                (self.fold.on_page(node, page, (asked_ms, self.now_ms()))?, Duration::ZERO)
            }
            _ => (Vec::new(), PAUSE),
        };
        if let Some(ring) =
            self.watches.parts.routing.ring().filter(|ring| ring.epoch() != self.fold.epoch())
        {
            self.fold.move_to(ring)?;
        }
        match &mut self.paused {
            Some(paused) if !changes.is_empty() => paused.push(node),
            _ => self.ask(node, pause, WAIT),
        }
        Ok(changes)
    }

    /// Asks a member, after a pause, for the changes after its last position. The member may wait
    /// for a change as long as `wait`.
    fn ask(&self, node: NodeNum, pause: Duration, wait: Duration) {
        let (watches, epoch, since) = (Arc::clone(&self.watches), self.fold.epoch(), self.since);
        // `wait` is at most `WAIT`, so it fits.
        let wait_ms = wait.as_millis() as u32;
        let ask =
            ChangesRequest { watched: self.watched.clone(), from: self.fold.place(node), wait_ms };
        self.requests.push(Box::pin(async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let asked_ms = since.elapsed().as_millis() as u64;
            let deadline = Instant::now() + wait + REPLY_MARGIN;
            let reply = if node == watches.parts.me {
                // This node reads its own log directly, even if it can reach no peer.
                timeout_at(deadline, watches.answer(node, epoch, ask))
                    .await
                    .unwrap_or(Err(PeerError::TimedOut))
            } else {
                let request = PeerRequest::Changes { epoch, ask };
                watches.parts.peers.call(Destination::Member(node), request, deadline).await
            };
            if let Ok(PeerReply::WrongEpoch { .. }) = reply {
                watches.consensus.fetch_from(node).await;
            }
            (node, asked_ms, reply)
        }));
    }

    fn now_ms(&self) -> u64 {
        self.since.elapsed().as_millis() as u64
    }
}

impl fmt::Debug for ActiveWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActiveWatch").field("watched", &self.watched).finish_non_exhaustive()
    }
}
