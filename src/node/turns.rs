//! Lets a create wait for its turn, in the line at its key's proposer.
//!
//! A create with a [`Place`] is sent to the proposer like any other, so a lock that nobody else
//! wants costs no extra message. If the key has a value or the line has an older ticket, the proposer
//! answers [`FailureKind::NoTurn`]. The client's node then waits there, and sends the create again.
//!
//! The proposer only grants turns. The write comes from the node that holds the client's
//! connection, so a client that has left does not take the lock.

use std::time::Duration;

use a3_ports::{Destination, PeerReply, PeerRequest};
use a3_protocol::register::line::Standing;
use a3_types::{Hlc, IdempotencyId, Key, Level, NodeNum, Place};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Node;
use crate::kv::conditional::Visit;
#[cfg(doc)]
use crate::kv::request::FailureKind;
use crate::kv::request::{Get, ReadPurpose};

/// How often a waiter checks that its line is still at the key's proposer.
const PROPOSER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a proposer has failed to let a waiter wait.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a quorum is asked about a value, in case the proposer's copy has missed its deletion.
const QUORUM_READ_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Returns the place of a create. Without a `ticket`, it is at the end of the line.
    pub fn place_in_line(&self, ticket: Option<Hlc>, idempotency: Option<IdempotencyId>) -> Place {
        Place {
            ticket: ticket.unwrap_or_else(|| self.parts.clock.now()),
            request: idempotency.map_or_else(|| self.parts.entropy.u64(), |id| id.key as u64),
            node: self.parts.me,
        }
    }

    /// Waits in the line at `proposer`, and returns true when the create should be sent again.
    /// Returns false at `until`, or if this node is stopping.
    pub async fn wait_for_turn(
        &self,
        key: &Key,
        place: Place,
        proposer: NodeNum,
        until: Instant,
    ) -> bool {
        let wait = until.saturating_duration_since(Instant::now());
        let wait_ms = u32::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u32::MAX);
        let request = PeerRequest::Turn { key: key.clone(), place, wait_ms };

        tokio::select! {
            biased;
            reply = self.parts.peers.call(Destination::Member(proposer), request, until) => {
                if reply.is_err() {
                    sleep_until(until.min(Instant::now() + RETRY_DELAY)).await;
                }
            }
            () = self.wait_until_line_moves(key) => {}
        }
        Instant::now() < until && !self.is_stopping()
    }

    /// Returns when the key has another proposer, or this node is stopping.
    async fn wait_until_line_moves(&self, key: &Key) {
        let proposer = || {
            let ring = self.parts.routing.ring()?;
            let replicas = ring.placement(ring.token(key).slot()).home_replicas();
            self.conditional.proposers(&replicas).first().copied()
        };

        let first_proposer = proposer();
        while proposer() == first_proposer && !self.is_stopping() {
            sleep(PROPOSER_CHECK_INTERVAL).await;
        }
    }

    /// Lets a request wait in this node's line, until it has the turn or `wait_ms` have passed.
    pub(crate) async fn serve_turn(&self, key: &Key, place: Place, wait_ms: u32) -> PeerReply {
        let visit = self.conditional.lines.enter(key, place);
        let wait = Duration::from_millis(wait_ms.into());
        let has_turn = timeout(wait, self.stand_in_line(&visit, key)).await.is_ok();

        // Each waiter of a hung node would otherwise hold up the line until its turn lapses.
        if has_turn && self.parts.health.is_reachable(place.node) {
            visit.keep_place();
        }
        PeerReply::Waited
    }

    async fn stand_in_line(&self, visit: &Visit<'_>, key: &Key) {
        loop {
            match visit.standing() {
                Standing::Turn => return,
                Standing::Behind { lapses_at_ms: None } => visit.wait_for_movement().await,
                Standing::Behind { lapses_at_ms: Some(ms) } => tokio::select! {
                    biased;
                    () = visit.wait_for_movement() => {}
                    () = sleep_until(visit.instant_of(ms)) => {}
                },
                Standing::Blocked { .. } => self.wait_while_blocked(visit, key).await,
            }
        }
    }

    /// Follows the key for the first waiter. A delete that this node decides wakes it directly.
    async fn wait_while_blocked(&self, visit: &Visit<'_>, key: &Key) {
        let local_changes = self.watches.follow_local_changes(key);
        let mut next_read = Instant::now() + QUORUM_READ_INTERVAL;
        visit.read_local_copy().await;

        while let Standing::Blocked { expires_at_ms } = visit.standing() {
            let median_ms = self.parts.clock.median_time().earlier.ms();
            let lifetime = expires_at_ms.map_or(QUORUM_READ_INTERVAL, |at| {
                Duration::from_millis(at.saturating_sub(median_ms)).min(QUORUM_READ_INTERVAL)
            });

            tokio::select! {
                biased;
                () = visit.wait_for_movement() => {}
                () = self.read_quorum_at(next_read, visit, key) => {
                    next_read = Instant::now() + QUORUM_READ_INTERVAL;
                }
                () = sleep(lifetime), if lifetime < QUORUM_READ_INTERVAL => {}
                _ = local_changes.wait_for_change(next_read + QUORUM_READ_INTERVAL) => {
                    visit.read_local_copy().await;
                }
            }
        }
    }

    async fn read_quorum_at(&self, time: Instant, visit: &Visit<'_>, key: &Key) {
        sleep_until(time).await;
        let deadline = (Instant::now() + QUORUM_READ_INTERVAL).into();
        let get =
            Get { key: key.clone(), level: Level::Quorum, deadline, purpose: ReadPurpose::Range };
        if let Ok(found) = self.coordinator.read(get).await {
            visit.on_quorum_read(found.record.as_ref());
        }
    }
}
