//! The driver of a quorum read, and read repair.
//!
//! [`ReadMachine`] decides whom to ask and which record is the newest. This file sends its
//! requests, waits for the replies, and repairs the replicas that turn out to be stale.
//!
//! Suppose that a write of version 7 has reached only n1. One read asks n1 and n2 and finds version
//! 7, but the next might ask n2 and n3 and go back to version 6. To prevent that, the first read
//! writes version 7 to a majority *before* it returns.
//!
//! A read returns an expired value as its expiry tombstone. That tombstone is first written to a
//! majority, like every other repaired record. At `linearizable` it must go through the key's
//! register instead (`conditional`), because a conditional write that builds on the value may be in
//! progress.

use std::sync::Arc;

use a3_ports::{CallKind, Refusal, ReplicaReply, ReplicaRequest};
use a3_protocol::quorum::{QuorumState, ReadMachine, ReadToSend, WriteMachine};
use a3_protocol::topology::ring::Ring;
use a3_types::{Epoch, Key, Level, Topology};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::in_flight::{RequestEvent, RequestTag, RequestsInFlight};
use super::metrics::ClientOperation;
use super::{Coordinator, steps};
use crate::kv::request::{Failure, FailureKind, Get, ReadPurpose, ReadResult};
use crate::shared::deadline::Deadline;
use crate::shared::reply_inbox::ReplyInbox;

struct ActiveRead {
    machine: ReadMachine,
    key: Key,
    epoch: Epoch,
    deadline: Deadline,
    inbox: Arc<ReplyInbox>,
    omits_large: bool,
}

/// Why the driver stopped waiting for a read's replies.
enum ReadOutcome {
    Finished(QuorumState),
    TimedOut,
    /// A replica replied with a newer topology.
    NewerTopology(Arc<Topology>),
    /// A replica has a large value, for which the client has no use.
    ValueOmitted,
}

impl Coordinator {
    /// Reads a key at any level but `linearizable`.
    pub(crate) async fn get(&self, get: Get) -> Result<ReadResult, Failure> {
        let level = get.level;
        let started_at = self.begin_operation();
        let result = self.read(get).await;
        self.record_read(level, started_at, &result);
        result
    }

    /// Records a client's read in the metrics.
    pub(crate) fn record_read(
        &self,
        level: Level,
        started_at: Instant,
        result: &Result<ReadResult, Failure>,
    ) {
        let elapsed = started_at.elapsed();
        let has_failed = result.as_ref().is_err_and(|failure| !failure.kind.is_normal_result());
        self.metrics.record_operation(ClientOperation::Get, level, elapsed, has_failed);
    }

    /// Like [`Self::get`], but accepts any level. If a linearizable read finds that the value
    /// has expired, the caller must confirm the expiry through Paxos before reporting it to a client.
    pub(crate) async fn read(&self, get: Get) -> Result<ReadResult, Failure> {
        let mut ring = self.parts.ring_for(get.level)?;
        loop {
            // Ask R replicas, and wait until the state machine has an outcome. The loop starts over
            // if the topology changes during the read.
            let mut read = self.new_read(&get, &ring);
            let requests = read.machine.start(&self.parts.health.view(), &self.reachability());

            match self.drive_read(&mut read, requests).await {
                // Checking for expiry needs recent samples of the peers' clocks. Ours are stale,
                // probably because this process was suspended, so read again.
                ReadOutcome::Finished(QuorumState::Met) if self.needs_peer_clocks(&read) => {}
                ReadOutcome::Finished(QuorumState::Met) => {
                    match self.repair_and_finish(read, &ring).await {
                        Ok(found) => {
                            if get.purpose == ReadPurpose::Range {
                                let record = found.record.as_ref();
                                self.recent_values.update(&get.key, record, &*self.parts.spawn);
                            }
                            return Ok(found);
                        }
                        Err(_) if self.parts.routing.epoch() > ring.epoch() => {
                            ring = self.parts.ring_for(get.level)?
                        }
                        Err(failure) => return Err(failure),
                    }
                }
                ReadOutcome::NewerTopology(topology) => {
                    ring = self.parts.adopt_topology(topology, get.level, get.deadline).await?
                }
                ReadOutcome::Finished(_) => {
                    return Err(read_failure(&read, FailureKind::Unavailable));
                }
                ReadOutcome::TimedOut => return Err(read_failure(&read, FailureKind::TimedOut)),
                ReadOutcome::ValueOmitted => {
                    return Err(Failure::unsent(FailureKind::ValueOmitted, get.level));
                }
            }
        }
    }

