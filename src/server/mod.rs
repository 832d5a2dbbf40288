//! Assembles a node from all the layers. [`serve`] starts them in order, waits for a reason to
//! stop, and shuts them down in reverse order.
//!
//! Startup:
//! 1. Install the metrics recorder, then open the data directory and its store.
//! 2. Bind both listeners, so that a port conflict is reported before anything else starts.
//! 3. Start the mesh, the node and the REST API. `/readyz` returns 503 until step 4 completes.
//! 4. Bootstrap the cluster, join it, or reconnect to it.
//!
//! If the database is unusable, step 1 opens a scratch store, and step 4 only asks the members to
//! admit a successor. The process then restarts. `storage/startup/mod.rs` lists all such cases.
//!
//! Shutdown:
//! 1. The node stops reporting itself as ready. After `DRAIN_TIME`, it tells its peers that it is
//!    stopping (up to 1 s).
//! 2. The REST API finishes its requests and closes its connections (up to 6.1 s). Then the mesh
//!    does the same (up to 2 s).
//! 3. Background tasks are canceled. The store finishes its writes, saves its Merkle tree and
//!    closes.
//!
//! After the drain time, shutdown takes less than 10 s, no matter what clients do. A second stop
//! request skips straight to step 3. If the store stops writing, the process exits with an error,
//! but all acknowledged writes are on disk.

mod alone;
mod dev_hooks;
mod error;
mod faults;
mod log_queue;
pub(crate) mod logging;
pub(crate) mod memory;
mod metrics;
#[cfg(test)]
mod metrics_page;
mod options;
mod rejoin;
mod security;
#[cfg(feature = "otlp")]
mod traces;
mod warning_gauges;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use a3_node::{Node, Ports};
use a3_ports::{Entropy, RecordStore, Spawn};
use a3_storage::SqliteStore;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::config::{Config, is_loopback};
use crate::system::{
    StopSignals, SystemEntropy, Tasks, notify_service_manager, raise_open_file_limit,
};
use crate::{http, mesh};
pub use dev_hooks::DevHooks;
pub use error::ServeError;
pub use faults::InjectedFaults;
use options::{http_options, mesh_options, node_options, storage_options};
use security::{SecurityFiles, check_stays_secured, record_whether_secured};

/// How long the store may take to close after a second stop request.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Gives the log thread time to write the last line before a forced exit.
const EXIT_DELAY: Duration = Duration::from_millis(50);

/// Why the node shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownReason {
    Stopped,
    /// The node must restart and fetch its data from the other members, because its disk was
    /// rolled back, its successor was admitted, or it is rejoining a cluster that it had left.
    Restart,
}

/// Runs one node until it receives SIGTERM or Ctrl-C, or its terminal is closed.
///
/// # Errors
/// Fails if the node cannot start, or is forced to stop.
pub async fn serve(config: Config, dev: Option<DevHooks>) -> Result<ShutdownReason, ServeError> {
    let dev = dev.unwrap_or_default();
    let recorder = metrics::install()?;

    // Handle signals before opening the store, which can be slow. In a container, PID 1 ignores any
    // signal that has no handler.
    let stop_requests = StopRequests::listen()?;

    let entropy: Arc<dyn Entropy> = Arc::new(SystemEntropy::default());
    let clock = dev.clock();
    let security = SecurityFiles::load(&config).map_err(ServeError::Security)?;
    check_stays_secured(&config)?;
    let memory = memory::memory_plan(&config);
    let store = SqliteStore::open(storage_options(&config, memory), clock.clone(), &*entropy)?;
    dev.attach_store(&store);

    let http_listener = listen("REST", config.http_listen()).await?;
    let mesh_listener = listen("mesh", config.mesh_listen()).await?;
    record_whether_secured(&config)?;
    mesh::Resolver::shared().look_up_seeds(&config.seeds).await;

    let tasks = Tasks::default();
    let spawn: Arc<dyn Spawn> = Arc::new(tasks.clone());
    let me = config.node;
    let mesh_options = mesh_options(&config, memory, security.ca.as_ref(), &store)?;
    let peers = mesh::MeshPeers::new(me, spawn.clone(), entropy.clone(), mesh_options.clone());

    // The node reaches the outside world only through these ports.
    let ports = Ports {
        peers: dev.wrap_peers(me, peers.clone(), &spawn),
        store: store.clone(),
        clock,
        entropy: Arc::clone(&entropy),
        spawn: Arc::clone(&spawn),
    };
    let node = Node::start(node_options(&config, memory, &store), ports).await?;
    let handler = dev.wrap_handler(node.clone());
    peers.bind(Arc::downgrade(&handler));
    security.start_tasks(&config, &node, &*spawn);

    let mut http_options = http_options(&config, memory, raise_open_file_limit(), security);
    http_options.dev = dev.panel.clone();
    let render_metrics = metrics::metrics_renderer(recorder.clone(), node.clone());
    let service = http::service(node.clone(), &*entropy, &http_options, render_metrics);
    let rest = Server::new(|stop| http::serve(http_listener, service, &http_options, stop));
    let mesh = Server::new(|stop| mesh::serve(mesh_listener, handler.clone(), mesh_options, stop));

    let upkeep =
        metrics::run_upkeep(recorder, node.clone(), store.clone(), config.data_dir.clone());
    spawn.spawn(Box::pin(upkeep));

    let running = RunningNode { config: &config, node: &node, store: &store, tasks, stop_requests };
    Box::pin(running.run(rest, mesh)).await
}

