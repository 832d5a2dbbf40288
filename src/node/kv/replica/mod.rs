//! The replica: checks the requests of coordinators and passes each message to the store as one
//! batch.
//!
//! Invariants:
//! - Only valid requests reach the store. The replica rejects timestamps too far ahead, values too
//!   large, records with a wrong checksum, and keys that it does not serve.
//! - `VALUE_BYTES_MAX` limits clients, in `http`, and not replicas. Larger values from before the
//!   setting was lowered are still repaired.
//! - While the node is being rebuilt (`topology::transfer`), every request is rejected, as the node
//!   may have lost the key.
//! - A message stays one batch in its order, so that its writes become one transaction.
//!
//! A request with an older epoch gets the current topology as its reply. A request with the next
//! epoch is served if this node serves the key by its own ring, too. Every other request with a
//! newer epoch waits until that topology is fetched (`epoch_wait`). A node that missed two epochs
//! may have to transfer the slot from the start. It would then drop writes that it had
//! acknowledged.
//!
//! Caveat: the checksums of this node's own requests are not checked, as they were just computed.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_ports::metrics::{self, Counter};
use a3_ports::{
    Deliveries, Delivery, Refusal, ReplicaReply, ReplicaRequest, Submission, Submissions,
};
use a3_protocol::replica::too_far_ahead;
use a3_protocol::topology::ring::Ring;
use a3_types::limits::VALUE_BYTES_CEILING;
use a3_types::{Content, Hlc, Key, NodeNum, Record, Token};
use parking_lot::RwLock;

use crate::kv::epoch_wait::EpochWait;
use crate::parts::NodeParts;
use crate::topology::consensus::TopologyConsensus;
use crate::trace::{self, debug_log};

metrics::table! {
    CLOCK_REFUSED: Counter = "a3_clock_stamps_refused_total",
        "Records rejected because their timestamp was too far in the future.";
}

/// This node as a replica: it serves reads and writes of its slots.
pub struct Replica {
    parts: NodeParts,
    timestamps_rejected: Counter,
    epoch_wait: EpochWait,
    /// Read-locked while a message is checked and queued. A write lock thus waits until all earlier
    /// messages are queued.
    under_way: RwLock<()>,
}

impl Replica {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            timestamps_rejected: metrics::counter(CLOCK_REFUSED, &[]),
            epoch_wait: EpochWait::default(),
            under_way: RwLock::new(()),
        })
    }

    /// Waits until every message that was accepted under an older topology is queued at the store.
    pub fn drain_older_epochs(&self) {
        drop(self.under_way.write());
    }

    /// Returns a guard that blocks [`Self::drain_older_epochs`]. Requests that were checked against
    /// the current topology must be queued before the guard is dropped.
    pub(crate) fn hold_epoch(&self) -> impl Drop + '_ {
        self.under_way.read()
    }

    /// Checks a message of requests and queues the valid ones, without waiting for the store. A
    /// rejected request gets its reply at once, the others when the store has them on disk.
    pub fn deliver(&self, from: NodeNum, batch: Deliveries) {
        self.take(from, batch, false);
    }

    /// Fetches newer topologies for the requests that wait for them, and then checks these requests
    /// again. Runs for the node's life.
    pub(crate) async fn keep_redelivering(self: Arc<Self>, consensus: Arc<TopologyConsensus>) {
        loop {
            let waiting = self.epoch_wait.next().await;
            let Some((newest, _)) = waiting.iter().max_by_key(|(_, delivery)| delivery.call.epoch)
            else {
                continue;
            };
            // Requests that arrive during the fetch wait for the next one, as they may need an even
            // newer topology.
            consensus.fetch_from(*newest).await;
            let mut waiting = waiting.into_iter().peekable();
            while let Some((from, first)) = waiting.next() {
                let same = |(next, _): &(NodeNum, Delivery)| *next == from;
                let rest = std::iter::from_fn(|| Some(waiting.next_if(same)?.1));
                self.take(from, std::iter::once(first).chain(rest).collect(), true);
            }
        }
    }

    /// `late`: the requests have already waited for a newer topology.
    fn take(&self, from: NodeNum, batch: Deliveries, late: bool) {
        let _under_way = self.under_way.read();
        let Some(ring) = self.parts.routing.ring().filter(|_| !self.parts.routing.is_rebuilding())
        else {
            return refuse_all(batch, Refusal::NotReady);
        };
        let is_member = ring.topology().member(from).is_some();
        let now = self.parts.clock.read();
        let check = RequestCheck { replica: self, ring: &ring, from, latest_ms: now.latest.ms() };
        let mut passed = Submissions::with_capacity(batch.len());
        let mut newest = Hlc::ZERO;
        let log = trace::wanted();
        for delivery in batch {
            let call = delivery.call;
            if call.epoch < ring.epoch() {
                let topology = Arc::clone(ring.topology());
                delivery.reply_to.send(Ok(ReplicaReply::WrongEpoch { topology }));
                continue;
            }
            let far_behind = call.epoch.0 > ring.epoch().0 + 1;
            let checked = if is_member && !far_behind {
                check.check(&call.request)
            } else {
                Err(Refusal::NotMember)
            };
            match checked {
                Ok((token, timestamp)) => {
                    newest = newest.max(timestamp);
                    let reply_to = match log {
                        true => debug_log::log_reply(self.parts.me, from, &call, delivery.reply_to),
                        false => delivery.reply_to,
                    };
                    passed.push(Submission {
                        token,
                        request: call.request,
                        reply_to,
                        kind: call.kind,
                    });
                }
                Err(refusal @ Refusal::NotMember) if call.epoch > ring.epoch() && !late => {
                    self.epoch_wait.enqueue(
                        from,
                        Delivery { call, reply_to: delivery.reply_to },
                        refusal,
                    );
                }
                Err(refusal) => delivery.reply_to.send(Ok(ReplicaReply::Refused(refusal))),
            }
        }
        if passed.is_empty() {
            return;
        }
        self.parts
            .served
            .add(passed.iter().filter(|submission| !submission.kind.is_background()).count() as u64);
        self.parts.clock.observe(newest);
        self.parts.store.set_time(now.middle.earlier);
        self.parts.store.submit(passed);
    }
}

