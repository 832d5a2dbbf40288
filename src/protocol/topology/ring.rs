//! The ring: consistent hashing, which tells every node where a key is stored.
//!
//! A key is hashed to a 64-bit *token*, whose first byte selects one of 256 *slots*. The topology
//! assigns each slot to N nodes, its *home replicas*. A key never changes its slot, so a new node
//! only takes over some slots and all other data stays in place. The Dynamo paper calls this
//! strategy 3: a fixed number of equal partitions.
//!
//! The *preference list* of a slot consists of its home replicas, followed by the other members in
//! the order in which a walk around the ring meets them. These are the *fallbacks*, which store
//! hints while a home replica is down. Because each slot starts the walk at a different place, the
//! load of a failed node is spread over the others. At most one fallback counts toward a quorum,
//! and it comes first (see [`super::group`]).
//!
//! ```
//! # use a3_protocol::topology::{bootstrap::first_topology, ring::Ring};
//! # use a3_types::{Announcement, ClusterId, FeatureLevel, InstanceId, Key, Level, NodeNum};
//! # use uuid::Uuid;
//! // Five nodes form a cluster with a replication factor of three.
//! let nodes = [1, 2, 3, 4, 5].map(|number| Announcement {
//!     node: NodeNum(number),
//!     cluster_size: 5,
//!     rf: 3,
//! #   instance: InstanceId(Uuid::from_u128(number.into())),
//! #   zone: None,
//! #   weight: 1,
//! #   mesh_address: format!("n{number}:50051"),
//! #   http_address: format!("n{number}:8000"),
//! #   features: FeatureLevel::SUPPORTED,
//!     // ...
//! });
//! let ring = Ring::new(first_topology(&nodes, ClusterId(Uuid::nil())).into());
//!
//! // From the key to its token, its slot and its nodes.
//! let token = ring.token(&Key::new("cart/alice").unwrap());
//! let placement = ring.placement(token.slot());
//! let homes = placement.home_replicas();
//! assert_eq!(homes.len(), 3);
//! assert_eq!(placement.fallbacks.len(), 2);
//!
//! // A quorum survives the loss of one home replica.
//! assert!(placement.meets(Level::Quorum, |node| node != homes[0]));
//! ```
//!
//! While a slot moves, it has two *write sets*: its old home replicas and its new ones. Each has a
//! group of its own, and so does a slot that only gets another fallback. A request needs a quorum in
//! both groups, so that reads and writes overlap throughout the change.

use std::sync::Arc;
use std::time::Duration;

use a3_types::{Epoch, Key, Level, NodeNum, Slot, Token, TokenSeed, Topology};
use smallvec::SmallVec;

use super::change;
use super::group::{Group, choose_fallback};

/// A topology, with the placement of every slot.
#[derive(Debug)]
pub struct Ring {
    topology: Arc<Topology>,
    seed: TokenSeed,
    placements: Vec<Arc<Placement>>,
}

impl Ring {
    /// Computes every preference list once, so that a request needs only a hash and a lookup.
    pub fn new(topology: Arc<Topology>) -> Self {
        // A pending change ends in one of these topologies, so its groups must be exactly theirs.
        let before = change::abort(&topology);
        let after = change::complete(&topology);
        let previous_fallbacks = group_fallbacks(before.as_ref().unwrap_or(&topology));
        let next_fallbacks = group_fallbacks(after.as_ref().unwrap_or(&topology));

        let mut placements = Vec::with_capacity(Slot::COUNT);
        for (slot, nearest) in Slot::all().zip(members_in_ring_order(&topology)) {
            let mut placement = Placement {
                write_sets: write_sets(&topology, slot),
                group_fallback: next_fallbacks[slot.index()],
                previous_group_fallback: previous_fallbacks[slot.index()],
                ..Placement::default()
            };
            placement.add_fallbacks(&topology, nearest);
            placements.push(Arc::new(placement));
        }

        Self { seed: TokenSeed::for_cluster(topology.cluster_id), placements, topology }
    }

    pub fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    pub fn epoch(&self) -> Epoch {
        self.topology.epoch
    }

    /// Hashes a key to its position on the ring.
    pub fn token(&self, key: &Key) -> Token {
        key.token(self.seed)
    }

    /// Returns the preference list of a slot.
    pub fn placement(&self, slot: Slot) -> &Arc<Placement> {
        &self.placements[slot.index()]
    }

    /// Returns the slots that get other home replicas or another fallback in the pending change.
    pub fn slots_with_new_group(&self) -> impl Iterator<Item = Slot> {
        Slot::all().filter(|slot| self.placement(*slot).has_new_group())
    }
}

