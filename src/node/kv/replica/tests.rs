//! Tests which requests a replica serves, rejects, or holds until it has a newer topology.

use std::time::Duration;

use a3_ports::testing::ModelStore;
use a3_ports::{CallKind, ReadPart, ReplicaCall};
use a3_types::{Epoch, PendingChange, TopologyChange, Version, WriterId};

use super::*;
use crate::clock::NodeClock;
use crate::shared::reply_inbox::ReplyInbox;
use crate::shared::routing::Routing;
use crate::testing::fakes::{FakeClock, FakePeers, FakeStore, topology};
use crate::testing::parts::new_parts;

const ME: NodeNum = NodeNum(1);
const SENDER: NodeNum = NodeNum(2);
const NOW_MS: u64 = 1_700_000_000_000;

struct World {
    routing: Arc<Routing>,
    wall: Arc<FakeClock>,
    clock: Arc<NodeClock>,
    store: Arc<ModelStore<FakeStore>>,
    replica: Arc<Replica>,
}

/// Node 1 of three nodes, with two copies of each key.
fn world(epoch: Option<u64>) -> World {
    let wall = FakeClock::at(NOW_MS);
    let store = FakeStore::new();
    let parts = new_parts(FakePeers::new(), &store, &wall, &Arc::default());
    if let Some(epoch) = epoch {
        parts.routing.install(topology(epoch, 3, 2));
    }
    let replica = Replica::new(&parts);
    World { routing: parts.routing, wall, clock: parts.clock, store, replica }
}

impl World {
    /// Returns a key for which this node is a home replica exactly if `home` is true. If
    /// `other_home` is given, that node is a home replica too.
    fn key(&self, home: bool, other_home: Option<NodeNum>) -> Key {
        let ring = self.routing.ring().unwrap();
        (0..1000u32)
            .map(|n| Key::new(format!("k{n}")).unwrap())
            .find(|key| {
                let placement = ring.placement(ring.token(key).slot());
                placement.is_home(ME) == home
                    && other_home.is_none_or(|node| placement.is_home(node))
            })
            .unwrap()
    }

    fn send(&self, from: NodeNum, epoch: u64, requests: Vec<ReplicaRequest>) -> Vec<ReplicaReply> {
        let inbox = ReplyInbox::new();
        let delivery = |(tag, request)| Delivery {
            call: ReplicaCall {
                epoch: Epoch(epoch),
                request,
                deadline: None,
                kind: CallKind::Client,
                trace: None,
            },
            reply_to: inbox.reply_to(tag),
        };
        let count = requests.len();
        self.replica.deliver(from, (0..).zip(requests).map(delivery).collect());

        let mut all: Vec<_> = std::iter::from_fn(|| inbox.try_next()).collect();
        assert_eq!(all.len(), count, "each request gets one reply");
        all.sort_by_key(|(tag, _)| *tag);
        all.into_iter().map(|(_, reply)| reply.unwrap()).collect()
    }

    fn send_one(&self, request: ReplicaRequest) -> ReplicaReply {
        self.send(SENDER, 5, vec![request]).remove(0)
    }
}

fn record(key: &Key, hlc: Hlc, value: &'static [u8]) -> Record {
    Record::new(key, Version::plain(hlc, WriterId(2)), hlc, Content::value(value))
}

fn write(key: &Key, ms: u64, value: &'static [u8]) -> ReplicaRequest {
    ReplicaRequest::Write { key: key.clone(), record: record(key, Hlc::from_ms(ms), value) }
}

fn refused(refusal: Refusal) -> ReplicaReply {
    ReplicaReply::Refused(refusal)
}

#[tokio::test]
async fn message_is_stored_as_one_batch_and_advances_the_clock() {
    let world = world(Some(5));
    let key = world.key(true, None);
    let foreign_key = world.key(false, None);
    let batch = vec![
        write(&key, NOW_MS, b"a"),
        write(&foreign_key, NOW_MS, b"b"),
        write(&key, NOW_MS + 200_000, b"c"),
    ];

    let replies = world.send(SENDER, 5, batch);
    assert!(matches!(replies[0], ReplicaReply::Stored { replaced: None }));
    assert_eq!(replies[1], refused(Refusal::NotMember));
    assert!(matches!(replies[2], ReplicaReply::Stored { replaced: Some(_) }));
    assert_eq!(world.store.batches(), [2]);
    assert_eq!(world.clock.now(), Hlc::from_ms(NOW_MS + 200_000));
}

