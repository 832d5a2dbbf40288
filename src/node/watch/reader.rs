//! Reads the members' change logs. A reader long-polls every member of the watched keys' groups
//! for the changes after its last position in that member's log.
//!
//! Invariants:
//! - A reader requests one page at a time from each member, and stops requesting while nobody
//!   consumes its changes. It therefore holds at most one page per member in memory.
//! - A reader fails if it falls behind the members' logs, or if too few members reply.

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
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// A member is considered unresponsive after this long without a successful reply to a poll.
const UNRESPONSIVE_MEMBER_TIMEOUT: Duration = Duration::from_secs(6);
/// Interval between checks for silent members.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Extra time allowed for a poll's reply, on top of the time that the member may wait for a change.
const REPLY_MARGIN: Duration = Duration::from_secs(5);
/// The delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Once enough members have replied, a new watch waits this long for the rest. Slower members are
/// added after the watch has started.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) struct LogReader {
    watches: Arc<Watches>,
    filter: WatchFilter,
    pub(super) machine: WatchMachine,
    requests: FuturesUnordered<BoxFuture<'static, ChangesReply>>,
    /// When the reader started. Times that are passed to the state machine are relative to this.
    started_at: Instant,
    /// How long a member may wait for a change; at most [`POLL_TIMEOUT`].
    pub(super) poll_timeout: Duration,
    /// Changes that arrived before the watch was active, at most one page per member.
    early_changes: Vec<KeyChange>,
    /// The total time spent waiting for replies, excluding time spent waiting for the client.
    polling_time: Duration,
    /// The value of `polling_time` when each member's latest page arrived.
    last_page_at: BTreeMap<NodeNum, Duration>,
    /// Members that have sent their first page of changes and are not polled again until the watch
    /// has started. `None` once it has.
    paused_members: Option<Vec<NodeNum>>,
}

struct ChangesReply {
    from: NodeNum,
    /// When the request was sent, in milliseconds since the reader started.
    sent_ms: u64,
    result: Result<PeerReply, PeerError>,
}

