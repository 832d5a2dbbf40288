//! The scrub slowly reads every row once a day, so that damage is found while the other replicas
//! can still repair it. If a damaged row is rejecting writes, its slot is scrubbed right away,
//! because a corrupt version could otherwise block clients from ever replacing the row.
//! Other damage that the node already knows about is left to `early_scrub`.
//!
//! The stored hashes change only when a record is written, so the scrub can detect damage by
//! hashing the rows again. It syncs the affected leaves with the slot's other home replicas, and
//! then recomputes the slot's hashes.
//!
//! Invariants:
//! - A damaged row is replaced with the newest copy on the other home replicas, once all of them
//!   have replied. If the row claims a newer version, that version is corrupt or exists only here.
//! - If all of them have replied and none has a copy, the row is deleted. Either its key is corrupt
//!   and was never written, or the record never reached a second disk.
//! - The promise in a damaged register is lost, because no other replica knows it. The whole
//!   database is then set aside, but only if every other member is reachable and has this node's
//!   records, and no slots are moving.
//! - If a row's key does not belong to its slot, either column may be corrupt. Before the row is
//!   deleted, we therefore sync both the whole slot and the leaf that the key hashes to.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_ports::{LeafContents, MergeLogging, PeerRequest, StoreError};
use a3_protocol::repair::hashtree;
use a3_protocol::topology::ring::Ring;
use a3_types::{Leaf, NodeNum, Slot, SlotSet, Span};
use tokio::time::{Instant, sleep};

use super::task::{NewestRecords, RoundTask};
use super::{AntiEntropy, RoundError};
use crate::repair::operations::OperationProgress;
use crate::shared::event_log::EventKind;

/// How often to check for slots that are rejecting writes. This also delays the first scrub, so
/// that bootstrap and hinted handoff go first.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The time between the end of one scrub and the start of the next.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// How soon to scrub again after finding damage or hitting a read error, in case the problem
/// persists.
const SCRUB_RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after each slot is this multiple of the time spent scrubbing the slot, but at least
/// [`PAUSE_MIN`].
pub(super) const PAUSE_TO_WORK_RATIO: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// The damaged parts of a slot.
#[derive(Debug, Default, PartialEq)]
pub(super) struct DamagedRows {
    leaves: BTreeSet<Leaf>,
    /// The raw slot and key columns of the damaged rows.
    rows: Vec<(i64, Vec<u8>)>,
    /// Whether a Paxos register is damaged, in which case its promised ballot is unknown.
    has_damaged_register: bool,
}

#[derive(Debug, Default)]
struct ScrubResult {
    damaged_leaves: usize,
    has_damaged_register: bool,
    /// Set if a slot could not be read for a reason other than corruption.
    read_error: Option<StoreError>,
}

