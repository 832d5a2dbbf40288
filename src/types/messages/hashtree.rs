//! The Merkle tree (hash tree), by which replicas compare their records without sending them.
//!
//! A *span* is a node of the tree, and covers all tokens with a given hexadecimal prefix. The empty
//! prefix is the root. A one-digit prefix selects a chunk, two digits select a slot, and four
//! select a leaf. Every inner node thus has sixteen children. A [`HashSum`] summarizes the records
//! in a span. Sums of disjoint spans can be added, so the sum of any set of slots is cheap to
//! compute.
//!
//! Sources: Merkle (1987) for hash trees; Bellare and Micciancio, "A New Paradigm for
//! Collision-Free Hashing: Incrementality at Reduced Cost" (1997) for hashes that can be updated
//! incrementally.
//!
//! Caveat: the hash of a record is xxh3-128, which is fast and not cryptographic. It detects
//! accidents, but not an adversary who chooses the records.

use std::fmt;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::key::{Slot, Token};
use crate::record::Record;
use crate::version::Version;

/// A node of the Merkle tree. It covers all tokens that share a prefix of up to
/// [`Span::DIGITS_MAX`] hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Span {
    prefix_digits: u8,
    prefix_bits: u16,
}

impl Span {
    /// The root of the tree, which covers every token.
    pub const ALL: Span = Span { prefix_digits: 0, prefix_bits: 0 };
    /// The length of a leaf's token prefix, in hexadecimal digits.
    pub const DIGITS_MAX: u8 = 4;
    pub const FANOUT: usize = 16;

    /// Returns `None` if `digits` is too large or `bits` does not fit in that many digits.
    pub fn new(digits: u8, bits: u16) -> Option<Self> {
        (digits <= Self::DIGITS_MAX && u32::from(bits) < 1 << (4 * u32::from(digits)))
            .then_some(Self { prefix_digits: digits, prefix_bits: bits })
    }

    /// Returns the span for chunk `number`, which is one of the root's 16 children.
    pub fn chunk(number: u8) -> Self {
        Self { prefix_digits: 1, prefix_bits: u16::from(number & 0xf) }
    }

    pub fn from_slot(slot: Slot) -> Self {
        Self { prefix_digits: 2, prefix_bits: slot.0.into() }
    }

    pub fn from_leaf(leaf: Leaf) -> Self {
        Self { prefix_digits: 4, prefix_bits: leaf.0 }
    }

    pub fn digits(self) -> u8 {
        self.prefix_digits
    }

    pub fn bits(self) -> u16 {
        self.prefix_bits
    }

    /// Returns the span's sixteen children, in order. A leaf has none.
    pub fn children(self) -> impl Iterator<Item = Span> {
        let count = if self.prefix_digits < Self::DIGITS_MAX { Self::FANOUT as u16 } else { 0 };
        (0..count).map(move |part| Span {
            prefix_digits: self.prefix_digits + 1,
            prefix_bits: self.prefix_bits << 4 | part,
        })
    }

    /// Returns the slot that contains the span, or `None` if the span covers several slots.
    pub fn slot(self) -> Option<Slot> {
        (self.prefix_digits >= 2)
            .then(|| Slot((self.prefix_bits >> (4 * (self.prefix_digits - 2))) as u8))
    }

    /// Returns the leaves in the span, in order.
    pub fn leaves(self) -> impl Iterator<Item = Leaf> {
        let shift = 4 * u32::from(Self::DIGITS_MAX - self.prefix_digits);
        let first = u32::from(self.prefix_bits) << shift;
        (first..first + (1 << shift)).map(|leaf| Leaf(leaf as u16))
    }
}

impl fmt::Display for Span {
    /// Prints the digits, then an asterisk: `3f*`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match usize::from(self.prefix_digits) {
            0 => f.write_str("*"),
            digits => write!(f, "{:0digits$x}*", self.prefix_bits),
        }
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A leaf of the Merkle tree, identified by the first two bytes of a key's hash. Each slot has 256
/// leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Leaf(pub u16);

impl Leaf {
    pub const PER_SLOT: usize = 256;
    pub const COUNT: usize = Slot::COUNT * Self::PER_SLOT;

    pub fn from_token(token: Token) -> Self {
        Self((token.0 >> 48) as u16)
    }

    pub fn slot(self) -> Slot {
        Slot((self.0 >> 8) as u8)
    }

    pub fn index_in_slot(self) -> usize {
        usize::from(self.0 as u8)
    }

    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// An order-independent hash of a set of records. Different sets almost never have the same sum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HashSum {
    /// The wrapping sum of the records' hashes.
    pub hash: u128,
    /// The number of records, including tombstones.
    pub records: u64,
}

impl HashSum {
    /// The size of the encoded form, in bytes.
    pub const BYTES: usize = 24;