/// Returns, for each slot, the members in the order in which a walk from that slot meets them.
fn members_in_ring_order(topology: &Topology) -> Vec<Vec<NodeNum>> {
    let mut nearest: Vec<NodeNum> = topology.members.iter().map(|member| member.node).collect();

    // Walk the ring backwards, so that `nearest` always begins with the owners of the following
    // slots. The ring wraps around, so the first lap only initializes that order.
    for slot in Slot::all().rev() {
        move_to_front(&mut nearest, topology.home_replicas(slot));
    }

    let mut orders = Vec::with_capacity(Slot::COUNT);
    for slot in Slot::all().rev() {
        orders.push(nearest.clone());
        move_to_front(&mut nearest, topology.home_replicas(slot));
    }
    orders.reverse();
    orders
}

/// Moves `homes` to the front of `members`, in the order in which `homes` lists them.
fn move_to_front(members: &mut [NodeNum], homes: &[NodeNum]) {
    members.sort_by_key(|node| homes.iter().position(|home| home == node).unwrap_or(homes.len()));
}

/// Returns the fallback of each slot's group, in a topology without a pending change.
fn group_fallbacks(topology: &Topology) -> Vec<Option<NodeNum>> {
    Slot::all()
        .zip(members_in_ring_order(topology))
        .map(|(slot, nearest)| choose_fallback(topology, topology.home_replicas(slot), &nearest))
        .collect()
}

fn write_sets(topology: &Topology, slot: Slot) -> SmallVec<[WriteSet; 1]> {
    // List the previous replicas first, because they already have all of the slot's data.
    let before = topology.previous_replicas(slot).map(WriteSet::from_slice);
    before.into_iter().chain([WriteSet::from_slice(topology.home_replicas(slot))]).collect()
}

/// The home replicas of a slot in one topology. A moving slot has two write sets.
pub type WriteSet = SmallVec<[NodeNum; 4]>;

/// The write sets and the fallbacks of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Placement {
    /// A request must meet its consistency level in each write set.
    pub write_sets: SmallVec<[WriteSet; 1]>,
    /// The one fallback that counts toward a quorum, if the slot's group has any.
    pub group_fallback: Option<NodeNum>,
    /// The group's fallback before the pending change. Without a change, it is the same node.
    pub previous_group_fallback: Option<NodeNum>,
    /// The other members, in the order in which they take writes at `one`, and hints that count
    /// toward no level.
    pub fallbacks: Vec<NodeNum>,
    /// The members that gain the slot in a pending change. At `one`, they still act as fallbacks for
    /// its old replicas, because a small cluster may have no other nodes to use.
    pub gaining: WriteSet,
}

impl Placement {
    /// Completes the preference list. `nearest` lists the members in ring order from the slot.
    fn add_fallbacks(&mut self, topology: &Topology, mut nearest: Vec<NodeNum>) {
        // A member that joins or leaves may be gone after the change, so it must not hold the only
        // copy of a write. It can be the fallback of one group, because the other has a quorum too.
        nearest.retain(|node| Some(*node) != topology.joining_or_leaving_member());
        nearest.sort_by_key(|node| Some(*node) != self.group_fallback);

        let gains = |node: &NodeNum| self.remains_home(*node) && !self.was_home(*node);
        self.gaining = nearest.iter().copied().filter(gains).collect();
        self.fallbacks = nearest.into_iter().filter(|node| !self.is_home(*node)).collect();
    }

