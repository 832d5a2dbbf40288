//! Fetching slots from peers with scripted replies, and serving slots.

mod change_log;
mod head_start;

use std::collections::BTreeMap;

use a3_ports::testing::ModelStore;
use a3_ports::{Peers, ReplicaReply, ReplicaRequest};
use a3_protocol::topology::recovery::MemberCondition;
use a3_types::{Ballot, Content, Hlc, InstanceId, LeafSet, Register, Version, WriterId};
use parking_lot::Mutex;

use super::*;
use crate::Replica;
use crate::shared::routing::Routing;
use crate::testing::fakes::{CallResult, FakeClock, FakeStore, Wiring, key, topology};
use crate::testing::parts::node_parts;

const NOW_MS: u64 = 1_700_000_000_000;

type Responder = Box<dyn Fn(Epoch, Slot) -> Result<PeerReply, PeerError> + Send>;

/// Peers that answer requests for pages only.
#[derive(Default)]
struct Sources {
    responders: Mutex<BTreeMap<NodeNum, Responder>>,
    requests: Mutex<BTreeMap<NodeNum, usize>>,
}

impl Sources {
    fn set(
        &self,
        node: u16,
        answer: impl Fn(Epoch, Slot) -> Result<PeerReply, PeerError> + Send + 'static,
    ) {
        self.responders.lock().insert(NodeNum(node), Box::new(answer));
    }

    fn requests(&self, node: u16) -> usize {
        self.requests.lock().get(&NodeNum(node)).copied().unwrap_or_default()
    }
}

impl Wiring for Sources {
    async fn call(&self, _: NodeNum, to: NodeNum, request: PeerRequest, _: Instant) -> CallResult {
        let (epoch, slot, is_comparison) = match request {
            PeerRequest::FetchSlot { epoch, slot, .. } => (epoch, slot, false),
            PeerRequest::CompareSlot { epoch, slot, .. } => (epoch, slot, true),
            _ => return Err(PeerError::Unreachable),
        };

        let mut answer = self
            .responders
            .lock()
            .get(&to)
            .map_or(Err(PeerError::Unreachable), |answer| answer(epoch, slot));
        if !is_comparison {
            *self.requests.lock().entry(to).or_default() += 1;
        } else if let Ok(PeerReply::SlotPage { floor, .. }) = answer {
            answer = Ok(PeerReply::SlotCompared { differing: LeafSet::ALL, floor });
        }
        answer
    }
}

struct World {
    sources: Arc<Sources>,
    store: Arc<ModelStore<FakeStore>>,
    routing: Arc<Routing>,
    transfer: Arc<SlotTransfer>,
}

/// Sets up n1 as a new instance in a three-node cluster with a replication factor of 3.
fn world() -> World {
    let sources = Arc::new(Sources::default());
    let store = FakeStore::new();
    store.disk.lock().identity.rebuilding = true;
    let (transfer, routing) = node(3, &store, sources.peers_of(NodeNum(1)));
    routing.set_rebuilding(true);
    World { sources, store, routing, transfer }
}

/// Returns the driver of one member in a cluster where every member owns every slot.
fn node(
    members: u16,
    store: &Arc<ModelStore<FakeStore>>,
    peers: Arc<dyn Peers>,
) -> (Arc<SlotTransfer>, Arc<Routing>) {
    let wall = FakeClock::at(NOW_MS);
    let topology = topology(1, members, members as u8);
    let parts = node_parts(peers, store, &wall, &Arc::default(), topology);

    let replica = Replica::new(&parts);
    let consensus = TopologyConsensus::new(&parts);
    (
        SlotTransfer::new(&parts, &consensus, &Arc::default(), move || {
            replica.drain_older_epochs()
        }),
        parts.routing,
    )
}

fn page(entries: Vec<SlotEntry>) -> Result<PeerReply, PeerError> {
    Ok(PeerReply::SlotPage { entries, floor: Floor::default(), next: None, has_results: false })
}

#[tokio::test(start_paused = true)]
async fn rebuild_completes_after_majority_sends_every_slot() {
    let world = world();
    world.sources.set(2, |_, _| page(Vec::new()));
    world.sources.set(3, |_, slot| {
        if slot == Slot(200) { Err(PeerError::Unreachable) } else { page(Vec::new()) }
    });

    let rebuild = world.transfer.rebuild();
    tokio::pin!(rebuild);
    assert!(
        tokio::time::timeout(Duration::from_secs(60), &mut rebuild).await.is_err(),
        "one of two is not a majority"
    );
    assert!(world.routing.is_rebuilding());
    assert!(world.store.disk.lock().identity.rebuilding);

    let waiting = world.transfer.rebuild_status().unwrap();
    assert!(
        waiting.contains("255 of 256 are complete; slot c8 is waiting for n3 (unreachable)"),
        "{waiting}"
    );
    assert_eq!(world.sources.requests(2), 256, "n2 is asked once for each slot");

    world.sources.set(3, |_, _| page(Vec::new()));
    rebuild.await.unwrap();
    assert!(!world.routing.is_rebuilding());
    assert!(!world.store.disk.lock().identity.rebuilding);
    assert_eq!(world.transfer.rebuild_status(), None);
}

