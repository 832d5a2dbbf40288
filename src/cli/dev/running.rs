//! A cluster while it runs: executes requests, and sends the state to the nodes.
//!
//! Invariants:
//! - Nothing here waits. A client repeats its request until the nodes have the expected state.
//! - A request with a wrong argument changes nothing.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use a3_ports::Clock as _;
use a3_protocol::faults::FaultSet;
use a3_timeline::recording::Moment;
use a3_types::units::show_duration;
use a3_types::{DiskFault, NodeNum};
use serde::Serialize;
use serde_json::Value;
use tokio::time::Instant;

use super::super::reference::glossary;
use super::super::{CliError, output};
use super::cluster::DevCluster;
use super::load::{CountingLoad, GivenPace};
use super::logs::{LogLine, LogReader};
use super::steps::ConsoleSteps;
use super::timeline::service as timeline;
use crate::cli::client::Host;
use crate::cli::dev::lessons::lesson::Lesson;
use crate::cli::dev_control::request::{ControlRequest, FaultKind};
use crate::cli::dev_control::socket::ControlReply;
use crate::cli::dev_control::state::{DevState, PAUSED};
use crate::system::{SystemClock, Tasks};

/// Maximum delay of a slow node. It is far above the timeout of a request.
const DELAY_MAX: Duration = Duration::from_secs(10);
/// Maximum error of a clock. It is far above CLOCK_SKEW_MAX, and below HINT_WINDOW.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(3600);
/// How often the nodes get the state without a request. It has the figures of the load, and a node
/// that has restarted itself needs it.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of lines in the history. Older ones are dropped.
const HISTORY_MAX: usize = 200;

pub(super) struct RunningCluster {
    pub(super) cluster: DevCluster,
    /// The work beside the nodes. Stop it before them.
    pub(super) tasks: Tasks,
    faults: FaultSet,
    drops: BTreeSet<u16>,
    /// The faults and their ends, each with its time of day.
    pub(super) history: VecDeque<String>,
    logs: LogReader,
    load: Option<CountingLoad>,
    steps: ConsoleSteps,
    serial: u64,
    /// When the nodes last got the state.
    sent: Instant,
}

impl RunningCluster {
    /// Lets the nodes begin.
    pub(super) fn new(
        cluster: DevCluster,
        dir: &Path,
        own_lessons: Vec<Lesson>,
    ) -> Result<Self, CliError> {
        let mut running = Self {
            cluster,
            tasks: Tasks::default(),
            faults: FaultSet::default(),
            drops: BTreeSet::new(),
            history: VecDeque::new(),
            logs: LogReader::default(),
            load: None,
            steps: ConsoleSteps::new(dir, own_lessons)?,
            serial: 0,
            sent: Instant::now(),
        };
        // Skips the lines of earlier runs.
        running.logs.read(&running.cluster.rows(), 0);
        running.send_state(true)?;
        Ok(running)
    }

    /// Reports the nodes that have ended, and keeps the others informed.
    pub(super) fn tick(&mut self) -> Result<(), CliError> {
        self.report_ended()?;
        self.show_logs();
        if let Some(load) = &mut self.load {
            load.follow(&self.cluster.rows(), &self.tasks);
        }
        self.keep_informed()
    }

    fn report_ended(&mut self) -> Result<(), CliError> {
        self.cluster.report_ended()?;
        self.record_faults();
        Ok(())
    }

    fn record_faults(&self) {
        let state = DevState {
            nodes: self.cluster.rows(),
            faults: self.faults.clone(),
            ..DevState::default()
        };
        self.cluster.collector.set_faults(timeline::active_faults(&state));
    }

    /// Prints the new log lines that are meant for the terminal.
    pub(super) fn show_logs(&mut self) {
        let lines = self.logs.read(&self.cluster.rows(), usize::MAX);
        lines.iter().filter_map(LogLine::for_terminal).for_each(|text| output::note(&text));
    }

    /// Starts the clients from zero, as soon as their plan is made.
    pub(super) fn start_load(&mut self, pace: GivenPace) {
        let hosts = self.state().running().map(|row| Host::of(row.http.clone())).collect();
        self.load = Some(CountingLoad::new(pace, hosts, &self.tasks));
    }

    pub(super) fn keep_informed(&mut self) -> Result<(), CliError> {
        if self.sent.elapsed() >= SEND_INTERVAL {
            return self.send_state(false);
        }
        self.cluster.flush_pipes();
        Ok(())
    }

