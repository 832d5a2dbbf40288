//! The node processes of a development cluster: starting, watching and stopping them.
//!
//! Invariant: no node outlives this process. If this process exits normally, it stops the nodes. If
//! it is killed, the pipe on each node's stdin closes, and the node stops (`serve --parent-pipe`).
//! Nodes have their own process groups. Ctrl-C in the terminal thus reaches only this process,
//! which stops the nodes in order.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use a3_timeline::recording::Collector;
use a3_types::NodeNum;
use a3_types::limits::{MEMBERS_MAX, WEIGHT_MAX, ZONE_BYTES_MAX};
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::super::{CliError, output};
use super::plan::{DevClusterPlan, DevNodePlan, SavedDevNode, quoted_path};
use super::process::{DevProcess, exit_text, failed, is_a3};
use crate::cli::dev_control::socket::is_found;
use crate::cli::dev_control::state::{
    DevNodeRow, LEFT, PAUSED, RUNNING, STOPPED, STOPPING, left_marker, no_such_node,
};
use crate::system::StopSignals;

/// How long all nodes together may take to become ready.
pub(super) const READY: Duration = Duration::from_secs(60);
/// How long a node may take to stop.
pub(super) const STOP: Duration = Duration::from_secs(10);
/// How often the state of the nodes is checked.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many numbers are tried for an added node. The REST port of a number may be in use.
const NUMBERS: u16 = 16;

/// A node, whether it runs or not.
struct DevNode {
    node: DevNodePlan,
    /// Saved for the next start of the cluster.
    saved: SavedDevNode,
    running: Option<DevProcess>,
    /// How its last process ended.
    ended: String,
    /// Whether it starts again as soon as its process has ended.
    restarts: bool,
}

pub(super) struct DevCluster {
    pub(super) program: PathBuf,
    pub(super) collector: Collector,
    plan: DevClusterPlan,
    members: Vec<DevNode>,
}

impl DevCluster {
    /// Returns the nodes of a plan, with those of an earlier start. None of them runs yet.
    ///
    /// # Errors
    /// If a port is in use.
    pub(super) fn new(program: PathBuf, plan: DevClusterPlan) -> Result<Self, CliError> {
        let saved = plan.saved_nodes()?;
        let added = saved.iter().map(|r| r.node).filter(|node| *node > plan.founders);
        let numbers = (1..=plan.founders).chain(added);
        let mut all = numbers.map(|number| plan.node(number)).collect::<Result<Vec<_>, _>>()?;
        let mut members = Vec::new();
        // All ports are chosen before any node starts, because they are the seeds of the others.
        for at in 0..all.len() {
            let mut node = all[at].clone();
            if node.number <= plan.founders {
                plan.claim_ports(&mut node, &all)?;
            } else {
                plan.choose_mesh_port(&mut node, &all);
            }
            all[at] = node.clone();
            let before = saved.iter().find(|r| r.node == node.number).cloned();
            let fresh = SavedDevNode { node: node.number, ..SavedDevNode::default() };
            members.push(DevNode::new(node, before.unwrap_or(fresh)));
        }
        if members.iter().all(|m| m.saved.stopped) {
            // A node that has left would end again, and the start would fail.
            let all_left = members.iter().all(|m| m.saved.left);
            members.iter_mut().for_each(|m| m.saved.stopped = m.saved.left && !all_left);
        }
        Ok(Self { program, collector: Collector::default(), plan, members })
    }

    /// Starts all nodes, except those that are saved as stopped. If all are, it starts all. If a
    /// start fails, the nodes that already run are killed.
    pub(super) fn start(mut self, ca: Option<PathBuf>) -> Result<Self, CliError> {
        self.plan.ca = ca;
        for at in 0..self.members.len() {
            if !self.members[at].saved.stopped {
                self.launch(at)?;
            }
        }
        Ok(self)
    }

    fn plans(&self) -> Vec<DevNodePlan> {
        self.members.iter().map(|m| m.node.clone()).collect()
    }

    /// Starts a node that does not run.
    fn launch(&mut self, at: usize) -> Result<u32, CliError> {
        let mut all = self.plans();
        let DevNode { node, saved, running, .. } = &mut self.members[at];
        self.plan.claim_ports(node, &all)?;
        all[at] = node.clone();
        let arguments = self.plan.arguments(node, saved, &all);
        let has_data = node.data_dir.read_dir().is_ok_and(|mut files| files.next().is_some());
        let started = self.collector.connect(NodeNum(node.number), has_data).and_then(|events| {
            let dir = &self.plan.dir;
            DevProcess::start(&self.program, &arguments, &node.log, dir, all.len(), events.into())
        });
        let process =
            started.map_err(|e| CliError::Failed(format!("cannot start {}: {e}", node.name)))?;
        Ok(running.insert(process).pid)
    }