/// The REST or mesh server, with the token that shuts it down gracefully.
struct Server<F> {
    serve_future: F,
    stop_signal: CancellationToken,
}

impl<F: Future> Server<F> {
    fn new(serve_until: impl FnOnce(WaitForCancellationFutureOwned) -> F) -> Self {
        let stop_signal = CancellationToken::new();
        Self { serve_future: serve_until(stop_signal.clone().cancelled_owned()), stop_signal }
    }
}

/// A node that has started, and everything needed to shut it down.
struct RunningNode<'a> {
    config: &'a Config,
    node: &'a Arc<Node>,
    store: &'a Arc<SqliteStore>,
    tasks: Tasks,
    stop_requests: StopRequests,
}

impl RunningNode<'_> {
    /// Serves clients and peers until there is a reason to stop, then shuts everything down.
    async fn run(
        &self,
        rest: Server<impl Future<Output = ()>>,
        mesh: Server<impl Future<Output = io::Result<()>>>,
    ) -> Result<ShutdownReason, ServeError> {
        let mut outcome = Ok(ShutdownReason::Stopped);
        let run_node = async {
            outcome = self.run_until_stopped().await;
            notify_manager_of_shutdown(self.config, &outcome);

            // Shutting down needs a working disk, so clear any injected fault.
            self.store.set_fault(None);
            self.node.announce_leave().await;
            rest.stop_signal.cancel();
        };

        // Stop the mesh only after the REST server, because in-flight requests may still need it.
        let serve_clients = async {
            tokio::join!(rest.serve_future, run_node);
            mesh.stop_signal.cancel();
            Ok(())
        };
        let serve_peers = async { mesh.serve_future.await.map_err(ServeError::Mesh) };
        let mesh_result = tokio::select! {
            biased;
            result = async { tokio::try_join!(serve_peers, serve_clients) } => result.map(drop),
            () = self.stop_requests.forced.cancelled() => Ok(()),
        };

        self.close().await;
        let stop = &self.stop_requests.graceful;
        let outcome = rejoin::after_shutdown(outcome, self.config, self.node, stop).await;
        tracing::info!(node = %self.config.node, "stopped");

        // A stop request overrides a pending restart.
        let reason = mesh_result.and(outcome)?;
        Ok(if stop.is_cancelled() { ShutdownReason::Stopped } else { reason })
    }

    /// Joins the cluster, then waits for a reason to stop.
    async fn run_until_stopped(&self) -> Result<ShutdownReason, ServeError> {
        let Self { config, node, store, .. } = *self;
        let mut store_failure = store.wait_for_failure();
        let mut removal = Box::pin(node.wait_until_replaced());
        let mut restart = Box::pin(node.wait_until_restart_required());
        let mut join = Box::pin(node.join_cluster_as(config.place));
        let mut has_joined = false;
        notify_manager("STATUS=waiting to join the cluster; see GET /readyz?verbose for details");

        loop {
            tokio::select! {
                biased;
                error = &mut store_failure => {
                    tracing::error!(
                        %error,
                        "the store has stopped accepting writes; shutting down"
                    );
                    return Err(error.into());
                }
                error = &mut removal => {
                    tracing::warn!(%error, "this instance is no longer a member; shutting down");
                    return Err(error.into());
                }
                () = &mut restart => {
                    tracing::warn!(
                        node = %config.node,
                        "restarting to fetch the lost data from the other members"
                    );
                    return Ok(ShutdownReason::Restart);
                }
                () = self.stop_requests.graceful.cancelled() => break,
                result = &mut join, if !has_joined => {
                    if let Err(error) = result {
                        return Err(alone::explain_error(error, config, &**store).await);
                    }
                    has_joined = true;
                    log_ready(config, node);
                    notify_manager("READY=1\nSTATUS=serves");
                }
            }
        }

        tracing::info!(node = %config.node, "stopping");
        node.drain().await;
        Ok(ShutdownReason::Stopped)
    }

    /// Stops the background tasks, then closes the node and its store.
    async fn close(&self) {
        self.tasks.stop().await;
        if let Err(error) = self.node.close().await {
            tracing::warn!(%error, "cannot save the clock's last timestamp");
        }
        self.store.close();
    }
}

