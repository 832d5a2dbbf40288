//! Writes one imported record, either under its original version or under a new one. This may take
//! several attempts. The state machine in `protocol::quorum::import` interprets the replies and
//! prevents purged keys from coming back.
//!
//! Invariants:
//! - Every attempt begins with a quorum read, and writes nothing if a majority already has this
//!   version or a newer record. The record is rejected if the key has different content under the
//!   same version. A value that was written later counts as newer regardless of its version (see
//!   [`ActiveImport::written_at`]).
//! - A record counts as unchanged only if a quorum of disks has it. A sloppy read may find the one
//!   copy that a failed import has left, so a fallback then gets a hint, as in read repair.
//! - A tombstone that is new to the key is stored as if it had been written just now, so that it
//!   lives for a full grace period.
//! - If the key has no record, the imported version must be above the greatest version that its
//!   slot has purged. The write time is ignored here, because importing a tombstone resets it.
//! - A new record is assigned only one version. If an attempt may have stored it, the next attempt
//!   sends the same record, because a second version would supersede any writes made in between.
//! - Some replicas may store a record that others reject permanently because of their purge floor.
//!   The import then overwrites those copies with a tombstone before it returns, including copies
//!   from earlier attempts whose replies were lost. Each attempt therefore continues until the
//!   deadline even if the client disconnects.
//!
//! Caveats:
//! - The copies of a partly rejected record remain if the node stops before it has overwritten
//!   them, or if every attempt fails. A tombstone that cannot be written before the deadline is
//!   retried only as long as the client is waiting.
//! - A conditional write between the import's read and its write may be assigned the same version
//!   (see `protocol::quorum::import`).

use std::cmp::Ordering;
use std::sync::Arc;

use a3_ports::{CallKind, Refusal, ReplicaReply};
use a3_protocol::quorum::{
    ImportMachine, ImportOptions, ImportState, ImportVerdict, WriteMachine, WriteToSend,
};
use a3_protocol::topology::ring::Ring;
use a3_types::limits::transfer_time;
use a3_types::{Content, Epoch, Hlc, Key, Level, NewContent, Record, Version};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::Coordinator;
use super::active_write::write_request;
use super::in_flight::{RequestEvent, RequestTag, RequestsInFlight};
use crate::kv::request::{FailedPut, Failure, FailureKind, Get, Put, ReadPurpose, ReadResult};
use crate::shared::deadline::Deadline;
use crate::shared::finish_on_drop::FinishOnDrop;
use crate::shared::reply_inbox::ReplyInbox;
use crate::trace;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImportOutcome {
    Done(ImportVerdict),
    /// A new record was stored over an existing value.
    ReplacedValue,
    /// The replicas rejected the record.
    Refused(Refusal),
    /// The key has different content under the same version.
    ValueConflict,
}

/// Why an imported value was skipped as outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    /// The key has a different value.
    ValueChanged,
    /// The key has a tombstone.
    Deleted,
    /// The slot has purged tombstones, and one of them may have belonged to this key.
    Purged,
}

/// A record that is being imported, with the state that its attempts share.
#[derive(Debug)]
pub(crate) struct ActiveImport {
    key: Key,
    record: Record,
    /// When the record was originally written. An existing value with a later write time wins, even
    /// if its version is lower, because versions from different clusters are not comparable. This
    /// does not apply to existing tombstones, whose write time may have been reset by an import.
    written_at: Hlc,
    /// Whether any attempt has sent the record to the home replicas.
    was_sent: bool,
    /// Whether the key was missing or deleted on a majority before the first attempt.
    was_absent: bool,
    /// Whether any attempt has stored the record on some replica.
    has_stored: bool,
    /// The tombstone that must overwrite the record before the import returns. It is set when some
    /// replicas have stored the record but others will never accept it.
    pub(super) pending_tombstone: Option<Record>,
    /// The reason to report if the record is skipped as outdated. Updated whenever the key is read.
    skip_reason: Option<SkipReason>,
}

impl ActiveImport {
    /// `written` is the write time given in the import file. It differs from `record.written` if,
    /// for example, `record` is the tombstone of an expired value.
    pub(crate) fn new(key: Key, record: Record, written: Hlc) -> Self {
        Self {
            key,
            record,
            written_at: written,
            was_sent: false,
            was_absent: false,
            has_stored: false,
            pending_tombstone: None,
            skip_reason: None,
        }
    }

