//! `a3 serve`: runs one node. The other commands that take its settings are here, too.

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

use super::{CliError, output};
use crate::cli::dev_control::state::left_marker;
use crate::config::Config;
use crate::server::{Ended, ServeError, logging};
use crate::system;
use parent::ParentPipe;
use settings::SettingFlags;

/// Run one node until Ctrl-C or SIGTERM.
#[derive(Debug, Args)]
pub(super) struct Serve {
    /// Stop the node when stdin closes, which indicates that the parent process has exited.
    #[arg(long, hide = true)]
    parent_pipe: bool,
    /// Read faults to inject from stdin, for the `a3 dev` running in this directory.
    #[arg(long, hide = true, requires = "parent_pipe")]
    dev_dir: Option<PathBuf>,
    #[command(flatten)]
    settings: SettingFlags,
}

/// Marks a process that has the variables of its allocators.
const TUNED: &str = "A3_ALLOCATORS_TUNED";

impl Serve {
    pub(super) fn run(self) -> Result<ExitCode, CliError> {
        let config = self.config()?;
        if io::stderr().is_terminal() && starts_alone(&config) {
            output::note(&alone(&config));
        }
        self.serve(config, None)
    }

    /// Returns the checked settings. The process starts again if its allocators need variables,
    /// because they read them before `main`.
    pub(super) fn config(&self) -> Result<Config, CliError> {
        let config = self.settings.clone().load()?.1;
        let variables = crate::server::memory::missing_variables(&config);
        // glibc hides its variable from a privileged program, which must not start again for ever.
        if !variables.is_empty()
            && std::env::var_os(TUNED).is_none()
            && self.settings.can_load_again()
        {
            let error = start_again(&[&variables[..], &[(TUNED, "1")]].concat());
            output::note(&format!("cannot set the variables of the allocators: {error}\n"));
        }
        Ok(config)
    }

    /// Runs the node. `what` describes its next step and is logged first.
    pub(super) fn serve(self, config: Config, what: Option<String>) -> Result<ExitCode, CliError> {
        match self.run_once(config, what)? {
            Ended::Stopped => Ok(ExitCode::SUCCESS),
            Ended::StartAgain => {
                Err(CliError::Failed(format!("cannot restart the node: {}", start_again(&[]))))
            }
        }
    }

    fn run_once(self, config: Config, what: Option<String>) -> Result<Ended, CliError> {
        system::disable_huge_pages();
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        let runtime =
            runtime.map_err(|e| CliError::Failed(format!("cannot start the runtime: {e}")))?;
        // Dropped before the runtime, because sending the last traces needs the runtime.
        let _logging = {
            let _within = runtime.enter();
            logging::init(&config)?
        };
        for warning in &config.warnings {
            tracing::warn!("{warning}");
        }
        if let Some(what) = what {
            tracing::info!("{what}");
        }
        if self.parent_pipe {
            return runtime.block_on(serve_for_parent(config, self.dev_dir));
        }
        // Boxed, because this future contains the whole node.
        Ok(runtime.block_on(Box::pin(crate::server::serve(config, None)))?)
    }
}

/// Whether the node is about to bootstrap a cluster without other nodes.
fn starts_alone(config: &Config) -> bool {
    let is_new = a3_storage::identity_of(&config.data_dir)
        .is_ok_and(|identity| identity.is_none_or(|identity| identity.cluster.is_none()));
    is_new && config.seeds.is_empty() && config.cluster_size == 1
}

/// Returns the advice for a person who may expect the node to find others by itself.
fn alone(config: &Config) -> String {
    format!(
        "{} starts alone, as a cluster of one node, because SEEDS is not set.\n\
         To form a cluster of three on this machine, run a3 dev. Or do it by hand:\n  \
         1. Stop the nodes, and move their data directories aside, such as {}\n  \
         2. Start them with NODE_NUM=1, 2 and 3, and each with:\n     \
         CLUSTER_SIZE=3 SEEDS=127.0.0.1:50051,127.0.0.1:50052,127.0.0.1:50053\n",
        config.node,
        config.data_dir.display()
    )
}

/// Replaces this process with the same command. A node that was started by hand has no supervisor
/// to restart it. Returns only if this fails.
fn start_again(variables: &[(&str, &str)]) -> io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    match system::own_binary() {
        Ok(program) => {
            Command::new(program).arg0(name).args(arguments).envs(variables.iter().copied()).exec()
        }
        Err(error) => error,
    }
}

impl From<ServeError> for CliError {
    fn from(error: ServeError) -> Self {
        if error.is_configuration() {
            CliError::Configuration(error.to_string())
        } else {
            CliError::Failed(error.to_string())
        }
    }
}

/// Runs the node until it stops, or its parent process ends.
async fn serve_for_parent(config: Config, dev_dir: Option<PathBuf>) -> Result<Ended, CliError> {
    let cannot = |e| CliError::Failed(format!("cannot read the pipe on stdin: {e}"));
    let left_marker = dev_dir.as_ref().map(|dir| left_marker(dir, std::process::id()));
    let mut parent = ParentPipe::open(dev_dir, config.node).map_err(cannot)?;
    let dev = parent.dev_hooks().await.map_err(cannot)?;
    let mut serving = Box::pin(crate::server::serve(config, dev));
    tokio::select! {
        biased;
        done = &mut serving => {
            if let Some(left_marker) = left_marker
                && done.as_ref().is_err_and(ServeError::is_removal)
            {
                // Without the marker, `a3 dev` reports an ordinary exit.
                let _ = std::fs::write(left_marker, "");
            }
            return Ok(done?);
        }
        gone = parent.follow() => gone.map_err(cannot)?,
    }
    tracing::info!("the process that started this node has ended; the node stops");
    // Starts the regular stop of the node, with its order and deadlines.
    kill_process(getpid(), Signal::TERM)
        .map_err(|e| CliError::Failed(format!("cannot stop the node: {e}")))?;
    Ok(serving.await?)
}
