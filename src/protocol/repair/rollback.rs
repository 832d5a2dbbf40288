//! Detects a disk that went back in time: an older copy was restored, or the disk lost writes.
//!
//! The writer counts *marks* in the database. Each second with a commit adds one, in the same
//! transaction. A node sends its mark with each message, and each member keeps the highest mark
//! that it received from an instance, in memory. Each message also returns the mark that the sender
//! remembers of the receiver.
//!
//! **The rule.** No member remembers a higher mark than the disk had. If one does, the node *rolled
//! back*.
//!
//! Members also pass on the marks that they know, so that a restarted member gets them back. Such a
//! mark may be from the node's current run, so it is kept apart from those in messages.
//!
//! Invariants:
//! - A mark is on disk before it is sent.
//! - A node sends marks to a member only after it compared that member's memory. Otherwise a new
//!   mark would overwrite the memory that shows the loss.
//! - The first message of a member is compared with the mark that the node found at its start. The
//!   node may have added marks since. Until a member was compared, later starts use that mark, too.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::limits::MEMBERS_MAX;
use a3_types::{DiskReport, InstanceId, NodeNum, Renewal, Slot, Topology, majority};

use crate::topology::ring::Ring;
use crate::topology::slot_sources::SlotSources;

/// Marks are kept for at most this many instances: all members, and those that they replaced.
pub(super) const INSTANCES_MAX: usize = 4 * MEMBERS_MAX;

/// A member remembers a higher mark than the disk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RolledBack {
    pub member: NodeNum,
    /// The highest mark that the member received.
    pub remembered: u64,
    /// The lower mark that the disk was compared with.
    pub held: u64,
}

/// The marks in one message.
#[derive(Clone, Copy, Debug)]
pub struct MarksHeard {
    pub from: (NodeNum, InstanceId),
    /// The sender's own mark.
    pub mark: Option<u64>,
    /// The receiver's mark, as the sender remembers it. `None` if the message does not name this
    /// instance as its receiver, or if an older program sent it. The message then says nothing
    /// about this node's disk.
    pub remembered: Option<u64>,
}

/// The marks of this node and of its peers.
#[derive(Debug)]
pub struct Marks {
    mark_at_start: u64,
    peers: BTreeMap<InstanceId, PeerMark>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeerMark {
    mark: u64,
    /// The highest mark that other members have passed on.
    passed_on: u64,
    compared: bool,
}

impl Marks {
    /// `mark_at_start` is the mark to compare with. It is from before this start.
    pub fn new(mark_at_start: u64) -> Self {
        Self { mark_at_start, peers: BTreeMap::new() }
    }

    /// Compares the marks of one message, then stores them. `own` is this node's mark on disk.
    ///
    /// # Errors
    /// The node has rolled back.
    pub fn receive(&mut self, received: &MarksHeard, own: u64) -> Result<(), RolledBack> {
        let (member, instance) = received.from;
        let known = self.peers.get(&instance).copied().unwrap_or_default();
        if let Some(remembered) = received.remembered {
            let held = if known.compared { own } else { self.mark_at_start };
            if remembered > held {
                return Err(RolledBack { member, remembered, held });
            }
        }
        if let Some(peer) = self.peer(instance) {
            peer.mark = peer.mark.max(received.mark.unwrap_or_default());
            peer.compared |= received.remembered.is_some();
        }
        Ok(())
    }

    /// Stores the marks that a member passes on, and compares that of this instance. `own` is this
    /// node's mark on disk if it may have sent marks since its start.
    ///
    /// # Errors
    /// The node has rolled back.
    pub fn receive_passed_on(
        &mut self,
        report: &DiskReport,
        me: InstanceId,
        own: Option<u64>,
    ) -> Result<(), RolledBack> {
        let held = own.unwrap_or(self.mark_at_start);
        for (instance, mark) in report.marks.iter().copied() {
            if instance == me && mark > held {
                return Err(RolledBack { member: report.node, remembered: mark, held });
            }
            if let Some(peer) = self.peer(instance).filter(|_| instance != me) {
                peer.passed_on = peer.passed_on.max(mark);
            }
        }
        Ok(())
    }

    /// Returns the highest known mark of each other member.
    pub fn to_pass_on(&self, topology: &Topology) -> Vec<(InstanceId, u64)> {
        let instances = topology.members.iter().map(|member| member.instance);
        let known = instances.filter_map(|instance| Some((instance, self.peers.get(&instance)?)));
        let marks = known.map(|(instance, peer)| (instance, peer.mark.max(peer.passed_on)));
        marks.filter(|(_, mark)| *mark > 0).collect()
    }