    /// Returns why the record was skipped as outdated. Returns `None` if nothing was lost, because
    /// the record is a tombstone or the key already has the same value.
    pub(crate) fn skip_reason(&self) -> Option<SkipReason> {
        if self.record.is_tombstone() {
            None
        } else if self.pending_tombstone.is_some() {
            Some(SkipReason::Purged)
        } else {
            self.skip_reason
        }
    }

    fn update_skip_reason(&mut self, existing: Option<&Record>, purged_up_to: Version) {
        let line = &self.record;
        self.skip_reason = match existing.map(|record| (record.version, &record.content)) {
            None if line.version <= purged_up_to => Some(SkipReason::Purged),
            // An earlier import stored this record, found that the key may have been purged, and
            // overwrote the record with a tombstone.
            Some((version, _)) if version == line.version.expiry() => Some(SkipReason::Purged),
            Some((_, Content::Tombstone)) => Some(SkipReason::Deleted),
            Some((version, Content::Value { bytes, .. }))
                if version != line.version && has_value(line, bytes) =>
            {
                None
            }
            _ => Some(SkipReason::ValueChanged),
        };
    }

    /// Returns the import's outcome if the key's existing record already determines it.
    fn outcome_against(&self, existing: &Record) -> Option<ImportOutcome> {
        let older = ImportOutcome::Done(ImportVerdict::Older { take_back: false });
        let unchanged = ImportOutcome::Done(ImportVerdict::Unchanged);

        match existing.version.cmp(&self.record.version) {
            Ordering::Greater => Some(older),
            Ordering::Equal if existing.content != self.record.content => {
                Some(ImportOutcome::ValueConflict)
            }
            // Our earlier attempt may have stored this copy. Write again, because a replica that
            // did not reply may still reject the record as purged.
            _ if self.was_sent => None,
            Ordering::Equal => Some(unchanged),
            Ordering::Less if !existing.is_tombstone() && existing.written > self.written_at => {
                Some(older)
            }
            // The imported tombstone says that this value has expired, but the exporting cluster's
            // clocks were ahead of ours. The value may be a lock, so keep it until it expires here.
            Ordering::Less if self.is_expiry_tombstone_of(existing) => Some(unchanged),
            Ordering::Less => None,
        }
    }

    fn is_expiry_tombstone_of(&self, value: &Record) -> bool {
        let tombstone = value.expiry_tombstone(&self.key);
        tombstone.is_some_and(|tombstone| tombstone.version == self.record.version)
    }

    /// Creates the import state for a record that an earlier attempt may already have stored.
    fn already_sent(key: Key, record: Record) -> Self {
        let written = record.written;
        Self { was_sent: true, has_stored: true, ..Self::new(key, record, written) }
    }
}

impl Coordinator {
    /// Makes one attempt to write a record under a new version. `earlier_attempt` starts as `None`,
    /// and is set once an attempt may have stored the record.
    ///
    /// # Errors
    /// See [`Self::put`] and [`Self::import_until_deadline`].
    pub(crate) async fn import_new(
        self: &Arc<Self>,
        put: Put,
        earlier_attempt: &mut Option<Arc<Mutex<ActiveImport>>>,
    ) -> Result<ImportOutcome, Failure> {
        if let Some(import) = earlier_attempt {
            return self.import(import, put.deadline).await;
        }

        let key = put.key.clone();
        let is_value = put.content != NewContent::Tombstone;
        let receipt = match self.put(put).await {
            Ok(receipt) => receipt,
            Err(FailedPut { failure, maybe_stored }) => {
                let import = maybe_stored.map(|record| ActiveImport::already_sent(key, *record));
                *earlier_attempt = import.map(|import| Arc::new(Mutex::new(import)));
                return Err(failure);
            }
        };

        if is_value && !receipt.created {
            Ok(ImportOutcome::ReplacedValue)
        } else {
            Ok(ImportOutcome::Done(ImportVerdict::Stored))
        }
    }

    /// Makes one attempt to write the record, unless the key has something newer. It is safe to
    /// retry. The attempt continues even if the caller is dropped, so that it can still retract a
    /// record that only some replicas accepted.
    ///
    /// # Errors
    /// See [`Self::import_until_deadline`].
    pub(crate) async fn import(
        self: &Arc<Self>,
        import: &Arc<Mutex<ActiveImport>>,
        deadline: Deadline,
    ) -> Result<ImportOutcome, Failure> {
        let coordinator = Arc::clone(self);
        let import = Arc::clone(import);
        let attempt = trace::with_trace(trace::current_trace(), async move {
            coordinator.import_until_deadline(&mut *import.lock().await, deadline).await
        });
        FinishOnDrop::new(&*self.parts.spawn, Box::pin(attempt)).await
    }

