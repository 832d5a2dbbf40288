//! The Merkle tree: two replicas find the records in which they differ without sending them all.
//!
//! Each node of the tree covers a *span* of tokens, and has a digest of the records in that span.
//! If two replicas have the same digest, they can skip the whole span. Otherwise they compare its
//! sixteen children, and so on down to the 65,536 leaves. Replicas that are in sync need a single
//! request, and one difference among a million keys takes four. Finally, they list the records in
//! the differing leaves, and [`differences`] finds the newer ones.
//!
//! ```
//! # use a3_protocol::repair::hashtree::{SlotSums, child_digests, differing_spans};
//! # use a3_types::{HashSum, Leaf, Slot, SlotSet, Span, Token, Version};
//! # struct Replica(Vec<Token>);
//! # impl SlotSums for Replica {
//! #     fn slot_hash(&self, slot: Slot) -> Option<HashSum> {
//! #         Some(self.leaf_hashes(slot)?.into_iter().sum())
//! #     }
//! #     fn leaf_hashes(&self, slot: Slot) -> Option<Vec<HashSum>> {
//! #         let mut sums = vec![HashSum::default(); Leaf::PER_SLOT];
//! #         for &token in self.0.iter().filter(|token| token.slot() == slot) {
//! #             let hash = HashSum::for_record(token, &Version::default(), 0);
//! #             sums[Leaf::from_token(token).index_in_slot()].add(hash);
//! #         }
//! #         Some(sums)
//! #     }
//! # }
//! // Two toy replicas, of which the second has missed one record.
//! let common = Token(0x1234 << 48);
//! let missed = Token(0xbeef << 48);
//! let n1 = Replica(vec![common, missed]);
//! let n2 = Replica(vec![common]);
//!
//! // Each level reveals one more digit of its token: b, be, bee, beef.
//! let mut spans = vec![Span::ALL];
//! for _level in 0..4 {
//!     let ours = child_digests(&n1, &SlotSet::ALL, &spans);
//!     let theirs = child_digests(&n2, &SlotSet::ALL, &spans);
//!     spans = differing_spans(&spans, &ours, &theirs);
//! }
//! assert_eq!(spans, [Span::from_leaf(Leaf(0xbeef))]);
//! ```
//!
//! Unlike in a textbook Merkle tree, a parent is the *sum* of its children's hashes. A write can
//! therefore update the tree by subtracting the old record and adding the new one.
//!
//! Invariants:
//! - Both replicas hash the same slots: those that both own in the same epoch, except for any whose
//!   hashes are being recomputed on either side.
//! - A comparison only suggests records to send. The receiver applies the normal write rule to each
//!   of them, so a wrong or outdated comparison wastes bandwidth but does no harm.
//!
//! Replicas that differ in most leaves need no special handling. Even comparing the whole tree
//! transfers at most 0.6 MB of digests, which is little compared with the records to be repaired.

use std::cmp::Ordering;

use a3_types::{Digest, HashSum, Hlc, Key, Leaf, LeafEntry, NodeNum, Slot, SlotSet, Span, Token};

use crate::topology::ring::Ring;

/// A record younger than this is considered in flight: the write may still reach the other replicas
/// without any repair.
pub const WRITE_IN_FLIGHT_MS: u64 = 5_000;

/// Returns the slots that both nodes replicate. Moving slots are excluded, because a slot transfer
/// brings their new replicas up to date.
pub fn shared_slots(ring: &Ring, one: NodeNum, other: NodeNum) -> SlotSet {
    let is_shared = |slot: &Slot| match &ring.placement(*slot).write_sets[..] {
        [homes] => homes.contains(&one) && homes.contains(&other),
        _ => false,
    };
    Slot::all().filter(is_shared).collect()
}

/// Provides the hashes in one replica's Merkle tree.
pub trait SlotSums {
    /// Returns the combined hash of a slot's records, or `None` while it is being recomputed.
    fn slot_hash(&self, slot: Slot) -> Option<HashSum>;

    /// Returns the hashes of the slot's 256 leaves in order, or `None` while they are being
    /// recomputed.
    fn leaf_hashes(&self, slot: Slot) -> Option<Vec<HashSum>>;
}