    /// Returns the slot's group. During a change of the group, the old one comes before the new one.
    pub fn groups(&self) -> impl Iterator<Item = Group<'_>> + Clone {
        let old = self.write_sets.first().map(|homes| (homes, self.previous_group_fallback));
        let new = self.write_sets.last().map(|homes| (homes, self.group_fallback));
        let changing = if self.has_new_group() { old } else { None };
        changing.into_iter().chain(new).map(|(homes, fallback)| Group { homes, fallback })
    }

    /// Whether the pending change gives the slot other home replicas or another fallback.
    pub fn has_new_group(&self) -> bool {
        self.write_sets.len() > 1 || self.group_fallback != self.previous_group_fallback
    }

    /// Returns the fallbacks that count in place of a group's home replicas at this level.
    pub fn stand_ins(
        &self,
        group: Group<'_>,
        level: Level,
    ) -> impl Iterator<Item = NodeNum> + Clone + use<> {
        let others = self.fallbacks.iter().chain(&self.gaining).copied();
        let any_fallback = others.filter(|node| !group.homes.contains(node));

        let stand_ins: SmallVec<[NodeNum; 8]> = match level {
            Level::One => any_fallback.collect(),
            Level::Quorum => group.fallback.into_iter().collect(),
            Level::All | Level::Linearizable => SmallVec::new(),
        };
        stand_ins.into_iter()
    }

    /// Returns the home replicas from all write sets, in order and without duplicates.
    pub fn home_replicas(&self) -> WriteSet {
        let mut all = WriteSet::new();
        for node in self.write_sets.iter().flatten() {
            if !all.contains(node) {
                all.push(*node);
            }
        }
        all
    }

    pub fn is_home(&self, node: NodeNum) -> bool {
        self.write_sets.iter().any(|set| set.contains(&node))
    }

    /// Whether the node is a home replica that did not just gain the slot in a pending topology
    /// change. Such a node already has all of the slot's data.
    pub fn was_home(&self, node: NodeNum) -> bool {
        self.write_sets.first().is_some_and(|set| set.contains(&node))
    }

    /// Whether the node is still a home replica after the pending topology change, if there is one.
    pub fn remains_home(&self, node: NodeNum) -> bool {
        self.write_sets.last().is_some_and(|set| set.contains(&node))
    }

    /// Returns how many replies the consistency level requires. For a moving slot, this is the
    /// larger of its two quorums.
    pub fn replies_needed(&self, level: Level) -> usize {
        self.write_sets.iter().map(|set| level.replies_needed(set.len())).max().unwrap_or(0)
    }

    /// Whether the nodes for which `counts` is true meet the consistency level in every write set.
    pub fn meets(&self, level: Level, counts: impl Fn(NodeNum) -> bool) -> bool {
        self.meets_with(level, counts, |_| 0)
    }

    /// Like [`Self::meets`], but also counts the `fallbacks` that stand in for each group's homes.
    pub(crate) fn meets_with(
        &self,
        level: Level,
        counts: impl Fn(NodeNum) -> bool,
        fallbacks: impl Fn(Group<'_>) -> usize,
    ) -> bool {
        self.groups().all(|group| fallbacks(group) >= group.shortfall(level, &counts))
    }

    /// Whether these home replicas and these fallbacks form a majority of every group.
    pub(crate) fn has_quorum(
        &self,
        home_counts: impl Fn(NodeNum) -> bool,
        fallback_counts: impl Fn(NodeNum) -> bool,
    ) -> bool {
        let fallbacks =
            |group: Group<'_>| usize::from(group.fallback.is_some_and(&fallback_counts));
        self.meets_with(Level::Quorum, home_counts, fallbacks)
    }

    /// Returns the group that has a quorum of every acknowledged write. During a change, this is
    /// the old one, because the new one lacks the earlier writes.
    pub fn established_group(&self) -> Group<'_> {
        let homes = self.write_sets.first().map_or(&[][..], WriteSet::as_slice);
        Group { homes, fallback: self.previous_group_fallback }
    }

    /// Returns how long too many nodes have been down for a request at this level to succeed.
    ///
    /// If one of three replicas has been down for an hour and another for a second, a majority has
    /// been missing for only a second.
    pub fn outage(
        &self,
        level: Level,
        downtime: impl Fn(NodeNum) -> Option<Duration>,
    ) -> Option<Duration> {
        let has_failed_for = |duration: &Duration| {
            let was_up = |node| downtime(node).is_none_or(|time| time < *duration);
            let stand_ins = |group: Group<'_>| {
                self.stand_ins(group, level).filter(|node| was_up(*node)).count()
            };
            !self.meets_with(level, was_up, stand_ins)
        };

        let nodes = self.home_replicas().into_iter().chain(self.fallbacks.iter().copied());
        nodes.filter_map(&downtime).filter(has_failed_for).max()
    }

    /// Returns the slot's availability, given which nodes are reachable.
    pub fn health(&self, reachable: impl Fn(NodeNum) -> bool) -> SlotHealth {
        if self.meets(Level::All, &reachable) {
            SlotHealth::Full
        } else if self.meets(Level::Quorum, &reachable) {
            SlotHealth::Quorum
        } else if self.has_quorum(&reachable, &reachable) {
            SlotHealth::SloppyQuorum
        } else {
            SlotHealth::Lost
        }
    }
}