impl AntiEntropy {
    /// Scrubs all slots once a day. A slot that is rejecting writes is scrubbed within seconds.
    pub(super) async fn scrub_loop(&self) {
        let mut next_full_scrub = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if self.parts.routing.ring().is_none() {
                continue;
            }

            let is_full_scrub = Instant::now() >= next_full_scrub;
            let slots =
                if is_full_scrub { SlotSet::ALL } else { self.parts.store.totals().rejecting };
            let result = self.scrub(slots).await;
            self.log_scrub_problems(&result);
            if !is_full_scrub {
                continue;
            }

            self.check_key_list().await;
            if result.has_damaged_register {
                self.set_aside_database().await;
            }

            let is_clean = result.damaged_leaves == 0 && result.read_error.is_none();
            next_full_scrub =
                Instant::now() + if is_clean { SCRUB_INTERVAL } else { SCRUB_RETRY_INTERVAL };
            if result.read_error.is_none() {
                let now_ms = self.parts.clock.wall_ms();
                self.last_scrub_ms.store(now_ms, Ordering::Relaxed);
                self.metrics.last_scrub.set(now_ms as f64 / 1000.0);
            }
        }
    }

    fn log_scrub_problems(&self, result: &ScrubResult) {
        if let Some(error) = &result.read_error {
            tracing::warn!(%error, "the scrub could not read all slots; it will try again later");
        }

        let damaged = result.damaged_leaves;
        if damaged > 0 {
            tracing::warn!(
                damaged,
                "the scrub found damaged rows; repairing them from other replicas"
            );
            let text = format!(
                "found damaged rows in {damaged} of the Merkle tree's leaves and is repairing \
                 them from other replicas"
            );
            self.parts.events.record(self.parts.me, EventKind::Damage, text);
        }
    }

    /// Scrubs `slots`, skipping any for which this node is not a home replica.
    async fn scrub(&self, slots: SlotSet) -> ScrubResult {
        let mut result = ScrubResult::default();
        for slot in slots.iter() {
            let Some(ring) = self.parts.routing.ring() else { continue };
            if !ring.placement(slot).is_home(self.parts.me) {
                continue;
            }

            let started_at = Instant::now();
            match self.find_damage(&ring, slot).await {
                Ok(damage) if damage.is_empty() => {}
                Ok(damage) => {
                    result.has_damaged_register |= damage.has_damaged_register;
                    result.damaged_leaves += damage.leaves.len();
                    self.repair_damage(&ring, slot, damage).await;
                }
                Err(error @ StoreError::Damaged(_)) => {
                    tracing::error!(%slot, %error, "the scrub cannot read a damaged slot");
                    result.damaged_leaves += Leaf::PER_SLOT;
                }
                Err(error) => result.read_error = Some(error),
            }

            sleep((started_at.elapsed() * PAUSE_TO_WORK_RATIO).max(PAUSE_MIN)).await;
        }
        result
    }

    /// Reads a slot, and checks its rows against their checksums and the stored leaf hashes.
    pub(super) async fn find_damage(
        &self,
        ring: &Ring,
        slot: Slot,
    ) -> Result<DamagedRows, StoreError> {
        if self.parts.store.leaf_sums(slot).is_none() {
            // The hashes are still being computed, or computing them failed and needs a retry.
            self.parts.store.recompute_hashes(slot);
        }

        let leaves: Vec<Leaf> = Span::from_slot(slot).leaves().collect();
        let (contents, mismatched_leaves) = self.read_and_check_leaves(slot, &leaves).await?;
        let mut damage = DamagedRows::new(ring, slot, &contents);
        damage.leaves.extend(mismatched_leaves);
        Ok(damage)
    }

    /// Returns the contents of `leaves`, and the leaves whose rows do not match the stored hash.
    pub(super) async fn read_and_check_leaves(
        &self,
        slot: Slot,
        leaves: &[Leaf],
    ) -> Result<(LeafContents, Vec<Leaf>), StoreError> {
        let before = self.parts.store.leaf_sums(slot);
        let contents = self.parts.store.leaf_contents(slot, leaves.to_vec()).await?;
        let after = self.parts.store.leaf_sums(slot);
        let Some((before, after)) = before.zip(after) else { return Ok((contents, Vec::new())) };

        let is_mismatched = |leaf: &Leaf| {
            let index = leaf.index_in_slot();
            let actual_hash = contents.leaves.get(leaf).copied().unwrap_or_default();
            // A leaf that was written to during the read cannot be checked.
            before[index] == after[index] && after[index] != actual_hash
        };
        let mut mismatched_leaves: Vec<_> = leaves.iter().copied().filter(is_mismatched).collect();

        // A commit's rows become visible just before its hashes do.
        if !mismatched_leaves.is_empty() {
            self.parts.store.wait_for_hashes().await?;
            let latest = self.parts.store.leaf_sums(slot);
            mismatched_leaves.retain(|leaf| {
                let index = leaf.index_in_slot();
                latest.as_ref().is_some_and(|latest| latest[index] == after[index])
            });
        }
        Ok((contents, mismatched_leaves))
    }

    /// Restores damaged rows from the other home replicas, and deletes those that none of them has.
    async fn repair_damage(&self, ring: &Ring, slot: Slot, damage: DamagedRows) {
        if self.restore_rows(ring, slot, &damage, &OperationProgress::default()).await {
            self.delete_damaged_rows(slot, damage).await;
        }
        self.parts.store.recompute_hashes(slot);
    }

    /// Restores damaged rows from the other home replicas. Returns whether all of them replied.
    pub(super) async fn restore_rows(
        &self,
        ring: &Ring,
        slot: Slot,
        damage: &DamagedRows,
        progress: &OperationProgress,
    ) -> bool {
        let leaves: Vec<Span> = damage.leaves.iter().copied().map(Span::from_leaf).collect();
        let mut all_replied = true;
        let newest = NewestRecords::default();
        for (slot, leaves) in hashtree::group_by_slot(&leaves) {
            all_replied &=
                self.exchange_with_all_replicas(ring, slot, &leaves, &newest, progress).await;
        }

        if all_replied {
            match self.overwrite_damaged_rows(ring, newest).await {
                Ok(rows) => progress.add_received(rows),
                Err(error) => tracing::warn!(%slot, %error, "cannot replace damaged rows"),
            }
        }
        all_replied
    }

    /// Stores the records whatever versions the damaged rows claim, and returns their number.
    async fn overwrite_damaged_rows(
        &self,
        ring: &Ring,
        newest: NewestRecords,
    ) -> Result<u64, StoreError> {
        let entries: Vec<_> = newest
            .take()
            .into_iter()
            .map(|(key, record)| (ring.token(&key), (key, Some(record), None)))
            .collect();

        let count = entries.len() as u64;
        if count > 0 {
            self.parts.store.merge_slot(entries, MergeLogging::Logged).await?;
        }
        Ok(count)
    }

    /// Deletes the rows that are still damaged after the repair.
    async fn delete_damaged_rows(&self, slot: Slot, damage: DamagedRows) {
        if damage.rows.is_empty() {
            return;
        }

        match self.parts.store.delete_damaged(slot, damage.rows).await {
            Ok(0) => {}
            Ok(rows) => {
                tracing::warn!(%slot, rows, "deleted damaged rows that no other replica has")
            }
            Err(error) => tracing::warn!(%slot, %error, "cannot delete damaged rows"),
        }
    }

    /// Syncs `leaves` with the other home replicas. Returns `false` if there are none, or if any of
    /// them failed.
    async fn exchange_with_all_replicas(
        &self,
        ring: &Ring,
        slot: Slot,
        leaves: &[Leaf],
        newest: &NewestRecords,
        progress: &OperationProgress,
    ) -> bool {
        let homes = ring.placement(slot).home_replicas();
        if !homes.contains(&self.parts.me) {
            return true;
        }

        let others: Vec<NodeNum> =
            homes.iter().copied().filter(|node| *node != self.parts.me).collect();
        let mut successes = 0;
        for peer in others.iter().filter(|node| self.parts.health.is_reachable(**node)) {
            match self.exchange_leaves(*peer, slot, leaves, newest, progress).await {
                Ok(()) => successes += 1,
                Err(error) => {
                    tracing::warn!(%slot, %peer, stop = %error, "cannot repair damaged rows from a peer's copy")
                }
            }
        }

        !others.is_empty() && successes == others.len()
    }

    /// Quarantines a database that contains a damaged Paxos register, once the other replicas have
    /// all of this node's records. The node then rejoins as a new instance. This is the only
    /// remedy, because the register cannot be repaired. It would keep rejecting requests for its
    /// key, and prevent other nodes from being rebuilt from this one.
    async fn set_aside_database(&self) {
        let Some(ring) = self.parts.routing.ring() else { return };
        if ring.topology().moving.is_some() {
            tracing::warn!(
                "a register is damaged; the database cannot be replaced until the topology \
                 change finishes, because slots cannot be compared while they are moving"
            );
            return;
        }

        let partners = self.peers_sharing_slots(&ring);
        for peer in &partners {
            if !self.parts.health.is_reachable(*peer)
                || self.repair(*peer, &[], &OperationProgress::default()).await.is_err()
            {
                tracing::warn!(
                    %peer,
                    "a register is damaged; the database cannot be replaced until every other \
                     member is in sync with this node"
                );
                return;
            }
        }

        if !partners.is_empty() && self.parts.routing.epoch() == ring.epoch() {
            let text = "is moving its database aside because a register is damaged, and will \
                        rejoin as a new instance";
            self.parts.events.record(self.parts.me, EventKind::Damage, text);
            self.parts.store.quarantine_database(
                "a Paxos register is damaged, and its promised ballot was lost",
            );
        }
    }

    /// Asks a member when it last completed a scrub.
    pub(super) async fn fetch_last_scrub(&self, node: NodeNum) -> (NodeNum, Option<u64>) {
        let scrubbed_ms = if node == self.parts.me {
            self.last_scrub_ms.load(Ordering::Relaxed)
        } else {
            let request = PeerRequest::report_last_scrub(node);
            let reply = self.ask_peer(node, request, super::COMPARE_TIMEOUT).await;
            reply.map_or(0, |reply| reply.scrubbed_ms)
        };
        (node, (scrubbed_ms > 0).then_some(scrubbed_ms))
    }

    async fn exchange_leaves(
        &self,
        peer: NodeNum,
        slot: Slot,
        leaves: &[Leaf],
        newest: &NewestRecords,
        progress: &OperationProgress,
    ) -> Result<(), RoundError> {
        let _guard = self.repair_lock.lock().await;
        let task = RoundTask {
            // However recent a damaged record is, its write will not arrive a second time.
            include_recent: true,
            replacements: Some(newest),
            ..RoundTask::new(peer, progress)
        };
        self.scrub_round(&task, slot, leaves).await
    }
}

impl DamagedRows {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Collects the damage that is evident from the rows alone, without the stored hashes.
    fn new(ring: &Ring, slot: Slot, contents: &LeafContents) -> Self {
        let mut leaves: BTreeSet<Leaf> =
            contents.damaged.iter().map(|key| Leaf::from_token(ring.token(key))).collect();
        if !contents.strays.is_empty() {
            // A key that does not hash to this slot may be corrupt, so its row could belong to any
            // of the slot's leaves.
            leaves.extend(Span::from_slot(slot).leaves());
        }
        leaves.extend(contents.damaged_keys().map(|key| Leaf::from_token(ring.token(&key))));

        let damaged =
            contents.damaged.iter().map(|key| (i64::from(slot.0), key.as_bytes().to_vec()));
        let rows = damaged.chain(contents.strays.iter().cloned()).collect();
        Self { leaves, rows, has_damaged_register: !contents.lost.is_empty() }
    }
}