/// Stop requests, which an operator or a service manager sends as signals.
#[derive(Clone, Debug, Default)]
struct StopRequests {
    /// Canceled by the first signal, which starts a graceful shutdown.
    graceful: CancellationToken,
    /// Canceled by the second signal, which stops the node without waiting for clients or peers.
    forced: CancellationToken,
}

impl StopRequests {
    /// Listens for signals in a separate task, so that they are handled even while startup is
    /// blocked on opening the store.
    fn listen() -> Result<Self, ServeError> {
        let signals = StopSignals::install()
            .map_err(|e| ServeError::Install(format!("a signal handler: {e}")))?;

        let requests = Self::default();
        Tasks::default().spawn(Box::pin(requests.clone().escalate(signals)));
        Ok(requests)
    }

    /// Escalates with each signal: the first starts a graceful shutdown, the second forces the
    /// shutdown, and the third exits the process immediately.
    async fn escalate(self, mut signals: StopSignals) {
        signals.next().await;
        self.graceful.cancel();

        signals.next().await;
        tracing::warn!("received a second shutdown signal; canceling in-flight requests");
        self.forced.cancel();

        tokio::select! {
            biased;
            () = signals.next() => {}
            () = tokio::time::sleep(CLOSE_TIMEOUT) => {}
        }
        tracing::error!(
            "the store did not close in time; crash recovery will run at the next start"
        );
        tokio::time::sleep(EXIT_DELAY).await;
        std::process::exit(1);
    }
}

fn notify_manager_of_shutdown(config: &Config, outcome: &Result<ShutdownReason, ServeError>) {
    notify_manager(match outcome {
        // Do not send `STOPPING=1` before a restart, or the service manager would kill the
        // restarted node.
        Ok(ShutdownReason::Restart) => {
            "STATUS=restarting to fetch the lost data from the other members"
        }
        _ if rejoin::should_rejoin(config, outcome) => "STATUS=left the cluster",
        _ => "STOPPING=1\nSTATUS=draining in-flight requests",
    });
}

/// Notifies the service manager, if there is one.
fn notify_manager(lines: &str) {
    if let Err(error) = notify_service_manager(lines) {
        tracing::warn!(%error, "cannot notify the service manager at NOTIFY_SOCKET");
    }
}

fn log_ready(config: &Config, node: &Node) {
    let Some(cluster) = node.cluster() else { return };
    let note = if config.seeds.is_empty() && cluster.members.len() == 1 {
        "; running as a single-node cluster because SEEDS is not set"
    } else {
        ""
    };

    // The advertised address stands for a wildcard, unless it would hide that the port is open.
    let address = if config.http_bind.is_unspecified() && !is_loopback(&config.advertise) {
        config.http_address()
    } else {
        config.http_listen().to_string()
    };

    tracing::info!(
        node = %config.node,
        cluster = %cluster.cluster_id,
        epoch = %cluster.epoch,
        members = cluster.members.len(),
        copies = cluster.rf,
        "ready at {}://{address}{note}",
        if config.cluster_ca.is_some() { "https" } else { "http" },
    );

    if cluster.members.len() == 1 {
        alone::warn_if_cluster_size_ignored(config);
    }
}

async fn listen(service: &'static str, address: SocketAddr) -> Result<TcpListener, ServeError> {
    TcpListener::bind(address).await.map_err(|source| ServeError::Listen {
        service,
        address,
        source,
    })
}
