//! The state of a running `a3 dev`. Commands get it as a reply, and nodes through their pipe. The
//! console sees it as the member `dev` of each snapshot.

use std::path::PathBuf;

use a3_protocol::faults::FaultSet;
use serde::{Deserialize, Serialize};

use super::super::CliError;
use super::load::report::LoadReport;

/// The `state` of a node that runs, and is neither paused nor about to stop.
pub(super) const RUNNING: &str = "running";
pub(super) const PAUSED: &str = "paused";
pub(super) const STOPPING: &str = "stopping";
pub(super) const STOPPED: &str = "stopped";
pub(super) const LEFT: &str = "left";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::cli) struct DevState {
    /// Grows each time the nodes get the state.
    pub(super) serial: u64,
    /// The nodes in the order in which they were added.
    pub(in crate::cli) nodes: Vec<DevNodeRow>,
    pub(in crate::cli) faults: FaultSet,
    /// `None` until the load has been switched on.
    pub(super) load: Option<LoadReport>,
    /// `None` until the console has run a step of a lesson.
    pub(super) step: Option<StepProgress>,
    /// `None` until the console has asked to change the cluster for the lessons.
    pub(super) setup: Option<SetupProgress>,
}

/// The last change of the cluster for the lessons that the console has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SetupProgress {
    pub(super) running: bool,
    pub(super) error: Option<String>,
}

/// The last step of a lesson that the console has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StepProgress {
    /// Grows with each step that is started.
    pub(super) run: u64,
    pub(super) lesson: usize,
    pub(super) step: usize,
    pub(super) running: bool,
}

impl DevState {
    pub(super) fn node(&self, node: u16) -> Result<&DevNodeRow, CliError> {
        let row = self.nodes.iter().find(|row| row.node == node);
        row.ok_or_else(|| no_such_node(node))
    }

    /// Returns the nodes that can reply to a request.
    pub(super) fn running(&self) -> impl Iterator<Item = &DevNodeRow> {
        self.nodes.iter().filter(|row| row.state == RUNNING)
    }
}

pub(super) fn no_such_node(node: u16) -> CliError {
    CliError::NotFound(format!("there is no node n{node}; a3 dev ls lists the nodes"))
}

/// The state of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct DevNodeRow {
    pub(in crate::cli) node: u16,
    /// `None` if the node does not run.
    pub(super) pid: Option<u32>,
    pub(super) state: String,
    pub(super) http: String,
    pub(in crate::cli) mesh: String,
    pub(super) data_dir: PathBuf,
    pub(super) log: PathBuf,
    /// Whether the node has left the cluster.
    pub(in crate::cli) left: bool,
}
