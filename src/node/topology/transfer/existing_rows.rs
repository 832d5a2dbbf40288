//! An incremental rebuild: it starts with the rows of a backup or of an interrupted rebuild.
//!
//! This instance never acknowledged those rows, and no other replica relies on them. Each row is
//! one of three:
//!
//! - *equal* to a row of the sources: it need not be sent;
//! - *newer* than the rows of the sources: a write that they missed;
//! - *purged*: the value of a key whose tombstone was purged since. It must not come back.
//!
//! Only a floor distinguishes the last two. The slot therefore ends as
//!
//! > the merged rows of a majority of the sources, and the existing rows above all their floors
//!
//! This is the result of a rebuild from nothing, plus a few writes whose outcome was unknown or
//! whose level was `one`. It takes three steps:
//!
//! 1. *Compare*: a majority of the sources report their floor, and which of the slot's 256 leaves
//!    differ from those here. A leaf that is equal at one source counts as sent by that source.
//! 2. *Drop*: in the leaves that differ at all of them, delete the rows that the greatest floor
//!    covers.
//! 3. *Fetch* from each source the leaves that still differ. Registers and floors are always
//!    fetched, because no hash covers them.
//!
//! Why dropping is right: a floor is raised only when all home replicas, including the previous
//! instance, have the same records of its time. A covered row that a source lacks was therefore
//! purged, or never acknowledged at a quorum: any majority of the others has each acknowledged row.
//! Why it is enough: the floor under which a tombstone was purged covers the key's older values,
//! and every home replica has that floor. docs/internals/recovery.md has the full
//! argument.
//!
//! A member that catches up on a slot which it owned before has rows *of its own*: it acknowledged
//! them, and took part in every floor. None of them is dropped, not even to be fetched again: the
//! only other replica that has them may die before it sends them.
//!
//! A member that catches up on any other slot serves it *live*. If it dropped a value first, reads
//! would miss the value until it is fetched again, and the floor would reject its read repair. Such
//! a member therefore fetches first. Then it drops the rows that the floor covers and no source
//! sent, in the leaves that it fetched from every source.
//!
//! Invariants:
//! - The source reads its floor after its hashes. If a tombstone was purged before the hashes were
//!   read, the floor covers it.
//! - If a floor rises while the slot is transferred, the transfer of the slot starts again.
//!
//! Caveats: the hashes cover what was written, so only a scrub finds a row that was damaged later,
//! on either side. One key that differs causes its whole leaf to be sent: 150 keys, if the cluster
//! has ten million.

use std::collections::{BTreeMap, BTreeSet};

use a3_ports::SlotEntry;
use a3_types::{Digest, Floor, LeafSet, NodeNum, Token};

/// The rows of a slot that existed before its transfer, and what the sources reported about them.
pub(super) struct ExistingRows {
    /// The digests of the existing rows, leaf by leaf. `None` if there were no rows.
    pub(super) digests: Option<Vec<Digest>>,
    /// Whether this member owned the slot before, so that the rows are its own.
    pub(super) own: bool,
    /// Whether this member serves the slot during the transfer.
    pub(super) live: bool,
    /// For each source, the leaves that differ there.
    pub(super) differing: BTreeMap<NodeNum, LeafSet>,
    /// The greatest floor that was reported.
    pub(super) floor: Floor,
    /// The floor that was known when the transfer started.
    pub(super) known: Floor,
    /// The leaves in which rows were dropped, and the floor that covered them.
    pub(super) dropped: Option<(LeafSet, Floor)>,
    /// Whether a source has sent all that it was asked for.
    pub(super) has_some: bool,
    /// The leaves that every source was asked for, and the records that any of them sent. Used only
    /// where rows are dropped after the fetch.
    pub(super) requested: LeafSet,
    pub(super) sent: BTreeSet<Token>,
}

impl ExistingRows {
    /// Whether there are existing rows.
    pub(super) fn is_ahead(&self) -> bool {
        self.digests.is_some()
    }

    /// Whether existing rows may have to be dropped before the others are fetched.
    pub(super) fn drops_first(&self) -> bool {
        self.is_ahead() && !self.live
    }

    /// Whether existing rows may have to be dropped after the others are fetched.
    pub(super) fn drops_last(&self) -> bool {
        self.is_ahead() && self.live && !self.own
    }

    /// Notes that a source is asked for these leaves. A leaf that is equal at any source has no
    /// purged rows.
    pub(super) fn on_request(&mut self, leaves: &LeafSet) {
        self.requested = self.requested.and(leaves);
    }

    pub(super) fn was_sent(&mut self, entries: &[(Token, SlotEntry)]) {
        if self.drops_last() {
            self.sent.extend(
                entries
                    .iter()
                    .filter(|(_, (_, record, _))| record.is_some())
                    .map(|(token, _)| *token),
            );
        }
    }

    /// Returns the leaves that the source has to send: those that differ there, and those in which
    /// rows were dropped that it may have.
    pub(super) fn leaves_to_fetch(&self, source: NodeNum) -> LeafSet {
        let dropped = self.dropped.map_or(LeafSet::NONE, |(leaves, _)| leaves);
        self.differing.get(&source).map_or(LeafSet::ALL, |differing| differing.or(&dropped))
    }

    pub(super) fn raise_floor(&mut self, floor: &Floor) {
        self.floor = self.floor.merge(floor);
    }

    /// Whether the existing rows were checked against the greatest floor. A live replica accepts
    /// writes during the transfer, so it must have known that floor before the comparison.
    pub(super) fn is_settled(&self) -> bool {
        if self.live {
            return self.known == self.floor;
        }
        !self.drops_first() || self.dropped.is_some_and(|(_, floor)| floor == self.floor)
    }
}
