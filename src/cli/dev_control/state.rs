//! The state of a running `a3 dev`. Commands get it as a reply, and nodes through their pipe. The
//! console sees it as the member `dev` of each snapshot.

use std::path::{Path, PathBuf};

use std::collections::BTreeSet;

use a3_protocol::faults::FaultSet;
use serde::{Deserialize, Serialize};

use super::super::CliError;
use super::load_report::LoadReport;

/// The `state` of a node that runs, and is neither paused nor about to stop.
pub(in crate::cli) const RUNNING: &str = "running";
pub(in crate::cli) const PAUSED: &str = "paused";
pub(in crate::cli) const STOPPING: &str = "stopping";
pub(in crate::cli) const STOPPED: &str = "stopped";
pub(in crate::cli) const LEFT: &str = "left";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::cli) struct DevState {
    /// Grows each time the nodes get the state.
    pub(in crate::cli) serial: u64,
    /// The nodes in the order in which they were added.
    pub(in crate::cli) nodes: Vec<DevNodeRow>,
    pub(in crate::cli) faults: FaultSet,
    /// The nodes that lose the response to their next write.
    #[serde(default)]
    pub(in crate::cli) drops: BTreeSet<u16>,
    /// `None` until the load has been switched on.
    pub(in crate::cli) load: Option<LoadReport>,
    /// `None` until the console has run a step of a lesson.
    pub(in crate::cli) step: Option<StepProgress>,
    /// `None` until the console has asked to change the cluster for the lessons.
    pub(in crate::cli) setup: Option<SetupProgress>,
}

/// The last change of the cluster for the lessons that the console has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct SetupProgress {
    pub(in crate::cli) running: bool,
    pub(in crate::cli) error: Option<String>,
}

/// The last step of a lesson that the console has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct StepProgress {
    /// Grows with each step that is started.
    pub(in crate::cli) run: u64,
    pub(in crate::cli) lesson: usize,
    pub(in crate::cli) step: usize,
    pub(in crate::cli) running: bool,
}

impl DevState {
    /// Whether the load still chooses its keys and its pace. That takes some seconds at most.
    pub(in crate::cli) fn is_planning_load(&self) -> bool {
        self.load.as_ref().is_some_and(|load| load.ways.is_empty())
    }

    pub(in crate::cli) fn node(&self, node: u16) -> Result<&DevNodeRow, CliError> {
        let row = self.nodes.iter().find(|row| row.node == node);
        row.ok_or_else(|| no_such_node(node))
    }

    /// Returns the nodes that can reply to a request.
    pub(in crate::cli) fn running(&self) -> impl Iterator<Item = &DevNodeRow> {
        self.nodes.iter().filter(|row| row.state == RUNNING)
    }
}

pub(in crate::cli) fn no_such_node(node: u16) -> CliError {
    CliError::NotFound(format!("there is no node n{node}; a3 dev ls lists the nodes"))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct DevNodeRow {
    pub(in crate::cli) node: u16,
    /// `None` if the node does not run.
    pub(in crate::cli) pid: Option<u32>,
    pub(in crate::cli) state: String,
    pub(in crate::cli) http: String,
    pub(in crate::cli) mesh: String,
    pub(in crate::cli) data_dir: PathBuf,
    pub(in crate::cli) log: PathBuf,
    /// Whether the node has left the cluster.
    pub(in crate::cli) left: bool,
}

/// Returns the file that a node creates if it exits because it has left the cluster. Other causes,
/// such as a missing database, have the same exit code.
pub(in crate::cli) fn left_marker(dir: &Path, pid: u32) -> PathBuf {
    dir.join(format!("{pid}.left"))
}
