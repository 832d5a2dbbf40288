//! Nodes in this process, built as the server builds them. Each has its own store in a temporary
//! directory, and its mesh and REST on free loopback ports. Only the metrics recorder is missing,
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
use a3_types::{ClusterId, Features, NodeNum};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::client::{Answer, Client};
use crate::seed::next_seed;
use crate::waiting::{PORTS, eventually, free_ports};

/// The contents of `/metrics` in these tests.
pub(crate) const METRICS: &str = "# TYPE a3_test counter\na3_test 1\n";

/// The settings of a test's nodes.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) rf: u8,
    /// The time in the id of a cluster of several nodes.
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

/// The addresses of a node, and its seeds.
#[derive(Clone, Debug)]
struct Place {
    number: u16,
    http: String,
    mesh: String,
    seeds: Vec<String>,
    size: u16,
}

/// A cluster of one or more nodes. Its files are deleted when it is dropped.
pub(crate) struct Cluster {
    setup: Setup,
    places: Vec<Place>,
    lives: Vec<Option<Life>>,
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

    /// Only a new cluster imports versions that are far ahead. Its keys have other home replicas
    /// in each run.
    pub(crate) async fn new_of_three() -> Self {
        let setup = Setup { bootstrapped_ms: SystemClock.wall_ms(), ..Setup::default() };
        let cluster = Self::start(3, setup).await;
        cluster.all_reachable().await;
        cluster
    }

    /// Bootstraps a cluster, and waits until every node is ready.
    pub(crate) async fn start(size: u16, setup: Setup) -> Self {
        let mut listeners = Vec::new();
        // The system could give a port of its own choice to another test while a node is stopped.
        for port in (free_ports()..).take(size.into()) {
            let [http, mesh] = [port, port + PORTS / 2].map(|port| format!("127.0.0.1:{port}"));
            listeners.push((listen(&http).await, listen(&mesh).await));
        }
        let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
        let meshes: Vec<String> = listeners.iter().map(|(_, mesh)| address(mesh)).collect();
        let place = |(i, (http, mesh)): (usize, &(TcpListener, TcpListener))| Place {
            number: i as u16 + 1,
            http: address(http),
            mesh: address(mesh),
            seeds: if size > 1 { meshes.clone() } else { Vec::new() },
            size,
        };
        let places: Vec<Place> = listeners.iter().enumerate().map(place).collect();
        let mut cluster = Self { setup, places, lives: Vec::new(), dir: TempDir::new().unwrap() };
        let stores: Vec<_> =
            cluster.places.iter().map(|place| open_store(place, cluster.dir.path())).collect();
        let proposed = if size > 1 { Some(cluster.propose(&stores).await) } else { None };
        for ((place, store), (http, mesh)) in cluster.places.iter().zip(&stores).zip(listeners) {
            cluster
                .lives
                .push(Some(Life::begin(place, &cluster.setup, store.clone(), http, mesh).await));
        }
        for number in 1..=size {
            cluster.ready(number).await;
        }
        assert!(proposed.is_none() || stores[0].identity().cluster == proposed);
        cluster
    }

    /// Saves the topology that n1 will propose, and returns its cluster id. The id places the keys,
    /// and an id that a node creates contains the time.
    async fn propose(&self, stores: &[Arc<SqliteStore>]) -> ClusterId {
        let announce = |(place, store): (&Place, &Arc<SqliteStore>)| Announcement {
            node: NodeNum(place.number),
            instance: store.identity().instance,
            zone: None,
            weight: 1,
            mesh_address: place.mesh.clone(),
            http_address: place.http.clone(),
            cluster_size: place.size,
            rf: self.setup.rf,
            features: Features::SUPPORTED,
        };
        let members: Vec<_> = self.places.iter().zip(stores).map(announce).collect();
        let id = ClusterId::founded(
            SystemEntropy::seeded(next_seed()).uuid(),
            self.setup.bootstrapped_ms,
        );
        stores[0].save_proposal(Arc::new(first_topology(&members, id))).await.unwrap();
        id
    }

    /// Returns a client of this node.
    pub(crate) fn at(&self, number: u16) -> Client {
        Client::new(&self.places[usize::from(number) - 1].http)
    }

