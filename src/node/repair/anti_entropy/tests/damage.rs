//! Damaged rows, and the scrub that finds and repairs them.

use a3_types::{Ballot, Floor};

use super::*;

#[tokio::test(start_paused = true)]
async fn damaged_row_that_rejects_writes_is_replaced_at_once() {
    let two = two();
    let (driver, store) = (Arc::clone(&two.drivers[&ONE]), &two.wire.stores[&ONE]);
    let mut scrubs = std::pin::pin!(driver.keep_scrubbing());
    assert!(timeout(Duration::from_secs(3600), &mut scrubs).await.is_err());
    two.put(OTHER, "k", 1, "x");
    // The damage is in the version.
    two.put(ONE, "k", 1000, "x");
    two.damage(ONE, "k", false);
    two.round().await;
    assert_eq!(store.damaged().len(), 1, "the copy is older than the row says");
    assert!(timeout(Duration::from_secs(60), &mut scrubs).await.is_err());
    assert_eq!((store.damaged(), two.record(ONE, "k")), (vec![], two.record(OTHER, "k")));
}

#[tokio::test(start_paused = true)]
async fn older_copy_replaces_damaged_row_only_without_a_newer_one() {
    let two = two();
    two.put(ONE, "k", 2, "newer");
    two.put(OTHER, "k", 1, "older");
    two.damage(ONE, "k", false);
    two.round().await;
    assert_eq!(
        two.wire.stores[&ONE].damaged().len(),
        1,
        "a replica that was not asked may have the newer one"
    );
    two.scrub(ONE).await;
    assert_eq!(
        (two.wire.stores[&ONE].damaged(), two.record(ONE, "k")),
        (vec![], two.record(OTHER, "k"))
    );
}

impl Two {
    /// Damages the key in a row.
    fn misname(&self, node: NodeNum, name: &str) {
        let (key, mut rows) = (key(name), self.wire.stores[&node].rows());
        rows.records.remove(&key).unwrap();
        rows.strays.push((self.wire.ring.get().unwrap().token(&key).slot(), b"?".to_vec()));
    }

    pub(super) fn damage(&self, node: NodeNum, name: &str, register: bool) {
        let (key, mut rows) = (key(name), self.wire.stores[&node].rows());
        rows.damaged.insert(key.clone());
        if register {
            rows.lost.insert(key);
        }
    }

    /// Lets ten minutes pass: one scrub, and a second one if the first found damage.
    pub(super) async fn scrub(&self, node: NodeNum) {
        let driver = Arc::clone(&self.drivers[&node]);
        let _ = timeout(Duration::from_secs(600), driver.keep_scrubbing()).await;
    }

    fn cut(&self, cut: bool) {
        let liveness = if cut { Liveness::Down } else { Liveness::Alive };
        self.drivers[&ONE].parts.health.gossip(OTHER, liveness);
    }
}

#[tokio::test(start_paused = true)]
async fn row_damaged_on_both_sides_counts_as_different() {
    let two = two();
    for node in [ONE, OTHER] {
        two.put(node, "k", 1, "x");
        two.damage(node, "k", false);
    }
    let found = two.compare(CompareDepth::Deep).await;
    assert_eq!((found.differing, found.keys.len()), (1, 1));
    assert!(found.chunks.iter().any(|chunk| chunk.agreement == Agreement::Differs));
}

#[tokio::test(start_paused = true)]
async fn scrub_repairs_damaged_rows_and_deletes_those_without_copy() {
    let two = two();
    for node in [ONE, OTHER] {
        two.put(node, "k", 1, "x");
    }
    two.put(ONE, "nobody's", 1, "x");
    two.damage(ONE, "k", false);
    two.damage(ONE, "nobody's", false);
    two.cut(true);
    two.scrub(ONE).await;
    assert_eq!(
        two.wire.stores[&ONE].damaged().len(),
        2,
        "the peer that may have a copy was not asked"
    );
    two.cut(false);
    two.scrub(ONE).await;
    assert_eq!(two.wire.stores[&ONE].damaged(), []);
    assert_eq!(two.record(ONE, "k"), two.record(OTHER, "k"));
    assert_eq!((two.record(ONE, "nobody's"), two.record(OTHER, "nobody's")), (None, None));
    let view = two.drivers[&OTHER].convergence(CompareDepth::Deep).await.unwrap();
    assert!(
        view.scrubs[0].1.is_some_and(|ms| ms >= NOW_MS) && view.scrubs[1] == (OTHER, None),
        "{view:?}"
    );
}

/// A floor rejects a missing record as purged. But this row was lost, not purged.
#[tokio::test(start_paused = true)]
async fn lost_row_is_repaired_even_below_the_floor() {
    let two = two();
    for node in [ONE, OTHER] {
        two.put(node, "k", 1, "x");
        let written = Hlc::from_ms(NOW_MS * 2);
        let version = Version::plain(written, Writer(1));
        two.wire.stores[&node].raise_floor(Floor {
            written,
            version,
            ballot: Ballot::sealing(written),
        });
    }
    two.misname(ONE, "k");
    two.round().await;
    assert_eq!(two.record(ONE, "k"), None, "a round takes the lost row for a purged one");
    two.scrub(ONE).await;
    assert_eq!(two.record(ONE, "k"), two.record(OTHER, "k"));
}

#[tokio::test(start_paused = true)]
async fn lost_promise_sets_database_aside_after_peers_have_its_rows() {
    let two = two();
    two.put(ONE, "k", 1, "x");
    two.put(ONE, "only here", 1, "x");
    two.damage(ONE, "k", true);
    two.cut(true);
    two.scrub(ONE).await;
    assert!(!two.wire.stores[&ONE].is_set_aside());
    two.cut(false);
    two.scrub(ONE).await;
    assert!(two.wire.stores[&ONE].is_set_aside() && two.record(OTHER, "only here").is_some());
}
