//! Detects a disk that went back in time: an older copy was restored, or the disk lost writes.
//!
//! The database contains a counter called the *disk mark*, which is incremented as part of a
//! commit, at most once per second. A node includes its mark in every message, and each member
//! keeps the highest mark of every instance in memory. Every message also echoes the mark that the
//! sender remembers for the recipient.
//!
//! **The rule.** A member can never remember a higher mark than the one on the node's disk, unless
//! that disk has been *rolled back*.
//!
//! Members also relay the marks that they know, so that a restarted member relearns them. Relayed
//! marks are stored separately and never echoed: a node may have issued one since its last start,
//! so comparing it with the node's mark at startup would falsely indicate a rollback.
//!
//! A predecessor's database that is put back after a rebuild also counts as a rollback. The clock
//! reservation could not serve as the mark, because it runs ahead, drops on a clean shutdown and
//! follows wrong clocks.
//!
//! Invariants:
//! - A mark is on disk before it is sent.
//! - A node sends its mark to a member only after checking the mark that this member remembers.
//!   Otherwise a new mark could overwrite the evidence of a rollback.
//! - A member's first message is checked against the mark that the node found at startup, because
//!   the mark may have grown since. That baseline survives restarts until a check has taken place.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::limits::MEMBERS_MAX;
use a3_types::{DiskReport, InstanceId, NodeNum, Renewal, Slot, Topology, majority};

use crate::topology::ring::Ring;
use crate::topology::slot_sources::SlotSources;

/// Marks are kept for at most this many instances: all members, and those that they replaced.
pub(super) const TRACKED_INSTANCES_MAX: usize = 4 * MEMBERS_MAX;

/// Evidence of a rollback: a member remembers a higher mark than the one on this node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RollbackEvidence {
    pub member: NodeNum,
    /// The highest disk mark that the member has received from this node.
    pub remembered: u64,
    /// The lower mark that was found on disk.
    pub held: u64,
}

/// The disk marks that arrived with a peer's message.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedMarks {
    pub from: (NodeNum, InstanceId),
    /// The sender's own mark.
    pub mark: Option<u64>,
    /// The highest disk mark that the sender has seen from the recipient. It is `None` if the
    /// message was not addressed to this instance.
    pub remembered: Option<u64>,
}

/// Tracks the marks of this node and its peers, in order to detect a rollback.
#[derive(Debug)]
pub struct DiskMarkTracker {
    disk_mark_at_start: u64,
    peers: BTreeMap<InstanceId, PeerMark>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeerMark {
    disk_mark: u64,
    /// The highest mark that other members have relayed for this peer.
    relayed_disk_mark: u64,
    is_checked: bool,
}

impl DiskMarkTracker {
    /// Creates the tracker. Each member's first message is checked against `mark_at_start`, a disk
    /// mark from before this process started.
    pub fn new(mark_at_start: u64) -> Self {
        Self { disk_mark_at_start: mark_at_start, peers: BTreeMap::new() }
    }

    /// Checks the marks in a message, and then stores them. `own` is this node's mark on disk.
    ///
    /// # Errors
    /// Fails if the message proves that this node's disk was rolled back.
    pub fn receive(&mut self, received: &ReceivedMarks, own: u64) -> Result<(), RollbackEvidence> {
        let (member, instance) = received.from;
        let known = self.peers.get(&instance).copied().unwrap_or_default();
        if let Some(remembered) = received.remembered {
            let held = if known.is_checked { own } else { self.disk_mark_at_start };
            if remembered > held {
                return Err(RollbackEvidence { member, remembered, held });
            }
        }

        if let Some(peer) = self.peer_entry(instance) {
            peer.disk_mark = peer.disk_mark.max(received.mark.unwrap_or_default());
            peer.is_checked |= received.remembered.is_some();
        }
        Ok(())
    }

    /// Stores the disk marks that a member has relayed, and checks the mark that it reports for
    /// this node. `own` is this node's current mark, or `None` if this node cannot have sent its
    /// mark to anyone since startup.
    ///
    /// # Errors
    /// Fails if the report proves that this node's disk was rolled back.
    pub fn receive_relayed(
        &mut self,
        report: &DiskReport,
        me: InstanceId,
        own: Option<u64>,
    ) -> Result<(), RollbackEvidence> {
        let held = own.unwrap_or(self.disk_mark_at_start);
        for (instance, mark) in report.marks.iter().copied() {
            if instance == me && mark > held {
                return Err(RollbackEvidence { member: report.node, remembered: mark, held });
            }
            if let Some(peer) = self.peer_entry(instance)
                && instance != me
            {
                peer.relayed_disk_mark = peer.relayed_disk_mark.max(mark);
            }
        }
        Ok(())
    }

