//! Gossip in virtual time, in clusters of 3, 5, 30 and 100 nodes.

mod epochs;

use a3_ports::{Announcement, Header, NodeState, PeerError, PeerReply};
use a3_protocol::topology::bootstrap::first_topology;
use a3_types::{ClusterId, Epoch, FeatureLevel, InstanceId, Topology};
use futures_util::future::BoxFuture;
use tokio::time::sleep;
use uuid::Uuid;

use super::*;
use crate::Options;
use crate::shared::routing::Routing;
use crate::testing::fakes::{Disk, FakeClock, FakeStore, new_disk};
use crate::testing::parts::{new_parts, options};
use crate::testing::world::{Host, Network, NetworkPeers, SeededEntropy, Tasks};

struct Node {
    address: String,
    network: Arc<Network>,
    gossip: Arc<Gossip>,
    peers: Arc<NetworkPeers>,
    disk: Arc<Disk>,
    state: Arc<Mutex<(NodeState, u64)>>,
    tasks: Arc<Tasks>,
}

struct TestHost(Arc<Gossip>, Arc<Disk>);

impl Host for TestHost {
    fn identity(&self) -> Identity {
        self.1.lock().identity.clone()
    }

    fn answer(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let reply = match request {
            PeerRequest::Gossip(packet) => {
                assert!(packet.len() <= GOSSIP_PACKET_BYTES_MAX);
                self.0.handle(&packet);
                Ok(PeerReply::Done)
            }
            PeerRequest::NodeInfo { digest } => Ok(self.0.handle_node_info(from.node, &digest)),
            PeerRequest::Topology => Ok(PeerReply::Topology {
                topology: self.0.parts.routing.ring().map(|ring| ring.topology().clone()),
            }),
            other => Err(PeerError::Protocol(format!("{other:?}"))),
        };
        Box::pin(async move { reply })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.network.unplug(&self.address);
        self.tasks.crash();
    }
}

impl Node {
    fn liveness_of(&self, node: u16) -> Liveness {
        self.gossip.parts.directory.liveness(NodeNum(node))
    }

    fn renewals(&self) -> u32 {
        self.gossip.machine.lock().membership.me().renewal
    }
}

fn address_of(node: u16) -> String {
    format!("10.0.0.{node}:50050")
}

struct World {
    network: Arc<Network>,
    seeds: Vec<String>,
    topology: Arc<Topology>,
    /// Shared by all nodes, because large rings are slow to build without optimizations.
    routing: Arc<Routing>,
    disks: Vec<Arc<Disk>>,
}

impl World {
    fn new(seed: u64, members: u16) -> Self {
        let announce = |node: u16| Announcement {
            node: NodeNum(node),
            instance: InstanceId(Uuid::from_u128(u128::from(node))),
            zone: None,
            weight: 1,
            mesh_address: address_of(node),
            http_address: format!("10.0.0.{node}:8000"),
            cluster_size: members,
            rf: 2,
            features: FeatureLevel::SUPPORTED,
        };
        let founders: Vec<Announcement> = (1..=members).map(announce).collect();
        let topology = Arc::new(first_topology(&founders, ClusterId(Uuid::from_u128(7))));
        let routing = Arc::new(Routing::default());
        routing.install(topology.clone());

        Self {
            network: Network::new(seed),
            seeds: (1..=members.min(3)).map(address_of).collect(),
            topology,
            routing,
            disks: (1..=members).map(|n| new_disk(n, u128::from(n))).collect(),
        }
    }

    fn start(&self, node: u16) -> Node {
        self.start_disk(&self.disks[usize::from(node) - 1], &address_of(node))
    }

    fn start_disk(&self, disk: &Arc<Disk>, address: &str) -> Node {
        self.start_at(&self.routing, disk, address)
    }

