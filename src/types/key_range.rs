//! A range of keys, and the direction in which a listing walks through it.
//!
//! A *position* is a place between two keys: the one just below the keys that are at least as great
//! as its bytes. A forward walk has the greater keys ahead of it, and a reverse walk the smaller
//! ones. A position need not be a valid key, and may be one byte longer than the longest key.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::key::Key;
use crate::limits::KEY_BYTES_MAX;

/// The position above all keys.
const TOP: &[u8] = &[0xff; KEY_BYTES_MAX + 1];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    #[default]
    Forward,
    Reverse,
}

impl Direction {
    pub fn from_reverse(is_reverse: bool) -> Self {
        if is_reverse { Self::Reverse } else { Self::Forward }
    }

    /// Compares two keys, or two positions, by when a walk reaches them.
    pub fn order(self, a: &[u8], b: &[u8]) -> Ordering {
        match self {
            Self::Forward => a.cmp(b),
            Self::Reverse => b.cmp(a),
        }
    }

    /// Whether a walk at `position` has yet to pass the key.
    pub fn is_ahead(self, key: &Key, position: &[u8]) -> bool {
        match self {
            Self::Forward => key.as_bytes() >= position,
            Self::Reverse => key.as_bytes() < position,
        }
    }

    /// Returns the position of a walk that has just passed the key.
    pub fn past_key(self, key: &Key) -> Bytes {
        match self {
            Self::Forward => [key.as_bytes(), &[0]].concat().into(),
            Self::Reverse => key.bytes().clone(),
        }
    }

    /// Returns the position of a walk that has just passed all keys with this prefix, or `None` if
    /// no key can follow them.
    pub fn past_prefix(self, prefix: &[u8]) -> Option<Bytes> {
        match self {
            Self::Forward => prefix_end(prefix),
            Self::Reverse => Some(Bytes::copy_from_slice(prefix)),
        }
    }
}

/// Returns the smallest byte string that sorts after all keys with this prefix, if there is one.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    // The increment cannot overflow, because `rposition` found a byte other than 0xff.
    end[last] += 1;
    Some(end.into())
}

/// The keys that a walk has ahead of it. The default is all keys, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound.
    pub from: Bytes,
    /// The exclusive upper bound.
    pub before: Option<Bytes>,
    pub direction: Direction,
}

impl KeyRange {
    /// Returns the part of the range whose keys have this prefix.
    #[must_use]
    pub fn within(&self, prefix: &Bytes) -> Self {
        Self {
            from: self.from.clone().max(prefix.clone()),
            before: self.before.clone().into_iter().chain(prefix_end(prefix)).min(),
            direction: self.direction,
        }
    }

    /// Returns the part of the range that lies ahead of a walk at `position`.
    #[must_use]
    pub fn rest_at(&self, position: Bytes) -> Self {
        let mut rest = self.clone();
        match self.direction {
            Direction::Forward => rest.from = rest.from.max(position),
            Direction::Reverse => rest.before = rest.before.into_iter().chain([position]).min(),
        }
        rest
    }

    /// Returns the position at which the walk starts.
    pub fn start(&self) -> Bytes {
        match self.direction {
            Direction::Forward => self.from.clone(),
            Direction::Reverse => self.before.clone().unwrap_or(Bytes::from_static(TOP)),
        }
    }

    /// Whether a walk at `position` has reached the end of the range.
    pub fn ends_at(&self, position: &[u8]) -> bool {
        match self.direction {
            Direction::Forward => self.before.as_ref().is_some_and(|end| position >= &end[..]),
            Direction::Reverse => position <= &self.from[..],
        }
    }

    pub fn contains(&self, key: &Key) -> bool {
        let key = key.as_bytes();
        key >= &self.from[..] && self.before.as_ref().is_none_or(|end| key < &end[..])
    }
}

#[cfg(test)]
mod tests {
    use super::Direction::{Forward, Reverse};
    use super::*;

    #[test]
    fn walk_passes_a_key_or_a_prefix_in_either_direction() {
        let key = Key::new("a").unwrap();
        assert_eq!([Forward, Reverse].map(|direction| direction.past_key(&key)), ["a\0", "a"]);
        for direction in [Forward, Reverse] {
            assert!(!direction.is_ahead(&key, &direction.past_key(&key)));
        }

        assert_eq!(Forward.past_prefix(b"ab").unwrap(), "ac");
        assert_eq!(Forward.past_prefix(b"a\xff\xff").unwrap(), "b");
        assert_eq!((Forward.past_prefix(b"\xff"), Forward.past_prefix(b"")), (None, None));
        assert_eq!(Reverse.past_prefix(b"ab").unwrap(), "ab");
    }

    #[test]
    fn reverse_walk_starts_above_the_greatest_key() {
        let range = KeyRange { direction: Reverse, ..KeyRange::default() };
        let greatest = Key::new(vec![0xff; KEY_BYTES_MAX]).unwrap();
        assert!(Reverse.is_ahead(&greatest, &range.within(&vec![0xff].into()).start()));
    }
}