    /// Makes one attempt to import the record. If a replica rejects it as purged, any copies that
    /// were stored are removed again.
    ///
    /// # Errors
    /// Fails if a majority of home replicas did not reply in time, this node's clock is wrong, or
    /// the node is not ready. Some replicas may have the record.
    pub(super) async fn import_until_deadline(
        &self,
        import: &mut ActiveImport,
        deadline: Deadline,
    ) -> Result<ImportOutcome, Failure> {
        let ring = self.parts.ring_for(Level::Quorum)?;
        self.check_clock(&ring, &import.key, Level::Quorum, deadline).await?;

        // Skip the write if an earlier attempt has already decided that the record must be
        // overwritten with a tombstone.
        if import.pending_tombstone.is_none() {
            let outcome = match self.check_existing(import, &ring, deadline).await? {
                Some(outcome) => outcome,
                None => self.import_once(import, Arc::clone(&ring), deadline).await?,
            };
            match outcome {
                ImportOutcome::Done(ImportVerdict::Older { take_back: true }) => {
                    let written = import.record.written.max(self.now());
                    import.pending_tombstone = Some(Record::new(
                        &import.key,
                        import.record.version.expiry(),
                        written,
                        Content::Tombstone,
                    ));
                }
                ImportOutcome::Done(ImportVerdict::Unchanged) if import.has_stored => {
                    return Ok(ImportOutcome::Done(ImportVerdict::Stored));
                }
                ImportOutcome::Done(ImportVerdict::Older { .. }) if import.was_sent => {
                    // The key was written or purged since the first read, so read it again to
                    // update `skip_reason`.
                    self.check_existing(import, &ring, deadline).await?;
                    return Ok(outcome);
                }
                outcome => return Ok(outcome),
            }
        }

        if let Some(replacement) = import.pending_tombstone.clone() {
            self.store_on_quorum(&import.key, replacement, &ring, deadline).await?;
        }
        Ok(ImportOutcome::Done(ImportVerdict::Older { take_back: true }))
    }

    async fn store_on_quorum(
        &self,
        key: &Key,
        record: Record,
        ring: &Ring,
        deadline: Deadline,
    ) -> Result<(), Failure> {
        let placement = Arc::clone(ring.placement(ring.token(key).slot()));
        let machine = WriteMachine::write_back(placement, Level::Quorum, &record, &[]);

        let kind = CallKind::ReadRepair;
        self.write_back(machine, key.clone(), record, kind, ring.epoch(), deadline).await?;
        Ok(())
    }

    /// Returns a current timestamp that is above every purge floor. Purge floors are derived from
    /// the hybrid clock, which may be ahead of the wall clock, so this uses the later of the two.
    fn now(&self) -> Hlc {
        Hlc::from_ms(self.parts.clock.wall_ms()).max(self.parts.clock.last().next())
    }

    /// Reads the key from a majority, and returns the outcome if there is nothing to write.
    /// Otherwise, prepares `import` for writing. If the record is a tombstone, its write time is
    /// set to the current time, which later attempts reuse.
    async fn check_existing(
        &self,
        import: &mut ActiveImport,
        ring: &Ring,
        deadline: Deadline,
    ) -> Result<Option<ImportOutcome>, Failure> {
        let get = Get {
            key: import.key.clone(),
            level: Level::Quorum,
            deadline,
            purpose: ReadPurpose::Value,
        };
        let ReadResult { record: existing, purged_up_to, strict, .. } = self.read(get).await?;
        import.update_skip_reason(existing.as_ref(), purged_up_to);

        if let Some(existing) = &existing
            && let Some(outcome) = import.outcome_against(existing)
        {
            if !strict && outcome == ImportOutcome::Done(ImportVerdict::Unchanged) {
                self.store_on_quorum(&import.key, existing.clone(), ring, deadline).await?;
            }
            return Ok(Some(outcome));
        }
        if import.was_sent {
            return Ok(None);
        }
        if existing.is_none() && import.record.version <= purged_up_to {
            return Ok(Some(ImportOutcome::Done(ImportVerdict::Older { take_back: false })));
        }

        import.was_absent = existing.is_none_or(|existing| existing.is_tombstone());
        if import.record.is_tombstone() {
            let version = import.record.version;
            let written = import.record.written.max(self.now());
            import.record = Record::new(&import.key, version, written, Content::Tombstone);
        }
        Ok(None)
    }

