//! The node's current topology and its ring. Every request reads the ring.
//!
//! Invariants:
//! - A slot that a topology change assigns to this member starts empty. Rows left over from earlier
//!   epochs are dropped before the new topology is activated. Otherwise, purged keys would come
//!   back, and stale Paxos registers would be missing the promises made in the meantime.
//! - A slot that this member no longer owns is dropped only while the topology that reassigned it
//!   is still current ([`Routing::drop_slots`]). Writes from a later epoch are thus never lost.
//! - A fenced instance (the topology lists another instance under its number) has no ring.
//! - Requests always go to the instances that their topology lists. The members' addresses are
//!   registered before a topology is activated, and a replaced instance cannot override its
//!   successor's address ([`Routing::set_member_address`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_ports::{PeerError, PeerReply, Peers, Store, StoreError};
use a3_protocol::topology::ring::Ring;
use a3_types::{Epoch, InstanceId, NodeNum, Slot, SlotSet, Topology};
use parking_lot::{Mutex, RwLock};

use crate::shared::latest::{Follower, Latest};
use crate::shared::topology_events::TopologyEvents;

#[derive(Debug)]
struct NewestTopology {
    ring: Arc<Ring>,
    /// Whether this node has been replaced by another instance with the same node number.
    is_fenced: bool,
}

/// The current ring. Its epoch only increases.
#[derive(Debug, Default)]
pub struct Routing {
    newest_topology: RwLock<Option<NewestTopology>>,
    /// Whether this node still has to fetch its slots from other members (`topology::transfer`).
    is_rebuilding: AtomicBool,
    epoch: Latest<Epoch>,
    /// Serializes topology updates, so that an update cannot drop rows that were written under a
    /// newer topology.
    adoption_lock: tokio::sync::Mutex<()>,
    /// Held while setting an instance's address, so that the topology cannot change after we have
    /// checked that the instance is a member.
    address_lock: Mutex<()>,
    /// Is told of each activation directly, because a follower of the epoch may skip some.
    events: Option<TopologyEvents>,
}

impl Routing {
    pub(crate) fn with_events(events: TopologyEvents) -> Self {
        Self { events: Some(events), ..Self::default() }
    }

    /// Returns the ring used to route and validate requests. Returns `None` if the node has not
    /// joined a cluster yet, or has been replaced by another instance.
    pub fn ring(&self) -> Option<Arc<Ring>> {
        let newest = self.newest_topology.read();
        newest.as_ref().filter(|newest| !newest.is_fenced).map(|newest| Arc::clone(&newest.ring))
    }