    /// Returns the entry of an instance, unless there is no room for another one.
    fn peer(&mut self, instance: InstanceId) -> Option<&mut PeerMark> {
        let has_capacity = self.peers.len() < INSTANCES_MAX || self.peers.contains_key(&instance);
        has_capacity.then(|| self.peers.entry(instance).or_default())
    }

    /// Whether the memory of that instance was compared since the start.
    pub fn is_compared(&self, instance: InstanceId) -> bool {
        self.peers.get(&instance).is_some_and(|peer| peer.compared)
    }

    /// Whether the memory of any member was compared since the start.
    pub fn is_any_compared(&self) -> bool {
        self.peers.values().any(|peer| peer.compared)
    }

    /// Returns the highest mark received from that instance; 0 before the first.
    pub fn remembered(&self, instance: InstanceId) -> u64 {
        self.peers.get(&instance).map_or(0, |peer| peer.mark)
    }
}

/// Whether the other serving members can restore what a rolled-back node lost. A new instance needs
/// the votes of a majority, and each of its slots needs enough sources. With two voters, the other
/// one is enough, because it is part of every majority.
pub fn can_be_renewed(ring: &Ring, me: NodeNum, serving: &BTreeSet<NodeNum>) -> bool {
    let others = || other_voters(ring, me);
    let needed = majority(ring.topology().voters().count()).min(others().count());
    let has_votes = others().filter(|node| serving.contains(node)).count() >= needed;
    // Otherwise two rolled-back replicas would delete their promises, and wait for each other.
    let has_sources = |slot: Slot| {
        let placement = ring.placement(slot);
        !placement.is_home(me) || SlotSources::to_rebuild(placement, me).is_satisfied(serving, None)
    };
    !serving.is_empty() && has_votes && Slot::all().all(has_sources)
}

fn other_voters(ring: &Ring, me: NodeNum) -> impl Iterator<Item = NodeNum> {
    ring.topology().voters().map(|member| member.node).filter(move |node| *node != me)
}

/// Returns what a rolled-back node does at its next start. It becomes a new instance, so no peer
/// relies on the promises that it lost. It keeps its instance if the other voters are no majority,
/// because they cannot vote for a new one.
pub fn renewal(ring: &Ring, me: NodeNum, found: RolledBack) -> Renewal {
    let is_needed = other_voters(ring, me).count() < majority(ring.topology().voters().count());
    Renewal::Forget {
        keeps_instance_above: is_needed.then_some(found.remembered),
        only_copies: only_copies(ring, me),
    }
}

/// Returns the slots of which no other member has a copy. Promises for these bind only this node.
pub fn only_copies(ring: &Ring, me: NodeNum) -> Vec<Slot> {
    let is_only = |slot: &Slot| {
        let placement = ring.placement(*slot);
        placement.is_home(me) && SlotSources::to_rebuild(placement, me).all().is_empty()
    };
    Slot::all().filter(is_only).collect()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::topology::change::{TopologyRequest, begin};
    use crate::topology::testing::{founded, newcomer};

    const ONE: InstanceId = InstanceId(Uuid::from_u128(1));
    const TWO: InstanceId = InstanceId(Uuid::from_u128(2));

    fn received(from: InstanceId, mark: u64, remembered: Option<u64>) -> MarksHeard {
        MarksHeard { from: (NodeNum(7), from), mark: Some(mark), remembered }
    }

    #[test]
    fn mark_that_a_member_remembers_reveals_a_rollback() {
        let mut marks = Marks::new(100);
        assert_eq!(marks.receive(&received(ONE, 1, Some(100)), 100), Ok(()));
        let rolled_back = Err(RolledBack { member: NodeNum(7), remembered: 101, held: 100 });
        assert_eq!(
            marks.receive(&received(TWO, 1, Some(101)), 500),
            rolled_back,
            "the first message is compared with the mark at the start"
        );
        assert!(marks.is_any_compared() && !marks.is_compared(TWO));
    }

    #[test]
    fn marks_sent_since_the_start_are_no_rollback() {
        let mut marks = Marks::new(100);
        marks.receive(&received(ONE, 1, Some(90)), 100).unwrap();
        assert_eq!(marks.receive(&received(ONE, 1, Some(150)), 150), Ok(()));
        assert!(
            marks.receive(&received(ONE, 1, Some(151)), 150).is_err(),
            "the machine was restored with its memory"
        );
    }

    #[test]
    fn message_without_a_remembered_mark_compares_nothing() {
        let mut marks = Marks::new(0);
        assert_eq!(marks.receive(&received(ONE, 5, None), 0), Ok(()));
        assert_eq!(
            (marks.is_compared(ONE), marks.is_any_compared(), marks.remembered(ONE)),
            (false, false, 5)
        );
        marks.receive(&received(ONE, 3, Some(0)), 0).unwrap();
        assert_eq!(
            (marks.is_compared(ONE), marks.remembered(ONE)),
            (true, 5),
            "late messages change nothing"
        );
    }

    #[test]
    fn mark_that_was_passed_on_reveals_a_rollback_and_is_no_false_alarm() {
        let topology = founded(3, 3);
        let [first, older, third] = [0, 1, 2].map(|at| topology.members[at].instance);
        let report = |marks: &Marks, instance| DiskReport {
            node: NodeNum(7),
            instance,
            epoch: topology.epoch,
            marks: marks.to_pass_on(&topology),
            floors: Vec::new(),
        };
        let (mut running, mut restarted) = (Marks::new(0), Marks::new(0));
        running.receive(&received(older, 105, Some(0)), 0).unwrap();
        restarted.receive_passed_on(&report(&running, third), first, None).unwrap();
        assert_eq!(restarted.remembered(older), 0, "the mark may be from the node's current run");
        let passed_on = report(&restarted, first);
        assert_eq!(
            Marks::new(100).receive_passed_on(&passed_on, older, None),
            Err(RolledBack { member: NodeNum(7), remembered: 105, held: 100 })
        );
        assert_eq!(Marks::new(100).receive_passed_on(&passed_on, older, Some(105)), Ok(()));
    }

    fn ring(members: u16, rf: u8) -> Ring {
        Ring::new(founded(members, rf).into())
    }

    #[test]
    fn renewal_needs_votes_and_the_other_copies_of_each_slot() {
        for (members, rf, serving, is_enough) in [
            (1, 1, &[][..], false),
            (2, 2, &[], false),
            (2, 2, &[2], true),
            (3, 2, &[2], false),
            (3, 2, &[2, 3], true),
            (5, 1, &[2, 3], false),
            (5, 1, &[2, 3, 4], true),
            (5, 2, &[3, 4, 5], false),
            (5, 2, &[2, 3, 4, 5], true),
        ] {
            let serving = serving.iter().copied().map(NodeNum).collect();
            assert_eq!(
                can_be_renewed(&ring(members, rf), NodeNum(1), &serving),
                is_enough,
                "{members} {rf} {serving:?}"
            );
        }
    }

    #[test]
    fn rolled_back_node_keeps_its_instance_only_in_a_cluster_of_two() {
        let found = RolledBack { member: NodeNum(2), remembered: 70, held: 3 };
        for (members, kept) in [(2, Some(70)), (3, None), (5, None)] {
            let renewal = renewal(&ring(members, 2), NodeNum(1), found);
            assert_eq!(
                renewal,
                Renewal::Forget { keeps_instance_above: kept, only_copies: vec![] },
                "{members} members"
            );
        }
    }

    #[test]
    fn joining_member_is_no_voter_for_a_renewal() {
        let found = RolledBack { member: NodeNum(2), remembered: 70, held: 3 };
        let joining = |members| {
            let join = TopologyRequest::Join(newcomer(members + 1, 99));
            Ring::new(begin(&founded(members, 1), &join).unwrap().into())
        };
        let keeps_instance = |members, me| {
            let renewal = renewal(&joining(members), NodeNum(me), found);
            matches!(renewal, Renewal::Forget { keeps_instance_above: Some(_), .. })
        };
        assert!(keeps_instance(1, 1) && keeps_instance(2, 1));
        assert!(!keeps_instance(3, 1) && !keeps_instance(2, 3) && !keeps_instance(1, 2));
        let serving = |nodes: [u16; 2]| nodes.map(NodeNum).into();
        assert!(!can_be_renewed(&joining(3), NodeNum(1), &serving([2, 4])));
        assert!(can_be_renewed(&joining(2), NodeNum(1), &serving([2, 3])));
    }

    #[test]
    fn only_copies_are_found_slot_by_slot() {
        let mut topology = (**ring(3, 2).topology()).clone();
        topology.ring[5] = vec![NodeNum(1)];
        topology.ring[6] = vec![NodeNum(2)];
        assert_eq!(only_copies(&Ring::new(topology.into()), NodeNum(1)), [Slot(5)]);
        assert_eq!(only_copies(&ring(3, 2), NodeNum(1)), []);
        assert_eq!(only_copies(&ring(1, 1), NodeNum(1)).len(), Slot::COUNT);
    }
}
