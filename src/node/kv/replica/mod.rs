//! The replica: validates requests from coordinators and passes each message to the store as one
//! batch.
//!
//! Invariants:
//! - Only valid requests reach the store. The replica rejects timestamps that are too far ahead,
//!   oversized values, bad checksums, and keys that it does not serve.
//! - `VALUE_BYTES_MAX` is enforced in `http` rather than here, so values that were written before
//!   the setting was lowered can still be repaired.
//! - While the node is being rebuilt (`topology::transfer`), it rejects every request, because it
//!   may have lost the key.
//! - A message's requests stay together and in order, so that its writes share one transaction.
//!
//! A request from an older epoch is answered with the current topology. A request from the next
//! epoch is served if this node is also responsible for the key in its current ring. Any other
//! request from a newer epoch waits until that topology has been fetched (`epoch_wait`). This
//! matters because a node that has missed two epochs may have to fetch the slot from scratch, which
//! would discard writes that the node had acknowledged.
//!
//! Caveat: checksums in this node's own requests are not verified, because it just computed them.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_ports::metrics::{self, Counter};
use a3_ports::{
    Deliveries, Delivery, Refusal, ReplicaReply, ReplicaRequest, Submission, Submissions,
};
use a3_protocol::replica::excessive_skew_ms;
use a3_protocol::topology::ring::Ring;
use a3_types::limits::VALUE_BYTES_CEILING;
use a3_types::{Content, Hlc, Key, NodeNum, Record, Token};
use parking_lot::RwLock;

use crate::kv::epoch_wait::EpochWaitQueue;
use crate::parts::NodeParts;
use crate::topology::consensus::TopologyConsensus;
use crate::trace::{self, debug_log};

metrics::table! {
    TIMESTAMPS_REJECTED: Counter = "a3_clock_stamps_refused_total",
        "Records rejected because their timestamp was too far in the future.";
}

/// Serves reads and writes for the slots that this node replicates.
pub(crate) struct Replica {
    parts: NodeParts,
    timestamps_rejected: Counter,
    epoch_wait: EpochWaitQueue,
    /// Held for reading while a message is validated and queued. Taking the write lock therefore
    /// waits until all earlier messages have been queued.
    epoch_barrier: RwLock<()>,
}

impl Replica {
    pub(crate) fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            timestamps_rejected: metrics::counter(TIMESTAMPS_REJECTED, &[]),
            epoch_wait: EpochWaitQueue::default(),
            epoch_barrier: RwLock::new(()),
        })
    }

    /// Waits until every message that was accepted under an older topology is queued at the store.
    pub(crate) fn drain_older_epochs(&self) {
        drop(self.epoch_barrier.write());
    }

    /// Returns a guard that blocks [`Self::drain_older_epochs`]. Requests that were checked against
    /// the current topology must be queued before the guard is dropped.
    pub(crate) fn hold_epoch(&self) -> impl Drop + '_ {
        self.epoch_barrier.read()
    }

    /// Validates a message's requests and queues the valid ones, without waiting for the store.
    /// Rejections are sent immediately. The store replies to the rest once they are on disk.
    pub(crate) fn deliver(&self, from: NodeNum, batch: Deliveries) {
        self.validate_and_submit(from, batch, false);
    }

    /// Fetches the topology that waiting requests need, and then delivers them again. Runs until
    /// the node stops.
    pub(crate) async fn run_redelivery(self: Arc<Self>, consensus: Arc<TopologyConsensus>) {
        loop {
            let waiting = self.epoch_wait.next_requests().await;
            let Some((newest, _)) = waiting.iter().max_by_key(|(_, delivery)| delivery.call.epoch)
            else {
                continue;
            };

            // Requests that arrive during this fetch wait for another fetch, because they may need
            // an even newer topology.
            consensus.fetch_from(*newest).await;

            // Consecutive requests from the same sender are delivered as one batch.
            let mut waiting = waiting.into_iter().peekable();
            while let Some((from, first)) = waiting.next() {
                let mut batch = Deliveries::from_iter([first]);
                while let Some((_, delivery)) = waiting.next_if(|(sender, _)| *sender == from) {
                    batch.push(delivery);
                }
                self.validate_and_submit(from, batch, true);
            }
        }
    }

    /// `is_redelivery` is true if the requests have already waited for a newer topology.
    fn validate_and_submit(&self, from: NodeNum, batch: Deliveries, is_redelivery: bool) {
        let _epoch_guard = self.epoch_barrier.read();
        let ring = match self.parts.routing.ring() {
            Some(ring) if !self.parts.routing.is_rebuilding() => ring,
            _ => return refuse_all(batch, Refusal::NotReady),
        };

        let is_member = ring.topology().member(from).is_some();
        let now = self.parts.clock.read();
        let latest_ms = now.latest.ms();
        let validator = RequestValidator { replica: self, ring: &ring, sender: from, latest_ms };
        let should_log = trace::is_logging_enabled();

        let mut submissions = Submissions::with_capacity(batch.len());
        let mut newest = Hlc::ZERO;

        for Delivery { call, mut reply_to } in batch {
            // A coordinator with an outdated topology may be talking to the wrong replicas.
            if call.epoch < ring.epoch() {
                let topology = Arc::clone(ring.topology());
                reply_to.send(Ok(ReplicaReply::WrongEpoch { topology }));
                continue;
            }

            let is_far_behind = call.epoch.0 > ring.epoch().0 + 1;
            let validation = if is_member && !is_far_behind {
                validator.check(&call.request)
            } else {
                Err(Refusal::NotMember)
            };

            match validation {
                Ok((token, timestamp)) => {
                    newest = newest.max(timestamp);
                    if should_log {
                        reply_to = debug_log::log_reply(self.parts.me, from, &call, reply_to);
                    }
                    submissions.push(Submission {
                        token,
                        request: call.request,
                        reply_to,
                        kind: call.kind,
                    });
                }
                Err(refusal @ Refusal::NotMember)
                    if call.epoch > ring.epoch() && !is_redelivery =>
                {
                    self.epoch_wait.enqueue(from, Delivery { call, reply_to }, refusal);
                }
                Err(refusal) => reply_to.send(Ok(ReplicaReply::Refused(refusal))),
            }
        }

        if submissions.is_empty() {
            return;
        }

        let foreground = submissions.iter().filter(|submission| !submission.kind.is_background());
        self.parts.served.add(foreground.count() as u64);
        self.parts.clock.observe(newest);
        self.parts.store.set_time(now.middle.earlier);
        self.parts.store.submit(submissions);
    }
}

