//! `a3 serve`, which runs one node, and the other commands that accept a node's settings.

pub(super) mod config;
pub(super) mod join;
mod parent;
pub(super) mod restore;
mod settings;

use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use clap::Args;
use rustix::process::{Signal, getpid, kill_process};

use crate::config::Config;
use crate::server::{ServeError, ShutdownReason, logging};
use crate::system;
use crate::toolkit::dev_control::state::leave_marker_path;
use crate::toolkit::{CliError, output};
use parent::ParentPipe;
use settings::SettingFlags;

/// Run one node until Ctrl-C or SIGTERM.
#[derive(Debug, Args)]
pub(super) struct Serve {
    /// Stop the node when stdin closes, which indicates that the parent process has exited.
    #[arg(long, hide = true)]
    parent_pipe: bool,
    /// Directory of the parent `a3 dev`, which injects faults through stdin.
    #[arg(long, hide = true, requires = "parent_pipe")]
    dev_dir: Option<PathBuf>,
    #[command(flatten)]
    settings: SettingFlags,
}

/// The environment variable that marks a process as already re-executed with allocator settings.
const ALLOCATORS_TUNED_ENV: &str = "A3_ALLOCATORS_TUNED";

impl Serve {
    pub(super) fn run(self) -> Result<ExitCode, CliError> {
        let config = self.config()?;
        if io::stderr().is_terminal() && bootstraps_single_node(&config) {
            output::print_note(&single_node_advice(&config));
        }
        self.serve(config, None)
    }

    /// Loads and validates the settings. This may re-execute the process to tune the memory
    /// allocators, which read their environment variables before `main` runs.
    pub(super) fn config(&self) -> Result<Config, CliError> {
        let (_, config) = self.settings.clone().load()?;

        // In a privileged process, glibc removes its tuning variable from the environment, so the
        // variable always looks unset. `ALLOCATORS_TUNED_ENV` prevents an endless re-exec loop.
        let variables = crate::server::memory::missing_allocator_variables(&config);
        if !variables.is_empty()
            && std::env::var_os(ALLOCATORS_TUNED_ENV).is_none()
            && self.settings.can_reload()
        {
            let error = reexec(&[&variables[..], &[(ALLOCATORS_TUNED_ENV, "1")]].concat());
            output::print_note(&format!("cannot restart with tuned allocator settings: {error}\n"));
        }

        Ok(config)
    }

    /// Runs the node until it stops, after logging `startup_message` if there is one.
    pub(super) fn serve(
        self,
        config: Config,
        startup_message: Option<String>,
    ) -> Result<ExitCode, CliError> {
        match self.run_once(config, startup_message)? {
            ShutdownReason::Stopped => Ok(ExitCode::SUCCESS),
            ShutdownReason::Restart => {
                Err(CliError::Failed(format!("cannot restart the node: {}", reexec(&[]))))
            }
        }
    }

    fn run_once(
        self,
        config: Config,
        startup_message: Option<String>,
    ) -> Result<ShutdownReason, CliError> {
        system::disable_huge_pages();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .map_err(|e| CliError::Failed(format!("cannot start the async runtime: {e}")))?;

        // Drop the logging guard before the runtime, because flushing the last traces requires a
        // running runtime.
        let _logging = {
            let _runtime_guard = runtime.enter();
            logging::init(&config)?
        };
        for warning in &config.warnings {
            tracing::warn!("{warning}");
        }
        if let Some(startup_message) = startup_message {
            tracing::info!("{startup_message}");
        }

        if self.parent_pipe {
            return runtime.block_on(serve_until_parent_exits(config, self.dev_dir));
        }
        // Box the future, which is very large because it holds the state of the whole node.
        Ok(runtime.block_on(Box::pin(crate::server::serve(config, None)))?)
    }
}

/// Whether the node is about to bootstrap a cluster without other nodes.
fn bootstraps_single_node(config: &Config) -> bool {
    let is_new = a3_storage::read_identity(&config.data_dir)
        .is_ok_and(|identity| identity.is_none_or(|identity| identity.cluster.is_none()));
    is_new && config.seeds.is_empty() && config.cluster_size == 1
}

/// Explains how to form a cluster, for users who expect nodes to discover each other.
fn single_node_advice(config: &Config) -> String {
    format!(
        "{} is starting as a single-node cluster because SEEDS is not set.\n\
         To form a cluster of three on this machine, run a3 dev. Or do it by hand:\n  \
         1. Stop the nodes, and move their data directories aside, such as {}\n  \
         2. Start them with NODE_NUM=1, 2 and 3, and each with:\n     \
         CLUSTER_SIZE=3 SEEDS=127.0.0.1:50051,127.0.0.1:50052,127.0.0.1:50053\n",
        config.node,
        config.data_dir.display()
    )
}

/// Restarts this process in place with the same arguments. Simply exiting would not work, because a
/// manually started node has no supervisor to restart it. Returns only on failure.
fn reexec(variables: &[(&str, &str)]) -> io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();

    match system::binary_path() {
        Ok(binary) => {
            Command::new(binary).arg0(name).args(arguments).envs(variables.iter().copied()).exec()
        }
        Err(error) => error,
    }
}

impl From<ServeError> for CliError {
    fn from(error: ServeError) -> Self {
        if error.is_configuration_error() {
            CliError::Configuration(error.to_string())
        } else {
            CliError::Failed(error.to_string())
        }
    }
}

/// Runs the node until it stops or its parent process exits.
async fn serve_until_parent_exits(
    config: Config,
    dev_dir: Option<PathBuf>,
) -> Result<ShutdownReason, CliError> {
    let pipe_error = |e| CliError::Failed(format!("cannot read the pipe on stdin: {e}"));
    let left_marker = dev_dir.as_ref().map(|dir| leave_marker_path(dir, std::process::id()));
    let mut parent = ParentPipe::open(dev_dir, config.node).map_err(pipe_error)?;
    let dev = parent.dev_hooks().await.map_err(pipe_error)?;

    let mut node_task = Box::pin(crate::server::serve(config, dev));
    tokio::select! {
        biased;
        result = &mut node_task => {
            if let Some(left_marker) = left_marker
                && result.as_ref().is_err_and(ServeError::is_removal)
            {
                // The marker file tells `a3 dev` that this node has left the cluster. If the write
                // fails, `a3 dev` just reports an ordinary exit.
                let _ = std::fs::write(left_marker, "");
            }
            return Ok(result?);
        }
        result = parent.apply_updates_until_closed() => result.map_err(pipe_error)?,
    }

    // Signal ourselves, so that the node goes through its normal graceful shutdown.
    tracing::info!("the parent process has exited; shutting down");
    kill_process(getpid(), Signal::TERM)
        .map_err(|e| CliError::Failed(format!("cannot stop the node: {e}")))?;
    Ok(node_task.await?)
}
