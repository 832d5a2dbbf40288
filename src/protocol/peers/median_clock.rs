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
//! - **A clock is fast** if it is certainly ahead of the clocks of more than half of the members.
//!
//! A value thus never expires early while more than half of the members have correct clocks. This
//! holds even if some members are down, because an unknown clock never counts as having passed a
//! time. If fewer than half of the clocks are known, nothing expires. Exactly half are enough,
//! because at least one of them must belong to the correct majority.
//!
//! Each peer's clock is stored as an offset from this node's monotonic clock. This node's own wall
//! clock is passed to every call, so a jump in it takes effect immediately.
//!
//! A clock reading is already old when it arrives, so the clock may appear slow by up to the
//! duration of the request. Replies that took a second or more are ignored, because they may have
//! sat in a buffer while this process was suspended.
//!
//! Caveat: if a virtual machine is paused or a machine sleeps, its monotonic time stops as well.
//! Until the next replies, the other clocks look slow by the length of the pause.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Hlc, NodeNum};

/// How long a sample of a peer's clock stays valid.
const SAMPLE_TTL_MS: u64 = 30_000;
/// If too few samples are younger than this, the node asks its peers for new ones.
const SAMPLE_REFRESH_AGE_MS: u64 = SAMPLE_TTL_MS / 2;
/// Clock readings from replies that took this long are ignored.
pub(crate) const SAMPLE_ROUND_TRIP_MS_MAX: u64 = 1_000;
/// The minimum time between two samples of a peer's clock. Every reply carries a clock reading, and
/// recording all of them would be wasteful.
const SAMPLE_INTERVAL_MS: u64 = 100;
/// Two clocks that are equal can seem this far apart, because all readings are whole milliseconds.
const ROUNDING_MS: i64 = 2;
/// Clock readings are capped at about the year 6400, so that a bogus one cannot cause an overflow.
pub const WALL_MS_CEILING: u64 = 1 << 47;

/// A lower and an upper bound on the cluster's time. They are equal if the number of members is odd
/// and all of their clocks are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MedianTime {
    /// The time that decides whether a value has expired. It is zero if too few clocks are known.
    pub earlier: Hlc,
    /// The time at which the TTL of a new value starts.
    pub later: Hlc,
}

/// The two middle values of the known clocks, in either order. For an odd count, they are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Median(pub [Hlc; 2]);

impl Median {
    pub fn later(&self) -> Hlc {
        self.0[0].max(self.0[1])
    }

    /// Returns how far `wall_ms` is ahead of the median clock. An even number of clocks has two
    /// middle values, in which case the one farther from `wall_ms` is used.
    pub fn skew_ms(&self, wall_ms: u64) -> i64 {
        self.skews_ms(wall_ms)[1]
    }

    /// Like [`Self::skew_ms`], but uses the middle value that is closer to `wall_ms`. With only two
    /// clocks, it is impossible to tell which one is wrong, so both nodes get a result of 0.
    pub fn min_skew_ms(&self, wall_ms: u64) -> i64 {
        self.skews_ms(wall_ms)[0]
    }

    fn skews_ms(&self, wall_ms: u64) -> [i64; 2] {
        let mut distances = self.0.map(|middle| clock_offset_ms(wall_ms, middle.ms()));
        distances.sort_by_key(|distance| distance.abs());
        distances
    }
}

#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// The node's wall clock minus this node's monotonic time.
    offset_ms: i64,
    /// The true offset is at most this, because a reading is no older than its request.
    offset_ms_max: i64,
    sampled_at_ms: u64,
}

impl ClockSample {
    fn is_valid(&self, now_ms: u64) -> bool {
        now_ms <= self.sampled_at_ms + SAMPLE_TTL_MS
    }
}

/// Recent samples of the peers' clocks. All `now_ms` arguments must come from one monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct MedianClock {
    /// All members, this node included. Without a topology there are none, and only this node's own
    /// clock counts.
    members: BTreeSet<NodeNum>,
    /// The last sample of each peer, even if it has expired.
    samples: BTreeMap<NodeNum, ClockSample>,
    /// The sample that more than half of the members' clocks are not ahead of, without counting
    /// this node's.
    majority_sample: Option<ClockSample>,
    /// A sorted cache of the members' offsets, which is valid until the oldest sample expires.
    offsets_ms: Vec<i64>,
    cache_valid_until_ms: u64,
}

impl MedianClock {
    /// Sets the members whose clocks count.
    pub fn set_members(&mut self, members: BTreeSet<NodeNum>, now_ms: u64) {
        self.members = members;
        self.rebuild_cache(now_ms);
    }

