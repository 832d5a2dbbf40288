//! The state of a running `a3 dev`. Commands receive it over the control socket, and nodes read it
//! from stdin. The console sees it in the `dev` field of each snapshot.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use a3_protocol::faults::FaultSet;
use serde::{Deserialize, Serialize};

use super::super::CliError;
use super::load_report::LoadReport;

// Values of `DevNodeRow::state`.
pub(in crate::cli) const RUNNING: &str = "running";
pub(in crate::cli) const PAUSED: &str = "paused";
pub(in crate::cli) const STOPPING: &str = "stopping";
pub(in crate::cli) const STOPPED: &str = "stopped";
pub(in crate::cli) const LEFT: &str = "left";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::cli) struct DevState {
    /// Incremented each time the state is sent to the nodes.
    pub(in crate::cli) serial: u64,
    /// The nodes in the order in which they were added.
    pub(in crate::cli) nodes: Vec<DevNodeRow>,
    pub(in crate::cli) faults: FaultSet,
    /// The nodes that will drop the response to their next write.
    #[serde(rename = "drops")]
    pub(in crate::cli) pending_response_drops: BTreeSet<u16>,
    /// `None` until the workload is first started.
    #[serde(rename = "load")]
    pub(in crate::cli) load_report: Option<LoadReport>,
    /// `None` until the console runs a lesson step.
    pub(in crate::cli) step: Option<StepProgress>,
    /// `None` until the console asks to prepare the cluster for the lessons.
    pub(in crate::cli) setup: Option<SetupProgress>,
}

/// The progress of the console's latest request to prepare the cluster for the lessons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct SetupProgress {
    pub(in crate::cli) running: bool,
    pub(in crate::cli) error: Option<String>,
}

/// The lesson step that the console started most recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct StepProgress {
    /// Incremented each time a step starts.
    pub(in crate::cli) run: u64,
    pub(in crate::cli) lesson: usize,
    pub(in crate::cli) step: usize,
    pub(in crate::cli) running: bool,
}

impl DevState {
    /// Whether the workload is still choosing its keys and request rate, which takes a few seconds
    /// at most.
    pub(in crate::cli) fn is_planning_load(&self) -> bool {
        self.load_report.as_ref().is_some_and(|load| load.strategies.is_empty())
    }

    pub(in crate::cli) fn node(&self, node: u16) -> Result<&DevNodeRow, CliError> {
        let row = self.nodes.iter().find(|row| row.node == node);
        row.ok_or_else(|| no_such_node(node))
    }

    /// Returns the nodes that can reply to a request.
    pub(in crate::cli) fn running_nodes(&self) -> impl Iterator<Item = &DevNodeRow> {
        self.nodes.iter().filter(|row| row.state == RUNNING)
    }
}

pub(in crate::cli) fn no_such_node(node: u16) -> CliError {
    CliError::NotFound(format!("there is no node n{node}; a3 dev ls lists the nodes"))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct DevNodeRow {
    pub(in crate::cli) node: u16,
    /// `None` if the node is not running.
    pub(in crate::cli) pid: Option<u32>,
    /// A constant such as [`RUNNING`], or a description of how the process died.
    pub(in crate::cli) state: String,
    #[serde(rename = "http")]
    pub(in crate::cli) http_address: String,
    #[serde(rename = "mesh")]
    pub(in crate::cli) mesh_address: String,
    pub(in crate::cli) data_dir: PathBuf,
    #[serde(rename = "log")]
    pub(in crate::cli) log_path: PathBuf,
    /// Whether the node has left the cluster.
    #[serde(rename = "left")]
    pub(in crate::cli) has_left: bool,
}

/// Returns the path of the marker file that a node creates when it exits after leaving the cluster.
/// The exit code alone is not enough, because errors such as a missing database use the same one.
pub(in crate::cli) fn leave_marker_path(dir: &Path, pid: u32) -> PathBuf {
    dir.join(format!("{pid}.left"))
}
