//! The node processes of a development cluster: starting, watching and stopping them.
//!
//! Invariant: no node outlives this process. If this process exits normally, it stops the nodes. If
//! it is killed, the pipe on each node's stdin closes, and the node stops (`serve --parent-pipe`).
//! Each node has its own process group, so Ctrl-C in the terminal reaches only this process, which
//! then shuts the nodes down cleanly.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use a3_timeline::recording::Collector;
use a3_types::NodeNum;
use a3_types::limits::{MEMBERS_MAX, WEIGHT_MAX, ZONE_BYTES_MAX};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout, timeout_at};

use super::plan::{DevClusterPlan, DevNodePlan, SavedDevNode, local_host, saved_nodes};
use super::process::{
    DevProcess, describe_exit, error_with_log, is_on_path, with_thread_limit_advice,
};
use crate::rest::cluster::ClusterBody;
use crate::system::StopSignals;
use crate::toolkit::client::{Client, fetch};
use crate::toolkit::dev_control::socket::is_discoverable;
use crate::toolkit::dev_control::state::{
    DevNodeRow, LEFT, PAUSED, RUNNING, STOPPED, STOPPING, no_such_node,
};
use crate::toolkit::output::shell::quoted_path;
use crate::toolkit::{CliError, output};

/// How long to wait, in total, for all nodes to become ready.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may take to stop.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the state of the nodes is checked.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the process on an occupied port may take to say which cluster it belongs to.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// How many node numbers `add` tries. A number is skipped if its ports are in use.
const ADD_ATTEMPTS_MAX: u16 = 16;

/// A node, which may or may not be running.
struct DevNode {
    node: DevNodePlan,
    /// The settings that persist when the cluster is restarted.
    saved: SavedDevNode,
    process: Option<DevProcess>,
    /// Describes how the node's previous process exited.
    last_exit: String,
    /// Whether to restart the node as soon as its process exits.
    restart_on_exit: bool,
}

pub(super) struct DevCluster {
    pub(super) binary: PathBuf,
    pub(super) collector: Collector,
    plan: DevClusterPlan,
    members: Vec<DevNode>,
}

impl DevCluster {
    /// Sets up the planned nodes and any that were added in an earlier run, without starting them.
    ///
    /// # Errors
    /// Fails if a port is in use.
    pub(super) fn new(binary: PathBuf, plan: DevClusterPlan) -> Result<Self, CliError> {
        let saved = saved_nodes(&plan.dir)?;
        let added =
            saved.iter().map(|saved| saved.node).filter(|node| *node > plan.initial_node_count);
        let numbers = (1..=plan.initial_node_count).chain(added);
        let mut all =
            numbers.map(|number| plan.plan_node(number)).collect::<Result<Vec<_>, _>>()?;

        // An existing cluster claims its ports only at launch, after `check_original_stopped`.
        let is_existing = all.iter().any(|node| node.member_identity().is_some());

        // Choose all ports before any node starts, because the nodes use each other as seeds.
        let mut members = Vec::new();
        for index in 0..all.len() {
            let mut node = all[index].clone();
            if node.number <= plan.initial_node_count && !is_existing {
                plan.claim_ports(&mut node, &all)?;
            } else {
                plan.choose_mesh_port(&mut node, &all);
            }
            all[index] = node.clone();

            let previous = saved.iter().find(|saved| saved.node == node.number).cloned();
            let fresh = SavedDevNode { node: node.number, ..SavedDevNode::default() };
            members.push(DevNode::new(node, previous.unwrap_or(fresh)));
        }

        // If the previous run left every node stopped, start them anyway. Skip nodes that have left
        // the cluster, because they would exit immediately and cause startup to fail.
        if members.iter().all(|m| m.saved.stopped) {
            let all_left = members.iter().all(|m| m.saved.left);
            for member in &mut members {
                member.saved.stopped = member.saved.left && !all_left;
            }
        }

        Ok(Self { binary, collector: Collector::default(), plan, members })
    }