/// n1 and n2 wait for each other until an operator recovers the cluster.
#[tokio::test(start_paused = true)]
async fn recovery_completes_the_running_rebuild_but_no_later_one() {
    let world = world();
    world.sources.set(2, |_, _| Err(PeerError::Refused("it is being rebuilt itself".into())));
    world.sources.set(3, |_, _| page(Vec::new()));
    let conditions = [1, 2, 3].map(|node| {
        (
            NodeNum(node),
            if node == 3 { MemberCondition::Intact } else { MemberCondition::Rebuilding },
        )
    });
    let next = recovery::recovered_topology(
        world.routing.ring().unwrap().topology(),
        &conditions.into(),
        NOW_MS,
    );

    let rebuild = world.transfer.rebuild();
    tokio::pin!(rebuild);
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut rebuild).await.is_err());

    world.routing.install(Arc::new(next));
    tokio::time::timeout(Duration::from_secs(60), rebuild).await.unwrap().unwrap();
    assert!(!world.routing.is_rebuilding());
    assert!(!world.store.disk.lock().identity.rebuilding);

    world.sources.set(3, |_, _| Err(PeerError::Unreachable));
    world.routing.set_rebuilding(true);
    let later = tokio::time::timeout(Duration::from_secs(60), world.transfer.rebuild()).await;
    assert!(later.is_err(), "the disk may have rolled back since the recovery");
}

/// With a replication factor of 2, two of three members have lost their disks. The slots that they
/// share have no source.
#[tokio::test(start_paused = true)]
async fn slots_with_sources_are_transferred_while_others_wait() {
    let world = world();
    world.routing.install(topology(2, 3, 2));
    let ring = world.routing.ring().unwrap();
    let shared = Slot::all().filter(|slot| {
        let placement = ring.placement(*slot);
        placement.is_home(NodeNum(1)) && placement.is_home(NodeNum(2))
    });
    let shared = shared.count();
    assert!(shared > 20);

    world.sources.set(2, |_, _| Err(PeerError::Refused("it is being rebuilt itself".into())));
    world.sources.set(3, |_, _| page(Vec::new()));
    let rebuild = world.transfer.rebuild();
    tokio::pin!(rebuild);
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut rebuild).await.is_err());
    let waiting = world.transfer.rebuild_status().unwrap();
    assert!(waiting.contains(&format!("{} of 256 are complete", 256 - shared)), "{waiting}");
    assert!(
        waiting.contains("is waiting for n2 (refused: it is being rebuilt itself)"),
        "{waiting}"
    );
    assert!(
        world.sources.requests(2) < 60 * 5 + shared,
        "a source that refuses is asked only once per pass"
    );

    world.sources.set(2, |_, _| page(Vec::new()));
    rebuild.await.unwrap();
    assert_eq!(world.transfer.rebuild_status(), None);
}

#[tokio::test(start_paused = true)]
async fn page_is_rejected_when_damaged_or_from_another_slot() {
    let world = world();
    let key = Key::new("k").unwrap();
    let hlc = Hlc::from_ms(1);
    let good = Record::new(&key, Version::plain(hlc, WriterId(1)), hlc, Content::value("v"));
    let bad = Record { content: Content::value("w"), ..good.clone() };
    let promised = Ballot { hlc, writer: WriterId(1) };

    world.sources.set(2, |_, _| page(Vec::new()));
    for record in [Some(bad), Some(good), None] {
        // The key belongs to one slot, so the page is wrong for all other slots.
        let key = key.clone();
        world.sources.set(3, move |_, _| {
            page(vec![(key.clone(), record.clone(), Some(Register { promised, accepted: None }))])
        });
        assert!(
            tokio::time::timeout(Duration::from_secs(5), world.transfer.rebuild()).await.is_err()
        );
        assert!(world.store.disk.lock().identity.rebuilding);
    }
}

