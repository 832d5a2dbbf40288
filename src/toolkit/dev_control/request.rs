//! The requests that commands and the console send to a running `a3 dev`.
//!
//! Invariant: no request contains a shell command. The web console can send any of these requests,
//! and a web page must not be able to run arbitrary commands.

use std::time::Duration;

use a3_protocol::faults::FaultDescription;
use a3_types::units::format_duration;
use a3_types::{DiskFault, NodeNum};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A kind of fault, named after the command that injects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FaultKind {
    Kill,
    Stop,
    Pause,
    Cut,
    Slow,
    Clock,
    Fill,
    Freeze,
    Drop,
}

impl FaultKind {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// A request to `a3 dev`. Unless noted otherwise, the reply is the resulting cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum ControlRequest {
    /// Returns the state without changing it.
    Ls,
    /// Adds a node and starts it.
    Add { zone: Option<String>, weight: Option<u32> },
    /// Starts a stopped node, or resumes a paused one.
    Start { node: u16 },
    /// Sends SIGTERM.
    Stop { node: u16 },
    /// Sends SIGKILL.
    Kill { node: u16 },
    /// Sends SIGSTOP.
    Pause { node: u16 },
    /// Cuts a node off from the nodes in `from`, or from all others if `from` is empty.
    Cut {
        node: u16,
        #[serde(default)]
        from: Vec<u16>,
    },
    /// Delays each message to or from a node.
    Slow { node: u16, ms: u64 },
    /// Sets a node's clock forward or back.
    Clock { node: u16, ms: i64 },
    /// Injects or clears a disk fault.
    Disk { node: u16, fault: Option<DiskFault> },
    /// Makes one node, or every node, drop the response to its next write.
    Drop { node: Option<u16> },
    /// Consumes a node's pending `Drop` fault, and returns whether there was one.
    TakeDrop { node: u16 },
    /// Clears all faults, only the faults on `node`, or only the cuts between `node` and `from`.
    Heal {
        node: Option<u16>,
        #[serde(default)]
        from: Vec<u16>,
        /// Clears only faults of this kind.
        #[serde(skip_serializing_if = "Option::is_none")]
        only: Option<FaultKind>,
    },
    /// Starts the workload with fresh statistics, or stops it.
    Load { on: bool, interval_ms: Option<u64>, timeout_ms: Option<u64> },
    /// Returns the built-in lessons and any that were added with `a3 dev --lesson`.
    Lessons,
    /// Returns the glossary.
    Words,
    /// Starts a lesson step.
    Step(StepRequest),
    /// Ends this run of a lesson, or whichever is current, and cancels its step.
    EndLesson { run: Option<u64> },
    /// Starts preparing the cluster for the lessons.
    Setup,
    /// Returns the steps of the console's current run, and their results so far.
    StepResult,
    /// Returns the timeline of a percent-encoded key, and optionally its SVG diagram.
    Timeline {
        key: String,
        since_ms: Option<u64>,
        /// Whether the diagram shows every recent event, rather than the story. If this is absent,
        /// no diagram is drawn.
        #[serde(skip_serializing_if = "Option::is_none")]
        all: Option<bool>,
    },
    /// Returns the most recently used keys.
    Keys,
    /// Sends a client request in the background, and returns null.
    Send(ConsoleRequest),
}

/// A lesson step to run. Lessons are numbered from 1, and steps from 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StepRequest {
    pub(crate) lesson: usize,
    pub(crate) step: usize,
    /// The run that the step continues. The first step needs none, because it begins a new one.
    pub(crate) run: Option<u64>,
    /// The option that the learner chose, if the step has a question.
    pub(crate) guess: Option<usize>,
}

/// A client request that `a3 dev` sends to a node on behalf of the console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConsoleRequest {
    pub(crate) node: u16,
    pub(crate) method: String,
    /// The percent-encoded key.
    pub(crate) key: String,
    pub(crate) level: Option<String>,
    pub(crate) value: Option<String>,
    pub(crate) if_match: Option<String>,
    #[serde(default)]
    pub(crate) if_absent: bool,
    pub(crate) ttl: Option<String>,
}

