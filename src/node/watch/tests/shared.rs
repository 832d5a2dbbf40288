//! Watches that share the feed of their node.

use futures_util::future::join_all;

use super::*;

/// Begins watches of these prefixes at node 1, and lets them move to the feed.
pub(super) async fn shared(wire: &Wire, prefixes: &[&'static str]) -> Vec<ActiveWatch> {
    let mut watches = Vec::new();
    for prefix in prefixes {
        watches.push(wire.at(ONE).begin(CLIENT, Bytes::from(*prefix), None, soon()).await.unwrap());
    }
    assert!(join_all(watches.iter_mut().map(all)).await.iter().all(Vec::is_empty));
    watches
}

pub(super) fn own_readers(wire: &Wire) -> usize {
    wire.at(ONE).memory.readers_in_use(3)
}

#[tokio::test(start_paused = true)]
async fn watches_get_the_keys_of_their_prefixes_by_the_requests_of_one() {
    let wire = three(2);
    wire.put("a/before", 1);
    let prefixes = [&["", "a/", "a/1"][..], &["other"; 50]].concat();
    let mut watches = shared(&wire, &prefixes).await;
    assert_eq!(own_readers(&wire), 0);
    let before = wire.requests.load(Ordering::SeqCst);
    ["a", "a/1", "a/2"].into_iter().for_each(|name| wire.put(name, 2));
    let reported = join_all(watches.iter_mut().map(all)).await;
    assert_eq!(reported.iter().map(Vec::len).collect::<Vec<_>>()[..4], [3, 2, 1, 0]);
    assert!(wire.requests.load(Ordering::SeqCst) - before < 15);

    drop(watches);
    sleep(20 * SECOND).await;
    let before = wire.requests.load(Ordering::SeqCst);
    sleep(20 * SECOND).await;
    assert_eq!(wire.requests.load(Ordering::SeqCst), before, "an unused feed ends");
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn resumed_watch_moves_to_the_feed_under_writes_with_each_change_once() {
    for dead in [None, Some(THREE)] {
        let wire = three(3);
        let mut others = shared(&wire, &["other"; 3]).await;
        let cursor = others[0].next(Instant::now()).await.unwrap().cursor.unwrap();
        let writes = async {
            for number in 0..3_000 {
                wire.put(&format!("k{number:04}"), 2);
                wire.gone.lock().extend(dead.filter(|_| number == 100));
                sleep(Duration::from_millis(3)).await;
            }
        };
        let resumed = async {
            sleep(SECOND).await;
            let mut watch =
                wire.at(ONE).begin(CLIENT, Bytes::new(), Some(&cursor), soon()).await.unwrap();
            let reported = all(&mut watch).await;
            assert_eq!(own_readers(&wire), 0);
            reported
        };
        let expected: Vec<_> = (0..3_000).map(|number| (format!("k{number:04}"), 2)).collect();
        assert!(tokio::join!(writes, resumed).1 == expected, "dead: {dead:?}");
        wire.tasks.crash();
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_was_on_one_replica_when_a_watch_began_is_reported_at_its_next_copy() {
    let wire = three(3);
    let mut earlier = shared(&wire, &[""; 3]).await;
    wire.gone.lock().extend([TWO, THREE]);
    wire.put("k", 2);
    wire.gone.lock().clear();
    assert_eq!(all(&mut earlier[0]).await.len(), 1);
    let mut later = shared(&wire, &[""]).await;
    wire.put("k", 2);
    assert_eq!(all(&mut later[0]).await.last(), Some(&("k".to_owned(), 2)));
    assert_eq!(all(&mut earlier[0]).await, []);
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_that_falls_behind_the_feed_reads_the_logs_again() {
    let wire = three(2);
    let mut watches = shared(&wire, &[""; 3]).await;
    for number in 0..15_000 {
        wire.put(&format!("k{number:05}"), 2);
    }
    sleep(SECOND).await;
    let first = watches[0].next(soon()).await.unwrap();
    assert_eq!(own_readers(&wire), 1);
    let mut keys = [reported(&first), all(&mut watches[0]).await].concat();
    keys.sort();
    keys.dedup();
    assert_eq!((keys.len(), own_readers(&wire)), (15_000, 0));
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn late_copies_of_old_versions_bring_a_later_watch_only_the_newest_one() {
    let wire = three(3);
    let _earlier = shared(&wire, &[""; 3]).await;
    wire.gone.lock().push(THREE);
    (2..=4).for_each(|version| wire.put("k", version));
    wire.gone.lock().clear();
    let mut later = shared(&wire, &[""]).await;
    (2..=4).for_each(|version| wire.put("k", version));
    assert_eq!(all(&mut later[0]).await, [("k".to_owned(), 4)]);
    wire.tasks.crash();
}
