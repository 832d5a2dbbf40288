//! Faults by name: cut links, slow nodes, wrong clocks, and full or frozen disks.
//!
//! `a3 dev` and the simulator both ask [`NetworkFaults`] what becomes of a message. A cut thus
//! means the same in both. Times are durations since any fixed moment of the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use a3_types::units::show_duration;
use a3_types::{DiskFault, NodeNum};
use serde::{Deserialize, Serialize};

/// The time after which a node notices that the connection over a cut link is dead.
pub const DISCONNECTED_AFTER: Duration = Duration::from_secs(3);

/// The effect of the faults on one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFate {
    Lost,
    /// The message arrives this much later than usual.
    Late(Duration),
}

impl MessageFate {
    /// The fate of a message on a link without faults.
    pub const ON_TIME: Self = Self::Late(Duration::ZERO);
}

/// The faults of a network whose machines are named by `N`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkFaults<N> {
    /// The links that are cut in this direction: how many faults cut each one, and since when.
    cuts: BTreeMap<(N, N), (u32, Duration)>,
    delays: BTreeMap<N, Duration>,
}

impl<N> Default for NetworkFaults<N> {
    fn default() -> Self {
        Self { cuts: BTreeMap::new(), delays: BTreeMap::new() }
    }
}

impl<N: Copy + Ord> NetworkFaults<N> {
    /// Cuts one direction of a link. A link that two faults cut needs two calls of [`Self::heal`].
    pub fn cut(&mut self, from: N, to: N, now: Duration) {
        self.cuts.entry((from, to)).or_insert((0, now)).0 += 1;
    }

    /// Ends one cut of this direction.
    pub fn heal(&mut self, from: N, to: N) {
        match self.cuts.get_mut(&(from, to)) {
            Some((faults, _)) if *faults > 1 => *faults -= 1,
            _ => drop(self.cuts.remove(&(from, to))),
        }
    }

    /// Delays each message to or from a node.
    pub fn set_delay(&mut self, node: N, by: Duration) {
        self.delays.insert(node, by);
    }

    /// Returns what becomes of a message. The delays of both ends add up.
    pub fn fate(&self, from: N, to: N) -> MessageFate {
        if self.cuts.contains_key(&(from, to)) {
            return MessageFate::Lost;
        }
        let delay = |node| self.delays.get(&node).copied().unwrap_or_default();
        MessageFate::Late(delay(from).saturating_add(delay(to)))
    }

    /// Whether both nodes have noticed a cut between them. They then send no more requests.
    pub fn is_disconnected(&self, one: N, other: N, now: Duration) -> bool {
        let is_dead = |link| {
            let since = self.cuts.get(&link).map(|(_, since)| *since);
            since.is_some_and(|since| now.saturating_sub(since) > DISCONNECTED_AFTER)
        };
        is_dead((one, other)) || is_dead((other, one))
    }
}

impl NetworkFaults<NodeNum> {
    /// Takes on exactly these faults. A link that was cut before keeps the time of its cut.
    pub fn follow(&mut self, faults: &FaultSet, now: Duration) {
        let links = faults.links();
        self.cuts.retain(|link, _| links.contains(link));
        for link in links {
            self.cuts.entry(link).or_insert((1, now));
        }
        self.delays.clear();
        for (node, ms) in &faults.slow_ms {
            self.set_delay(*node, Duration::from_millis(*ms));
        }
    }
}

/// The faults that a person has ordered. Ordering a fault twice is the same as ordering it once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultSet {
    /// The links that are cut in both directions, each with the smaller number first.
    cuts: BTreeSet<(NodeNum, NodeNum)>,
    slow_ms: BTreeSet<(NodeNum, u64)>,
    clock_ms: BTreeSet<(NodeNum, i64)>,
    #[serde(default)]
    disks: BTreeSet<(NodeNum, DiskFault)>,
}

impl FaultSet {
    pub fn cut(&mut self, one: NodeNum, other: NodeNum) {
        self.cuts.insert((one.min(other), one.max(other)));
    }