fn refuse_all(batch: Deliveries, refusal: Refusal) {
    for delivery in batch {
        delivery.reply_to.send(Ok(ReplicaReply::Refused(refusal)));
    }
}

/// The node, sender and ring against which the requests of one message are checked.
struct RequestValidator<'a> {
    replica: &'a Replica,
    ring: &'a Ring,
    sender: NodeNum,
    /// The current time on this node's hybrid clock. Incoming timestamps are checked against this
    /// instead of the wall clock, so that existing records remain valid if the wall clock is set
    /// back.
    latest_ms: u64,
}

impl RequestValidator<'_> {
    /// Returns the key's token and the newest timestamp in the request, or why the request is
    /// rejected.
    fn check(&self, request: &ReplicaRequest) -> Result<(Token, Hlc), Refusal> {
        let is_disk_frozen = self.replica.parts.health.is_own_disk_frozen();
        if is_disk_frozen && request.is_probe() {
            // Tell the peer to stop waiting for the writes that hang. Gossip would take seconds.
            return Err(Refusal::WritesStopped);
        }

        let token = self.ring.token(request.key());
        if !self.is_responsible_for(request, token) {
            return Err(Refusal::NotMember);
        }
        if self.replica.parts.slots_with_missed_purge(self.ring.topology()).contains(token.slot()) {
            return Err(Refusal::NotReady);
        }
        if is_disk_frozen && request.is_write() {
            // Fail fast, so that the coordinator does not wait for this node.
            return Err(Refusal::WritesStopped);
        }

        let timestamp = match request {
            ReplicaRequest::Read { .. } | ReplicaRequest::Remember { .. } => Hlc::ZERO,
            ReplicaRequest::Write { key, record } | ReplicaRequest::Hint { key, record, .. } => {
                self.check_record(key, record)?
            }
            ReplicaRequest::Prepare { ballot, .. } => self.check_timestamp(ballot.hlc)?,
            ReplicaRequest::Accept { key, accepted, next } => {
                let record_timestamp = match &accepted.record {
                    Some(record) => self.check_record(key, record)?,
                    None => Hlc::ZERO,
                };
                let ballot_timestamp = self.check_timestamp(accepted.ballot.max(*next).hlc)?;
                ballot_timestamp.max(record_timestamp)
            }
        };
        Ok((token, timestamp))
    }

    /// Whether the ring makes this node responsible for the request.
    fn is_responsible_for(&self, request: &ReplicaRequest, token: Token) -> bool {
        let me = self.replica.parts.me;
        let placement = self.ring.placement(token.slot());
        let topology = self.ring.topology();
        let is_member = topology.member(me).is_some();

        match request {
            ReplicaRequest::Read { hints: true, .. } => is_member,
            ReplicaRequest::Hint { target, .. } => {
                // A joining or leaving node may not be a member after the change, which would leave
                // its hints stranded. It takes only those that its group needs for a quorum.
                let is_counted = placement.groups().any(|group| group.fallback == Some(me));
                let stays = is_member && topology.joining_or_leaving_member() != Some(me);
                (stays || is_counted) && *target != me && placement.is_home(*target)
            }
            ReplicaRequest::Read { hints: false, .. }
            | ReplicaRequest::Write { .. }
            | ReplicaRequest::Prepare { .. }
            | ReplicaRequest::Accept { .. }
            | ReplicaRequest::Remember { .. } => placement.is_home(me),
        }
    }

    /// Rejects a timestamp that is far in the future, because no later write could supersede it.
    fn check_timestamp(&self, timestamp: Hlc) -> Result<Hlc, Refusal> {
        match excessive_skew_ms(timestamp, self.latest_ms, self.replica.parts.clock.skew_max_ms()) {
            None => Ok(timestamp),
            Some(ahead_ms) => {
                self.replica.timestamps_rejected.increment(1);
                Err(Refusal::ClockSkew { ahead_ms })
            }
        }
    }

    fn check_record(&self, key: &Key, record: &Record) -> Result<Hlc, Refusal> {
        if let Content::Value { bytes, .. } = &record.content
            && bytes.len() > VALUE_BYTES_CEILING
        {
            return Err(Refusal::TooLarge { bytes: bytes.len() as u64 });
        }

        let timestamp = self.check_timestamp(record.version.hlc.max(record.written))?;
        if self.sender != self.replica.parts.me && !record.is_intact(key) {
            return Err(Refusal::Corrupt);
        }
        Ok(timestamp)
    }
}
