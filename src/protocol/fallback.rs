//! The rule by which a fallback reports a newer version, as a home replica does.
//!
//! Suppose that the home replicas n1 and n2 are cut apart. A write at n1 is stored on n1 and, as a
//! hint, on n3. A later write at n2 goes to n2 and n3, but gets a lower timestamp, because n2's clock
//! is behind. Only n3 has seen both writes, so n3 must tell n2 to restamp.
//!
//! By then, n3 may have delivered the first hint and deleted it. One timestamp per slot therefore
//! stands for all delivered hints: the highest, called the *handoff floor*. It also covers the
//! slot's other keys, so a few writes are restamped without a conflict.
//!
//! A single floor for all slots would make such restamps common during an outage, and watches would
//! report each of those writes twice. Asking the fallback first, as a read does, cannot replace the
//! floor, because a write often learns that it needs a fallback only after a home replica has
//! replied. A fallback whose floor is too far ahead to restamp above it counts as failed, so that a
//! suspected home replica can take its place.
//!
//! The floors are kept in memory, and the disk has only the clock reservation, which is at least as
//! high as all of them. After a restart, every floor starts at that reservation. This is safe
//! because a higher floor only causes more restamps, and those end once the clocks have passed it.

use a3_types::{Hlc, ReplicaReply, Slot, Version};

/// Returns the reply to a hint that counts toward a quorum. `stored_hints` are the versions of the
/// key's hints for *any* target, because the two writes above have different ones.
pub fn reply_to_hint(
    version: Version,
    stored_hints: &[Version],
    handoff_floor: Hlc,
) -> ReplicaReply {
    let is_newer = |hint: &&Version| **hint > version && !hint.has_same_base_write(&version);
    let newest_stored = stored_hints.iter().filter(is_newer).map(|hint| hint.hlc).max();

    // With an equal timestamp, the delivered hint may have won by its writer number.
    let newest_delivered = Some(handoff_floor).filter(|floor| *floor >= version.hlc);

    match newest_stored.max(newest_delivered) {
        Some(newest) => ReplicaReply::HintedBelow { newest },
        None => ReplicaReply::Hinted,
    }
}

/// The handoff floor of each slot.
///
/// The floors live in memory. To survive a crash, the transaction that deletes a delivered hint
/// must raise the node's clock reservation to [`Self::highest`].
#[derive(Clone, Debug)]
pub struct HandoffFloors {
    by_slot: Vec<Hlc>,
}

impl HandoffFloors {
    /// Returns the floors of a node that has just started. Its reservation stands for all of them.
    pub fn starting_at(clock_reservation: Hlc) -> Self {
        Self { by_slot: vec![clock_reservation; Slot::COUNT] }
    }

    pub fn of(&self, slot: Slot) -> Hlc {
        self.by_slot[slot.index()]
    }

    pub fn highest(&self) -> Hlc {
        self.by_slot.iter().copied().max().unwrap_or_default()
    }

    pub fn on_hint_delivered(&mut self, slot: Slot, version: Version) {
        self.by_slot[slot.index()] = self.of(slot).max(version.hlc);
    }
}

#[cfg(test)]
mod tests {
    use a3_types::WriterId;

    use super::*;

    fn version(hlc: u64, writer: u32) -> Version {
        Version::plain(Hlc(hlc), WriterId(writer))
    }

    #[test]
    fn reply_names_the_newest_hint_that_may_beat_the_write() {
        let own = version(10, 1);
        let built_on_own = Version { rmw: 2, ..own };

        for (stored_hints, handoff_floor, newer_hint) in [
            (vec![], 0, None),
            (vec![version(9, 2), own, built_on_own], 9, None),
            (vec![version(10, 2)], 0, Some(10)),
            (vec![], 10, Some(10)),
            (vec![version(30, 2), version(20, 2)], 25, Some(30)),
            (vec![version(20, 2)], 25, Some(25)),
        ] {
            let reply = reply_to_hint(own, &stored_hints, Hlc(handoff_floor));

            assert!(reply.has_stored_hint());
            assert_eq!(reply.newer_hint(), newer_hint.map(Hlc), "{stored_hints:?}");
        }
    }

    #[test]
    fn delivery_raises_only_the_floor_of_its_slot() {
        let mut floors = HandoffFloors::starting_at(Hlc(5));

        floors.on_hint_delivered(Slot(1), version(9, 1));
        floors.on_hint_delivered(Slot(1), version(7, 1));

        assert_eq!(floors.of(Slot(1)), Hlc(9));
        assert_eq!(floors.of(Slot(2)), Hlc(5));
        assert_eq!(floors.highest(), Hlc(9));
    }
}
