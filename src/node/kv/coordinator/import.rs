//! Writes a record of an import, with the version that it already has or with a new one. One record
//! may need several attempts. The state machine in `protocol::quorum::import` decides what the
//! replies mean, and keeps purged keys from coming back.
//!
//! Invariants:
//! - Every attempt begins with a quorum read. It sends nothing if a majority has this version or a
//!   newer record. If the key has another content with the same version, the record is rejected. A
//!   value that was written later is newer, whatever its version; see [`ActiveImport::written`]. A
//!   tombstone that is new to the key is stored as if it were written now, so that it lives for a
//!   whole grace period.
//! - A key without a record takes no version up to the greatest one that its slot has purged. The
//!   time of writing does not count here, because a tombstone gets a new one.
//! - A new record gets one version only. If an attempt may have stored the record, the next attempt
//!   imports the same one. Another version would supersede writes that were made in between.
//! - Some replicas may store a record that others always reject because of their purge floor. The
//!   import then replaces it with a tombstone before it returns a result. This includes copies of
//!   an earlier attempt whose replies were lost. An attempt is therefore a task of its own: it runs
//!   until its deadline even if the client disconnects.
//!
//! Caveats:
//! - Such copies remain if the node stops before it has replaced them, or if no attempt gets a
//!   result. A tombstone that cannot be written before the deadline is retried only while the
//!   client waits.
//! - A conditional write between the read and the import's own write may get the same version
//!   (`protocol::quorum::import`).

use std::cmp::Ordering;
use std::sync::Arc;

use a3_ports::{CallKind, Refusal, ReplicaReply};
use a3_protocol::quorum::{
    ImportMachine, ImportState, ImportTerms, ImportVerdict, WriteMachine, WriteToSend,
};
use a3_protocol::topology::ring::Ring;
use a3_types::{Content, Epoch, Hlc, Key, Level, NewContent, Record, Version};
use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use super::Coordinator;
use super::active_write::write_request;
use super::in_flight::{Arrival, RequestTag, RequestsInFlight};
use crate::kv::request::{Failure, FailureKind, Get, Put, ReadPurpose, ReadResult};
use crate::shared::reply_inbox::ReplyInbox;
use crate::trace;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImportOutcome {
    Done(ImportVerdict),
    /// A new record is stored, and the key had a value before.
    Replaced,
    /// The replicas reject the record.
    Refused(Refusal),
    /// The key has another content with the same version.
    Differs,
}

/// Why the cluster lacks the value of an older line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftOut {
    /// The key has another value.
    Changed,
    /// The key has a tombstone.
    Deleted,
    /// The slot has purged tombstones. Nobody knows whether one of them was of this key.
    Purged,
}

/// A record that is being imported, with the state that its attempts share.
#[derive(Debug)]
pub(crate) struct ActiveImport {
    key: Key,
    record: Record,
    /// When the record of the line was written. Versions order only the writes of one cluster, so a
    /// stored value is also compared by this time. A stored tombstone is not, because an imported
    /// tombstone has the time of its import.
    written: Hlc,
    /// An attempt has asked the home replicas to store the record.
    tried: bool,
    /// Before the first attempt, a majority had no value, but perhaps a tombstone.
    absent: bool,
    /// An attempt has stored the record on some replica.
    has_stored: bool,
    /// The tombstone that must replace the record before the import returns a result, because some
    /// replicas have the record and others always reject it.
    pub(super) replacement: Option<Record>,
    /// The reason by the last read, if the record turns out to be older.
    left_out: Option<LeftOut>,
}

impl ActiveImport {
    /// `written` is the time at which the line was written. `record` may be the expiry tombstone of
    /// its value.
    pub(crate) fn new(key: Key, record: Record, written: Hlc) -> Self {
        Self {
            key,
            record,
            written,
            tried: false,
            absent: false,
            has_stored: false,
            replacement: None,
            left_out: None,
        }
    }

    /// Explains the verdict `Older`. `None` if no value is missing because of it.
    pub(crate) fn left_out(&self) -> Option<LeftOut> {
        let reason = if self.replacement.is_some() { Some(LeftOut::Purged) } else { self.left_out };
        reason.filter(|_| !self.record.is_tombstone())
    }

    fn compare(&mut self, existing: Option<&Record>, purged_up_to: Version) {
        let line = &self.record;
        self.left_out = match existing.map(|record| (record.version, &record.content)) {
            None if line.version <= purged_up_to => Some(LeftOut::Purged),
            // An earlier import has taken the line back.
            Some((version, _)) if version == line.version.expiry() => Some(LeftOut::Purged),
            Some((_, Content::Tombstone)) => Some(LeftOut::Deleted),
            Some((version, Content::Value { bytes, .. }))
                if version != line.version
                    && matches!(&line.content, Content::Value { bytes: same, .. } if same == bytes) =>
            {
                None
            }
            _ => Some(LeftOut::Changed),
        };
    }

