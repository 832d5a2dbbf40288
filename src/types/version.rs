//! The hybrid logical clock (HLC), and the versions (*carstamps*) and ballots built from it.
//!
//! Wall clocks disagree, so they can order an effect before its cause. An HLC pairs the wall time
//! with a counter, and never falls behind a timestamp that it has seen. For example, a node whose
//! wall clock shows 100 receives the timestamp (105, 0). It issues (105, 1), (105, 2) and so on,
//! until its wall clock passes 105 and takes over again.
//!
//! Sources: Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014) for the clock; Burke et al.,
//! "Gryff" (NSDI 2020) for carstamps.
//!
//! Invariants:
//! - [`HybridClock::tick`] returns a timestamp above all that it returned or observed before.
//! - Versions order by `hlc`, then `writer`, then `rmw`. Two different contents of a key never
//!   share a version.
//!
//! Caveat: this clock is only arithmetic. `a3_node` reserves timestamps on disk, so that none is
//! issued twice after a restart.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::id::{ClusterId, WriterId};

/// An HLC timestamp: 48 bits of Unix time in milliseconds, followed by a 16-bit counter.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hlc(pub u64);

impl Hlc {
    const COUNTER_BITS: u32 = 16;
    pub const ZERO: Hlc = Hlc(0);

    /// Returns the first timestamp of the given millisecond.
    pub fn from_ms(wall_ms: u64) -> Self {
        Self(wall_ms << Self::COUNTER_BITS)
    }

    /// Returns the wall-clock part, in milliseconds since the Unix epoch.
    pub fn ms(self) -> u64 {
        self.0 >> Self::COUNTER_BITS
    }

    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A hybrid logical clock. Its state is the greatest timestamp issued or observed.
#[derive(Clone, Copy, Debug, Default)]
pub struct HybridClock {
    last_timestamp: Hlc,
}

impl HybridClock {
    /// Creates a clock whose timestamps are all above `floor`, such as the limit reserved before a
    /// restart.
    pub fn starting_above(floor: Hlc) -> Self {
        Self { last_timestamp: floor }
    }

    /// Issues a timestamp above all that were issued or observed, and not behind the wall clock.
    pub fn tick(&mut self, wall_ms: u64) -> Hlc {
        self.last_timestamp = self.last_timestamp.next().max(Hlc::from_ms(wall_ms));
        self.last_timestamp
    }

    /// Advances the clock to a timestamp received from another node, if that timestamp is later.
    pub fn observe(&mut self, seen: Hlc) {
        self.last_timestamp = self.last_timestamp.max(seen);
    }

    /// Returns the current time without issuing a timestamp. It never goes back.
    pub fn now(&self, wall_ms: u64) -> Hlc {
        self.last_timestamp.max(Hlc::from_ms(wall_ms))
    }
}

/// The version of a record, which orders writes and serves as the ETag. The higher version wins.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    pub hlc: Hlc,
    pub writer: WriterId,
    /// Counts the conditional writes since the last unconditional one, in steps of two. An odd
    /// value marks an expiry tombstone.
    pub rmw: u32,
}

impl Version {
    pub fn plain(hlc: Hlc, writer: WriterId) -> Self {
        Self { hlc, writer, rmw: 0 }
    }

    /// Returns the version from which a conditional write derives its own if the key has no record.
    /// It is lower than the version of any unconditional write. It includes the cluster's creation
    /// time, so that an ETag from an old cluster cannot match a key in a newer one, and versions
    /// keep increasing when a cluster is recreated.
    pub fn base_for_cluster(cluster: ClusterId) -> Self {
        Self::plain(Hlc::ZERO, WriterId(cluster.created_at_s()))
    }

