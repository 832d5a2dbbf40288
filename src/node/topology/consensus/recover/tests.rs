//! Recovery after the loss of a majority, using complete nodes with in-memory disks.

use std::time::Duration;

use a3_ports::{Header, PeerHandler as _, Spawn};
use a3_protocol::topology::bootstrap::BootstrapConflict;
use a3_types::Identity;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::*;
use crate::testing::fakes::{Disk, FakeClock, FakeStore, new_disk, topology};
use crate::testing::parts::options;
use crate::testing::world::{Host, Network, NetworkPeers, SeededEntropy, Tasks};
use crate::topology::bootstrap::BootstrapError;
use crate::{Node, Options, Ports};

const NOW_MS: u64 = 1_700_000_000_000;

struct TestHost(Arc<Node>, Arc<Disk>);

impl Host for TestHost {
    fn identity(&self) -> Identity {
        self.1.lock().identity.clone()
    }

    fn answer(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        Arc::clone(&self.0).handle(from, request)
    }
}

fn address_of(node: u16) -> String {
    format!("127.0.0.1:{}", 50050 + node)
}

struct RunningNode {
    node: Arc<Node>,
    tasks: Arc<Tasks>,
    clock: Arc<FakeClock>,
    address: String,
    network: Arc<Network>,
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        self.network.unplug(&self.address);
        self.tasks.crash();
    }
}

impl RunningNode {
    /// Starts a node on `disk`, which then joins the cluster in the background.
    async fn start(network: &Arc<Network>, disk: &Arc<Disk>) -> Self {
        let number = disk.lock().identity.node.0;
        let tasks = Arc::new(Tasks::default());
        let clock = FakeClock::at(NOW_MS);
        let options = Options {
            seeds: (1..=5).map(address_of).collect(),
            rf: 3,
            mesh_address: address_of(number),
            ..options()
        };
        let ports = Ports {
            peers: NetworkPeers::new(network, &address_of(number), disk),
            store: FakeStore::on(disk),
            clock: clock.clone(),
            entropy: SeededEntropy::new(number.into()),
            spawn: tasks.clone(),
        };

        let node = Node::start(options, ports).await.unwrap();
        network.plug(&address_of(number), Arc::new(TestHost(Arc::clone(&node), Arc::clone(disk))));
        let joining = Arc::clone(&node);
        tasks.spawn(Box::pin(async move { drop(joining.join_cluster().await) }));
        Self { node, tasks, clock, address: address_of(number), network: Arc::clone(network) }
    }

    fn topology(&self) -> Arc<Topology> {
        self.node.parts.routing.topology().unwrap()
    }

    fn members(&self) -> Vec<u16> {
        self.topology().members.iter().map(|m| m.node.0).collect()
    }

    /// Recovers the cluster as an operator would, by first asking which members are lost.
    async fn recover(&self) -> Arc<Topology> {
        let view = self.wait_for_plan().await;
        assert_eq!(view.refused, None);
        self.node.recover(view.epoch, &lost(&view)).await.unwrap()
    }