#[tokio::test(start_paused = true)]
async fn values_expire_in_the_store_by_the_median_clock() {
    let world = world(Some(5));
    let key = world.key(true, None);
    world.wall.set(NOW_MS + 3_600_000);
    for node in [2, 3] {
        world.clock.observe_wall(NodeNum(node), NOW_MS, Duration::ZERO);
    }

    assert!(matches!(world.send_one(write(&key, NOW_MS, b"a")), ReplicaReply::Stored { .. }));
    assert_eq!(world.store.time(), Hlc::from_ms(NOW_MS));
}

#[tokio::test]
async fn requests_without_topology_or_from_nonmembers_are_rejected() {
    let blank = world(None);
    let key = Key::new("k").unwrap();
    assert_eq!(
        blank.send(SENDER, 1, vec![write(&key, NOW_MS, b"a")]),
        [refused(Refusal::NotReady)]
    );

    let world = world(Some(5));
    let request = write(&world.key(true, None), NOW_MS, b"a");
    assert_eq!(world.send(NodeNum(9), 5, vec![request]), [refused(Refusal::NotMember)]);
    assert!(world.store.batches().is_empty());
}

#[tokio::test]
async fn older_epoch_gets_the_topology_and_the_next_one_is_served() {
    let world = world(Some(5));
    let key = world.key(true, None);

    let rejected = world.send(SENDER, 4, vec![write(&key, NOW_MS, b"a")]);
    assert!(
        matches!(&rejected[0], ReplicaReply::WrongEpoch { topology } if topology.epoch == Epoch(5))
    );
    assert_eq!(world.store.record(&key), None);

    let served =
        world.send(SENDER, 6, vec![write(&key, NOW_MS, b"a"), write(&key, NOW_MS + 1, b"a")]);
    assert!(served.iter().all(|r| matches!(r, ReplicaReply::Stored { .. })));
}

#[tokio::test]
async fn request_with_a_newer_epoch_waits_for_its_topology() {
    let world = world(Some(5));
    let foreign_key = world.key(false, None);
    let inbox = ReplyInbox::new();
    let call = |epoch| ReplicaCall {
        epoch: Epoch(epoch),
        request: write(&foreign_key, NOW_MS, b"a"),
        deadline: None,
        kind: CallKind::Client,
        trace: None,
    };
    let deliver = |from, epoch, is_redelivery: bool| {
        let batch = Deliveries::from_iter([Delivery {
            call: call(epoch),
            reply_to: inbox.reply_to(epoch),
        }]);
        if is_redelivery {
            world.replica.validate_and_submit(from, batch, true)
        } else {
            world.replica.deliver(from, batch)
        }
    };

    deliver(SENDER, 6, false);
    deliver(NodeNum(9), 7, false);
    assert!(inbox.try_next().is_none(), "the request waits for the newer topology");

    // The node's own ring assigns it this key. However, it has missed two epochs and may have to
    // transfer the slot from scratch.
    let own_key = world.key(true, None);
    let far_ahead = ReplicaCall { request: write(&own_key, NOW_MS, b"a"), ..call(7) };
    let far_ahead = || {
        Deliveries::from_iter([Delivery { call: far_ahead.clone(), reply_to: inbox.reply_to(7) }])
    };
    world.replica.deliver(SENDER, far_ahead());
    assert!(inbox.try_next().is_none());
    assert!(world.store.record(&own_key).is_none());
    world.replica.validate_and_submit(SENDER, far_ahead(), true);
    assert_eq!(inbox.try_next(), Some((7, Ok(refused(Refusal::NotMember)))));

    deliver(SENDER, 5, false);
    assert_eq!(inbox.try_next(), Some((5, Ok(refused(Refusal::NotMember)))));
    deliver(SENDER, 6, true);
    assert_eq!(
        inbox.try_next(),
        Some((6, Ok(refused(Refusal::NotMember)))),
        "no newer topology was found"
    );

    world.routing.install(topology(6, 3, 3));
    deliver(SENDER, 6, true);
    assert!(matches!(inbox.try_next(), Some((6, Ok(ReplicaReply::Stored { .. })))));
}

