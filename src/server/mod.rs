//! The wiring of a node, and the only file that uses every module. It starts the modules in order,
//! waits for a reason to stop, and stops them in reverse order.
//!
//! The start:
//! 1. The metrics, then the data directory and its store.
//! 2. Both listeners. A port that is in use is thus reported before anything else starts.
//! 3. The mesh, the node, and REST. `/readyz` returns 503 until the node has joined its cluster.
//! 4. The cluster: the node bootstraps it, joins it or finds it again.
//!
//! The stop:
//! 1. The node is not ready any more. After `DRAIN_TIME`, it informs the others (at most 1 s).
//! 2. REST finishes its requests and closes its connections (at most 5.6 s), then the mesh (at most
//!    2 s).
//! 3. The tasks end. The store finishes its writes, saves its hash sums and closes.
//!
//! After the drain time, a stop takes less than 10 s, whatever clients do. A second stop request
//! cuts everything except the store at once. If the store stops writing, the process exits with a
//! failure; all acknowledged writes are on disk.

use a3_ports::{NodeStateStore, RecordStore};
mod alone;
mod dev_hooks;
mod faults;
mod log_queue;
pub(crate) mod logging;
pub(crate) mod memory;
mod metrics;
#[cfg(test)]
mod metrics_page;
mod rejoin;
mod security;
#[cfg(feature = "otlp")]
mod traces;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use a3_node::topology::bootstrap::BootstrapError;
use a3_node::{Node, Ports};
use a3_ports::{Entropy, Spawn, StoreError};
use a3_protocol::topology::bootstrap::BootstrapConflict;
use a3_storage::{OpenError, SqliteStore};
use a3_types::Features;
use a3_types::limits::RESULTS_KEPT_MS;
use a3_types::memory::MemoryPlan;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Durability};
use crate::security::{ClusterCa, MemberTls, RestTls};
use crate::system::{
    StopSignals, SystemClock, SystemEntropy, Tasks, machine_name, open_files_max, tell_manager,
};
use crate::{http, mesh};
pub use dev_hooks::DevHooks;
pub use faults::InjectedFaults;
use security::SecurityFiles;

/// A write-ahead log of this size is checkpointed completely between two commits.
const WAL_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// How long the store may take to close after a second stop request.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);
/// The time for the last line of the log, before the process exits.
const LAST_LINE_WAIT: Duration = Duration::from_millis(50);

/// The reason why a node did not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The data directory cannot be used with these settings.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The file of the CA or of a certificate is unusable.
    #[error("{0}")]
    Security(String),
    #[error("cannot listen on {address} ({what}): {source}")]
    Listen { what: &'static str, address: SocketAddr, source: io::Error },
    /// The node cannot bootstrap or join a cluster, and waiting would not help.
    #[error(transparent)]
    Founding(#[from] BootstrapError),
    /// The node is a cluster of its own, and its seeds belong to another one.
    #[error("{0}")]
    Alone(String),
    /// The store stopped writing. All acknowledged writes are on disk.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot serve the mesh: {0}")]
    Mesh(io::Error),
    #[error("cannot install {0}")]
    Install(String),
    /// A setting of logs or traces is invalid.
    #[error("{0}")]
    LogSetting(String),
    #[error("cannot set up logging: {0}")]
    Logging(String),
}

/// The reason of an orderly end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Stopped,
    /// A new process is to fetch data from the members: the disk returned to an older state, or a
    /// former member joins again.
    StartAgain,
}

impl ServeError {
    /// Whether the node has stopped because it is no longer a member of its cluster.
    pub fn is_removal(&self) -> bool {
        matches!(
            self,
            ServeError::Founding(BootstrapError::Stop(BootstrapConflict::Removed { .. }))
        )
    }

    /// Whether a person has to change a setting before the next start can succeed.
    pub fn is_configuration(&self) -> bool {
        matches!(
            self,
            ServeError::Open(
                OpenError::Locked { .. }
                    | OpenError::OtherNode { .. }
                    | OpenError::NewerSchema { .. }
                    | OpenError::Identity { .. }
                    | OpenError::DatabaseLost { .. }
                    | OpenError::Damaged { .. }
            ) | ServeError::Founding(BootstrapError::Stop(_))
                | ServeError::Alone(_)
                | ServeError::Security(_)
                | ServeError::LogSetting(_)
        ) || matches!(self, ServeError::Listen { source, .. }
            if source.kind() != io::ErrorKind::AddrInUse)
    }
}

