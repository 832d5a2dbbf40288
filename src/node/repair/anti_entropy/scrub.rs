//! The scrub: it reads every row once a day, slowly, so that damage is found while other copies can
//! still repair it. A slot in which a damaged row rejects writes is scrubbed at once: if the damage
//! is in the row's version, no client write may ever replace the row.
//!
//! Only writes change the stored hashes of a slot. So the scrub computes the hashes of the rows and
//! compares them with the stored ones. Leaves that differ or have damaged rows are exchanged with
//! the slot's other home replicas, and the slot's hashes are computed again.
//!
//! Invariants:
//! - Once every other home replica was asked, their newest copy replaces a damaged row. If the row
//!   shows a newer version, that version is damaged, or no other replica has it.
//! - A damaged row without such a copy is deleted, but only once every other home replica was
//!   asked. Then the key itself is damaged and was never written, or its record was never on two
//!   disks.
//! - The promise in a damaged register is lost, and no other replica knows it. The whole database
//!   is set aside, but only if every other member is reachable and has this node's records, and no
//!   slot moves.
//! - A row whose key belongs to another slot may have been any row of this one. Before it is
//!   deleted, the whole slot is exchanged, and also the leaf of the key as it reads: the slot may
//!   be the damaged part.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_ports::{LeafContents, StoreError, log};
use a3_protocol::repair::hashtree;
use a3_protocol::topology::ring::Ring;
use a3_types::{CompareDepth, Leaf, NodeNum, Slot, SlotSet, Span};
use tokio::time::{Instant, sleep};

use super::task::{NewestRecords, RoundTask};
use super::{AntiEntropy, RoundError};
use crate::repair::operations::OperationProgress;
use crate::shared::event_log::EventKind;

/// How often the node checks for slots that reject writes. The first check comes this long after
/// the start, because bootstrap and handoff go first.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// The time between the end of one scrub and the start of the next.
const EVERY: Duration = Duration::from_secs(24 * 3600);
/// The same after a scrub that found damage: the other copies may have been unreachable.
const AGAIN: Duration = Duration::from_secs(300);
/// The pause after a slot, as a multiple of the time that the slot took. At least [`REST_MIN`].
const REST_FACTOR: u32 = 4;
const REST_MIN: Duration = Duration::from_millis(20);

/// The damaged parts of a slot.
#[derive(Debug, Default, PartialEq)]
struct DamagedRows {
    leaves: BTreeSet<Leaf>,
    /// Damaged rows, by slot and key as they read.
    rows: Vec<(i64, Vec<u8>)>,
    /// Whether a register is damaged, so that its promise is unknown.
    lost: bool,
}

#[derive(Debug, Default)]
struct ScrubResult {
    /// The number of damaged leaves.
    damaged: usize,
    lost: bool,
    /// Why a slot could not be read, although it may be intact.
    unread: Option<StoreError>,
}

impl AntiEntropy {
    /// Scrubs all slots once a day, and slots that reject writes at once. Runs for the node's life.
    pub(super) async fn keep_scrubbing(&self) {
        let mut next = Instant::now();
        loop {
            sleep(LOOK_EVERY).await;
            if self.parts.routing.ring().is_none() {
                continue;
            }
            let is_due = Instant::now() >= next;
            let slots = if is_due { SlotSet::ALL } else { self.parts.store.totals().rejecting };
            let ScrubResult { damaged: found, lost, unread } = self.scrub(slots).await;
            if let Some(error) = &unread {
                log::warn!(%error, "the scrub could not read all slots, and tries again later");
            }
            if found > 0 {
                log::warn!(
                    damaged = found,
                    "the scrub found damaged rows; they are repaired from other copies"
                );
                let text = format!(
                    "found damaged rows in {found} of the hash tree's leaves; they are repaired from other copies"
                );
                self.parts.events.note(self.parts.me, EventKind::Damage, text);
            }
            if !is_due {
                continue;
            }
            if lost {
                self.set_aside_database().await;
            }
            next = Instant::now() + if found > 0 || unread.is_some() { AGAIN } else { EVERY };
            if unread.is_none() {
                let now_ms = self.parts.clock.wall_ms();
                self.scrubbed_ms.store(now_ms, Ordering::Relaxed);
                self.metrics.scrubbed.set(now_ms as f64 / 1000.0);
            }
        }
    }

