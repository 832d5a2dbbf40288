//! An early scrub restores damaged rows without waiting for the daily scrub.
//!
//! A slot becomes *suspect* when a read, a slot transfer or a comparison meets damage in it, and is
//! scrubbed about a second later. A manual repair also searches for damage that nobody has met yet.
//!
//! Invariants:
//! - An early scrub never deletes a row. If a value is damaged on every replica, a person may still
//!   be able to salvage it, so reading it must not destroy it.
//! - An irreparable row does not make its slot suspect when a scrub reads it, here or on a peer.
//!   Otherwise, two replicas could keep triggering each other's scrubs.
//! - A slot is read only while another replica serves it, because a bad page stops the node.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_ports::{LeafContents, NodeState, PeerReply, PeerRequest, StoreError};
use a3_protocol::topology::ring::Ring;
use a3_types::text::pluralize;
use a3_types::{Leaf, NodeNum, Slot};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::AntiEntropy;
use crate::repair::operations::OperationProgress;
use crate::shared::event_log::EventKind;
use crate::shared::throttle::BackgroundThrottle;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two early scrubs of a slot, in case clients keep reading a row that
/// cannot be restored.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Each attempt to rebuild the list of keys reads the whole database.
const REBUILD_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a manual repair searches for damage. Reading all of a large store could take hours.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(5);
/// A store up to this size is searched completely, however busy the machine is.
const SMALL_STORE_BYTES: u64 = 1024 * 1024;
/// How long a manual repair waits for a peer to search for damage and restore its rows.
const PEER_SCRUB_TIMEOUT: Duration = Duration::from_secs(30);