    /// Checks that the directory is not a copy of a running cluster, for which other ports would be
    /// bad advice. The nodes check this too, but each of them notices only its own original.
    ///
    /// # Errors
    /// Fails if one of the nodes that are about to start is already running.
    pub(super) async fn check_original_stopped(&self) -> Result<(), CliError> {
        let nodes = || self.members.iter().filter(|m| !m.saved.stopped).map(|m| &m.node);
        let Some(cluster) = nodes().find_map(|node| node.member_identity()?.cluster) else {
            return Ok(());
        };

        let ports: BTreeSet<u16> = nodes().flat_map(DevNodePlan::occupied_rest_ports).collect();
        let requests = ports.into_iter().map(local_host).map(|host| async move {
            let client = Client::new();
            let request = fetch::<ClusterBody>(&client, &host, "/cluster");
            let reply = timeout(IDENTIFY_TIMEOUT, request).await.ok()?.ok()?;
            Some((host, reply))
        });

        for (host, reply) in join_all(requests).await.into_iter().flatten() {
            let name = reply.node.to_string();
            if reply.cluster_id == cluster.to_string() && nodes().any(|node| node.name == name) {
                return Err(CliError::Failed(format!(
                    "{name} of the cluster in {} is already running at {host}. A copy of a cluster \
                     cannot run beside its original, even on other ports. Stop the running nodes, \
                     or fill a new cluster with a3 export and a3 import",
                    self.plan.dir.display()
                )));
            }
        }
        Ok(())
    }

    /// Starts every node except those that an earlier run marked as stopped. If one node fails to
    /// start, the others are killed.
    pub(super) fn start(mut self, ca: Option<PathBuf>) -> Result<Self, CliError> {
        self.plan.ca_path = ca;
        for index in 0..self.members.len() {
            if !self.members[index].saved.stopped {
                self.launch(index)?;
            }
        }
        Ok(self)
    }

    fn plans(&self) -> Vec<DevNodePlan> {
        self.members.iter().map(|m| m.node.clone()).collect()
    }

    /// Starts a node's process and returns its PID.
    fn launch(&mut self, index: usize) -> Result<u32, CliError> {
        let mut plans = self.plans();
        let DevNode { node, saved, process, .. } = &mut self.members[index];
        self.plan.claim_ports(node, &plans)?;
        plans[index] = node.clone();

        let arguments = self.plan.node_arguments(node, saved, &plans);
        let has_data = node.data_dir.read_dir().is_ok_and(|mut files| files.next().is_some());
        let result = self.collector.connect(NodeNum(node.number), has_data).and_then(|events| {
            let dir = &self.plan.dir;
            DevProcess::start(
                &self.binary,
                &arguments,
                &node.log_path,
                dir,
                plans.len(),
                events.into(),
            )
        });
        let new_process = result
            .map_err(|e| with_thread_limit_advice(format!("cannot start {}: {e}", node.name)))?;
        Ok(process.insert(new_process).pid)
    }

    /// Returns the running nodes with their process ids.
    pub(super) fn running_nodes(&self) -> impl Iterator<Item = (&DevNodePlan, u32)> {
        self.members.iter().filter_map(|m| Some((&m.node, m.process.as_ref()?.pid)))
    }

    /// Returns the nodes that are stopped but still belong to the cluster.
    pub(super) fn stopped_nodes(&self) -> impl Iterator<Item = &DevNodePlan> {
        self.members.iter().filter(|m| m.process.is_none() && !m.saved.left).map(|m| &m.node)
    }

    pub(super) fn has_left(&self, node: u16) -> bool {
        self.members.iter().any(|m| m.node.number == node && m.saved.left)
    }

