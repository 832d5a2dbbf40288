//! Many watches whose clients do not read.

use futures_util::future::join_all;

use super::shared::{dedicated_readers, shared_watches};
use super::*;

#[tokio::test(start_paused = true)]
async fn unread_resumed_watches_neither_starve_other_clients_nor_miss_changes() {
    let cluster = three_nodes(3);
    let cursor =
        shared_watches(&cluster, &[""]).await[0].next(soon()).await.unwrap().cursor.unwrap();
    for number in 0..1_000 {
        cluster.put(&format!("k{number}"), 2);
    }

    let begin = |client, cursor, seconds| {
        cluster.at(ONE).start_watch(
            client,
            Bytes::new(),
            cursor,
            WatchTimeouts::each(SECOND * seconds),
        )
    };
    let greedy = (0..100).map(|number| begin(["a", "b"][number % 2], Some(&*cursor), 60));
    let others = async {
        sleep(SECOND).await;
        assert!(begin("a", None, 1).await.is_ok(), "a new watch of a greedy client");
        assert_eq!(begin("a", Some(&*cursor), 1).await.err(), Some(WatchError::Busy));
        drain(&mut begin("other", Some(&*cursor), 1).await.unwrap()).await
    };
    let (mut unread, mut expected) = tokio::join!(join_all(greedy), others);
    assert!(unread.iter().all(Result::is_ok));

    let mut late = drain(unread[0].as_mut().unwrap()).await;
    expected.dedup();
    late.dedup();
    assert_eq!(expected.len(), 1_000);
    assert_eq!(late, expected);

    drop(unread);
    sleep(SECOND).await;
    assert_eq!(dedicated_readers(&cluster), 0);
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watches_of_nested_prefixes_share_each_change_and_take_small_updates() {
    let cluster = three_nodes(3);
    let mut watches = shared_watches(&cluster, &["", "0", "00", "000"]).await;
    for number in 0..50 {
        cluster.put(&format!("{number:01000}"), 2);
    }

    let serializations = AtomicUsize::new(0);
    for watch in &mut watches {
        let update = watch.next(soon()).await.unwrap();
        assert_eq!((update.changes.len(), &update.cursor), (8, &None));
        update
            .changes
            .write(&mut Vec::new(), |_| vec![0; serializations.fetch_add(1, Ordering::SeqCst)]);
        assert_eq!(drain(watch).await.len(), 42);
    }
    assert_eq!(serializations.into_inner(), 8);
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn members_get_their_full_timeout_after_a_watch_has_queued() {
    let cluster = three_nodes(3);
    let memory = &cluster.at(ONE).memory;
    let all_readers =
        (0..memory.readers_max(3)).map(|_| memory.reserve_for_reader(CLIENT, false, 3));
    let all_readers = join_all(all_readers).await;
    cluster.down.lock().extend([TWO, THREE]);

    let started = cluster.at(ONE).start_watch(CLIENT, Bytes::new(), None, TIMEOUTS);
    let (watch, ()) = tokio::join!(started, async {
        sleep(SECOND * 9 / 10).await;
        drop(all_readers);
        sleep(SECOND * 3 / 10).await;
        cluster.down.lock().clear();
    });

    assert_eq!(watch.err(), None);
    cluster.tasks.crash();
}
