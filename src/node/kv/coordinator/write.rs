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
use a3_protocol::quorum::{WriteMachine, WriteState, WriteToSend};
use a3_protocol::topology::consensus;
use a3_protocol::topology::ring::Ring;
use a3_types::limits::{SMALL_VALUE_BYTES_MAX, transfer_time};
use a3_types::{Epoch, Key, Level, NodeNum, Record, ReplyError, Topology};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::active_write::ActiveWrite;
use super::in_flight::{Arrival, RequestsInFlight};
use super::metrics::ClientOperation;
use super::prior_versions::PriorVersions;
use super::{Coordinator, steps};
use crate::kv::request::{Failure, FailureKind, NewContent, Outcome, Put, Receipt};
use crate::shared::reply_inbox::ReplyInbox;
use crate::trace::{self, debug_log};

/// Why the wait for a write ended.
enum WriteEnd {
    State(WriteState),
    TimedOut,
    /// A replica has this newer topology.
    Stale(Arc<Topology>),
}

impl Coordinator {
    /// Writes a value or a tombstone.
    ///
    /// # Errors
    /// The failure has the outcome of the write: `applied`, `not_applied` or `unknown`.
    pub async fn put(&self, put: Put) -> Result<Receipt, Failure> {
        self.put_recorded(put, &mut None).await
    }

    /// Like [`Self::put`], for a caller that retries. After a failure, `sent` has the record that
    /// this attempt may have stored.
    pub(super) async fn put_recorded(
        &self,
        put: Put,
        sent: &mut Option<Record>,
    ) -> Result<Receipt, Failure> {
        let level = put.level;
        let deletes = matches!(put.content, NewContent::Tombstone);
        let began = self.begin();
        let result = self.write(put, sent).await;
        self.record_write(deletes, level, began, &result);
        result
    }

    /// Records a client's write in the metrics.
    pub(crate) fn record_write(
        &self,
        deletes: bool,
        level: Level,
        began: Instant,
        result: &Result<Receipt, Failure>,
    ) {
        let operation = if deletes { ClientOperation::Delete } else { ClientOperation::Put };
        let failed = result.as_ref().err().filter(|failure| !failure.kind.is_answer());
        self.metrics.done(operation, level, began.elapsed(), failed.is_some());
        match (result, failed) {
            (Ok(receipt), _) if !receipt.strict => self.metrics.weak_writes.increment(1),
            (Ok(_), _) | (Err(_), None) => {}
            (Err(_), Some(failure)) => {
                self.metrics.write_failed(failure.outcome.unwrap_or(Outcome::NotApplied))
            }
        }
    }

    async fn write(&self, put: Put, sent: &mut Option<Record>) -> Result<Receipt, Failure> {
        let not_applied = |kind| Failure::unsent(kind, put.level).not_applied();
        let mut ring = self.parts.ring_for(put.level).map_err(Failure::not_applied)?;

        // 1. Choose a version. The newest timestamp wins, so the clock must be plausible. A
        //    linearizable write also asks a majority for the version that it has to exceed.
        self.check_clock(&ring, &put.key, put.level, put.deadline).await?;
        let mut before = PriorVersions::default();
        if put.level == Level::Linearizable {
            // Boxed, so that the futures of other writes need no memory for it.
            (ring, before) = Box::pin(self.read_prior_versions(ring, &put)).await?;
        }
        let version = self
            .parts
            .new_version(&ring, before.newest.hlc, put.deadline)
            .await
            .map_err(not_applied)?;

        // 2. Find the replicas on the ring, and build the record.
        let placement = ring.placement(ring.token(&put.key).slot());
        let mut writing = self.late_replies.track(ActiveWrite {
            machine: match put.level {
                Level::Linearizable => {
                    WriteMachine::ordered(Arc::clone(placement), version, before.live)
                }
                level => WriteMachine::plain(Arc::clone(placement), level, version),
            },
            record: Record::seal(
                &put.key,
                version,
                version.hlc,
                put.content.written_at(|| self.parts.clock.median_time().later),
            ),
            key: put.key,
            kind: CallKind::Client,
            epoch: ring.epoch(),
            deadline: put.deadline,
            inbox: ReplyInbox::of_request(),
            round: 0,
            trace: trace::current(),
        });
        if trace::wanted() {
            debug_log::write(
                self.parts.me,
                &writing.key,
                &writing.record,
                &writing.machine.replicas(),
            );
        }

        // 3. Send the record, and wait for W acknowledgements.
        let asks = writing.machine.start(&self.asking());
        let end = self.drive(&mut writing, asks).await;

        // 4. Return a receipt, after another round if one is needed.
        let result = self.finish(&mut writing, ring, end).await;
        let failure =
            result.as_ref().err().filter(|failure| failure.outcome != Some(Outcome::NotApplied));
        *sent = failure.map(|_| writing.record.clone());
        result
    }

