//! Topology changes among drivers with in-memory stores, wired together directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_ports::testing::ModelStore;
use a3_ports::{NodeInfo, Spawn};
use a3_types::{
    Accepted, Ballot, Content, Epoch, Hlc, IdempotencyHistory, Key, NodeState, OpId, Record,
    Register, Version, WriterId,
};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::*;
use crate::shared::directory::MemberDirectory;
use crate::shared::routing::Routing;
use crate::testing::fakes::{CallResult, FakeClock, FakeStore, Wiring, topology};
use crate::testing::parts::{node_info, node_parts};
use crate::testing::world::Tasks;

const NOW_MS: u64 = 1_700_000_000_000;
const ONE: NodeNum = NodeNum(1);
const TWO: NodeNum = NodeNum(2);
const THREE: NodeNum = NodeNum(3);

/// Connects the drivers, and injects faults.
#[derive(Default)]
struct Wire {
    drivers: OnceLock<BTreeMap<NodeNum, Driver>>,
    down: Mutex<BTreeSet<NodeNum>>,
    /// Nodes that receive neither requests nor the replies to their own requests.
    deaf: Mutex<BTreeSet<NodeNum>>,
    /// Whether a node becomes deaf once it asks another one to accept a proposal.
    deafen_proposer: AtomicBool,
    /// How long a node takes to reply after it has voted.
    vote_delays: Mutex<BTreeMap<NodeNum, Duration>>,
    /// The reports that nodes return when they are asked directly.
    infos: Mutex<Vec<NodeInfo>>,
}

impl Wiring for Wire {
    async fn call(
        &self,
        from: NodeNum,
        to: NodeNum,
        request: PeerRequest,
        deadline: Instant,
    ) -> CallResult {
        if self.is_down(from) || self.is_down(to) {
            return Err(PeerError::Unreachable);
        }
        if self.is_deaf(to) {
            return Err(PeerError::TimedOut);
        }
        if self.deafen_proposer.load(Ordering::Relaxed)
            && matches!(request, PeerRequest::Vote { proposal: Some(_), .. })
        {
            self.deaf.lock().insert(from);
        }

        let Driver { consensus, transfer, routing, .. } = &self.drivers.get().unwrap()[&to];
        let answer = match request {
            PeerRequest::Topology => Ok(PeerReply::Topology {
                topology: routing.ring().map(|ring| Arc::clone(ring.topology())),
            }),
            PeerRequest::Founded { topology } => {
                consensus.adopt(topology).await;
                Ok(PeerReply::Done)
            }
            PeerRequest::Vote { epoch, ballot, proposal } => {
                let vote = consensus.handle_vote(epoch, ballot, proposal).await;
                let delay = self.vote_delays.lock().get(&to).copied();
                if let Some(delay) = delay {
                    timeout_at(deadline, sleep(delay)).await.map_err(|_| PeerError::TimedOut)?;
                }
                vote
            }
            PeerRequest::CatchUp { epoch } => transfer.handle_catch_up(epoch).await,
            PeerRequest::FetchSlot { epoch, slot, leaves, after } => {
                transfer.handle_fetch_slot(epoch, slot, leaves, after).await
            }
            PeerRequest::CompareSlot { epoch, slot, digests } => {
                transfer.handle_compare_slot(epoch, slot, &digests).await
            }
            PeerRequest::NodeInfo { .. } => {
                Ok(PeerReply::NodeInfo { infos: self.infos.lock().clone(), digest: Vec::new() })
            }
            _ => Err(PeerError::Unreachable),
        };
        if self.is_deaf(from) { Err(PeerError::TimedOut) } else { answer }
    }

    fn is_connected(&self, from: NodeNum, to: NodeNum) -> bool {
        !self.is_down(from) && !self.is_down(to)
    }
}

impl Wire {
    fn is_down(&self, node: NodeNum) -> bool {
        self.down.lock().contains(&node)
    }

    fn is_deaf(&self, node: NodeNum) -> bool {
        self.deaf.lock().contains(&node)
    }
}

struct Driver {
    store: Arc<ModelStore<FakeStore>>,
    routing: Arc<Routing>,
    directory: Arc<MemberDirectory>,
    consensus: Arc<TopologyConsensus>,
    transfer: Arc<SlotTransfer>,
    change_driver: Arc<ChangeDriver>,
}