    /// Returns the running nodes with their process ids.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&DevNodePlan, u32)> {
        self.members.iter().filter_map(|m| Some((&m.node, m.running.as_ref()?.pid)))
    }

    /// Returns the nodes that do not run, and could.
    pub(super) fn stopped(&self) -> impl Iterator<Item = &DevNodePlan> {
        self.members.iter().filter(|m| m.running.is_none() && !m.saved.left).map(|m| &m.node)
    }

    /// Checks that no node has ended while the cluster starts.
    ///
    /// # Errors
    /// If one has. The text contains the end of its log.
    pub(super) fn check_started(&mut self) -> Result<(), CliError> {
        for member in &mut self.members {
            if let Some((_, status)) = member.try_wait()? {
                let what = format!("{} {} while starting", member.node.name, exit_text(status));
                return Err(failed(&what, &member.node.log));
            }
        }
        Ok(())
    }

    pub(super) fn rows(&self) -> Vec<DevNodeRow> {
        self.members.iter().map(DevNode::row).collect()
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut DevProcess> {
        self.members.iter_mut().filter_map(|m| m.running.as_mut())
    }

    /// Sends a line to the nodes.
    pub(super) fn send(&mut self, line: &Bytes, also_paused: bool) {
        let readers = self.processes().filter(|process| also_paused || !process.paused);
        readers.for_each(|process| process.pipe.send(line.clone()));
    }

    pub(super) fn flush_pipes(&mut self) {
        self.processes().for_each(|process| process.pipe.flush());
    }

    /// Reports every node that has ended since the last check.
    pub(super) fn report_ended(&mut self) -> Result<(), CliError> {
        for at in 0..self.members.len() {
            let Some((process, status)) = self.members[at].try_wait()? else { continue };
            let DevNodePlan { name, number, log, .. } = &self.members[at].node;
            let pid = process.pid;
            let has_left = std::fs::remove_file(left_marker(&self.plan.dir, pid)).is_ok();
            if process.stopping {
                output::line(&format!("{name} (pid {pid}) has stopped"))?;
            } else if has_left {
                output::line(&format!("{name} (pid {pid}) has left the cluster"))?;
            } else {
                let (how, log) = (exit_text(status), log.display());
                output::line(&format!("{name} (pid {pid}) {how}; its log is {log}"))?;
                let again = self.command_line(&format!("start {number}"));
                output::verbatim(&format!("  to start it again: {again}"))?;
            }
            // A node that failed, for example because it left the cluster, would also fail at the
            // next start. It is therefore saved as stopped. So is an added node that was stopped.
            let has_failed = status.code().is_some_and(|code| code != 0);
            let stays_stopped =
                if process.stopping { *number > self.plan.founders } else { has_failed };
            if stays_stopped {
                self.members[at].saved.stopped = true;
                self.members[at].saved.left = has_left;
                self.save()?;
            }
            if std::mem::take(&mut self.members[at].restarts)
                && let Err(error) = self.start_again(self.members[at].node.number)
            {
                output::line(&error.to_string())?;
            }
        }
        Ok(())
    }

    /// Returns a command for this cluster, to paste into a shell.
    pub(super) fn command_line(&self, command: &str) -> String {
        let dir = &self.plan.dir;
        let which =
            if is_found(dir) { String::new() } else { format!(" --dir {}", quoted_path(dir)) };
        let program =
            if is_a3(&self.program) { "a3".to_owned() } else { quoted_path(&self.program) };
        format!("{program} dev {command}{which}")
    }

    fn save(&self) -> Result<(), CliError> {
        let all = self.members.iter().map(|m| &m.saved);
        let saved: Vec<&SavedDevNode> =
            all.filter(|r| r.node > self.plan.founders || r.stopped).collect();
        self.plan.save(&saved)
    }

    /// Stops or kills every node. Kills those that still run after [`STOP`] or a further signal.
    pub(super) async fn stop(&mut self, kill: bool, signals: &mut StopSignals) {
        self.processes().for_each(|process| process.stop(kill));
        let deadline = Instant::now() + STOP;
        for DevNode { node, running, .. } in &mut self.members {
            let Some(mut running) = running.take() else { continue };
            let stopped = tokio::select! {
                biased;
                waited = timeout_at(deadline, running.child.wait()) => waited.is_ok(),
                () = signals.next() => false,
            };
            if !stopped {
                output::note(&format!("a3: {} did not stop in time; killing it", node.name));
                // This fails only if the process has already ended.
                let _ = running.child.kill().await;
            }
        }
    }

    /// Returns the nodes that were started by hand and still run.
    pub(super) fn running_elsewhere(&self) -> Vec<&str> {
        let elsewhere = |m: &&DevNode| m.running.is_none() && m.node.is_listening();
        self.members.iter().filter(elsewhere).map(|m| m.node.name.as_str()).collect()
    }
}

/// The requests that concern processes.
impl DevCluster {
    /// Returns the index of a node.
    pub(super) fn find(&self, node: u16) -> Result<usize, CliError> {
        self.members.iter().position(|m| m.node.number == node).ok_or_else(|| no_such_node(node))
    }