    /// Returns the state for a record that an attempt may have stored already.
    fn sent(key: Key, record: Record) -> Self {
        let written = record.written;
        Self { tried: true, has_stored: true, ..Self::new(key, record, written) }
    }
}

impl Coordinator {
    /// Makes one attempt to write a new record. `sent` has what an earlier attempt may have stored,
    /// and is `None` at first.
    ///
    /// # Errors
    /// As [`Self::put`] and [`Self::import_until_deadline`].
    pub(crate) async fn import_new(
        self: &Arc<Self>,
        put: Put,
        sent: &mut Option<Arc<Mutex<ActiveImport>>>,
    ) -> Result<ImportOutcome, Failure> {
        if let Some(of) = sent {
            return self.import(of, put.deadline).await;
        }
        let key = put.key.clone();
        let mut record = None;
        let is_value = put.content != NewContent::Tombstone;
        let result = self.put_recorded(put, &mut record).await;
        *sent = record.map(|record| Arc::new(Mutex::new(ActiveImport::sent(key, record))));
        let replaces = !result?.created && is_value;
        Ok(if replaces {
            ImportOutcome::Replaced
        } else {
            ImportOutcome::Done(ImportVerdict::Stored)
        })
    }

    /// Makes one attempt to write the record if the key has nothing newer. Attempts may be
    /// repeated. An attempt runs until its deadline even if the caller is dropped. It can then
    /// still replace copies that must not remain.
    ///
    /// # Errors
    /// As [`Self::import_until_deadline`].
    pub(crate) async fn import(
        self: &Arc<Self>,
        import: &Arc<Mutex<ActiveImport>>,
        deadline: Instant,
    ) -> Result<ImportOutcome, Failure> {
        let (sender, receiver) = oneshot::channel();
        let coordinator = Arc::clone(self);
        let import = Arc::clone(import);
        let attempt = async move {
            let result =
                coordinator.import_until_deadline(&mut *import.lock().await, deadline).await;
            // The send fails if the caller was dropped. Nothing else needs the result.
            let _ = sender.send(result);
        };
        self.parts.spawn.spawn(Box::pin(trace::carried(trace::current(), attempt)));
        // The task ended without a result, so the node is stopping.
        receiver
            .await
            .unwrap_or_else(|_| Err(Failure::unsent(FailureKind::NotReady, Level::Quorum)))
    }

    /// Makes one attempt to import the record, and replaces copies that must not remain.
    ///
    /// # Errors
    /// A majority of home replicas did not reply in time, this node's clock is wrong, or the node
    /// is not ready. Some replicas may have the record.
    pub(super) async fn import_until_deadline(
        &self,
        import: &mut ActiveImport,
        deadline: Instant,
    ) -> Result<ImportOutcome, Failure> {
        let ring = self.parts.ring_for(Level::Quorum)?;
        self.check_clock(&ring, &import.key, Level::Quorum, deadline).await?;
        if import.replacement.is_none() {
            let imported = match self.find_existing(import, deadline).await? {
                Some(imported) => imported,
                None => self.import_once(import, Arc::clone(&ring), deadline).await?,
            };
            match imported {
                ImportOutcome::Done(ImportVerdict::Older { take_back: true }) => {
                    let written = import.record.written.max(self.now());
                    import.replacement = Some(Record::seal(
                        &import.key,
                        import.record.version.expiry(),
                        written,
                        Content::Tombstone,
                    ));
                }
                ImportOutcome::Done(ImportVerdict::Unchanged) if import.has_stored => {
                    return Ok(ImportOutcome::Done(ImportVerdict::Stored));
                }
                ImportOutcome::Done(ImportVerdict::Older { .. }) if import.tried => {
                    // The key or its floor has changed since the read, so the reason is another one.
                    self.find_existing(import, deadline).await?;
                    return Ok(imported);
                }
                imported => return Ok(imported),
            }
        }
        if let Some(replacement) = import.replacement.clone() {
            let placement = ring.placement(ring.token(&import.key).slot());
            let machine =
                WriteMachine::write_back(Arc::clone(placement), Level::Quorum, &replacement, &[]);
            self.write_back(
                machine,
                import.key.clone(),
                replacement,
                CallKind::ReadRepair,
                ring.epoch(),
                deadline,
            )
            .await?;
        }
        Ok(ImportOutcome::Done(ImportVerdict::Older { take_back: true }))
    }

    /// Returns a time that no purge floor has reached. Floors follow a hybrid clock that is ahead.
    fn now(&self) -> Hlc {
        Hlc::from_ms(self.parts.clock.wall_ms()).max(self.parts.clock.last().next())
    }