    /// Records another node's wall clock from a reply that took `took_ms`. The reading is ignored
    /// if the reply was too slow or the node was sampled recently.
    pub fn record_sample(&mut self, node: NodeNum, wall_ms: u64, took_ms: u64, now_ms: u64) {
        let previous = self.valid_sample(node, now_ms);
        if took_ms >= SAMPLE_ROUND_TRIP_MS_MAX
            || previous.is_some_and(|sample| now_ms < sample.sampled_at_ms + SAMPLE_INTERVAL_MS)
        {
            return;
        }

        // The peer's clock has advanced by up to `took_ms` since it was read. Keep the previous
        // offset if it is still plausible, because it may have come from a faster reply.
        let min_offset_ms = clock_offset_ms(wall_ms, now_ms);
        let max_offset_ms = min_offset_ms + took_ms as i64;
        let mut sample = ClockSample {
            offset_ms: min_offset_ms,
            offset_ms_max: max_offset_ms + ROUNDING_MS,
            sampled_at_ms: now_ms,
        };
        if let Some(known) = previous
            && (min_offset_ms..=max_offset_ms).contains(&known.offset_ms)
        {
            sample.offset_ms = known.offset_ms;
            sample.offset_ms_max = sample.offset_ms_max.min(known.offset_ms_max);
        }

        self.samples.insert(node, sample);
        self.rebuild_cache(now_ms);
    }

    /// Whether another member's clock is available for comparison, or this node is the only member.
    pub fn can_measure_skew(&mut self, now_ms: u64) -> bool {
        self.refresh(now_ms);
        self.members.len() < 2 || !self.offsets_ms.is_empty()
    }

    /// Whether a majority of the members' clocks have reached `wall_ms`, assuming that our own has.
    /// Always false until the members are known.
    pub fn majority_has_reached(&mut self, wall_ms: u64, now_ms: u64) -> bool {
        self.refresh(now_ms);
        let min_offset_ms = clock_offset_ms(wall_ms, now_ms);
        let others =
            self.offsets_ms.iter().filter(|offset_ms| **offset_ms >= min_offset_ms).count();
        !self.members.is_empty() && 2 * (others + 1) > self.members.len()
    }

    /// Returns how far `wall_ms` is ahead of a node's clock, or `None` if that clock is unknown.
    pub fn skew_from_node_ms(&self, node: NodeNum, wall_ms: u64, now_ms: u64) -> Option<i64> {
        let sample = self.valid_sample(node, now_ms)?;
        Some(clock_offset_ms(wall_ms, now_ms) - sample.offset_ms)
    }

    /// Returns how far `wall_ms` is ahead of a majority of the members' clocks, or zero if it may
    /// not be. Expired samples count too, so that a node that is cut off still knows its lead.
    pub fn lead_ms(&self, wall_ms: u64, now_ms: u64) -> u64 {
        let own = clock_offset_ms(wall_ms, now_ms);
        match self.majority_sample {
            Some(sample) if own > sample.offset_ms_max => own.abs_diff(sample.offset_ms),
            _ => 0,
        }
    }

    fn valid_sample(&self, node: NodeNum, now_ms: u64) -> Option<ClockSample> {
        self.samples.get(&node).copied().filter(|sample| sample.is_valid(now_ms))
    }

    /// Returns the members to ask for their clocks, since gossip may be too slow to keep the
    /// samples fresh. The list is empty if a majority of the clocks were sampled recently.
    /// Otherwise it contains every member without a recent sample, including this node.
    pub fn members_to_poll(&self, now_ms: u64) -> Vec<NodeNum> {
        let is_recent = |node: &NodeNum| {
            self.samples
                .get(node)
                .is_some_and(|sample| now_ms <= sample.sampled_at_ms + SAMPLE_REFRESH_AGE_MS)
        };
        let unheard: Vec<NodeNum> =
            self.members.iter().copied().filter(|node| !is_recent(node)).collect();

        let known = self.members.len() - unheard.len() + 1;
        if 2 * known > self.members.len() { Vec::new() } else { unheard }
    }

    /// Returns the cluster's time, given this node's own wall clock.
    pub fn time(&mut self, wall_ms: u64, now_ms: u64) -> MedianTime {
        self.refresh(now_ms);

        // A majority of the clocks are at or after `earlier`, and a majority are at or before
        // `later`. If some clocks are unknown, the two times move apart, so values may expire late
        // but never early.
        let last = self.offsets_ms.len();
        let members = self.members.len();
        let half = last.min(members / 2);
        let is_enough = last >= members.saturating_sub(1) / 2;
        MedianTime {
            earlier: if is_enough {
                self.clock_at_rank(last - half, wall_ms, now_ms)
            } else {
                Hlc::ZERO
            },
            later: self.clock_at_rank(half, wall_ms, now_ms),
        }
    }

