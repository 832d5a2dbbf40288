//! The teaching lab. `a3 dev` runs a cluster on this machine for experiments. Its nodes are ordinary
//! processes, so killing one is a realistic test. While it runs, commands such as `a3 dev add` can
//! change the cluster from another terminal, and `a3 learn` can run lessons on it.

mod chaos;
mod cluster;
mod commands;
mod existing;
mod for_command;
pub(crate) mod learn;
mod lessons;
mod load;
mod logs;
mod plan;
mod process;
mod running;
mod secure;
mod session;
mod steps;
mod stranded;
mod temp_cleaners;
mod timeline;
mod wait;
mod welcome;
mod wrapper;

use std::ffi::OsString;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use a3_ports::Entropy as _;
use a3_types::limits::{MEMBERS_MAX, REPLICATION_FACTOR_MAX};
use clap::Args;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::rest::cluster::ClusterBody;
use crate::system::{StopSignals, SystemEntropy};
use crate::toolkit::client::{self, Client, fetch};
use crate::toolkit::dev_control::marker::ClusterMarker;
use crate::toolkit::dev_control::socket::{self, ControlListener};
use crate::toolkit::{CliError, output};
use cluster::{DevCluster, POLL_INTERVAL, READY_TIMEOUT};
use commands::DevCommand;
use lessons::lesson::Lesson;
use load::PaceOverrides;
use plan::{DevClusterPlan, DevNodePlan};
use process::error_with_log;
use running::RunningCluster;
use secure::DevSecurity;
pub(crate) use timeline::TimelineFormat;
use wait::WaitDeadline;
use welcome::{DevWorkspace, welcome_text};

const TWO_COPIES_WARNING: &str = "\
    With 2 copies, locks, counters and conditional writes fail if a node is down.\n\
    To add a third copy and keep the data, run: a3 replication-factor 3\n";
const DEFAULT_NODE_COUNT: u16 = 3;
const DEFAULT_RF: u8 = 2;
/// The default replication factor with `--load`, `--chaos` or `-- COMMAND`. Two replicas are too
/// few for fault testing: with one of them down, conditional writes fail and quorums have to rely
/// on fallbacks.
const DEFAULT_RF_WITH_FAULTS: u8 = 3;
const DEFAULT_BASE_PORT: u16 = 8001;
/// Random chaos seeds stay below this limit, so that they are easy to type.
const RANDOM_SEED_LIMIT: u64 = 1_000_000;

/// Run a local test cluster until Ctrl-C or until a command exits.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Dev {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Number of nodes in a new cluster [default: 3].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=MEMBERS_MAX as i64))]
    nodes: Option<u16>,
    /// Replication factor: the number of nodes that store each key [default: 2; 3 with --load,
    /// --chaos or a command].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=REPLICATION_FACTOR_MAX as i64))]
    rf: Option<u8>,
    /// Keep the data when the cluster stops.
    #[arg(long)]
    keep: bool,
    /// Store the data in this directory and keep it on exit. If the directory already contains a
    /// cluster, that cluster is restarted [default: a temporary directory].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// REST port of the first node. The other nodes use consecutive ports [default: 8001, or any
    /// free ports when running a command].
    #[arg(long, value_name = "PORT",
        value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,
    /// Mesh port of the first node [default: --base-port + 42050, or any free ports].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    mesh_base_port: Option<u16>,
    /// Secure the cluster: nodes and clients use TLS, and clients need an access token.
    #[arg(long)]
    secure: bool,
    /// Run a workload that increments counters through every node (see `a3 dev load`).
    #[arg(long)]
    load: bool,
    /// Inject random faults into one node at a time. The same seed produces the same sequence of
    /// faults [default: a random seed].
    #[arg(long, value_name = "SEED")]
    chaos: Option<Option<u64>>,
    /// Add your own lesson to the console. Anyone using the console can then run the lesson's
    /// commands. May be repeated.
    #[arg(long, value_name = "FILE")]
    lesson: Vec<PathBuf>,
    /// Run this command against a dedicated cluster and return its exit code. A3_HOST and
    /// A3_DEV_DIR are set to point to the cluster. Without explicit addresses, the CLI and the
    /// client packages then cannot write to any other.
    #[arg(last = true, value_name = "COMMAND")]
    wrapped_command: Vec<OsString>,
    /// Run the cluster on behalf of a parent `a3 dev -- COMMAND`.
    #[arg(long = "for-command", hide = true)]
    spawned_by_wrapper: bool,
    /// Use this new directory, and stop when the pipe on stdin closes.
    #[arg(long = "for-parent", hide = true, value_name = "DIR", conflicts_with = "dir")]
    session_dir: Option<PathBuf>,
}

