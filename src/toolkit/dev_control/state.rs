//! The state of a running `a3 dev`. Commands receive it over the control socket, and nodes read it
//! from stdin. The console sees it in the `dev` field of each snapshot.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use a3_protocol::faults::FaultSet;
use serde::{Deserialize, Serialize};

use super::load_report::LoadReport;
use crate::toolkit::CliError;

// Values of `DevNodeRow::state`.
pub(crate) const RUNNING: &str = "running";
pub(crate) const PAUSED: &str = "paused";
pub(crate) const STOPPING: &str = "stopping";
pub(crate) const STOPPED: &str = "stopped";
pub(crate) const LEFT: &str = "left";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct DevState {
    /// Incremented each time the state is sent to the nodes.
    pub(crate) serial: u64,
    /// The nodes in the order in which they were added.
    pub(crate) nodes: Vec<DevNodeRow>,
    pub(crate) faults: FaultSet,
    /// The nodes that will drop the response to their next write.
    #[serde(rename = "drops")]
    pub(crate) pending_response_drops: BTreeSet<u16>,
    /// A sentence for each thing that `a3 dev heal` would undo, including nodes that are down.
    #[serde(rename = "injected", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) fault_descriptions: Vec<String>,
    /// `None` until the workload is first started.
    #[serde(rename = "load")]
    pub(crate) load_report: Option<LoadReport>,
    /// Identifies the current run of a lesson. It changes whenever a run begins or ends.
    #[serde(default)]
    pub(crate) lesson_run: u64,
    /// `None` unless the current run belongs to the console.
    pub(crate) step: Option<StepProgress>,
    /// `None` until the console asks to prepare the cluster for the lessons.
    pub(crate) setup: Option<SetupProgress>,
}

/// The progress of the console's latest request to prepare the cluster for the lessons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SetupProgress {
    pub(crate) running: bool,
    pub(crate) error: Option<String>,
}

/// The lesson step that the console started most recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepProgress {
    pub(crate) run: u64,
    pub(crate) lesson: usize,
    pub(crate) step: usize,
    /// Incremented each time a step of this run starts.
    #[serde(default)]
    pub(crate) attempt: u64,
    pub(crate) running: bool,
}

impl DevState {
    /// Whether the workload is still choosing its keys and request rate, which takes a few seconds
    /// at most.
    pub(crate) fn is_planning_load(&self) -> bool {
        self.load_report.as_ref().is_some_and(|load| load.strategies.is_empty())
    }

    pub(crate) fn node(&self, node: u16) -> Result<&DevNodeRow, CliError> {
        let row = self.nodes.iter().find(|row| row.node == node);
        row.ok_or_else(|| no_such_node(node))
    }

    /// Returns the nodes that can reply to a request.
    pub(crate) fn running_nodes(&self) -> impl Iterator<Item = &DevNodeRow> {
        self.nodes.iter().filter(|row| row.state == RUNNING)
    }
}

pub(crate) fn no_such_node(node: u16) -> CliError {
    CliError::NotFound(format!("there is no node n{node}; a3 dev ls lists the nodes"))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DevNodeRow {
    pub(crate) node: u16,
    /// `None` if the node is not running.
    pub(crate) pid: Option<u32>,
    /// A constant such as [`RUNNING`], or a description of how the process died.
    pub(crate) state: String,
    #[serde(rename = "http")]
    pub(crate) http_address: String,
    #[serde(rename = "mesh")]
    pub(crate) mesh_address: String,
    pub(crate) data_dir: PathBuf,
    #[serde(rename = "log")]
    pub(crate) log_path: PathBuf,
    /// Whether the node has left the cluster.
    #[serde(rename = "left")]
    pub(crate) has_left: bool,
}

/// Returns the path of the marker file that a node creates when it exits after leaving the cluster.
/// The exit code alone is not enough, because errors such as a missing database use the same one.
pub(crate) fn leave_marker_path(dir: &Path, pid: u32) -> PathBuf {
    dir.join(format!("{pid}.left"))
}