    /// Returns the newest known topology, even if another instance has replaced this node.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.newest_topology.read().as_ref().map(|newest| Arc::clone(newest.ring.topology()))
    }

    /// Whether this node is still fetching its slots from other members, and so cannot serve them
    /// yet. The flag is set before the node activates a topology in which it is a member.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.is_rebuilding.load(Ordering::Relaxed)
    }

    pub(crate) fn set_rebuilding(&self, rebuilding: bool) {
        self.is_rebuilding.store(rebuilding, Ordering::Relaxed);
    }

    /// Returns the current epoch, or 0 before there is a topology.
    pub fn epoch(&self) -> Epoch {
        self.epoch.get()
    }

    /// Returns the current epoch if `instance` is not the current incarnation of member `node`.
    pub(crate) fn epoch_if_not_member(&self, node: NodeNum, instance: InstanceId) -> Option<Epoch> {
        let newest = self.newest_topology.read();
        let topology = newest.as_ref()?.ring.topology();
        let is_listed = topology.member(node).is_some_and(|member| member.instance == instance);
        (!is_listed).then_some(topology.epoch)
    }

    /// Checks that `from` may read this member's data in `epoch`. A member that is being rebuilt
    /// refuses, because its data may be incomplete.
    ///
    /// # Errors
    /// Fails if the request must not be served. The error contains the reply to send to `from`.
    pub(crate) fn check_peer_epoch(
        &self,
        me: NodeNum,
        from: NodeNum,
        epoch: Epoch,
    ) -> Result<(), Result<PeerReply, PeerError>> {
        let refused = |reason: &str| Err(Err(PeerError::Refused(reason.to_owned())));
        let ring = match self.ring() {
            Some(ring) if !self.is_rebuilding() => ring,
            _ => return refused("the node is not ready"),
        };

        let is_member = |node| ring.topology().member(node).is_some();
        if !is_member(from) || !is_member(me) {
            return refused("the node is not a member of the topology");
        }
        if epoch < ring.epoch() {
            return Err(Ok(PeerReply::WrongEpoch { epoch: ring.epoch() }));
        }
        Ok(())
    }

    /// Activates a topology, unless its epoch is no higher than the current one. The topology must
    /// list this instance and already be saved on disk.
    pub fn install(&self, topology: Arc<Topology>) {
        self.activate(topology, false);
    }

    fn activate(&self, topology: Arc<Topology>, is_fenced: bool) {
        let mut newest = self.newest_topology.write();
        if newest.as_ref().is_some_and(|newest| newest.ring.epoch() >= topology.epoch) {
            return;
        }

        let ring = Arc::new(Ring::new(Arc::clone(&topology)));
        let previous = newest.replace(NewestTopology { ring, is_fenced });
        drop(newest);

        if let Some(events) = &self.events {
            let previous = previous.as_ref().map(|previous| &**previous.ring.topology());
            events.record(previous, &topology);
        }
        self.epoch.modify(|current| *current = topology.epoch);
    }

    /// Saves a newer topology of this node's cluster, sets the addresses of its new instances, and
    /// activates it. Ignores any other topology.
    ///
    /// # Errors
    /// Fails if the topology could not be saved; the previous one stays current.
    pub(crate) async fn adopt(
        &self,
        store: &dyn Store,
        peers: &dyn Peers,
        topology: Arc<Topology>,
    ) -> Result<(), StoreError> {
        let _guard = self.adoption_lock.lock().await;
        self.save_and_activate(store, peers, topology).await
    }

    /// Adopts the topology if `epoch` is still the current epoch, and returns false otherwise.
    ///
    /// # Errors
    /// See [`Self::adopt`].
    pub(crate) async fn adopt_if_at_epoch(
        &self,
        epoch: Epoch,
        store: &dyn Store,
        peers: &dyn Peers,
        topology: Arc<Topology>,
    ) -> Result<bool, StoreError> {
        let _guard = self.adoption_lock.lock().await;
        if self.epoch() != epoch {
            return Ok(false);
        }
        self.save_and_activate(store, peers, topology).await?;
        Ok(true)
    }

    async fn save_and_activate(
        &self,
        store: &dyn Store,
        peers: &dyn Peers,
        topology: Arc<Topology>,
    ) -> Result<(), StoreError> {
        let previous = self.topology();
        let is_foreign =
            previous.as_ref().is_some_and(|ours| ours.cluster_id != topology.cluster_id);
        if is_foreign || topology.epoch <= self.epoch() {
            return Ok(());
        }

        // Newly assigned slots must start empty, so clear them before the topology is saved.
        let identity = store.identity();
        let to_drop = slots_to_drop(previous.as_deref(), &topology, identity.node);
        if !to_drop.is_empty() {
            store.drop_slots(to_drop).await?;
        }
        store.save_topology(Arc::clone(&topology)).await?;

        let listed = topology.member(identity.node).map(|member| member.instance);
        let is_fenced = listed.is_some_and(|instance| instance != identity.instance);
        let _guard = self.address_lock.lock();
        update_peers(peers, identity.node, previous.as_deref(), &topology);
        self.activate(topology, is_fenced);
        Ok(())
    }

    /// Sets an instance's mesh address, provided that the current topology lists the instance.
    pub(crate) fn set_member_address(
        &self,
        peers: &dyn Peers,
        (node, instance): (NodeNum, InstanceId),
        mesh_address: &str,
    ) {
        let _guard = self.address_lock.lock();
        let member =
            self.ring().and_then(|ring| ring.topology().member(node).map(|member| member.instance));
        if member == Some(instance) {
            peers.set_peer(node, instance, mesh_address);
        }
    }

    /// Drops slots that other members now own, stopping early if the epoch is no longer `epoch`.
    /// Returns the number of deleted records and registers.
    ///
    /// # Errors
    /// Fails if the store returns an error. The call is safe to retry.
    pub async fn drop_slots(
        &self,
        store: &dyn Store,
        epoch: Epoch,
        slots: SlotSet,
    ) -> Result<u64, StoreError> {
        let mut dropped = 0;
        for slot in slots.iter() {
            // Hold the lock so that no new topology can reassign the slot to us while we drop it.
            // Releasing it after each slot keeps topology updates from waiting long.
            let _guard = self.adoption_lock.lock().await;
            if self.epoch() != epoch {
                break;
            }
            dropped += store.drop_slots(SlotSet::from_iter([slot])).await?;
        }
        Ok(dropped)
    }

    /// Subscribes to epoch changes.
    pub(crate) fn follow_epoch(&self) -> Follower<Epoch> {
        self.epoch.follow()
    }
}

