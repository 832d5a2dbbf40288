//! Lets the checks inspect a disk directly, bypassing its node.

use a3_ports::{ReadPart, ReplicaReply};
use a3_protocol::register::stub::is_stub;
use a3_types::{Epoch, HashSum, InstanceId, Key, Leaf, Slot, Version};

use super::Disk;

impl Disk {
    /// Returns the instance that owns the disk.
    pub(crate) fn instance(&self) -> InstanceId {
        self.content.lock().identity.instance
    }

    /// Whether the disk is complete, so that its node may serve from it.
    pub(crate) fn is_complete(&self) -> bool {
        let content = self.content.lock();
        content.identity.cluster.is_some() && !content.identity.rebuilding
    }

    /// Whether the disk accepted a proposal for a later epoch, which may still be chosen.
    pub(crate) fn has_pending_proposal(&self, epoch: Epoch) -> bool {
        let content = self.content.lock();
        content.vote.as_ref().is_some_and(|vote| vote.epoch > epoch && vote.accepted.is_some())
    }

    /// Returns the key's stored version, taking hints into account if `hints` is set. A purged
    /// tombstone counts as still stored if the slot's floor covers it.
    pub(crate) fn version(&self, slot: Slot, key: &Key, hints: bool) -> Option<Version> {
        match self.content.lock().rows.read(slot, key, ReadPart::Version, hints) {
            ReplicaReply::Version { seen: Some(seen), .. } => Some(seen.version),
            ReplicaReply::Version { seen: None, floor } => {
                let purged_tombstone = self
                    .record_log
                    .purged_tombstone(key)
                    .filter(|(version, written)| floor.covers(version, *written));
                purged_tombstone.map(|(version, _)| version)
            }
            _ => None,
        }
    }

    /// Returns the greatest version that was purged in this slot.
    pub(crate) fn floor(&self, slot: Slot) -> Version {
        self.content.lock().rows.slot_floor(slot).floor.version
    }

    /// Returns the number of tombstones, and of registers without a record, in this slot.
    pub(crate) fn purgeable_count(&self, slot: Slot) -> u64 {
        let content = self.content.lock();
        content
            .seed()
            .map(|seed| content.rows.survey(seed, slot))
            .map_or(0, |s| s.tombstones + s.orphans)
    }

    /// Finds a key whose register still holds a value that its row has superseded.
    pub(crate) fn find_superseded_value(&self, slot: Slot) -> Option<Key> {
        let content = self.content.lock();
        content.rows.slot(content.seed()?, slot).into_iter().find_map(|(key, row, register)| {
            let copy = register?.accepted?.record.filter(|r| !r.is_tombstone() && !is_stub(r))?;
            row.is_some_and(|row| row.version >= copy.version && row != copy).then_some(key)
        })
    }

    /// Returns the number of hints on this disk.
    pub(crate) fn hints(&self) -> u64 {
        self.content.lock().rows.hint_totals().iter().map(|(_, totals)| totals.count).sum()
    }

    /// Whether the hash sums of a slot match its rows, for each leaf and for the slot.
    pub(crate) fn hashes_match_rows(&self, slot: Slot) -> bool {
        let content = self.content.lock();
        let Some(seed) = content.seed() else { return true };

        let mut leaves = vec![HashSum::default(); Leaf::PER_SLOT];
        let mut slot_sum = HashSum::default();
        for (key, record, _) in content.rows.slot(seed, slot) {
            let Some(record) = record else { continue };
            let token = key.token(seed);
            let sum = HashSum::for_record(token, &record.version, record.checksum);
            leaves[Leaf::from_token(token).index() % Leaf::PER_SLOT].add(sum);
            slot_sum.add(sum);
        }

        content.rows.leaf_sums(seed, slot) == Some(leaves)
            && content.rows.slot_sums(seed)[slot.index()] == Some(slot_sum)
    }
}
