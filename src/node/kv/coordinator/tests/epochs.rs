//! Requests that reach replicas with a newer topology.

use a3_types::{PendingChange, Slot, TopologyChange};

use super::*;
use crate::kv::request::FailureKind;

type TopologyLookup = dyn Fn(NodeNum, &ReplicaCall) -> Option<Arc<Topology>> + Send + Sync;

/// Wraps the fake replicas so that some of them report a newer topology.
struct NewerReplicas {
    net: Arc<Net>,
    newer: Box<TopologyLookup>,
    /// The nodes that were asked to write, and the epoch of each request.
    writes: Mutex<Vec<(NodeNum, Epoch)>>,
}

impl Wiring for NewerReplicas {
    fn send(&self, from: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if let ReplicaRequest::Write { .. } = call.request {
            self.writes.lock().push((to, call.epoch));
        }
        match (self.newer)(to, &call).filter(|topology| topology.epoch > call.epoch) {
            Some(topology) => reply_to.send(Ok(ReplicaReply::WrongEpoch { topology })),
            None => self.net.send(from, to, call, reply_to),
        }
    }
}

impl World {
    /// Makes a replica reject a request whenever `newer` returns a later topology for it.
    fn with_newer_topology(
        self,
        newer: impl Fn(NodeNum, &ReplicaCall) -> Option<Arc<Topology>> + Send + Sync + 'static,
    ) -> (Self, Arc<NewerReplicas>) {
        let replicas = Arc::new(NewerReplicas {
            net: Arc::clone(&self.net),
            newer: Box::new(newer),
            writes: Mutex::default(),
        });
        let coordinator = with_peers(&self.coordinator.parts, Arc::clone(&replicas) as _);
        (World { coordinator, ..self }, replicas)
    }
}

const TWO: NodeNum = NodeNum(2);
const THREE: NodeNum = NodeNum(3);

#[tokio::test(start_paused = true)]
async fn write_starts_over_in_a_newer_topology() {
    for epoch in [2, 3, 4] {
        let w = world(3, 2);
        let key = w.key(2);
        let (w, replicas) =
            w.with_newer_topology(move |to, _| (to == THREE).then(|| topology(epoch, 3, 2)));

        let receipt = w.put(&key, "v", Level::Quorum).await.unwrap();
        assert_eq!(receipt.acked, [TWO, THREE]);

        let writes = std::mem::take(&mut *replicas.writes.lock());
        assert!(writes.contains(&(TWO, Epoch(epoch))), "n2 may have caught up since: {writes:?}");
        assert!(writes.contains(&(THREE, Epoch(epoch))));
    }
}

#[tokio::test(start_paused = true)]
async fn write_starts_over_only_once_if_several_replicas_report_the_same_topology() {
    let w = world(3, 2);
    let key = w.key(2);
    w.put(&key, "old", Level::All).await.unwrap();
    let (w, replicas) = w.with_newer_topology(|_, _| Some(topology(2, 3, 2)));

    let receipt = w.put(&key, "new", Level::Quorum).await.unwrap();

    assert!(!receipt.created);
    assert_eq!(replicas.writes.lock().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn overwrite_is_recognized_by_a_late_reply_from_the_earlier_topology() {
    let w = world(3, 2);
    let key = w.key(2);
    w.store_value(3, &key, Version::plain(Hlc(1), WriterId(1)), "old");
    let (w, _) = w.with_newer_topology(|to, _| (to == TWO).then(|| topology(2, 3, 2)));

    let receipt = w.put(&key, "new", Level::Quorum).await.unwrap();

    assert!(!receipt.created);
}

#[tokio::test(start_paused = true)]
async fn read_restarts_if_its_repair_finds_a_newer_topology() {
    let w = world(3, 2);
    let key = w.key(2);
    w.store_value(2, &key, version_ahead(1), "newer");
    w.store_value(3, &key, version_ahead(0), "older");
    let is_write = |call: &ReplicaCall| matches!(call.request, ReplicaRequest::Write { .. });
    let (w, replicas) =
        w.with_newer_topology(move |_, call| is_write(call).then(|| topology(2, 3, 2)));

    assert_eq!(w.get(&key, Level::Quorum).await.unwrap().unwrap(), "newer");
    assert_eq!(w.record_on(3, &key), w.record_on(2, &key));
    let epochs: Vec<u64> = replicas.writes.lock().iter().map(|(_, epoch)| epoch.0).collect();
    assert_eq!((epochs.first(), epochs.last()), (Some(&1), Some(&2)));
}

#[tokio::test(start_paused = true)]
async fn moving_slot_needs_a_majority_of_both_write_sets() {
    let w = world(4, 2);
    let key = w.key(2);
    let slot: Slot = w.net.ring.token(&key).slot();
    let mut next = (*topology(2, 4, 2)).clone();
    let change = TopologyChange::Weight { node: NodeNum(4), before: 2 };
    next.moving = Some(PendingChange { since: Epoch(2), change, rf: 2, ring: next.ring.clone() });
    next.ring[slot.index()] = vec![THREE, NodeNum(4)];
    let next = Arc::new(next);
    let (w, _) = w.with_newer_topology(move |_, _| Some(Arc::clone(&next)));

    let receipt = w.put(&key, "v", Level::Linearizable).await.unwrap();
    assert_eq!((receipt.replicas.len(), receipt.acked.len(), receipt.strict), (3, 3, true));

    for down_node in [2, 4] {
        w.net.set(down_node, Mode::Broken(PeerError::Unreachable));
        let failure = w.put(&key, "w", Level::Linearizable).await.unwrap_err();
        assert_eq!(failure.kind, FailureKind::Unavailable, "without {down_node}");
        assert_eq!(failure.required, 2, "without {down_node}");
        let read = w.get(&key, Level::All).await.unwrap_err();
        for failure in [failure, read] {
            assert_eq!(failure.placement.unwrap().write_sets.len(), 2, "without {down_node}");
        }
        w.net.set(down_node, Mode::Up);
    }

    assert_eq!(w.get(&key, Level::All).await.unwrap().unwrap(), "v");
}