/// Sets the addresses of new instances, which gossip updates later, and retires former members.
fn update_peers(peers: &dyn Peers, me: NodeNum, before: Option<&Topology>, current: &Topology) {
    for member in &current.members {
        let predecessor = before.and_then(|before| before.member(member.node));
        let is_new = predecessor.is_none_or(|predecessor| predecessor.instance != member.instance);
        if is_new && member.node != me {
            peers.set_peer(member.node, member.instance, &member.mesh_address);
        }
    }

    for member in before.iter().flat_map(|before| &before.members) {
        if current.member(member.node).is_none() {
            peers.retire_peer(member.node);
        }
    }
}

/// Returns the slots that must start empty on `node`: those newly assigned to the node, and those
/// for which a recovery found no surviving copy. Any rows in these slots are left over from an
/// earlier epoch.
fn slots_to_drop(before: Option<&Topology>, current: &Topology, node: NodeNum) -> SlotSet {
    let since = |topology: &Topology| topology.moving.as_ref().map(|moving| moving.since);
    let is_new_change = since(current) != before.and_then(since);
    let was_replica = |before: &Topology, slot: Slot| {
        let was_previous =
            before.previous_replicas(slot).is_some_and(|replicas| replicas.contains(&node));
        was_previous || before.home_replicas(slot).contains(&node)
    };

    let is_new = |slot: Slot| match current.previous_replicas(slot) {
        Some(replicas) => is_new_change && !replicas.contains(&node),
        None => before.is_some_and(|before| !was_replica(before, slot)),
    };

    Slot::all()
        .filter(|slot| current.home_replicas(*slot).contains(&node) && is_new(*slot))
        .collect()
}

#[cfg(test)]
mod tests {
    use a3_ports::NodeStateStore;
    use a3_ports::testing::ModelStore;
    use a3_protocol::topology::change::{TopologyRequest, abort, begin};
    use a3_protocol::topology::recovery::{MemberCondition, recovered_topology};
    use a3_types::{Content, Hlc, InstanceId, Key, Record, Version, WriterId};

    use super::*;
    use crate::testing::fakes::{FakePeers, FakeStore, topology};

    const ME: NodeNum = NodeNum(1);
    const TWO: NodeNum = NodeNum(2);

    /// Returns this node's store with a key in a slot that the node does not own.
    fn store_with_leftover_key(routing: &Routing) -> (Arc<ModelStore<FakeStore>>, Slot, Key) {
        let store = FakeStore::new();
        let ring = routing.ring().unwrap();
        let me = store.identity().node;
        let key = (0u32..)
            .map(|n| Key::new(format!("k{n}")).unwrap())
            .find(|key| !ring.placement(ring.token(key).slot()).is_home(me))
            .unwrap();
        store.put(&key, record(&key));
        (store, ring.token(&key).slot(), key)
    }

    fn record(key: &Key) -> Record {
        Record::new(key, Version::plain(Hlc(5), WriterId(1)), Hlc(5), Content::value("v"))
    }

