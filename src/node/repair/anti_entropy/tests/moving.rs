//! Comparisons while slots move to other members.

use a3_types::{PendingChange, TopologyChange};

use super::*;

impl Pair {
    /// Activates the next epoch, in which the slots of these keys move from the first node to both.
    /// Without keys, nothing moves.
    fn next_epoch(&self, moving: &[&str]) {
        let epoch = Epoch(self.routing.epoch().0 + 1);
        let mut topology = (*topology(epoch.0, 2, 2)).clone();
        if !moving.is_empty() {
            let mut before = topology.ring.clone();
            for name in moving {
                before[self.slot(name)] = vec![ONE];
            }
            let change = TopologyChange::Weight { node: OTHER, before: 7 };
            topology.moving = Some(PendingChange { since: epoch, change, rf: 2, ring: before });
        }
        self.routing.install(Arc::new(topology));
    }

    fn slot(&self, name: &str) -> usize {
        self.wire.ring.get().unwrap().token(&key(name)).slot().index()
    }
}

#[tokio::test(start_paused = true)]
async fn moving_slot_is_compared_only_after_its_transfer() {
    let pair = pair();
    pair.put(ONE, "k", 1, "x");
    pair.put(ONE, "other", 1, "x");
    assert_ne!(pair.slot("k"), pair.slot("other"));

    pair.next_epoch(&["k"]);
    let view = pair.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap();
    assert_eq!(view.moving, 1);
    let [(ONE, OTHER, Ok(result))] = &view.pairs[..] else { panic!("{view:?}") };
    assert_eq!((result.differing, result.keys.as_slice()), (1, &[Key::new("other").unwrap()][..]));

    assert_eq!(pair.round().await, (1, 0));
    assert_eq!(
        (pair.record(OTHER, "k"), pair.record(OTHER, "other").is_some()),
        (None, true),
        "the slot transfer sends the moving slot"
    );

    pair.next_epoch(&[]);
    assert_eq!(pair.round().await, (1, 0));
    assert!(pair.record(OTHER, "k").is_some());
    assert_eq!(pair.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap().moving, 0);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_share_only_moving_slots_are_not_compared() {
    let pair = pair();
    pair.put(ONE, "k", 1, "x");
    let mut all = (*topology(2, 2, 2)).clone();
    let before = vec![vec![ONE]; all.ring.len()];
    let change = TopologyChange::ReplicationFactor;
    all.moving = Some(PendingChange { since: Epoch(2), change, rf: 1, ring: before });
    pair.routing.install(Arc::new(all));

    assert_eq!(pair.drivers[&ONE].peers_sharing_slots(&pair.routing.ring().unwrap()), []);
    let view = pair.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap();
    assert!(view.pairs.is_empty(), "{view:?}");
    assert_eq!(view.moving, 256);
    assert_eq!(pair.round().await, (0, 0), "a requested round compares nothing, either");
    assert_eq!(pair.compare(CompareDepth::Deep).await.chunks, []);
}

#[tokio::test(start_paused = true)]
async fn scrub_repairs_moving_slots_but_defers_setting_aside() {
    let pair = pair();
    for node in [ONE, OTHER] {
        pair.put(node, "k", 1, "x");
        pair.put(node, "lost", 1, "x");
    }
    pair.damage(ONE, "k", false);
    pair.damage(ONE, "lost", true);

    pair.next_epoch(&["k", "lost"]);
    pair.scrub(ONE).await;
    assert_eq!(pair.wire.stores[&ONE].damaged(), []);
    assert_eq!(pair.record(ONE, "k"), pair.record(OTHER, "k"));
    assert!(!pair.wire.stores[&ONE].is_set_aside(), "peers may lack rows of this node");

    pair.next_epoch(&[]);
    pair.scrub(ONE).await;
    assert!(pair.wire.stores[&ONE].is_set_aside());
}

#[tokio::test(start_paused = true)]
async fn comparison_is_rejected_for_another_epoch() {
    let pair = pair();
    let reply = pair.drivers[&OTHER].handle_chunk_hash(ONE, Epoch(7), SlotSet::NONE, &[]);
    assert_eq!(reply, Ok(PeerReply::WrongEpoch { epoch: Epoch(1) }));
}
