//! In-process nodes, assembled the same way as in the server. Each node has its own store in a
//! temporary directory, and listens on free loopback ports. Only the metrics recorder is missing,
//! because a process can have only one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use a3::system::{SystemClock, SystemEntropy, Tasks};
use a3::{http, mesh};
use a3_node::{Node, Ports};
use a3_ports::{Announcement, Clock as _, Entropy, NodeStateStore as _, PeerHandler, Spawn};
use a3_protocol::topology::bootstrap::first_topology;
use a3_storage::{SqliteStore, SyncMode};
use a3_types::{ClusterId, FeatureLevel, NodeNum};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::support::client::{Client, Response};
use crate::support::machine::reserve_capacity;
use crate::support::seed::next_seed;
use crate::support::waiting::{PORTS, eventually, free_ports};

/// The contents of `/metrics` in these tests.
pub(crate) const METRICS: &str = "# TYPE a3_test counter\na3_test 1\n";

/// The settings of a test's nodes.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) rf: u8,
    /// The creation time that goes into the ID of a multi-node cluster.
    pub(crate) bootstrapped_ms: u64,
    pub(crate) http: http::Options,
}

impl Default for Setup {
    fn default() -> Self {
        // A busy machine must not cause timeouts.
        let http =
            http::Options { request_timeout: Duration::from_secs(60), ..http::Options::default() };
        Self { rf: 2, bootstrapped_ms: 1_700_000_000_000, http }
    }
}

/// The settings that a node keeps across restarts.
#[derive(Clone, Debug)]
struct NodeConfig {
    number: u16,
    http: String,
    mesh: String,
    seeds: Vec<String>,
    size: u16,
}

/// A cluster of one or more nodes. Its files are deleted when it is dropped.
pub(crate) struct Cluster {
    setup: Setup,
    configs: Vec<NodeConfig>,
    nodes: Vec<Option<RunningNode>>,
    dir: TempDir,
}

impl Cluster {
    pub(crate) async fn single() -> Self {
        Self::start(1, Setup::default()).await
    }

    pub(crate) async fn of_three() -> Self {
        let cluster = Self::start(3, Setup::default()).await;
        cluster.all_reachable().await;
        cluster
    }

    /// Starts three nodes whose cluster ID carries the current time, because only a new cluster
    /// imports versions that are far ahead. As a result, key placement differs between runs.
    pub(crate) async fn new_of_three() -> Self {
        let setup = Setup { bootstrapped_ms: SystemClock.wall_ms(), ..Setup::default() };
        let cluster = Self::start(3, setup).await;
        cluster.all_reachable().await;
        cluster
    }

    /// Bootstraps a cluster, and waits until every node is ready.
    pub(crate) async fn start(size: u16, setup: Setup) -> Self {
        reserve_capacity();

        let mut configs = Vec::new();
        let mut listeners = Vec::new();
        // Avoid ephemeral ports, which the OS could hand to another test while a node is stopped.
        for (number, port) in (1..=size).zip(free_ports()..) {
            let http = format!("127.0.0.1:{port}");
            let mesh = format!("127.0.0.1:{}", port + PORTS / 2);
            listeners.push((listen(&http).await, listen(&mesh).await));
            configs.push(NodeConfig { number, http, mesh, seeds: Vec::new(), size });
        }
        if size > 1 {
            let seeds: Vec<_> = configs.iter().map(|config| config.mesh.clone()).collect();
            for config in &mut configs {
                config.seeds.clone_from(&seeds);
            }
        }

        let dir = TempDir::new().unwrap();
        let stores: Vec<_> = configs.iter().map(|config| open_store(config, dir.path())).collect();
        let mut cluster = Self { setup, configs, nodes: Vec::new(), dir };
        let proposed_id = if size > 1 { Some(cluster.propose(&stores).await) } else { None };

        for ((config, store), (http, mesh)) in cluster.configs.iter().zip(&stores).zip(listeners) {
            let node = RunningNode::start(config, &cluster.setup, store.clone(), http, mesh).await;
            cluster.nodes.push(Some(node));
        }
        for number in 1..=size {
            cluster.ready(number).await;
        }

        assert!(proposed_id.is_none() || stores[0].identity().cluster == proposed_id);
        cluster
    }

    /// Saves the topology that n1 will propose, and returns its cluster ID. The ID determines key
    /// placement, which would vary with the current time if n1 generated the ID itself.
    async fn propose(&self, stores: &[Arc<SqliteStore>]) -> ClusterId {
        let announce = |(config, store): (&NodeConfig, &Arc<SqliteStore>)| Announcement {
            node: NodeNum(config.number),
            instance: store.identity().instance,
            zone: None,
            weight: 1,
            mesh_address: config.mesh.clone(),
            http_address: config.http.clone(),
            cluster_size: config.size,
            rf: self.setup.rf,
            features: FeatureLevel::SUPPORTED,
        };
        let members: Vec<_> = self.configs.iter().zip(stores).map(announce).collect();

        let id = ClusterId::generate(
            SystemEntropy::seeded(next_seed()).uuid(),
            self.setup.bootstrapped_ms,
        );
        stores[0].save_bootstrap_proposal(Arc::new(first_topology(&members, id))).await.unwrap();
        id
    }

    pub(crate) fn at(&self, number: u16) -> Client {
        Client::new(&self.configs[usize::from(number) - 1].http)
    }

    pub(crate) fn client_address(&self, number: u16) -> &str {
        &self.configs[usize::from(number) - 1].http
    }