struct Cluster {
    wire: Arc<Wire>,
    /// The tasks of all nodes. They stop when the cluster is dropped.
    _tasks: Arc<Tasks>,
}

/// Returns a cluster whose nodes all see each other as alive.
fn cluster(nodes: u16, rf: u8) -> Cluster {
    let wire = Arc::<Wire>::default();
    let tasks = Arc::new(Tasks::default());
    let drivers = (1..=nodes)
        .map(NodeNum)
        .map(|me| (me, driver(me, &topology(1, nodes, rf), &wire, &tasks)))
        .collect();
    assert!(wire.drivers.set(drivers).is_ok());
    let cluster = Cluster { wire, _tasks: tasks };
    cluster.set((1..=nodes).map(NodeNum), Liveness::Alive);
    cluster
}

fn driver(me: NodeNum, topology: &Arc<Topology>, wire: &Arc<Wire>, tasks: &Arc<Tasks>) -> Driver {
    let store = FakeStore::of(me);
    let peers = wire.peers_of(me);
    let wall = FakeClock::at(NOW_MS);
    let parts = node_parts(peers, &store, &wall, tasks, Arc::clone(topology));
    tasks.spawn(Arc::clone(&parts.clock).maintain_reservation(store.clone()).boxed());

    let consensus = TopologyConsensus::new(&parts);
    let transfer = SlotTransfer::new(&parts, &consensus, &Arc::default(), || ());
    let access = AccessTokens::new(&parts, a3_protocol::access::AccessList::default());
    let change_driver = ChangeDriver::new(&parts, &consensus, &transfer, &access);
    let NodeParts { routing, directory, .. } = parts;

    tasks.spawn(Arc::clone(&consensus).run().boxed());
    tasks.spawn(Arc::clone(&transfer).follow_topology().boxed());
    tasks.spawn(Arc::clone(&change_driver).run().boxed());
    Driver { store, routing, directory, consensus, transfer, change_driver }
}

impl Cluster {
    fn at(&self, node: NodeNum) -> &Driver {
        &self.wire.drivers.get().unwrap()[&node]
    }

    /// Sets the liveness of some nodes in every node's directory.
    fn set(&self, nodes: impl Iterator<Item = NodeNum>, liveness: Liveness) {
        for node in nodes {
            for driver in self.wire.drivers.get().unwrap().values() {
                let member =
                    driver.routing.ring().unwrap().topology().member(node).unwrap().clone();
                driver.directory.set(node, member.instance, member.mesh_address.into(), liveness);
            }
        }
    }

    /// Disconnects a node, and marks it as down in every directory.
    fn kill(&self, node: NodeNum) {
        self.wire.down.lock().insert(node);
        self.set(std::iter::once(node), Liveness::Down);
    }

    fn epoch(&self, node: NodeNum) -> Epoch {
        self.at(node).routing.epoch()
    }
}

fn key(n: u16) -> Key {
    Key::new(n.to_string()).unwrap()
}

fn record(key: &Key, hlc: u64) -> Record {
    Record::new(key, Version::plain(Hlc(hlc), WriterId(1)), Hlc(hlc), Content::value("v"))
}

fn register(key: &Key) -> Register {
    let promised = Ballot { hlc: Hlc(9), writer: WriterId(2) };
    let record = Some(record(key, 8));
    Register {
        promised,
        accepted: Some(Accepted {
            ballot: promised,
            op: OpId(uuid::Uuid::nil()),
            record,
            recent: IdempotencyHistory::NONE,
        }),
    }
}

