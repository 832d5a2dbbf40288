//! The median clock: a time that a minority of wrong clocks cannot distort.
//!
//! Expiry deletes data, so it must not depend on a single machine's clock. If three members show
//! 12:00:00, 12:00:01 and 15:00:00, all of them use the median, 12:00:01, and the fast clock
//! expires nothing early. More precisely:
//!
//! - **A value expires** when the clocks of more than half of the members have passed its expiry
//!   time.
//! - **A `ttl` counts** from a time that the clocks of more than half of the members have not
//!   passed yet.
//! - **The median** of the known clocks shows whether a wall clock is off.
//! - **A time is confirmed** when the clocks of more than half of the members have reached it.
//!
//! A value thus never expires early while more than half of the members have correct clocks. This
//! is also true if some clocks are unknown because their members are down: an unknown clock has
//! passed no time. If fewer than half of the clocks are known, no value expires. If exactly half
//! are known, they decide: a majority of correct clocks includes one of them.
//!
//! A clock is stored as its distance from this node's monotonic time. This node's own clock is read
//! at each call, so a step of it counts at once.
//!
//! A reply shows its sender's clock as it was some time ago. The clock may thus look slow by as
//! much as the request took. A reply that took a second or more does not count: it may have waited
//! in a buffer while this process was suspended.
//!
//! Caveat: if a virtual machine is paused or a machine sleeps, its monotonic time stops as well.
//! Until the next replies, the other clocks look slow by the length of the pause.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Hlc, NodeNum};

/// A clock counts for this long after a reply showed it, in milliseconds.
const VALID_FOR_MS: u64 = 30_000;
/// If too few clocks were received for this long, this node asks for them; in milliseconds.
const ASK_AFTER_MS: u64 = VALID_FOR_MS / 2;
/// The clock in a reply that took this long does not count; in milliseconds.
const REPLY_MS_MAX: u64 = 1_000;
/// Shortest time between two updates of one clock, in milliseconds. Every reply carries a clock.
const UPDATE_EVERY_MS: u64 = 100;
/// Clocks are limited to about the year 6,400, so that no claim of a peer causes an overflow.
pub const WALL_MS_CEILING: u64 = 1 << 47;

/// The time by several clocks. Both are equal if all clocks of an odd number of members are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MedianTime {
    /// Values expire by this time. It is zero if too few clocks are known.
    pub earlier: Hlc,
    /// A `ttl` counts from this time.
    pub later: Hlc,
}

/// The median of the known clocks. If their number is even: the two middle clocks, in any order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Median(pub [Hlc; 2]);

impl Median {
    pub fn later(&self) -> Hlc {
        self.0[0].max(self.0[1])
    }

    /// Returns that wall clock minus the median, in milliseconds. If there are two middle clocks,
    /// the farther one counts.
    pub fn off_by_ms(&self, wall_ms: u64) -> i64 {
        self.distances(wall_ms)[1]
    }

    /// Returns that wall clock minus the nearer of two middle clocks. If only two clocks are known,
    /// neither is known to be the wrong one, and each is off by 0.
    pub fn surely_off_by_ms(&self, wall_ms: u64) -> i64 {
        self.distances(wall_ms)[0]
    }

    fn distances(&self, wall_ms: u64) -> [i64; 2] {
        let mut distances = self.0.map(|middle| difference(wall_ms, middle.ms()));
        distances.sort_by_key(|distance| distance.abs());
        distances
    }
}

#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// The node's wall clock minus this node's monotonic time.
    base_ms: i64,
    at_ms: u64,
}

/// The recently received clocks of other nodes. Times named `now_ms` are of one monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct MedianClock {
    /// All members, this node included. Without a topology there are none, and only this node's own
    /// clock counts.
    members: BTreeSet<NodeNum>,
    samples: BTreeMap<NodeNum, ClockSample>,
    /// The distances of the members in `samples`, in order. Valid until the oldest is too old.
    bases_ms: Vec<i64>,
    current_until_ms: u64,
}

impl MedianClock {
    /// Sets the members whose clocks count.
    pub fn set_members(&mut self, members: BTreeSet<NodeNum>, now_ms: u64) {
        self.members = members;
        self.settle(now_ms);
    }