    /// Delays each message to or from a node. Zero ends the fault.
    pub fn set_delay(&mut self, node: NodeNum, ms: u64) {
        self.slow_ms.retain(|(slow, _)| *slow != node);
        self.slow_ms.extend((ms != 0).then_some((node, ms)));
    }

    /// Sets how far the clock of a node is ahead. Zero ends the fault.
    pub fn set_clock(&mut self, node: NodeNum, ms: i64) {
        self.clock_ms.retain(|(wrong, _)| *wrong != node);
        self.clock_ms.extend((ms != 0).then_some((node, ms)));
    }

    pub fn set_disk(&mut self, node: NodeNum, fault: Option<DiskFault>) {
        self.disks.retain(|(degraded, _)| *degraded != node);
        self.disks.extend(fault.map(|fault| (node, fault)));
    }

    pub fn disk(&self, node: NodeNum) -> Option<DiskFault> {
        self.disks.iter().find(|(degraded, _)| *degraded == node).map(|(_, fault)| *fault)
    }

    pub fn heal_link(&mut self, one: NodeNum, other: NodeNum) {
        self.cuts.remove(&(one.min(other), one.max(other)));
    }

    /// Ends the faults of a node, and of all its links.
    pub fn heal_node(&mut self, node: NodeNum) {
        self.cuts.retain(|(one, other)| node != *one && node != *other);
        self.set_delay(node, 0);
        self.set_clock(node, 0);
        self.set_disk(node, None);
    }

    /// Whether messages pass between two nodes without loss or delay.
    pub fn is_clear(&self, one: NodeNum, other: NodeNum) -> bool {
        !self.cuts.contains(&(one.min(other), one.max(other)))
            && !self.slow_ms.iter().any(|(slow, _)| [one, other].contains(slow))
    }

    /// Returns how far the clock of a node is ahead, in milliseconds.
    pub fn clock_ms(&self, node: NodeNum) -> i64 {
        self.clock_ms.iter().find(|(wrong, _)| *wrong == node).map_or(0, |(_, ms)| *ms)
    }

    pub fn names(&self) -> Vec<FaultName<NodeNum>> {
        let slow = self.slow_ms.iter().map(|(node, ms)| FaultName::Slow(*node, *ms));
        let clocks = self.clock_ms.iter().map(|(node, ms)| FaultName::Clock(*node, *ms));
        let disks = self.disks.iter().map(|(node, fault)| FaultName::Disk(*node, *fault));
        let cuts = FaultName::of_cuts(&self.links()).into_iter();
        cuts.chain(slow).chain(clocks).chain(disks).collect()
    }

    /// Returns both directions of each cut link.
    fn links(&self) -> BTreeSet<(NodeNum, NodeNum)> {
        self.cuts.iter().flat_map(|(one, other)| [(*one, *other), (*other, *one)]).collect()
    }
}

/// A fault in the words of `a3 dev`, such as `cut n1 n2,n3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultName<N> {
    Cut(N, Vec<N>),
    /// Only the messages from the first node are lost. Only the simulator has this fault.
    CutOneWay(N, Vec<N>),
    /// Messages are late by so many milliseconds.
    Slow(N, u64),
    /// The clock is ahead by so many milliseconds.
    Clock(N, i64),
    Disk(N, DiskFault),
}

impl<N: Copy + Ord> FaultName<N> {
    /// Names the cuts of these directions. The node with the most cut links comes first.
    pub fn of_cuts(links: &BTreeSet<(N, N)>) -> Vec<Self> {
        let (mut both, mut one_way): (BTreeSet<_>, BTreeSet<_>) =
            links.iter().copied().partition(|(from, to)| links.contains(&(*to, *from)));
        let mut names = Vec::new();
        while let Some((node, others)) = most_links(&both) {
            both.retain(|(from, to)| node != *from && node != *to);
            names.push(Self::Cut(node, others));
        }
        while let Some((node, others)) = most_links(&one_way) {
            one_way.retain(|(from, _)| node != *from);
            names.push(Self::CutOneWay(node, others));
        }
        names
    }
}

