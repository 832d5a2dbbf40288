//! Injected faults: cut links, slow nodes, wrong clocks, and full or frozen disks.
//!
//! Both `a3 dev` and the simulator let [`NetworkFaults`] decide the fate of each message, so a cut
//! behaves the same way in both. Times are measured from any starting point that the caller likes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use a3_types::units::format_duration;
use a3_types::{DiskFault, NodeNum};
use serde::{Deserialize, Serialize};

/// How long a node takes to notice that a connection over a cut link is dead.
pub const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The effect of the faults on one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFate {
    Lost,
    /// The message arrives with this extra delay.
    Late(Duration),
}

impl MessageFate {
    /// The message arrives without any extra delay.
    pub const ON_TIME: Self = Self::Late(Duration::ZERO);
}

/// The active faults in a network whose machines are identified by `N`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkFaults<N> {
    /// The cut links, keyed by sender and recipient.
    cuts: BTreeMap<(N, N), LinkCut>,
    delays: BTreeMap<N, Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LinkCut {
    /// How many overlapping faults keep the link cut.
    fault_count: u32,
    started_at: Duration,
}

impl<N> Default for NetworkFaults<N> {
    fn default() -> Self {
        Self { cuts: BTreeMap::new(), delays: BTreeMap::new() }
    }
}

impl<N: Copy + Ord> NetworkFaults<N> {
    /// Cuts one direction of a link. Cuts nest, so each one needs its own call to [`Self::heal`].
    pub fn cut(&mut self, from: N, to: N, now: Duration) {
        self.cuts
            .entry((from, to))
            .or_insert(LinkCut { fault_count: 0, started_at: now })
            .fault_count += 1;
    }

    /// Undoes one call to [`Self::cut`].
    pub fn heal(&mut self, from: N, to: N) {
        match self.cuts.get_mut(&(from, to)) {
            Some(cut) if cut.fault_count > 1 => cut.fault_count -= 1,
            _ => {
                self.cuts.remove(&(from, to));
            }
        }
    }

    /// Delays each message to or from a node.
    pub fn set_delay(&mut self, node: N, delay: Duration) {
        self.delays.insert(node, delay);
    }

    /// Decides whether a message is lost or delayed. The sender's and recipient's delays add up.
    pub fn fate(&self, from: N, to: N) -> MessageFate {
        if self.cuts.contains_key(&(from, to)) {
            return MessageFate::Lost;
        }
        let delay = |node| self.delays.get(&node).copied().unwrap_or_default();
        MessageFate::Late(delay(from).saturating_add(delay(to)))
    }

    /// Whether the two nodes have noticed a cut between them, and so have stopped sending requests.
    pub fn is_disconnected(&self, one: N, other: N, now: Duration) -> bool {
        let is_dead = |link| {
            self.cuts
                .get(&link)
                .is_some_and(|cut| now.saturating_sub(cut.started_at) > DISCONNECT_TIMEOUT)
        };
        is_dead((one, other)) || is_dead((other, one))
    }
}

impl NetworkFaults<NodeNum> {
    /// Replaces the active faults. A link that is already cut keeps its original start time.
    pub fn set_faults(&mut self, faults: &FaultSet, now: Duration) {
        let links = faults.cut_links();
        self.cuts.retain(|link, _| links.contains(link));
        for link in links {
            self.cuts.entry(link).or_insert(LinkCut { fault_count: 1, started_at: now });
        }

        self.delays.clear();
        for (node, ms) in &faults.slow_ms {
            self.set_delay(*node, Duration::from_millis(*ms));
        }
    }
}

/// The faults that the user has injected. Injecting the same fault twice has no further effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultSet {
    /// The links that are cut in both directions, each with the lower node number first.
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

    /// Delays each message to or from a node. A delay of zero clears the fault.
    pub fn set_delay(&mut self, node: NodeNum, ms: u64) {
        self.slow_ms.retain(|(slow, _)| *slow != node);
        if ms != 0 {
            self.slow_ms.insert((node, ms));
        }
    }

    /// Sets how far ahead a node's clock is. An offset of zero clears the fault.
    pub fn set_clock_offset(&mut self, node: NodeNum, ms: i64) {
        self.clock_ms.retain(|(skewed, _)| *skewed != node);
        if ms != 0 {
            self.clock_ms.insert((node, ms));
        }
    }

    pub fn set_disk_fault(&mut self, node: NodeNum, fault: Option<DiskFault>) {
        self.disks.retain(|(degraded, _)| *degraded != node);
        if let Some(fault) = fault {
            self.disks.insert((node, fault));
        }
    }

    pub fn disk(&self, node: NodeNum) -> Option<DiskFault> {
        self.disks.iter().find(|(degraded, _)| *degraded == node).map(|(_, fault)| *fault)
    }

    pub fn heal_link(&mut self, one: NodeNum, other: NodeNum) {
        self.cuts.remove(&(one.min(other), one.max(other)));
    }

    /// Clears all faults that affect a node or its links.
    pub fn heal_node(&mut self, node: NodeNum) {
        self.cuts.retain(|(one, other)| node != *one && node != *other);
        self.set_delay(node, 0);
        self.set_clock_offset(node, 0);
        self.set_disk_fault(node, None);
    }

    /// Whether messages pass between two nodes without loss or delay.
    pub fn is_link_healthy(&self, one: NodeNum, other: NodeNum) -> bool {
        !self.cuts.contains(&(one.min(other), one.max(other)))
            && !self.slow_ms.iter().any(|(slow, _)| [one, other].contains(slow))
    }

    /// Returns how far ahead a node's clock is, in milliseconds.
    pub fn clock_offset_ms(&self, node: NodeNum) -> i64 {
        self.clock_ms.iter().find(|(skewed, _)| *skewed == node).map_or(0, |(_, ms)| *ms)
    }

    pub fn descriptions(&self) -> Vec<FaultDescription<NodeNum>> {
        let slow = self.slow_ms.iter().map(|(node, ms)| FaultDescription::Slow(*node, *ms));
        let clocks = self.clock_ms.iter().map(|(node, ms)| FaultDescription::Clock(*node, *ms));
        let disks = self.disks.iter().map(|(node, fault)| FaultDescription::Disk(*node, *fault));
        let cuts = FaultDescription::from_cuts(&self.cut_links()).into_iter();
        cuts.chain(slow).chain(clocks).chain(disks).collect()
    }

    /// Returns both directions of each cut link.
    fn cut_links(&self) -> BTreeSet<(NodeNum, NodeNum)> {
        self.cuts.iter().flat_map(|(one, other)| [(*one, *other), (*other, *one)]).collect()
    }
}