impl AntiEntropy {
    /// Scrubs the suspect slots.
    pub(super) async fn early_scrub_loop(&self) {
        let mut recent_scrubs: BTreeMap<Slot, Instant> = BTreeMap::new();
        let mut next_rebuild = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if Instant::now() >= next_rebuild && !self.rebuild_damaged_key_list().await {
                next_rebuild = Instant::now() + REBUILD_RETRY_INTERVAL;
            }

            self.suspect(self.parts.store.take_suspect_slots().iter());
            recent_scrubs.retain(|_, scrubbed_at| scrubbed_at.elapsed() < RETRY_INTERVAL);

            let suspects = *self.suspect_slots.lock();
            let mut restored = 0;
            for slot in suspects.iter() {
                // Only the regular scrub can remove a row that blocks writes and has no copy.
                let is_rejecting = self.parts.store.totals().rejecting.contains(slot);
                if !is_rejecting && !recent_scrubs.contains_key(&slot) {
                    restored += self.scrub_early(slot).await;
                    recent_scrubs.insert(slot, Instant::now());
                }
            }
            self.log_restored_rows(restored);

            // A slot transfer would discover further damage only at the rate of one slot per retry.
            if restored > 0
                && let Some(ring) = self.parts.routing.ring()
            {
                self.suspect(ring.topology().moving_slots());
            }
        }
    }

    /// Reads leaves for a comparison, and makes the slot suspect if it has damage that the round
    /// will not repair.
    pub(super) async fn read_leaves_to_compare(
        &self,
        slot: Slot,
        leaves: &[Leaf],
        is_dry_run: bool,
    ) -> Result<LeafContents, StoreError> {
        let (contents, mismatched_leaves) = self.read_and_check_leaves(slot, leaves).await?;

        let has_damaged_rows = !contents.damaged.is_empty() || !contents.strays.is_empty();
        // A row that has vanished fails no checksum, but the hash of its leaf still includes it.
        let has_lost_rows = !has_damaged_rows && !mismatched_leaves.is_empty();
        if has_lost_rows || (has_damaged_rows && is_dry_run) {
            self.suspect([slot]);
        }
        Ok(contents)
    }

    /// Has every reachable member search for damaged rows and restore them.
    pub(crate) async fn scrub_members(&self, progress: &OperationProgress) {
        let Some(ring) = self.parts.routing.ring() else { return };
        let scrub = |node: NodeNum| async move {
            let mut restored = 0;
            if node == self.parts.me {
                restored = self.search_and_restore().await;
                progress.add_received(restored);
            } else if self.parts.health.is_reachable(node) {
                restored = self.scrub_peer(node).await;
                progress.add_sent(restored);
            }

            progress.add_differences(restored);
        };
        join_all(ring.topology().members.iter().map(|member| scrub(member.node))).await;
    }

    pub(super) fn mean_record_bytes(&self) -> u64 {
        let totals = self.parts.store.totals();
        totals.bytes / (totals.keys + totals.tombstones).max(1)
    }

    /// Asks a peer to restore its damaged rows, and returns their number.
    async fn scrub_peer(&self, peer: NodeNum) -> u64 {
        let request = PeerRequest::restore_rows(peer);
        match self.parts.call_member(peer, request, PEER_SCRUB_TIMEOUT).await {
            Ok(PeerReply::Convergence(result)) => result.differing,
            Ok(_) => 0,
            Err(error) => {
                tracing::warn!(%peer, %error, "a peer did not finish checking its rows for a repair");
                0
            }
        }
    }

    /// Searches for damage, scrubs all suspect slots, and returns how many rows it restored.
    pub(super) async fn search_and_restore(&self) -> u64 {
        self.search_for_damage().await;
        self.suspect(self.parts.store.take_suspect_slots().iter());

        let suspects = *self.suspect_slots.lock();
        let mut restored = 0;
        for slot in suspects.iter() {
            restored += self.scrub_early(slot).await;
        }
        self.log_restored_rows(restored);
        restored
    }

    /// Reads slots until the time is up, starting where the last search ran out of time.
    async fn search_for_damage(&self) {
        let Some(ring) = self.parts.routing.ring() else { return };
        let deadline = Instant::now() + SEARCH_TIME_MAX;
        let is_large = self.parts.store.totals().bytes > SMALL_STORE_BYTES;
        let first_slot = self.next_slot_to_search.load(Ordering::Relaxed);
        let mut throttle = BackgroundThrottle::new(&self.parts.served);

        let mut damaged_slots = Vec::new();
        for offset in 0..=u8::MAX {
            let slot = Slot(first_slot.wrapping_add(offset));
            if is_large && Instant::now() >= deadline {
                self.next_slot_to_search.store(slot.0, Ordering::Relaxed);
                self.record_event(format!(
                    "checked {offset} of {} slots for damaged rows; the next repair resumes there",
                    Slot::COUNT
                ));
                break;
            }

            // A replica that is being rebuilt may need this node, so do not look for a bad page.
            let is_starting = |node: &NodeNum| self.peer_state(*node) == Some(NodeState::Starting);
            let homes = ring.placement(slot).home_replicas();
            if !self.can_restore(&ring, slot) || homes.iter().any(is_starting) {
                continue;
            }

            if self.find_damage(&ring, slot).await.is_ok_and(|damage| !damage.is_empty()) {
                damaged_slots.push(slot);
            }
            throttle.finish_step().await;
        }

        // Any earlier, the background loop would restore the rows before the repair can count them.
        self.suspect(damaged_slots);
    }

    /// Restores the damaged rows of a slot, and returns their number. The slot stays suspect if a
    /// replica that may have a copy did not reply.
    async fn scrub_early(&self, slot: Slot) -> u64 {
        let Some(ring) = self.parts.routing.ring() else { return 0 };
        if !self.can_restore(&ring, slot) {
            return 0;
        }

        let mut throttle = BackgroundThrottle::new(&self.parts.served);
        let progress = OperationProgress::default();
        let is_finished = match self.find_damage(&ring, slot).await {
            Ok(damage) if damage.is_empty() => true,
            Ok(damage) => {
                let all_replied = self.restore_rows(&ring, slot, &damage, &progress).await;
                // The old hashes are the only evidence of a lost row, so keep them for the retry.
                let (_, received) = progress.sent_and_received();
                if all_replied || received > 0 {
                    self.parts.store.recompute_hashes(slot);
                }
                all_replied
            }
            Err(error) => {
                tracing::warn!(%slot, %error, "cannot read a slot to restore its damaged rows");
                matches!(error, StoreError::Damaged(_))
            }
        };

        // The store also reports the damaged rows that we have just replaced.
        self.suspect(self.parts.store.take_suspect_slots().iter());
        if is_finished {
            self.suspect_slots.lock().remove(slot);
        }

        throttle.finish_step().await;
        let (_, received) = progress.sent_and_received();
        received
    }

    /// Whether both this node and a serving peer have the slot's data.
    fn can_restore(&self, ring: &Ring, slot: Slot) -> bool {
        let placement = ring.placement(slot);
        let is_source = |node: &NodeNum| {
            placement.was_home(*node) && self.peer_state(*node) == Some(NodeState::Serving)
        };

        placement.was_home(self.parts.me)
            && !self.parts.routing.is_rebuilding()
            && placement.home_replicas().iter().any(is_source)
    }

    /// Returns the state of `node` if it is a reachable peer.
    fn peer_state(&self, node: NodeNum) -> Option<NodeState> {
        if node == self.parts.me || !self.parts.health.is_reachable(node) {
            return None;
        }
        let ring = self.parts.routing.ring()?;
        self.parts.reported_state(ring.topology().member(node)?)
    }

    fn suspect(&self, slots: impl IntoIterator<Item = Slot>) {
        let mut suspects = self.suspect_slots.lock();
        for slot in slots {
            suspects.insert(slot);
        }
    }

    fn log_restored_rows(&self, rows: u64) {
        if rows == 0 {
            return;
        }

        tracing::warn!(rows, "restored damaged or missing rows from other replicas");
        let text =
            format!("restored {} from other replicas", pluralize(rows, "damaged or missing row"));
        self.parts.events.record(self.parts.me, EventKind::Damage, text);
    }
}
