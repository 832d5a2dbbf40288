//! Damaged rows, and the scrub that finds and repairs them.

use a3_types::{Ballot, Floor};

use super::*;

#[tokio::test(start_paused = true)]
async fn damaged_row_that_rejects_writes_is_replaced_promptly() {
    let pair = pair();
    let driver = Arc::clone(&pair.drivers[&ONE]);
    let store = &pair.wire.stores[&ONE];
    let mut scrubs = std::pin::pin!(driver.scrub_loop());
    assert!(timeout(Duration::from_secs(3600), &mut scrubs).await.is_err());

    pair.put(OTHER, "k", 1, "x");
    // Corrupt the version, so that the damaged row appears newer than the peer's copy.
    pair.put(ONE, "k", 1000, "x");
    pair.damage(ONE, "k", false);
    pair.round().await;
    assert_eq!(store.damaged().len(), 1, "the copy is older than the row says");

    assert!(timeout(Duration::from_secs(60), &mut scrubs).await.is_err());
    assert_eq!((store.damaged(), pair.record(ONE, "k")), (vec![], pair.record(OTHER, "k")));
}

#[tokio::test(start_paused = true)]
async fn older_copy_replaces_damaged_row_only_without_a_newer_one() {
    let pair = pair();
    pair.put(ONE, "k", 2, "newer");
    pair.put(OTHER, "k", 1, "older");
    pair.damage(ONE, "k", false);

    pair.round().await;
    assert_eq!(
        pair.wire.stores[&ONE].damaged().len(),
        1,
        "a replica that was not asked may have the newer one"
    );

    pair.scrub(ONE).await;
    assert_eq!(
        (pair.wire.stores[&ONE].damaged(), pair.record(ONE, "k")),
        (vec![], pair.record(OTHER, "k"))
    );
}

impl Pair {
    fn corrupt_key(&self, node: NodeNum, name: &str) {
        let key = key(name);
        let mut rows = self.wire.stores[&node].rows();
        rows.records.remove(&key).unwrap();
        rows.strays.push((self.wire.ring.get().unwrap().token(&key).slot(), b"?".to_vec()));
    }

    pub(super) fn damage(&self, node: NodeNum, name: &str, register: bool) {
        let key = key(name);
        let mut rows = self.wire.stores[&node].rows();
        rows.damaged.insert(key.clone());
        if register {
            rows.damaged_registers.insert(key);
        }
    }

    /// Lets ten minutes pass: one scrub, and a second one if the first found damage.
    pub(super) async fn scrub(&self, node: NodeNum) {
        let driver = Arc::clone(&self.drivers[&node]);
        let _ = timeout(Duration::from_secs(600), driver.scrub_loop()).await;
    }

    fn cut(&self, cut: bool) {
        let liveness = if cut { Liveness::Down } else { Liveness::Alive };
        self.drivers[&ONE].parts.health.set_liveness(OTHER, liveness);
    }
}

#[tokio::test(start_paused = true)]
async fn row_damaged_on_both_sides_counts_as_different() {
    let pair = pair();
    for node in [ONE, OTHER] {
        pair.put(node, "k", 1, "x");
        pair.damage(node, "k", false);
    }

    let result = pair.compare(CompareDepth::Deep).await;
    assert_eq!((result.differing, result.keys.len()), (1, 1));
    assert!(result.chunks.iter().any(|chunk| chunk.agreement == SyncStatus::Differs));
}

#[tokio::test(start_paused = true)]
async fn scrub_repairs_damaged_rows_and_deletes_those_without_copy() {
    let pair = pair();
    for node in [ONE, OTHER] {
        pair.put(node, "k", 1, "x");
    }
    pair.put(ONE, "nobody's", 1, "x");
    pair.damage(ONE, "k", false);
    pair.damage(ONE, "nobody's", false);

    pair.cut(true);
    pair.scrub(ONE).await;
    assert_eq!(
        pair.wire.stores[&ONE].damaged().len(),
        2,
        "the peer that may have a copy was not asked"
    );

    pair.cut(false);
    pair.scrub(ONE).await;
    assert_eq!(pair.wire.stores[&ONE].damaged(), []);
    assert_eq!(pair.record(ONE, "k"), pair.record(OTHER, "k"));
    assert_eq!((pair.record(ONE, "nobody's"), pair.record(OTHER, "nobody's")), (None, None));

    let view = pair.drivers[&OTHER].convergence(CompareDepth::Deep).await.unwrap();
    assert!(view.scrubs[0].1.is_some_and(|ms| ms >= NOW_MS), "{view:?}");
    assert_eq!(view.scrubs[1], (OTHER, None));
}

/// Below the floor, a missing record is assumed to have been purged, but this one was lost.
#[tokio::test(start_paused = true)]
async fn lost_row_is_repaired_even_below_the_floor() {
    let pair = pair();
    for node in [ONE, OTHER] {
        pair.put(node, "k", 1, "x");
        let written = Hlc::from_ms(NOW_MS * 2);
        let version = Version::plain(written, WriterId(1));
        pair.wire.stores[&node].raise_floor(Floor {
            written,
            version,
            ballot: Ballot::highest_at(written),
        });
    }

    pair.corrupt_key(ONE, "k");
    pair.round().await;
    assert_eq!(pair.record(ONE, "k"), None, "a round mistakes the lost row for a purged one");

    pair.scrub(ONE).await;
    assert_eq!(pair.record(ONE, "k"), pair.record(OTHER, "k"));
}

#[tokio::test(start_paused = true)]
async fn lost_promise_sets_database_aside_after_peers_have_its_rows() {
    let pair = pair();
    pair.put(ONE, "k", 1, "x");
    pair.put(ONE, "only here", 1, "x");
    pair.put(ONE, "just written", NOW_MS, "x");
    pair.damage(ONE, "k", true);

    pair.cut(true);
    pair.scrub(ONE).await;
    assert!(!pair.wire.stores[&ONE].is_set_aside());

    pair.cut(false);
    pair.scrub(ONE).await;
    assert!(pair.wire.stores[&ONE].is_set_aside());
    assert!(pair.record(OTHER, "only here").is_some());
    assert!(pair.record(OTHER, "just written").is_some());
}