/// A fault, displayed as the `a3 dev` command that injects it, such as `cut n1 n2,n3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultDescription<N> {
    Cut(N, Vec<N>),
    /// Messages from the first node are lost, but those to it arrive. Only the simulator does this.
    CutOneWay(N, Vec<N>),
    /// Messages are delayed by this many milliseconds.
    Slow(N, u64),
    /// The clock is ahead by this many milliseconds.
    Clock(N, i64),
    Disk(N, DiskFault),
}

impl<N: Copy + Ord> FaultDescription<N> {
    /// Summarizes directed links as cut commands, starting with the node that has the most cuts.
    pub fn from_cuts(links: &BTreeSet<(N, N)>) -> Vec<Self> {
        let (mut two_way, mut one_way): (BTreeSet<_>, BTreeSet<_>) =
            links.iter().copied().partition(|(from, to)| links.contains(&(*to, *from)));

        let mut names = Vec::new();
        while let Some((node, others)) = node_with_most_links(&two_way) {
            two_way.retain(|(from, to)| node != *from && node != *to);
            names.push(Self::Cut(node, others));
        }
        while let Some((node, others)) = node_with_most_links(&one_way) {
            one_way.retain(|(from, _)| node != *from);
            names.push(Self::CutOneWay(node, others));
        }
        names
    }
}

/// Returns the node with the most outgoing links, and their targets. Ties go to the lowest node.
fn node_with_most_links<N: Copy + Ord>(links: &BTreeSet<(N, N)>) -> Option<(N, Vec<N>)> {
    let mut targets: BTreeMap<N, Vec<N>> = BTreeMap::new();
    for (from, to) in links {
        targets.entry(*from).or_default().push(*to);
    }
    targets.into_iter().rev().max_by_key(|(_, others)| others.len())
}

impl<N: fmt::Display> fmt::Display for FaultDescription<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |nodes: &[N]| nodes.iter().map(N::to_string).collect::<Vec<_>>().join(",");
        let time = |ms: u64| format_duration(Duration::from_millis(ms));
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

    fn texts(names: &[FaultDescription<NodeNum>]) -> Vec<String> {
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
    fn adding_faults_preserves_the_start_time_of_a_cut() {
        let mut faults = FaultSet::default();
        let mut network = NetworkFaults::default();
        faults.cut(N3, N1);
        network.set_faults(&faults, ms(0));

        faults.cut(N3, N2);
        faults.set_delay(N1, 900);
        faults.set_delay(N1, 200);
        faults.set_delay(N2, 50);
        network.set_faults(&faults, ms(3000));
        assert!(network.is_disconnected(N1, N3, ms(4000)));
        assert!(!network.is_disconnected(N2, N3, ms(4000)));
        assert_eq!(network.fate(N2, N1), MessageFate::Late(ms(250)));

        faults.heal_node(N1);
        faults.heal_node(N2);
        network.set_faults(&faults, ms(5000));
        assert_eq!((faults, network), (FaultSet::default(), NetworkFaults::default()));
    }

    #[test]
    fn faults_are_named_like_their_commands() {
        let mut faults = FaultSet::default();
        faults.cut(N1, N3);
        faults.cut(N3, N2);
        faults.set_delay(N1, 200);
        faults.set_clock_offset(N2, -90_000);
        assert_eq!(
            texts(&faults.descriptions()),
            ["cut n3 n1,n2", "slow n1 200ms", "clock n2 -90s"]
        );

        faults.heal_link(N3, N2);
        assert!(faults.is_link_healthy(N2, N3));
        assert!(!faults.is_link_healthy(N1, N2));

        let links = BTreeSet::from([(N1, N2), (N2, N1), (N3, N1)]);
        assert_eq!(texts(&FaultDescription::from_cuts(&links)), ["cut n1 n2", "cut n3 n1 one way"]);
    }
}