    /// Continues a write until its level is met or can no longer be met.
    async fn finish(
        &self,
        writing: &mut ActiveWrite,
        mut ring: Arc<Ring>,
        mut end: WriteEnd,
    ) -> Result<Receipt, Failure> {
        let level = writing.machine.level();
        let mut permit = None;
        loop {
            match end {
                WriteEnd::State(WriteState::Met) => return Ok(receipt(writing, level)),
                // The topology has changed, so the key may have other replicas now.
                WriteEnd::Stale(topology) => {
                    let older = ring;
                    ring = self
                        .parts
                        .adopt_for(topology, level, writing.deadline)
                        .await
                        .map_err(|f| self.failure(writing, f.kind))?;
                    end = self.write_again(writing, &older, &ring).await;
                }
                // A replica has a newer version. Retry once, with a timestamp above it.
                WriteEnd::State(WriteState::Restamp { above }) => {
                    self.metrics.restamps.increment(1);
                    steps::restamp(&writing.inbox);
                    let stamped = self.parts.new_version(&ring, above, writing.deadline).await;
                    let version = stamped.map_err(|kind| self.failure(writing, kind))?;
                    writing.record = writing.record.with_version(&writing.key, version);
                    writing.round += 1;
                    let asks = writing.machine.restart(version, &self.asking());
                    end = self.drive(writing, asks).await;
                }
                WriteEnd::State(_) if waits_out_overload(writing) => {
                    if !self.backpressure.wait(&mut permit, writing.deadline).await {
                        return Err(self.fail_write(writing, false));
                    }
                    let asks = writing.machine.ask_overloaded_again();
                    end = self.drive(writing, asks).await;
                }
                WriteEnd::State(_) | WriteEnd::TimedOut => {
                    return Err(self.fail_write(writing, matches!(end, WriteEnd::TimedOut)));
                }
            }
        }
    }

    /// Sends the write with the same version to the replicas of a newer topology.
    async fn write_again(&self, writing: &mut ActiveWrite, older: &Ring, ring: &Ring) -> WriteEnd {
        writing.epoch = ring.epoch();
        writing.round += 1;
        let slot = ring.token(&writing.key).slot();
        let placement = ring.placement(slot);
        let void = consensus::discounted_acks(older.topology(), ring.topology(), slot);
        let asks = writing.machine.move_to(Arc::clone(placement), &void, &self.asking());
        self.drive(writing, asks).await
    }

    /// Writes a record to the home replicas that lack it, until a majority has it. Returns the home
    /// replicas that are known to have it.
    ///
    /// # Errors
    /// No majority acknowledged the record in time. Some replicas may have it.
    pub(crate) async fn write_back(
        &self,
        machine: WriteMachine,
        key: Key,
        record: Record,
        kind: CallKind,
        epoch: Epoch,
        deadline: Instant,
    ) -> Result<Vec<NodeNum>, Failure> {
        let writing = ActiveWrite {
            machine,
            key,
            record,
            kind,
            epoch,
            deadline,
            inbox: ReplyInbox::of_request(),
            round: 0,
            trace: trace::current(),
        };
        let mut writing = self.late_replies.track(writing);
        let asks = writing.machine.start(&self.asking());
        match self.drive(&mut writing, asks).await {
            WriteEnd::State(WriteState::Met) => Ok(writing.machine.acked().collect()),
            WriteEnd::TimedOut => Err(self.failure(&writing, FailureKind::TimedOut)),
            WriteEnd::State(_) => Err(self.failure(&writing, FailureKind::Unavailable)),
            WriteEnd::Stale(topology) => {
                // The caller starts again under the newer topology.
                self.parts.adopt_for(topology, writing.machine.level(), deadline).await?;
                Err(self.failure(&writing, FailureKind::Unavailable))
            }
        }
    }

