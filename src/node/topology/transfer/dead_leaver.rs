//! Lets a transfer do without a leaving member that has been down for a long time.
//!
//! Suppose that n1 and n2 are the home replicas, and the dead member is n1. A write may be on n1 and,
//! as a hint for n2, on the fallback n3. So n2 becomes a sufficient source only once n3 has delivered
//! its hints. By then n3 also rejects older epochs, so n1 cannot form a quorum with it if it returns.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use a3_protocol::topology::recovery;
use a3_protocol::topology::ring::Ring;
use a3_protocol::topology::slot_sources::stand_in_for_dead_replica;
use a3_types::{NodeNum, Slot, SlotSet, Topology};

use super::SlotTransfer;
use super::pending::PendingSlot;
use crate::member_states::MemberStates;
use crate::shared::directory::Liveness;
use crate::topology::advice;

/// The slots in which a fallback may hold hints for the survivor, or why that is unknown.
type HintedSlots = Result<SlotSet, String>;

impl SlotTransfer {
    /// Notes in each slot whether its transfer may do without the leaving member.
    pub(super) async fn skip_dead_leaving_member(&self, ring: &Ring, slots: &mut [PendingSlot]) {
        // A new instance has lost its own copy, so it cannot do without another one.
        if self.parts.routing.is_rebuilding() {
            return;
        }

        let topology = ring.topology();
        let is_dead = |leaver: &NodeNum| self.consensus.is_presumed_dead(topology, *leaver);
        let Some(dead) = topology.leaving_member().filter(is_dead) else {
            for pending in slots {
                pending.dead_leaver = None;
            }
            return;
        };

        let mut reports: BTreeMap<NodeNum, HintedSlots> = BTreeMap::new();
        for pending in slots.iter_mut().filter(|pending| pending.dead_leaver.is_none()) {
            let placement = ring.placement(pending.slot);
            let Some(fallback) = stand_in_for_dead_replica(placement, dead) else {
                pending.dead_leaver = Some(dead);
                continue;
            };

            let report = match reports.entry(fallback) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => {
                    unknown.insert(self.hinted_slots_of(ring, fallback).await)
                }
            };
            let obstacle = match report {
                Ok(slots) if slots.contains(pending.slot) => {
                    Some(self.explain_undelivered_hints(ring, pending.slot, dead))
                }
                Ok(_) => None,
                Err(reason) => Some(reason.clone()),
            };

            pending.awaited_fallback = obstacle.map(|reason| (fallback, reason));
            if pending.awaited_fallback.is_none() {
                // The survivor may have received hints since we fetched from it.
                pending.finished_sources.clear();
                pending.existing_rows = None;
                pending.dead_leaver = Some(dead);
            }
        }
    }

    fn explain_undelivered_hints(&self, ring: &Ring, slot: Slot, dead: NodeNum) -> String {
        let reason = "it is the fallback, and has undelivered hints for the surviving replica";
        let placement = ring.placement(slot);
        let mut homes = placement.home_replicas().into_iter();

        match homes.find(|node| *node != dead && placement.was_home(*node)) {
            Some(survivor) => {
                advice::mention_full_disk(&self.parts, ring.topology(), survivor, reason.to_owned())
            }
            None => reason.to_owned(),
        }
    }

    async fn hinted_slots_of(&self, ring: &Ring, fallback: NodeNum) -> HintedSlots {
        let reason = match self.catch_up_status_of(ring, fallback).await {
            Ok(status) => return Ok(status.hinted_slots),
            Err(reason) => reason,
        };

        let remedy = self.remedy_for_silent_fallback(ring.topology(), fallback);
        let reason = format!("it is the fallback, and may have hints: {reason}{remedy}");
        Err(advice::mention_full_disk(&self.parts, ring.topology(), fallback, reason))
    }

    /// Advises a replacement only if its rebuild could finish without the members that are down.
    fn remedy_for_silent_fallback(&self, topology: &Topology, fallback: NodeNum) -> &'static str {
        let is_down =
            |node| node != self.parts.me && self.parts.directory.liveness(node) == Liveness::Down;
        let MemberStates { down, not_ready } = self.parts.member_states(&topology.members, is_down);

        if recovery::is_needed_if_members_lost(topology, &down, &not_ready) {
            "; start the members that are down, or use a3 recover if they are lost"
        } else if down.contains(&fallback) {
            "; start it, or use a3 replace if it is lost too"
        } else {
            ""
        }
    }
}