    /// Checks that no node has failed during startup.
    ///
    /// # Errors
    /// Fails if a member has exited. The error includes the tail of its log.
    pub(super) fn check_started(&mut self) -> Result<(), CliError> {
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let Some((process, status)) = member.try_wait()? else { continue };
            if !process.take_leave_marker(&self.plan.dir) {
                let message =
                    format!("{} {} while starting", member.node.name, describe_exit(status));
                return Err(error_with_log(&message, &member.node.log_path));
            }

            // The node was removed while it was down, and has only just found out.
            member.saved.stopped = true;
            member.saved.left = true;
            self.save()?;
        }
        Ok(())
    }

    pub(super) fn node_rows(&self) -> Vec<DevNodeRow> {
        self.members.iter().map(DevNode::row).collect()
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut DevProcess> {
        self.members.iter_mut().filter_map(|m| m.process.as_mut())
    }

    /// Writes a line to each node's stdin.
    pub(super) fn send(&mut self, line: &Bytes, include_paused: bool) {
        for process in self.processes() {
            if include_paused || !process.paused {
                process.pipe.send(line.clone());
            }
        }
    }

    pub(super) fn flush_pipes(&mut self) {
        for process in self.processes() {
            process.pipe.flush();
        }
    }

    /// Reports every node that has exited since the last check, and performs pending restarts.
    pub(super) fn reap_exited(&mut self) -> Result<(), CliError> {
        for index in 0..self.members.len() {
            let Some((process, status)) = self.members[index].try_wait()? else { continue };
            let number = self.members[index].node.number;
            let has_left = process.take_leave_marker(&self.plan.dir);
            self.print_exit(&self.members[index].node, &process, status, has_left);

            // Decide whether the next run should leave this node stopped. A node that exited with
            // an error, for example because it left the cluster, would only fail again. A node
            // created by `a3 dev add` also stays stopped if the user stopped it.
            let has_failed = status.code().is_some_and(|code| code != 0);
            let stays_stopped =
                if process.stopping { number > self.plan.initial_node_count } else { has_failed };
            if stays_stopped {
                self.members[index].saved.stopped = true;
                self.members[index].saved.left = has_left;
                self.save()?;
            }

            if std::mem::take(&mut self.members[index].restart_on_exit)
                && let Err(error) = self.start_or_resume(number)
            {
                output::announce(&error.to_string());
            }
        }
        Ok(())
    }

    fn print_exit(
        &self,
        node: &DevNodePlan,
        process: &DevProcess,
        status: ExitStatus,
        has_left: bool,
    ) {
        let name = &node.name;
        let pid = process.pid;
        if process.stopping {
            return output::announce(&format!("{name} (pid {pid}) has stopped"));
        }
        if has_left {
            return output::announce(&format!("{name} (pid {pid}) has left the cluster"));
        }

        let log = node.log_path.display();
        output::announce(&format!(
            "{name} (pid {pid}) {}; its log is {log}",
            describe_exit(status)
        ));
        let command = self.command_line(&format!("start {}", node.number));
        output::announce_verbatim(&format!("  to start it again: {command}"));
    }

    /// Returns an `a3 dev` command for this cluster that the user can paste into a shell.
    pub(super) fn command_line(&self, command: &str) -> String {
        let dir = &self.plan.dir;
        let dir_flag = if is_discoverable(dir) {
            String::new()
        } else {
            format!(" --dir {}", quoted_path(dir))
        };
        let binary =
            if is_on_path(&self.binary) { "a3".to_owned() } else { quoted_path(&self.binary) };
        format!("{binary} dev {command}{dir_flag}")
    }

    fn save(&self) -> Result<(), CliError> {
        let saved: Vec<&SavedDevNode> = self
            .members
            .iter()
            .map(|m| &m.saved)
            .filter(|saved| saved.node > self.plan.initial_node_count || saved.stopped)
            .collect();
        self.plan.save(&saved)
    }

    /// Stops or kills every node. Nodes that are slow to stop are killed after [`STOP_TIMEOUT`], or
    /// sooner if this process receives another stop signal.
    pub(super) async fn stop(&mut self, kill: bool, signals: &mut StopSignals) {
        for process in self.processes() {
            process.stop(kill);
        }

        let deadline = Instant::now() + STOP_TIMEOUT;
        for DevNode { node, process, .. } in &mut self.members {
            let Some(mut process) = process.take() else { continue };
            let stopped = tokio::select! {
                biased;
                result = timeout_at(deadline, process.child.wait()) => result.is_ok(),
                () = signals.next() => false,
            };
            if !stopped {
                output::print_note(&format!("a3: {} did not stop in time; killing it", node.name));
                // This fails only if the process has already exited.
                let _ = process.child.kill().await;
            }
        }
    }

    /// Returns the nodes that the user started by hand and that are still running.
    pub(super) fn manually_started_nodes(&self) -> Vec<&str> {
        let elsewhere = |m: &&DevNode| m.process.is_none() && m.node.is_listening();
        self.members.iter().filter(elsewhere).map(|m| m.node.name.as_str()).collect()
    }
}

/// Handlers for the control requests that start, stop and pause processes.
impl DevCluster {
    /// Returns the node's index in `self.members`.
    pub(super) fn node_index(&self, node: u16) -> Result<usize, CliError> {
        self.members.iter().position(|m| m.node.number == node).ok_or_else(|| no_such_node(node))
    }

    /// Adds and starts a node. It gets the next node number for which the ports are free.
    pub(super) fn add(&mut self, zone: Option<&str>, weight: Option<u32>) -> Result<(), CliError> {
        if zone.is_some_and(|zone| !(1..=ZONE_BYTES_MAX).contains(&zone.len()))
            || weight > Some(WEIGHT_MAX)
        {
            return Err(CliError::Usage(format!(
                "the zone must be 1 to {ZONE_BYTES_MAX} bytes long, and the weight at most \
                 {WEIGHT_MAX}"
            )));
        }

        let node = self.plan_next_node()?;
        let number = node.number;
        let zone = zone.map(str::to_owned);
        let saved = SavedDevNode { node: number, zone, weight, ..SavedDevNode::default() };
        self.members.push(DevNode::new(node, saved));

        let pid = match self.launch(self.members.len() - 1) {
            Ok(pid) => pid,
            Err(error) => {
                self.members.pop();
                return Err(error);
            }
        };
        self.save()?;
        output::announce(&format!("n{number} (pid {pid}) was added"));
        Ok(())
    }

