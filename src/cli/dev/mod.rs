//! `a3 dev`: runs a cluster on this machine for experiments. Its nodes are ordinary processes, so
//! killing one is a realistic test. Meanwhile `a3 dev add` and similar commands can change the
//! cluster from another terminal, and `a3 learn` runs lessons on it.

mod chaos;
mod cluster;
mod commands;
mod for_command;
pub(super) mod learn;
mod lessons;
mod load;
mod logs;
mod plan;
mod process;
mod running;
mod secure;
mod session;
mod steps;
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

use super::client::{self, Client, fetch};
use super::cluster::ring;
use super::dev_control::socket::{self, Control};
use super::{CliError, output};
use crate::rest::cluster::ClusterBody;
use crate::system::{StopSignals, SystemEntropy};
use cluster::{DevCluster, POLL_INTERVAL, READY};
use commands::DevCommand;
use load::GivenPace;
use plan::{DevClusterPlan, DevNodePlan};
use process::failed;
use running::RunningCluster;
use secure::DevSecurity;
pub(super) use timeline::TimelineFormat;
use welcome::{DevPlace, welcome};

const TWO_COPIES: &str = "With 2 copies, locks, counters and conditions fail while a node is down.\n\
    For an application that uses them, start a new cluster with: a3 dev --rf 3\n";
/// The replication factor without `--rf`.
const COPIES: u8 = 2;
/// The same with `--load`, `--chaos` or a command. With two copies, a condition needs both, and a
/// quorum counts fallbacks.
const COPIES_FOR_FAULTS: u8 = 3;
/// The REST port of the first node without `--base-port`.
const BASE_PORT: u16 = 8001;
/// A seed that is drawn is below this number, so that it is easy to type.
const SEEDS: u64 = 1_000_000;

/// Run a local test cluster until Ctrl-C or until a command exits.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Dev {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Number of nodes in a new cluster.
    #[arg(long, default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..=MEMBERS_MAX as i64))]
    nodes: u16,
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
    /// A3_DEV_DIR are set to point to the cluster.
    #[arg(last = true, value_name = "COMMAND")]
    wrapped: Vec<OsString>,
    /// Run the cluster for the command of the parent process.
    #[arg(long, hide = true)]
    for_command: bool,
    /// Use this new directory, and stop when the pipe on stdin closes.
    #[arg(long, hide = true, value_name = "DIR", conflicts_with = "dir")]
    for_parent: Option<PathBuf>,
}

impl Dev {
    pub(super) fn wraps_command(&self) -> bool {
        !self.wrapped.is_empty()
    }

    pub(super) fn run(mut self) -> Result<ExitCode, CliError> {
        if let [program, arguments @ ..] = &self.wrapped[..] {
            return client::block_on(wrapper::run(program, arguments));
        }
        if let Some(seed) = &mut self.chaos {
            seed.get_or_insert_with(|| SystemEntropy::default().u64() % SEEDS);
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
            None if self.for_command => socket::new_unlisted_dir(),
            None => self.for_parent.clone().unwrap_or_else(socket::new_dir),
        };
        let base_port = self.base_port.or((!self.for_command).then_some(BASE_PORT));
        let is_for_faults = self.load || self.chaos.is_some() || self.for_command;
        let rf = self.rf.unwrap_or(if is_for_faults { COPIES_FOR_FAULTS } else { COPIES });
        let plan = DevClusterPlan::new(self.nodes, rf, base_port, self.mesh_base_port, &dir)?;
        let count = plan.member_count()?;
        if self.rf.is_some_and(|rf| usize::from(rf) > count) {
            return Err(CliError::Usage(format!(
                "--rf {rf} needs at least {rf} nodes, and the cluster has {count}: add --nodes {rf}"
            )));
        }
        Ok(plan)
    }

    fn run_cluster(self) -> Result<(), CliError> {
        let program = crate::system::own_binary()
            .map_err(|e| CliError::Failed(format!("cannot find this program's own path: {e}")))?;
        let temporary = self.dir.is_none() && !self.keep;
        let has_parent = self.for_parent.is_some() || self.for_command;
        let lessons = self.lesson.iter().map(|file| lessons::lesson::read(file));
        let lessons = lessons.collect::<Result<_, _>>()?;
        let plan = self.plan()?;
        let dir = plan.dir.clone();
        let cluster = DevCluster::new(program, plan)?;
        create(&dir, self.dir.is_some())?;
        client::block_on(async {
            let mut signals = StopSignals::install()
                .map_err(|e| CliError::Failed(format!("cannot handle signals: {e}")))?;
            let control = Control::listen(&dir).await?;
            let security = DevSecurity::prepare(&dir, self.secure)?;
            if !has_parent {
                output::note(&format!("starting in {}", dir.display()));
            }
            let cluster = cluster.start(security.as_ref().map(|files| files.ca.clone()))?;
            let mut running = Mutex::new(RunningCluster::new(cluster, &dir, lessons)?);
            let place = DevPlace { dir: &dir, temporary, security };
            let result = tokio::select! {
                biased;
                // A command needs its cluster until it has ended.
                () = signals.next(), if !self.for_command => Ok(None),
                gone = for_command::parent_gone(), if has_parent => gone,
                error = self.serve(&mut running, &control, &place) => error.map(|()| None),
            };
            let running = running.get_mut();
            let is_discarded = temporary && self.for_command;
            let failure = result.as_ref().ok().and_then(Option::as_ref);
            let report = failure.map(|how| for_command::report(how, running, self.chaos.flatten()));
            running.show_logs();
            running.tasks.stop().await;
            running.cluster.stop(is_discarded, &mut signals).await;
            drop(control);
            let ended = if is_discarded {
                std::fs::remove_dir_all(&dir).map_err(|e| CliError::of_file(&dir, e))
            } else if result.is_err() || self.for_command {
                output::note(&format!("a3: the data and logs are kept in {}", dir.display()));
                Ok(())
            } else if temporary {
                clear(&running.cluster, &dir)
            } else {
                output::line(&format!("stopped; kept {}", dir.display()))
            };
            report.inspect(|report| output::note(report));
            result.and(ended)
        })
    }