fn refuse_all(batch: Deliveries, refusal: Refusal) {
    for delivery in batch {
        delivery.reply_to.send(Ok(ReplicaReply::Refused(refusal)));
    }
}

/// The node, sender and ring against which the requests of one message are checked.
struct RequestCheck<'a> {
    replica: &'a Replica,
    ring: &'a Ring,
    from: NodeNum,
    /// This node's hybrid clock. It still accepts timestamps from a time when the wall clock was
    /// ahead.
    latest_ms: u64,
}

impl RequestCheck<'_> {
    /// Returns the key's token and the newest timestamp in the request, or why the request is
    /// rejected.
    fn check(&self, request: &ReplicaRequest) -> Result<(Token, Hlc), Refusal> {
        let me = self.replica.parts.me;
        let token = self.ring.token(request.key());
        let placement = self.ring.placement(token.slot());
        let home = placement.is_home(me);
        let serves = match request {
            ReplicaRequest::Read { hints: true, .. } => home || placement.fallbacks.contains(&me),
            // A member that joins or leaves takes no hints, because they must not remain on a node
            // that is no member after the change.
            ReplicaRequest::Hint { .. } if self.ring.topology().transient_member() == Some(me) => {
                false
            }
            ReplicaRequest::Hint { target, .. } => {
                *target != me
                    && placement.is_home(*target)
                    && (home || placement.fallbacks.contains(&me))
            }
            ReplicaRequest::Read { hints: false, .. }
            | ReplicaRequest::Write { .. }
            | ReplicaRequest::Prepare { .. }
            | ReplicaRequest::Accept { .. }
            | ReplicaRequest::Remember { .. } => home,
        };
        if !serves {
            return Err(Refusal::NotMember);
        }
        if self.replica.parts.missed_slots(self.ring.topology()).contains(token.slot()) {
            return Err(Refusal::NotReady);
        }
        if request.is_write() && self.replica.parts.health.is_frozen() {
            // The coordinator then goes on without this node, instead of waiting for it.
            return Err(Refusal::NotWriting);
        }
        let timestamp = match request {
            ReplicaRequest::Read { .. } | ReplicaRequest::Remember { .. } => Hlc::ZERO,
            ReplicaRequest::Write { key, record } | ReplicaRequest::Hint { key, record, .. } => {
                self.check_record(key, record)?
            }
            ReplicaRequest::Prepare { ballot, .. } => self.check_timestamp(ballot.hlc)?,
            ReplicaRequest::Accept { key, accepted, next } => {
                let record = accepted
                    .record
                    .as_ref()
                    .map(|record| self.check_record(key, record))
                    .transpose()?;
                self.check_timestamp(accepted.ballot.max(*next).hlc)?
                    .max(record.unwrap_or_default())
            }
        };
        Ok((token, timestamp))
    }

    /// Rejects a timestamp far ahead. No other node could write a newer version of the key.
    fn check_timestamp(&self, timestamp: Hlc) -> Result<Hlc, Refusal> {
        match too_far_ahead(timestamp, self.latest_ms, self.replica.parts.clock.skew_max_ms()) {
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
        if self.from != self.replica.parts.me && !record.is_intact(key) {
            return Err(Refusal::Corrupt);
        }
        Ok(timestamp)
    }
}