/// Runs one node until SIGTERM, Ctrl-C or the end of its terminal.
///
/// # Errors
/// If the node cannot start, or has to stop by itself.
pub async fn serve(config: Config, dev: Option<DevHooks>) -> Result<Ended, ServeError> {
    let dev = dev.unwrap_or_default();
    let recorder = metrics::install()?;
    // Installed before the store is opened, which may take long. Process 1 of a container ignores
    // signals that it does not handle.
    let asked = StopRequests::follow()?;
    let entropy: Arc<dyn Entropy> = Arc::new(SystemEntropy::default());
    let clock = dev.clock();
    let files = SecurityFiles::load(&config).map_err(ServeError::Security)?;
    let memory = memory::plan(&config);
    let store = SqliteStore::open(storage_options(&config, memory), clock.clone(), &*entropy)?;
    dev.attach(&store);
    let http_listener = listen("REST", config.http_listen()).await?;
    let mesh_listener = listen("mesh", config.mesh_listen()).await?;
    mesh::Resolver::shared().look_up_seeds(&config.seeds).await;

    let tasks = Tasks::default();
    let spawn: Arc<dyn Spawn> = Arc::new(tasks.clone());
    let me = config.node;
    let mesh_options = mesh_options(&config, memory, files.ca.as_ref(), &store)?;
    let peers = mesh::MeshPeers::new(me, spawn.clone(), entropy.clone(), mesh_options.clone());
    let ports = Ports {
        peers: dev.peers(me, peers.clone(), &spawn),
        store: store.clone(),
        clock,
        entropy: Arc::clone(&entropy),
        spawn: Arc::clone(&spawn),
    };
    let node = Node::start(node_options(&config, memory), ports).await?;
    let handler = dev.handler(node.clone());
    peers.bind(Arc::downgrade(&handler));

    let (stop_http, stop_mesh) = (CancellationToken::new(), CancellationToken::new());
    files.start_tasks(&config, &node, &*spawn);
    let mut http_options = http_options(&config, memory, open_files_max(), files);
    http_options.dev = dev.panel.clone();
    let render = metrics::render(recorder.clone(), node.clone());
    let service = http::service(node.clone(), &*entropy, &http_options, render);
    let rest =
        http::serve(http_listener, service, &http_options, stop_http.clone().cancelled_owned());
    let mesh_stopped = stop_mesh.clone().cancelled_owned();
    let mesh = mesh::serve(mesh_listener, handler.clone(), mesh_options, mesh_stopped);
    let upkeep = metrics::upkeep(recorder, node.clone(), store.clone(), config.data_dir.clone());
    spawn.spawn(Box::pin(upkeep));

    // REST ends only after its requests. They may need the mesh, which therefore ends last.
    let mut ended = Ok(Ended::Stopped);
    let life = async {
        let life = async {
            ended = run_until_stopped(&config, &node, &store, &asked).await;
            notify_manager_of_end(&config, &ended);
            // The stop needs the disk.
            store.set_fault(None);
            node.announce_leave().await;
            stop_http.cancel();
        };
        tokio::join!(rest, life);
        stop_mesh.cancel();
        Ok(())
    };
    let mesh = async { mesh.await.map_err(ServeError::Mesh) };
    let served = tokio::select! {
        biased;
        served = async { tokio::try_join!(mesh, life) } => served.map(drop),
        () = asked.again.cancelled() => Ok(()),
    };
    tasks.stop().await;
    if let Err(error) = node.close().await {
        tracing::warn!(%error, "the last timestamp of the clock was not saved");
    }
    store.close();
    let ended = rejoin::follow(ended, &config, &node, &asked.to_stop).await;
    tracing::info!(node = %me, "stopped");
    // A stop request overrides a restart that is about to happen.
    served.and(ended).map(|ended| if asked.to_stop.is_cancelled() { Ended::Stopped } else { ended })
}

/// Stop requests that a person or a service manager sends as signals.
#[derive(Clone, Debug, Default)]
struct StopRequests {
    /// The first request: stop in order.
    to_stop: CancellationToken,
    /// The second request: stop without waiting for clients and members.
    again: CancellationToken,
}

impl StopRequests {
    /// Starts to listen for the signals. This also works while the store blocks the start.
    fn follow() -> Result<Self, ServeError> {
        let mut signals = StopSignals::install()
            .map_err(|e| ServeError::Install(format!("a signal handler: {e}")))?;
        let asked = Self::default();
        let told = asked.clone();
        Tasks::default().spawn(Box::pin(async move {
            signals.next().await;
            told.to_stop.cancel();
            signals.next().await;
            tracing::warn!("second stop request: requests in progress are cancelled");
            told.again.cancel();
            tokio::select! {
                biased;
                () = signals.next() => {}
                () = tokio::time::sleep(CLOSED_WITHIN) => {}
            }
            tracing::error!(
                "the store was not closed in time; the next start recovers it as after a crash"
            );
            tokio::time::sleep(LAST_LINE_WAIT).await;
            std::process::exit(1);
        }));
        Ok(asked)
    }
}

