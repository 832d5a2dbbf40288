//! Copies whole slots from other replicas, which happens in three situations:
//! - In a *rebuild*, an instance that replaces a member fetches all its slots before it serves any.
//! - In a topology change, a member catches up on the slots whose group changes (`catch_up`). If
//!   its disk is full, other nodes may take its place (`full_disk`).
//! - A replica fetches the slots for which it has missed a purge floor (`missed`).
//!
//! The replica must learn everything that was decided about a slot, that is, all records and
//! registers that a majority of the home replicas had. `protocol::topology::slot_sources` selects
//! sources that together hold all of that. This module merges their copies, keeping the newer
//! record, the higher promise, and the state accepted under the higher ballot.
//!
//! Invariants:
//! - A new instance rejects all requests until it has every slot, even across restarts
//!   (`identity.rebuilding`). It neither votes nor serves reads, and does not count toward any
//!   consistency level. In the meantime, fallbacks store hints for it.
//! - A source must be at the same epoch. It then rejects requests from older epochs, which still
//!   count on the old instance, and it flushes those that it has accepted before it replies.
//! - A replica that is being rebuilt cannot be a source. If too few sources reply, the slot is
//!   retried later while the other slots continue.
//! - A new epoch restarts the transfer, because a source may have been replaced.
//! - A recovery cuts a running rebuild short: the new topology accepts the rows fetched so far
//!   (`protocol::topology::recovery`), and the member catches up on the rest. This does not apply
//!   to a rebuild that starts later in the same epoch, because that one may follow a new data loss.
//! - Rows left from a backup or an interrupted rebuild are only used to save bandwidth (see
//!   `existing_rows`).
//!
//! Caveats:
//! - With a replication factor of 1 there is no source, so the slots contain only what a backup
//!   provided. The loss is logged and recorded in the topology.
//! - If too many members are rebuilt at the same time, a slot may not have enough sources. They
//!   then wait for each other until an operator recovers the cluster (`consensus::recover`). The
//!   readiness check and the log show which slot is stuck.

mod catch_up;
mod compare;
mod dead_leaver;
mod existing_rows;
mod full_disk;
mod missed;
mod pending;
mod serve;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::metrics::{self, Counter, DIRECTIONS, Gauge};
use a3_ports::{MergeLogging, PeerError, PeerReply, PeerRequest, SlotEntry, StoreError};
use a3_protocol::repair::missed_floors::has_missed_purge;
use a3_protocol::topology::recovery;
use a3_protocol::topology::ring::Ring;
use a3_protocol::topology::slot_sources::SlotSources;
use a3_types::{Epoch, Floor, Key, LeafSet, NodeNum, Record, Slot, Token};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::advice;
use super::consensus::TopologyConsensus;
use crate::parts::NodeParts;
use crate::shared::hint_backlog::HintBacklog;
use crate::shared::throttle::BackgroundThrottle;
use existing_rows::ExistingRows;
use pending::{FetchPass, FetchStep, PendingSlot, TransferStatus};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a transfer may go without completing a slot before we log what it is waiting for.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(60);
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// The pause before the remaining slots are tried again.
const RETRY_DELAY_MS: u64 = 200;
const RETRY_JITTER_MS: u64 = 300;

metrics::table! {
    TRANSFER_SLOTS: Gauge = "a3_transfer_slots_pending",
        "Number of slots that this node must still fetch to complete a rebuild or topology change.";
    TRANSFER_KEYS: Counter = "a3_transfer_keys_total",
        "Keys sent to or received from peers during rebuilds and topology changes.",
        direction: DIRECTIONS;
    TRANSFER_DROPPED: Counter = "a3_transfer_keys_dropped_total",
        "Keys discarded while rebuilding this node from a backup because they were overwritten or \
         deleted after the backup was taken.";
}

/// Fetches slots from other members, and handles their requests for this node's slots.
pub(crate) struct SlotTransfer {
    parts: NodeParts,
    /// Waits until the replica has passed all requests from older epochs to the store.
    drain_older_epochs: Box<dyn Fn() + Send + Sync>,
    consensus: Arc<TopologyConsensus>,
    hint_backlog: Arc<HintBacklog>,
    status: Mutex<TransferStatus>,
    /// The epoch of the last progress report, and a time at which all older requests were on disk.
    flushed_at: Mutex<Option<(Epoch, Instant)>>,
    metrics: Metrics,
}

