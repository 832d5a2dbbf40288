//! Lets a transfer do without a leaving member that has been down for a long time.
//!
//! Suppose that n1 and n2 are the home replicas, and the dead member is n1. A write may be on n1 and,
//! as a hint for n2, on the fallback n3. So n2 becomes a sufficient source only once n3 has delivered
//! its hints. By then n3 also rejects older epochs, so n1 cannot form a quorum with it if it returns.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use a3_ports::{PeerReply, PeerRequest};
use a3_protocol::topology::ring::Ring;
use a3_protocol::topology::slot_sources::stand_in_for_dead_replica;
use a3_types::{NodeNum, SlotSet};

use super::pending::PendingSlot;
use super::{CALL_TIMEOUT, SlotTransfer};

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
                Ok(slots) => slots.contains(pending.slot).then(|| {
                    "it is the fallback, and has undelivered hints for the surviving replica"
                        .to_owned()
                }),
                Err(reason) => Some(format!(
                    "it is the fallback, and may have hints: {reason}; start it, or use a3 replace \
                     if it is lost too"
                )),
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

    async fn hinted_slots_of(&self, ring: &Ring, fallback: NodeNum) -> HintedSlots {
        let epoch = ring.epoch();
        let reply = if fallback == self.parts.me {
            self.handle_catch_up(epoch).await
        } else {
            self.parts.call_member(fallback, PeerRequest::CatchUp { epoch }, CALL_TIMEOUT).await
        };

        match reply {
            Ok(PeerReply::CaughtUp(status)) => Ok(status.hinted_slots),
            Ok(PeerReply::WrongEpoch { epoch }) => {
                Err(self.align_epochs(ring, fallback, epoch).await)
            }
            Ok(_) => Err("it sent an unexpected reply".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