    /// Feeds replies and timeouts to the state machine until it stops waiting.
    async fn drive(&self, writing: &mut ActiveWrite, asks: SmallVec<[WriteToSend; 4]>) -> WriteEnd {
        self.trace_write(&writing.inbox, &writing.machine, &asks);
        let mut flight = RequestsInFlight::default();
        self.send_write(writing, &mut flight, asks);
        let reachability = |n| self.parts.health.reachability(n);
        loop {
            match writing.machine.state() {
                WriteState::Waiting => {}
                state => return WriteEnd::State(state),
            }
            let asks =
                match flight.arrival(&writing.inbox, writing.deadline, &self.parts.health).await {
                    Arrival::Answer(_, Ok(ReplicaReply::WrongEpoch { topology })) => {
                        return WriteEnd::Stale(topology);
                    }
                    Arrival::Answer(tag, reply) => writing.on_answer(tag, &reply, &reachability),
                    Arrival::Silence(silent) => writing.machine.on_silence(&silent, &reachability),
                    Arrival::Deadline => return WriteEnd::TimedOut,
                };
            self.send_write(writing, &mut flight, asks);
        }
    }

    fn send_write(
        &self,
        writing: &ActiveWrite,
        flight: &mut RequestsInFlight,
        asks: SmallVec<[WriteToSend; 4]>,
    ) {
        if asks.is_empty() {
            return;
        }
        let now = Instant::now();
        let for_size = transfer_time(writing.record.content_bytes());
        for ask in asks {
            let (to, target) = match ask {
                WriteToSend::Write { to } => (to, None),
                WriteToSend::Hint { to, target, .. } => {
                    self.metrics.fallback_requests.increment(1);
                    (to, Some(target))
                }
            };
            flight.sent(to, now, self.parts.health.timeout(to) + for_size);
            debug_log::sent(to, target, &writing.key, writing.machine.version());
            writing.send(&*self.parts.peers, ask, Some(writing.deadline));
        }
    }

    fn fail_write(&self, writing: &mut ActiveWrite, timed_out: bool) -> Failure {
        // A reply that has already arrived may make the outcome definite.
        self.late_replies.drain(writing);
        let kind = match (timed_out, writing.machine.disks_full()) {
            (_, true) => FailureKind::DiskFull,
            (true, false) => FailureKind::TimedOut,
            (false, false) => FailureKind::Unavailable,
        };
        let mut failure = self.failure(writing, kind);
        for (_, why) in &mut failure.failed {
            if timed_out && *why == ReplyError::NoReply {
                *why = ReplyError::Peer(PeerError::TimedOut);
            }
        }
        failure
    }

    fn failure(&self, writing: &ActiveWrite, kind: FailureKind) -> Failure {
        let machine = &writing.machine;
        let outcome = match (machine.majority_acked(), machine.maybe_stored()) {
            (true, _) => Outcome::Applied,
            (false, true) => Outcome::Unknown,
            (false, false) => Outcome::NotApplied,
        };
        let acked = machine.acked().collect();
        let failed = machine.failed();
        Failure {
            outcome: Some(outcome),
            ..Failure::with_replies(kind, machine.level(), machine.placement(), acked, failed)
        }
    }
}

/// Whether a failed write is sent again. One large value can fill the link to a replica, so a full
/// link is no sign of overload. A small write fails at once, because retries would add to the load.
fn waits_out_overload(writing: &ActiveWrite) -> bool {
    writing.record.content_bytes() > SMALL_VALUE_BYTES_MAX
        && writing.machine.failed_only_from_overload()
}

fn receipt(writing: &ActiveWrite, level: Level) -> Receipt {
    let machine = &writing.machine;
    let acked: Vec<NodeNum> = machine.acked().collect();
    Receipt {
        value: None,
        version: machine.version(),
        level,
        replicas: machine.replicas(),
        hinted: machine.hinted().collect(),
        strict: machine.is_strict(),
        created: machine.is_new(),
        expires_at_ms: writing.record.expires_at_ms(),
        acked,
    }
}