#[tokio::test]
async fn invalid_records_are_rejected() {
    let world = world(Some(5));
    let key = world.key(true, None);

    let far_ahead = world.send_one(write(&key, NOW_MS + 300_001, b"a"));
    assert_eq!(far_ahead, refused(Refusal::ClockSkew { ahead_ms: 300_001 }));
    assert!(world.clock.now() < Hlc::from_ms(NOW_MS + 1), "the clock ignored the timestamp");

    let too_large = VALUE_BYTES_CEILING + 1;
    let content = Content::value(vec![0; too_large]);
    let too_large_record = Record { content, ..record(&key, Hlc::from_ms(NOW_MS), b"") };
    let refusal = Refusal::TooLarge { bytes: too_large as u64 };
    assert_eq!(
        world.send_one(ReplicaRequest::Write { key: key.clone(), record: too_large_record }),
        refused(refusal)
    );

    let mut bad = record(&key, Hlc::from_ms(NOW_MS), b"a");
    bad.checksum ^= 1;
    let bad = ReplicaRequest::Write { key: key.clone(), record: bad };
    assert_eq!(world.send_one(bad), refused(Refusal::Corrupt));
    assert_eq!(world.store.record(&key), None);

    assert!(matches!(
        world.send_one(write(&key, NOW_MS + 300_000, b"0123456789")),
        ReplicaReply::Stored { .. }
    ));
}

#[tokio::test]
async fn fallback_serves_hinted_reads_and_hints_for_home_replicas() {
    let world = world(Some(5));
    let foreign_key = world.key(false, None);
    let hint = |target, key: &Key| ReplicaRequest::Hint {
        target,
        key: key.clone(),
        record: record(key, Hlc::from_ms(NOW_MS), b"a"),
        counted: true,
    };

    assert_eq!(world.send_one(hint(SENDER, &foreign_key)), ReplicaReply::Hinted);
    assert_eq!(world.send_one(hint(ME, &foreign_key)), refused(Refusal::NotMember));

    let own_key = world.key(true, Some(SENDER));
    assert_eq!(
        world.send_one(hint(ME, &own_key)),
        refused(Refusal::NotMember),
        "a hint for the node itself would be a write"
    );
    assert_eq!(
        world.send_one(hint(NodeNum(3), &own_key)),
        refused(Refusal::NotMember),
        "n3 is not a home replica of the key"
    );

    let read =
        |hints| ReplicaRequest::Read { key: foreign_key.clone(), part: ReadPart::Record, hints };
    assert_eq!(world.send_one(read(false)), refused(Refusal::NotMember));
    assert!(matches!(world.send_one(read(true)), ReplicaReply::Record { .. }));

    let mut leaving = (*topology(5, 3, 2)).clone();
    let change = TopologyChange::Leave { node: ME };
    leaving.moving =
        Some(PendingChange { since: Epoch(5), change, rf: 2, ring: leaving.ring.clone() });
    leaving.epoch = Epoch(6);
    world.routing.install(Arc::new(leaving));

    let replies = world.send(SENDER, 6, vec![hint(SENDER, &foreign_key), read(true)]);
    assert_eq!(replies[0], ReplicaReply::Hinted, "a leaving node is still in the old group");
    assert!(matches!(replies[1], ReplicaReply::Record { .. }), "the node still serves its hints");

    let own_key = world.key(true, Some(SENDER));
    let replies = world.send(SENDER, 6, vec![hint(SENDER, &own_key)]);
    assert_eq!(replies[0], refused(Refusal::NotMember), "the hint would remain on a leaving node");
}