    pub(crate) fn client_address(&self, number: u16) -> &str {
        &self.places[usize::from(number) - 1].http
    }

    /// Stops a node without notice to the others, like a crash.
    pub(crate) async fn stop(&mut self, number: u16) {
        self.lives[usize::from(number) - 1].take().unwrap().end().await;
    }

    /// Announces to the others that a node leaves, as it does before it stops.
    pub(crate) async fn drain(&self, number: u16) {
        self.lives[usize::from(number) - 1].as_ref().unwrap().node.announce_leave().await;
    }

    /// Restarts a stopped node with the same ports and files.
    pub(crate) async fn restart(&mut self, number: u16) {
        let place = &self.places[usize::from(number) - 1];
        let (http, mesh) = (listen(&place.http).await, listen(&place.mesh).await);
        let store = open_store(place, self.dir.path());
        let life = Life::begin(place, &self.setup, store, http, mesh).await;
        self.lives[usize::from(number) - 1] = Some(life);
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
        for place in &self.places {
            let client = self.at(place.number);
            let healthy = |answer: Answer| (answer.json()["status"] == "healthy").then_some(());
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

fn open_store(place: &Place, dir: &Path) -> Arc<SqliteStore> {
    let options = a3_storage::Options {
        data_dir: dir.join(format!("node{}", place.number)),
        node: NodeNum(place.number),
        durability: SyncMode::Full,
        hint_bytes_max: 64 * 1024 * 1024,
        cache_bytes_max: 1024 * 1024,
        memory: a3_types::memory::MemoryPlan::AMPLE,
        wal_bytes_max: 64 * 1024 * 1024,
        watermarks: a3_types::PrefixRules::default(),
    };
    SqliteStore::open(options, Arc::new(SystemClock), &SystemEntropy::seeded(next_seed())).unwrap()
}

/// A running node.
struct Life {
    node: Arc<Node>,
    store: Arc<SqliteStore>,
    tasks: Tasks,
    stop: CancellationToken,
    rest_ended: CancellationToken,
}

impl Life {
    async fn begin(
        place: &Place,
        setup: &Setup,
        store: Arc<SqliteStore>,
        rest: TcpListener,
        meshed: TcpListener,
    ) -> Self {
        let me = NodeNum(place.number);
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
        let node = Node::start(node_options(place, setup), ports).await.unwrap();
        let handler: Arc<dyn PeerHandler> = node.clone();
        peers.bind(Arc::downgrade(&handler));

        let (stop, rest_ended) = (CancellationToken::new(), CancellationToken::new());
        let service =
            http::service(node.clone(), &*entropy, &setup.http, Arc::new(|| METRICS.to_owned()));
        let (options, stopped, ended) =
            (setup.http.clone(), stop.clone().cancelled_owned(), rest_ended.clone());
        spawn.spawn(Box::pin(async move {
            http::serve(rest, service, &options, stopped).await;
            ended.cancel();
        }));
        let never = std::future::pending();
        spawn.spawn(Box::pin(async move {
            mesh::serve(meshed, handler, mesh::Options::default(), never).await.unwrap()
        }));
        let joining = node.clone();
        spawn.spawn(Box::pin(async move { joining.join_cluster().await.unwrap() }));
        Self { node, store, tasks, stop, rest_ended }
    }

    async fn end(self) {
        // The node's tasks do not own the connections of clients, so the REST server must end
        // first.
        self.stop.cancel();
        self.rest_ended.cancelled().await;
        self.tasks.stop().await;
        drop(self.node);
        self.store.close();
    }
}

fn node_options(place: &Place, setup: &Setup) -> a3_node::Options {
    a3_node::Options {
        seeds: place.seeds.clone(),
        cluster_size: place.size,
        rf: setup.rf,
        mesh_address: place.mesh.clone(),
        http_address: place.http.clone(),
        // It is also the timeout of gossip. With less, nodes of a busy machine seem to be down.
        gossip_interval: Duration::from_secs(1),
        hint_window: Duration::from_secs(3600),
        needs_tokens: setup.http.tokens.is_some(),
        ..a3_node::Options::for_tests()
    }
}