    /// Adds a node with the next number whose ports are free.
    pub(super) fn add(&mut self, zone: Option<&str>, weight: Option<u32>) -> Result<(), CliError> {
        if zone.is_some_and(|zone| !(1..=ZONE_BYTES_MAX).contains(&zone.len()))
            || weight > Some(WEIGHT_MAX)
        {
            return Err(CliError::Usage(format!(
                "a zone must have 1 to {ZONE_BYTES_MAX} bytes, and a weight must be at most {WEIGHT_MAX}"
            )));
        }
        let beside = self.plans();
        let first = beside.iter().map(|node| node.number + 1).max().unwrap_or(1);
        let mut taken = CliError::Failed(format!("a cluster can have at most {MEMBERS_MAX} nodes"));
        for number in (first..first + NUMBERS).filter(|number| usize::from(*number) <= MEMBERS_MAX)
        {
            let added = SavedDevNode {
                node: number,
                zone: zone.map(str::to_owned),
                weight,
                ..SavedDevNode::default()
            };
            let mut node = self.plan.node(number)?;
            if let Err(error) = self.plan.claim_ports(&mut node, &beside) {
                taken = error;
                continue;
            }
            self.members.push(DevNode::new(node, added));
            let at = self.members.len() - 1;
            let pid = self.launch(at).inspect_err(|_| drop(self.members.pop()))?;
            self.save()?;
            return output::line(&format!("n{number} (pid {pid}) was added"));
        }
        Err(taken)
    }

    /// Starts a node that does not run, or resumes a paused one.
    pub(super) fn start_again(&mut self, node: u16) -> Result<(), CliError> {
        let at = self.find(node)?;
        if let Some(process) = &mut self.members[at].running {
            let pid = process.pid;
            if !process.paused {
                return Err(CliError::Failed(format!("n{node} is already running (pid {pid})")));
            }
            process.resume();
            return output::line(&format!("n{node} (pid {pid}) is running again"));
        }
        let pid = self.launch(at)?;
        (self.members[at].saved.stopped, self.members[at].saved.left) = (false, false);
        self.save()?;
        output::line(&format!("n{node} (pid {pid}) was started again"))
    }

    /// Lets one paused node continue, or all.
    pub(super) fn resume(&mut self, only: Option<u16>) {
        let members = self.members.iter_mut().filter(|m| only.is_none_or(|n| n == m.node.number));
        members.filter_map(|m| m.running.as_mut()).for_each(DevProcess::resume);
    }

    /// Starts one dead node, or all. A node that has left the cluster stays stopped.
    ///
    /// # Errors
    /// The first node that cannot start. The others start all the same.
    pub(super) fn revive(&mut self, only: Option<u16>) -> Result<(), CliError> {
        let mut dead = Vec::new();
        for member in &mut self.members {
            match &mut member.running {
                _ if only.is_some_and(|node| node != member.node.number) => {}
                Some(process) if process.stopping => member.restarts = true,
                Some(_) => {}
                None if member.saved.left => {}
                None => dead.push(member.node.number),
            }
        }
        let started: Vec<_> = dead.into_iter().map(|node| self.start_again(node)).collect();
        started.into_iter().collect()
    }

    pub(super) fn stop_one(&mut self, node: u16, kill: bool) -> Result<(), CliError> {
        self.process(node).map(|process| process.stop(kill))
    }

    pub(super) fn pause(&mut self, node: u16) -> Result<(), CliError> {
        match self.process(node)? {
            process if process.stopping => Err(CliError::Failed(format!("n{node} is stopping"))),
            process => {
                process.pause();
                Ok(())
            }
        }
    }

    fn process(&mut self, node: u16) -> Result<&mut DevProcess, CliError> {
        let at = self.find(node)?;
        let running = self.members[at].running.as_mut();
        running.ok_or_else(|| CliError::Failed(format!("n{node} is not running")))
    }
}

impl DevNode {
    fn new(node: DevNodePlan, saved: SavedDevNode) -> Self {
        Self { node, saved, running: None, ended: STOPPED.to_owned(), restarts: false }
    }

    /// Returns the process if it has ended since the last check, and how it ended.
    fn try_wait(&mut self) -> Result<Option<(DevProcess, ExitStatus)>, CliError> {
        let Some(running) = &mut self.running else { return Ok(None) };
        let status = running
            .child
            .try_wait()
            .map_err(|e| CliError::Failed(format!("{}: {e}", self.node.name)))?;
        let Some(status) = status else { return Ok(None) };
        self.ended = if running.stopping { STOPPED.to_owned() } else { exit_text(status) };
        Ok(self.running.take().map(|running| (running, status)))
    }

    fn row(&self) -> DevNodeRow {
        DevNodeRow {
            node: self.node.number,
            pid: self.running.as_ref().map(|running| running.pid),
            state: match &self.running {
                Some(running) if running.stopping => STOPPING.to_owned(),
                Some(running) if running.paused => PAUSED.to_owned(),
                Some(_) => RUNNING.to_owned(),
                None if self.saved.left => LEFT.to_owned(),
                None => self.ended.clone(),
            },
            http: self.node.http().to_string(),
            mesh: self.node.mesh(),
            data_dir: self.node.data_dir.clone(),
            log: self.node.log.clone(),
            left: self.saved.left,
        }
    }
}