    /// Returns the highest known mark of each other member.
    pub fn marks_to_relay(&self, topology: &Topology) -> Vec<(InstanceId, u64)> {
        let instances = topology.members.iter().map(|member| member.instance);
        let known = instances.filter_map(|instance| Some((instance, self.peers.get(&instance)?)));
        let marks =
            known.map(|(instance, peer)| (instance, peer.disk_mark.max(peer.relayed_disk_mark)));
        marks.filter(|(_, mark)| *mark > 0).collect()
    }

    /// Returns an instance's entry, creating it if necessary. Returns `None` if the table is full.
    fn peer_entry(&mut self, instance: InstanceId) -> Option<&mut PeerMark> {
        let has_capacity =
            self.peers.len() < TRACKED_INSTANCES_MAX || self.peers.contains_key(&instance);
        has_capacity.then(|| self.peers.entry(instance).or_default())
    }

    /// Whether this node's disk mark has been checked against the given instance since startup.
    pub fn is_checked_against(&self, instance: InstanceId) -> bool {
        self.peers.get(&instance).is_some_and(|peer| peer.is_checked)
    }

    /// Whether our mark has been checked against at least one member since startup.
    pub fn is_checked_against_any_peer(&self) -> bool {
        self.peers.values().any(|peer| peer.is_checked)
    }

