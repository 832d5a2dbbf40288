//! The driver of a quorum write. The node that receives a request is its *coordinator*.
//!
//! For a PUT, the coordinator gives the value a version, looks up the replicas of the key, and
//! sends them the record. It passes each reply to a [`WriteMachine`], which decides when W is
//! reached and whether a fallback needs a hint. The client then gets a receipt, while
//! `late_replies` keeps listening for the remaining replicas.
//!
//! A failed write is not rolled back. For example, if one of three replicas stores the record and
//! the others time out, the outcome is `unknown`, because repair may still spread that copy.

use std::sync::Arc;

use a3_ports::{CallKind, PeerError, ReplicaReply};
use a3_protocol::quorum::prior::PriorVersions;
use a3_protocol::quorum::{WriteMachine, WriteState, WriteToSend};
use a3_protocol::topology::ring::Ring;
use a3_types::limits::{SMALL_VALUE_BYTES_MAX, transfer_time};
use a3_types::{Epoch, Key, Level, NodeNum, Record, ReplyError, Topology};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::active_write::ActiveWrite;
use super::in_flight::{RequestEvent, RequestsInFlight};
use super::metrics::ClientOperation;
use super::{Coordinator, steps};
use crate::kv::request::{FailedPut, Failure, FailureKind, NewContent, Outcome, Put, Receipt};
use crate::shared::deadline::Deadline;
use crate::shared::reply_inbox::ReplyInbox;
use crate::trace::{self, debug_log};

/// Why the driver stopped waiting for a write's replies.
enum WriteOutcome {
    Finished(WriteState),
    TimedOut,
    /// A replica replied with a newer topology.
    NewerTopology(Arc<Topology>),
}

impl Coordinator {
    /// Writes a value or a tombstone.
    pub(crate) async fn put(&self, put: Put) -> Result<Receipt, FailedPut> {
        let level = put.level;
        let is_delete = matches!(put.content, NewContent::Tombstone);

        let started_at = self.begin_operation();
        let result = self.write(put).await;
        let client_result = result.as_ref().map_err(|failed| &failed.failure);
        self.record_write(is_delete, level, started_at, client_result);
        result
    }

    async fn write(&self, put: Put) -> Result<Receipt, FailedPut> {
        let deadline = put.deadline;
        let not_applied = |kind| Failure::unsent(kind, put.level).not_applied();
        let mut ring = self.parts.ring_for(put.level).map_err(Failure::not_applied)?;

        // 1. Choose a version. The newest timestamp wins, so the clock must be plausible. A
        //    linearizable write also asks a majority for the version that it has to exceed, and a
        //    retry keeps the version of an attempt that it finds there.
        self.check_clock(&ring, &put.key, put.level, deadline).await?;
        let mut prior = PriorVersions::default();
        if put.level == Level::Linearizable || put.is_guarded_retry() {
            // Boxed to keep the future small for other writes.
            (ring, prior) = Box::pin(self.read_prior_versions(ring, &put)).await?;
        }
        if let Some(attempt) = self.find_earlier_attempt(&ring, &put, &prior)? {
            return Ok(Box::pin(self.complete_attempt(ring, put, attempt)).await?);
        }
        let version = self
            .parts
            .new_version(&ring, prior.newest_version.hlc, deadline)
            .await
            .map_err(not_applied)?;
        if self.must_announce_clock(&put) {
            Box::pin(self.announce_clock(&ring, &put)).await.map_err(Failure::not_applied)?;
        }

        // 2. Find the replicas on the ring, and build the record.
        let placement = ring.placement(ring.token(&put.key).slot());
        let content = put.content.into_content_at(|| self.parts.clock.median_time().later);
        let mut write = self.late_replies.track(ActiveWrite {
            machine: match put.level {
                Level::Linearizable => {
                    WriteMachine::linearizable(Arc::clone(placement), version, prior.has_live_value)
                }
                level => WriteMachine::plain(Arc::clone(placement), level, version),
            },
            record: Record::new(&put.key, version, version.hlc, content),
            key: put.key,
            kind: CallKind::Client,
            epoch: ring.epoch(),
            deadline,
            inbox: ReplyInbox::for_current_request(),
            round: 0,
            trace: trace::current_trace(),
        });
        if trace::is_logging_enabled() {
            debug_log::write_started(
                self.parts.me,
                &write.key,
                &write.record,
                &write.machine.replicas(),
            );
        }

        // 3. Send the record, and wait for W acknowledgements.
        let requests = write.machine.start(&self.reachability());
        let end = self.drive_write(&mut write, requests).await;

        // 4. Return a receipt, after another round if one is needed.
        self.finish_write(&mut write, ring, end).await.map_err(|failure| {
            let may_be_stored = failure.outcome != Some(Outcome::NotApplied);
            let maybe_stored = may_be_stored.then(|| Box::new(write.record.clone()));
            FailedPut { failure, maybe_stored }
        })
    }