/// Joins the cluster, then waits for a reason to stop.
async fn run_until_stopped(
    config: &Config,
    node: &Arc<Node>,
    store: &Arc<SqliteStore>,
    asked: &StopRequests,
) -> Result<Ended, ServeError> {
    let mut failed = store.failed();
    let mut replaced = Box::pin(node.replaced());
    let mut start_again = Box::pin(node.start_again());
    let mut joining = Box::pin(node.join_cluster_as(config.place));
    let mut joined = false;
    notify_manager("STATUS=looks for its cluster; GET /readyz?verbose lists what is missing");
    loop {
        tokio::select! {
            biased;
            error = &mut failed => {
                tracing::error!(%error, "the store has stopped writing; the node stops");
                return Err(error.into());
            }
            error = &mut replaced => {
                tracing::warn!(%error, "this instance is not a member any more; the node stops");
                return Err(error.into());
            }
            () = &mut start_again => {
                tracing::warn!(node = %config.node, "restarting to fetch the lost data from the other members");
                return Ok(Ended::StartAgain);
            }
            () = asked.to_stop.cancelled() => break,
            result = &mut joining, if !joined => {
                if let Err(error) = result {
                    return Err(alone::explain(error, config, &**store).await);
                }
                joined = true;
                banner(config, node);
                notify_manager("READY=1\nSTATUS=serves");
            }
        }
    }
    tracing::info!(node = %config.node, "stopping");
    node.drain().await;
    Ok(Ended::Stopped)
}

fn notify_manager_of_end(config: &Config, ended: &Result<Ended, ServeError>) {
    notify_manager(match ended {
        // No `STOPPING=1` here: a service manager would kill the process that replaces this one.
        Ok(Ended::StartAgain) => "STATUS=restarts to fetch the lost data from the other members",
        _ if rejoin::applies(config, ended) => "STATUS=has left its cluster",
        _ => "STOPPING=1\nSTATUS=finishes the requests in progress",
    });
}

/// Notifies the service manager, if there is one.
fn notify_manager(lines: &str) {
    if let Err(error) = tell_manager(lines) {
        tracing::warn!(%error, "cannot notify the service manager at NOTIFY_SOCKET");
    }
}

fn banner(config: &Config, node: &Node) {
    let Some(cluster) = node.cluster() else { return };
    let alone = if config.seeds.is_empty() && cluster.members.len() == 1 {
        "; it is a cluster of its own, because SEEDS is not set"
    } else {
        ""
    };
    tracing::info!(
        node = %config.node,
        cluster = %cluster.cluster_id,
        epoch = %cluster.epoch,
        members = cluster.members.len(),
        copies = cluster.rf,
        "ready at {}://{}{alone}",
        if config.cluster_ca.is_some() { "https" } else { "http" },
        config.http_address(),
    );
    if cluster.members.len() == 1 {
        alone::warn_of_cluster_size(config);
    }
}

async fn listen(what: &'static str, address: SocketAddr) -> Result<TcpListener, ServeError> {
    TcpListener::bind(address).await.map_err(|source| ServeError::Listen { what, address, source })
}

fn storage_options(config: &Config, memory: MemoryPlan) -> a3_storage::Options {
    a3_storage::Options {
        data_dir: config.data_dir.clone(),
        node: config.node,
        durability: match config.durability {
            Durability::Full => a3_storage::SyncMode::Full,
            Durability::Normal => a3_storage::SyncMode::Normal,
        },
        hint_bytes_max: config.hint_bytes_max,
        cache_bytes_max: memory.cache_bytes as u64,
        memory,
        wal_bytes_max: WAL_BYTES_MAX,
        watermarks: config.watermarks.clone(),
    }
}