impl ControlRequest {
    /// Returns the equivalent `a3 dev` subcommand, if the request changes the nodes or the faults.
    pub(crate) fn subcommand(&self) -> Option<String> {
        let links = |verb: &str, node: &u16, from: &[u16]| {
            let others: Vec<String> = from.iter().map(|other| format!("n{other}")).collect();
            format!("{verb} n{node} {}", others.join(",")).trim_end().to_owned()
        };

        Some(match self {
            Self::Add { .. } => "add".into(),
            Self::Start { node } => format!("start n{node}"),
            Self::Stop { node } => format!("stop n{node}"),
            Self::Kill { node } => format!("kill n{node}"),
            Self::Pause { node } => format!("pause n{node}"),
            Self::Cut { node, from } => links("cut", node, from),
            Self::Slow { node, ms } => FaultDescription::Slow(NodeNum(*node), *ms).to_string(),
            Self::Clock { node, ms } => FaultDescription::Clock(NodeNum(*node), *ms).to_string(),
            Self::Disk { node, fault: Some(fault) } => {
                FaultDescription::Disk(NodeNum(*node), *fault).to_string()
            }
            Self::Disk { node, fault: None } => format!("heal n{node}"),
            Self::Drop { node: None } => "drop".into(),
            Self::Drop { node: Some(node) } => format!("drop n{node}"),
            Self::Heal { node, from, only } => {
                let only = only.map(|kind| format!(" --only {}", kind.name())).unwrap_or_default();
                node.map_or("heal".into(), |node| links("heal", &node, from)) + &only
            }
            _ => return None,
        })
    }

    /// Describes the request's effect for the user. Scripts and lessons may match these sentences.
    pub(crate) fn describe_effect(&self) -> String {
        let time = |ms: u64| format_duration(Duration::from_millis(ms));
        let names = |nodes: &[u16]| {
            let all = nodes.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(" and ");
            all.replacen(" and ", ", ", nodes.len().saturating_sub(2))
        };
        let one_or_each = |node: &Option<u16>| node.map_or("each node".into(), |n| names(&[n]));

        match self {
            Self::Ls | Self::Lessons | Self::Words | Self::StepResult => String::new(),
            Self::Timeline { .. } | Self::Keys | Self::Send(_) => String::new(),
            Self::Step(StepRequest { lesson, step, .. }) => {
                format!("running step {} of lesson {lesson}", step.saturating_add(1))
            }
            Self::EndLesson { .. } => "the lesson has ended".into(),
            Self::Setup => "preparing the cluster for the lessons".into(),
            Self::Add { .. } => "a node was added".into(),
            Self::Start { node } => format!("n{node} is running"),
            Self::Stop { node } => format!("n{node} has stopped"),
            Self::Kill { node } => format!("n{node} was killed"),
            Self::Pause { node } => format!("n{node} is paused"),
            Self::Cut { node, from } if from.is_empty() => {
                format!("n{node} is cut off from all other nodes")
            }
            Self::Cut { node, from } => format!("n{node} is cut off from {}", names(from)),
            Self::Slow { node, ms: 0 } => format!("n{node} is no longer slow"),
            Self::Slow { node, ms } => {
                format!("messages to and from n{node} take {} longer", time(*ms))
            }
            Self::Clock { node, ms: 0 } => format!("the clock of n{node} is right"),
            Self::Clock { node, ms } => {
                let direction = if *ms < 0 { "behind" } else { "ahead" };
                format!("the clock of n{node} is {} {direction}", time(ms.unsigned_abs()))
            }
            Self::Disk { node, fault } => match fault {
                Some(DiskFault::Full) => format!("the disk of n{node} is full"),
                Some(DiskFault::Frozen) => format!("n{node}'s disk is frozen"),
                None => format!("the disk of n{node} works again"),
            },
            Self::Load { on: true, .. } => {
                "the clients have started, with all counters at zero".into()
            }
            Self::Load { on: false, .. } => "the clients have stopped".into(),
            Self::Drop { node } => {
                format!("{} will apply its next write but drop the response", one_or_each(node))
            }
            Self::TakeDrop { node } => {
                format!("n{node} applied a write but dropped the response")
            }
            Self::Heal { node, only: Some(kind), .. } => {
                format!("the fault \"{}\" of {} is healed", kind.name(), one_or_each(node))
            }
            Self::Heal { node: None, .. } => "all faults are healed".into(),
            Self::Heal { node: Some(node), from, .. } if from.is_empty() => {
                format!("the faults of n{node} are healed")
            }
            Self::Heal { node: Some(node), from, .. } => {
                format!("n{node} can reach {} again", names(from))
            }
        }
    }
}