    /// Returns the median of the known clocks, including this node's own wall clock.
    pub fn median(&mut self, wall_ms: u64, now_ms: u64) -> Median {
        self.refresh(now_ms);
        let last = self.offsets_ms.len();
        Median([last / 2, last.div_ceil(2)].map(|rank| self.clock_at_rank(rank, wall_ms, now_ms)))
    }

    /// Returns the known clock with this rank, where 0 is the earliest. Our own clock is included.
    fn clock_at_rank(&self, rank: usize, wall_ms: u64, now_ms: u64) -> Hlc {
        let own = clock_offset_ms(wall_ms, now_ms);
        let others = &self.offsets_ms;

        // The peers' clocks are already sorted. Clamping our own clock between the entries at `rank
        // - 1` and `rank` yields the value that would be at `rank` if we inserted our clock into
        // the list.
        let mut offset_ms = own;
        if rank > 0
            && let Some(&lower) = others.get(rank - 1)
        {
            offset_ms = offset_ms.max(lower);
        }
        if let Some(&upper) = others.get(rank) {
            offset_ms = offset_ms.min(upper);
        }
        Hlc::from_ms(now_ms.saturating_add_signed(offset_ms))
    }

    fn refresh(&mut self, now_ms: u64) {
        if now_ms > self.cache_valid_until_ms {
            self.rebuild_cache(now_ms);
        }
    }

    fn rebuild_cache(&mut self, now_ms: u64) {
        let member_samples = self.members.iter().filter_map(|node| self.samples.get(node));
        let mut samples: Vec<ClockSample> = member_samples.copied().collect();
        samples.sort_unstable_by_key(|sample| sample.offset_ms);
        self.majority_sample = samples.get(self.members.len() / 2).copied();

        samples.retain(|sample| sample.is_valid(now_ms));
        self.offsets_ms = samples.iter().map(|sample| sample.offset_ms).collect();
        self.cache_valid_until_ms = samples
            .iter()
            .map(|sample| sample.sampled_at_ms + SAMPLE_TTL_MS)
            .min()
            .unwrap_or(u64::MAX);
    }
}

