//! The node's current topology and its ring. Every request reads the ring.
//!
//! Invariants:
//! - A slot that a topology change gives to this member starts empty here. Rows left over from
//!   earlier epochs are dropped before the new topology is activated. Otherwise purged keys would
//!   come back, and the old registers would lack all promises given since.
//! - Slots that this member no longer owns are dropped only while the topology that gives them to
//!   others is current ([`Routing::drop_slots`]). A write acknowledged under a later epoch stays.
//! - A fenced instance (the topology lists another instance under its number) has no ring.
//! - Requests of a topology go to the instances that it lists. Their addresses are set before it is
//!   activated. Afterwards, the address of an instance that only an older topology lists is not set
//!   ([`Routing::introduce`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_ports::{PeerError, PeerReply, Peers, Store, StoreError};
use a3_protocol::topology::ring::Ring;
use a3_types::{Epoch, InstanceId, NodeNum, Slot, SlotSet, Topology};
use parking_lot::{Mutex, RwLock};

use crate::shared::latest::{Follower, Latest};

#[derive(Debug)]
struct NewestTopology {
    ring: Arc<Ring>,
    /// The topology lists another instance under this node's number.
    fenced_out: bool,
}

/// The current ring. Its epoch only increases.
#[derive(Debug, Default)]
pub struct Routing {
    newest: RwLock<Option<NewestTopology>>,
    /// Whether this node still has to transfer its slots: see `topology::transfer`.
    rebuilding: AtomicBool,
    epoch: Latest<Epoch>,
    /// Held while a topology is adopted, so that the adoption drops no rows written under it.
    adopting: tokio::sync::Mutex<()>,
    /// Held from reading the current topology until the addresses of its members are set.
    introducing: Mutex<()>,
}

impl Routing {
    /// Returns the ring that requests are computed from and checked against. `None` before the node
    /// has joined or bootstrapped its cluster, and once it is fenced.
    pub fn ring(&self) -> Option<Arc<Ring>> {
        let newest = self.newest.read();
        newest.as_ref().filter(|newest| !newest.fenced_out).map(|newest| Arc::clone(&newest.ring))
    }

