//! A reader of the members' logs. It repeatedly asks each member with watched keys for the changes
//! after a position in its log. A member without such changes waits for one before it replies.
//!
//! Invariants:
//! - A reader pulls changes. It requests one page at a time from each member, and none while its
//!   changes are not taken. So it keeps at most a page of each member in memory.
//! - A reader ends if it falls behind the members' logs, or if too few members reply.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Destination, PeerError, PeerReply, PeerRequest};
use a3_protocol::topology::ring::Ring;
use a3_protocol::watch::WatchMachine;
use a3_types::{ChangesRequest, KeyChange, NodeNum, Slot, SlotSet, WatchFilter};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Cursor, WatchEnd, WatchError, WatchGone, Watches};
use crate::kv::request::FailureKind;

/// How long a member waits for a change before it replies that there is none.
pub(super) const WAIT: Duration = Duration::from_secs(2);
/// A member is silent if the reader has waited this long without a page from it.
const SILENT_AFTER: Duration = Duration::from_secs(6);
/// Interval between checks for silent members.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How much longer its reply may take.
const REPLY_MARGIN: Duration = Duration::from_secs(5);
/// Pause before a member that could not be asked is asked again.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a watch that could start waits for further members. It then starts with the members
/// that have replied, and the others count later.
const START_WAIT: Duration = Duration::from_millis(250);

pub(super) struct LogReader {
    watches: Arc<Watches>,
    watched: WatchFilter,
    pub(super) machine: WatchMachine,
    requests: FuturesUnordered<BoxFuture<'static, ChangesAnswer>>,
    /// The start of the watch. Its times are relative to this moment.
    since: Instant,
    /// How long a member may wait for a change; at most [`WAIT`].
    pub(super) wait: Duration,
    /// Changes that arrived before the watch was active: at most one page of each member.
    early_changes: Vec<KeyChange>,
    /// How long the reader has waited for replies. The time for its client does not count.
    listened: Duration,
    /// That time at the last page of each member.
    heard: BTreeMap<NodeNum, Duration>,
    /// Members that sent a page before the watch was active. They are asked again once it is.
    /// `None` from then on.
    paused: Option<Vec<NodeNum>>,
}

/// The member, when it was asked (in milliseconds since the start of the watch), and its reply.
type ChangesAnswer = (NodeNum, u64, Result<PeerReply, PeerError>);

impl LogReader {
    /// Creates a reader, which has asked no member yet.
    fn new(
        watches: &Arc<Watches>,
        watched: WatchFilter,
        ring: Arc<Ring>,
        cursor: Option<&Cursor>,
    ) -> Result<Self, WatchGone> {
        let slots = match &watched {
            WatchFilter::One(key) => [ring.token(key).slot()].into_iter().collect(),
            WatchFilter::Prefix(_) => Slot::all().collect(),
        };
        let reader = Self {
            watches: Arc::clone(watches),
            watched,
            machine: WatchMachine::new(ring, slots, cursor)?,
            requests: FuturesUnordered::new(),
            since: Instant::now(),
            wait: WAIT,
            early_changes: Vec::new(),
            listened: Duration::ZERO,
            heard: BTreeMap::new(),
            paused: Some(Vec::new()),
        };
        reader.machine.members().for_each(|node| reader.ask(node, Duration::ZERO, Duration::ZERO));
        Ok(reader)
    }

