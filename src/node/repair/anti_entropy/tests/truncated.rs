//! A large record fills the peer's reply, and must not hide the records after it.

use a3_types::Leaf;

use super::*;

/// Keys in one slot, in the order in which a peer sends them.
struct Neighbors {
    large: String,
    same_leaf: String,
    later_leaf: String,
}

fn neighbors(pair: &Pair) -> Neighbors {
    let ring = pair.wire.ring.get().unwrap();
    let mut names: Vec<String> = (0..2_000).map(|n| format!("k{n}")).collect();
    names.sort_by_key(|name| ring.token(&key(name)));

    let leaf_of = |name: &String| Leaf::from_token(ring.token(&key(name)));
    let are_neighbors = |names: &&[String; 3]| {
        let [first, second, third] = names.each_ref().map(leaf_of);
        first == second && second != third && second.slot() == third.slot()
    };
    let [large, same_leaf, later_leaf] = names.array_windows().find(are_neighbors).unwrap().clone();
    Neighbors { large, same_leaf, later_leaf }
}

fn large_value() -> String {
    "x".repeat(1 << 20)
}

#[tokio::test(start_paused = true)]
async fn rejected_record_does_not_hide_later_leaves() {
    let pair = pair();
    let Neighbors { large, later_leaf, .. } = neighbors(&pair);
    pair.put(OTHER, &large, 1, &large_value());
    pair.put(OTHER, &later_leaf, 1, "missed");
    *pair.wire.rejected_key.lock() = Some(key(&large));

    pair.background_round().await;
    assert!(pair.record(ONE, &later_leaf).is_some());
}

#[tokio::test(start_paused = true)]
async fn busy_key_does_not_hide_records_if_its_writes_arrive_late() {
    repair_beside_busy_key(true).await;
}

#[tokio::test(start_paused = true)]
async fn busy_key_does_not_stall_a_repair_if_its_writes_never_arrive() {
    repair_beside_busy_key(false).await;
}

/// Runs a repair while a client overwrites a large value, so that the peer is always ahead.
async fn repair_beside_busy_key(writes_arrive: bool) {
    let pair = Arc::new(pair());
    let Neighbors { large, same_leaf, later_leaf } = neighbors(&pair);
    pair.put(OTHER, &large, NOW_MS, &large_value());
    pair.put(OTHER, &same_leaf, 1, "missed");
    pair.put(OTHER, &later_leaf, NOW_MS, "just missed");

    let replicas = Arc::clone(&pair);
    let mut written_ms = NOW_MS;
    *pair.wire.after_range_reply.lock() = Some(Box::new(move || {
        if writes_arrive {
            replicas.put(ONE, &large, written_ms, &large_value());
        }
        written_ms += 1;
        assert!(written_ms < NOW_MS + 50, "the repair never ends");
        replicas.put(OTHER, &large, written_ms, &large_value());
    }));

    pair.round().await;
    assert!(pair.record(ONE, &same_leaf).is_some());
    assert!(pair.record(ONE, &later_leaf).is_some());
}
