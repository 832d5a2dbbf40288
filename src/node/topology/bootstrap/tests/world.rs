//! Nodes that start, over a simulated network.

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
use crate::testing::world::{Host, Network, NetworkPeers, Seeded};

/// The time of each node's clock.
pub(super) const FOUNDED_MS: u64 = 1_700_000_000_000;

struct Plugged {
    bootstrap: Arc<Bootstrap>,
    disk: Arc<Disk>,
}

impl Host for Plugged {
    fn identity(&self) -> Identity {
        self.disk.lock().identity.clone()
    }

    fn answer(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let bootstrap = self.bootstrap.clone();
        // This network passes no clocks in its replies.
        bootstrap.parts.clock.observe_wall(from.node, FOUNDED_MS, Duration::ZERO);
        Box::pin(async move {
            match request {
                // Members that can reach n1 reply like this.
                PeerRequest::Replace { newcomer, .. } if newcomer.node == NodeNum(1) => {
                    Err(PeerError::NumberInUse(format!("n1 lives as instance 1 at {}", at(1))))
                }
                request => bootstrap.answer(from, request).await,
            }
        })
    }
}

/// A running node.
pub(super) struct Life {
    pub(super) address: String,
    pub(super) network: Arc<Network>,
    pub(super) bootstrap: Arc<Bootstrap>,
    pub(super) routing: Arc<Routing>,
    pub(super) run: JoinHandle<Result<(), BootstrapError>>,
}

impl Life {
    pub(super) fn crash(self) -> String {
        self.network.unplug(&self.address);
        self.run.abort();
        self.address
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.routing.ring().map(|r| r.topology().cluster_id)
    }

    pub(super) async fn end(self) -> BootstrapError {
        let ended = tokio::time::timeout(Duration::from_secs(30), self.run).await;
        self.network.unplug(&self.address);
        ended.expect("the start must end").unwrap().expect_err("the start must fail")
    }
}

pub(super) fn at(node: u16) -> String {
    format!("10.0.0.{node}:50050")
}

pub(super) struct World {
    pub(super) network: Arc<Network>,
    pub(super) size: u16,
    pub(super) rf: u8,
    pub(super) seeds: Vec<String>,
    pub(super) place: JoinMode,
}

impl World {
    pub(super) fn new(seed: u64, size: u16) -> Self {
        let seeds = (1..=size).map(at).collect();
        Self { network: Network::new(seed), size, rf: 2, seeds, place: JoinMode::Any }
    }

    pub(super) fn start(&self, disk: &Arc<Disk>) -> Life {
        let node = disk.lock().identity.node;
        self.start_at(disk, &at(node.0))
    }

    pub(super) fn start_at(&self, disk: &Arc<Disk>, address: &str) -> Life {
        let options = Options {
            seeds: self.seeds.clone(),
            cluster_size: self.size,
            rf: self.rf,
            mesh_address: address.to_owned(),
            http_address: "10.0.0.1:8000".to_owned(),
            ..options()
        };
        let (peers, clock) =
            (NetworkPeers::new(&self.network, address, disk), FakeClock::at(FOUNDED_MS));
        let instance = disk.lock().identity.instance.0.as_u128() as u64;
        let parts = NodeParts {
            options: Arc::new(options),
            entropy: Seeded::new(instance),
            ..new_parts(peers, &FakeStore::on(disk), &clock, &Arc::default())
        };
        let (bootstrap, routing) = (Bootstrap::new(&parts), parts.routing);
        self.network
            .plug(address, Arc::new(Plugged { bootstrap: bootstrap.clone(), disk: disk.clone() }));
        let run = {
            let bootstrap = bootstrap.clone();
            let place = self.place;
            spawn(async move { bootstrap.run(place).await })
        };
        Life { address: address.to_owned(), network: self.network.clone(), bootstrap, routing, run }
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

pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < deadline, "{what}: not within 30 s");
        sleep(Duration::from_millis(20)).await;
    }
}

pub(super) async fn one_cluster(lives: &[&Life]) -> ClusterId {
    until("all are members", || lives.iter().all(|l| l.cluster().is_some())).await;
    let clusters: BTreeSet<_> = lives.iter().filter_map(|l| l.cluster()).collect();
    assert_eq!(clusters.len(), 1, "one cluster: {clusters:?}");
    *clusters.first().unwrap()
}
