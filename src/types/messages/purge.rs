//! The messages of the purge: home replicas of a slot agree on the tombstones to delete.
//!
//! The rules are in `a3_protocol::repair::purge`. Every message carries an epoch, and is rejected
//! by replicas that are in a different epoch.

use super::hashtree::SlotSet;
use crate::id::{Epoch, NodeNum};
use crate::key::{Key, Slot};
use crate::version::{Ballot, Hlc, Version};

/// The purge floor, which marks how far a slot's tombstones may have been purged. Older writes are
/// rejected if their key has no record, so that deleted values cannot come back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Floor {
    /// Writes up to this time may have been purged.
    pub written: Hlc,
    /// The greatest version that was purged.
    pub version: Version,
    /// Ballots up to this one are rejected.
    pub ballot: Ballot,
}

impl Floor {
    /// Whether a record with this version and write time may already have been purged. If so, a
    /// replica that has no record of the key rejects it.
    pub fn covers(&self, version: &Version, written: Hlc) -> bool {
        *version <= self.version && written <= self.written
    }

    /// Combines two floors by taking the maximum of each field, so that no field ever decreases.
    #[must_use]
    pub fn merge(&self, other: &Floor) -> Floor {
        Floor {
            written: self.written.max(other.written),
            version: self.version.max(other.version),
            ballot: self.ballot.max(other.ballot),
        }
    }
}

/// A slot's purge state: how far it has been purged, and which ballots it rejects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SlotFloor {
    pub floor: Floor,
    /// The replica rejects ballots with a timestamp up to this one (see [`Ballot::highest_at`]).
    /// Writes that it has already accepted remain valid.
    pub sealed: Hlc,
}

impl SlotFloor {
    /// Returns the highest ballot that is rejected.
    pub fn max_rejected_ballot(&self) -> Ballot {
        if self.sealed == Hlc::ZERO {
            self.floor.ballot
        } else {
            self.floor.ballot.max(Ballot::highest_at(self.sealed))
        }
    }

    /// Returns the purge floor to include in a Paxos promise. Proposers ignore any write accepted
    /// at a ballot below this floor. The `sealed` cutoff is deliberately excluded, because a write
    /// accepted before that cutoff may have been chosen, and must not be ignored.
    pub fn reported_floor(&self) -> Floor {
        self.floor
    }

    #[must_use]
    pub fn merge(&self, other: &SlotFloor) -> SlotFloor {
        SlotFloor { floor: self.floor.merge(&other.floor), sealed: self.sealed.max(other.sealed) }
    }
}

/// A request to a replica for one step of the purge.
#[derive(Clone, Debug, PartialEq)]
pub enum PurgeStep {
    /// Requests the state of these slots. Nothing is changed.
    Survey { slots: SlotSet },
    /// Makes the replica reject ballots up to `up_to` in these slots. The reply lists the keys with
    /// a write that was accepted but not yet stored.
    Seal { slots: SlotSet, up_to: Hlc },
    /// Asks which slots have hints written at or before `up_to`. Changes nothing.
    Hints { up_to: Hlc },
    /// Raises each slot's purge floor to at least the given one.
    Raise { floors: Vec<(Slot, Floor)> },
    /// Deletes the tombstones below the given purge floors. Sent only after every home replica has
    /// stored those floors.
    Drop { drops: Vec<DropRequest> },
    /// Requests the purge's status for display.
    Status,
}

/// The tombstones of one slot that may be dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DropRequest {
    pub slot: Slot,
    /// A purge floor that every home replica is known to have reached.
    pub floor: Floor,
    /// Only tombstones written up to this time may be dropped.
    pub up_to: Hlc,
}

/// A replica's report on one slot, from which the purge decides whether there is anything to
/// remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotSurvey {
    pub slot: Slot,
    pub floor: Floor,
    pub tombstones: u64,
    /// The number of registers whose key has no record.
    pub orphans: u64,
    /// The timestamp of the highest ballot that any register has promised.
    pub promised: Hlc,
    /// When the oldest tombstone was written.
    pub oldest: Option<Hlc>,
    /// The timestamp of the oldest promise in a register without a record.
    pub oldest_orphan: Option<Hlc>,
}