    /// Checks whether a majority already has the record, another content with its version, or
    /// something newer. Otherwise a tombstone gets the current time as its time of writing. It
    /// keeps that time in all later attempts.
    async fn find_existing(
        &self,
        import: &mut ActiveImport,
        deadline: Instant,
    ) -> Result<Option<ImportOutcome>, Failure> {
        let get = Get {
            key: import.key.clone(),
            level: Level::Quorum,
            deadline,
            purpose: ReadPurpose::Value,
        };
        let ReadResult { record: existing, purged_up_to, .. } = self.read(get).await?;
        import.compare(existing.as_ref(), purged_up_to);
        let found = |verdict| Ok(Some(ImportOutcome::Done(verdict)));
        if let Some(existing) = &existing {
            match existing.version.cmp(&import.record.version) {
                Ordering::Greater => return found(ImportVerdict::Older { take_back: false }),
                Ordering::Equal if existing.content != import.record.content => {
                    return Ok(Some(ImportOutcome::Differs));
                }
                // An earlier attempt may have stored it, and the floor of a replica that did not
                // reply may cover it.
                _ if import.tried => {}
                Ordering::Equal => return found(ImportVerdict::Unchanged),
                Ordering::Less if !existing.is_tombstone() && existing.written > import.written => {
                    return found(ImportVerdict::Older { take_back: false });
                }
                // The line is the expiry tombstone of this value, but the clocks of the other
                // cluster were ahead. The value is live here and may be a lock. It expires by the
                // clocks of this cluster.
                Ordering::Less
                    if existing
                        .expiry_tombstone(&import.key)
                        .is_some_and(|end| end.version == import.record.version) =>
                {
                    return found(ImportVerdict::Unchanged);
                }
                Ordering::Less => {}
            }
        }
        if !import.tried {
            if existing.is_none() && import.record.version <= purged_up_to {
                return found(ImportVerdict::Older { take_back: false });
            }
            import.absent = existing.is_none_or(|existing| existing.is_tombstone());
            if import.record.is_tombstone() {
                let version = import.record.version;
                let written = import.record.written;
                let written = written.max(self.now());
                import.record = Record::seal(&import.key, version, written, Content::Tombstone);
            }
        }
        Ok(None)
    }

    async fn import_once(
        &self,
        import: &mut ActiveImport,
        mut ring: Arc<Ring>,
        deadline: Instant,
    ) -> Result<ImportOutcome, Failure> {
        loop {
            let placement = ring.placement(ring.token(&import.key).slot());
            let planted = std::mem::replace(&mut import.tried, true) && import.absent;
            let mut terms =
                ImportTerms::at(import.record.written, self.parts.clock.wall_ms(), planted);
            // While the hybrid clock is ahead, old records look recent.
            terms.hints &= self.parts.clock.hybrid_ahead_ms().is_none();
            let mut machine = ImportMachine::new(Arc::clone(placement), &import.record, terms);
            let inbox = ReplyInbox::new();
            let mut flight = RequestsInFlight::default();
            let reachability = |n| self.parts.health.reachability(n);
            let mut asks = machine.start(&self.asking());
            let newer = loop {
                self.send_import(import, &inbox, &mut flight, (ring.epoch(), deadline), &asks);
                import.has_stored |= machine.has_stored();
                match machine.state() {
                    ImportState::Waiting => {}
                    ImportState::Decided(imported) => return Ok(ImportOutcome::Done(imported)),
                    ImportState::Refused(refusal) => return Ok(ImportOutcome::Refused(refusal)),
                    ImportState::Differs => return Ok(ImportOutcome::Differs),
                    ImportState::Failed if machine.disks_full() => {
                        return Err(failure(&machine, FailureKind::DiskFull));
                    }
                    ImportState::Failed => return Err(failure(&machine, FailureKind::Unavailable)),
                }
                asks = match flight.arrival(&inbox, deadline, &self.parts.health).await {
                    Arrival::Answer(_, Ok(ReplicaReply::WrongEpoch { topology })) => {
                        break topology;
                    }
                    Arrival::Answer(RequestTag::Hint { from, target, .. }, reply) => {
                        machine.on_hint(from, target, &reply, &reachability)
                    }
                    Arrival::Answer(tag, reply) => {
                        machine.on_write(tag.from(), &reply, &reachability)
                    }
                    Arrival::Silence(silent) => machine.on_silence(&silent, &reachability),
                    Arrival::Deadline => return Err(failure(&machine, FailureKind::TimedOut)),
                };
            };
            ring = self.parts.adopt_for(newer, Level::Quorum, deadline).await?;
        }
    }

    fn send_import(
        &self,
        import: &ActiveImport,
        inbox: &Arc<ReplyInbox>,
        flight: &mut RequestsInFlight,
        (epoch, deadline): (Epoch, Instant),
        asks: &[WriteToSend],
    ) {
        let now = Instant::now();
        for ask in asks {
            let (to, request, tag) =
                write_request(*ask, import.key.clone(), import.record.clone(), 0);
            if let RequestTag::Hint { .. } = tag {
                self.metrics.fallback_requests.increment(1);
            }
            flight.sent(to, now, self.parts.health.timeout(to));
            self.send(CallKind::Client, to, epoch, deadline, request, inbox.reply_to(tag.pack()));
        }
    }
}

fn failure(machine: &ImportMachine, kind: FailureKind) -> Failure {
    Failure::with_replies(
        kind,
        Level::Quorum,
        machine.placement(),
        machine.acked(),
        machine.failed(),
    )
}
