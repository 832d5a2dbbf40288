//! Watches that share the feed of their node.

use futures_util::future::join_all;

use super::*;

/// Starts a watch for each prefix on node 1, and gives them time to switch to the shared feed.
pub(super) async fn shared_watches(
    cluster: &Cluster,
    prefixes: &[&'static str],
) -> Vec<ActiveWatch> {
    let mut watches = Vec::new();
    for prefix in prefixes {
        watches.push(
            cluster
                .at(ONE)
                .start_watch(CLIENT, Bytes::from(*prefix), None, TIMEOUTS)
                .await
                .unwrap(),
        );
    }
    assert!(join_all(watches.iter_mut().map(drain)).await.iter().all(Vec::is_empty));
    watches
}

pub(super) fn dedicated_readers(cluster: &Cluster) -> usize {
    cluster.at(ONE).memory.readers_in_use(3)
}

#[tokio::test(start_paused = true)]
async fn watches_of_many_prefixes_share_the_requests_of_one_reader() {
    let cluster = three_nodes(2);
    cluster.put("a/before", 1);
    let prefixes = [&["", "a/", "a/1"][..], &["other"; 50]].concat();
    let mut watches = shared_watches(&cluster, &prefixes).await;
    assert_eq!(dedicated_readers(&cluster), 0);

    let before = cluster.requests.load(Ordering::SeqCst);
    for name in ["a", "a/1", "a/2"] {
        cluster.put(name, 2);
    }
    let reported = join_all(watches.iter_mut().map(drain)).await;
    assert_eq!(reported.iter().map(Vec::len).collect::<Vec<_>>()[..4], [3, 2, 1, 0]);
    assert!(cluster.requests.load(Ordering::SeqCst) - before < 15);

    drop(watches);
    sleep(20 * SECOND).await;
    let before = cluster.requests.load(Ordering::SeqCst);
    sleep(20 * SECOND).await;
    assert_eq!(cluster.requests.load(Ordering::SeqCst), before, "an unused feed ends");
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn resumed_watch_moves_to_the_feed_under_writes_with_each_change_once() {
    for dead in [None, Some(THREE)] {
        let cluster = three_nodes(3);
        let mut others = shared_watches(&cluster, &["other"; 3]).await;
        let cursor = others[0].next(Instant::now()).await.unwrap().cursor.unwrap();

        let writes = async {
            for number in 0..3_000 {
                cluster.put(&format!("k{number:04}"), 2);
                if number == 100 {
                    cluster.down.lock().extend(dead);
                }
                sleep(Duration::from_millis(3)).await;
            }
        };
        let resumed = async {
            sleep(SECOND).await;
            let mut watch = cluster
                .at(ONE)
                .start_watch(CLIENT, Bytes::new(), Some(&cursor), TIMEOUTS)
                .await
                .unwrap();
            let reported = drain(&mut watch).await;
            assert_eq!(dedicated_readers(&cluster), 0);
            reported
        };

        let expected: Vec<_> = (0..3_000).map(|number| (format!("k{number:04}"), 2)).collect();
        assert!(tokio::join!(writes, resumed).1 == expected, "dead: {dead:?}");
        cluster.tasks.crash();
    }
}

#[tokio::test(start_paused = true)]
async fn partial_write_from_before_a_watch_is_reported_when_it_reaches_another_replica() {
    let cluster = three_nodes(3);
    let mut earlier = shared_watches(&cluster, &[""; 3]).await;

    cluster.down.lock().extend([TWO, THREE]);
    cluster.put("k", 2);
    cluster.down.lock().clear();
    assert_eq!(drain(&mut earlier[0]).await.len(), 1);

    let mut later = shared_watches(&cluster, &[""]).await;
    cluster.put("k", 2);
    assert_eq!(drain(&mut later[0]).await.last(), Some(&("k".to_owned(), 2)));
    assert_eq!(drain(&mut earlier[0]).await, []);
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_that_falls_behind_the_feed_reads_the_logs_again() {
    let cluster = three_nodes(2);
    let mut watches = shared_watches(&cluster, &[""; 3]).await;
    for number in 0..15_000 {
        cluster.put(&format!("k{number:05}"), 2);
    }
    sleep(SECOND).await;

    let first = watches[0].next(soon()).await.unwrap();
    assert_eq!(dedicated_readers(&cluster), 1);

    let mut keys = [reported(&first), drain(&mut watches[0]).await].concat();
    keys.sort();
    keys.dedup();
    assert_eq!((keys.len(), dedicated_readers(&cluster)), (15_000, 0));
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn new_watch_reports_only_the_newest_of_several_delayed_versions() {
    let cluster = three_nodes(3);
    let _earlier = shared_watches(&cluster, &[""; 3]).await;
    cluster.down.lock().push(THREE);
    for version in 2..=4 {
        cluster.put("k", version);
    }
    cluster.down.lock().clear();

    let mut later = shared_watches(&cluster, &[""]).await;
    for version in 2..=4 {
        cluster.put("k", version);
    }
    assert_eq!(drain(&mut later[0]).await, [("k".to_owned(), 4)]);
    cluster.tasks.crash();
}