#[derive(Debug)]
struct Metrics {
    slots: Gauge,
    entries_sent: Counter,
    entries_received: Counter,
    rows_dropped: Counter,
}

impl Metrics {
    fn new() -> Self {
        let keys = |direction| metrics::counter(TRANSFER_KEYS, &[("direction", direction)]);
        let slots = metrics::gauge(TRANSFER_SLOTS, &[]);
        let dropped = metrics::counter(TRANSFER_DROPPED, &[]);
        Self {
            slots,
            entries_sent: keys("sent"),
            entries_received: keys("received"),
            rows_dropped: dropped,
        }
    }
}

/// Why a slot was not fetched from a source.
enum FetchError {
    /// The source is at a different epoch.
    EpochMismatch(Epoch),
    Peer(PeerError),
    Store(StoreError),
}

/// A verified page of a slot.
struct FetchedPage {
    entries: Vec<(Token, SlotEntry)>,
    /// The source's purge floor.
    floor: Floor,
    /// The key after which the next page starts, if there is one.
    next: Option<Key>,
    /// Whether the source stores results under idempotency keys. Only the last page says so.
    has_results: bool,
}

impl SlotTransfer {
    pub(crate) fn new(
        parts: &NodeParts,
        consensus: &Arc<TopologyConsensus>,
        hint_backlog: &Arc<HintBacklog>,
        drain_older_epochs: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            drain_older_epochs: Box::new(drain_older_epochs),
            consensus: Arc::clone(consensus),
            hint_backlog: Arc::clone(hint_backlog),
            status: Mutex::default(),
            flushed_at: Mutex::default(),
            metrics: Metrics::new(),
        })
    }

    /// Describes the progress of the rebuild, or returns `None` if the node is not being rebuilt.
    pub(crate) fn rebuild_status(&self) -> Option<String> {
        if !self.parts.routing.is_rebuilding() {
            return None;
        }

        let TransferStatus { slots, slots_done: done, stall_description: stuck, .. } =
            &*self.status.lock();
        let stuck = stuck.as_ref().map_or_else(String::new, |reason| format!("; {reason}"));
        Some(format!(
            "is a new instance and is fetching its slots from the other members: {done} of {slots} \
             are complete{stuck}"
        ))
    }

    /// Rebuilds this replica if necessary, and returns once it may serve its slots.
    ///
    /// # Errors
    /// Fails if the store does. The fetched rows are kept, and the rebuild resumes after a restart.
    pub(crate) async fn rebuild(&self) -> Result<(), StoreError> {
        if !self.parts.routing.is_rebuilding() {
            return Ok(());
        }

        tracing::info!("{} is fetching its slots from the other members", self.parts.me);
        let start_epoch = self.parts.routing.epoch();
        while !recovery::happened_between(start_epoch, self.parts.routing.epoch())
            && !self.consensus.record_unreplicated_slots_as_lost().await
        {
            sleep(Duration::from_millis(RETRY_DELAY_MS)).await;
        }

        // Start over whenever the epoch changes.
        while !self.fetch_all(start_epoch).await? {}

        // Watchers must not see the fetched rows as new changes. Clearing the log is safe, because
        // a replica serves no watches while it is being rebuilt.
        self.parts.store.changes().clear();
        self.parts.store.update_identity(Box::new(|identity| identity.rebuilding = false)).await?;
        self.parts.routing.set_rebuilding(false);
        self.metrics.slots.set(0.0);
        tracing::info!("{} has fetched all of its slots", self.parts.me);
        Ok(())
    }

    /// Fetches all of this node's slots, unless the cluster has been recovered since `start_epoch`.
    /// Returns `false` if a new epoch interrupted the transfer.
    async fn fetch_all(&self, start_epoch: Epoch) -> Result<bool, StoreError> {
        let mut epoch = self.parts.routing.follow_epoch();
        let Some(ring) = self.parts.routing.ring() else {
            // Without a ring, this node has been replaced by another instance and is about to stop.
            epoch.changed().await;
            return Ok(false);
        };
        if recovery::happened_between(start_epoch, ring.epoch()) {
            return Ok(true);
        }

        let sources = |slot: Slot| SlotSources::for_rebuild(ring.placement(slot), self.parts.me);
        let slots = Slot::all().map(|slot| PendingSlot::new(slot, sources(slot))).collect();
        self.fetch(&ring, slots).await
    }

    /// Retries the slots until all are fetched. Returns `false` if the epoch changes first.
    async fn fetch(
        &self,
        ring: &Ring,
        mut remaining: Vec<PendingSlot>,
    ) -> Result<bool, StoreError> {
        *self.status.lock() = TransferStatus::begin(ring.epoch(), remaining.len());
        let mut warn_at = Instant::now() + STALL_WARNING_DELAY;

        loop {
            let count_before = remaining.len();
            remaining = match self.fetch_pass(ring, remaining).await? {
                Some(remaining) => remaining,
                None => return Ok(false),
            };

            let stuck = remaining.iter().find_map(PendingSlot::stall_reason);
            self.status.lock().stall_description.clone_from(&stuck);
            if remaining.is_empty() {
                return Ok(self.parts.routing.epoch() == ring.epoch());
            }

            let now = Instant::now();
            if remaining.len() < count_before {
                warn_at = warn_at.max(now + STALL_WARNING_DELAY);
            }
            if now >= warn_at {
                warn_at = now + STALL_WARNING_INTERVAL;
                let stuck = stuck.unwrap_or_default();
                tracing::warn!(
                    slots = remaining.len(),
                    %stuck,
                    "the slot transfer is waiting for sources; see docs/operations/recover.md"
                );
            }

            let pause = RETRY_DELAY_MS + self.parts.entropy.below(RETRY_JITTER_MS);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Tries each slot once. Returns the incomplete ones, or `None` if the epoch has changed.
    async fn fetch_pass(
        &self,
        ring: &Ring,
        mut slots: Vec<PendingSlot>,
    ) -> Result<Option<Vec<PendingSlot>>, StoreError> {
        // We skip a source for the rest of the pass once it fails, so that a dead source costs only
        // one timeout. Slots with fewer failures go first, so that a slot that always fails cannot
        // keep the others from using that source.
        let mut pass = FetchPass::default();
        self.skip_dead_leaving_member(ring, &mut slots).await;
        slots.sort_by_key(|pending| pending.failure_count);

        let mut remaining = Vec::new();
        for mut pending in slots {
            self.metrics.slots.set(self.status.lock().remaining() as f64);
            if self.fetch_or_substitute(ring, &mut pending, &mut pass).await? {
                self.status.lock().on_slot_done();
            } else {
                remaining.push(pending);
            }
            if self.parts.routing.epoch() != ring.epoch() {
                return Ok(None);
            }
        }
        Ok(Some(remaining))
    }

    /// Fetches one slot from as many sources as necessary. Returns whether the slot is complete.
    async fn fetch_slot(
        &self,
        ring: &Ring,
        pending: &mut PendingSlot,
        failed_sources: &mut BTreeSet<NodeNum>,
    ) -> Result<bool, StoreError> {
        let slot = pending.slot;
        if !ring.placement(slot).is_home(self.parts.me) {
            return Ok(true);
        }

        if pending.needs_no_source() {
            if self.parts.routing.is_rebuilding() {
                self.log_lost_slot(slot);
            }
            return Ok(true);
        }

        let mut existing = match pending.existing_rows.take() {
            Some(existing) => existing,
            None => {
                let existing = self.inspect_existing_rows(ring, slot, pending.floor).await;
                pending.step = if existing.drops_before_fetch() {
                    FetchStep::Compare
                } else {
                    FetchStep::Fetch
                };
                existing
            }
        };

        loop {
            if !self.fetch_from_sources(ring, pending, &mut existing, failed_sources).await? {
                pending.existing_rows = Some(existing);
                return Ok(false);
            }

            pending.finished_sources.clear();
            match pending.step {
                FetchStep::Compare => {
                    self.drop_rows_below_floor(ring, slot, &mut existing).await?;
                    pending.step = FetchStep::Fetch;
                }
                FetchStep::Fetch if existing.is_floor_current() => {
                    self.drop_rows_absent_from_sources(ring, slot, &existing).await?;
                    return Ok(true);
                }
                // A purge ran during the transfer, so more of the existing rows may be obsolete.
                // Start over, and remember the new floor in case the next sources lack it. This is
                // cheap, because most rows are already here.
                FetchStep::Fetch => {
                    pending.floor = existing.floor;
                    self.store_floor(slot, pending.floor, &existing).await?;
                    return Ok(false);
                }
            }
        }
    }

    fn log_lost_slot(&self, slot: Slot) {
        let leaf_sums = self.parts.store.leaf_sums(slot);
        let keys = leaf_sums.map_or(0, |sums| sums.iter().map(|sum| sum.records).sum());
        tracing::error!(
            %slot,
            keys,
            "no other member has a copy of this slot; only the keys already on this node survive"
        );
    }

    /// Runs the current phase of the slot's transfer (compare or fetch) against each source replica
    /// in turn. Returns whether the phase has succeeded with enough of them.
    async fn fetch_from_sources(
        &self,
        ring: &Ring,
        pending: &mut PendingSlot,
        existing: &mut ExistingRows,
        failed_sources: &mut BTreeSet<NodeNum>,
    ) -> Result<bool, StoreError> {
        let slot = pending.slot;
        for source in pending.sources.all().to_vec() {
            if pending.has_enough_sources() {
                return Ok(true);
            }
            if pending.finished_sources.contains(&source) || failed_sources.contains(&source) {
                continue;
            }

            let result = match pending.step {
                FetchStep::Compare => self.compare_with_source(ring, slot, source, existing).await,
                FetchStep::Fetch => self.fetch_from(ring, slot, source, existing).await,
            };
            let Err(error) = result else {
                pending.finished_sources.insert(source);
                continue;
            };

            self.on_source_failure(ring, pending, source, error).await?;
            failed_sources.insert(source);
            if self.parts.routing.epoch() != ring.epoch() {
                return Ok(false);
            }
        }
        Ok(pending.has_enough_sources())
    }

    /// Notes why a slot was not fetched from `source`. An error of the local store is returned.
    async fn on_source_failure(
        &self,
        ring: &Ring,
        pending: &mut PendingSlot,
        source: NodeNum,
        error: FetchError,
    ) -> Result<(), StoreError> {
        let mut reason = match error {
            FetchError::Store(error) => return Err(error),
            FetchError::EpochMismatch(theirs) => self.align_epochs(ring, source, theirs).await,
            FetchError::Peer(error) => error.to_string(),
        };

        let slot = pending.slot;
        tracing::debug!(%slot, %source, why = %reason, "cannot fetch a slot from a source replica");
        if !self.parts.routing.is_rebuilding() {
            reason = advice::mention_full_disk(&self.parts, ring.topology(), source, reason);
        }

        pending.failure_count = pending.failure_count.saturating_add(1);
        pending.last_failure = Some((source, reason));
        Ok(())
    }

    /// Gives the newer topology to whichever of us lacks it. Returns why `peer` could not answer.
    async fn align_epochs(&self, ring: &Ring, peer: NodeNum, theirs: Epoch) -> String {
        if theirs > ring.epoch() {
            self.consensus.fetch_from(peer).await;
        } else {
            self.consensus.publish(std::iter::once(peer)).await;
        }
        format!("it has a different topology (epoch {theirs})")
    }

    /// Stores fetched entries. They count as progress only then, because a full disk refuses the
    /// same page again and again.
    async fn store_entries(
        &self,
        entries: Vec<(Token, SlotEntry)>,
        logging: MergeLogging,
    ) -> Result<(), StoreError> {
        let size = |(_, (key, record, _)): &(Token, SlotEntry)| {
            key.as_bytes().len() + record.as_ref().map_or(0, Record::content_bytes)
        };
        let keys = entries.len() as u64;
        let bytes = entries.iter().map(size).sum::<usize>() as u64;
        self.parts.store.merge_slot(entries, logging).await?;

        self.metrics.entries_received.increment(keys);
        let mut status = self.status.lock();
        status.keys += keys;
        status.bytes += bytes;
        Ok(())
    }

    /// Fetches a slot's rows from one replica, and then stores that replica's purge floor.
    async fn fetch_from(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        existing: &mut ExistingRows,
    ) -> Result<(), FetchError> {
        let floor = self.fetch_rows(ring, slot, source, existing).await?;
        self.store_floor(slot, floor, existing).await.map_err(FetchError::Store)
    }

    /// Stores the purge floor that a source replica reported. Does nothing if we already owned the
    /// slot and missed the purge, because our obsolete rows must be dropped first. The [`missed`]
    /// module handles that case.
    async fn store_floor(
        &self,
        slot: Slot,
        floor: Floor,
        existing: &ExistingRows,
    ) -> Result<(), StoreError> {
        let store = &self.parts.store;
        let is_missed = has_missed_purge(&store.floor(slot), floor.written);
        if floor == Floor::default() || (existing.was_already_replica && is_missed) {
            return Ok(());
        }
        store.raise_floors(vec![(slot, floor)]).await
    }

    /// Fetches all pages of a slot from one source, and returns the source's purge floor.
    async fn fetch_rows(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        existing: &mut ExistingRows,
    ) -> Result<Floor, FetchError> {
        let leaves = self.leaves_to_fetch(ring, slot, source, existing).await?;
        existing.on_request(&leaves);
        let was_home = ring.placement(slot).was_home(self.parts.me);
        let logging = if was_home { MergeLogging::Logged } else { MergeLogging::Unlogged };

        let mut throttle = BackgroundThrottle::new(&self.parts.served);
        let mut after: Option<Key> = None;
        let mut highest_floor = Floor::default();
        loop {
            let FetchedPage { entries, floor, next, has_results } =
                self.fetch_page(ring, slot, source, leaves, after).await?;
            highest_floor = highest_floor.merge(&floor);

            if !entries.is_empty() {
                existing.on_received(&entries);
                self.store_entries(entries, logging).await.map_err(FetchError::Store)?;
            }
            if has_results {
                self.fetch_idempotency_results(ring, slot, source).await?;
            }

            throttle.finish_step().await;
            match next {
                Some(key) => after = Some(key),
                None => break,
            }
        }

        existing.raise_floor(&highest_floor);
        existing.has_fetched = true;
        Ok(highest_floor)
    }

    async fn fetch_page(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        leaves: LeafSet,
        after: Option<Key>,
    ) -> Result<FetchedPage, FetchError> {
        let request = PeerRequest::FetchSlot { epoch: ring.epoch(), slot, leaves, after };
        let reply = self.parts.call_member(source, request, CALL_TIMEOUT).await;
        match reply.map_err(FetchError::Peer)? {
            PeerReply::SlotPage { entries, floor, next, has_results } => {
                let entries = verify_entries(ring, slot, entries)?;
                Ok(FetchedPage { entries, floor, next, has_results })
            }
            PeerReply::WrongEpoch { epoch } => Err(FetchError::EpochMismatch(epoch)),
            _ => Err(protocol_error("expected a page of slot entries in the reply")),
        }
    }

    /// Fetches from one source the results that are stored under idempotency keys in this slot.
    async fn fetch_idempotency_results(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
    ) -> Result<(), FetchError> {
        let mut after = None;
        loop {
            let request = PeerRequest::FetchResults { epoch: ring.epoch(), slot, after };
            let results = match self.parts.call_member(source, request, CALL_TIMEOUT).await {
                Ok(PeerReply::Results(results)) => results,
                Ok(PeerReply::WrongEpoch { epoch }) => {
                    return Err(FetchError::EpochMismatch(epoch));
                }
                Ok(_) => {
                    return Err(protocol_error(
                        "expected a page of idempotency records in the reply",
                    ));
                }
                Err(error) => return Err(FetchError::Peer(error)),
            };

            let Some((last, _)) = results.last() else { return Ok(()) };
            after = Some(*last);
            self.parts.store.merge_results(slot, results).await.map_err(FetchError::Store)?;
        }
    }
}

/// Checks that the entries are intact and belong to `slot`, and pairs each with its token.
fn verify_entries(
    ring: &Ring,
    slot: Slot,
    entries: Vec<SlotEntry>,
) -> Result<Vec<(Token, SlotEntry)>, FetchError> {
    let mut verified = Vec::with_capacity(entries.len());
    for (key, record, register) in entries {
        let token = ring.token(&key);
        let accepted_record =
            register.as_ref().and_then(|register| register.accepted.as_ref()?.record.as_ref());
        let is_intact = record.iter().chain(accepted_record).all(|record| record.is_intact(&key));
        if token.slot() != slot || !is_intact {
            return Err(protocol_error(
                "the page contains a damaged record or a key from another slot",
            ));
        }

        verified.push((token, (key, record, register)));
    }
    Ok(verified)
}

fn protocol_error(message: &str) -> FetchError {
    FetchError::Peer(PeerError::Protocol(message.to_owned()))
}

fn refusal_error(reason: String) -> PeerError {
    PeerError::Refused(reason)
}