    /// Records another node's wall clock from a reply that took `took_ms`. Most calls change
    /// nothing, and are cheap.
    pub fn heard(&mut self, node: NodeNum, wall_ms: u64, took_ms: u64, now_ms: u64) {
        let before = self.samples.get(&node).copied();
        if took_ms >= REPLY_MS_MAX || before.is_some_and(|b| now_ms < b.at_ms + UPDATE_EVERY_MS) {
            return;
        }
        // The clock is ahead of the reply by at most the time that the request took. An earlier
        // value in this range may be more exact.
        let least_ms = difference(wall_ms, now_ms);
        let possible = least_ms..=least_ms + took_ms as i64;
        let base_ms =
            before.map(|b| b.base_ms).filter(|known| possible.contains(known)).unwrap_or(least_ms);
        self.samples.insert(node, ClockSample { base_ms, at_ms: now_ms });
        self.settle(now_ms);
    }

    /// Whether this node's clock can be compared: another one is known, or there is no other
    /// member.
    pub fn is_compared(&mut self, now_ms: u64) -> bool {
        self.refresh(now_ms);
        self.members.len() < 2 || !self.bases_ms.is_empty()
    }

    /// Whether the clocks of more than half of the members have reached a time that this node's own
    /// clock has reached. False until the members are known.
    pub fn confirms(&mut self, wall_ms: u64, now_ms: u64) -> bool {
        self.refresh(now_ms);
        let least_ms = difference(wall_ms, now_ms);
        let others = self.bases_ms.iter().filter(|base_ms| **base_ms >= least_ms).count();
        !self.members.is_empty() && 2 * (others + 1) > self.members.len()
    }

    /// Returns by how many milliseconds that time is ahead of a node's clock, if that is known.
    pub fn ahead_of_ms(&mut self, node: NodeNum, wall_ms: u64, now_ms: u64) -> Option<i64> {
        self.refresh(now_ms);
        self.samples.get(&node).map(|sample| difference(wall_ms, now_ms) - sample.base_ms)
    }

    /// Returns the members to ask for their clocks: those without a recent one, this node included.
    /// If more than half of the clocks are recent, there are none to ask. Gossip is too slow for
    /// this in clusters with many members or a long interval.
    pub fn unheard(&self, now_ms: u64) -> Vec<NodeNum> {
        let is_recent = |node: &NodeNum| {
            self.samples.get(node).is_some_and(|sample| now_ms <= sample.at_ms + ASK_AFTER_MS)
        };
        let unheard: Vec<NodeNum> =
            self.members.iter().copied().filter(|node| !is_recent(node)).collect();
        let known = self.members.len() - unheard.len() + 1;
        if 2 * known > self.members.len() { Vec::new() } else { unheard }
    }

    /// Returns the time, if this node's own wall clock shows `wall_ms`.
    pub fn time(&mut self, wall_ms: u64, now_ms: u64) -> MedianTime {
        self.refresh(now_ms);

        // Count half of the members from each end of the sorted clocks. Unknown clocks widen the
        // gap between the two results, which can only make a value live longer.
        let last = self.bases_ms.len();
        let members = self.members.len();
        let half = last.min(members / 2);
        let is_enough = last >= members.saturating_sub(1) / 2;
        MedianTime {
            earlier: if is_enough { self.at(last - half, wall_ms, now_ms) } else { Hlc::ZERO },
            later: self.at(half, wall_ms, now_ms),
        }
    }

    /// Returns the median of the known clocks, if this node's own wall clock shows `wall_ms`.
    pub fn median(&mut self, wall_ms: u64, now_ms: u64) -> Median {
        self.refresh(now_ms);
        let last = self.bases_ms.len();
        Median([last / 2, last.div_ceil(2)].map(|place| self.at(place, wall_ms, now_ms)))
    }

    /// Returns the clock at one place among all known ones and this node's own, the earliest first.
    fn at(&self, place: usize, wall_ms: u64, now_ms: u64) -> Hlc {
        let own = difference(wall_ms, now_ms);
        let others = &self.bases_ms;

        // The other clocks are already sorted. Clamping our own between two neighbors gives the
        // same result as inserting it into the list.
        let above = place
            .checked_sub(1)
            .and_then(|below| others.get(below))
            .map_or(own, |low| own.max(*low));
        let base_ms = others.get(place).map_or(above, |high| above.min(*high));
        Hlc::from_ms(now_ms.saturating_add_signed(base_ms))
    }

    fn refresh(&mut self, now_ms: u64) {
        if now_ms > self.current_until_ms {
            self.settle(now_ms);
        }
    }

    fn settle(&mut self, now_ms: u64) {
        self.samples.retain(|_, h| now_ms <= h.at_ms + VALID_FOR_MS);
        self.bases_ms.clear();
        let of_members = self.samples.iter().filter(|(node, _)| self.members.contains(node));
        self.bases_ms.extend(of_members.map(|(_, sample)| sample.base_ms));
        self.bases_ms.sort_unstable();
        self.current_until_ms =
            self.samples.values().map(|h| h.at_ms + VALID_FOR_MS).min().unwrap_or(u64::MAX);
    }
}

