//! Watches and long polls while members do not reply.

use super::shared::shared;
use super::*;

#[tokio::test(start_paused = true)]
async fn watch_ends_only_if_too_few_members_reply_and_its_cursor_stays_valid() {
    for (rf, count) in [(2, 1), (2, 3), (3, 1), (3, 3)] {
        let wire = three(rf);
        let mut watches = shared(&wire, &vec![""; count]).await;
        wire.gone.lock().push(THREE);
        let cursor = watches[0].next(Instant::now() + 30 * SECOND).await.unwrap().cursor;
        wire.gone.lock().push(TWO);
        let end = watches[0].next(Instant::now() + 10 * SECOND).await.unwrap_err();
        assert_eq!(end, WatchEnd::Stalled);
        *wire.gone.lock() = vec![ONE];
        wire.put("k", 2);
        let resumed = wire.at(TWO).begin(CLIENT, Bytes::new(), cursor.as_deref(), soon()).await;
        assert_eq!(all(&mut resumed.unwrap()).await, [("k".to_owned(), 2)]);
        wire.tasks.crash();
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_pauses_does_not_make_members_silent() {
    let wire = three(3);
    let mut watch = shared(&wire, &[""]).await.remove(0);
    wire.put("a", 2);
    sleep(60 * SECOND).await;
    wire.put("b", 2);
    assert_eq!(all(&mut watch).await.len(), 2);
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn cursor_is_gone_if_it_needs_a_dead_member_and_a_new_watch_does_not() {
    let wire = three(3);
    wire.gone.lock().push(THREE);
    let cursor = shared(&wire, &[""]).await[0].next(soon()).await.unwrap().cursor;
    *wire.gone.lock() = vec![ONE];
    let resumed = wire.at(TWO).begin(CLIENT, Bytes::new(), cursor.as_deref(), soon()).await;
    assert!(matches!(resumed, Err(WatchError::Gone(WatchGone::Forgotten(_)))));
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn long_poll_reads_again_when_its_node_is_cut_off() {
    // With two copies, the log of the node itself still covers the key.
    for rf in [2, 3] {
        let (wire, mine, began) = (three(rf), key("mine"), Instant::now());
        let read = || async {
            Ok(ReadResult {
                record: None,
                live: !wire.gone.lock().is_empty(),
                strict: true,
                replicas: Vec::new(),
                copies: Vec::new(),
                purged_up_to: Version::default(),
            })
        };
        let (node, until) = (wire.at(wire.home_of("mine")), (began + 60 * SECOND, SECOND));
        let mut wait = Box::pin(node.wait(&mine, until, |found| found.live, || false, read));
        assert!(timeout_at(soon(), &mut wait).await.is_err());
        wire.gone.lock().extend([ONE, TWO, THREE]);
        assert!(wait.await.unwrap().live && began.elapsed() < 10 * SECOND);
        wire.tasks.crash();
    }
}
