//! The three disks, reduced to one key, and the rules by which they answer and hand off hints.

use a3_types::{Hlc, NodeNum, Record, RecordSummary, ReplicaReply, Version};

use super::Shortcut;
use crate::fallback::reply_to_hint;
use crate::quorum::testing::{record, version};
use crate::topology::ring::Placement;

/// A record in brief. The higher timestamp wins, and then the higher writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Entry {
    pub(super) timestamp: u8,
    pub(super) writer: u8,
    pub(super) is_tombstone: bool,
}

impl Entry {
    pub(super) fn version(self) -> Version {
        version(self.timestamp.into(), self.writer.into())
    }

    pub(super) fn record(self) -> Record {
        record(self.version(), (!self.is_tombstone).then_some("v"))
    }

    pub(super) fn summary(self) -> RecordSummary {
        RecordSummary::from_record(&self.record(), Hlc::ZERO)
    }
}

/// Where a copy is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Place {
    Row(NodeNum),
    /// A hint on the only fallback, for this home replica.
    HintFor(NodeNum),
}

impl Place {
    pub(super) fn all(placement: &Placement) -> impl Iterator<Item = Self> {
        let homes = placement.home_replicas();
        let mut places: Vec<Self> = homes.iter().copied().map(Self::Row).collect();
        if !placement.fallbacks.is_empty() {
            places.extend(homes.into_iter().map(Self::HintFor));
        }
        places.into_iter()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Disks {
    rows: [Option<Entry>; 3],
    hints: [Option<Entry>; 3],
    /// The fallback's handoff floor in memory.
    handoff_floor: u8,
    /// What a restart of the fallback would leave of its floor.
    saved_floor: u8,
}

impl Disks {
    fn at(&mut self, place: Place) -> &mut Option<Entry> {
        match place {
            Place::Row(node) => &mut self.rows[usize::from(node.0) - 1],
            Place::HintFor(node) => &mut self.hints[usize::from(node.0) - 1],
        }
    }

    pub(super) fn get(mut self, place: Place) -> Option<Entry> {
        *self.at(place)
    }

    pub(super) fn newest_hint(self) -> Option<Entry> {
        self.hints.into_iter().max().flatten()
    }

    /// Keeps the newer copy, and returns the one that was there.
    pub(super) fn store(&mut self, place: Place, copy: Entry) -> Option<Entry> {
        let before = *self.at(place);
        *self.at(place) = before.max(Some(copy));
        before
    }

    pub(super) fn replace_entries(&mut self, replace: impl Fn(Entry) -> Entry) {
        for copy in self.rows.iter_mut().chain(&mut self.hints).flatten() {
            *copy = replace(*copy);
        }
    }

    /// Delivers a hint, or deletes it if its target has it.
    pub(super) fn hand_off(&mut self, target: NodeNum, hint: Entry, shortcut: Option<Shortcut>) {
        if self.store(Place::Row(target), hint) < Some(hint) {
            return;
        }

        *self.at(Place::HintFor(target)) = None;
        self.handoff_floor = self.handoff_floor.max(hint.timestamp);
        if !matches!(shortcut, Some(Shortcut::FloorInMemory | Shortcut::FloorSavedLater)) {
            self.save_floor();
        }
    }

    pub(super) fn save_floor(&mut self) {
        self.saved_floor = self.handoff_floor;
    }

    /// The floor becomes the clock reservation, which is at least `reserved`.
    pub(super) fn restart_fallback(&mut self, reserved: u8) {
        self.saved_floor = self.saved_floor.max(reserved);
        self.handoff_floor = self.saved_floor;
    }

    /// Reads ignore the floor, so forgetting it merges worlds that a read cannot tell apart.
    pub(super) fn forget_floor(&mut self) {
        self.handoff_floor = 0;
        self.saved_floor = 0;
    }

    pub(super) fn reply_to_hint(
        self,
        target: NodeNum,
        copy: Entry,
        shortcut: Option<Shortcut>,
    ) -> ReplicaReply {
        let hints: Vec<Version> = match shortcut {
            Some(Shortcut::SameTargetOnly) => {
                self.get(Place::HintFor(target)).into_iter().map(Entry::version).collect()
            }
            _ => self.hints.into_iter().flatten().map(Entry::version).collect(),
        };
        let floor = match shortcut {
            Some(Shortcut::NoFloor | Shortcut::FallbackFirst) => 0,
            Some(Shortcut::EqualTimestampPasses) if self.handoff_floor == copy.timestamp => 0,
            _ => self.handoff_floor,
        };
        reply_to_hint(copy.version(), &hints, Hlc(floor.into()))
    }
}