    /// Returns what a recovery would do, once the state of each member is known.
    async fn wait_for_plan(&self) -> RecoveryView {
        let deadline = Instant::now() + 2 * DEAD_MEMBER_TIMEOUT;
        loop {
            let view = self.node.preview_recovery().await;
            if let Some(view) =
                view.filter(|view| view.members.iter().all(|found| found.condition.is_some()))
            {
                return view;
            }
            assert!(Instant::now() < deadline, "the state of some members is unknown");
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Waits until the node has to stop, and returns why.
    async fn stopped(&self) -> BootstrapConflict {
        let stopped =
            tokio::time::timeout(Duration::from_secs(60), self.node.wait_until_replaced()).await;
        match stopped.expect("the node must learn that it was removed") {
            BootstrapError::Stop(conflict) => conflict,
            other @ BootstrapError::Store(_) => panic!("{other}"),
        }
    }
}

fn lost(view: &RecoveryView) -> BTreeSet<InstanceId> {
    let lost = view.members.iter().filter(|found| found.condition == Some(MemberCondition::Lost));
    lost.map(|found| found.member.instance).collect()
}

/// Returns the disks of the members of one cluster.
fn disks(members: u16, rf: u8) -> Vec<Arc<Disk>> {
    let founded = topology(1, members, rf);
    let disk = |node: u16| {
        let disk = new_disk(node, node.into());
        disk.lock().identity.cluster = Some(founded.cluster_id);
        disk.lock().topology = Some(founded.clone());
        disk
    };
    (1..=members).map(disk).collect()
}

async fn start(network: &Arc<Network>, disks: &[Arc<Disk>]) -> Vec<RunningNode> {
    let mut nodes = Vec::new();
    for disk in disks {
        nodes.push(RunningNode::start(network, disk).await);
    }
    nodes
}

async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "{what}: not within 120 s");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Disconnects these nodes from all others.
fn cut(network: &Network, side: &'static [u16]) {
    let within = move |address: &str| side.iter().any(|node| address_of(*node) == address);
    network.cut_requests(move |from, to, _| within(from) != within(to));
}

#[tokio::test(start_paused = true)]
async fn survivor_recovers_cluster_and_new_instances_join() {
    let network = Network::new(1);
    let disks = disks(3, 3);
    let one = RunningNode::start(&network, &disks[0]).await;
    let new = start(&network, &[new_disk(2, 22), new_disk(3, 33)]).await;

    let view = one.wait_for_plan().await;
    assert_eq!((view.epoch, &view.refused, view.losses.at_risk), (Epoch(1), &None, 256));
    assert_eq!(lost(&view).len(), 2);

    let next = one.recover().await;
    assert_eq!((next.members.len(), next.epoch), (1, Epoch(NOW_MS)));
    assert_eq!(disks[0].lock().topology.as_ref(), Some(&next), "the new topology is on disk");

    wait_until("the new instances are members", || {
        one.members() == [1, 2, 3] && one.topology().moving.is_none()
    })
    .await;
    assert!(new.iter().all(|member| member.members() == [1, 2, 3]));
    assert_eq!(
        one.node.preview_recovery().await.unwrap().refused,
        Some(RecoveryFailure::NotNeeded.to_string())
    );
}

/// After a power outage, n1 is the first to start.
#[tokio::test(start_paused = true)]
async fn recovery_is_rejected_while_members_may_still_start() {
    let network = Network::new(6);
    let disks = disks(3, 3);
    let one = RunningNode::start(&network, &disks[0]).await;
    wait_until("it has its topology", || one.node.parts.routing.ring().is_some()).await;

    let both = disks[1..].iter().map(|disk| disk.lock().identity.instance).collect();
    for _ in 0..20 {
        let refused = one.node.recover(Epoch(1), &both).await;
        assert!(matches!(refused, Err(RecoveryFailure::Unclear(NodeNum(2), _))), "{refused:?}");
        sleep(Duration::from_secs(1)).await;
    }

    let _others = start(&network, &disks[1..]).await;
    assert_eq!(one.wait_for_plan().await.refused, Some(RecoveryFailure::NotNeeded.to_string()));
}

/// n1 is being rebuilt and waits for n2, which is lost.
#[tokio::test(start_paused = true)]
async fn recovery_completes_rebuild_that_waits_for_a_lost_member() {
    let network = Network::new(7);
    let disks = disks(3, 2);
    disks[0].lock().identity.rebuilding = true;
    let nodes = start(&network, &[Arc::clone(&disks[0]), Arc::clone(&disks[2])]).await;

    let next = nodes[1].recover().await;
    assert!(next.is_recovery());

    wait_until("the replicas are restored", || {
        nodes.iter().all(|member| member.topology().moving.is_none())
    })
    .await;
    for member in &nodes {
        assert!(member.node.self_report.has_joined());
        assert!(member.topology().ring.iter().all(|homes| homes.len() == 2));
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_is_rejected_with_wrong_epoch_or_members() {
    let network = Network::new(2);
    let disks = disks(3, 3);
    let nodes = start(&network, &disks[..2]).await;
    let view = nodes[0].wait_for_plan().await;
    let only_n3 = lost(&view);
    let no_member = BTreeSet::new();
    let recover = async |epoch: u64, given_up: &BTreeSet<InstanceId>| {
        nodes[0].node.recover(Epoch(epoch), given_up).await.unwrap_err()
    };
    assert_eq!(
        recover(1, &only_n3).await,
        RecoveryFailure::NotNeeded,
        "two of three members reply"
    );

    cut(&network, &[1]);
    assert!(
        matches!(recover(1, &only_n3).await, RecoveryFailure::Unclear(NodeNum(2), _)),
        "gossip still reports n2 alive"
    );

    nodes[0].wait_for_plan().await;
    assert_eq!(recover(1, &only_n3).await, RecoveryFailure::Others("n2, n3".into()));
    assert_eq!(recover(1, &no_member).await, RecoveryFailure::Others("n2, n3".into()));
    assert_eq!(recover(2, &only_n3).await, RecoveryFailure::Epoch(Epoch(1)));
    assert_eq!(nodes[0].topology().epoch, Epoch(1));

    let next = nodes[0].recover().await;
    assert_eq!(
        recover(1, &only_n3).await,
        RecoveryFailure::Epoch(next.epoch),
        "the cluster is already recovered"
    );
}

#[tokio::test(start_paused = true)]
async fn live_members_are_fenced_when_recovery_removes_them() {
    let network = Network::new(3);
    let disks = disks(3, 3);
    let mut nodes = start(&network, &disks).await;
    wait_until("all serve", || nodes.iter().all(|member| member.node.self_report.has_joined()))
        .await;

    cut(&network, &[1]);
    let next = nodes[0].recover().await;
    // The members that were declared lost form a majority, so they can still change the topology.
    let zone = a3_protocol::topology::change::TopologyRequest::Zone(NodeNum(2), Some("b".into()));
    nodes[1].node.begin_change(zone).await.unwrap();

    network.cut_requests(|_, _, _| false);
    for member in &nodes[1..] {
        let conflict = member.stopped().await;
        assert!(
            matches!(&conflict, BootstrapConflict::Removed { epoch, .. } if *epoch == next.epoch),
            "{conflict}"
        );
    }
    assert_eq!(nodes[0].topology(), next);

    drop(nodes.split_off(1));
    let restarted = RunningNode::start(&network, &disks[1]).await;
    wait_until("n2 learns that it is not a member", || {
        restarted.node.parts.routing.epoch() >= next.epoch
            || !restarted.node.self_report.has_joined()
    })
    .await;
    assert!(!restarted.node.self_report.has_joined(), "n2 stays removed after its restart");
    assert_eq!(nodes[0].members(), [1]);
}

#[tokio::test(start_paused = true)]
async fn later_recovery_wins_when_both_sides_of_partition_recover() {
    let network = Network::new(4);
    let disks = disks(2, 2);
    let nodes = start(&network, &disks).await;
    wait_until("all serve", || nodes.iter().all(|member| member.node.self_report.has_joined()))
        .await;

    cut(&network, &[1]);
    let first = nodes[0].recover().await;
    nodes[1].clock.advance(1);
    let second = nodes[1].recover().await;
    assert!(first.epoch < second.epoch);

    network.cut_requests(|_, _, _| false);
    let stopped = nodes[0].stopped().await;
    let BootstrapConflict::Removed { epoch, .. } = stopped else { panic!("{stopped}") };
    assert_eq!(epoch, second.epoch);
    assert_eq!(nodes[1].topology(), second);
}

#[tokio::test(start_paused = true)]
async fn recovery_survives_crash_of_the_node_that_started_it() {
    let network = Network::new(5);
    let disks = disks(4, 4);
    let mut nodes = start(&network, &disks[..2]).await;
    nodes[0].wait_for_plan().await;
    network.cut_requests(|from, to, request| {
        (from, to) == (&*address_of(1), &*address_of(2))
            && matches!(request, PeerRequest::Founded { .. })
            || from == address_of(2) && matches!(request, PeerRequest::Topology)
    });

    let next = nodes[0].recover().await;
    assert_eq!(
        disks[1].lock().topology.as_ref().unwrap().epoch,
        Epoch(1),
        "n2 missed the new topology"
    );

    drop(nodes.remove(0));
    network.cut_requests(|_, _, _| false);
    sleep(Duration::from_secs(30)).await;
    let one = RunningNode::start(&network, &disks[0]).await;
    wait_until("both have it", || nodes[0].topology() == next && one.topology() == next).await;
}