impl SlotSurvey {
    /// Returns the survey of a slot without tombstones and registers.
    pub fn empty(slot: Slot, floor: Floor) -> Self {
        let promised = Hlc::ZERO;
        Self { slot, floor, tombstones: 0, orphans: 0, promised, oldest: None, oldest_orphan: None }
    }
}

/// The result of sealing a slot, which lists the keys with unfinished Paxos writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealResult {
    pub slot: Slot,
    /// The keys with a Paxos write that was accepted but not yet stored as a record.
    pub unsettled: Vec<Key>,
    /// Whether `unsettled` was truncated.
    pub more: bool,
    /// Whether a register is damaged, in which case `unsettled` may be incomplete.
    pub damaged: bool,
}

impl SealResult {
    /// Returns the result for a slot without unfinished Paxos writes.
    pub fn empty(slot: Slot) -> Self {
        Self { slot, unsettled: Vec::new(), more: false, damaged: false }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropResult {
    pub tombstones: u64,
    pub registers: u64,
    /// The number of tombstones left for a later purge, because their keys had recent Paxos
    /// activity.
    pub kept: u64,
}

impl std::ops::AddAssign for DropResult {
    fn add_assign(&mut self, other: DropResult) {
        self.tombstones += other.tombstones;
        self.registers += other.registers;
        self.kept += other.kept;
    }
}

/// The state of the purge on one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgeStatus {
    /// Tombstones on this member.
    pub tombstones: u64,
    /// When the oldest tombstone seen by the last purge was written, or 0 if none was seen.
    pub oldest_ms: u64,
    /// Tombstones dropped since the member started.
    pub purged: u64,
    /// When the member last raised a floor, in Unix milliseconds, or 0 if it has not since startup.
    pub raised_ms: u64,
    /// Members that block the purge, and why.
    pub waiting_for: Vec<(NodeNum, String)>,
}

/// The reply to a [`PurgeStep`].
#[derive(Clone, Debug, PartialEq)]
pub enum PurgeReply {
    /// The state of each slot, and the replica's current time.
    Surveyed {
        now: Hlc,
        slots: Vec<SlotSurvey>,
    },
    /// Answers `Seal` with the result for each slot.
    Sealed(Vec<SealResult>),
    /// Answers `Hints` with the slots that have old hints.
    Hinted(SlotSet),
    /// The floors are on disk.
    Raised,
    /// Answers `Drop` with the numbers of deleted rows.
    Dropped(DropResult),
    Status(PurgeStatus),
    /// The replica is in a different epoch. Nothing was done.
    WrongEpoch {
        epoch: Epoch,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WriterId;

    #[test]
    fn merged_floor_has_the_greater_of_each_part() {
        let version = |n| Version::plain(Hlc(n), WriterId(1));
        let one =
            Floor { written: Hlc(5), version: version(2), ballot: Ballot::highest_at(Hlc(5)) };
        let other =
            Floor { written: Hlc(3), version: version(3), ballot: Ballot::highest_at(Hlc(3)) };
        let both =
            Floor { written: Hlc(5), version: version(3), ballot: Ballot::highest_at(Hlc(5)) };
        assert_eq!(one.merge(&other), both);
        assert_eq!(other.merge(&one), both);
    }

    #[test]
    fn seal_rejects_every_ballot_up_to_its_time() {
        let sealed = SlotFloor { sealed: Hlc(7), ..SlotFloor::default() };
        assert_eq!(
            sealed.max_rejected_ballot(),
            Ballot { hlc: Hlc(7), writer: WriterId(u32::MAX) }
        );
        assert_eq!(SlotFloor::default().max_rejected_ballot(), Ballot::default());
    }
}