    /// Scrubs those of the slots of which this node is a home replica.
    async fn scrub(&self, slots: SlotSet) -> ScrubResult {
        let mut found = ScrubResult::default();
        for slot in slots.iter() {
            let Some(ring) = self.parts.routing.ring() else { continue };
            if !ring.placement(slot).is_home(self.parts.me) {
                continue;
            }
            let began = Instant::now();
            found.damaged += match self.find_damage(&ring, slot).await {
                Ok(suspects) if suspects == DamagedRows::default() => 0,
                Ok(suspects) => {
                    found.lost |= suspects.lost;
                    self.repair_leaves(&ring, slot, suspects).await
                }
                Err(error @ StoreError::Damaged(_)) => {
                    log::error!(%slot, %error, "cannot read a slot");
                    Leaf::IN_SLOT
                }
                Err(error) => {
                    found.unread = Some(error);
                    0
                }
            };
            sleep((began.elapsed() * REST_FACTOR).max(REST_MIN)).await;
        }
        found
    }

    /// Reads a slot and returns what differs from what was written.
    async fn find_damage(&self, ring: &Ring, slot: Slot) -> Result<DamagedRows, StoreError> {
        let leaves: Vec<Leaf> = Span::of_slot(slot).leaves().collect();
        let before = self.parts.store.leaf_sums(slot);
        if before.is_none() {
            // The hashes are being computed, or that failed. In the second case this is the retry.
            self.parts.store.recount(slot);
        }
        let contents = self.parts.store.leaf_contents(slot, leaves.clone()).await?;
        let after = self.parts.store.leaf_sums(slot);
        let mut suspects = DamagedRows::of(ring, slot, &contents);
        if let (Some(before), Some(after)) = (before, after) {
            let found = |leaf: &Leaf| contents.leaves.get(leaf).copied().unwrap_or_default();
            let of = leaves.into_iter().zip(before.into_iter().zip(after));
            // A leaf that changed during the read is not compared.
            let is_off =
                of.filter(|(leaf, (before, after))| before == after && *after != found(leaf));
            suspects.leaves.extend(is_off.map(|(leaf, _)| leaf));
        }
        Ok(suspects)
    }

    /// Exchanges these leaves with the other home replicas of their slots, and deletes the damaged
    /// rows of which none has a copy. Returns the number of leaves.
    async fn repair_leaves(&self, ring: &Ring, slot: Slot, suspects: DamagedRows) -> usize {
        let leaves: Vec<Span> = suspects.leaves.iter().copied().map(Span::of_leaf).collect();
        let mut all_replied = true;
        let newest = NewestRecords::default();
        for (slot, leaves) in hashtree::by_slot(&leaves) {
            all_replied &= self.exchange_with_all(ring, slot, &leaves, &newest).await;
        }
        let newest = newest.take().into_iter();
        let newest: Vec<_> =
            newest.map(|(key, record)| (ring.token(&key), (key, Some(record), None))).collect();
        if all_replied
            && !newest.is_empty()
            && let Err(error) = self.parts.store.merge_slot(newest).await
        {
            log::warn!(%slot, %error, "cannot replace damaged rows");
        }
        if all_replied && !suspects.rows.is_empty() {
            match self.parts.store.delete_damaged(slot, suspects.rows).await {
                Ok(0) => {}
                Ok(rows) => {
                    log::warn!(%slot, rows, "deleted damaged rows that no other replica knows")
                }
                Err(error) => log::warn!(%slot, %error, "cannot delete damaged rows"),
            }
        }
        self.parts.store.recount(slot);
        suspects.leaves.len()
    }