/// Returns the first of the nodes at which most links begin, and the other ends of these links.
fn most_links<N: Copy + Ord>(links: &BTreeSet<(N, N)>) -> Option<(N, Vec<N>)> {
    let mut ends: BTreeMap<N, Vec<N>> = BTreeMap::new();
    links.iter().for_each(|(from, to)| ends.entry(*from).or_default().push(*to));
    ends.into_iter().rev().max_by_key(|(_, others)| others.len())
}

impl<N: fmt::Display> fmt::Display for FaultName<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |nodes: &[N]| nodes.iter().map(N::to_string).collect::<Vec<_>>().join(",");
        let time = |ms: u64| show_duration(Duration::from_millis(ms));
        match self {
            Self::Cut(node, others) => write!(f, "cut {node} {}", list(others)),
            Self::CutOneWay(node, others) => write!(f, "cut {node} {} one way", list(others)),
            Self::Slow(node, ms) => write!(f, "slow {node} {}", time(*ms)),
            Self::Disk(node, DiskFault::Full) => write!(f, "fill {node}"),
            Self::Disk(node, DiskFault::Frozen) => write!(f, "freeze {node}"),
            Self::Clock(node, ms) => {
                let sign = if *ms < 0 { '-' } else { '+' };
                write!(f, "clock {node} {sign}{}", time(ms.unsigned_abs()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const N1: NodeNum = NodeNum(1);
    const N2: NodeNum = NodeNum(2);
    const N3: NodeNum = NodeNum(3);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn texts(names: &[FaultName<NodeNum>]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn cut_loses_one_direction_and_disconnects_both_after_three_seconds() {
        let mut network = NetworkFaults::default();
        network.cut(N1, N2, ms(500));
        assert_eq!(network.fate(N1, N2), MessageFate::Lost);
        assert_eq!(network.fate(N2, N1), MessageFate::ON_TIME);
        assert!(!network.is_disconnected(N1, N2, ms(3500)));
        assert!(network.is_disconnected(N2, N1, ms(3501)));
        assert!(!network.is_disconnected(N1, N3, ms(3501)));
    }

    #[test]
    fn link_stays_cut_until_all_its_cuts_have_ended() {
        let mut network = NetworkFaults::default();
        network.cut(N1, N2, ms(0));
        network.cut(N1, N2, ms(3000));
        network.heal(N1, N2);
        assert!(network.is_disconnected(N1, N2, ms(3001)));
        network.heal(N1, N2);
        assert_eq!(network, NetworkFaults::default());
    }

    #[test]
    fn further_faults_keep_the_time_of_a_cut() {
        let (mut faults, mut network) = (FaultSet::default(), NetworkFaults::default());
        faults.cut(N3, N1);
        network.follow(&faults, ms(0));
        faults.cut(N3, N2);
        faults.set_delay(N1, 900);
        faults.set_delay(N1, 200);
        faults.set_delay(N2, 50);
        network.follow(&faults, ms(3000));
        assert!(network.is_disconnected(N1, N3, ms(4000)));
        assert!(!network.is_disconnected(N2, N3, ms(4000)));
        assert_eq!(network.fate(N2, N1), MessageFate::Late(ms(250)));
        [N1, N2].into_iter().for_each(|node| faults.heal_node(node));
        network.follow(&faults, ms(5000));
        assert_eq!((faults, network), (FaultSet::default(), NetworkFaults::default()));
    }

    #[test]
    fn faults_are_named_like_their_commands() {
        let mut faults = FaultSet::default();
        faults.cut(N1, N3);
        faults.cut(N3, N2);
        faults.set_delay(N1, 200);
        faults.set_clock(N2, -90_000);
        assert_eq!(texts(&faults.names()), ["cut n3 n1,n2", "slow n1 200ms", "clock n2 -90s"]);
        faults.heal_link(N3, N2);
        assert!(faults.is_clear(N2, N3) && !faults.is_clear(N1, N2));
        let links = BTreeSet::from([(N1, N2), (N2, N1), (N3, N1)]);
        assert_eq!(texts(&FaultName::of_cuts(&links)), ["cut n1 n2", "cut n3 n1 one way"]);
    }
}
