//! Slots that have no hashes, because a node is recomputing them after a crash.

use super::*;

/// Returns two nodes that each hold one key, in a slot whose hashes that node is recomputing.
fn uncounted_pair() -> (Pair, Vec<Key>) {
    let pair = pair();
    pair.put(ONE, "a", 1, "x");
    pair.put(OTHER, "b", 1, "y");

    let keys = ["a", "b"].map(key).to_vec();
    let slots = [0, 1].map(|n| pair.wire.ring.get().unwrap().token(&keys[n]).slot());
    assert_ne!(slots[0], slots[1]);
    pair.wire.stores[&ONE].rows().uncounted.insert(slots[0]);
    pair.wire.stores[&OTHER].rows().uncounted.insert(slots[1]);
    (pair, keys)
}

#[tokio::test(start_paused = true)]
async fn keys_of_uncounted_slots_are_compared() {
    let (pair, keys) = uncounted_pair();
    let hashes = pair.compare(CompareDepth::Chunks).await;
    assert_eq!(
        hashes.chunks.iter().filter(|chunk| chunk.agreement == SyncStatus::Unknown).count(),
        2
    );

    let result = pair.compare(CompareDepth::Keys).await;
    assert_eq!((result.keys, result.differing), (keys, 2));
    assert!(result.chunks.iter().all(|chunk| chunk.agreement != SyncStatus::Unknown));
}

#[tokio::test(start_paused = true)]
async fn uncounted_slots_are_repaired() {
    let (pair, _) = uncounted_pair();
    assert_eq!(pair.round().await, (1, 1));
    assert_eq!(pair.record(OTHER, "a"), pair.record(ONE, "a"));
    assert_eq!(pair.record(ONE, "b"), pair.record(OTHER, "b"));
}

#[tokio::test(start_paused = true)]
async fn background_rounds_leave_out_uncounted_slots() {
    let (pair, _) = uncounted_pair();
    pair.background_round().await;
    assert_eq!(pair.requests(), ["hashes"]);
    assert_eq!(
        (pair.record(ONE, "b"), pair.record(OTHER, "a")),
        (None, None),
        "a later round compares their hashes"
    );
}

#[tokio::test(start_paused = true)]
async fn slot_that_was_counted_meanwhile_is_compared_by_hashes() {
    let pair = pair();
    pair.put(ONE, "a", 1, "x");
    pair.put(OTHER, "a", 1, "x");
    let slot = pair.wire.ring.get().unwrap().token(&key("a")).slot();
    pair.wire.stores[&OTHER].rows().uncounted.insert(slot);
    *pair.wire.counted_after.lock() = Some((OTHER, slot));

    assert_eq!(pair.round().await, (0, 0));
    assert_eq!(pair.requests(), ["hashes", "hashes"], "no record is listed");
}