    pub fn for_record(token: Token, version: &Version, checksum: u64) -> Self {
        // The key and value need not be hashed again, because the checksum already covers them.
        let mut bytes = [0u8; 32];
        bytes[..8].copy_from_slice(&token.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&version.hlc.0.to_le_bytes());
        bytes[16..20].copy_from_slice(&version.writer.0.to_le_bytes());
        bytes[20..24].copy_from_slice(&version.rmw.to_le_bytes());
        bytes[24..].copy_from_slice(&checksum.to_le_bytes());
        Self { hash: xxh3_128(&bytes), records: 1 }
    }

    pub fn add(&mut self, other: HashSum) {
        self.hash = self.hash.wrapping_add(other.hash);
        self.records = self.records.wrapping_add(other.records);
    }

    pub fn remove(&mut self, other: HashSum) {
        self.hash = self.hash.wrapping_sub(other.hash);
        self.records = self.records.wrapping_sub(other.records);
    }

    /// Returns a short digest of this hash, for sending to peers.
    pub fn digest(&self) -> Digest {
        Digest(xxh3_64(&self.to_bytes()))
    }

    /// Encodes the hash and record count in little-endian order. Both digests and the counters on
    /// disk depend on this format.
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.hash.to_le_bytes());
        bytes[16..].copy_from_slice(&self.records.to_le_bytes());
        bytes
    }
}

impl std::iter::Sum for HashSum {
    fn sum<I: Iterator<Item = HashSum>>(sums: I) -> HashSum {
        let mut total = HashSum::default();
        for sum in sums {
            total.add(sum);
        }
        total
    }
}

/// A [`HashSum`] shortened to 64 bits. Two different sums collide with a probability of 2^-64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Digest(pub u64);

#[derive(Default, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SlotSet([u64; 4]);

impl SlotSet {
    pub const NONE: SlotSet = SlotSet([0; 4]);
    pub const ALL: SlotSet = SlotSet([u64::MAX; 4]);

    pub fn insert(&mut self, slot: Slot) {
        self.0[slot.index() / 64] |= 1 << (slot.index() % 64);
    }

    pub fn remove(&mut self, slot: Slot) {
        self.0[slot.index() / 64] &= !(1 << (slot.index() % 64));
    }

    pub fn count(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub fn contains(&self, slot: Slot) -> bool {
        self.0[slot.index() / 64] & 1 << (slot.index() % 64) != 0
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::NONE
    }

    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        self.0.iter().zip(0..).flat_map(|(word, word_index)| {
            let mut remaining = *word;
            std::iter::from_fn(move || {
                if remaining == 0 {
                    return None;
                }

                let lowest_bit = remaining.trailing_zeros() as u8;
                remaining &= remaining - 1;
                Some(Slot(word_index * 64 + lowest_bit))
            })
        })
    }

    /// Returns 32 bytes, with the lowest slot in the lowest bit of the first byte.
    pub fn to_bytes(self) -> [u8; 32] {
        let mut bytes = [0; 32];
        for (chunk, word) in bytes.chunks_exact_mut(8).zip(self.0) {
            chunk.copy_from_slice(&word.to_le_bytes());
        }
        bytes
    }

    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Slot::all().filter(|slot| bytes[slot.index() / 8] & 1 << (slot.index() % 8) != 0).collect()
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = Self::NONE;
        for slot in slots {
            set.insert(slot);
        }
        set
    }
}

/// A set of the leaves of one slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct LeafSet(SlotSet);

impl LeafSet {
    pub const NONE: LeafSet = LeafSet(SlotSet::NONE);
    pub const ALL: LeafSet = LeafSet(SlotSet::ALL);

    /// Returns the set of leaves with these positions in the slot.
    pub fn from_positions(positions: impl IntoIterator<Item = u8>) -> Self {
        Self(positions.into_iter().map(Slot).collect())
    }

    /// Whether the set contains the token's leaf. The token must belong to this set's slot.
    pub fn contains(&self, token: Token) -> bool {
        self.0.contains(Slot(Leaf::from_token(token).0 as u8))
    }

    #[must_use]
    pub fn intersection(&self, other: &LeafSet) -> LeafSet {
        Self(SlotSet(std::array::from_fn(|word| self.0.0[word] & other.0.0[word])))
    }

    #[must_use]
    pub fn union(&self, other: &LeafSet) -> LeafSet {
        Self(SlotSet(std::array::from_fn(|word| self.0.0[word] | other.0.0[word])))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count(&self) -> usize {
        self.0.count()
    }

    /// Returns the set's members as leaves of `slot`, in order.
    pub fn leaves_in_slot(&self, slot: Slot) -> impl Iterator<Item = Leaf> + '_ {
        self.0.iter().map(move |position| Leaf(u16::from(slot.0) << 8 | u16::from(position.0)))
    }