    /// Returns whether there are other home replicas, and all of them exchanged all leaves.
    async fn exchange_with_all(
        &self,
        ring: &Ring,
        slot: Slot,
        leaves: &[Leaf],
        newest: &NewestRecords,
    ) -> bool {
        let homes = ring.placement(slot).home_replicas();
        if !homes.contains(&self.parts.me) {
            return true;
        }
        let others: Vec<NodeNum> =
            homes.iter().copied().filter(|node| *node != self.parts.me).collect();
        let mut replied = 0;
        for peer in others.iter().filter(|node| self.parts.health.is_reachable(**node)) {
            match self.exchange_leaves(*peer, slot, leaves, newest).await {
                Ok(()) => replied += 1,
                Err(stop) => {
                    log::warn!(%slot, %peer, %stop, "cannot fetch damaged rows from a peer")
                }
            }
        }
        !others.is_empty() && replied == others.len()
    }

    /// Sets the database aside because of a damaged register, once every other member has all of
    /// this node's records. The node then returns as a new instance. A damaged register cannot be
    /// repaired: it rejects all requests, and no other node can be rebuilt from this one.
    async fn set_aside_database(&self) {
        let Some(ring) = self.parts.routing.ring() else { return };
        if ring.topology().moving.is_some() {
            log::warn!(
                "a register is damaged; the database stays in use until the topology change has ended, because moving slots are not compared"
            );
            return;
        }
        let partners = self.partners(&ring);
        for peer in &partners {
            if !self.parts.health.is_reachable(*peer)
                || self.repair(*peer, &[], true, &OperationProgress::default()).await.is_err()
            {
                log::warn!(%peer, "a register is damaged; the database stays in use until every other member is in sync with it");
                return;
            }
        }
        if !partners.is_empty() && self.parts.routing.epoch() == ring.epoch() {
            let text = "sets its database aside, because a register is damaged: it continues as a new instance";
            self.parts.events.note(self.parts.me, EventKind::Damage, text);
            self.parts.store.set_aside("the promise of a register is lost");
        }
    }

    /// Returns when that member last completed a scrub.
    pub(super) async fn scrub_of(&self, node: NodeNum) -> (NodeNum, Option<u64>) {
        let convergence = self.fetch_convergence(node, node, CompareDepth::Chunks).await;
        (node, convergence.ok().map(|convergence| convergence.scrubbed_ms).filter(|ms| *ms > 0))
    }

    async fn exchange_leaves(
        &self,
        peer: NodeNum,
        slot: Slot,
        leaves: &[Leaf],
        newest: &NewestRecords,
    ) -> Result<(), RoundError> {
        let _exclusive = self.exclusive.lock().await;
        let progress = OperationProgress::default();
        let task = RoundTask { newest: Some(newest), ..RoundTask::new(peer, &progress) };
        self.exchange_these(&task, slot, leaves).await
    }
}

impl DamagedRows {
    /// Returns the damage that the rows show by themselves.
    fn of(ring: &Ring, slot: Slot, contents: &LeafContents) -> Self {
        let mut leaves: BTreeSet<Leaf> =
            contents.damaged.iter().map(|key| Leaf::of(ring.token(key))).collect();
        if !contents.strays.is_empty() {
            // The row may have been any row of the slot.
            leaves.extend(Span::of_slot(slot).leaves());
        }
        leaves.extend(contents.suspects().map(|key| Leaf::of(ring.token(&key))));
        let damaged =
            contents.damaged.iter().map(|key| (i64::from(slot.0), key.as_bytes().to_vec()));
        let rows = damaged.chain(contents.strays.iter().cloned()).collect();
        Self { leaves, rows, lost: !contents.lost.is_empty() }
    }
}