impl Dev {
    pub(crate) fn wraps_command(&self) -> bool {
        !self.wrapped_command.is_empty()
    }

    pub(crate) fn run(mut self) -> Result<ExitCode, CliError> {
        if let [program, arguments @ ..] = &self.wrapped_command[..] {
            return client::block_on(wrapper::run(program, arguments));
        }

        if let Some(seed) = &mut self.chaos {
            seed.get_or_insert_with(|| SystemEntropy::default().u64() % RANDOM_SEED_LIMIT);
        }
        match self.command.take() {
            Some(command) => command.run()?,
            None => self.run_cluster()?,
        }
        Ok(ExitCode::SUCCESS)
    }

    fn plan(&self) -> Result<DevClusterPlan, CliError> {
        let dir = match &self.dir {
            Some(dir) => std::path::absolute(dir)
                .map_err(|e| CliError::Usage(format!("{}: {e}", dir.display())))?,
            None if self.spawned_by_wrapper => socket::new_unlisted_dir(),
            None => self.session_dir.clone().unwrap_or_else(socket::new_discoverable_dir),
        };
        let has_parent = self.session_dir.is_some() || self.spawned_by_wrapper;
        let base_port = self.base_port.or((!has_parent).then_some(DEFAULT_BASE_PORT));
        let expects_faults = self.load || self.chaos.is_some() || self.spawned_by_wrapper;
        let rf =
            self.rf.unwrap_or(if expects_faults { DEFAULT_RF_WITH_FAULTS } else { DEFAULT_RF });
        let nodes = self.initial_node_count(&dir)?;
        let plan = DevClusterPlan::new(nodes, rf, base_port, self.mesh_base_port, &dir)?;

        let count = plan.member_count()?;
        if self.rf.is_some_and(|rf| usize::from(rf) > count) {
            return Err(CliError::Usage(format!(
                "--rf {rf} needs at least {rf} nodes, but the cluster has {count}; add --nodes {rf}"
            )));
        }
        Ok(plan)
    }

    /// Returns how many nodes to plan. `--nodes` cannot shrink an existing cluster, because some
    /// keys may be stored only on the omitted nodes.
    fn initial_node_count(&self, dir: &Path) -> Result<u16, CliError> {
        let Some(existing) = existing::initial_node_count(dir)? else {
            return Ok(self.nodes.unwrap_or(DEFAULT_NODE_COUNT));
        };

        let requested = self.nodes.unwrap_or(existing);
        if requested < existing {
            output::print_note(&format!(
                "a3: warning: --nodes {requested} has no effect, because {} already contains a \
                 cluster; to remove a node, use a3 leave",
                dir.display()
            ));
        }
        Ok(requested.max(existing))
    }

    /// Warns if `--rf` differs from the replication factor of an existing cluster.
    async fn warn_if_rf_ignored(&self, cluster: &DevCluster) {
        if let Some(requested) = self.rf
            && let Some(dir) = &self.dir
            && let Ok(actual) = replication_factor(cluster).await
            && actual != requested
        {
            output::print_note(&format!(
                "a3: warning: --rf {requested} has no effect, because {} already contains a \
                 cluster with a replication factor of {actual}; to change it, use a3 \
                 replication-factor {requested}",
                dir.display()
            ));
        }
    }

    fn run_cluster(self) -> Result<(), CliError> {
        let binary = crate::system::binary_path()
            .map_err(|e| CliError::Failed(format!("cannot locate the a3 binary: {e}")))?;
        let lessons = self.lesson.iter().map(|file| lessons::lesson::read(file));
        let lessons = lessons.collect::<Result<_, _>>()?;

        if let Some(dir) = &self.dir {
            CliError::check_new_directory(dir)?;
        }

        process::warn_if_bind_address_ignored();
        let plan = self.plan()?;
        let dir = plan.dir.clone();
        let cluster = DevCluster::new(binary, plan)?;
        create_private_dir(&dir, self.dir.is_some())?;

        client::block_on(self.supervise(cluster, &dir, lessons))
    }