    /// Sends the record of an earlier attempt again, until it reaches the retry's level.
    async fn complete_attempt(
        &self,
        ring: Arc<Ring>,
        put: Put,
        record: Record,
    ) -> Result<Receipt, Failure> {
        let placement = Arc::clone(ring.placement(ring.token(&put.key).slot()));
        let mut write = self.late_replies.track(ActiveWrite {
            machine: WriteMachine::resumed(placement, put.level, &record),
            record,
            key: put.key,
            kind: CallKind::Client,
            epoch: ring.epoch(),
            deadline: put.deadline,
            inbox: ReplyInbox::for_current_request(),
            round: 0,
            trace: trace::current_trace(),
        });

        let requests = write.machine.start(&self.reachability());
        let end = self.drive_write(&mut write, requests).await;
        self.finish_write(&mut write, ring, end).await
    }

    /// Drives a write until it reaches its consistency level or fails.
    async fn finish_write(
        &self,
        write: &mut ActiveWrite,
        mut ring: Arc<Ring>,
        mut end: WriteOutcome,
    ) -> Result<Receipt, Failure> {
        let level = write.machine.level();
        let mut permit = None;
        loop {
            match end {
                WriteOutcome::Finished(WriteState::Met) => return Ok(build_receipt(write, level)),
                // The topology has changed, so the key may have different replicas now.
                WriteOutcome::NewerTopology(topology) => {
                    ring = self
                        .parts
                        .adopt_topology(topology, level, write.deadline)
                        .await
                        .map_err(|failure| self.write_failure(write, failure.kind))?;
                    end = self.resend_to_new_replicas(write, &ring).await;
                }
                // A node has a newer version. Retry once, with a timestamp above it.
                WriteOutcome::Finished(WriteState::Restamp { above }) => {
                    self.metrics.restamps.increment(1);
                    steps::record_restamp(&write.inbox);
                    let issued = self.parts.new_version(&ring, above, write.deadline).await;
                    let version = issued.map_err(|kind| self.write_failure(write, kind))?;

                    write.record = write.record.with_version(&write.key, version);
                    write.round += 1;
                    let requests = write.machine.restart(version, &self.reachability());
                    end = self.drive_write(write, requests).await;
                }
                WriteOutcome::Finished(_) if should_retry_after_overload(write) => {
                    if !self.backpressure.wait_to_retry(&mut permit, write.deadline.at).await {
                        return Err(self.fail_write(write, false));
                    }
                    let requests = write.machine.retry_overloaded();
                    end = self.drive_write(write, requests).await;
                }
                WriteOutcome::Finished(_) => return Err(self.fail_write(write, false)),
                WriteOutcome::TimedOut => return Err(self.fail_write(write, true)),
            }
        }
    }

    /// Sends the write with the same version to the replicas of a newer topology.
    async fn resend_to_new_replicas(&self, write: &mut ActiveWrite, ring: &Ring) -> WriteOutcome {
        write.epoch = ring.epoch();
        write.round += 1;

        let placement = Arc::clone(ring.placement(ring.token(&write.key).slot()));
        let requests = write.machine.switch_placement(placement, &self.reachability());
        self.drive_write(write, requests).await
    }

    /// Writes a record to the home replicas that lack it, and waits for a majority. Returns the
    /// home replicas that are known to have the record.
    ///
    /// # Errors
    /// Fails if no majority acknowledged the record in time. Some replicas may have it.
    pub(crate) async fn write_back(
        &self,
        machine: WriteMachine,
        key: Key,
        record: Record,
        kind: CallKind,
        epoch: Epoch,
        deadline: Deadline,
    ) -> Result<Vec<NodeNum>, Failure> {
        let write = ActiveWrite {
            machine,
            key,
            record,
            kind,
            epoch,
            deadline,
            inbox: ReplyInbox::for_current_request(),
            round: 0,
            trace: trace::current_trace(),
        };
        let mut write = self.late_replies.track(write);

        let requests = write.machine.start(&self.reachability());
        match self.drive_write(&mut write, requests).await {
            WriteOutcome::Finished(WriteState::Met) => Ok(write.machine.acked().collect()),
            WriteOutcome::TimedOut => Err(self.write_failure(&write, FailureKind::TimedOut)),
            WriteOutcome::Finished(_) => Err(self.write_failure(&write, FailureKind::Unavailable)),
            WriteOutcome::NewerTopology(topology) => {
                // The caller will retry under the newer topology.
                self.parts.adopt_topology(topology, write.machine.level(), deadline).await?;
                Err(self.write_failure(&write, FailureKind::Unavailable))
            }
        }
    }