fn node_options(config: &Config, memory: MemoryPlan) -> a3_node::Options {
    a3_node::Options {
        seeds: config.seeds.clone(),
        cluster_size: config.cluster_size,
        rf: config.replication_factor,
        zone: config.zone.clone(),
        weight: config.weight,
        mesh_address: config.mesh_address(),
        http_address: config.http_address(),
        gossip_interval: config.gossip_interval,
        clock_skew_max: config.clock_skew_max,
        hint_window: config.hint_window,
        anti_entropy_interval: config.anti_entropy_interval,
        needs_tokens: config.cluster_ca.is_some(),
        gc_grace: config.gc_grace,
        results_kept: Duration::from_millis(RESULTS_KEPT_MS),
        drain_time: config.drain_time,
        features: Features::SUPPORTED,
        features_max: config.features_max,
        prefix_rules: config.prefix_rules_hash(),
        memory,
    }
}

fn mesh_options(
    config: &Config,
    memory: MemoryPlan,
    ca: Option<&ClusterCa>,
    store: &SqliteStore,
) -> Result<mesh::Options, ServeError> {
    let instance = store.identity().instance;
    let tls = ca.map(|ca| MemberTls::new(ca, instance, config.mesh_insecure)).transpose();
    let tls = tls.map_err(|error| ServeError::Security(security::ca_problem(config, &error)))?;
    Ok(mesh::Options {
        tls: tls.map(Arc::new),
        bytes_in_flight_max: memory.sending_bytes,
        arriving_bytes_max: memory.arriving_bytes,
        read_values: store.read_values(),
        ..mesh::Options::default()
    })
}

/// Clients may use three quarters of the open-file limit. Peers and the database need the rest.
fn http_options(
    config: &Config,
    memory: MemoryPlan,
    files_max: u64,
    SecurityFiles { ca, certificate }: SecurityFiles,
) -> http::Options {
    let connections_max =
        usize::try_from(files_max / 4 * 3).unwrap_or(usize::MAX).min(memory.connections);
    let own_names = vec![config.advertise.clone(), machine_name()];
    let names = [&*config.http_hosts, &*own_names].concat();
    http::Options {
        connections_max,
        memory,
        value_bytes_max: config.value_bytes_max,
        value_limits: config.value_limits.clone(),
        default_ttls: config.default_ttls.clone(),
        request_timeout: config.request_timeout,
        cors_origins: config.cors_origins.clone(),
        hosts: http_hosts(config),
        own_names,
        tokens: ca.as_ref().map(|ca| ca.tokens().clone()),
        tls: ca.map(|ca| Arc::new(RestTls::new(ca, &names, certificate, Arc::new(SystemClock)))),
        allows_plain: config.http_insecure,
        ..http::Options::default()
    }
}

/// Returns the names to which REST is restricted, or none. In a container, REST alone listens
/// beyond loopback, and a web page on the host may reach the published port through DNS rebinding.
/// Only a list of names prevents this.
fn http_hosts(config: &Config) -> Vec<String> {
    let is_published = config.bind.is_loopback() && !config.http_bind.is_loopback();
    if is_published && config.http_hosts.is_empty() {
        return vec!["localhost".to_owned()];
    }
    config.http_hosts.clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSources, RawConfig, validate};

    #[test]
    fn taken_port_is_no_configuration_error_but_a_bad_address_is() {
        let cannot = |kind: io::ErrorKind| ServeError::Listen {
            what: "mesh",
            address: SocketAddr::from(([127, 0, 0, 1], 50051)),
            source: kind.into(),
        };
        assert!(!cannot(io::ErrorKind::AddrInUse).is_configuration());
        assert!(cannot(io::ErrorKind::AddrNotAvailable).is_configuration());
        assert!(cannot(io::ErrorKind::PermissionDenied).is_configuration());
    }

    #[test]
    fn published_rest_port_is_restricted_to_known_names() {
        let hosts = |settings: &[(&str, &str)]| {
            let owned = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
            let environment = settings.iter().map(owned).collect();
            let sources = ConfigSources { environment, ..ConfigSources::default() };
            http_hosts(&validate(&RawConfig::gather(&sources).unwrap()).unwrap())
        };
        assert_eq!(hosts(&[]), [""; 0]);
        assert_eq!(hosts(&[("HTTP_BIND_ADDR", "0.0.0.0")]), ["localhost"]);
        assert_eq!(hosts(&[("HTTP_BIND_ADDR", "::"), ("HTTP_HOSTS", "a.example")]), ["a.example"]);
    }

    #[test]
    fn clients_leave_open_files_for_peers_and_the_database() {
        let config = validate(&RawConfig::gather(&ConfigSources::default()).unwrap()).unwrap();
        let connections = |files| {
            http_options(&config, MemoryPlan::AMPLE, files, SecurityFiles::default())
                .connections_max
        };
        assert_eq!([1024, 4096, 65_536, u64::MAX].map(connections), [768, 3072, 12_288, 12_288]);
    }
}