    /// Starts a reader; see [`Watches::begin`]. Members may wait this long for a change.
    pub(super) async fn begin(
        watches: &Arc<Watches>,
        (watched, wait): (WatchFilter, Duration),
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<Self, WatchError> {
        let (kind, slots) = (FailureKind::NotReady, SlotSet::NONE);
        let ring = watches.parts.routing.ring();
        let ring = ring.ok_or(WatchError::Failed { kind, slots, failed: Vec::new() })?;
        let reader = Self::new(watches, watched, ring, cursor);
        let mut reader = Self { wait, ..reader.map_err(WatchError::Gone)? };
        reader.activate(cursor.is_some(), deadline).await?;
        Ok(reader)
    }

    /// Returns the changes that arrived while the reader began. Only one with a cursor has any.
    pub(super) fn take_early_changes(&mut self) -> Vec<KeyChange> {
        std::mem::take(&mut self.early_changes)
    }

    /// Returns the changes of the next reply. Without a reply, it returns none at `until` or
    /// earlier. The future may be dropped at any time, without losing a change.
    ///
    /// # Errors
    /// The watch may have missed a change, or would not learn of one.
    pub(super) async fn next(&mut self, until: Instant) -> Result<Vec<KeyChange>, WatchEnd> {
        if self.has_silent_member()
            && !self.machine.can_continue_with(|node| self.hears(node)).map_err(WatchEnd::Gone)?
        {
            return Err(WatchEnd::Stalled);
        }
        let began = Instant::now();
        let answered = timeout_at(until.min(began + CHECK_INTERVAL), self.requests.next()).await;
        // Any longer time is a pause of this process.
        self.listened += began.elapsed().min(CHECK_INTERVAL);
        let Ok(Some(answered)) = answered else { return Ok(Vec::new()) };
        self.take(answered).map_err(WatchEnd::Gone)
    }

    pub(super) fn has_silent_member(&self) -> bool {
        !self.machine.members().all(|node| self.hears(node))
    }

    fn hears(&self, node: NodeNum) -> bool {
        self.listened < self.heard.get(&node).copied().unwrap_or_default() + SILENT_AFTER
    }

    /// Waits until enough members have replied, and activates the watch. A new watch briefly waits
    /// for the other reachable members, too, as its cursor needs their positions.
    async fn activate(&mut self, resumes: bool, deadline: Instant) -> Result<(), WatchError> {
        let (mut failed, mut until) = (BTreeMap::new(), deadline);
        while self.machine.has_pending_members() {
            if self.machine.is_covered() {
                if resumes || !self.expects_member() {
                    break;
                }
                until = until.min(Instant::now() + START_WAIT);
            }
            let Ok(Some(answered)) = timeout_at(until, self.requests.next()).await else { break };
            if let (node, _, Err(error)) = &answered {
                failed.insert(*node, error.to_string());
            }
            let changes = self.take(answered).map_err(WatchError::Gone)?;
            self.early_changes.extend(changes);
        }
        if !self.machine.is_covered() {
            if !self.expects_member() {
                let has_replied = |node| self.heard.contains_key(&node);
                self.machine.can_continue_with(has_replied).map_err(WatchError::Gone)?;
            }
            let kind =
                if failed.is_empty() { FailureKind::TimedOut } else { FailureKind::Unavailable };
            let slots = self.machine.uncovered();
            return Err(WatchError::Failed { kind, slots, failed: failed.into_iter().collect() });
        }
        self.machine.activate();
        for node in self.paused.take().unwrap_or_default() {
            self.ask(node, Duration::ZERO, self.wait);
        }
        Ok(())
    }

    /// Whether a reachable member has sent no page yet.
    fn expects_member(&self) -> bool {
        let health = &self.watches.parts.health;
        self.machine
            .members()
            .any(|node| !self.heard.contains_key(&node) && health.is_reachable(node))
    }

    /// Processes a reply, and asks the member again.
    fn take(
        &mut self,
        (node, asked_ms, reply): ChangesAnswer,
    ) -> Result<Vec<KeyChange>, WatchGone> {
        let (changes, pause) = match reply {
            Ok(PeerReply::Changed(page)) => {
                self.heard.insert(node, self.listened);
                (self.machine.on_page(node, page, (asked_ms, self.now_ms()))?, Duration::ZERO)
            }
            _ => (Vec::new(), PAUSE),
        };
        if let Some(ring) =
            self.watches.parts.routing.ring().filter(|ring| ring.epoch() != self.machine.epoch())
        {
            self.machine.move_to(ring)?;
        }
        match &mut self.paused {
            Some(paused) if self.heard.contains_key(&node) => paused.push(node),
            _ => self.ask(node, pause, self.wait),
        }
        Ok(changes)
    }

    /// Asks a member, after a pause, for the changes after its last position. The member may wait
    /// for a change as long as `wait`.
    fn ask(&self, node: NodeNum, pause: Duration, wait: Duration) {
        let (watches, epoch, since) = (Arc::clone(&self.watches), self.machine.epoch(), self.since);
        // `wait` is at most `WAIT`, so it fits.
        let wait_ms = wait.as_millis() as u32;
        let ask = ChangesRequest {
            watched: self.watched.clone(),
            from: self.machine.place(node),
            wait_ms,
        };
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

    pub(super) fn now_ms(&self) -> u64 {
        self.since.elapsed().as_millis() as u64
    }
}