    #[tokio::test]
    async fn regained_slot_starts_empty_once_per_change() {
        let routing = Routing::default();
        routing.install(topology(1, 3, 1));
        let (store, slot, key) = store_with_leftover_key(&routing);

        let before = routing.ring().unwrap();
        let moving = begin(before.topology(), &TopologyRequest::ReplicationFactor(3)).unwrap();
        assert!(
            moving.home_replicas(slot).contains(&store.identity().node),
            "each member owns all slots"
        );
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(moving.clone())).await.unwrap();
        assert_eq!((store.record(&key), routing.epoch()), (None, moving.epoch));

        // A write under the new topology survives even if a member is replaced in the meantime.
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
        let regains_slot = again.home_replicas(slot).contains(&store.identity().node);
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(again)).await.unwrap();
        assert_eq!(store.record(&key).is_none(), regains_slot);
    }

    #[tokio::test]
    async fn moved_slots_are_dropped_only_while_others_own_them() {
        let routing = Routing::default();
        routing.install(topology(1, 3, 1));
        let (store, slot, key) = store_with_leftover_key(&routing);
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
        let (store, slot, key) = store_with_leftover_key(&routing);

        let conditions = [
            (ME, MemberCondition::Intact),
            (TWO, MemberCondition::Lost),
            (NodeNum(3), MemberCondition::Lost),
        ]
        .into();
        let alone = recovered_topology(routing.ring().unwrap().topology(), &conditions, 9);
        assert_eq!(alone.home_replicas(slot), [ME]);

        let before = routing.epoch();
        let peers = FakePeers::new();
        assert_eq!(
            routing.adopt_if_at_epoch(Epoch(7), &*store, &*peers, Arc::new(alone.clone())).await,
            Ok(false)
        );
        assert_eq!(routing.epoch(), before, "another topology came first");
        assert_eq!(
            routing.adopt_if_at_epoch(before, &*store, &*peers, Arc::new(alone)).await,
            Ok(true)
        );
        assert_eq!(store.record(&key), None);
    }

    #[tokio::test]
    async fn rebuilding_member_keeps_only_sole_copies_after_recovery() {
        let routing = Routing::default();
        let store = FakeStore::new();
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

        let conditions = [
            (ME, MemberCondition::Rebuilding),
            (TWO, MemberCondition::Lost),
            (NodeNum(3), MemberCondition::Intact),
        ]
        .into();
        let next = recovered_topology(ring.topology(), &conditions, 9);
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
        let routing = Routing::default();
        let store = FakeStore::new();
        let peers = FakePeers::new();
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
        let routing = Arc::new(Routing::default());
        let store = FakeStore::new();
        let peers = FakePeers::new();
        routing.install(topology(1, 3, 2));
        let before = routing.ring().unwrap().topology().member(TWO).unwrap().instance;
        let set_address = |instance| routing.set_member_address(&*peers, (TWO, instance), "h:1");

        set_address(before);
        let (next, after) = replaced(TWO);
        set_address(after);
        assert_eq!(
            peers.introduced(),
            [(TWO, before)],
            "only the instance in the current topology is set"
        );

        let watched = routing.clone();
        let was_locked = Arc::new(Mutex::new(false));
        let seen = was_locked.clone();
        peers.on_next_set_peer(move || *seen.lock() = watched.address_lock.is_locked());
        routing.adopt(&*store, &*peers, Arc::new(next)).await.unwrap();
        set_address(before);
        assert_eq!(peers.introduced(), [(TWO, before), (TWO, after)]);
        assert!(*was_locked.lock(), "the lock is held while addresses are set");
    }

    #[tokio::test]
    async fn fenced_instance_has_no_ring_until_its_number_is_removed() {
        let routing = Routing::default();
        let store = FakeStore::new();
        routing.install(topology(1, 3, 2));

        let (next, _) = replaced(ME);
        routing.adopt(&*store, &*FakePeers::new(), Arc::new(next.clone())).await.unwrap();
        assert!(routing.ring().is_none());
        assert!(routing.check_peer_epoch(ME, TWO, Epoch(2)).is_err());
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