    /// Starts the nodes, serves the cluster until it is told to stop, and cleans up.
    async fn supervise(
        &self,
        cluster: DevCluster,
        dir: &Path,
        lessons: Vec<Lesson>,
    ) -> Result<(), CliError> {
        let temporary = self.dir.is_none() && !self.keep;
        let has_parent = self.session_dir.is_some() || self.spawned_by_wrapper;
        let mut signals = StopSignals::install()
            .map_err(|e| CliError::Failed(format!("cannot install signal handlers: {e}")))?;
        let control = ControlListener::listen(dir).await?;
        let security = DevSecurity::prepare(dir, self.secure)?;
        cluster.check_original_stopped().await?;
        let marker = self.create_marker(&cluster);

        if !has_parent {
            output::print_note(&format!("starting in {}", dir.display()));
        }
        let cluster = cluster.start(security.as_ref().map(|files| files.ca.clone()))?;
        let mut running = Mutex::new(RunningCluster::new(cluster, dir, lessons)?);
        let workspace = DevWorkspace { dir, temporary, security };

        let result = tokio::select! {
            biased;
            // With `a3 dev -- COMMAND`, ignore signals and keep running until the command exits.
            () = signals.next(), if !self.spawned_by_wrapper => Ok(None),
            failure = for_command::wait_for_parent(), if has_parent => failure,
            error = self.serve(&mut running, &control, &workspace) => error.map(|()| None),
        };

        // Build the report first, because shutdown appends to the logs and may delete them.
        let running = running.get_mut();
        let failure_report = match &result {
            Ok(Some(failure)) => {
                Some(for_command::failure_report(failure, running, self.chaos.flatten()))
            }
            _ => None,
        };

        // If nobody will look at the data again, the nodes can simply be killed.
        let kill = temporary && self.spawned_by_wrapper;
        running.show_logs();
        running.tasks.stop().await;
        running.cluster.stop(kill, &mut signals).await;
        drop(marker);
        drop(control);

        let cleanup = self.clean_up(&running.cluster, &workspace, result.is_err());
        if let Some(report) = failure_report {
            output::print_note(&report);
        }
        result.and(cleanup)
    }

    /// Lets commands in other terminals notice that they bypass this cluster. The marker serves
    /// only that warning, so the cluster also starts if it cannot be written.
    fn create_marker(&self, cluster: &DevCluster) -> Option<ClusterMarker> {
        if self.spawned_by_wrapper {
            return None;
        }

        let members = cluster.node_rows().into_iter();
        let addresses: Vec<String> = members.map(|row| row.http_address).collect();
        ClusterMarker::create(&std::env::temp_dir(), &addresses).ok()
    }

    /// Removes the directory of a stopped cluster, or tells the user that it was kept.
    fn clean_up(
        &self,
        cluster: &DevCluster,
        workspace: &DevWorkspace<'_>,
        has_failed: bool,
    ) -> Result<(), CliError> {
        let dir = workspace.dir;
        if workspace.temporary && self.spawned_by_wrapper {
            std::fs::remove_dir_all(dir).map_err(|e| CliError::for_path(dir, e))
        } else if has_failed || self.spawned_by_wrapper {
            output::print_note(&format!("a3: the data and logs are kept in {}", dir.display()));
            Ok(())
        } else if workspace.temporary {
            remove_unless_in_use(cluster, dir)
        } else {
            output::announce(&format!("stopped; kept {}", dir.display()));
            Ok(())
        }
    }

    /// Announces the cluster once the nodes are ready, then serves requests until canceled.
    async fn serve(
        &self,
        running: &mut Mutex<RunningCluster>,
        control: &ControlListener,
        workspace: &DevWorkspace<'_>,
    ) -> Result<(), CliError> {
        let started_at = Instant::now();
        wait_ready(running.get_mut(), workspace.dir, self.spawned_by_wrapper || self.load).await?;
        if self.load {
            running.get_mut().start_load(PaceOverrides::default());
            while running.get_mut().state().is_planning_load() {
                sleep(POLL_INTERVAL).await;
            }
        }

        let seed = self.chaos.flatten();
        if let Some(seed) = seed {
            output::print_note(&chaos::replay_hint(seed));
        }
        let cluster = &running.get_mut().cluster;
        self.warn_if_rf_ignored(cluster).await;
        if self.spawned_by_wrapper {
            for_command::print_cluster_variables(cluster, workspace)?;
        } else {
            print_welcome(cluster, workspace, started_at).await?;
        }

        tokio::select! {
            biased;
            error = monitor(running) => error,
            error = serve_control(running, control) => error,
            never = chaos::run(workspace.dir, seed.unwrap_or_default()), if seed.is_some() => never,
        }
    }
}