    /// Feeds replies and timeouts to the state machine until it stops waiting.
    async fn drive_write(
        &self,
        write: &mut ActiveWrite,
        requests: SmallVec<[WriteToSend; 4]>,
    ) -> WriteOutcome {
        self.trace_write(&write.inbox, &write.machine, &requests);
        let mut in_flight = RequestsInFlight::default();
        self.send_write(write, &mut in_flight, requests);

        let health = &self.parts.health;
        let clock = &self.parts.clock;
        let reachability = self.reachability();
        loop {
            match write.machine.state() {
                WriteState::Waiting => {}
                state => return WriteOutcome::Finished(state),
            }

            let requests = match in_flight.next_event(&write.inbox, write.deadline, health).await {
                // Other replicas of an earlier round may report the topology that we now use.
                RequestEvent::Reply(_, Ok(ReplicaReply::WrongEpoch { topology }))
                    if topology.epoch > write.epoch =>
                {
                    return WriteOutcome::NewerTopology(topology);
                }
                RequestEvent::Reply(tag, reply) => {
                    write.on_reply(tag, &reply, clock, &reachability)
                }
                RequestEvent::NodesTimedOut(timed_out) => {
                    write.machine.on_replica_timeout(&timed_out, &reachability)
                }
                RequestEvent::DeadlinePassed => return WriteOutcome::TimedOut,
            };
            self.send_write(write, &mut in_flight, requests);
        }
    }

    fn send_write(
        &self,
        write: &ActiveWrite,
        in_flight: &mut RequestsInFlight,
        requests: SmallVec<[WriteToSend; 4]>,
    ) {
        if requests.is_empty() {
            return;
        }

        let now = Instant::now();
        let transfer_allowance = transfer_time(write.record.content_bytes());
        for outgoing in requests {
            let (to, target) = match outgoing {
                WriteToSend::Write { to } => (to, None),
                WriteToSend::Hint { to, target, .. } => {
                    self.metrics.fallback_requests.increment(1);
                    (to, Some(target))
                }
            };
            // A hint costs a disk write, so count the patience as time that is left.
            let timeout = self.parts.health.timeout_before(to, write.deadline.end());
            in_flight.on_sent(to, now, timeout + transfer_allowance);
            debug_log::request_sent(to, target, &write.key, write.machine.version());
            write.send(&*self.parts.peers, outgoing, Some(write.deadline.end()));
        }
    }

    /// Records a client's write in the metrics.
    pub(crate) fn record_write(
        &self,
        is_delete: bool,
        level: Level,
        started_at: Instant,
        result: Result<&Receipt, &Failure>,
    ) {
        let operation = if is_delete { ClientOperation::Delete } else { ClientOperation::Put };
        let failure = result.err().filter(|failure| !failure.kind.is_normal_result());
        self.metrics.record_operation(operation, level, started_at.elapsed(), failure.is_some());

        if let Some(failure) = failure {
            self.metrics.record_write_failure(failure.outcome.unwrap_or(Outcome::NotApplied));
        }
        if result.is_ok_and(|receipt| !receipt.strict) {
            self.metrics.non_strict_writes.increment(1);
        }
    }

    fn fail_write(&self, write: &mut ActiveWrite, timed_out: bool) -> Failure {
        // Process any replies that have already arrived, since they may show whether the write was
        // applied.
        self.late_replies.drain(write);

        let kind = if write.machine.failed_only_from_full_disks() {
            FailureKind::DiskFull
        } else if timed_out {
            FailureKind::TimedOut
        } else {
            FailureKind::Unavailable
        };

        let mut failure = self.write_failure(write, kind);
        for (_, reason) in &mut failure.failed {
            if timed_out && *reason == ReplyError::NoReply {
                *reason = ReplyError::Peer(PeerError::TimedOut);
            }
        }
        failure
    }

    fn write_failure(&self, write: &ActiveWrite, kind: FailureKind) -> Failure {
        let machine = &write.machine;
        let outcome = if machine.majority_acked() {
            Outcome::Applied
        } else if machine.maybe_stored() {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        };

        let acked = machine.acked().collect();
        let failed = machine.failures();
        Failure {
            outcome: Some(outcome),
            ..Failure::with_replies(kind, machine.level(), machine.placement(), acked, failed)
        }
    }
}

/// Whether a failed write should be resent after a delay. A single large value can saturate the
/// link to a replica, so it is worth waiting for the link to drain. A small write fails
/// immediately, because retrying it would only add to the load.
fn should_retry_after_overload(write: &ActiveWrite) -> bool {
    write.record.content_bytes() > SMALL_VALUE_BYTES_MAX
        && write.machine.failed_only_from_overload()
}

fn build_receipt(write: &ActiveWrite, level: Level) -> Receipt {
    let machine = &write.machine;
    Receipt {
        value: None,
        version: machine.version(),
        level,
        replicas: machine.replicas(),
        hinted: machine.stored_hints().collect(),
        strict: machine.is_strict(),
        created: machine.has_created_key(),
        expires_at_ms: write.record.expires_at_ms(),
        acked: machine.acked().collect(),
    }
}