    /// Returns the highest mark received directly from an instance, or 0 if there was none.
    pub fn remembered_disk_mark(&self, instance: InstanceId) -> u64 {
        self.peers.get(&instance).map_or(0, |peer| peer.disk_mark)
    }
}

/// Whether the `serving` members can restore what this node lost in a rollback. A majority must be
/// available to approve this node's new instance, and each of this node's slots needs enough
/// replicas to copy from. In a cluster with two voters, the other voter is enough, because it is
/// part of every majority.
pub fn can_restore_from_peers(ring: &Ring, me: NodeNum, serving: &BTreeSet<NodeNum>) -> bool {
    let others = || other_voters(ring, me);
    let votes_needed = majority(ring.topology().voters().count()).min(others().count());
    let has_votes = others().filter(|node| serving.contains(node)).count() >= votes_needed;

    // Require enough sources for every slot. Otherwise, two rolled-back replicas could both discard
    // their Paxos state and then wait for each other.
    let has_sources = |slot: Slot| {
        let placement = ring.placement(slot);
        !placement.is_home(me)
            || SlotSources::for_rebuild(placement, me).is_satisfied(serving, None)
    };
    !serving.is_empty() && has_votes && Slot::all().all(has_sources)
}

fn other_voters(ring: &Ring, me: NodeNum) -> impl Iterator<Item = NodeNum> {
    ring.topology().voters().map(|member| member.node).filter(move |node| *node != me)
}

/// Decides how a rolled-back node restarts. It normally becomes a new instance, so that no peer
/// relies on the promises that it lost. However, it keeps its instance if the other voters are too
/// few to approve a replacement.
pub fn choose_renewal(ring: &Ring, me: NodeNum, rollback: RollbackEvidence) -> Renewal {
    let keeps_instance =
        other_voters(ring, me).count() < majority(ring.topology().voters().count());
    Renewal::Forget {
        keeps_instance_above: keeps_instance.then_some(rollback.remembered),
        only_copies: sole_replica_slots(ring, me),
    }
}

/// Returns the slots for which this node is the only replica. No other member relies on its Paxos
/// promises for these slots.
pub fn sole_replica_slots(ring: &Ring, me: NodeNum) -> Vec<Slot> {
    let is_only_copy = |slot: &Slot| {
        let placement = ring.placement(*slot);
        placement.is_home(me) && SlotSources::for_rebuild(placement, me).all().is_empty()
    };
    Slot::all().filter(is_only_copy).collect()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::topology::change::{TopologyRequest, begin};
    use crate::topology::testing::{initial_topology, newcomer};

    const ONE: InstanceId = InstanceId(Uuid::from_u128(1));
    const TWO: InstanceId = InstanceId(Uuid::from_u128(2));

    fn received(from: InstanceId, mark: u64, remembered: Option<u64>) -> ReceivedMarks {
        ReceivedMarks { from: (NodeNum(7), from), mark: Some(mark), remembered }
    }

    #[test]
    fn mark_that_a_member_remembers_reveals_a_rollback() {
        let mut marks = DiskMarkTracker::new(100);
        assert_eq!(marks.receive(&received(ONE, 1, Some(100)), 100), Ok(()));

        let rolled_back = Err(RollbackEvidence { member: NodeNum(7), remembered: 101, held: 100 });
        assert_eq!(
            marks.receive(&received(TWO, 1, Some(101)), 500),
            rolled_back,
            "the first message is compared with the mark at the start"
        );
        assert!(marks.is_checked_against_any_peer());
        assert!(!marks.is_checked_against(TWO));
    }

    #[test]
    fn marks_sent_since_startup_do_not_indicate_a_rollback() {
        let mut marks = DiskMarkTracker::new(100);
        marks.receive(&received(ONE, 1, Some(90)), 100).unwrap();
        assert_eq!(marks.receive(&received(ONE, 1, Some(150)), 150), Ok(()));
        assert!(
            marks.receive(&received(ONE, 1, Some(151)), 150).is_err(),
            "the machine was restored with its memory"
        );
    }

    #[test]
    fn message_without_a_remembered_mark_compares_nothing() {
        let mut marks = DiskMarkTracker::new(0);
        assert_eq!(marks.receive(&received(ONE, 5, None), 0), Ok(()));
        assert_eq!(
            (
                marks.is_checked_against(ONE),
                marks.is_checked_against_any_peer(),
                marks.remembered_disk_mark(ONE)
            ),
            (false, false, 5)
        );

        marks.receive(&received(ONE, 3, Some(0)), 0).unwrap();
        assert_eq!(
            (marks.is_checked_against(ONE), marks.remembered_disk_mark(ONE)),
            (true, 5),
            "late messages change nothing"
        );
    }

    #[test]
    fn relayed_mark_reveals_a_rollback_without_false_alarms() {
        let topology = initial_topology(3, 3);
        let [first, older, third] = [0, 1, 2].map(|at| topology.members[at].instance);
        let report = |marks: &DiskMarkTracker, instance| DiskReport {
            node: NodeNum(7),
            instance,
            epoch: topology.epoch,
            marks: marks.marks_to_relay(&topology),
            floors: Vec::new(),
        };

        let mut running = DiskMarkTracker::new(0);
        let mut restarted = DiskMarkTracker::new(0);
        running.receive(&received(older, 105, Some(0)), 0).unwrap();
        restarted.receive_relayed(&report(&running, third), first, None).unwrap();
        assert_eq!(
            restarted.remembered_disk_mark(older),
            0,
            "the mark may be from the node's current run"
        );

        let relayed = report(&restarted, first);
        assert_eq!(
            DiskMarkTracker::new(100).receive_relayed(&relayed, older, None),
            Err(RollbackEvidence { member: NodeNum(7), remembered: 105, held: 100 })
        );
        assert_eq!(DiskMarkTracker::new(100).receive_relayed(&relayed, older, Some(105)), Ok(()));
    }

    fn ring(members: u16, rf: u8) -> Ring {
        Ring::new(initial_topology(members, rf).into())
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
                can_restore_from_peers(&ring(members, rf), NodeNum(1), &serving),
                is_enough,
                "{members} {rf} {serving:?}"
            );
        }
    }

    #[test]
    fn rolled_back_node_keeps_its_instance_only_in_a_cluster_of_two() {
        let rollback = RollbackEvidence { member: NodeNum(2), remembered: 70, held: 3 };
        for (members, kept) in [(2, Some(70)), (3, None), (5, None)] {
            let renewal = choose_renewal(&ring(members, 2), NodeNum(1), rollback);
            assert_eq!(
                renewal,
                Renewal::Forget { keeps_instance_above: kept, only_copies: vec![] },
                "{members} members"
            );
        }
    }

    #[test]
    fn joining_member_does_not_vote_on_a_renewal() {
        let rollback = RollbackEvidence { member: NodeNum(2), remembered: 70, held: 3 };
        let joining = |members| {
            let join = TopologyRequest::Join(newcomer(members + 1, 99));
            Ring::new(begin(&initial_topology(members, 1), &join).unwrap().into())
        };
        let keeps_instance = |members, me| {
            let renewal = choose_renewal(&joining(members), NodeNum(me), rollback);
            matches!(renewal, Renewal::Forget { keeps_instance_above: Some(_), .. })
        };

        assert!(keeps_instance(1, 1));
        assert!(keeps_instance(2, 1));
        assert!(!keeps_instance(3, 1));
        assert!(!keeps_instance(2, 3));
        assert!(!keeps_instance(1, 2));

        let serving = |nodes: [u16; 2]| nodes.map(NodeNum).into();
        assert!(!can_restore_from_peers(&joining(3), NodeNum(1), &serving([2, 4])));
        assert!(can_restore_from_peers(&joining(2), NodeNum(1), &serving([2, 3])));
    }

    #[test]
    fn slots_with_a_sole_replica_are_identified() {
        let mut topology = (**ring(3, 2).topology()).clone();
        topology.ring[5] = vec![NodeNum(1)];
        topology.ring[6] = vec![NodeNum(2)];
        assert_eq!(sole_replica_slots(&Ring::new(topology.into()), NodeNum(1)), [Slot(5)]);
        assert_eq!(sole_replica_slots(&ring(3, 2), NodeNum(1)), []);
        assert_eq!(sole_replica_slots(&ring(1, 1), NodeNum(1)).len(), Slot::COUNT);
    }
}