fn difference(wall_ms: u64, now_ms: u64) -> i64 {
    wall_ms.min(WALL_MS_CEILING) as i64 - now_ms.min(WALL_MS_CEILING) as i64
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use {MedianClock as MiddleClock, MedianTime as MiddleTime};

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const WALL: u64 = 1_700_000_000_000;

    fn both(wall_ms: u64) -> MedianTime {
        MedianTime { earlier: Hlc::from_ms(wall_ms), later: Hlc::from_ms(wall_ms) }
    }

    /// Returns the clock of node 1 in a cluster of this size.
    fn clock(members: u16) -> MedianClock {
        let mut clock = MedianClock::default();
        clock.set_members((1..=members).map(NodeNum).collect(), 0);
        clock
    }

    /// Returns the clock of a node that received clocks which show WALL plus each of these.
    fn clock_with(members: u16, others: &[i64]) -> MedianClock {
        let mut clock = clock(members);
        for (n, other) in others.iter().enumerate() {
            clock.heard(NodeNum(n as u16 + 2), WALL.saturating_add_signed(*other), 0, 5_000);
        }
        clock
    }

    /// Returns when values expire and from when a `ttl` counts, at a node whose clock shows WALL +
    /// `own`. Both are minus WALL.
    fn middle(members: u16, own: i64, others: &[i64]) -> [Option<i64>; 2] {
        let time = clock_with(members, others).time(WALL.saturating_add_signed(own), 5_000);
        [time.earlier, time.later]
            .map(|time| Some(difference(time.ms(), WALL)).filter(|_| time > Hlc::ZERO))
    }

    #[test]
    fn median_time_is_the_same_whichever_clock_is_our_own() {
        let clocks = [-HOUR, -20, 0, 30, 365 * 24 * HOUR];
        for count in 1..=clocks.len() {
            let wanted = [clocks[(count - 1) / 2], clocks[count / 2]].map(Some);
            for own in 0..count {
                let others: Vec<i64> =
                    (0..count).filter(|at| *at != own).map(|at| clocks[at]).collect();
                assert_eq!(
                    middle(count as u16, clocks[own], &others),
                    wanted,
                    "{count} clocks, ours is number {own}"
                );
            }
        }
    }

    #[test]
    fn no_value_expires_early_if_most_clocks_are_correct() {
        for members in 1..=7_u16 {
            let wrong_max = (members - 1) / 2;
            for known in 1..=members {
                for wrong in 0..=wrong_max.min(known) {
                    for own_is_wrong in [false, true] {
                        let mut clocks = vec![HOUR; wrong.into()];
                        clocks.resize(known.into(), 0);
                        if !own_is_wrong {
                            clocks.reverse();
                        }
                        let case =
                            format!("{members} members, {known} known, {wrong} wrong: {clocks:?}");
                        let [expires, _] = middle(members, clocks[0], &clocks[1..]);
                        assert!(expires.is_none_or(|at| at <= 0), "{case}");
                        assert_eq!(expires.is_some(), 2 * known >= members, "{case}");
                        let behind: Vec<i64> = clocks.iter().map(|off| -off).collect();
                        let [_, starts] = middle(members, behind[0], &behind[1..]);
                        assert!(starts >= Some(0) || wrong == known, "a ttl is too short: {case}");
                    }
                }
            }
        }
    }

    #[test]
    fn time_is_confirmed_by_more_than_half_of_all_members() {
        let confirms = |members, others: &[i64]| clock_with(members, others).confirms(WALL, 5_000);
        assert!(confirms(1, &[]) && confirms(3, &[0]) && confirms(5, &[0, HOUR, -HOUR]));
        assert!(!confirms(2, &[]) && !confirms(4, &[0]) && !confirms(3, &[-1, -HOUR]));
        assert!(!confirms(0, &[]), "a node starts without its topology");
        assert!(!confirms(5, &[0, -HOUR]), "most of the known clocks are not enough");
    }

    #[test]
    fn clocks_are_requested_before_too_few_are_known() {
        let all = |clock: &MedianClock, now_ms| {
            clock.unheard(now_ms).iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert!(all(&clock(1), 0).is_empty() && all(&MedianClock::default(), 0).is_empty());
        assert_eq!(all(&clock(2), 0), [1, 2]);
        let three_known = clock_with(5, &[0, 0]);
        assert!(all(&three_known, 5_000 + ASK_AFTER_MS).is_empty());
        assert_eq!(all(&three_known, 5_001 + ASK_AFTER_MS), [1, 2, 3, 4, 5]);
        assert_eq!(all(&clock_with(5, &[0]), 5_000), [1, 3, 4, 5]);
    }

    #[test]
    fn only_clocks_of_members_count() {
        let mut clock = clock_with(3, &[0, 0, HOUR, HOUR, HOUR]);
        assert_eq!(clock.time(WALL, 5_000), both(WALL));
        clock.set_members([1, 4, 5].map(NodeNum).into(), 5_000);
        assert_eq!(clock.time(WALL, 5_000), both(WALL + HOUR as u64), "the members are others now");
        clock.set_members([1].map(NodeNum).into(), 5_000);
        assert_eq!(clock.time(WALL, 5_000), both(WALL));
        assert!(clock.is_compared(5_000), "there is no other member to compare with");
    }

    #[test]
    fn clock_offset_is_the_distance_from_the_median() {
        let off = |own: i64, others: &[i64]| {
            let wall_ms = WALL.saturating_add_signed(own);
            let median = clock_with(5, others).median(wall_ms, 5_000);
            [median.off_by_ms(wall_ms), median.surely_off_by_ms(wall_ms)]
        };
        assert_eq!(
            [off(0, &[40, HOUR]), off(HOUR, &[0, 40]), off(-HOUR, &[0, 40])],
            [-40, HOUR - 40, -HOUR].map(|ms| [ms; 2])
        );
        assert_eq!(
            [off(0, &[HOUR]), off(HOUR, &[0])],
            [[-HOUR, 0], [HOUR, 0]],
            "either of two clocks may be right"
        );
        assert_eq!([off(0, &[0, HOUR, HOUR]), off(HOUR, &[0, 0, 0])], [[-HOUR, 0], [HOUR, HOUR]]);
        assert_eq!(off(HOUR, &[]), [0, 0], "a single clock counts as right");
    }

    #[test]
    fn step_of_our_own_clock_counts_at_once() {
        let mut clock = clock(2);
        clock.heard(NodeNum(2), WALL, 0, 1_000);
        let off = |clock: &mut MedianClock, wall_ms: u64, now_ms| {
            clock.median(wall_ms, now_ms).off_by_ms(wall_ms)
        };
        assert_eq!(off(&mut clock, WALL + 500, 1_500), 0);
        assert_eq!(off(&mut clock, WALL + 500 + HOUR as u64, 1_500), HOUR);
        assert_eq!(off(&mut clock, WALL + 600, 1_600), 0);
    }

    #[test]
    fn clock_is_sampled_every_100_ms_and_counts_for_30_seconds() {
        let mut clock = clock(2);
        assert!(!clock.is_compared(0));
        clock.heard(NodeNum(2), WALL - HOUR as u64, 0, 0);
        clock.heard(NodeNum(2), WALL, 0, 99);
        assert_eq!(
            clock.time(WALL + 30_000, 30_000).earlier,
            Hlc::from_ms(WALL + 30_000 - HOUR as u64)
        );
        assert!(clock.is_compared(30_000) && !clock.is_compared(30_001));
        assert_eq!(clock.time(WALL + 30_001, 30_001), both(WALL + 30_001));
    }

    #[test]
    fn slow_reply_does_not_make_a_clock_look_slow() {
        let mut clock = clock(2);
        clock.heard(NodeNum(2), WALL, 1_000, 1_000);
        assert!(!clock.is_compared(1_000), "the reply may have waited in a buffer");
        clock.heard(NodeNum(2), WALL, 2, 1_000);
        clock.heard(NodeNum(2), WALL + 100, 900, 2_000);
        assert_eq!(
            clock.time(WALL + 1_000, 2_000),
            both(WALL + 1_000),
            "the earlier sample is still possible"
        );
        clock.heard(NodeNum(2), WALL + 500, 400, 3_000);
        assert_eq!(
            clock.time(WALL + 2_000, 3_000).earlier,
            Hlc::from_ms(WALL + 500),
            "the peer's clock was set back"
        );
    }

    #[test]
    fn extreme_clocks_of_peers_never_panic() {
        let mut clock = clock(3);
        clock.heard(NodeNum(2), u64::MAX, 999, 0);
        clock.heard(NodeNum(3), 0, 0, u64::MAX / 2);
        assert!(clock.median(u64::MAX, u64::MAX / 2).off_by_ms(0) <= 0);
        assert!(clock.time(u64::MAX, u64::MAX / 2).later > Hlc::ZERO);
    }
}