    /// Sends the record to its replicas and drives the state machine to an outcome. Starts over if
    /// a replica reports a newer topology.
    async fn import_once(
        &self,
        import: &mut ActiveImport,
        mut ring: Arc<Ring>,
        deadline: Deadline,
    ) -> Result<ImportOutcome, Failure> {
        loop {
            let may_have_created = import.was_sent && import.was_absent;
            import.was_sent = true;

            let wall_ms = self.parts.clock.wall_ms();
            let mut terms = ImportOptions::at(import.record.written, wall_ms, may_have_created);
            // Only recent records may be stored as hints, and we cannot tell a record's age while
            // the hybrid clock is ahead of real time.
            terms.hints &= self.parts.clock.excessive_hlc_lead_ms().is_none();
            let placement = ring.placement(ring.token(&import.key).slot());
            let mut machine = ImportMachine::new(Arc::clone(placement), &import.record, terms);

            let inbox = ReplyInbox::new();
            let mut in_flight = RequestsInFlight::default();
            let reachability = self.reachability();
            let mut requests = machine.start(&reachability);
            let newer_topology = loop {
                self.send_import(import, &inbox, &mut in_flight, ring.epoch(), deadline, &requests);
                import.has_stored |= machine.has_stored();
                match machine.state() {
                    ImportState::Waiting => {}
                    ImportState::Decided(verdict) => return Ok(ImportOutcome::Done(verdict)),
                    ImportState::Refused(refusal) => return Ok(ImportOutcome::Refused(refusal)),
                    ImportState::ValueConflict => return Ok(ImportOutcome::ValueConflict),
                    ImportState::Failed if machine.failed_only_from_full_disks() => {
                        return Err(import_failure(&machine, FailureKind::DiskFull));
                    }
                    ImportState::Failed => {
                        return Err(import_failure(&machine, FailureKind::Unavailable));
                    }
                }

                requests = match in_flight.next_event(&inbox, deadline, &self.parts.health).await {
                    RequestEvent::Reply(_, Ok(ReplicaReply::WrongEpoch { topology })) => {
                        break topology;
                    }
                    RequestEvent::Reply(RequestTag::Hint { from, target, .. }, reply) => {
                        machine.on_hint_reply(from, target, &reply, &reachability)
                    }
                    RequestEvent::Reply(tag, reply) => {
                        machine.on_write_reply(tag.replying_node(), &reply, &reachability)
                    }
                    RequestEvent::NodesTimedOut(timed_out) => {
                        machine.on_replica_timeout(&timed_out, &reachability)
                    }
                    RequestEvent::DeadlinePassed => {
                        return Err(import_failure(&machine, FailureKind::TimedOut));
                    }
                };
            };

            ring = self.parts.adopt_topology(newer_topology, Level::Quorum, deadline).await?;
        }
    }

    fn send_import(
        &self,
        import: &ActiveImport,
        inbox: &Arc<ReplyInbox>,
        in_flight: &mut RequestsInFlight,
        epoch: Epoch,
        deadline: Deadline,
        requests: &[WriteToSend],
    ) {
        let now = Instant::now();
        let transfer_allowance = transfer_time(import.record.content_bytes());
        for outgoing in requests {
            let (to, request, tag) =
                write_request(*outgoing, import.key.clone(), import.record.clone(), 0);
            if let RequestTag::Hint { .. } = tag {
                self.metrics.fallback_requests.increment(1);
            }
            let timeout = self.parts.health.timeout_before(to, deadline.end());
            in_flight.on_sent(to, now, timeout + transfer_allowance);
            self.send(CallKind::Client, to, epoch, deadline, request, inbox.reply_to(tag.pack()));
        }
    }
}

fn has_value(record: &Record, value: &[u8]) -> bool {
    matches!(&record.content, Content::Value { bytes, .. } if bytes[..] == *value)
}

fn import_failure(machine: &ImportMachine, kind: FailureKind) -> Failure {
    Failure::with_replies(
        kind,
        Level::Quorum,
        machine.placement(),
        machine.acked(),
        machine.failures(),
    )
}