    /// A timeline ends at `caught_up`.
    pub(super) fn handle(&mut self, request: ControlRequest, caught_up: Moment) -> ControlReply {
        // A node that has just ended counts as stopped.
        match self.report_ended().and_then(|()| self.reply(request, caught_up)) {
            Ok(document) => ControlReply::Done(document),
            Err(CliError::NotFound(why)) => ControlReply::Missing(why),
            Err(error) => ControlReply::Refused(error.to_string()),
        }
    }

    fn reply(&mut self, request: ControlRequest, caught_up: Moment) -> Result<Value, CliError> {
        let collector = &self.cluster.collector;
        match request {
            ControlRequest::Timeline { key, since_ms } => {
                return document(&timeline::timeline(collector, &key, since_ms, caught_up)?);
            }
            ControlRequest::Keys => return document(&timeline::recent_keys(collector)),
            ControlRequest::Send(sent) => {
                return document(&timeline::send(&sent, &self.state(), &self.tasks)?);
            }
            ControlRequest::Ls => return document(&self.state()),
            ControlRequest::Lessons => return document(&self.steps.lessons),
            ControlRequest::Words => return document(&glossary::words()),
            ControlRequest::StepResult => return document(&self.steps.report()),
            ControlRequest::TakeDrop { node } => return self.take_drop(node).map(Value::Bool),
            _ => {}
        }
        let done = self.execute(&request);
        if let (Ok(()), Some(words)) = (&done, request.words()) {
            self.remember(&words);
            if let Some(load) = &mut self.load {
                load.mark(words);
            }
        }
        // Also after an error: one node may have started before another one failed.
        self.send_state(true)?;
        done.and_then(|()| document(&self.state()))
    }

    fn take_drop(&mut self, node: u16) -> Result<bool, CliError> {
        let had_one = self.drops.remove(&node);
        if had_one {
            let effect = ControlRequest::TakeDrop { node }.effect();
            self.remember(&effect);
            self.send_state(true)?;
            output::line(&effect)?;
        }
        Ok(had_one)
    }

