//! Comparisons while slots move to other members.

use a3_types::{PendingChange, TopologyChange};

use super::*;

impl Two {
    /// Activates the next epoch, in which the slots of these keys move from the first node to both.
    /// Without keys, nothing moves.
    fn next_epoch(&self, moving: &[&str]) {
        let epoch = Epoch(self.routing.epoch().0 + 1);
        let mut topology = (*topology(epoch.0, 2, 2)).clone();
        if !moving.is_empty() {
            let mut before = topology.ring.clone();
            moving.iter().for_each(|name| before[self.slot(name)] = vec![ONE]);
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
    let two = two();
    two.put(ONE, "k", 1, "x");
    two.put(ONE, "other", 1, "x");
    assert_ne!(two.slot("k"), two.slot("other"));
    two.next_epoch(&["k"]);
    let view = two.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap();
    assert_eq!(view.moving, 1);
    let [(ONE, OTHER, Ok(found))] = &view.pairs[..] else { panic!("{view:?}") };
    assert_eq!((found.differing, found.keys.as_slice()), (1, &[Key::new("other").unwrap()][..]));
    assert_eq!(two.round().await, (1, 0));
    assert_eq!(
        (two.record(OTHER, "k"), two.record(OTHER, "other").is_some()),
        (None, true),
        "the slot transfer sends the moving slot"
    );
    two.next_epoch(&[]);
    assert_eq!(two.round().await, (1, 0));
    assert!(two.record(OTHER, "k").is_some());
    assert_eq!(two.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap().moving, 0);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_share_only_moving_slots_are_not_compared() {
    let two = two();
    two.put(ONE, "k", 1, "x");
    let mut all = (*topology(2, 2, 2)).clone();
    let before = vec![vec![ONE]; all.ring.len()];
    let change = TopologyChange::ReplicationFactor;
    all.moving = Some(PendingChange { since: Epoch(2), change, rf: 1, ring: before });
    two.routing.install(Arc::new(all));
    assert_eq!(two.drivers[&ONE].partners(&two.routing.ring().unwrap()), []);
    let view = two.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap();
    assert!(view.pairs.is_empty() && view.moving == 256, "{view:?}");
    assert_eq!(two.round().await, (0, 0), "a requested round compares nothing, either");
    assert_eq!(two.compare(CompareDepth::Deep).await.chunks, []);
}

#[tokio::test(start_paused = true)]
async fn scrub_repairs_moving_slots_but_defers_setting_aside() {
    let two = two();
    for node in [ONE, OTHER] {
        two.put(node, "k", 1, "x");
        two.put(node, "lost", 1, "x");
    }
    two.damage(ONE, "k", false);
    two.damage(ONE, "lost", true);
    two.next_epoch(&["k", "lost"]);
    two.scrub(ONE).await;
    assert!(
        two.wire.stores[&ONE].damaged().is_empty()
            && two.record(ONE, "k") == two.record(OTHER, "k")
    );
    assert!(!two.wire.stores[&ONE].is_set_aside(), "peers may lack rows of this node");
    two.next_epoch(&[]);
    two.scrub(ONE).await;
    assert!(two.wire.stores[&ONE].is_set_aside());
}

#[tokio::test(start_paused = true)]
async fn comparison_is_rejected_for_another_epoch() {
    let two = two();
    let reply = two.drivers[&OTHER].answer_chunk_hash(ONE, Epoch(7), a3_types::SlotSet::NONE, &[]);
    assert_eq!(reply, Ok(PeerReply::WrongEpoch { epoch: Epoch(1) }));
}
