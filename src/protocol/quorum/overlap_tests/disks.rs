//! The disks, reduced to one key, and the rules by which they answer and hand off hints.

use a3_types::{Hlc, NodeNum, Record, RecordSummary, ReplicaReply, Version};

use super::{NODES, Shortcut};
use crate::fallback::reply_to_hint;
use crate::quorum::testing::{record, version};
use crate::repair::handoff::is_rerouted;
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
    Hint { holder: NodeNum, target: NodeNum },
}

impl Place {
    /// Returns the places that a request can see. A hint outside the group matters only once it has
    /// been delivered, and then it is a row.
    pub(super) fn all(placement: &Placement) -> Vec<Self> {
        let mut places: Vec<Self> = placement.home_replicas().into_iter().map(Self::Row).collect();
        for group in placement.groups() {
            let Some(holder) = group.fallback else { continue };
            places.extend(group.homes.iter().map(|&target| Self::Hint { holder, target }));
        }
        places
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Disk {
    row: Option<Entry>,
    /// The hints for each target.
    hints: [Option<Entry>; NODES.len()],
    /// The handoff floor in memory.
    handoff_floor: u8,
    /// What a restart would leave of the floor.
    saved_floor: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Disks([Disk; NODES.len()]);

fn index(node: NodeNum) -> usize {
    usize::from(node.0) - 1
}

impl Disks {
    fn at(&mut self, place: Place) -> &mut Option<Entry> {
        match place {
            Place::Row(node) => &mut self.0[index(node)].row,
            Place::Hint { holder, target } => &mut self.0[index(holder)].hints[index(target)],
        }
    }

    pub(super) fn get(mut self, place: Place) -> Option<Entry> {
        *self.at(place)
    }

    /// Returns what a node replies as a fallback: the newest of its row and its hints.
    pub(super) fn newest_copy(self, node: NodeNum) -> Option<Entry> {
        let disk = self.0[index(node)];
        disk.hints.into_iter().max().flatten().max(disk.row)
    }

    /// Keeps the newer copy, and returns the one that was there.
    pub(super) fn store(&mut self, place: Place, copy: Entry) -> Option<Entry> {
        let before = *self.at(place);
        *self.at(place) = before.max(Some(copy));
        before
    }

    /// Drops the rows of the nodes that are not home replicas.
    pub(super) fn drop_moved_rows(&mut self, placement: &Placement) {
        for node in NODES.into_iter().filter(|node| !placement.is_home(*node)) {
            *self.at(Place::Row(node)) = None;
        }
    }

    pub(super) fn replace_entries(&mut self, replace: impl Fn(Entry) -> Entry) {
        for disk in &mut self.0 {
            for copy in disk.hints.iter_mut().chain([&mut disk.row]).flatten() {
                *copy = replace(*copy);
            }
        }
    }

    /// Delivers a hint, or deletes it once it has been delivered. The copies of a rerouted hint need
    /// no step of their own, because every record may land anywhere.
    pub(super) fn hand_off(
        &mut self,
        hint: Place,
        placement: &Placement,
        shortcut: Option<Shortcut>,
    ) {
        let Place::Hint { holder, target } = hint else { return };
        let Some(copy) = self.get(hint) else { return };
        let is_delivered = if placement.remains_home(target) {
            self.store(Place::Row(target), copy) >= Some(copy)
        } else {
            is_rerouted(placement, target, |node| self.get(Place::Row(node)) >= Some(copy))
        };
        if !is_delivered {
            return;
        }

        *self.at(hint) = None;
        let disk = &mut self.0[index(holder)];
        disk.handoff_floor = disk.handoff_floor.max(copy.timestamp);
        if !matches!(shortcut, Some(Shortcut::FloorInMemory | Shortcut::FloorSavedLater)) {
            self.save_floor(holder);
        }
    }

    pub(super) fn save_floor(&mut self, node: NodeNum) {
        let disk = &mut self.0[index(node)];
        disk.saved_floor = disk.handoff_floor;
    }

    /// The floor becomes the clock reservation, which is at least `reserved`.
    pub(super) fn restart(&mut self, node: NodeNum, reserved: u8) {
        let disk = &mut self.0[index(node)];
        disk.saved_floor = disk.saved_floor.max(reserved);
        disk.handoff_floor = disk.saved_floor;
    }

    /// Reads ignore the floors, so forgetting them merges worlds that a read cannot tell apart.
    pub(super) fn forget_floors(&mut self) {
        for disk in &mut self.0 {
            disk.handoff_floor = 0;
            disk.saved_floor = 0;
        }
    }

    pub(super) fn reply_to_hint(
        self,
        holder: NodeNum,
        target: NodeNum,
        copy: Entry,
        shortcut: Option<Shortcut>,
    ) -> ReplicaReply {
        let disk = self.0[index(holder)];
        let hints: Vec<Version> = match shortcut {
            Some(Shortcut::SameTargetOnly) => {
                disk.hints[index(target)].into_iter().map(Entry::version).collect()
            }
            _ => disk.hints.into_iter().flatten().map(Entry::version).collect(),
        };
        let floor = match shortcut {
            Some(Shortcut::NoFloor | Shortcut::FallbackFirst) => 0,
            Some(Shortcut::EqualTimestampPasses) if disk.handoff_floor == copy.timestamp => 0,
            _ => disk.handoff_floor,
        };
        reply_to_hint(copy.version(), &hints, Hlc(floor.into()))
    }
}