/// With n3 dead, each of its slots has only one source left.
#[tokio::test(start_paused = true)]
async fn down_member_is_removed_without_data_loss_with_two_copies() {
    let cluster = cluster(3, 2);
    let ring = cluster.at(ONE).routing.ring().unwrap();
    // Both home replicas have the value, and the accepted state of its register.
    for key in (0..64).map(key) {
        for home in ring.placement(ring.token(&key).slot()).home_replicas() {
            cluster.at(home).store.put(&key, record(&key, 5));
            cluster.at(home).store.rows().registers.insert(key.clone(), register(&key));
        }
    }

    cluster.kill(THREE);
    let remove_n3 = |topology: &Topology| change::begin_dead_member_removal(topology, THREE);
    let decided =
        cluster.at(ONE).consensus.decide(remove_n3).await.unwrap().expect("two of three decide");
    assert_eq!((decided.epoch, decided.leaving_member()), (Epoch(2), Some(THREE)));

    sleep(Duration::from_secs(50)).await;
    assert_eq!(
        [ONE, TWO].map(|node| cluster.epoch(node)),
        [Epoch(2); 2],
        "n3 may return with writes that no other member has"
    );
    let view = cluster.at(ONE).change_driver.view().await.unwrap();
    let blocking_reason = |node: NodeNum| {
        view.waiting_for.iter().find(|(waiting, _)| *waiting == node).unwrap().1.as_str()
    };
    assert!(blocking_reason(ONE).contains("is waiting for n3"), "{view:?}");

    sleep(Duration::from_secs(40)).await;
    assert_eq!(
        [ONE, TWO].map(|node| cluster.epoch(node)),
        [Epoch(3); 2],
        "{:?}",
        cluster.at(ONE).change_driver.view().await
    );

    let after = cluster.at(TWO).routing.ring().unwrap();
    assert!(after.topology().member(THREE).is_none());
    assert!(after.topology().moving.is_none());
    for key in (0..64).map(key) {
        for store in [ONE, TWO].map(|node| &cluster.at(node).store) {
            assert_eq!(store.record(&key), Some(record(&key, 5)), "{key}");
            assert_eq!(store.rows().registers.get(&key), Some(&register(&key)), "{key}");
        }
    }
}

