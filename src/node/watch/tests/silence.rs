//! Watches and long polls while members do not reply.

use super::shared::shared_watches;
use super::*;

#[tokio::test(start_paused = true)]
async fn watch_ends_only_if_too_few_members_reply_and_its_cursor_stays_valid() {
    for (rf, count) in [(2, 1), (2, 3), (3, 1), (3, 3)] {
        let cluster = three_nodes(rf);
        let mut watches = shared_watches(&cluster, &vec![""; count]).await;
        cluster.down.lock().push(THREE);
        let cursor = watches[0].next(Instant::now() + 30 * SECOND).await.unwrap().cursor;

        cluster.down.lock().push(TWO);
        let end = watches[0].next(Instant::now() + 10 * SECOND).await.unwrap_err();
        assert_eq!(end, WatchEnd::Stalled);

        *cluster.down.lock() = vec![ONE];
        cluster.put("k", 2);
        let resumed =
            cluster.at(TWO).start_watch(CLIENT, Bytes::new(), cursor.as_deref(), TIMEOUTS).await;
        assert_eq!(drain(&mut resumed.unwrap()).await, [("k".to_owned(), 2)]);
        cluster.tasks.crash();
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_pauses_does_not_make_members_silent() {
    let cluster = three_nodes(3);
    let mut watch = shared_watches(&cluster, &[""]).await.remove(0);

    cluster.put("a", 2);
    sleep(60 * SECOND).await;
    cluster.put("b", 2);
    assert_eq!(drain(&mut watch).await.len(), 2);
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn cursor_is_gone_if_it_needs_a_dead_member_and_a_new_watch_does_not() {
    let cluster = three_nodes(3);
    cluster.down.lock().push(THREE);
    let cursor = shared_watches(&cluster, &[""]).await[0].next(soon()).await.unwrap().cursor;

    *cluster.down.lock() = vec![ONE];
    let resumed =
        cluster.at(TWO).start_watch(CLIENT, Bytes::new(), cursor.as_deref(), TIMEOUTS).await;
    assert!(matches!(resumed, Err(WatchError::Gone(WatchGone::Forgotten(_)))));
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn long_poll_reads_again_when_its_node_is_cut_off() {
    for rf in [2, 3] {
        let cluster = three_nodes(rf);
        let mine = key("mine");
        let node = cluster.at(cluster.home_of("mine"));
        let read = || async { Ok(read_result(None, !cluster.down.lock().is_empty())) };

        let started_at = Instant::now();
        let deadline = started_at + 60 * SECOND;
        let mut wait =
            Box::pin(node.long_poll(&mine, deadline, SECOND, |found| found.live, || false, read));
        assert!(timeout_at(soon(), &mut wait).await.is_err());

        cluster.down.lock().extend([ONE, TWO, THREE]);
        assert!(wait.await.unwrap().live);
        assert!(started_at.elapsed() < 10 * SECOND);
        cluster.tasks.crash();
    }
}