async fn print_welcome(
    cluster: &DevCluster,
    workspace: &DevWorkspace<'_>,
    started_at: Instant,
) -> Result<(), CliError> {
    let count = cluster.running_nodes().count();
    let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
    let rf = replication_factor(cluster).await?;
    let copies = output::describe_replication(rf, count);
    let seconds = started_at.elapsed().as_secs_f64();

    output::print_line(&format!("a3.store: {nodes}, {copies}, ready in {seconds:.1} s\n"))?;
    if rf == 2 && count > 1 {
        output::print_line(TWO_COPIES_WARNING)?;
    }
    output::print_verbatim(&welcome_text(cluster, workspace))
}

/// Waits until every node is ready. With `require_connected`, each node must also reach all the
/// others, so that a fault can be injected immediately afterward.
///
/// # Errors
/// Fails if a node exits or is not ready in time, with the tail of its log. Also fails if too few
/// nodes have a usable database.
async fn wait_ready(
    running: &mut RunningCluster,
    dir: &Path,
    require_connected: bool,
) -> Result<(), CliError> {
    let client = Client::new();
    let started_at = Instant::now();
    let mut deadline = WaitDeadline::after(READY_TIMEOUT);
    let nodes: Vec<DevNodePlan> =
        running.cluster.running_nodes().map(|(node, _)| node.clone()).collect();
    let mut peers = Vec::new();
    if require_connected {
        peers.extend(nodes.iter().map(|node| node.number));
    }

    for node in &nodes {
        loop {
            running.cluster.check_started()?;
            if running.cluster.has_left(node.number) {
                break;
            }

            running.sync_state()?;
            let Err(error) =
                wait::check_ready_and_connected(&client, &node.http_host(), &peers).await
            else {
                break;
            };

            stranded::check_majority_intact(&client, dir, &nodes).await?;
            deadline.note_failure(node.number, &error);
            if deadline.has_passed() {
                let message = format!(
                    "{} is not ready after {} s: {error}",
                    node.name,
                    deadline.timeout.as_secs()
                );
                return Err(error_with_log(&message, &node.log_path));
            }
            // Most starts take a fraction of a second, so a fixed interval would add much to them.
            sleep((started_at.elapsed() / 20).min(POLL_INTERVAL)).await;
        }
    }
    Ok(())
}

/// Returns the cluster's actual replication factor, which may differ from `--rf` if the directory
/// already contained a cluster.
async fn replication_factor(cluster: &DevCluster) -> Result<u8, CliError> {
    let (node, _) = cluster
        .running_nodes()
        .next()
        .ok_or_else(|| CliError::Failed("no node is running".into()))?;
    Ok(fetch::<ClusterBody>(&Client::new(), &node.http_host(), "/cluster").await?.rf)
}

/// Monitors the nodes until canceled.
async fn monitor(running: &Mutex<RunningCluster>) -> Result<(), CliError> {
    loop {
        running.lock().tick()?;
        sleep(POLL_INTERVAL).await;
    }
}

/// Handles requests on the control socket until canceled.
async fn serve_control(
    running: &Mutex<RunningCluster>,
    control: &ControlListener,
) -> Result<(), CliError> {
    loop {
        let next = control.next_request().await;
        let (request, stream) =
            next.map_err(|e| CliError::Failed(format!("cannot accept control connections: {e}")))?;

        let collector = running.lock().cluster.collector.clone();
        let nodes = timeline::service::nodes_to_await(&request, &running.lock().state());
        let cutoff = collector.catch_up(&nodes).await;

        let reply = running.lock().handle(request, cutoff);
        socket::send_reply(stream, &reply).await;
    }
}

/// Creates a directory that only its owner can read.
fn create_private_dir(dir: &Path, may_exist: bool) -> Result<(), CliError> {
    let result = std::fs::DirBuilder::new().mode(0o700).recursive(may_exist).create(dir);
    result.map_err(|e| CliError::for_path(dir, e))
}

/// Removes a temporary directory, unless a node that was started by hand still uses it.
fn remove_unless_in_use(cluster: &DevCluster, dir: &Path) -> Result<(), CliError> {
    let running = cluster.manually_started_nodes();
    if !running.is_empty() {
        output::announce(&format!(
            "stopped; {} is still running, so {} was kept",
            running.join(", "),
            dir.display()
        ));
        return Ok(());
    }

    std::fs::remove_dir_all(dir).map_err(|e| CliError::for_path(dir, e))?;
    output::announce(&format!("stopped; removed {}", dir.display()));
    Ok(())
}