/// On a busy machine, replies are late enough for both failure detectors to give up on a member.
#[tokio::test(start_paused = true)]
async fn suspect_blocks_a_change_only_if_it_does_not_reply() {
    let cluster = cluster(3, 2);
    let driver = &cluster.at(ONE).change_driver;
    cluster.wire.infos.lock().push(node_info(THREE, Epoch(1)));
    cluster.set(std::iter::once(THREE), Liveness::Suspect);
    while driver.parts.health.is_reachable(THREE) {
        driver.parts.health.on_timeout(THREE);
        sleep(driver.parts.health.timeout(THREE)).await;
    }

    cluster.wire.deaf.lock().insert(THREE);
    let refusal = driver.begin(TopologyRequest::Leave(TWO)).await.unwrap_err();
    assert!(refusal.to_string().contains("start n3"), "{refusal}");

    cluster.wire.deaf.lock().clear();
    driver.begin(TopologyRequest::Leave(TWO)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn rebuilding_member_blocks_a_change_until_it_is_ready() {
    let cluster = cluster(3, 2);
    let driver = &cluster.at(ONE).change_driver;
    let mut ready = node_info(THREE, Epoch(1));
    cluster.at(ONE).directory.update_info(NodeInfo { state: NodeState::Starting, ..ready.clone() });

    let refusal = driver.begin(TopologyRequest::Leave(TWO)).await.unwrap_err();
    assert!(refusal.to_string().contains("wait for n3"), "{refusal}");

    // The change does not have to wait until gossip brings the news.
    ready.stamp.info += 1;
    cluster.wire.infos.lock().push(ready);
    driver.begin(TopologyRequest::Leave(TWO)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn refused_removal_of_a_lost_member_names_the_command_that_helps() {
    for (copies, command) in [(3, "a3 replace n2"), (2, "a3 recover")] {
        let cluster = cluster(copies.into(), copies);
        cluster.kill(TWO);

        let driver = &cluster.at(ONE).change_driver;
        let refusal = driver.begin(TopologyRequest::Leave(TWO)).await.unwrap_err();
        assert!(refusal.to_string().ends_with(command), "{refusal}");
    }
}

/// Two members report a newer epoch. One of them is dead, so the other is the source.
#[tokio::test(start_paused = true)]
async fn newer_topology_is_fetched_from_a_live_member() {
    let cluster = cluster(3, 2);
    cluster.kill(ONE);
    let next = Topology { epoch: Epoch(2), ..(*topology(1, 3, 2)).clone() };
    cluster.at(TWO).consensus.adopt(Arc::new(next)).await;
    for node in [ONE, TWO] {
        assert!(cluster.at(THREE).directory.update_info(node_info(node, Epoch(2))));
    }

    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.epoch(THREE), Epoch(2));
}

/// n3's vote is needed, but it lacks the current topology.
#[tokio::test(start_paused = true)]
async fn outdated_voter_receives_current_topology_and_votes() {
    let cluster = cluster(3, 2);
    cluster.kill(TWO);
    let next = Topology { epoch: Epoch(2), ..(*topology(1, 3, 2)).clone() };
    cluster.at(ONE).consensus.adopt(Arc::new(next)).await;
    assert_eq!(cluster.epoch(THREE), Epoch(1));

    let change_weight =
        |topology: &Topology| change::begin(topology, &TopologyRequest::Weight(ONE, 2));
    let decided = cluster
        .at(ONE)
        .consensus
        .decide(change_weight)
        .await
        .unwrap()
        .expect("two of three decide");
    assert_eq!((decided.epoch, cluster.epoch(THREE)), (Epoch(3), Epoch(3)));
}

/// n1's proposal was accepted, but n1 missed the replies. n2 completed it, then aborted the change.
#[tokio::test(start_paused = true)]
async fn aborted_change_is_not_restarted_by_its_first_proposer() {
    let cluster = cluster(3, 2);
    cluster.wire.deafen_proposer.store(true, Ordering::Relaxed);
    let remove_n3 = |topology: &Topology| change::begin(topology, &TopologyRequest::Leave(THREE));
    let first = cluster.at(ONE).consensus.decide(remove_n3);

    let others = async {
        while cluster.wire.deaf.lock().is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
        cluster.wire.deafen_proposer.store(false, Ordering::Relaxed);

        let two = &cluster.at(TWO).consensus;
        let decided = two.decide(remove_n3).await.unwrap().expect("two of three decide");
        let aborted = two
            .decide(|topology| change::abort(topology).ok_or(InvalidChange::NoEffect))
            .await
            .unwrap();
        let aborted = aborted.expect("two of three decide");
        assert_eq!(
            (decided.epoch, decided.leaving_member(), aborted.epoch),
            (Epoch(2), Some(THREE), Epoch(3))
        );

        cluster.wire.deaf.lock().clear();
        cluster.at(ONE).consensus.adopt(aborted).await;
    };

    let (result, ()) = tokio::join!(first, others);
    assert_eq!(result, Ok(None), "the change may have been decided and then aborted");
    sleep(Duration::from_secs(10)).await;
    assert_eq!([ONE, TWO, THREE].map(|node| cluster.epoch(node)), [Epoch(3); 3]);
}

#[tokio::test(start_paused = true)]
async fn change_completes_when_every_vote_takes_seconds() {
    let cluster = cluster(3, 2);
    let delays = [ONE, TWO, THREE].map(|node| (node, Duration::from_secs(4)));
    cluster.wire.vote_delays.lock().extend(delays);

    let driver = &cluster.at(ONE).change_driver;
    driver.begin(TopologyRequest::ReplicationFactor(3)).await.unwrap();
    sleep(Duration::from_secs(60)).await;

    assert_eq!([ONE, TWO, THREE].map(|node| cluster.epoch(node)), [Epoch(3); 3]);
}

#[tokio::test(start_paused = true)]
async fn hung_voters_delay_a_decision_only_briefly() {
    for (hung, is_decided, seconds) in [(&[THREE][..], true, 2), (&[TWO, THREE], false, 5)] {
        let cluster = cluster(3, 2);
        let delays = hung.iter().map(|node| (*node, Duration::from_secs(3600)));
        cluster.wire.vote_delays.lock().extend(delays);

        let started_at = Instant::now();
        let step = |now: &Topology| change::begin(now, &TopologyRequest::ReplicationFactor(3));
        let decided = cluster.at(ONE).consensus.decide(step).await.unwrap();

        assert_eq!(decided.is_some(), is_decided, "{hung:?}");
        assert_eq!(started_at.elapsed().as_secs(), seconds, "{hung:?}");
    }
}