/// Returns the digests of each span's sixteen children in order, including only the records in
/// `slots`. A slot whose hashes are being recomputed is treated as empty, and so shows up as a
/// difference.
pub fn child_digests(sums: &dyn SlotSums, slots: &SlotSet, spans: &[Span]) -> Vec<Digest> {
    let mut digests = Vec::with_capacity(spans.len() * Span::FANOUT);

    // Spans in the same slot are adjacent, so caching the last slot's leaf hashes avoids fetching
    // them repeatedly.
    let mut cached_leaves: Option<(Slot, Vec<HashSum>)> = None;
    for part in spans.iter().flat_map(|span| span.children()) {
        let sum = match part.slot() {
            // The top level: a chunk of sixteen slots.
            None => slots_in_span(part)
                .filter(|s| slots.contains(*s))
                .filter_map(|s| sums.slot_hash(s))
                .sum(),
            Some(slot) if !slots.contains(slot) => HashSum::default(),
            // The second level: one slot.
            Some(slot) if part.digits() == 2 => sums.slot_hash(slot).unwrap_or_default(),
            // The two lowest levels: sixteen leaves, or one.
            Some(slot) => {
                if cached_leaves.as_ref().is_none_or(|(cached_slot, _)| *cached_slot != slot) {
                    cached_leaves = Some((slot, sums.leaf_hashes(slot).unwrap_or_default()));
                }
                let leaves = cached_leaves.as_ref().map_or(&[][..], |(_, leaves)| leaves);
                part.leaves().filter_map(|leaf| leaves.get(leaf.index_in_slot()).copied()).sum()
            }
        };
        digests.push(sum.digest());
    }
    digests
}

/// Returns the slots in a span that covers either one chunk or the whole ring.
fn slots_in_span(part: Span) -> impl Iterator<Item = Slot> {
    let is_in_span = move |slot: &Slot| part.digits() == 0 || u16::from(slot.0 >> 4) == part.bits();
    Slot::all().filter(is_in_span)
}

/// Returns the children of `spans` whose digests differ between the two replicas, in order.
pub fn differing_spans(spans: &[Span], ours: &[Digest], theirs: &[Digest]) -> Vec<Span> {
    let parts = spans.iter().flat_map(|span| span.children());
    let pairs = ours.iter().zip(theirs);
    parts.zip(pairs).filter(|(_, (ours, theirs))| ours != theirs).map(|(part, _)| part).collect()
}

/// Groups differing leaves by slot.
pub fn group_by_slot(leaves: &[Span]) -> Vec<(Slot, Vec<Leaf>)> {
    let mut slots: Vec<(Slot, Vec<Leaf>)> = Vec::new();
    for leaf in leaves.iter().flat_map(|span| span.leaves()) {
        match slots.last_mut() {
            Some((slot, group)) if *slot == leaf.slot() => group.push(leaf),
            _ => slots.push((leaf.slot(), vec![leaf])),
        }
    }
    slots
}

/// The records that two replicas must exchange to get in sync.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Differences {
    /// Records that are newer on the peer, or that only the peer has.
    pub theirs: Vec<Token>,
    /// Records that are newer here, or that only this node has.
    pub ours: Vec<Key>,
}

/// Compares two lists that are sorted by token, ignoring records that are in flight at `now_ms`.
///
/// A record with a timestamp far in the future does not count as in flight, because replicas must
/// converge even while the hybrid clock runs ahead. If two records have the same version but
/// different contents, the replicas exchange them and both pick the same winner.
pub fn differences(theirs: &[LeafEntry], ours: &[(LeafEntry, Key)], now_ms: u64) -> Differences {
    compare(theirs, ours, |entry| entry.version.hlc.ms().abs_diff(now_ms) < WRITE_IN_FLIGHT_MS)
}

/// Compares two lists like [`differences`], but only the records with a timestamp up to `up_to`.
pub fn differences_up_to(
    theirs: &[LeafEntry],
    ours: &[(LeafEntry, Key)],
    up_to: Hlc,
) -> Differences {
    compare(theirs, ours, |entry| entry.version.hlc > up_to)
}

fn compare(
    theirs: &[LeafEntry],
    ours: &[(LeafEntry, Key)],
    is_ignored: impl Fn(&LeafEntry) -> bool,
) -> Differences {
    let mut found = Differences::default();
    let mut theirs = theirs.iter().peekable();
    let mut ours = ours.iter().peekable();

    loop {
        // Merge the sorted lists: take the smaller token, or both entries if the tokens are equal.
        let order = match (theirs.peek(), ours.peek()) {
            (None, None) => return found,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(their), Some((our, _))) => their.token.cmp(&our.token),
        };
        let their = if order.is_le() { theirs.next() } else { None };
        let our = if order.is_ge() { ours.next() } else { None };
        if their.is_some_and(&is_ignored) || our.is_some_and(|(our, _)| is_ignored(our)) {
            continue;
        }

        // A replica must send its record if the other replica's copy is older or missing.
        match (their, our) {
            (Some(their), Some((our, _))) if their == our => {}
            (Some(their), Some((our, key))) => {
                if their.version >= our.version {
                    found.theirs.push(their.token);
                }
                if our.version >= their.version {
                    found.ours.push(key.clone());
                }
            }
            (Some(their), None) => found.theirs.push(their.token),
            (None, Some((_, key))) => found.ours.push(key.clone()),
            (None, None) => {}
        }
    }
}

