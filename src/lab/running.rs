//! Executes control requests on a running cluster, and sends the resulting state to the nodes.
//!
//! Invariants:
//! - Nothing here waits. Instead, clients poll until the nodes reach the expected state.
//! - A request with an invalid argument changes nothing.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use a3_ports::{Clock as _, Spawn as _};
use a3_protocol::faults::FaultSet;
use a3_timeline::recording::Moment;
use a3_types::units::format_duration;
use a3_types::{DiskFault, NodeNum};
use serde::Serialize;
use serde_json::Value;
use tokio::time::Instant;

use super::cluster::DevCluster;
use super::load::{CounterWorkload, PaceOverrides};
use super::logs::{LogLine, LogReader, rotate_if_large};
use super::steps::ConsoleStepRunner;
use super::temp_cleaners;
use super::timeline::service as timeline;
use crate::lab::lessons::lesson::Lesson;
use crate::rest::date::rfc3339;
use crate::system::{SystemClock, Tasks};
use crate::toolkit::client::Host;
use crate::toolkit::dev_control::request::{ControlRequest, FaultKind};
use crate::toolkit::dev_control::socket::ControlReply;
use crate::toolkit::dev_control::state::{DevState, PAUSED};
use crate::toolkit::glossary;
use crate::toolkit::{CliError, output};

/// The longest delay that can be injected. It is far above the request timeout.
const INJECTED_DELAY_MAX: Duration = Duration::from_secs(10);
/// The largest clock offset that can be injected. It is far more than the skew that nodes tolerate
/// (`CLOCK_SKEW_MAX`), but less than the lifetime of a hint (`HINT_WINDOW`).
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(3600);
/// How often the state is resent to the nodes. This keeps the workload statistics fresh, and
/// informs nodes that have restarted themselves.
const STATE_RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of entries in the fault history. Older ones are dropped.
const FAULT_HISTORY_ENTRIES_MAX: usize = 200;

pub(super) struct RunningCluster {
    pub(super) cluster: DevCluster,
    /// Background tasks, which must be stopped before the nodes are.
    pub(super) tasks: Tasks,
    faults: FaultSet,
    pending_response_drops: BTreeSet<u16>,
    /// A timestamped log of the faults that were injected and healed.
    pub(super) history: VecDeque<String>,
    logs: LogReader,
    load: Option<CounterWorkload>,
    steps: ConsoleStepRunner,
    state_version: u64,
    state_sent_at: Instant,
}

impl RunningCluster {
    /// Takes over the cluster and sends the initial state, which each node needs before it can
    /// start.
    pub(super) fn new(
        cluster: DevCluster,
        dir: &Path,
        custom_lessons: Vec<Lesson>,
    ) -> Result<Self, CliError> {
        let mut running = Self {
            cluster,
            tasks: Tasks::default(),
            faults: FaultSet::default(),
            pending_response_drops: BTreeSet::new(),
            history: VecDeque::new(),
            logs: LogReader::default(),
            load: None,
            steps: ConsoleStepRunner::new(dir, custom_lessons)?,
            state_version: 0,
            state_sent_at: Instant::now(),
        };

        running.tasks.spawn(Box::pin(temp_cleaners::protect(dir.to_owned())));

        // Skip the log lines from earlier runs.
        running.logs.read(&running.cluster.node_rows(), 0);
        running.send_state(true)?;
        Ok(running)
    }

    /// Does the periodic housekeeping for the node processes, their logs and the workload.
    pub(super) fn tick(&mut self) -> Result<(), CliError> {
        self.reap_exited()?;
        self.show_logs();
        for row in self.cluster.node_rows() {
            // A log that cannot be rotated is no reason to stop the cluster.
            let _ = rotate_if_large(&row.log_path);
        }

        if let Some(load) = &mut self.load {
            load.update_clients(&self.cluster.node_rows(), &self.tasks);
        }
        self.sync_state()
    }

    fn reap_exited(&mut self) -> Result<(), CliError> {
        self.cluster.reap_exited()?;

        // The faults of a node that has left affect nothing, so they must not be listed any more.
        for row in self.cluster.node_rows().iter().filter(|row| row.has_left) {
            self.faults.heal_node(NodeNum(row.node));
            self.pending_response_drops.remove(&row.node);
        }
        self.record_faults();
        Ok(())
    }