    /// Returns the newest topology that this node has, even if the node is fenced.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.newest.read().as_ref().map(|newest| Arc::clone(newest.ring.topology()))
    }

    /// Whether this node must reject requests for its slots. Set before a topology that lists the
    /// node is activated.
    pub fn is_rebuilding(&self) -> bool {
        self.rebuilding.load(Ordering::Relaxed)
    }

    pub fn set_rebuilding(&self, rebuilding: bool) {
        self.rebuilding.store(rebuilding, Ordering::Relaxed);
    }

    /// Returns the current epoch, or 0 before there is a topology.
    pub fn epoch(&self) -> Epoch {
        self.epoch.get()
    }

    /// Returns the current epoch if its topology does not list this instance as that node.
    pub fn epoch_without(&self, node: NodeNum, instance: InstanceId) -> Option<Epoch> {
        let newest = self.newest.read();
        let topology = newest.as_ref()?.ring.topology();
        let is_listed = topology.member(node).is_some_and(|member| member.instance == instance);
        (!is_listed).then_some(topology.epoch)
    }

    /// Checks that `from` may read this member's data under that epoch. A member that is being
    /// rebuilt may lack the data.
    ///
    /// # Errors
    /// The reply to send instead.
    pub fn check_peer_epoch(
        &self,
        me: NodeNum,
        from: NodeNum,
        epoch: Epoch,
    ) -> Result<(), Result<PeerReply, PeerError>> {
        let refused = |why: &str| Err(Err(PeerError::Refused(why.to_owned())));
        let Some(ring) = self.ring().filter(|_| !self.is_rebuilding()) else {
            return refused("the node is not ready");
        };
        let is_member = |node| ring.topology().member(node).is_some();
        if !is_member(from) || !is_member(me) {
            return refused("the node is not a member of the topology");
        }
        if epoch < ring.epoch() {
            Err(Ok(PeerReply::WrongEpoch { epoch: ring.epoch() }))
        } else {
            Ok(())
        }
    }

    /// Activates a topology that lists this instance and is on disk. Does nothing unless its epoch
    /// is higher than the current one.
    pub fn install(&self, topology: Arc<Topology>) {
        self.put_in_force(topology, false);
    }

    fn put_in_force(&self, topology: Arc<Topology>, fenced_out: bool) {
        let mut newest = self.newest.write();
        if newest.as_ref().is_some_and(|newest| newest.ring.epoch() >= topology.epoch) {
            return;
        }
        let epoch = topology.epoch;
        *newest = Some(NewestTopology { ring: Arc::new(Ring::new(topology)), fenced_out });
        drop(newest);
        self.epoch.change(|current| *current = epoch);
    }

    /// Saves a newer topology of this node's cluster, sets the addresses of its new instances, and
    /// activates it. Ignores any other topology.
    ///
    /// # Errors
    /// The topology could not be saved; the previous one stays current.
    pub async fn adopt(
        &self,
        store: &dyn Store,
        peers: &dyn Peers,
        topology: Arc<Topology>,
    ) -> Result<(), StoreError> {
        let _one = self.adopting.lock().await;
        self.put_on_disk_and_in_force(store, peers, topology).await
    }

    /// Adopts the topology only if `epoch` is still the current epoch. Returns whether it was.
    ///
    /// # Errors
    /// As for [`Self::adopt`].
    pub async fn adopt_after(
        &self,
        epoch: Epoch,
        store: &dyn Store,
        peers: &dyn Peers,
        topology: Arc<Topology>,
    ) -> Result<bool, StoreError> {
        let _one = self.adopting.lock().await;
        if self.epoch() != epoch {
            return Ok(false);
        }
        self.put_on_disk_and_in_force(store, peers, topology).await.map(|()| true)
    }

    async fn put_on_disk_and_in_force(
        &self,
        store: &dyn Store,
        peers: &dyn Peers,
        topology: Arc<Topology>,
    ) -> Result<(), StoreError> {
        let before = self.topology();
        let ours = before.as_ref().is_none_or(|before| before.cluster_id == topology.cluster_id);
        if ours && topology.epoch > self.epoch() {
            let identity = store.identity();
            let to_drop = slots_to_drop(before.as_deref(), &topology, identity.node);
            if !to_drop.is_empty() {
                store.drop_slots(to_drop).await?;
            }
            store.save_topology(Arc::clone(&topology)).await?;
            let listed = topology.member(identity.node).map(|member| member.instance);
            let fenced_out = listed.is_some_and(|instance| instance != identity.instance);
            let _one = self.introducing.lock();
            introduce(peers, identity.node, before.as_deref(), &topology);
            self.put_in_force(topology, fenced_out);
        }
        Ok(())
    }

    /// Sets the mesh address of that instance, if the current topology lists it.
    pub fn introduce(
        &self,
        peers: &dyn Peers,
        (node, instance): (NodeNum, InstanceId),
        mesh_address: &str,
    ) {
        let _one = self.introducing.lock();
        let member =
            self.ring().and_then(|ring| ring.topology().member(node).map(|member| member.instance));
        if member == Some(instance) {
            peers.set_peer(node, instance, mesh_address);
        }
    }

    /// Drops these slots, which other members own, as long as `epoch` is the current epoch. Returns
    /// the number of deleted records and registers.
    ///
    /// # Errors
    /// The store failed. The call may be repeated.
    pub async fn drop_slots(
        &self,
        store: &dyn Store,
        epoch: Epoch,
        slots: SlotSet,
    ) -> Result<u64, StoreError> {
        let mut dropped = 0;
        for slot in slots.iter() {
            // The lock keeps out a later topology, which may give the slot back. It is released
            // after each slot, so that an adoption waits for one slot only.
            let _one = self.adopting.lock().await;
            if self.epoch() != epoch {
                break;
            }
            dropped += store.drop_slots(SlotSet::from_iter([slot])).await?;
        }
        Ok(dropped)
    }

    /// Returns a follower that wakes at each new epoch.
    pub fn follow_epoch(&self) -> Follower<Epoch> {
        self.epoch.follow()
    }
}

/// Sets the addresses of new instances from the topology. Gossip updates them later.
fn introduce(peers: &dyn Peers, me: NodeNum, before: Option<&Topology>, now: &Topology) {
    let known = |node| before.and_then(|before| before.member(node)).map(|member| member.instance);
    for m in now.members.iter().filter(|m| m.node != me && known(m.node) != Some(m.instance)) {
        peers.set_peer(m.node, m.instance, &m.mesh_address);
    }
}