/// Some leaves of a slot, and the records in them.
pub type LeafBatch<'a> = (&'a [Leaf], &'a [(LeafEntry, Key)]);

/// Splits a slot's leaves and their `entries` into batches of at most `entries_max` records. A leaf
/// is never split, even if it exceeds the limit. `entries` must be sorted by token.
pub fn split_into_batches<'a>(
    leaves: &'a [Leaf],
    entries: &'a [(LeafEntry, Key)],
    entries_max: usize,
) -> Vec<LeafBatch<'a>> {
    let mut batches = Vec::new();
    let mut leaves_start = 0;
    let mut entries_start = 0;
    let mut entries_end = 0;

    for (index, leaf) in leaves.iter().enumerate() {
        let leaf_entries = entries[entries_end..]
            .partition_point(|(entry, _)| Leaf::from_token(entry.token) <= *leaf);
        if entries_end + leaf_entries - entries_start > entries_max && index > leaves_start {
            batches.push((&leaves[leaves_start..index], &entries[entries_start..entries_end]));
            leaves_start = index;
            entries_start = entries_end;
        }
        entries_end += leaf_entries;
    }

    if leaves_start < leaves.len() {
        batches.push((&leaves[leaves_start..], &entries[entries_start..entries_end]));
    }
    batches
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use a3_types::{Version, WriterId};
    use proptest::prelude::*;

    use super::*;

    /// One replica: its versions by token.
    #[derive(Clone, Debug, Default)]
    struct Side(BTreeMap<u64, u64>);

    impl Side {
        fn entries(&self) -> Vec<(LeafEntry, Key)> {
            let entry = |(token, version): (&u64, &u64)| {
                let version = Version::plain(Hlc::from_ms(*version), WriterId(1));
                let entry = LeafEntry { token: Token(*token), version, checksum: 0 };
                (entry, Key::new(token.to_string()).unwrap())
            };
            self.0.iter().map(entry).collect()
        }

        fn sum(&self, of: impl Fn(Token) -> bool) -> HashSum {
            let entries =
                self.entries().into_iter().map(|(entry, _)| entry).filter(|e| of(e.token));
            entries.map(|e| HashSum::for_record(e.token, &e.version, e.checksum.into())).sum()
        }
    }

    impl SlotSums for Side {
        fn slot_hash(&self, slot: Slot) -> Option<HashSum> {
            Some(self.sum(|t| t.slot() == slot))
        }

        fn leaf_hashes(&self, slot: Slot) -> Option<Vec<HashSum>> {
            Some(
                Span::from_slot(slot)
                    .leaves()
                    .map(|leaf| self.sum(|t| Leaf::from_token(t) == leaf))
                    .collect(),
            )
        }
    }

    fn all_slots() -> SlotSet {
        Slot::all().collect()
    }

    /// Returns the leaves that differ, and the number of requests that it took.
    fn descend(one: &Side, other: &Side) -> (Vec<Leaf>, usize) {
        let mut spans = vec![Span::ALL];
        let mut requests = 0;
        while spans.first().is_some_and(|span| span.digits() < Span::DIGITS_MAX) {
            requests += 1;
            let ours = child_digests(one, &all_slots(), &spans);
            let theirs = child_digests(other, &all_slots(), &spans);
            spans = differing_spans(&spans, &ours, &theirs);
        }
        (group_by_slot(&spans).into_iter().flat_map(|(_, leaves)| leaves).collect(), requests)
    }

    #[test]
    fn comparison_takes_one_request_in_sync_and_four_otherwise() {
        let side = Side([(1, 1), (u64::MAX, 1)].into());
        assert_eq!(descend(&side, &side.clone()), (vec![], 1));

        let mut other = side.clone();
        other.0.insert(0x1234 << 48, 7);
        assert_eq!(descend(&side, &other), (vec![Leaf(0x1234)], 4));
        assert_eq!(descend(&other, &side), (vec![Leaf(0x1234)], 4));
    }

    #[test]
    fn digests_include_only_the_requested_slots() {
        let side = Side([(0x1234 << 48, 1)].into());
        let elsewhere: SlotSet = Slot::all().filter(|s| s.0 != 0x12).collect();
        let empty = child_digests(&Side::default(), &all_slots(), &[Span::ALL]);

        assert_eq!(child_digests(&side, &elsewhere, &[Span::ALL]), empty);
        for span in [Span::chunk(1), Span::from_slot(Slot(0x12)), Span::new(3, 0x123).unwrap()] {
            assert_eq!(child_digests(&side, &elsewhere, &[span]), empty);
            assert_ne!(child_digests(&side, &all_slots(), &[span]), empty);
        }
    }

    #[test]
    fn recent_writes_are_ignored_on_both_sides() {
        let old = Side([(1, 0), (2, 0)].into());
        let new = Side([(1, 10_000), (2, 0), (3, 10_000)].into());
        let list = |side: &Side| side.entries().into_iter().map(|(e, _)| e).collect::<Vec<_>>();

        for now in [10_000, 10_000 + WRITE_IN_FLIGHT_MS - 1] {
            assert_eq!(differences(&list(&new), &old.entries(), now), Differences::default());
            assert_eq!(differences(&list(&old), &new.entries(), now), Differences::default());
        }

        let found = differences(&list(&new), &old.entries(), 10_000 + WRITE_IN_FLIGHT_MS);
        assert_eq!((found.theirs, found.ours), (vec![Token(1), Token(3)], vec![]));
    }

    #[test]
    fn different_contents_of_one_version_go_both_ways() {
        let ours = Side([(1, 1)].into()).entries();
        let theirs = LeafEntry { checksum: 9, ..ours[0].0 };
        let found = differences(&[theirs], &ours, u64::MAX);
        assert_eq!((found.theirs, found.ours), (vec![Token(1)], vec![ours[0].1.clone()]));
    }

    #[test]
    fn batches_are_split_between_leaves() {
        let side = Side((0..10u64).map(|n| ((n / 4) << 48 | n, 0)).collect());
        let leaves = [Leaf(0), Leaf(1), Leaf(2), Leaf(3)];
        let entries = side.entries();
        let sizes = |max| {
            split_into_batches(&leaves, &entries, max)
                .iter()
                .map(|(l, h)| (l.len(), h.len()))
                .collect::<Vec<_>>()
        };

        assert_eq!(sizes(100), [(4, 10)]);
        assert_eq!(sizes(8), [(2, 8), (2, 2)]);
        assert_eq!(sizes(1), [(1, 4), (1, 4), (1, 2), (1, 0)]);
        assert!(split_into_batches(&[], &[], 1).is_empty());
    }

    fn side() -> impl Strategy<Value = Side> {
        // There are few leaves, so both sides use the same ones.
        prop::collection::btree_map(
            (0u64..4, 0u64..6).prop_map(|(leaf, n)| leaf << 50 | n),
            1u64..4,
            0..12,
        )
        .prop_map(Side)
    }

    proptest! {
        /// One comparison finds every difference, and exchanging the records makes both equal.
        #[test]
        fn exchange_gives_both_sides_the_newest_records(mut one in side(), mut other in side()) {
            let newest: BTreeMap<u64, u64> = one
                .0
                .keys()
                .chain(other.0.keys())
                .map(|t| (*t, *one.0.get(t).max(other.0.get(t)).unwrap()))
                .collect();

            let (leaves, _) = descend(&one, &other);
            let in_leaves = |side: &Side| -> Vec<(LeafEntry, Key)> {
                side.entries()
                    .into_iter()
                    .filter(|(e, _)| leaves.contains(&Leaf::from_token(e.token)))
                    .collect()
            };
            let ours = in_leaves(&one);
            let theirs = in_leaves(&other);

            let mut found = Differences::default();
            let mut listed = 0;
            for (batch, entries) in split_into_batches(&leaves, &ours, 3) {
                let theirs: Vec<LeafEntry> = theirs
                    .iter()
                    .map(|(e, _)| *e)
                    .filter(|e| batch.contains(&Leaf::from_token(e.token)))
                    .collect();
                listed += entries.len();
                let part = differences(&theirs, entries, u64::MAX);
                found.theirs.extend(part.theirs);
                found.ours.extend(part.ours);
            }
            prop_assert_eq!(listed, ours.len());

            let before = other.clone();
            for key in &found.ours {
                let token: u64 = key.to_string().parse().unwrap();
                other.0.insert(token, one.0[&token]);
            }
            for token in &found.theirs {
                one.0.insert(token.0, before.0[&token.0]);
            }

            prop_assert_eq!((&one.0, &other.0), (&newest, &newest));
        }
    }
}
