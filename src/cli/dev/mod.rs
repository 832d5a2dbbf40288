//! `a3 dev`: runs a cluster on this machine for experiments. Its nodes are ordinary processes, so
//! killing one is a realistic test. Meanwhile `a3 dev add` and similar commands can change the
//! cluster from another terminal, and `a3 learn` runs lessons on it.

mod cluster;
mod commands;
pub(super) mod learn;
mod lessons;
mod load;
mod plan;
mod process;
mod running;
mod secure;
mod session;
mod settle;
mod steps;
mod welcome;

use std::os::fd::AsFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use a3_types::limits::{MEMBERS_MAX, REPLICATION_FACTOR_MAX};
use clap::Args;
use parking_lot::Mutex;
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep};

use super::client::{self, Client, fetch};
use super::cluster::health::ready;
use super::cluster::ring;
use super::dev_control::socket::{self, Control};
use super::{CliError, output};
use crate::rest::cluster::ClusterBody;
use crate::system::StopSignals;
use cluster::{DevCluster, POLL_INTERVAL, READY};
use commands::DevCommand;
use load::LoadPace;
use plan::{DevClusterPlan, DevNodePlan};
use process::failed;
use running::RunningCluster;
use secure::DevSecurity;
use welcome::{DevPlace, welcome};

/// The replication factor without `--rf`.
const COPIES: u8 = 2;
/// The same with `--load`. With two copies, a condition needs both, and a quorum counts fallbacks.
const COPIES_WITH_LOAD: u8 = 3;

/// Run a test cluster on this machine until Ctrl-C.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Dev {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Number of nodes in a new cluster.
    #[arg(long, default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..=MEMBERS_MAX as i64))]
    nodes: u16,
    /// Copies of each key, at most one on each node [default: 2, with --load 3].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=REPLICATION_FACTOR_MAX as i64))]
    rf: Option<u8>,
    /// Keep the data when the cluster stops.
    #[arg(long)]
    keep: bool,
    /// Directory for the data, which is kept. A cluster that is already there starts again
    /// [default: a new directory, removed at the end].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// REST port of the first node. The other nodes use the next ports.
    #[arg(long, default_value_t = 8001, value_name = "PORT",
        value_parser = clap::value_parser!(u16).range(1..))]
    base_port: u16,
    /// Mesh port of the first node [default: --base-port + 42050, or any free ports].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    mesh_base_port: Option<u16>,
    /// Secure the cluster: nodes and clients use TLS, and clients need an access token.
    #[arg(long)]
    secure: bool,
    /// Start clients that count at every node: see `a3 dev load`.
    #[arg(long)]
    load: bool,
    /// Use this new directory, and stop when the pipe on stdin closes.
    #[arg(long, hide = true, value_name = "DIR", conflicts_with = "dir")]
    for_parent: Option<PathBuf>,
}

impl Dev {
    pub(super) fn run(mut self) -> Result<ExitCode, CliError> {
        match self.command.take() {
            Some(command) => command.run()?,
            None => self.run_cluster()?,
        }
        Ok(ExitCode::SUCCESS)
    }

    fn run_cluster(self) -> Result<(), CliError> {
        let program = std::env::current_exe()
            .map_err(|e| CliError::Failed(format!("cannot find this program's own path: {e}")))?;
        let temporary = self.dir.is_none() && !self.keep;
        let dir = match &self.dir {
            Some(dir) => std::path::absolute(dir)
                .map_err(|e| CliError::Usage(format!("{}: {e}", dir.display())))?,
            None => self.for_parent.clone().unwrap_or_else(socket::new_dir),
        };
        let rf = self.rf.unwrap_or(if self.load { COPIES_WITH_LOAD } else { COPIES });
        let plan = DevClusterPlan::new(self.nodes, rf, self.base_port, self.mesh_base_port, &dir)?;
        let count = plan.member_count()?;
        if self.rf.is_some_and(|rf| usize::from(rf) > count) {
            return Err(CliError::Usage(format!(
                "--rf {rf} needs at least {rf} nodes, and the cluster has {count}: add --nodes {rf}"
            )));
        }
        let cluster = DevCluster::new(program, plan)?;
        create(&dir, self.dir.is_some())?;
        client::block_on(async {
            let mut signals = StopSignals::install()
                .map_err(|e| CliError::Failed(format!("cannot handle signals: {e}")))?;
            let control = Control::listen(&dir).await?;
            let security = DevSecurity::prepare(&dir, self.secure)?;
            if self.for_parent.is_none() {
                output::note(&format!("starting in {}", dir.display()));
            }
            let cluster = cluster.start(security.as_ref().map(|files| files.ca.clone()))?;
            let mut running = Mutex::new(RunningCluster::new(cluster, &dir)?);
            let place = DevPlace { dir: &dir, temporary, security };
            let result = tokio::select! {
                biased;
                () = signals.next() => Ok(()),
                gone = parent_gone(), if self.for_parent.is_some() => gone,
                error = self.serve(&mut running, &control, &place) => error,
            };
            let RunningCluster { cluster, tasks, .. } = running.get_mut();
            tasks.stop().await;
            cluster.stop(&mut signals).await;
            drop(control);
            if let Err(error) = result {
                output::note(&format!("a3: the data and logs are kept in {}", dir.display()));
                return Err(error);
            }
            if temporary {
                clear(cluster, &dir)
            } else {
                output::line(&format!("stopped; kept {}", dir.display()))
            }
        })
    }

    /// Welcomes the user once the nodes are ready, and serves requests. Runs until it is dropped.
    async fn serve(
        &self,
        running: &mut Mutex<RunningCluster>,
        control: &Control,
        place: &DevPlace<'_>,
    ) -> Result<(), CliError> {
        let began = Instant::now();
        wait_ready(running.get_mut()).await?;
        let starting = &running.get_mut().cluster;
        let count = starting.nodes().count();
        let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
        // A node that is added later gets the other copies.
        let copies = ring::copies(replication_factor(starting).await?, count);
        let seconds = began.elapsed().as_secs_f64();
        output::line(&format!("a3.store: {nodes}, {copies}, ready in {seconds:.1} s\n"))?;
        output::verbatim(&welcome(starting, place))?;
        if self.load {
            running.get_mut().start_load(LoadPace::USUAL);
        }
        tokio::select! {
            biased;
            error = watch(running) => error,
            error = serve_control(running, control) => error,
        }
    }
}

/// Waits until every node is ready.
///
/// # Errors
/// If a node ends, or is not ready in time. The text contains the end of its log.
async fn wait_ready(running: &mut RunningCluster) -> Result<(), CliError> {
    let (client, deadline) = (Client::new(), Instant::now() + READY);
    let nodes: Vec<DevNodePlan> = running.cluster.nodes().map(|(node, _)| node.clone()).collect();
    for node in nodes {
        loop {
            running.cluster.check_started()?;
            running.keep_informed()?;
            let Err(error) = ready(&client, &node.http(), Duration::from_secs(1)).await else {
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

/// Waits until the other end of the pipe on stdin is closed, even by `kill -9`.
async fn parent_gone() -> Result<(), CliError> {
    let read = async {
        let stdin = std::io::stdin().as_fd().try_clone_to_owned()?;
        tokio::io::copy(&mut pipe::Receiver::from_owned_fd(stdin)?, &mut tokio::io::sink()).await
    };
    read.await
        .map(drop)
        .map_err(|e| CliError::Failed(format!("cannot read the pipe on stdin: {e}")))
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
        let reply = running.lock().handle(request);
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
