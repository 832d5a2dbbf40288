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
use a3_types::{Hlc, IdempotencyId, Key, NodeNum, Place};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Node;
use crate::kv::conditional::Visit;
#[cfg(doc)]
use crate::kv::request::FailureKind;

/// How often a waiter checks that its line is still at the key's proposer.
const PROPOSER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long after the end of a wait the proposer may reply, in addition to its distance.
const REPLY_MARGIN: Duration = Duration::from_millis(100);
/// The pause after a proposer has failed to let a waiter wait.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often the first waiter looks at the time, because the median clock can jump.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
        // The proposer keeps the place only if it ends the call itself.
        let deadline = until + REPLY_MARGIN + 2 * self.parts.health.round_trip(proposer).distance();

        tokio::select! {
            biased;
            reply = self.parts.peers.call(Destination::Member(proposer), request, deadline) => {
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
        let _ = timeout(wait, self.stand_in_line(&visit, key)).await;

        // Either the create follows, or the client may return with its ticket. The waiters of a hung
        // node do neither, and each would hold up the line until its place lapses.
        if self.parts.health.is_reachable(place.node) {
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
                Standing::Blocked { .. } => tokio::select! {
                    biased;
                    () = self.wait_while_blocked(visit, key) => {}
                    () = visit.follow_quorum(&self.coordinator) => {}
                },
            }
        }
    }

    /// Follows the key for the first waiter. A delete that this node decides wakes it directly.
    async fn wait_while_blocked(&self, visit: &Visit<'_>, key: &Key) {
        let local_changes = self.watches.follow_local_changes(key);
        visit.read_local_copy().await;

        while let Standing::Blocked { expires_at_ms } = visit.standing() {
            let median_ms = self.parts.clock.median_time().earlier.ms();
            let lifetime_ms = expires_at_ms.map_or(u64::MAX, |at| at.saturating_sub(median_ms));
            let pause = Duration::from_millis(lifetime_ms).min(EXPIRY_CHECK_INTERVAL);

            tokio::select! {
                biased;
                () = visit.wait_for_movement() => {}
                _ = local_changes.wait_for_change(Instant::now() + pause) => {
                    visit.read_local_copy().await;
                }
            }
        }
    }
}