    /// Encodes the set in the same format as [`SlotSet::to_bytes`].
    pub fn to_bytes(self) -> [u8; 32] {
        self.0.to_bytes()
    }

    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(SlotSet::from_bytes(bytes))
    }
}

impl fmt::Debug for LeafSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} leaves", self.count(), Leaf::PER_SLOT)
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// Just enough of a record to tell whether two copies are equal, and which is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeafEntry {
    pub token: Token,
    pub version: Version,
    /// The low half of the record's checksum.
    pub checksum: u32,
}

impl LeafEntry {
    /// Size of an entry in a message, in bytes.
    pub const BYTES: usize = 28;

    pub fn from_record(token: Token, record: &Record) -> Self {
        Self { token, version: record.version, checksum: record.checksum as u32 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Hlc, WriterId};

    #[test]
    fn parts_of_a_span_cover_it_exactly() {
        assert_eq!(
            Span::ALL.children().collect::<Vec<_>>(),
            (0..16).map(Span::chunk).collect::<Vec<_>>()
        );

        let slot = Span::from_slot(Slot(0x3f));
        assert_eq!(slot.to_string(), "3f*");
        let leaves: Vec<Leaf> = slot.children().flat_map(Span::leaves).collect();
        assert_eq!(leaves, slot.leaves().collect::<Vec<_>>());
        assert_eq!((leaves[0], leaves[255]), (Leaf(0x3f00), Leaf(0x3fff)));
        assert!(
            leaves.iter().all(|leaf| leaf.slot() == Slot(0x3f)
                && Span::from_leaf(*leaf).slot() == Some(Slot(0x3f)))
        );

        assert_eq!(Span::from_leaf(leaves[0]).children().count(), 0);
        assert_eq!((Span::ALL.slot(), Span::chunk(3).slot()), (None, None));
        assert_eq!((Span::new(5, 0), Span::new(1, 16)), (None, None));
    }

    #[test]
    fn slot_set_iterates_in_order() {
        assert_eq!(SlotSet::NONE.iter().count(), 0);
        assert_eq!(
            Slot::all().collect::<SlotSet>().iter().collect::<Vec<_>>(),
            Slot::all().collect::<Vec<_>>()
        );

        let some = [0, 1, 63, 64, 127, 200, 255].map(Slot);
        let set: SlotSet = some.into_iter().rev().collect();
        assert_eq!((set.iter().collect::<Vec<_>>(), set.count()), (some.to_vec(), some.len()));
    }

    #[test]
    fn leaf_is_the_prefix_of_its_tokens() {
        let leaf = Leaf::from_token(Token(0x1234_5678_9abc_def0));
        assert_eq!((leaf, leaf.slot(), leaf.index_in_slot()), (Leaf(0x1234), Slot(0x12), 0x34));
    }

    #[test]
    fn leaf_set_stores_positions_within_a_slot() {
        let set = LeafSet::from_positions([0x34, 0xff]);
        assert_eq!(
            set.leaves_in_slot(Slot(0x12)).collect::<Vec<_>>(),
            [Leaf(0x1234), Leaf(0x12ff)]
        );

        let token = |bits: u64| Token(bits << 48);
        assert!(set.contains(token(0x1234)));
        assert!(set.contains(token(0x9934)));
        assert!(!set.contains(token(0x1235)));

        assert_eq!(
            (
                LeafSet::ALL.count(),
                LeafSet::ALL.intersection(&set),
                LeafSet::NONE.intersection(&set)
            ),
            (256, set, LeafSet::NONE)
        );
        assert_eq!(
            (set.union(&LeafSet::from_positions([7])), set.union(&LeafSet::ALL)),
            (LeafSet::from_positions([7, 0x34, 0xff]), LeafSet::ALL)
        );
        assert_eq!(LeafSet::from_bytes(set.to_bytes()), set);
    }

    proptest! {
        #[test]
        fn hash_sum_ignores_order_and_removals(
            hlcs in prop::collection::vec(any::<u64>(), 1..20),
            removed: u64,
        ) {
            let of = |hlc: u64| HashSum::for_record(Token(hlc), &Version::plain(Hlc(hlc), WriterId(1)), hlc);
            let forward: HashSum = hlcs.iter().copied().map(of).sum();
            let backward = hlcs.iter().rev().copied().map(of);
            let mut backward: HashSum = backward.chain([of(removed)]).sum();
            prop_assert_ne!(forward.digest(), backward.digest());
            backward.remove(of(removed));
            prop_assert_eq!(forward, backward);
        }

        #[test]
        fn slot_set_round_trips(slots in prop::collection::vec(any::<u8>(), 0..40)) {
            let set: SlotSet = slots.iter().copied().map(Slot).collect();
            prop_assert_eq!(SlotSet::from_bytes(set.to_bytes()), set);
            prop_assert!(slots.iter().all(|s| set.contains(Slot(*s))));
        }
    }
}