/// Returns the slots that start empty at `node`: those that a topology change gives to it, and
/// those of which a recovery found no copy. Rows in them are left over from an earlier epoch.
fn slots_to_drop(before: Option<&Topology>, now: &Topology, node: NodeNum) -> SlotSet {
    let since = |topology: &Topology| topology.moving.as_ref().map(|moving| moving.since);
    let is_new_change = since(now) != before.and_then(since);
    let was_replica = |before: &Topology, slot: Slot| {
        let was_previous =
            before.previous_replicas(slot).is_some_and(|replicas| replicas.contains(&node));
        was_previous || before.home_replicas(slot).contains(&node)
    };
    let is_new = |slot: Slot| match now.previous_replicas(slot) {
        Some(replicas) => is_new_change && !replicas.contains(&node),
        None => before.is_some_and(|before| !was_replica(before, slot)),
    };
    Slot::all().filter(|slot| now.home_replicas(*slot).contains(&node) && is_new(*slot)).collect()
}

#[cfg(test)]
mod tests {
    use a3_ports::NodeStateStore;
    use a3_ports::testing::ModelStore;
    use a3_protocol::topology::change::{TopologyRequest, abort, begin};
    use a3_protocol::topology::recovery::{MemberCondition, recovered};
    use a3_types::{Content, Hlc, InstanceId, Key, Record, Version, Writer};

    use super::*;
    use crate::testing::fakes::{FakePeers, FakeStore, topology};

    const ME: NodeNum = NodeNum(1);
    const TWO: NodeNum = NodeNum(2);

    /// Returns this node's store with a key in a slot that the node does not own.
    fn left_over(routing: &Routing) -> (Arc<ModelStore<FakeStore>>, Slot, Key) {
        let (store, ring) = (FakeStore::new(), routing.ring().unwrap());
        let me = store.identity().node;
        let key = (0u32..).map(|n| Key::new(format!("k{n}")).unwrap());
        let key = key
            .into_iter()
            .find(|key| !ring.placement(ring.token(key).slot()).is_home(me))
            .unwrap();
        store.put(&key, record(&key));
        (store, ring.token(&key).slot(), key)
    }

    fn record(key: &Key) -> Record {
        Record::seal(key, Version::plain(Hlc(5), Writer(1)), Hlc(5), Content::value("v"))
    }

