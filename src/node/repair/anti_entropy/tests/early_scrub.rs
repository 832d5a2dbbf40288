//! Damage that is restored before the daily scrub.

use a3_ports::{NodeInfo, NodeState};
use futures_util::future::join_all;

use super::*;
use crate::testing::parts::node_info;

impl Pair {
    /// Has both nodes report `state` to each other. Later reports need a higher `sequence`.
    fn report_state(&self, state: NodeState, sequence: u64) {
        for (node, peer) in [(ONE, OTHER), (OTHER, ONE)] {
            let mut info = NodeInfo { state, ..node_info(peer, Epoch(1)) };
            info.stamp.info = sequence;
            self.drivers[&node].parts.directory.update_info(info);
        }
    }

    async fn run_early_scrubs(&self) {
        let loops = self.drivers.values().map(|driver| driver.early_scrub_loop());
        let _ = timeout(Duration::from_secs(3), join_all(loops)).await;
    }

    fn damaged_rows(&self) -> [usize; 2] {
        [ONE, OTHER].map(|node| self.wire.stores[&node].damaged().len())
    }
}

fn pair_with_damage_on(nodes: &[NodeNum]) -> Pair {
    let pair = pair();
    pair.report_state(NodeState::Serving, 1);
    for node in [ONE, OTHER] {
        // An ordinary round would skip a write this recent.
        pair.put(node, "k", NOW_MS, "x");
    }
    for node in nodes {
        pair.damage(*node, "k", false);
    }
    pair
}

#[tokio::test(start_paused = true)]
async fn damage_found_by_a_comparison_is_repaired_within_seconds() {
    for node in [ONE, OTHER] {
        let pair = pair_with_damage_on(&[node]);

        pair.compare(CompareDepth::Deep).await;
        pair.run_early_scrubs().await;

        assert_eq!(pair.damaged_rows(), [0, 0]);
        assert!(pair.record(node, "k").is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn row_without_intact_copy_is_neither_deleted_nor_scrubbed_again() {
    let pair = pair_with_damage_on(&[ONE, OTHER]);
    pair.compare(CompareDepth::Deep).await;
    pair.requests();

    pair.run_early_scrubs().await;
    pair.run_early_scrubs().await;

    assert_eq!(pair.requests(), ["range", "range"], "each node asks once");
    assert_eq!(pair.damaged_rows(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn early_scrub_waits_until_another_replica_is_serving() {
    let pair = pair_with_damage_on(&[ONE]);
    pair.compare(CompareDepth::Deep).await;

    pair.report_state(NodeState::Starting, 2);
    pair.run_early_scrubs().await;
    assert_eq!(pair.damaged_rows(), [1, 0]);

    pair.report_state(NodeState::Serving, 3);
    pair.run_early_scrubs().await;
    assert_eq!(pair.damaged_rows(), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn manual_repair_restores_unnoticed_damage_on_any_member() {
    for node in [ONE, OTHER] {
        let pair = pair_with_damage_on(&[node]);
        let progress = OperationProgress::default();

        pair.drivers[&ONE].scrub_members(&progress).await;

        assert_eq!(progress.sent_and_received(), if node == ONE { (0, 1) } else { (1, 0) });
        assert_eq!(pair.damaged_rows(), [0, 0]);
        assert!(pair.record(node, "k").is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn started_driver_restores_known_damage_early_and_other_damage_later() {
    let pair = pair_with_damage_on(&[ONE]);
    pair.compare(CompareDepth::Deep).await;

    pair.drivers[&ONE].start();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(pair.damaged_rows(), [0, 0], "the early scrub is running");

    pair.damage(ONE, "k", false);
    sleep(Duration::from_secs(600)).await;
    assert_eq!(pair.damaged_rows(), [0, 0], "the daily scrub is running");
    assert!(pair.record(ONE, "k").is_some());
}

#[tokio::test(start_paused = true)]
async fn early_scrub_is_repeated_if_a_replica_did_not_reply() {
    let pair = pair_with_damage_on(&[ONE]);
    pair.compare(CompareDepth::Deep).await;

    pair.wire.overloaded_calls.store(u64::MAX, Ordering::Relaxed);
    let _ = timeout(Duration::from_secs(600), pair.drivers[&ONE].early_scrub_loop()).await;
    assert_eq!(pair.damaged_rows(), [1, 0]);

    pair.wire.overloaded_calls.store(0, Ordering::Relaxed);
    pair.run_early_scrubs().await;
    assert_eq!(pair.damaged_rows(), [0, 0]);
}