    /// Starts the instance on `disk`, with its next generation number.
    fn start_at(&self, routing: &Arc<Routing>, disk: &Arc<Disk>, address: &str) -> Node {
        disk.lock().identity.generation += 1;
        let identity = disk.lock().identity.clone();
        let tasks = Arc::new(Tasks::default());
        let state = Arc::new(Mutex::new((NodeState::Serving, 0)));
        let peers = NetworkPeers::new(&self.network, address, disk);
        let seeds = self.seeds.clone();
        let mesh_address = address.to_owned();
        let parts = NodeParts {
            options: Arc::new(Options { seeds, mesh_address, ..options() }),
            entropy: SeededEntropy::new(u64::from(identity.node.0) * 1000 + identity.generation),
            routing: Arc::clone(routing),
            ..new_parts(peers.clone(), &FakeStore::on(disk), &FakeClock::at(0), &tasks)
        };

        let own_info: BuildOwnInfoFn = {
            let state = state.clone();
            let mesh_address = address.to_owned();
            let routing = routing.clone();
            Box::new(move |stamp| {
                let (state, keys) = *state.lock();
                NodeInfo {
                    prefix_rules: Some(7),
                    warnings: Default::default(),
                    last_backup: None,
                    stamp,
                    mesh_address: mesh_address.clone(),
                    http_address: "h:1".into(),
                    zone: None,
                    weight: 1,
                    state,
                    program: "0".into(),
                    epoch: routing.epoch(),
                    keys,
                    bytes: 0,
                    hints: Vec::new(),
                    requests_per_second: 0,
                    p99_us: None,
                    features: FeatureLevel::SUPPORTED,
                    health: Default::default(),
                }
            })
        };

        let gossip = Gossip::new(&parts, own_info);
        self.network.plug(address, Arc::new(TestHost(gossip.clone(), disk.clone())));
        gossip.start();
        Node {
            address: address.to_owned(),
            network: self.network.clone(),
            gossip,
            peers,
            disk: disk.clone(),
            state,
            tasks,
        }
    }
}

/// Waits until the condition holds, and returns how long that took.
async fn within(limit: Duration, what: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < limit, "{what}: not within {limit:?}");
        sleep(Duration::from_millis(50)).await;
    }
    start.elapsed()
}

fn all_see(nodes: &[Node], of: &[u16], liveness: Liveness) -> bool {
    let own = |n: &Node| n.disk.lock().identity.node.0;
    nodes.iter().all(|n| of.iter().all(|node| own(n) == *node || n.liveness_of(*node) == liveness))
}

fn renewals(nodes: &[Node]) -> u32 {
    nodes.iter().map(Node::renewals).sum()
}

/// Takes a cluster through a join, packet loss, a crash, a restart, a clean stop and a partition,
/// and checks that gossip converges in time after each.
async fn check_lifecycle(members: u16) {
    let world = World::new(u64::from(members), members);
    let everyone: Vec<u16> = (1..=members).collect();
    let seconds = |s| Duration::from_secs(s);
    let mut nodes: Vec<Node> = everyone[1..].iter().map(|n| world.start(*n)).collect();
    within(seconds(10), "the first meet", || all_see(&nodes, &everyone[1..], Liveness::Alive))
        .await;

    nodes.push(world.start(1));
    let join = within(seconds(2), "a join", || all_see(&nodes, &everyone, Liveness::Alive)).await;

    *world.network.loss_per_mille.lock() = 20;
    sleep(seconds(60)).await;
    *world.network.loss_per_mille.lock() = 0;
    within(seconds(6), "suspicions are refuted", || all_see(&nodes, &everyone, Liveness::Alive))
        .await;
    assert_eq!(renewals(&nodes), 0, "no member was reported down, so none had to renew");

    drop(nodes.pop());
    let crash = within(seconds(10), "a crash", || all_see(&nodes, &[1], Liveness::Down)).await;

    // The node returns on another port.
    nodes.push(world.start_disk(&world.disks[0], "10.0.0.1:60000"));
    let again =
        within(seconds(2), "a return", || all_see(&nodes, &everyone, Liveness::Alive)).await;
    let moved = |n: &Node| {
        n.peers.introduced.lock().get(&NodeNum(1)).is_some_and(|(_, a)| a == "10.0.0.1:60000")
    };
    assert!(nodes[..nodes.len() - 1].iter().all(moved), "changed ports are republished");

    let leaver = nodes.pop().unwrap();
    *leaver.state.lock() = (NodeState::Draining, 0);
    let start = Instant::now();
    leaver.gossip.leave().await;
    within(seconds(2), "a goodbye", || all_see(&nodes, &[1], Liveness::Down)).await;
    let leave = start.elapsed();
    sleep(seconds(5)).await;
    assert!(all_see(&nodes, &[1], Liveness::Down), "a member that left stays down");

    drop(leaver);
    nodes.push(world.start(1));
    within(seconds(3), "another return", || all_see(&nodes, &everyone, Liveness::Alive)).await;
    assert_eq!(renewals(&nodes), 0);

    // Even nodes are cut off from odd ones. Both sides have seeds.
    let side = |address: &str| {
        address.split(['.', ':']).nth(3).and_then(|n| n.parse::<u16>().ok()).map(|n| n % 2)
    };
    world.network.cut_requests(move |from, to, _| side(from) != side(to));
    sleep(seconds(60)).await;
    let own = |n: &Node| n.disk.lock().identity.node.0;
    let cut = nodes.iter().all(|n| {
        everyone.iter().all(|m| m % 2 == own(n) % 2 || n.liveness_of(*m) == Liveness::Down)
    });
    assert!(cut, "each side reports the other one down");

    world.network.cut_requests(|_, _, _| false);
    let heal = within(seconds(15), "healing", || all_see(&nodes, &everyone, Liveness::Alive)).await;
    let after = renewals(&nodes);
    sleep(seconds(10)).await;
    assert!(all_see(&nodes, &everyone, Liveness::Alive));
    assert_eq!(renewals(&nodes), after, "no renewals after the partition");
    assert!(after <= 2 * u32::from(members), "{after} renewals for {members} members");

    eprintln!(
        "{members}: join {join:?} crash {crash:?} return {again:?} leave {leave:?} heal {heal:?}, \
         {after} renewals"
    );
}