    /// Returns the version for a conditional write that follows this one, by raising `rmw` to the
    /// next even number.
    ///
    /// If `rmw` overflows, the writer number is incremented instead. The result could then outrank
    /// an unconditional write with the same timestamp and that writer number, but only after two
    /// billion conditional writes. Returns `None` if the writer number also overflows, which is
    /// possible only with an imported version.
    pub fn next_conditional(&self) -> Option<Version> {
        match (self.rmw | 1).checked_add(1) {
            Some(rmw) => Some(Self { rmw, ..*self }),
            None => Some(Self { writer: WriterId(self.writer.0.checked_add(1)?), rmw: 2, ..*self }),
        }
    }

    /// Returns the version of this value's expiry tombstone. It sorts after the value, but before
    /// any conditional write that follows.
    pub fn expiry(&self) -> Version {
        Self { rmw: self.rmw | 1, ..*self }
    }

    pub fn is_expiry(&self) -> bool {
        self.rmw & 1 == 1
    }

    /// Whether a conditional write has given the key this version, or the value that expired in it.
    pub fn follows_conditional_write(&self) -> bool {
        self.rmw > 1
    }

    /// Whether a node could have assigned this version to a record written at `written`. The
    /// version's timestamp may be earlier than `written`, because a conditional write inherits it
    /// from the previous record or the purge floor. It is zero if it comes from
    /// [`Self::base_for_cluster`].
    pub fn is_plausible_at(&self, written: Hlc) -> bool {
        match (self.hlc, self.rmw) {
            (Hlc::ZERO, rmw) => rmw > 1 && written > Hlc::ZERO,
            (hlc, 0) => written == hlc,
            (hlc, _) => written >= hlc,
        }
    }

    /// Whether both versions descend from the same plain write, directly or through conditional
    /// writes or expiry.
    pub fn has_same_base_write(&self, other: &Version) -> bool {
        (self.hlc, self.writer) == (other.hlc, other.writer)
    }
}

impl fmt::Display for Version {
    /// Prints `hlc-writer-rmw` in hexadecimal. The timestamp is padded to 16 digits, so that one
    /// writer's versions sort correctly as text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:x}-{:x}", self.hlc.0, self.writer.0, self.rmw)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a version such as 018f3c5a1b2c0000-1-0 (timestamp-writer-counter, in hexadecimal)"
)]
pub struct VersionParseError;

impl FromStr for Version {
    type Err = VersionParseError;

    /// Accepts exactly what `Display` prints, because caches compare an ETag as bytes.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || -> Option<Version> {
            let mut parts = text.split('-');
            let version = Version {
                hlc: Hlc(u64::from_str_radix(parts.next()?, 16).ok()?),
                writer: WriterId(u32::from_str_radix(parts.next()?, 16).ok()?),
                rmw: u32::from_str_radix(parts.next()?, 16).ok()?,
            };
            parts.next().is_none().then_some(version)
        };
        parse().filter(|v| v.to_string() == text).ok_or(VersionParseError)
    }
}

/// A Paxos ballot. A greater ballot preempts a smaller one, and ballots are unique because no
/// timestamp is issued twice.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    pub hlc: Hlc,
    pub writer: WriterId,
}