    /// Returns the part of the state that affects all clients: the nodes and their faults. Dropped
    /// responses are not included, because the workload is exempt from them.
    fn nodes_and_faults(&self) -> DevState {
        DevState {
            nodes: self.cluster.node_rows(),
            faults: self.faults.clone(),
            ..DevState::default()
        }
    }

    fn describe_faults(&self) -> Vec<String> {
        let active = timeline::active_faults(&self.nodes_and_faults());
        let drops = self.pending_response_drops.iter();
        let drops = drops.map(|node| ControlRequest::Drop { node: Some(*node) }.describe_effect());
        active.into_iter().map(|fault| fault.text).chain(drops).collect()
    }

    /// Tells the timeline collector which faults are currently active, and which nodes have left.
    fn record_faults(&self) {
        let state = self.nodes_and_faults();
        self.cluster.collector.set_faults(timeline::active_faults(&state));
        for row in state.nodes.iter().filter(|row| row.has_left) {
            self.cluster.collector.remove_member(NodeNum(row.node));
        }
    }

    /// Prints the new log lines that are meant for the terminal.
    pub(super) fn show_logs(&mut self) {
        let lines = self.logs.read(&self.cluster.node_rows(), usize::MAX);
        for text in lines.iter().filter_map(LogLine::format_for_terminal) {
            output::print_note(&text);
        }
    }

    /// Starts a new workload with fresh statistics, replacing any previous one.
    pub(super) fn start_load(&mut self, pace: PaceOverrides) {
        let hosts = self
            .state()
            .running_nodes()
            .map(|row| Host::from_address(row.http_address.clone()))
            .collect();
        self.load = Some(CounterWorkload::new(pace, hosts, &self.tasks));
    }

    /// Resends the state to the nodes if the resend interval has elapsed. Otherwise, flushes any
    /// data that did not fit into their pipes earlier.
    pub(super) fn sync_state(&mut self) -> Result<(), CliError> {
        if self.state_sent_at.elapsed() >= STATE_RESEND_INTERVAL {
            return self.send_state(false);
        }
        self.cluster.flush_pipes();
        Ok(())
    }

    /// Handles a control request. If it asks for a timeline, events after `cutoff` are omitted.
    pub(super) fn handle(&mut self, request: ControlRequest, cutoff: Moment) -> ControlReply {
        // Check for exited processes first, so that a node that has just died counts as stopped.
        match self.reap_exited().and_then(|()| self.reply(request, cutoff)) {
            Ok(reply) => ControlReply::Done(reply),
            Err(CliError::NotFound(reason)) => ControlReply::Missing(reason),
            Err(error) => ControlReply::Refused(error.to_string()),
        }
    }

    fn reply(&mut self, request: ControlRequest, cutoff: Moment) -> Result<Value, CliError> {
        let collector = &self.cluster.collector;
        match request {
            ControlRequest::Timeline { key, since_ms, all } => {
                to_json(&timeline::timeline(collector, &key, since_ms, all, cutoff)?)
            }
            ControlRequest::Keys => to_json(&timeline::recent_keys(collector)),
            ControlRequest::Send(request) => {
                to_json(&timeline::send(&request, &self.state(), &self.tasks)?)
            }
            ControlRequest::Ls => to_json(&self.state()),
            ControlRequest::Lessons => to_json(&self.steps.lessons),
            ControlRequest::Words => to_json(&glossary::glossary_entries()),
            ControlRequest::StepResult => to_json(&self.steps.report()),
            ControlRequest::TakeDrop { node } => {
                self.take_pending_response_drop(node).map(Value::Bool)
            }
            _ => {
                self.apply_change(&request)?;
                to_json(&self.state())
            }
        }
    }

    /// Executes a request that changes the cluster, records it, and informs the nodes.
    fn apply_change(&mut self, request: &ControlRequest) -> Result<(), CliError> {
        let before = self.nodes_and_faults();
        let result = self.execute(request);
        if result.is_ok()
            && let Some(subcommand) = request.subcommand()
        {
            self.add_to_history(&subcommand);
            if self.nodes_and_faults() != before
                && let Some(load) = &mut self.load
            {
                load.add_fault_mark(subcommand);
            }
        }

        // Send the state even after an error: one node may have started before another failed.
        self.send_state(true)?;
        result
    }

