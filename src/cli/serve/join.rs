//! `a3 join` and `a3 replace`: run a node that becomes a member of an existing cluster.
//!
//! Both commands accept the same settings as `a3 serve` and run the node in the same way, but they
//! never bootstrap a cluster, regardless of `CLUSTER_SIZE`. A joining node needs an unused node
//! number. A replacement takes over an existing member's number and starts with an empty data
//! directory.

use std::process::ExitCode;

use a3_protocol::topology::bootstrap::JoinMode;
use a3_types::Identity;
use clap::Args;

use super::Serve;
use crate::config::{Config, table};
use crate::toolkit::CliError;
use crate::toolkit::arguments::NodeArg;

/// Run a node that joins an existing cluster.
///
/// Takes the same settings as `a3 serve`. SEEDS must be the mesh addresses of members, and NODE_NUM
/// an unused number. This command never bootstraps a cluster.
///
/// Once admitted, the node serves requests while it fetches its slots. `a3 change` shows the
/// progress. You can restart the node with either `a3 join` or `a3 serve`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Join {
    #[command(flatten)]
    serve: Serve,
}

/// Run a node that replaces a permanently lost member.
///
/// Takes the same settings as `a3 serve`, except NODE_NUM. SEEDS must be the mesh addresses of
/// other members, and the data directory must be empty.
///
/// Once the old instance has been down for 60 s, a majority of the members admits the new one,
/// which fetches its slots and starts serving. The old instance is rejected from then on.
/// /readyz?verbose shows what the node is waiting for.
#[derive(Debug, Args)]
pub(in crate::cli) struct Replace {
    /// The member to replace, such as n3. This sets NODE_NUM.
    node: NodeArg,
    #[command(flatten)]
    serve: Serve,
}

impl Join {
    pub(in crate::cli) fn run(self) -> Result<ExitCode, CliError> {
        let config = join_config(self.serve.config()?, "a3 join", JoinMode::New)?;

        let node = config.node;
        let startup_message =
            format!("{node} is joining the cluster through {}", config.seeds.join(", "));
        self.serve.serve(config, Some(startup_message))
    }
}

impl Replace {
    pub(in crate::cli) fn run(mut self) -> Result<ExitCode, CliError> {
        self.serve.settings.set(table::NODE_NUM.name, self.node.0.to_string())?;
        let config = join_config(self.serve.config()?, "a3 replace", JoinMode::Replace)?;
        check_data_dir_unused(&config)?;

        let node = config.node;
        let seeds = config.seeds.join(", ");
        let startup_message = format!(
            "a new instance of {node} is contacting {seeds} to replace the old one. Once the \
             old instance has been down for 60 s, a majority of the members will admit the new \
             one, which starts serving after it has fetched its slots. /readyz?verbose shows the \
             progress"
        );
        self.serve.serve(config, Some(startup_message))
    }
}

/// Adjusts the settings so that the node joins an existing cluster and never bootstraps a new one.
fn join_config(config: Config, command: &str, mode: JoinMode) -> Result<Config, CliError> {
    if config.seeds.is_empty() {
        return Err(CliError::Configuration(format!(
            "{command}: SEEDS must be set to the mesh addresses of members, such as \
             --seeds 10.0.0.1:50051,10.0.0.2:50052"
        )));
    }

    // A node with seeds and a cluster size of 1 never bootstraps a cluster of its own.
    Ok(Config { cluster_size: 1, place: mode, ..config })
}

/// Fails if the data directory belongs to a member that still has its data, since that member
/// should simply be restarted. A non-empty directory is accepted if its node has not been admitted
/// yet, or still needs to fetch its data from the other members.
fn check_data_dir_unused(config: &Config) -> Result<(), CliError> {
    let identity = a3_storage::read_identity(&config.data_dir)
        .map_err(|e| CliError::Configuration(e.to_string()))?;

    match identity.filter(Identity::is_intact_member) {
        None => Ok(()),
        Some(identity) => Err(CliError::Configuration(format!(
            "{} is not empty: it belongs to {}, instance {}. Start that instance with a3 serve, \
             or choose an empty DATA_DIR for the replacement",
            config.data_dir.display(),
            identity.node,
            identity.instance
        ))),
    }
}