#[tokio::test(start_paused = true)]
async fn slot_is_not_served_while_rebuilding_or_for_another_epoch() {
    let world = world();
    let refused = world.transfer.handle_fetch_slot(Epoch(1), Slot(3), LeafSet::ALL, None).await;
    assert!(matches!(refused, Err(PeerError::Refused(_))), "{refused:?}");

    world.routing.set_rebuilding(false);
    let reply = world.transfer.handle_fetch_slot(Epoch(2), Slot(3), LeafSet::ALL, None).await;
    assert_eq!(reply, Ok(PeerReply::WrongEpoch { epoch: Epoch(1) }));
    assert!(world.store.disk.lock().topology.is_none());

    assert_eq!(
        world.transfer.handle_fetch_slot(Epoch(1), Slot(3), LeafSet::ALL, None).await,
        page(Vec::new())
    );
    assert!(
        world.store.disk.lock().topology.is_some(),
        "writes accepted earlier are on disk before the reply"
    );
}

/// The tombstone of the key is purged everywhere. Only the floor rejects the old value.
#[tokio::test(start_paused = true)]
async fn rebuilt_node_rejects_values_purged_at_its_sources() {
    let world = world();
    let version = |hlc| Version::plain(Hlc(hlc), WriterId(1));
    let floor =
        |g, v| Floor { written: Hlc(g), version: version(v), ballot: Ballot::highest_at(Hlc(g)) };
    // Neither source's floor is higher in every component.
    for (node, floor) in [(2, floor(9, 5)), (3, floor(7, 8))] {
        let page =
            PeerReply::SlotPage { entries: Vec::new(), floor, next: None, has_results: false };
        world.sources.set(node, move |_, _| Ok(page.clone()));
    }

    world.transfer.rebuild().await.unwrap();

    let key = Key::new("k").unwrap();
    let greatest = floor(9, 5).merge(&floor(7, 8));
    let apply = |request| world.store.apply(request);
    let record = Record::new(&key, version(8), Hlc(9), Content::value("old"));
    let write = ReplicaRequest::Write { key: key.clone(), record };
    assert_eq!(apply(write), ReplicaReply::BelowFloor { floor: greatest }, "the value was deleted");

    let prepare =
        |ballot| ReplicaRequest::Prepare { key: key.clone(), ballot, results_of: Vec::new() };
    let preempted = ReplicaReply::Preempted { promised: greatest.ballot };
    assert_eq!(
        apply(prepare(Ballot { hlc: Hlc(9), writer: WriterId(1) })),
        preempted,
        "promises up to the floor are purged"
    );

    let ReplicaReply::Promised(promise) =
        apply(prepare(Ballot { hlc: Hlc(10), writer: WriterId(1) }))
    else {
        panic!()
    };
    assert_eq!(promise.floor.version, version(8), "a new value gets a version above the floor");
}

/// The node learns that it was replaced. The transfer must yield, so that the shutdown can run.
#[tokio::test(start_paused = true)]
async fn replaced_instance_requests_no_slots_and_yields() {
    let world = world();
    let mut replaced = (*topology(2, 3, 3)).clone();
    replaced.members[0].instance = InstanceId(uuid::Uuid::from_u128(99));
    let peers = world.sources.peers_of(NodeNum(1));
    world.routing.adopt(&*world.store, &*peers, Arc::new(replaced)).await.unwrap();

    let run = world.transfer.rebuild();
    tokio::pin!(run);
    assert!(futures_util::poll!(&mut run).is_pending());
    assert_eq!((world.sources.requests(2), world.sources.requests(3)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn damaged_record_is_rejected_even_in_the_right_slot() {
    let ring = world().routing.ring().unwrap();
    let key = key("k");
    let slot = ring.token(&key).slot();
    let intact =
        Record::new(&key, Version::plain(Hlc(1), WriterId(1)), Hlc(1), Content::value("v"));
    let damaged = Record { content: Content::value("w"), ..intact.clone() };

    let verify = |record| verify_entries(&ring, slot, vec![(key.clone(), Some(record), None)]);

    assert!(verify(intact).is_ok());
    assert!(verify(damaged).is_err());
}

/// An empty page would count as a complete copy of the slot.
#[tokio::test(start_paused = true)]
async fn slot_is_served_only_by_its_home_replicas() {
    let world = world();
    world.routing.set_rebuilding(false);
    world.routing.install(topology(2, 3, 2));
    let ring = world.routing.ring().unwrap();
    let slot = Slot::all().find(|slot| !ring.placement(*slot).is_home(NodeNum(1))).unwrap();

    let reply = world.transfer.handle_fetch_slot(Epoch(2), slot, LeafSet::ALL, None).await;

    assert!(matches!(reply, Err(PeerError::Refused(_))), "{reply:?}");
}