    fn remember(&mut self, what: &str) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        let time = time::Time::MIDNIGHT + Duration::from_millis(SystemClock.wall_ms());
        let (hour, minute, second, ms) = time.as_hms_milli();
        self.history.push_back(format!("{hour:02}:{minute:02}:{second:02}.{ms:03} {what}"));
    }

    fn execute(&mut self, request: &ControlRequest) -> Result<(), CliError> {
        match request {
            ControlRequest::Ls
            | ControlRequest::Lessons
            | ControlRequest::Words
            | ControlRequest::Timeline { .. }
            | ControlRequest::Keys
            | ControlRequest::Send(_)
            | ControlRequest::TakeDrop { .. }
            | ControlRequest::StepResult => return Ok(()),
            ControlRequest::Step { lesson, step } => {
                self.steps.start(*lesson, *step, &self.tasks)?
            }
            ControlRequest::Setup => self.steps.start_setup(&self.tasks)?,
            ControlRequest::Add { zone, weight } => {
                return self.cluster.add(zone.as_deref(), *weight);
            }
            ControlRequest::Start { node } => return self.cluster.start_again(*node),
            ControlRequest::Stop { node } => return self.cluster.stop_one(*node, false),
            ControlRequest::Kill { node } => return self.cluster.stop_one(*node, true),
            ControlRequest::Pause { node } => self.cluster.pause(*node)?,
            ControlRequest::Cut { node, from } => {
                for other in self.others(*node, from)? {
                    self.faults.cut(NodeNum(*node), other);
                }
            }
            ControlRequest::Slow { node, ms } => {
                check_limit("a delay", *ms, DELAY_MAX)?;
                self.faults.set_delay(self.member(*node)?, *ms);
            }
            ControlRequest::Clock { node, ms } => {
                check_limit("the offset of a clock", ms.unsigned_abs(), CLOCK_ERROR_MAX)?;
                self.faults.set_clock(self.member(*node)?, *ms);
            }
            ControlRequest::Disk { node, fault } => {
                self.faults.set_disk(self.member(*node)?, *fault)
            }
            ControlRequest::Drop { node } => self.drops.extend(self.one_or_all(*node)?),
            ControlRequest::Heal { node, from, only } => {
                let before = (self.faults.clone(), self.drops.len());
                let is_paused = self.cluster.rows().iter().any(|row| row.state == PAUSED);
                self.heal(*node, from, *only)?;
                // Each lesson asks for this. Nodes that start again have their own lines.
                if (self.faults.clone(), self.drops.len()) == before && !is_paused {
                    return Ok(());
                }
            }
            ControlRequest::Load { on: true, interval_ms, timeout_ms } => {
                self.start_load(GivenPace::new(*interval_ms, *timeout_ms)?);
            }
            ControlRequest::Load { on: false, .. } => match &mut self.load {
                Some(load) => load.stop(),
                None => return Ok(()),
            },
        }
        output::line(&request.effect())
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
                for other in self.others(node, from)? {
                    self.faults.heal_link(NodeNum(node), other);
                }
                return Ok(());
            }
            _ => return Err(CliError::Usage("`from` needs a `node`, and no `only`".into())),
        }
        self.drops.retain(|other| node.is_some_and(|node| node != *other));
        self.cluster.resume(node);
        self.cluster.revive(node)
    }

    fn heal_kind(&mut self, node: Option<u16>, kind: FaultKind) -> Result<(), CliError> {
        for number in self.one_or_all(node)? {
            let node = NodeNum(number);
            match (kind, self.faults.disk(node)) {
                (FaultKind::Kill | FaultKind::Stop, _) => self.cluster.revive(Some(number))?,
                (FaultKind::Pause, _) => self.cluster.resume(Some(number)),
                (FaultKind::Cut, _) => {
                    for other in self.cluster.rows() {
                        self.faults.heal_link(node, NodeNum(other.node));
                    }
                }
                (FaultKind::Slow, _) => self.faults.set_delay(node, 0),
                (FaultKind::Clock, _) => self.faults.set_clock(node, 0),
                (FaultKind::Fill, Some(DiskFault::Full))
                | (FaultKind::Freeze, Some(DiskFault::Frozen)) => self.faults.set_disk(node, None),
                (FaultKind::Fill | FaultKind::Freeze, _) => {}
                (FaultKind::Drop, _) => drop(self.drops.remove(&number)),
            }
        }
        Ok(())
    }

    /// Returns this node, or all that have not left the cluster.
    fn one_or_all(&self, node: Option<u16>) -> Result<Vec<u16>, CliError> {
        Ok(match node {
            Some(node) => vec![self.member(node)?.0],
            None => {
                self.cluster.rows().iter().filter(|row| !row.left).map(|row| row.node).collect()
            }
        })
    }

    fn member(&self, node: u16) -> Result<NodeNum, CliError> {
        self.cluster.find(node).map(|_| NodeNum(node))
    }

    /// Returns the other ends of some links of a node. An empty list means all its links.
    fn others(&self, node: u16, named: &[u16]) -> Result<Vec<NodeNum>, CliError> {
        self.member(node)?;
        if named.contains(&node) {
            return Err(CliError::Usage(format!("n{node} has no link to itself")));
        }
        let all = self.cluster.rows().into_iter().filter(|row| !row.left && row.node != node);
        let all: Vec<u16> = all.map(|row| row.node).collect();
        match if named.is_empty() { &all[..] } else { named } {
            [] => Err(CliError::Failed(format!("n{node} is the only node, and has no links"))),
            others => others.iter().map(|other| self.member(*other)).collect(),
        }
    }

    pub(super) fn state(&self) -> DevState {
        DevState {
            serial: self.serial,
            nodes: self.cluster.rows(),
            faults: self.faults.clone(),
            drops: self.drops.clone(),
            load: self.load.as_ref().map(CountingLoad::report),
            step: self.steps.progress(),
            setup: self.steps.setup(),
        }
    }

    /// Sends the state to the nodes. Paused nodes get only changes, so that their pipes keep room.
    fn send_state(&mut self, is_change: bool) -> Result<(), CliError> {
        self.record_faults();
        self.serial += 1;
        let line = format!("{}\n", document(&self.state())?);
        self.cluster.send(&line.into(), is_change);
        self.sent = Instant::now();
        Ok(())
    }
}

fn check_limit(what: &str, ms: u64, limit: Duration) -> Result<(), CliError> {
    if Duration::from_millis(ms) > limit {
        return Err(CliError::Usage(format!("{what} can be at most {}", show_duration(limit))));
    }
    Ok(())
}

fn document(value: &impl Serialize) -> Result<Value, CliError> {
    serde_json::to_value(value)
        .map_err(|e| CliError::Failed(format!("cannot format the JSON: {e}")))
}