    /// Stops a node without notifying its peers, as a crash would.
    pub(crate) async fn stop(&mut self, number: u16) {
        self.nodes[usize::from(number) - 1].take().unwrap().shut_down().await;
    }

    /// Makes a node tell its peers that it is leaving, as it does in a graceful shutdown.
    pub(crate) async fn drain(&self, number: u16) {
        self.nodes[usize::from(number) - 1].as_ref().unwrap().node.announce_leave().await;
    }

    /// Restarts a stopped node with the same ports and files.
    pub(crate) async fn restart(&mut self, number: u16) {
        let config = &self.configs[usize::from(number) - 1];
        let http = listen(&config.http).await;
        let mesh = listen(&config.mesh).await;
        let store = open_store(config, self.dir.path());

        let node = RunningNode::start(config, &self.setup, store, http, mesh).await;
        self.nodes[usize::from(number) - 1] = Some(node);
        self.ready(number).await;
    }

    /// Sets VALUE_BYTES_MAX for all nodes that start later.
    pub(crate) fn limit_values(&mut self, bytes: usize) {
        self.setup.http.value_bytes_max = bytes;
    }

    async fn ready(&self, number: u16) {
        let client = self.at(number);
        eventually("a node is ready", async || {
            (client.get("/readyz").await.status == 200).then_some(())
        })
        .await;
    }

    /// Waits until every node can reach every other one.
    pub(crate) async fn all_reachable(&self) {
        for config in &self.configs {
            let client = self.at(config.number);
            let healthy =
                |response: Response| (response.json()["status"] == "healthy").then_some(());
            eventually("the cluster is healthy", async || {
                healthy(client.get("/cluster/health").await)
            })
            .await;
        }
    }
}

async fn listen(address: &str) -> TcpListener {
    TcpListener::bind(address).await.unwrap()
}

fn open_store(config: &NodeConfig, dir: &Path) -> Arc<SqliteStore> {
    let options = a3_storage::Options {
        data_dir: dir.join(format!("node{}", config.number)),
        node: NodeNum(config.number),
        durability: SyncMode::Full,
        hint_bytes_max: 64 * 1024 * 1024,
        cache_bytes_max: 1024 * 1024,
        memory: a3_types::memory::MemoryPlan::LARGEST,
        wal_bytes_max: 64 * 1024 * 1024,
        watermarks: a3_types::PrefixRules::default(),
    };
    SqliteStore::open(options, Arc::new(SystemClock), &SystemEntropy::seeded(next_seed())).unwrap()
}

struct RunningNode {
    node: Arc<Node>,
    store: Arc<SqliteStore>,
    tasks: Tasks,
    stop: CancellationToken,
    http_stopped: CancellationToken,
}

impl RunningNode {
    async fn start(
        config: &NodeConfig,
        setup: &Setup,
        store: Arc<SqliteStore>,
        http_listener: TcpListener,
        mesh_listener: TcpListener,
    ) -> Self {
        let me = NodeNum(config.number);
        let entropy: Arc<dyn Entropy> = Arc::new(SystemEntropy::seeded(next_seed()));
        let clock = Arc::new(SystemClock);
        let tasks = Tasks::default();
        let spawn: Arc<dyn Spawn> = Arc::new(tasks.clone());
        let peers = mesh::MeshPeers::new(
            me,
            Arc::clone(&spawn),
            Arc::clone(&entropy),
            mesh::Options::default(),
        );

        let ports = Ports {
            peers: peers.clone(),
            store: store.clone(),
            clock,
            entropy: Arc::clone(&entropy),
            spawn: Arc::clone(&spawn),
        };
        let node = Node::start(node_options(config, setup), ports).await.unwrap();
        let handler: Arc<dyn PeerHandler> = node.clone();
        peers.bind(Arc::downgrade(&handler));

        let stop = CancellationToken::new();
        let http_stopped = CancellationToken::new();
        let service =
            http::service(node.clone(), &*entropy, &setup.http, Arc::new(|| METRICS.to_owned()));
        let options = setup.http.clone();
        let stop_signal = stop.clone().cancelled_owned();
        let stopped = http_stopped.clone();
        spawn.spawn(Box::pin(async move {
            http::serve(http_listener, service, &options, stop_signal).await;
            stopped.cancel();
        }));

        let never = std::future::pending();
        spawn.spawn(Box::pin(async move {
            mesh::serve(mesh_listener, handler, mesh::Options::default(), never).await.unwrap()
        }));

        let joining = node.clone();
        spawn.spawn(Box::pin(async move { joining.join_cluster().await.unwrap() }));

        Self { node, store, tasks, stop, http_stopped }
    }

    async fn shut_down(self) {
        // Stop the HTTP server first, because the node's tasks do not own client connections.
        self.stop.cancel();
        self.http_stopped.cancelled().await;

        self.tasks.stop().await;
        drop(self.node);
        self.store.close();
    }
}

fn node_options(config: &NodeConfig, setup: &Setup) -> a3_node::Options {
    a3_node::Options {
        seeds: config.seeds.clone(),
        cluster_size: config.size,
        rf: setup.rf,
        mesh_address: config.mesh.clone(),
        http_address: config.http.clone(),
        // This is also the gossip timeout. If it were shorter, nodes on a busy machine would appear
        // to be down.
        gossip_interval: Duration::from_secs(1),
        hint_window: Duration::from_secs(3600),
        needs_tokens: setup.http.tokens.is_some(),
        ..a3_node::Options::for_tests()
    }
}