    /// Announces the cluster once the nodes are ready, and serves requests until it is dropped.
    async fn serve(
        &self,
        running: &mut Mutex<RunningCluster>,
        control: &Control,
        place: &DevPlace<'_>,
    ) -> Result<(), CliError> {
        let (began, seed) = (Instant::now(), self.chaos.flatten());
        wait_ready(running.get_mut(), self.for_command || self.load).await?;
        if self.load {
            running.get_mut().start_load(GivenPace::default());
            while running.get_mut().state().is_planning_load() {
                sleep(POLL_INTERVAL).await;
            }
        }
        seed.inspect(|seed| output::note(&chaos::how_to_repeat(*seed)));
        match &running.get_mut().cluster {
            cluster if self.for_command => for_command::announce(cluster, place)?,
            cluster => greet(cluster, place, began).await?,
        }
        tokio::select! {
            biased;
            error = watch(running) => error,
            error = serve_control(running, control) => error,
            never = chaos::run(place.dir, seed.unwrap_or_default()), if seed.is_some() => never,
        }
    }
}

async fn greet(cluster: &DevCluster, place: &DevPlace<'_>, began: Instant) -> Result<(), CliError> {
    let count = cluster.nodes().count();
    let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
    // A node that is added later gets the other copies.
    let rf = replication_factor(cluster).await?;
    let copies = ring::copies(rf, count);
    let seconds = began.elapsed().as_secs_f64();
    output::line(&format!("a3.store: {nodes}, {copies}, ready in {seconds:.1} s\n"))?;
    if rf == 2 && count > 1 {
        output::line(TWO_COPIES)?;
    }
    output::verbatim(&welcome(cluster, place))
}

/// Waits until every node is ready. With `is_connected`, each must also reach all others, so that a
/// fault may follow at once.
///
/// # Errors
/// If a node ends, or is not ready in time. The text contains the end of its log.
async fn wait_ready(running: &mut RunningCluster, is_connected: bool) -> Result<(), CliError> {
    let (client, deadline) = (Client::new(), Instant::now() + READY);
    let nodes: Vec<DevNodePlan> = running.cluster.nodes().map(|(node, _)| node.clone()).collect();
    let peers: Vec<u16> = nodes.iter().filter(|_| is_connected).map(|node| node.number).collect();
    for node in nodes {
        loop {
            running.cluster.check_started()?;
            running.keep_informed()?;
            let Err(error) = wait::ready_with(&client, &node.http(), &peers).await else {
                break;
            };
            if Instant::now() >= deadline {
                let what =
                    format!("{} is not ready after {} s: {error}", node.name, READY.as_secs());
                return Err(failed(&what, &node.log));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the number of copies that the cluster keeps. If the directory was used before, it may
/// differ from the requested number.
async fn replication_factor(cluster: &DevCluster) -> Result<u8, CliError> {
    let (node, _) =
        cluster.nodes().next().ok_or_else(|| CliError::Failed("no node runs".into()))?;
    Ok(fetch::<ClusterBody>(&Client::new(), &node.http(), "/cluster").await?.rf)
}

/// Looks after the nodes. Runs until it is dropped.
async fn watch(running: &Mutex<RunningCluster>) -> Result<(), CliError> {
    loop {
        running.lock().tick()?;
        sleep(POLL_INTERVAL).await;
    }
}

/// Handles requests from other terminals. Runs until it is dropped.
async fn serve_control(running: &Mutex<RunningCluster>, control: &Control) -> Result<(), CliError> {
    loop {
        let next = control.next().await;
        let (request, stream) =
            next.map_err(|e| CliError::Failed(format!("cannot receive requests: {e}")))?;
        let collector = running.lock().cluster.collector.clone();
        let awaited = timeline::service::nodes_to_await(&request, &running.lock().state());
        let caught_up = collector.catch_up(&awaited).await;
        let reply = running.lock().handle(request, caught_up);
        socket::send_reply(stream, &reply).await;
    }
}

/// Creates a directory that only its owner can read. A directory that the user named may already
/// exist.
fn create(dir: &Path, named: bool) -> Result<(), CliError> {
    let created = std::fs::DirBuilder::new().mode(0o700).recursive(named).create(dir);
    created.map_err(|e| CliError::of_file(dir, e))
}

/// Removes a temporary directory, unless a node that was started by hand still uses it.
fn clear(cluster: &DevCluster, dir: &Path) -> Result<(), CliError> {
    let running = cluster.running_elsewhere();
    if !running.is_empty() {
        return output::line(&format!(
            "stopped; {} is still running, so {} was kept",
            running.join(", "),
            dir.display()
        ));
    }
    std::fs::remove_dir_all(dir).map_err(|e| CliError::of_file(dir, e))?;
    output::line(&format!("stopped; removed {}", dir.display()))
}