impl Ballot {
    /// Returns the greatest possible ballot with the timestamp `up_to`.
    pub fn highest_at(up_to: Hlc) -> Self {
        Self { hlc: up_to, writer: WriterId(u32::MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn versions_order_by_clock_then_writer_then_conditional_count() {
        let v = |h, w, r| Version { hlc: Hlc(h), writer: WriterId(w), rmw: r };
        let sorted = [v(1, 1, 0), v(1, 1, 1), v(1, 1, 2), v(1, 2, 0), v(2, 1, 0)];
        assert!(sorted.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn conditional_write_takes_the_next_even_count() {
        let next = |rmw| Version { rmw, ..Version::default() }.next_conditional().map(|v| v.rmw);
        assert_eq!([next(0), next(1), next(2)], [Some(2), Some(2), Some(4)]);
    }

    #[test]
    fn count_carries_into_the_writer() {
        let v = |writer, rmw| Version { hlc: Hlc(5), writer: WriterId(writer), rmw };
        for last in [u32::MAX - 1, u32::MAX] {
            assert_eq!(v(1, last).next_conditional(), Some(v(2, 2)));
            assert_eq!(v(u32::MAX, last).next_conditional(), None);
        }
    }

    #[test]
    fn keys_of_a_later_cluster_start_with_greater_versions() {
        let created = |at_ms| {
            Version::base_for_cluster(ClusterId::generate(uuid::Uuid::nil(), at_ms))
                .next_conditional()
                .unwrap()
        };
        let earlier = created(1_700_000_000_999);
        let later = created(1_700_000_001_000);

        assert_eq!(earlier.to_string(), "0000000000000000-6553f100-2");
        assert!(earlier.expiry().next_conditional().unwrap() < later);
        assert!(later < Version::plain(Hlc(1), WriterId(0)));
        assert_eq!(
            Version::base_for_cluster(ClusterId(uuid::Uuid::nil())),
            Version::default(),
            "an ID from an older release contains no time"
        );
    }

    #[test]
    fn expiry_is_between_a_version_and_the_next_conditional_write() {
        for rmw in [0, 2, 40] {
            let version = Version { rmw, ..Version::default() };
            let end = version.expiry();
            assert!(version < end);
            assert!(Some(end) < version.next_conditional());
            assert!(end.next_conditional() == version.next_conditional());
            assert!(end.is_expiry());
            assert!(!version.is_expiry());
            assert!(end.expiry() == end);
            assert!(version.has_same_base_write(&end));
        }
    }

    #[test]
    fn version_must_fit_the_time_of_its_write() {
        let fits = |hlc, writer, rmw, written| {
            Version { hlc: Hlc(hlc), writer: WriterId(writer), rmw }.is_plausible_at(Hlc(written))
        };

        assert!(fits(5, 1, 0, 5), "after a plain write");
        assert!(fits(5, 1, 2, 5), "after a plain write");
        assert!(fits(5, 1, 3, 9), "after a plain write");
        assert!(fits(0, 0, 2, 9), "without an earlier version");
        assert!(fits(0, 0, 3, 9), "without an earlier version");
        assert!(fits(0, 9, 2, 9), "without an earlier version");
        assert!(!fits(5, 1, 0, 6), "the write has another time");
        assert!(!fits(5, 1, 0, 4), "the write has another time");
        assert!(!fits(5, 1, 2, 4), "the write has another time");
        assert!(!fits(0, 0, 0, 0), "no node creates these versions");
        assert!(!fits(0, 0, 1, 9), "no node creates these versions");
        assert!(!fits(0, 0, 2, 0), "no node creates these versions");
    }

    proptest! {
        #[test]
        fn version_round_trips_as_text(h: u64, w: u32, r: u32) {
            let v = Version { hlc: Hlc(h), writer: WriterId(w), rmw: r };
            prop_assert_eq!(v.to_string().parse(), Ok(v));
        }

        #[test]
        fn clock_never_goes_back(
            steps in prop::collection::vec((0u64..1 << 40, any::<bool>()), 1..50),
        ) {
            let mut clock = HybridClock::default();
            let mut last = Hlc::ZERO;
            for (ms, tick) in steps {
                if tick {
                    let now = clock.tick(ms);
                    prop_assert!(now > last);
                    prop_assert!(now >= Hlc::from_ms(ms));
                    last = now;
                } else {
                    clock.observe(Hlc::from_ms(ms));
                    last = last.max(Hlc::from_ms(ms));
                }
            }
        }

        #[test]
        fn only_canonical_texts_parse_as_versions(text in "[0-9a-fA-F+-]{0,24}") {
            if let Ok(v) = text.parse::<Version>() { prop_assert_eq!(v.to_string(), text) }
        }
    }
}
