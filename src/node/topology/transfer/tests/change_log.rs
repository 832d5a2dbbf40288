//! Which records of a catch-up enter the change log.

use a3_ports::RecordStore;
use a3_types::{PendingChange, TopologyChange};

use super::*;

#[tokio::test(start_paused = true)]
async fn catch_up_logs_missed_writes_but_not_the_records_of_gained_slots() {
    let sources = Arc::new(Sources::default());
    let store = FakeStore::new();
    let (transfer, routing) = node(3, &store, sources.peers_of(NodeNum(1)));
    let mut third_copy = (*topology(2, 3, 3)).clone();
    third_copy.moving = Some(PendingChange {
        since: Epoch(2),
        change: TopologyChange::ReplicationFactor,
        rf: 2,
        ring: topology(1, 3, 2).ring.clone(),
    });
    routing.install(Arc::new(third_copy));

    let ring = routing.ring().unwrap();
    let [missed, gained] = [true, false].map(|was_home| {
        let fits =
            |key: &Key| ring.placement(ring.token(key).slot()).was_home(NodeNum(1)) == was_home;
        (0..).map(|n| key(&format!("k{n}"))).find(fits).unwrap()
    });
    for source in [2, 3] {
        let ring = Arc::clone(&ring);
        let keys = [missed.clone(), gained.clone()];
        sources.set(source, move |_, slot| {
            let version = Version::plain(Hlc(1), WriterId(1));
            let record = |key| Record::new(key, version, version.hlc, Content::value("v"));
            let in_slot = keys.iter().filter(|key| ring.token(key).slot() == slot);
            page(in_slot.map(|key| (key.clone(), Some(record(key)), None)).collect())
        });
    }
    let start = store.changes().head();

    tokio::time::timeout(Duration::from_secs(60), transfer.follow_topology()).await.unwrap_err();

    let logged = store.changes().unfiltered_page(start).changes;
    assert!(store.record(&gained).is_some());
    assert!(logged.iter().any(|change| change.key == missed));
    assert!(logged.iter().all(|change| change.key != gained));
}