    fn take_pending_response_drop(&mut self, node: u16) -> Result<bool, CliError> {
        let was_pending = self.pending_response_drops.remove(&node);
        if was_pending {
            let effect = ControlRequest::TakeDrop { node }.describe_effect();
            self.add_to_history(&effect);
            self.send_state(true)?;
            output::announce(&effect);
        }
        Ok(was_pending)
    }

    fn add_to_history(&mut self, description: &str) {
        if self.history.len() == FAULT_HISTORY_ENTRIES_MAX {
            self.history.pop_front();
        }

        let now = rfc3339(SystemClock.wall_ms());
        let (_date, time) = now.trim_end_matches('Z').split_once('T').unwrap_or_default();
        self.history.push_back(format!("{time} {description}"));
    }

    /// Executes a request and prints its effect.
    fn execute(&mut self, request: &ControlRequest) -> Result<(), CliError> {
        match request {
            // Already handled by `reply`.
            ControlRequest::Ls
            | ControlRequest::Lessons
            | ControlRequest::Words
            | ControlRequest::Timeline { .. }
            | ControlRequest::Keys
            | ControlRequest::Send(_)
            | ControlRequest::TakeDrop { .. }
            | ControlRequest::StepResult => return Ok(()),

            ControlRequest::Step(step) => self.steps.start(step, &self.tasks)?,
            ControlRequest::EndLesson { run } => return self.steps.end_run(*run),
            ControlRequest::Setup => self.steps.start_setup(&self.tasks)?,

            // `DevCluster` prints its own messages when a process starts or exits.
            ControlRequest::Add { zone, weight } => {
                return self.cluster.add(zone.as_deref(), *weight);
            }
            ControlRequest::Start { node } => return self.cluster.start_or_resume(*node),
            ControlRequest::Stop { node } => return self.cluster.stop_one(*node, false),
            ControlRequest::Kill { node } => return self.cluster.stop_one(*node, true),

            ControlRequest::Pause { node } => self.cluster.pause(*node)?,
            ControlRequest::Cut { node, from } => {
                for other in self.select_peers(*node, from)? {
                    self.faults.cut(NodeNum(*node), other);
                }
            }
            ControlRequest::Slow { node, ms } => {
                check_limit("a delay", *ms, INJECTED_DELAY_MAX)?;
                self.faults.set_delay(self.member(*node)?, *ms);
            }
            ControlRequest::Clock { node, ms } => {
                check_limit("a clock offset", ms.unsigned_abs(), CLOCK_OFFSET_MAX)?;
                self.faults.set_clock_offset(self.member(*node)?, *ms);
            }
            ControlRequest::Disk { node, fault } => {
                self.faults.set_disk_fault(self.member(*node)?, *fault)
            }
            ControlRequest::Drop { node } => {
                self.pending_response_drops.extend(self.select_nodes(*node)?)
            }
            ControlRequest::Heal { node, from, only } => {
                let before = (self.faults.clone(), self.pending_response_drops.len());
                let was_any_paused = self.cluster.node_rows().iter().any(|row| row.state == PAUSED);
                self.heal(*node, from, *only)?;

                // Print nothing if there were no faults to clear, which is common because every
                // lesson starts with `a3 dev heal`. Node restarts are reported elsewhere.
                if (self.faults.clone(), self.pending_response_drops.len()) == before
                    && !was_any_paused
                {
                    return Ok(());
                }
            }

            ControlRequest::Load { on: true, interval_ms, timeout_ms } => {
                self.start_load(PaceOverrides::new(*interval_ms, *timeout_ms)?);
            }
            ControlRequest::Load { on: false, .. } => match &mut self.load {
                Some(load) => load.stop(),
                None => return Ok(()),
            },
        }

        output::announce(&request.describe_effect());
        Ok(())
    }

    fn heal(
        &mut self,
        node: Option<u16>,
        from: &[u16],
        only: Option<FaultKind>,
    ) -> Result<(), CliError> {
        match (node, from, only) {
            (_, [], Some(kind)) => return self.heal_kind(node, kind),
            (None, [], None) => self.faults = FaultSet::default(),
            (Some(node), [], None) => self.faults.heal_node(self.member(node)?),
            (Some(node), from, None) => {
                for other in self.select_peers(node, from)? {
                    self.faults.heal_link(NodeNum(node), other);
                }
                return Ok(());
            }
            _ => {
                let reason = "`from` requires `node` and cannot be combined with `only`";
                return Err(CliError::Usage(reason.into()));
            }
        }

        self.pending_response_drops.retain(|other| node.is_some_and(|node| node != *other));
        self.cluster.resume(node);
        self.cluster.restart_stopped(node)
    }