    fn plan_next_node(&self) -> Result<DevNodePlan, CliError> {
        let plans = self.plans();
        let first = plans.iter().map(|node| node.number + 1).max().unwrap_or(1);
        let candidates =
            (first..first + ADD_ATTEMPTS_MAX).filter(|number| usize::from(*number) <= MEMBERS_MAX);

        let mut last_error =
            CliError::Failed(format!("a cluster can have at most {MEMBERS_MAX} nodes"));
        for number in candidates {
            let mut node = self.plan.plan_node(number)?;
            match self.plan.claim_ports(&mut node, &plans) {
                Ok(()) => return Ok(node),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Starts a stopped node, or resumes a paused one.
    pub(super) fn start_or_resume(&mut self, node: u16) -> Result<(), CliError> {
        let index = self.node_index(node)?;
        if let Some(process) = &mut self.members[index].process {
            let pid = process.pid;
            if !process.paused {
                return Err(CliError::Failed(format!("n{node} is already running (pid {pid})")));
            }
            process.resume();
            output::announce(&format!("n{node} (pid {pid}) is running again"));
            return Ok(());
        }

        let pid = self.launch(index)?;
        self.members[index].saved.stopped = false;
        self.members[index].saved.left = false;
        self.save()?;
        output::announce(&format!("n{node} (pid {pid}) was started again"));
        Ok(())
    }

    /// Resumes the given node, or all nodes if `only` is `None`.
    pub(super) fn resume(&mut self, only: Option<u16>) {
        for member in &mut self.members {
            if only.is_none_or(|node| node == member.node.number)
                && let Some(process) = &mut member.process
            {
                process.resume();
            }
        }
    }

    /// Restarts the given node if it is dead, or all dead nodes if `only` is `None`. A node that
    /// has left the cluster stays stopped.
    ///
    /// # Errors
    /// Fails if a node fails to start. The remaining nodes are still started.
    pub(super) fn restart_stopped(&mut self, only: Option<u16>) -> Result<(), CliError> {
        let mut dead = Vec::new();
        for member in &mut self.members {
            if only.is_some_and(|node| node != member.node.number) {
                continue;
            }
            match &member.process {
                Some(process) if process.stopping => member.restart_on_exit = true,
                Some(_) => {}
                None if member.saved.left => {}
                None => dead.push(member.node.number),
            }
        }

        let results: Vec<_> = dead.into_iter().map(|node| self.start_or_resume(node)).collect();
        results.into_iter().collect()
    }

    pub(super) fn stop_one(&mut self, node: u16, kill: bool) -> Result<(), CliError> {
        self.process(node)?.stop(kill);
        Ok(())
    }

    pub(super) fn pause(&mut self, node: u16) -> Result<(), CliError> {
        let process = self.process(node)?;
        if process.stopping {
            return Err(CliError::Failed(format!("n{node} is stopping")));
        }
        process.pause();
        Ok(())
    }

    fn process(&mut self, node: u16) -> Result<&mut DevProcess, CliError> {
        let index = self.node_index(node)?;
        let process = self.members[index].process.as_mut();
        process.ok_or_else(|| CliError::Failed(format!("n{node} is not running")))
    }
}

impl DevNode {
    fn new(node: DevNodePlan, saved: SavedDevNode) -> Self {
        Self { node, saved, process: None, last_exit: STOPPED.to_owned(), restart_on_exit: false }
    }

    /// Returns the process and its exit status, if it has exited since the last check.
    fn try_wait(&mut self) -> Result<Option<(DevProcess, ExitStatus)>, CliError> {
        let Some(process) = &mut self.process else { return Ok(None) };
        let status = process
            .child
            .try_wait()
            .map_err(|e| CliError::Failed(format!("{}: {e}", self.node.name)))?;
        let Some(status) = status else { return Ok(None) };

        self.last_exit = if process.stopping { STOPPED.to_owned() } else { describe_exit(status) };
        Ok(self.process.take().map(|process| (process, status)))
    }

    fn row(&self) -> DevNodeRow {
        DevNodeRow {
            node: self.node.number,
            pid: self.process.as_ref().map(|process| process.pid),
            state: match &self.process {
                Some(process) if process.stopping => STOPPING.to_owned(),
                Some(process) if process.paused => PAUSED.to_owned(),
                Some(_) => RUNNING.to_owned(),
                None if self.saved.left => LEFT.to_owned(),
                None => self.last_exit.clone(),
            },
            http_address: self.node.http_host().to_string(),
            mesh_address: self.node.mesh_address(),
            data_dir: self.node.data_dir.clone(),
            log_path: self.node.log_path.clone(),
            has_left: self.saved.left,
        }
    }
}