fn clock_offset_ms(wall_ms: u64, now_ms: u64) -> i64 {
    wall_ms.min(WALL_MS_CEILING) as i64 - now_ms.min(WALL_MS_CEILING) as i64
}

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

    /// Returns a clock that has sampled peers at these offsets from `WALL`.
    fn clock_with(members: u16, others: &[i64]) -> MedianClock {
        let mut clock = clock(members);
        for (n, other) in others.iter().enumerate() {
            clock.record_sample(
                NodeNum(n as u16 + 2),
                WALL.saturating_add_signed(*other),
                0,
                5_000,
            );
        }
        clock
    }

    /// Returns the `earlier` and `later` time. All arguments and results are offsets from `WALL`.
    fn middle(members: u16, own: i64, others: &[i64]) -> [Option<i64>; 2] {
        let time = clock_with(members, others).time(WALL.saturating_add_signed(own), 5_000);
        [time.earlier, time.later]
            .map(|time| (time > Hlc::ZERO).then(|| clock_offset_ms(time.ms(), WALL)))
    }

    #[test]
    fn clock_leads_only_if_a_majority_of_the_members_is_behind_it() {
        for (members, others, expected) in [
            (3, &[-3_000, -3_010][..], 3_000),
            (3, &[-3_000, 0], 0),
            (3, &[-3_000], 0),
            (2, &[-3_000], 0),
            (5, &[-3_000, -2_000, -1_000, 0], 1_000),
            (5, &[-3_000, -2_000, 0, 0], 0),
        ] {
            assert_eq!(clock_with(members, others).lead_ms(WALL, 5_000), expected, "{others:?}");
        }
    }

    #[test]
    fn slow_replies_do_not_make_a_correct_clock_lead() {
        let mut clock = clock(3);
        for node in [2, 3] {
            clock.record_sample(NodeNum(node), WALL - 150, 300, 5_000);
        }

        assert_eq!(clock.lead_ms(WALL, 5_000), 0);
    }

    #[test]
    fn lead_is_remembered_after_the_samples_have_expired() {
        let mut clock = clock_with(3, &[-3_000, -3_000]);
        let elapsed_ms = 2 * SAMPLE_TTL_MS;

        assert!(!clock.can_measure_skew(5_000 + elapsed_ms));
        assert_eq!(clock.lead_ms(WALL + elapsed_ms, 5_000 + elapsed_ms), 3_000);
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
        let confirms =
            |members, others: &[i64]| clock_with(members, others).majority_has_reached(WALL, 5_000);
        assert!(confirms(1, &[]));
        assert!(confirms(3, &[0]));
        assert!(confirms(5, &[0, HOUR, -HOUR]));
        assert!(!confirms(2, &[]));
        assert!(!confirms(4, &[0]));
        assert!(!confirms(3, &[-1, -HOUR]));
        assert!(!confirms(0, &[]), "a node starts without its topology");
        assert!(!confirms(5, &[0, -HOUR]), "most of the known clocks are not enough");
    }

    #[test]
    fn clocks_are_requested_before_too_few_are_known() {
        let all = |clock: &MedianClock, now_ms| {
            clock.members_to_poll(now_ms).iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert!(all(&clock(1), 0).is_empty());
        assert!(all(&MedianClock::default(), 0).is_empty());
        assert_eq!(all(&clock(2), 0), [1, 2]);

        let three_known = clock_with(5, &[0, 0]);
        assert!(all(&three_known, 5_000 + SAMPLE_REFRESH_AGE_MS).is_empty());
        assert_eq!(all(&three_known, 5_001 + SAMPLE_REFRESH_AGE_MS), [1, 2, 3, 4, 5]);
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
        assert!(clock.can_measure_skew(5_000), "there is no other member to compare with");
    }

    #[test]
    fn clock_offset_is_the_distance_from_the_median() {
        let off = |own: i64, others: &[i64]| {
            let wall_ms = WALL.saturating_add_signed(own);
            let median = clock_with(5, others).median(wall_ms, 5_000);
            [median.skew_ms(wall_ms), median.min_skew_ms(wall_ms)]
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
    fn jump_in_our_own_clock_takes_effect_immediately() {
        let mut clock = clock(2);
        clock.record_sample(NodeNum(2), WALL, 0, 1_000);
        let off = |clock: &mut MedianClock, wall_ms: u64, now_ms| {
            clock.median(wall_ms, now_ms).skew_ms(wall_ms)
        };

        assert_eq!(off(&mut clock, WALL + 500, 1_500), 0);
        assert_eq!(off(&mut clock, WALL + 500 + HOUR as u64, 1_500), HOUR);
        assert_eq!(off(&mut clock, WALL + 600, 1_600), 0);
    }

    #[test]
    fn clock_is_sampled_every_100_ms_and_counts_for_30_seconds() {
        let mut clock = clock(2);
        assert!(!clock.can_measure_skew(0));

        clock.record_sample(NodeNum(2), WALL - HOUR as u64, 0, 0);
        clock.record_sample(NodeNum(2), WALL, 0, 99);
        assert_eq!(
            clock.time(WALL + 30_000, 30_000).earlier,
            Hlc::from_ms(WALL + 30_000 - HOUR as u64)
        );
        assert!(clock.can_measure_skew(30_000));
        assert!(!clock.can_measure_skew(30_001));
        assert_eq!(clock.time(WALL + 30_001, 30_001), both(WALL + 30_001));
    }

    #[test]
    fn slow_reply_does_not_make_a_clock_look_slow() {
        let mut clock = clock(2);
        clock.record_sample(NodeNum(2), WALL, 1_000, 1_000);
        assert!(!clock.can_measure_skew(1_000), "the reply may have waited in a buffer");

        clock.record_sample(NodeNum(2), WALL, 2, 1_000);
        clock.record_sample(NodeNum(2), WALL + 100, 900, 2_000);
        assert_eq!(
            clock.time(WALL + 1_000, 2_000),
            both(WALL + 1_000),
            "the earlier sample is still possible"
        );

        clock.record_sample(NodeNum(2), WALL + 500, 400, 3_000);
        assert_eq!(
            clock.time(WALL + 2_000, 3_000).earlier,
            Hlc::from_ms(WALL + 500),
            "the peer's clock was set back"
        );
    }

    #[test]
    fn extreme_clocks_of_peers_never_panic() {
        let mut clock = clock(3);
        clock.record_sample(NodeNum(2), u64::MAX, 999, 0);
        clock.record_sample(NodeNum(3), 0, 0, u64::MAX / 2);
        assert!(clock.median(u64::MAX, u64::MAX / 2).skew_ms(0) <= 0);
        assert!(clock.time(u64::MAX, u64::MAX / 2).later > Hlc::ZERO);
    }
}