    fn heal_kind(&mut self, node: Option<u16>, kind: FaultKind) -> Result<(), CliError> {
        for number in self.select_nodes(node)? {
            let node = NodeNum(number);
            match (kind, self.faults.disk(node)) {
                (FaultKind::Kill | FaultKind::Stop, _) => {
                    self.cluster.restart_stopped(Some(number))?
                }
                (FaultKind::Pause, _) => self.cluster.resume(Some(number)),
                (FaultKind::Cut, _) => {
                    for other in self.cluster.node_rows() {
                        self.faults.heal_link(node, NodeNum(other.node));
                    }
                }
                (FaultKind::Slow, _) => self.faults.set_delay(node, 0),
                (FaultKind::Clock, _) => self.faults.set_clock_offset(node, 0),
                (FaultKind::Fill, Some(DiskFault::Full))
                | (FaultKind::Freeze, Some(DiskFault::Frozen)) => {
                    self.faults.set_disk_fault(node, None)
                }
                (FaultKind::Fill | FaultKind::Freeze, _) => {}
                (FaultKind::Drop, _) => {
                    self.pending_response_drops.remove(&number);
                }
            }
        }
        Ok(())
    }

    /// Returns the given node, or all current members if `node` is `None`.
    fn select_nodes(&self, node: Option<u16>) -> Result<Vec<u16>, CliError> {
        Ok(match node {
            Some(node) => vec![self.member(node)?.0],
            None => self
                .cluster
                .node_rows()
                .iter()
                .filter(|row| !row.has_left)
                .map(|row| row.node)
                .collect(),
        })
    }

    fn member(&self, node: u16) -> Result<NodeNum, CliError> {
        self.cluster.node_index(node).map(|_| NodeNum(node))
    }

    /// Validates and returns the peers listed in `from`. An empty list means all of `node`'s peers.
    fn select_peers(&self, node: u16, from: &[u16]) -> Result<Vec<NodeNum>, CliError> {
        self.member(node)?;
        if from.contains(&node) {
            return Err(CliError::Usage(format!("n{node} has no link to itself")));
        }

        let mut peers = from.to_vec();
        if peers.is_empty() {
            peers = self.select_nodes(None)?;
            peers.retain(|peer| *peer != node);
        }
        if peers.is_empty() {
            return Err(CliError::Failed(format!("n{node} is the only node, so it has no links")));
        }

        peers.into_iter().map(|peer| self.member(peer)).collect()
    }

    pub(super) fn state(&self) -> DevState {
        DevState {
            serial: self.state_version,
            nodes: self.cluster.node_rows(),
            faults: self.faults.clone(),
            pending_response_drops: self.pending_response_drops.clone(),
            fault_descriptions: self.describe_faults(),
            load_report: self.load.as_ref().map(CounterWorkload::report),
            lesson_run: self.steps.run_id,
            step: self.steps.progress(),
            setup: self.steps.setup_progress(),
        }
    }

    /// Sends the state to the nodes. Paused nodes are skipped unless `is_change` is set, because
    /// periodic updates would fill up their pipes.
    fn send_state(&mut self, is_change: bool) -> Result<(), CliError> {
        self.record_faults();
        self.state_version += 1;
        let line = format!("{}\n", to_json(&self.state())?);
        self.cluster.send(&line.into(), is_change);
        self.state_sent_at = Instant::now();
        Ok(())
    }
}

fn check_limit(description: &str, ms: u64, limit: Duration) -> Result<(), CliError> {
    if Duration::from_millis(ms) > limit {
        return Err(CliError::Usage(format!(
            "{description} must be at most {}",
            format_duration(limit)
        )));
    }
    Ok(())
}

fn to_json(value: &impl Serialize) -> Result<Value, CliError> {
    serde_json::to_value(value)
        .map_err(|e| CliError::Failed(format!("cannot serialize to JSON: {e}")))
}