/// How available a slot is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotHealth {
    /// No majority of the group is reachable. Requests at `one` may still succeed.
    Lost,
    /// A quorum is reachable only with the help of the group's fallback.
    SloppyQuorum,
    /// A majority of every write set is reachable.
    Quorum,
    /// Every home replica is reachable.
    Full,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::change::{self, TopologyRequest};
    use crate::topology::testing::{initial_topology, newcomer, topology};

    #[test]
    fn preference_list_has_each_member_once_and_homes_first() {
        let ring = Ring::new(topology(1, 5, 2));
        for slot in Slot::all() {
            let placement = ring.placement(slot);
            let mut all = placement.home_replicas().to_vec();
            assert_eq!(all, ring.topology().home_replicas(slot));
            all.extend(&placement.fallbacks);
            all.sort();
            assert_eq!(all, (1..=5).map(NodeNum).collect::<Vec<_>>());
        }
    }

    #[test]
    fn first_fallback_is_the_next_member_on_the_ring() {
        let ring = Ring::new(topology(1, 5, 2));
        assert_eq!(ring.placement(Slot(0)).fallbacks[0], NodeNum(3));
        assert_eq!(ring.placement(Slot(1)).fallbacks[0], NodeNum(4));
    }

    /// Compares the fallbacks with a naive walk from each slot, both during and after a change.
    #[test]
    fn fallbacks_are_in_the_order_of_a_walk_around_the_ring() {
        let old = initial_topology(6, 2);
        let changes = [
            TopologyRequest::Join(newcomer(7, 7)),
            TopologyRequest::Leave(NodeNum(2)),
            TopologyRequest::Weight(NodeNum(5), 0),
            TopologyRequest::ReplicationFactor(3),
        ];

        for request in changes {
            let pending = change::begin(&old, &request).unwrap();
            for topology in [change::complete(&pending).unwrap(), pending] {
                let ring = Ring::new(Arc::new(topology));
                let topology = ring.topology();
                for slot in Slot::all() {
                    let placement = ring.placement(slot);
                    let after = (1..=u8::MAX).map(|step| Slot(slot.0.wrapping_add(step)));
                    let walk = after.flat_map(|slot| topology.home_replicas(slot).iter().copied());
                    let mut expected = Vec::new();
                    for node in walk.chain(topology.members.iter().map(|m| m.node)) {
                        let may_be_gone = topology.joining_or_leaving_member() == Some(node);
                        if !may_be_gone && !placement.is_home(node) && !expected.contains(&node) {
                            expected.push(node);
                        }
                    }
                    assert_eq!(placement.fallbacks, expected, "{request:?} {slot}");
                }
            }
        }
    }

    #[test]
    fn outage_begins_when_the_level_can_no_longer_be_met() {
        // `seconds` has the downtimes of n1, n2 and n3, where 0 stands for a node that is up.
        let outage = |copies, level, seconds: [u64; 3]| {
            let downtime = |node: NodeNum| {
                let seconds = seconds[usize::from(node.0) - 1];
                (seconds > 0).then(|| Duration::from_secs(seconds))
            };
            let ring = Ring::new(topology(1, 3, copies));
            ring.placement(Slot(0)).outage(level, downtime).map(|time| time.as_secs())
        };

        assert_eq!(outage(3, Level::Linearizable, [0, 60, 0]), None);
        assert_eq!(outage(3, Level::Linearizable, [0, 60, 5]), Some(5));
        assert_eq!(outage(3, Level::Quorum, [0, 60, 5]), Some(5));
        assert_eq!(outage(3, Level::All, [0, 60, 5]), Some(60));
        assert_eq!(outage(3, Level::One, [0, 60, 5]), None);

        // With two copies, n3 is the fallback.
        assert_eq!(outage(2, Level::Linearizable, [0, 5, 60]), Some(5));
        assert_eq!(outage(2, Level::Quorum, [0, 60, 0]), None);
        assert_eq!(outage(2, Level::Quorum, [0, 60, 5]), Some(5));
    }

    #[test]
    fn slot_health_follows_its_reachable_replicas() {
        let ring = Ring::new(topology(1, 3, 2));
        let placement = ring.placement(Slot(0));
        let without = |down: &'static [u16]| placement.health(move |n| !down.contains(&n.0));
        assert_eq!(without(&[]), SlotHealth::Full);
        assert_eq!(without(&[3]), SlotHealth::Full);
        assert_eq!(without(&[2]), SlotHealth::SloppyQuorum);
        assert_eq!(without(&[2, 3]), SlotHealth::Lost);

        let three = Ring::new(topology(1, 3, 3));
        assert_eq!(three.placement(Slot(0)).health(|n| n.0 != 1), SlotHealth::Quorum);

        let five = Ring::new(topology(1, 5, 3));
        let without =
            |down: &'static [u16]| five.placement(Slot(0)).health(move |n| !down.contains(&n.0));
        assert_eq!(without(&[1, 4, 5]), SlotHealth::Quorum);
        assert_eq!(without(&[1, 2]), SlotHealth::Lost, "n4 and n5 are not in the group");
    }
}