    fn new_read(&self, get: &Get, ring: &Ring) -> ActiveRead {
        let placement = Arc::clone(ring.placement(ring.token(&get.key).slot()));
        let now = self.parts.clock.median_time().earlier;
        let wants_copies = get.purpose == ReadPurpose::CompareCopies;
        let cached = match get.purpose {
            ReadPurpose::Range => self.recent_values.get(&get.key),
            ReadPurpose::Value | ReadPurpose::ValueUnlessLarge | ReadPurpose::CompareCopies => None,
        };

        ActiveRead {
            machine: ReadMachine::new(placement, get.level, now, wants_copies)
                .with_cached_record(cached),
            key: get.key.clone(),
            epoch: ring.epoch(),
            deadline: get.deadline,
            inbox: ReplyInbox::for_current_request(),
            omits_large: get.purpose == ReadPurpose::ValueUnlessLarge,
        }
    }

    /// Whether the read must sample the peers' clocks before it can tell if the value has expired.
    fn needs_peer_clocks(&self, read: &ActiveRead) -> bool {
        read.machine.record().is_some_and(|record| record.expires_at_ms().is_some())
            && !self.parts.clock.has_peer_sample()
            && read.machine.copies().iter().any(|(node, _)| *node != self.parts.me)
    }

    /// Feeds replies and timeouts to the state machine until it stops waiting.
    async fn drive_read(
        &self,
        read: &mut ActiveRead,
        requests: SmallVec<[ReadToSend; 4]>,
    ) -> ReadOutcome {
        self.trace_read(&read.inbox, &read.machine, &requests);
        let mut in_flight = RequestsInFlight::default();
        self.send_reads(read, &mut in_flight, requests);

        let health = &self.parts.health;
        let reachability = self.reachability();
        loop {
            match read.machine.state() {
                QuorumState::Waiting => {}
                state => return ReadOutcome::Finished(state),
            }

            let requests = match in_flight.next_event(&read.inbox, read.deadline, health).await {
                RequestEvent::Reply(_, Ok(ReplicaReply::WrongEpoch { topology })) => {
                    return ReadOutcome::NewerTopology(topology);
                }
                RequestEvent::Reply(_, Ok(ReplicaReply::Refused(Refusal::TooLarge { .. })))
                    if read.omits_large =>
                {
                    return ReadOutcome::ValueOmitted;
                }
                RequestEvent::Reply(tag, reply) => {
                    let requests = match tag {
                        RequestTag::HintQuery { from } => {
                            read.machine.on_fallback_reply(from, reply, &reachability)
                        }
                        _ => read.machine.on_reply(tag.replying_node(), reply, &reachability),
                    };
                    steps::record_read_quorum(&read.inbox, &read.machine, tag);
                    requests
                }
                RequestEvent::NodesTimedOut(timed_out) => {
                    read.machine.on_replica_timeout(&timed_out, &reachability)
                }
                RequestEvent::DeadlinePassed if read.machine.on_deadline() == QuorumState::Met => {
                    return ReadOutcome::Finished(QuorumState::Met);
                }
                RequestEvent::DeadlinePassed => return ReadOutcome::TimedOut,
            };
            self.send_reads(read, &mut in_flight, requests);
        }
    }

