//! Records that are so recent that their writes may still be in flight.

use super::*;

/// Returns two nodes that have each just missed a write.
fn pair_with_missed_writes() -> Pair {
    let pair = pair();
    pair.put(ONE, "created", NOW_MS, "new");

    // The coordinator of this write has a clock that is slightly ahead.
    pair.put(ONE, "updated", 1, "old");
    pair.put(OTHER, "updated", NOW_MS + 1_000, "new");
    pair
}

#[tokio::test(start_paused = true)]
async fn requested_repair_copies_recent_writes() {
    let pair = pair_with_missed_writes();

    assert_eq!(pair.round().await, (1, 1));
    for name in ["created", "updated"] {
        assert_eq!(pair.record(ONE, name), pair.record(OTHER, name), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn background_rounds_wait_for_writes_in_flight() {
    let pair = pair_with_missed_writes();

    pair.background_round().await;
    for name in ["created", "updated"] {
        assert_ne!(pair.record(ONE, name), pair.record(OTHER, name), "{name}");
    }

    pair.wall.advance(1_000 + hashtree::WRITE_IN_FLIGHT_MS);
    pair.background_round().await;
    for name in ["created", "updated"] {
        assert_eq!(pair.record(ONE, name), pair.record(OTHER, name), "{name}");
    }
}
