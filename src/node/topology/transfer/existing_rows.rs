//! Incremental transfers, which reuse the rows left by a backup or an interrupted rebuild.
//!
//! This instance never acknowledged those rows, and no other replica relies on them. Each row falls
//! into one of three cases:
//!
//! - *equal* to a row of the sources: it need not be sent;
//! - *newer* than the rows of the sources: a write that they missed;
//! - *purged*: the value of a key whose tombstone was purged since. It must not come back.
//!
//! Only a floor distinguishes the last two. The slot therefore ends up with
//!
//! > the merged rows of a majority of the sources, and the existing rows above all their floors
//!
//! This is what a rebuild from scratch would produce, plus a few writes whose outcome was unknown
//! or whose consistency level was `one`. It takes three steps:
//!
//! 1. *Compare*: a majority of the sources report their floor, and which of the slot's 256 leaves
//!    differ from ours. A leaf that matches a source counts as fetched from that source.
//! 2. *Drop*: in the leaves that match no source, delete the rows that the highest floor covers.
//! 3. *Fetch* from each source the leaves that still differ. Registers and floors are always
//!    fetched, because no hash covers them.
//!
//! Dropping is safe because a floor is raised only when all home replicas, including our previous
//! instance, agree on the records below it. Any majority of the others holds every acknowledged
//! row, so a covered row that the sources lack was either purged or never reached a quorum.
//! Dropping is sufficient because the floor that replaced a tombstone also covers the key's older
//! values, and every home replica has that floor. It covers them because a plain write was stamped
//! before the tombstone, an expired value was written before its expiry, and a conditional write
//! was stamped before the previous floor was complete. A floor that only some sources have was
//! never complete, so nothing was purged under it.
//!
//! If a member catches up on a slot that it already owned, the rows are *its own*: it acknowledged
//! them and took part in every floor. They are never dropped, not even to be fetched again, because
//! the only other replica that has them might die before sending them.
//!
//! A member that catches up on a newly assigned slot already serves that slot during the transfer.
//! If it dropped a value first, reads would miss the value until it was fetched again, and the
//! purge floor would block read repair. Such a member therefore fetches first. Then, in the leaves
//! that it requested from every source, it drops the rows below the floor that no source sent.
//!
//! Invariants:
//! - The source reads its floor after its hashes. If a tombstone was purged before the hashes were
//!   read, the floor covers it.
//! - If a floor rises while the slot is transferred, the transfer of the slot starts again.
//!
//! The hashes reflect what was written, so a row that was damaged later, on either side, is only
//! found by a scrub. Also, a single differing key causes its whole leaf to be sent, which is about
//! 150 keys in a cluster of ten million.

use std::collections::{BTreeMap, BTreeSet};

use a3_ports::SlotEntry;
use a3_types::{Digest, Floor, LeafSet, NodeNum, Token};

/// The rows of a slot that existed before its transfer, and what the sources reported about them.
pub(super) struct ExistingRows {
    /// The digests of the existing rows, leaf by leaf. `None` if there were no rows.
    pub(super) leaf_digests: Option<Vec<Digest>>,
    /// Whether this member was already a replica of the slot, in which case its rows must be kept.
    pub(super) was_already_replica: bool,
    /// Whether this member serves the slot during the transfer.
    pub(super) is_serving: bool,
    /// For each source, the leaves in which it differs from the existing rows.
    pub(super) differing_leaves: BTreeMap<NodeNum, LeafSet>,
    /// The highest purge floor that any source replica has reported.
    pub(super) floor: Floor,
    /// The purge floor that was known when the transfer started.
    pub(super) initial_floor: Floor,
    /// The leaves from which rows were dropped, and the purge floor that was used to select them.
    pub(super) pruned_leaves: Option<(LeafSet, Floor)>,
    /// Whether the fetch from at least one source has completed.
    pub(super) has_fetched: bool,
    /// The leaves that we requested from every source.
    pub(super) leaves_requested_from_all_sources: LeafSet,
    /// The tokens of all records received so far. Only tracked if rows are dropped after the fetch.
    pub(super) received_tokens: BTreeSet<Token>,
}

impl ExistingRows {
    pub(super) fn has_rows(&self) -> bool {
        self.leaf_digests.is_some()
    }

    /// Whether obsolete local rows must be dropped before fetching from the sources.
    pub(super) fn drops_before_fetch(&self) -> bool {
        self.has_rows() && !self.is_serving
    }

    /// Whether obsolete local rows must be dropped after fetching from the sources.
    pub(super) fn drops_after_fetch(&self) -> bool {
        self.has_rows() && self.is_serving && !self.was_already_replica
    }

    /// Records which leaves we request from a source replica. All other leaves are identical on
    /// both nodes, so they cannot contain rows that the source has purged.
    pub(super) fn on_request(&mut self, leaves: &LeafSet) {
        self.leaves_requested_from_all_sources =
            self.leaves_requested_from_all_sources.intersection(leaves);
    }

    pub(super) fn on_received(&mut self, entries: &[(Token, SlotEntry)]) {
        if self.drops_after_fetch() {
            let with_record = entries.iter().filter(|(_, (_, record, _))| record.is_some());
            self.received_tokens.extend(with_record.map(|(token, _)| *token));
        }
    }

    /// Returns the leaves to request from `source`: those that differ, plus those from which we
    /// have dropped rows.
    pub(super) fn leaves_to_fetch(&self, source: NodeNum) -> LeafSet {
        let dropped = self.pruned_leaves.map_or(LeafSet::NONE, |(leaves, _)| leaves);
        self.differing_leaves
            .get(&source)
            .map_or(LeafSet::ALL, |differing| differing.union(&dropped))
    }

    pub(super) fn raise_floor(&mut self, floor: &Floor) {
        self.floor = self.floor.merge(floor);
    }

    /// Whether the existing rows were checked against the highest purge floor that any source has
    /// reported. If this replica accepts writes during the transfer, the floor must not have risen
    /// since the transfer started.
    pub(super) fn is_floor_current(&self) -> bool {
        if self.is_serving {
            return self.initial_floor == self.floor;
        }
        !self.drops_before_fetch()
            || self.pruned_leaves.is_some_and(|(_, floor)| floor == self.floor)
    }
}
