//! Many watches whose clients do not read.

use futures_util::future::join_all;

use super::shared::{own_readers, shared};
use super::*;

#[tokio::test(start_paused = true)]
async fn unread_watches_that_resume_lock_no_client_out_and_miss_nothing() {
    let wire = three(3);
    let cursor = shared(&wire, &[""]).await[0].next(soon()).await.unwrap().cursor.unwrap();
    (0..1_000).for_each(|number| wire.put(&format!("k{number}"), 2));
    let begin = |client, cursor, seconds| {
        wire.at(ONE).begin(client, Bytes::new(), cursor, Instant::now() + SECOND * seconds)
    };
    let greedy = (0..100).map(|number| begin(["a", "b"][number % 2], Some(&*cursor), 60));
    let others = async {
        sleep(SECOND).await;
        assert!(begin("a", None, 1).await.is_ok(), "a new watch of a greedy client");
        assert_eq!(begin("a", Some(&*cursor), 1).await.err(), Some(WatchError::Busy));
        all(&mut begin("other", Some(&*cursor), 1).await.unwrap()).await
    };
    let (mut unread, mut expected) = tokio::join!(join_all(greedy), others);
    assert!(unread.iter().all(Result::is_ok));
    let mut late = all(unread[0].as_mut().unwrap()).await;
    expected.dedup();
    late.dedup();
    assert!(expected.len() == 1_000 && late == expected);
    drop(unread);
    sleep(SECOND).await;
    assert_eq!(own_readers(&wire), 0);
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watches_of_nested_prefixes_share_each_change_and_take_small_updates() {
    let wire = three(3);
    let mut watches = shared(&wire, &["", "0", "00", "000"]).await;
    (0..50).for_each(|number| wire.put(&format!("{number:01000}"), 2));
    let texts = AtomicUsize::new(0);
    for watch in &mut watches {
        let update = watch.next(soon()).await.unwrap();
        assert_eq!((update.changes.len(), &update.cursor), (8, &None));
        update.changes.write(&mut Vec::new(), |_| vec![0; texts.fetch_add(1, Ordering::SeqCst)]);
        assert_eq!(all(watch).await.len(), 42);
    }
    assert_eq!(texts.into_inner(), 8);
    wire.tasks.crash();
}