#[tokio::test(start_paused = true)]
async fn three_members_converge_within_time_limits() {
    check_lifecycle(3).await;
}

#[tokio::test(start_paused = true)]
async fn five_members_converge_within_time_limits() {
    check_lifecycle(5).await;
}

#[tokio::test(start_paused = true)]
async fn thirty_members_converge_within_time_limits() {
    check_lifecycle(30).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long: .ci/run --all runs it"]
async fn hundred_members_converge_within_time_limits() {
    check_lifecycle(100).await;
}

#[tokio::test(start_paused = true)]
async fn swapped_addresses_are_learned_after_restart() {
    let world = World::new(1, 3);
    let mut nodes: Vec<Node> = (1..=3).map(|n| world.start(n)).collect();
    within(Duration::from_secs(5), "all meet", || all_see(&nodes, &[1, 2, 3], Liveness::Alive))
        .await;

    nodes.truncate(1);
    nodes.push(world.start_disk(&world.disks[1], &address_of(3)));
    nodes.push(world.start_disk(&world.disks[2], &address_of(2)));
    let known = |n: &Node, node: u16| {
        n.peers.introduced.lock().get(&NodeNum(node)).map(|(i, a)| (i.0.as_u128(), a.clone()))
    };
    within(Duration::from_secs(5), "the addresses are swapped", || {
        known(&nodes[0], 2) == Some((2, address_of(3)))
            && known(&nodes[0], 3) == Some((3, address_of(2)))
            && all_see(&nodes, &[1, 2, 3], Liveness::Alive)
    })
    .await;

    let remembered = || nodes[0].disk.lock().identity.known_addresses.clone();
    within(Duration::from_secs(2), "they are remembered", || {
        remembered() == [address_of(3), address_of(2)]
    })
    .await;
}

/// All nodes restart on ports that are not in the topology, and only one of them is a seed.
#[tokio::test(start_paused = true)]
async fn moved_members_find_each_other_through_one_seed() {
    let world = World::new(2, 3);
    let nodes: Vec<Node> = (1..=3).map(|n| world.start(n)).collect();
    within(Duration::from_secs(5), "all meet", || all_see(&nodes, &[1, 2, 3], Liveness::Alive))
        .await;
    drop(nodes);

    let moved = World { seeds: vec!["10.0.0.1:60001".into()], ..world };
    let nodes: Vec<Node> = moved
        .disks
        .iter()
        .enumerate()
        .map(|(i, d)| moved.start_disk(d, &format!("10.0.0.{}:6000{}", i + 1, i + 1)))
        .collect();
    within(Duration::from_secs(5), "all meet again", || {
        all_see(&nodes, &[1, 2, 3], Liveness::Alive)
    })
    .await;
}

/// Announcements never stop, so a node also finds a seed that starts later.
#[tokio::test(start_paused = true)]
async fn seed_that_starts_an_hour_late_is_found() {
    let world = World { seeds: vec![address_of(9)], ..World::new(6, 3) };
    let disks: Vec<_> = world.disks.iter().collect();
    let mut nodes: Vec<Node> = disks[..2]
        .iter()
        .map(|d| world.start_disk(d, &format!("moved:{}", d.lock().identity.node.0)))
        .collect();
    sleep(Duration::from_secs(3600)).await;
    assert!(nodes.iter().all(|n| n.gossip.is_isolated()));

    nodes.push(world.start_disk(disks[2], &address_of(9)));
    within(Duration::from_secs(2), "all meet", || all_see(&nodes, &[1, 2, 3], Liveness::Alive))
        .await;
}

#[tokio::test(start_paused = true)]
async fn unlisted_instance_is_ignored_and_silent_member_is_down() {
    let world = World::new(3, 3);
    let nodes: Vec<Node> = (1..=2).map(|n| world.start(n)).collect();

    // The instance calls itself n3, but the topology lists another instance under that number.
    let stranger = world.start_disk(&new_disk(3, 33), &address_of(33));
    sleep(Duration::from_secs(15)).await;
    for node in &nodes {
        assert_eq!(node.liveness_of(3), Liveness::Down);
        assert!(!node.peers.introduced.lock().contains_key(&NodeNum(3)));
        assert!(node.gossip.parts.directory.info(NodeNum(3)).is_none());
        assert_eq!(node.gossip.parts.health.liveness(NodeNum(3)), Liveness::Down);
    }

    // The instance counts once a topology lists it.
    let mut next = (*world.topology).clone();
    next.epoch = Epoch(2);
    next.members[2].instance = InstanceId(Uuid::from_u128(33));
    world.routing.install(Arc::new(next));
    within(Duration::from_secs(1), "the stranger is a member", || {
        all_see(&nodes, &[3], Liveness::Alive)
    })
    .await;
    assert_eq!(
        nodes[0].peers.introduced.lock().get(&NodeNum(3)).map(|(_, a)| a.clone()),
        Some(address_of(33))
    );
    drop(stranger);
}

#[tokio::test(start_paused = true)]
async fn changed_member_info_reaches_all_members() {
    let world = World::new(4, 5);
    let nodes: Vec<Node> = (1..=5).map(|n| world.start(n)).collect();
    let info = |n: &Node| n.gossip.parts.directory.info(NodeNum(5)).map(|i| (i.state, i.keys));
    within(Duration::from_secs(5), "all know of n5", || {
        nodes.iter().all(|n| info(n) == Some((NodeState::Serving, 0)))
    })
    .await;

    *nodes[4].state.lock() = (NodeState::Draining, 0);
    nodes[4].gossip.refresh_own_info();
    within(Duration::from_secs(8), "a change of state", || {
        nodes.iter().all(|n| info(n) == Some((NodeState::Draining, 0)))
    })
    .await;

    *nodes[4].state.lock() = (NodeState::Draining, 17);
    within(Duration::from_secs(40), "a counter", || {
        nodes.iter().all(|n| info(n) == Some((NodeState::Draining, 17)))
    })
    .await;

    // After a restart the versions start again, with a higher generation, and are accepted.
    let mut nodes = nodes;
    nodes.pop();
    nodes.push(world.start(5));
    within(Duration::from_secs(8), "a restart", || {
        nodes.iter().all(|n| info(n) == Some((NodeState::Serving, 0)))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn recent_counters_are_fetched_on_demand_and_events_logged() {
    let world = World::new(9, 3);
    let mut nodes: Vec<Node> = (1..=3).map(|n| world.start(n)).collect();
    within(Duration::from_secs(5), "all meet", || all_see(&nodes, &[1, 2, 3], Liveness::Alive))
        .await;

    let keys = |node: &Node| node.gossip.parts.directory.info(NodeNum(2)).map(|info| info.keys);
    nodes[1].state.lock().1 = 1_000;
    within(Duration::from_secs(20), "the key count", || keys(&nodes[0]) == Some(1_000)).await;

    // These changes are too small to be published immediately.
    for more in 1..=5 {
        nodes[1].state.lock().1 = 1_000 + more;
        within(Duration::from_secs(4), "a refresh shows the new count", || {
            nodes[0].gossip.refresh_members();
            keys(&nodes[0]) == Some(1_000 + more)
        })
        .await;
    }

    drop(nodes.pop());
    within(Duration::from_secs(10), "a crash", || all_see(&nodes, &[3], Liveness::Down)).await;
    let events = nodes[0]
        .gossip
        .parts
        .events
        .events_after(0)
        .into_iter()
        .filter(|event| event.node == NodeNum(3));
    let texts: Vec<String> = events.map(|event| event.text).collect();
    assert_eq!(
        texts,
        ["is up, at 10.0.0.3:50050", "did not reply to a probe: it may be down", "is down"]
    );
}
