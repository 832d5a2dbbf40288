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
//! load of a failed node is spread over the others.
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
//! While a slot moves, it has two *write sets*: its old home replicas and its new ones. A request
//! needs a quorum in both, so that reads and writes overlap throughout the change.

use std::sync::Arc;

use a3_types::{Epoch, Key, Level, NodeNum, Slot, Token, TokenSeed, Topology, majority};
use smallvec::SmallVec;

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
        // A joining member cannot be a fallback, because an aborted join would lose its hints.
        let can_be_fallback = |node: &NodeNum| Some(*node) != topology.joining_member();
        let members = topology.members.iter().map(|m| m.node);
        let mut nearest: Vec<NodeNum> = members.filter(can_be_fallback).collect();

        // Walk the ring backwards, so that `nearest` always begins with the owners of the following
        // slots. The ring wraps around, so the first lap only initializes that order.
        for slot in Slot::all().rev() {
            move_to_front(&mut nearest, topology.home_replicas(slot));
        }

        // Walk the ring a second time, and build each slot's preference list from the current
        // order.
        let mut placements = Vec::with_capacity(Slot::COUNT);
        for slot in Slot::all().rev() {
            placements.push(Arc::new(compute_placement(&topology, slot, &nearest)));
            move_to_front(&mut nearest, topology.home_replicas(slot));
        }
        placements.reverse();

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
}

/// Moves `homes` to the front of `members`, in the order in which `homes` lists them.
fn move_to_front(members: &mut [NodeNum], homes: &[NodeNum]) {
    members.sort_by_key(|node| homes.iter().position(|home| home == node).unwrap_or(homes.len()));
}

/// Builds the preference list of a slot. `nearest` lists the members in ring order from that slot.
fn compute_placement(topology: &Topology, slot: Slot, nearest: &[NodeNum]) -> Placement {
    let set = |nodes: &[NodeNum]| nodes.iter().copied().collect::<WriteSet>();
    // List the previous replicas first, because they already have all of the slot's data.
    let before = topology.previous_replicas(slot).map(set);
    let write_sets = before.into_iter().chain([set(topology.home_replicas(slot))]).collect();
    let mut placement = Placement { write_sets, ..Placement::default() };

    // Every other member is a fallback.
    let others = nearest.iter().copied().filter(|node| !placement.is_home(*node));
    placement.fallbacks = others.collect();
    let gains = |node: &NodeNum| placement.remains_home(*node) && !placement.was_home(*node);
    placement.gaining = nearest.iter().copied().filter(gains).collect();
    placement
}

/// A group of home replicas in which a write needs a quorum. A moving slot has two write sets.
pub type WriteSet = SmallVec<[NodeNum; 4]>;

/// The write sets and the fallbacks of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Placement {
    /// A request must meet its consistency level in each write set.
    pub write_sets: SmallVec<[WriteSet; 1]>,
    /// The other members, in the order in which they take writes for home replicas that are down.
    pub fallbacks: Vec<NodeNum>,
    /// The members that gain the slot in a pending change. They still act as fallbacks for its old
    /// replicas, because a small cluster may have no other nodes to use.
    pub gaining: WriteSet,
}

impl Placement {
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

    /// Like [`Self::meets`], but also counts the `fallbacks` that stand in for each write set.
    pub(crate) fn meets_with(
        &self,
        level: Level,
        counts: impl Fn(NodeNum) -> bool,
        fallbacks: impl Fn(&WriteSet) -> usize,
    ) -> bool {
        let homes = |set: &WriteSet| set.iter().filter(|node| counts(**node)).count();
        self.write_sets
            .iter()
            .all(|set| homes(set) + fallbacks(set) >= level.replies_needed(set.len()))
    }

    /// Whether these nodes form a sloppy read quorum: a majority of every write set, with fallbacks
    /// standing in for home replicas. Each set needs at least one home replica, because a fallback
    /// cannot prove that a key is absent.
    pub(crate) fn can_read(&self, counts: impl Fn(NodeNum) -> bool) -> bool {
        let fallbacks =
            |set: &WriteSet| self.fallbacks_of(set).filter(|node| counts(*node)).count();
        self.meets(Level::One, &counts) && self.meets_with(Level::Quorum, &counts, fallbacks)
    }

    /// Returns the nodes that may replace home replicas of this write set.
    pub(crate) fn fallbacks_of(&self, set: &WriteSet) -> impl Iterator<Item = NodeNum> {
        self.fallbacks.iter().chain(&self.gaining).copied().filter(|node| !set.contains(node))
    }

    /// Whether these nodes overlap every majority of the home replicas (R + W > N), and so have
    /// seen every strict write. With two replicas, either one is enough.
    pub fn overlaps_every_majority(&self, counts: impl Fn(NodeNum) -> bool) -> bool {
        // While the slot moves, only its old replicas have the earlier writes.
        self.write_sets.first().is_some_and(|set| {
            set.iter().filter(|node| counts(**node)).count() + majority(set.len()) > set.len()
        })
    }

    /// Returns the slot's availability, given which nodes are reachable.
    pub fn health(&self, reachable: impl Fn(NodeNum) -> bool) -> SlotHealth {
        if self.meets(Level::All, &reachable) {
            SlotHealth::Full
        } else if self.meets(Level::Quorum, &reachable) {
            SlotHealth::Quorum
        } else if self.can_read(reachable) {
            SlotHealth::SloppyQuorum
        } else {
            SlotHealth::Lost
        }
    }
}

/// How available a slot is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotHealth {
    /// There is no quorum, or it consists only of fallbacks, which accept writes but lack old data.
    Lost,
    /// A quorum is reachable only with the help of fallbacks.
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
                        let joins = topology.joining_member() == Some(node);
                        if !joins && !placement.is_home(node) && !expected.contains(&node) {
                            expected.push(node);
                        }
                    }
                    assert_eq!(placement.fallbacks, expected, "{request:?} {slot}");
                }
            }
        }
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
        assert_eq!(
            (without(&[1, 2]), without(&[1, 2, 4])),
            (SlotHealth::SloppyQuorum, SlotHealth::SloppyQuorum)
        );
        assert_eq!(
            without(&[1, 2, 3]),
            SlotHealth::Lost,
            "the two remaining nodes lack older data"
        );
    }
}