    fn send_reads(
        &self,
        read: &ActiveRead,
        in_flight: &mut RequestsInFlight,
        requests: SmallVec<[ReadToSend; 4]>,
    ) {
        if requests.is_empty() {
            return;
        }

        let now = Instant::now();
        for ReadToSend { to, part, hints } in requests {
            let tag = if hints {
                self.metrics.fallback_requests.increment(1);
                RequestTag::HintQuery { from: to }
            } else {
                RequestTag::Query { from: to }
            };

            let mut timeout = self.parts.health.timeout_before(to, read.deadline.at);
            if read.machine.has_spare_replica() {
                timeout = timeout.min(self.parts.health.hedged_read_timeout(to));
            }
            in_flight.on_sent(to, now, timeout);

            let part = if read.omits_large { part.unless_large() } else { part };
            let request = ReplicaRequest::Read { key: read.key.clone(), part, hints };
            let reply_to = read.inbox.reply_to_request(tag.pack(), to, &request);
            self.send(CallKind::Client, to, read.epoch, read.deadline, request, reply_to);
        }
    }

    /// Completes a read that has enough replies. If the replicas disagree or the value has expired,
    /// the resulting record is written to a majority before the read returns it.
    async fn repair_and_finish(
        &self,
        read: ActiveRead,
        ring: &Ring,
    ) -> Result<ReadResult, Failure> {
        let placement = ring.placement(ring.token(&read.key).slot());
        let mut strict = read.machine.is_strict();
        let copies = read.machine.copies();

        // Replace an expired value with its tombstone. The time is read only now, because the
        // replies have updated what we know of the other members' clocks.
        let expiring = read.machine.record().filter(|record| record.expires_at_ms().is_some());
        let tombstone = expiring.and_then(|record| {
            record.tombstone_if_expired(self.parts.clock.median_time().earlier, &read.key)
        });
        let newest = tombstone.as_ref().or(read.machine.record());
        let is_expired = newest.is_some_and(|record| record.version.is_expiry());

        // Read repair: store the record on a majority, so that later reads cannot go back in time.
        let must_write_back = match read.machine.level() {
            Level::One => false,
            Level::Linearizable if is_expired => false,
            _ => tombstone.is_some() || read.machine.needs_repair(),
        };
        if must_write_back && let Some(record) = newest {
            if read.machine.needs_repair() {
                self.metrics.read_repairs.increment(1);
            }
            steps::record_write_back(&read.inbox, &read.machine, record);

            // If the value has just expired, no replica is known to have its tombstone yet.
            let up_to_date =
                if tombstone.is_some() { SmallVec::new() } else { read.machine.up_to_date_nodes() };
            let level = match read.machine.level() {
                Level::Quorum => Level::Quorum,
                _ => Level::Linearizable,
            };
            let machine =
                WriteMachine::write_back(Arc::clone(placement), level, record, &up_to_date);

            // Boxed to keep the future small for reads that need no repair.
            let repair = Box::pin(self.write_back(
                machine,
                read.key.clone(),
                record.clone(),
                CallKind::ReadRepair,
                read.epoch,
                read.deadline,
            ));
            let holders = match repair.await {
                Ok(holders) => holders,
                Err(failure) if read.machine.may_skip_repair(record, &failure.failed) => {
                    failure.acked
                }
                Err(failure) => return Err(Failure { outcome: None, ..failure }),
            };

            // If the repair relied on hints or found no disk space, a later read of the home
            // replicas may still miss this record.
            strict &= placement.meets(Level::Quorum, |node| holders.contains(&node));
        }

        // Only now may the client see the record.
        let replicas = placement.home_replicas().to_vec();
        let purged_up_to = read.machine.purged_up_to();
        let record = tombstone.or(read.machine.into_record());
        let live = record.as_ref().is_some_and(|record| !record.is_tombstone());
        Ok(ReadResult { record, live, strict, replicas, copies, purged_up_to })
    }
}

fn read_failure(read: &ActiveRead, kind: FailureKind) -> Failure {
    let machine = &read.machine;
    let acked = machine.copies().into_iter().map(|(node, _)| node).collect();
    Failure::with_replies(kind, machine.level(), machine.placement(), acked, machine.failures())
}
