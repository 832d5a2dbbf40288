//! A harness that starts nodes on a simulated network.

use std::collections::BTreeSet;

use a3_ports::Header;
use a3_types::{Identity, NodeNum};
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

use super::super::*;
use crate::Options;
use crate::shared::routing::Routing;
use crate::testing::fakes::{Disk, FakeClock, FakeStore, new_disk};
use crate::testing::parts::{new_parts, options};
use crate::testing::world::{Host, Network, NetworkPeers, SeededEntropy};

/// What every node's clock reads.
pub(super) const FOUNDED_MS: u64 = 1_700_000_000_000;

struct TestHost {
    bootstrap: Arc<Bootstrap>,
    disk: Arc<Disk>,
}

impl Host for TestHost {
    fn identity(&self) -> Identity {
        self.disk.lock().identity.clone()
    }

    fn answer(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let bootstrap = self.bootstrap.clone();
        // This network does not carry clock readings, so supply one by hand.
        bootstrap.parts.clock.observe_wall(from.node, FOUNDED_MS, Duration::ZERO);
        Box::pin(async move {
            match request {
                // Simulate a member that can still reach the old n1.
                PeerRequest::Replace { newcomer, .. } if newcomer.node == NodeNum(1) => Err(
                    PeerError::NumberInUse(format!("n1 lives as instance 1 at {}", address_of(1))),
                ),
                request => bootstrap.handle_request(from, request).await,
            }
        })
    }
}

pub(super) struct RunningNode {
    pub(super) address: String,
    pub(super) network: Arc<Network>,
    pub(super) bootstrap: Arc<Bootstrap>,
    pub(super) routing: Arc<Routing>,
    pub(super) run: JoinHandle<Result<(), BootstrapError>>,
}

impl RunningNode {
    pub(super) fn crash(self) -> String {
        self.network.unplug(&self.address);
        self.run.abort();
        self.address
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.routing.ring().map(|r| r.topology().cluster_id)
    }

    pub(super) async fn startup_error(self) -> BootstrapError {
        let result = tokio::time::timeout(Duration::from_secs(30), self.run).await;
        self.network.unplug(&self.address);
        result.expect("startup must finish").unwrap().expect_err("startup must fail")
    }
}

pub(super) fn address_of(node: u16) -> String {
    format!("10.0.0.{node}:50050")
}

pub(super) struct World {
    pub(super) network: Arc<Network>,
    pub(super) size: u16,
    pub(super) rf: u8,
    pub(super) seeds: Vec<String>,
    pub(super) mode: JoinMode,
}

impl World {
    pub(super) fn new(seed: u64, size: u16) -> Self {
        let seeds = (1..=size).map(address_of).collect();
        Self { network: Network::new(seed), size, rf: 2, seeds, mode: JoinMode::Any }
    }

    pub(super) fn start(&self, disk: &Arc<Disk>) -> RunningNode {
        let node = disk.lock().identity.node;
        self.start_at(disk, &address_of(node.0))
    }

    pub(super) fn start_at(&self, disk: &Arc<Disk>, address: &str) -> RunningNode {
        let options = Options {
            seeds: self.seeds.clone(),
            cluster_size: self.size,
            rf: self.rf,
            mesh_address: address.to_owned(),
            http_address: "10.0.0.1:8000".to_owned(),
            ..options()
        };
        let peers = NetworkPeers::new(&self.network, address, disk);
        let clock = FakeClock::at(FOUNDED_MS);
        let instance = disk.lock().identity.instance.0.as_u128() as u64;
        let parts = NodeParts {
            options: Arc::new(options),
            entropy: SeededEntropy::new(instance),
            ..new_parts(peers, &FakeStore::on(disk), &clock, &Arc::default())
        };

        let bootstrap = Bootstrap::new(&parts);
        let routing = parts.routing;
        self.network
            .plug(address, Arc::new(TestHost { bootstrap: bootstrap.clone(), disk: disk.clone() }));

        let run = {
            let bootstrap = bootstrap.clone();
            let mode = self.mode;
            spawn(async move { bootstrap.run(mode).await })
        };
        RunningNode {
            address: address.to_owned(),
            network: self.network.clone(),
            bootstrap,
            routing,
            run,
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a test's own tasks belong to no node")]
fn spawn(
    task: impl Future<Output = Result<(), BootstrapError>> + Send + 'static,
) -> JoinHandle<Result<(), BootstrapError>> {
    tokio::spawn(task)
}

pub(super) fn disks(nodes: std::ops::RangeInclusive<u16>) -> Vec<Arc<Disk>> {
    nodes.map(|n| new_disk(n, u128::from(n))).collect()
}

pub(super) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "{what}: not within 30 s");
        sleep(Duration::from_millis(20)).await;
    }
}

pub(super) async fn wait_for_one_cluster(nodes: &[&RunningNode]) -> ClusterId {
    wait_until("all are members", || nodes.iter().all(|n| n.cluster().is_some())).await;
    let clusters: BTreeSet<_> = nodes.iter().filter_map(|n| n.cluster()).collect();
    assert_eq!(clusters.len(), 1, "one cluster: {clusters:?}");
    *clusters.first().unwrap()
}