    #[tokio::test]
    async fn regained_slot_starts_empty_once_per_change() {
        let routing = Routing::default();
        routing.install(topology(1, 3, 1));
        let (store, slot, key) = left_over(&routing);
        let before = routing.ring().unwrap();
        let moving = begin(before.topology(), &TopologyRequest::ReplicationFactor(3)).unwrap();
        assert!(
            moving.home_replicas(slot).contains(&store.identity().node),
            "each member owns all slots"
        );
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(moving.clone())).await.unwrap();
        assert_eq!((store.record(&key), routing.epoch()), (None, moving.epoch));
        // A write under the new topology stays, also when a member is replaced meanwhile.
        store.put(&key, record(&key));
        let mut replaced = moving.clone();
        replaced.epoch.0 += 1;
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(replaced)).await.unwrap();
        assert!(store.record(&key).is_some());
        let mut back = abort(&moving).unwrap();
        back.epoch.0 += 1;
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(back.clone())).await.unwrap();
        assert!(store.record(&key).is_some(), "moved slots are dropped later, in a separate step");
        let again = begin(&back, &TopologyRequest::ReplicationFactor(2)).unwrap();
        let gets = again.home_replicas(slot).contains(&store.identity().node);
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(again)).await.unwrap();
        assert_eq!(store.record(&key).is_none(), gets);
    }

    #[tokio::test]
    async fn moved_slots_are_dropped_only_while_others_own_them() {
        let routing = Routing::default();
        routing.install(topology(1, 3, 1));
        let (store, slot, key) = left_over(&routing);
        let slots = SlotSet::from_iter([slot]);
        routing.install(topology(2, 3, 3));
        assert_eq!(
            routing.drop_slots(&*store, Epoch(1), slots).await,
            Ok(0),
            "the node may own the slot again"
        );
        assert!(store.record(&key).is_some());
        routing.install(topology(3, 3, 1));
        assert_eq!(routing.drop_slots(&*store, Epoch(3), slots).await, Ok(1));
        assert_eq!(store.record(&key), None);
    }

    #[tokio::test]
    async fn slot_without_copy_starts_empty_after_recovery() {
        let routing = Routing::default();
        routing.install(topology(1, 3, 1));
        let (store, slot, key) = left_over(&routing);
        let found = [
            (ME, MemberCondition::Whole),
            (TWO, MemberCondition::Lost),
            (NodeNum(3), MemberCondition::Lost),
        ]
        .into();
        let alone = recovered(routing.ring().unwrap().topology(), &found, 9);
        assert_eq!(alone.home_replicas(slot), [ME]);
        let (before, peers) = (routing.epoch(), FakePeers::new());
        assert_eq!(
            routing.adopt_after(Epoch(7), &*store, &*peers, Arc::new(alone.clone())).await,
            Ok(false)
        );
        assert_eq!(routing.epoch(), before, "another topology came first");
        assert_eq!(routing.adopt_after(before, &*store, &*peers, Arc::new(alone)).await, Ok(true));
        assert_eq!(store.record(&key), None);
    }

    #[tokio::test]
    async fn rebuilding_member_keeps_only_sole_copies_after_recovery() {
        let (routing, store) = (Routing::default(), FakeStore::new());
        routing.install(topology(1, 3, 2));
        let ring = routing.ring().unwrap();
        let fetched = [TWO, NodeNum(3)].map(|other| {
            let shared = |key: &Key| {
                [ME, other].iter().all(|node| ring.placement(ring.token(key).slot()).is_home(*node))
            };
            let key = (0u32..).map(|n| Key::new(format!("k{n}")).unwrap()).find(shared).unwrap();
            store.put(&key, record(&key));
            key
        });
        let found = [
            (ME, MemberCondition::Rebuilding),
            (TWO, MemberCondition::Lost),
            (NodeNum(3), MemberCondition::Whole),
        ]
        .into();
        let next = recovered(ring.topology(), &found, 9);
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(next)).await.unwrap();
        assert_eq!(fetched.map(|key| store.record(&key).is_some()), [true, false]);
    }

    /// Returns epoch 2, which lists another instance under that node's number.
    fn replaced(node: NodeNum) -> (Topology, InstanceId) {
        let mut next = (*topology(2, 3, 2)).clone();
        let member = next.members.iter_mut().find(|member| member.node == node).unwrap();
        member.instance = InstanceId(uuid::Uuid::from_u128(99));
        let instance = member.instance;
        (next, instance)
    }

    #[tokio::test]
    async fn address_of_new_instance_is_set_once_on_adoption() {
        let (routing, store, peers) = (Routing::default(), FakeStore::new(), FakePeers::new());
        routing.install(topology(1, 3, 2));
        let (next, instance) = replaced(TWO);
        routing.adopt(&*store, &*peers, Arc::new(next.clone())).await.unwrap();
        assert_eq!((routing.epoch(), peers.introduced()), (Epoch(2), vec![(TWO, instance)]));
        let third = Topology { epoch: Epoch(3), ..next };
        routing.adopt(&*store, &*peers, Arc::new(third)).await.unwrap();
        assert_eq!(peers.introduced().len(), 1, "the address is already set");
    }

    #[tokio::test]
    async fn address_is_set_only_for_instances_in_current_topology() {
        let (routing, store, peers) =
            (Arc::new(Routing::default()), FakeStore::new(), FakePeers::new());
        routing.install(topology(1, 3, 2));
        let before = routing.ring().unwrap().topology().member(TWO).unwrap().instance;
        let set_address = |instance| routing.introduce(&*peers, (TWO, instance), "h:1");
        set_address(before);
        let (next, after) = replaced(TWO);
        set_address(after);
        assert_eq!(
            peers.introduced(),
            [(TWO, before)],
            "only the instance in the current topology is set"
        );
        let (watched, was_locked) = (routing.clone(), Arc::new(Mutex::new(false)));
        let seen = was_locked.clone();
        peers.set_meanwhile(move || *seen.lock() = watched.introducing.is_locked());
        routing.adopt(&*store, &*peers, Arc::new(next)).await.unwrap();
        set_address(before);
        assert_eq!(peers.introduced(), [(TWO, before), (TWO, after)]);
        assert!(*was_locked.lock(), "the lock is held while addresses are set");
    }

    #[tokio::test]
    async fn fenced_instance_has_no_ring_until_its_number_is_removed() {
        let (routing, store) = (Routing::default(), FakeStore::new());
        routing.install(topology(1, 3, 2));
        let (next, _) = replaced(ME);
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(next.clone())).await.unwrap();
        assert!(routing.ring().is_none() && routing.check_peer_epoch(ME, TWO, Epoch(2)).is_err());
        assert_eq!(
            (routing.epoch(), routing.topology().as_deref()),
            (Epoch(2), Some(&next)),
            "the node keeps the topology that fenced it"
        );
        let without = Topology { members: next.members[1..].to_vec(), epoch: Epoch(3), ..next };
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(without)).await.unwrap();
        assert!(
            routing.ring().is_some(),
            "no member has its number, and it owns no slots: it is not fenced"
        );
    }
}