impl LogReader {
    /// Creates a reader, and queues an initial request to each member.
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
            filter: watched,
            machine: WatchMachine::new(ring, slots, cursor)?,
            requests: FuturesUnordered::new(),
            started_at: Instant::now(),
            poll_timeout: POLL_TIMEOUT,
            early_changes: Vec::new(),
            polling_time: Duration::ZERO,
            last_page_at: BTreeMap::new(),
            paused_members: Some(Vec::new()),
        };

        for node in reader.machine.members() {
            reader.request_changes(node, Duration::ZERO, Duration::ZERO);
        }
        Ok(reader)
    }

    /// Starts a reader; see [`Watches::start_watch`]. `wait` is how long a member may wait for a
    /// change before it replies to a poll.
    pub(super) async fn start(
        watches: &Arc<Watches>,
        watched: WatchFilter,
        wait: Duration,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<Self, WatchError> {
        let Some(ring) = watches.parts.routing.ring() else {
            let kind = FailureKind::NotReady;
            return Err(WatchError::Failed { kind, slots: SlotSet::NONE, failed: Vec::new() });
        };

        let mut reader = Self::new(watches, watched, ring, cursor).map_err(WatchError::Gone)?;
        reader.poll_timeout = wait;
        reader.activate(cursor.is_some(), deadline).await?;
        Ok(reader)
    }

    /// Returns the changes that arrived while the reader was starting. There are none unless the
    /// watch resumed from a cursor.
    pub(super) fn take_early_changes(&mut self) -> Vec<KeyChange> {
        std::mem::take(&mut self.early_changes)
    }

    /// Returns the changes in the next reply. If none arrives, it returns an empty list, possibly
    /// before the deadline. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the watch may have missed a change, or can no longer hear from enough members.
    pub(super) async fn next_changes(
        &mut self,
        deadline: Instant,
    ) -> Result<Vec<KeyChange>, WatchEnd> {
        if self.has_silent_member()
            && !self
                .machine
                .can_continue_with(|node| self.is_responsive(node))
                .map_err(WatchEnd::Gone)?
        {
            return Err(WatchEnd::Stalled);
        }

        let started_at = Instant::now();
        let wake_at = deadline.min(started_at + CHECK_INTERVAL);
        let reply = timeout_at(wake_at, self.requests.next()).await;
        // A wait longer than `CHECK_INTERVAL` means that this process was suspended. Do not count
        // the excess, or the members would appear unresponsive.
        self.polling_time += started_at.elapsed().min(CHECK_INTERVAL);

        let Ok(Some(reply)) = reply else { return Ok(Vec::new()) };
        self.on_reply(reply).map_err(WatchEnd::Gone)
    }

    pub(super) fn has_silent_member(&self) -> bool {
        !self.machine.members().all(|node| self.is_responsive(node))
    }

    fn is_responsive(&self, node: NodeNum) -> bool {
        self.polling_time
            < self.last_page_at.get(&node).copied().unwrap_or_default()
                + UNRESPONSIVE_MEMBER_TIMEOUT
    }

    /// Waits until enough members have replied, and activates the watch. A new watch also waits
    /// briefly for the other reachable members, because its cursor needs their positions.
    async fn activate(
        &mut self,
        is_resuming: bool,
        mut deadline: Instant,
    ) -> Result<(), WatchError> {
        let mut failed = BTreeMap::new();
        while self.machine.has_pending_members() {
            if self.machine.covers_all_slots() {
                if is_resuming || !self.is_awaiting_member() {
                    break;
                }
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }

            let Ok(Some(reply)) = timeout_at(deadline, self.requests.next()).await else { break };
            if let Err(error) = &reply.result {
                failed.insert(reply.from, error.to_string());
            }
            let changes = self.on_reply(reply).map_err(WatchError::Gone)?;
            self.early_changes.extend(changes);
        }

        if !self.machine.covers_all_slots() {
            if !self.is_awaiting_member() {
                let has_replied = |node| self.last_page_at.contains_key(&node);
                self.machine.can_continue_with(has_replied).map_err(WatchError::Gone)?;
            }
            let kind =
                if failed.is_empty() { FailureKind::TimedOut } else { FailureKind::Unavailable };
            let slots = self.machine.uncovered_slots();
            return Err(WatchError::Failed { kind, slots, failed: failed.into_iter().collect() });
        }

        self.machine.activate();
        for node in self.paused_members.take().unwrap_or_default() {
            self.request_changes(node, Duration::ZERO, self.poll_timeout);
        }
        Ok(())
    }

    /// Whether any reachable member has yet to send its first page.
    fn is_awaiting_member(&self) -> bool {
        let health = &self.watches.parts.health;
        self.machine
            .members()
            .any(|node| !self.last_page_at.contains_key(&node) && health.is_reachable(node))
    }

    /// Passes a reply to the state machine, and polls the member again.
    fn on_reply(&mut self, reply: ChangesReply) -> Result<Vec<KeyChange>, WatchGone> {
        let ChangesReply { from: node, sent_ms, result } = reply;
        let (changes, delay) = match result {
            Ok(PeerReply::Changed(page)) => {
                self.last_page_at.insert(node, self.polling_time);
                (self.machine.on_page(node, page, (sent_ms, self.now_ms()))?, Duration::ZERO)
            }
            _ => (Vec::new(), RETRY_DELAY),
        };

        if let Some(ring) = self.watches.parts.routing.ring()
            && ring.epoch() != self.machine.epoch()
        {
            self.machine.switch_ring(ring)?;
        }

        match &mut self.paused_members {
            Some(paused_members) if self.last_page_at.contains_key(&node) => {
                paused_members.push(node)
            }
            _ => self.request_changes(node, delay, self.poll_timeout),
        }
        Ok(changes)
    }

    /// Queues a request for a member's next changes, to be sent after `delay`. If there are no
    /// changes yet, the member holds the request for up to `wait`.
    fn request_changes(&self, node: NodeNum, delay: Duration, wait: Duration) {
        let watches = Arc::clone(&self.watches);
        let epoch = self.machine.epoch();
        let started_at = self.started_at;
        // The cast cannot overflow, because `wait` is at most `POLL_TIMEOUT`.
        let wait_ms = wait.as_millis() as u32;
        let request = ChangesRequest {
            watched: self.filter.clone(),
            from: self.machine.log_position(node),
            wait_ms,
        };

        self.requests.push(Box::pin(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }

            let sent_ms = started_at.elapsed().as_millis() as u64;
            let deadline = Instant::now() + wait + REPLY_MARGIN;
            let reply = if node == watches.parts.me {
                // This node reads its own log directly, even if it can reach no peer.
                timeout_at(deadline, watches.serve_changes(node, epoch, request))
                    .await
                    .unwrap_or(Err(PeerError::TimedOut))
            } else {
                let request = PeerRequest::Changes { epoch, ask: request };
                watches.parts.peers.call(Destination::Member(node), request, deadline).await
            };

            if let Ok(PeerReply::WrongEpoch { .. }) = reply {
                watches.consensus.fetch_from(node).await;
            }
            ChangesReply { from: node, sent_ms, result: reply }
        }));
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}
