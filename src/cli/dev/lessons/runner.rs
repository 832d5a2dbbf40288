//! Runs the steps of lessons on a cluster of `a3 dev`, for the terminal and for the console.
//!
//! The runner reaches the cluster only through commands, as a learner does.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::lesson::{LessonCommand, LessonStep, built_in_step, contains_words};
use super::setup::{self, NEEDS, NODES, SetupChange, listed};
use super::shell::{LessonShell, ShellResult};
use crate::cli::CliError;
use crate::cli::dev_control::state::DevNodeRow;
use crate::rest::cluster::{HealthBody, RingBody};
use crate::rest::states::HealthStatus;

/// How long a `~` check waits. It covers two periodic rounds of anti-entropy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a topology change may take. It needs minutes on an overloaded machine.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a lesson waits for hints and timeouts that earlier faults have left.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a command is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a command with a `>` check runs at most, if it gets no result.
const TRIES_MAX: u32 = 5;
/// The exit code of a command that got no response, or too few replies.
const EXIT_UNAVAILABLE: i32 = 69;
/// The exit codes of a wrong command line, and of a command that the shell does not find.
const EXITS_MISTYPED: [i32; 2] = [2, 127];

/// The result of a step, up to its first command that failed a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct StepResult {
    pub(in crate::cli) passed: bool,
    pub(in crate::cli) commands: Vec<CommandResult>,
}

/// The result of the last try of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct CommandResult {
    pub(in crate::cli) line: String,
    pub(in crate::cli) output: String,
    /// The text of a check that the output does not contain.
    pub(in crate::cli) missing: Option<String>,
    pub(in crate::cli) tries: u32,
}

/// Runs lessons, and keeps the variables of the current one.
#[derive(Debug)]
pub(in crate::cli) struct LessonRunner {
    pub(in crate::cli) shell: LessonShell,
    /// Whether a command of this lesson was unavailable against its checks. A write may then have
    /// been applied without a receipt, and the cluster may differ from what the lesson expects.
    pub(in crate::cli) is_disturbed: bool,
}

impl LessonRunner {
    /// Creates a runner for the cluster in this directory.
    pub(in crate::cli) fn new(dir: &Path) -> Result<Self, CliError> {
        let program = crate::system::own_binary()
            .map_err(|e| CliError::Failed(format!("cannot find this program's own path: {e}")))?;
        Ok(Self { shell: LessonShell::new(program, dir), is_disturbed: false })
    }

    /// Runs a step of a built-in lesson. Lessons count from 1, and steps from 0. The first step
    /// begins the lesson.
    ///
    /// # Errors
    /// If there is no such step, or the lesson cannot begin on this cluster.
    pub(in crate::cli) async fn run_built_in(
        &mut self,
        lesson: usize,
        step: usize,
    ) -> Result<StepResult, CliError> {
        let found = built_in_step(lesson, step)?;
        if step == 0 {
            self.begin_lesson().await?;
        }
        self.run_step(found).await
    }

    /// Ends the load and all faults, and waits until the cluster has settled.
    ///
    /// # Errors
    /// If the cluster is not the one that lessons need. The text names the commands that change it.
    pub(in crate::cli) async fn begin_lesson(&mut self) -> Result<(), CliError> {
        let changes = self.needed_changes().await?;
        if !changes.is_empty() {
            let commands: Vec<String> = changes.iter().map(SetupChange::command).collect();
            return Err(CliError::Failed(format!(
                "lessons need {NEEDS}. This cluster {}. To change that, run: {}",
                listed(&changes, SetupChange::reason),
                commands.join("; ")
            )));
        }
        self.is_disturbed = false;
        let is_settled =
            |now: &HealthBody| now.status == HealthStatus::Healthy && now.hints_pending == 0;
        for node in 1..=NODES {
            // A lesson also holds on an unsettled cluster. Its output is only less clear there.
            self.poll(&format!("a3 health --host n{node}"), SETTLE_TIMEOUT, is_settled).await?;
        }
        Ok(())
    }

    /// Ends the load and all faults, and makes the changes that the cluster needs.
    pub(in crate::cli) async fn set_up(&mut self) -> Result<(), CliError> {
        for change in self.needed_changes().await? {
            self.run_until_available(&change.command()).await?;
            self.steady_ring().await?;
        }
        Ok(())
    }

    /// Ends the load and all faults, and returns the changes that the cluster still needs.
    ///
    /// # Errors
    /// If no change can make it the cluster that lessons need.
    pub(in crate::cli) async fn needed_changes(&mut self) -> Result<Vec<SetupChange>, CliError> {
        self.shell.forget_variables();
        // The writes of the clients would be among the hints that a lesson counts.
        self.run_until_available("a3 dev load off").await?;
        self.run_until_available("a3 dev heal").await?;
        let nodes: Vec<DevNodeRow> = self.poll("a3 dev ls", Duration::ZERO, |_| true).await?;
        let last_node = nodes.iter().map(|row| row.node).max().unwrap_or(0);
        let ring = match nodes.iter().find(|row| row.left && row.node <= NODES) {
            // The node that would be asked for the ring may be the one that has left.
            Some(row) => return Err(unfit(&setup::has_left(row.node))),
            None => self.steady_ring().await?,
        };
        setup::changes(&ring, last_node).map_err(|why| unfit(&why))
    }

    /// Returns the ring once no topology change is in progress, or at the timeout.
    async fn steady_ring(&mut self) -> Result<RingBody, CliError> {
        self.poll("a3 ring", CHANGE_TIMEOUT, |ring: &RingBody| ring.moving.is_none()).await
    }

    /// Repeats a command until its JSON is as wanted, or until the timeout. Returns the last JSON.
    async fn poll<T: DeserializeOwned>(
        &mut self,
        command: &str,
        timeout: Duration,
        is_wanted: impl Fn(&T) -> bool,
    ) -> Result<T, CliError> {
        let (line, deadline) = (format!("{command} -o json"), Instant::now() + timeout);
        loop {
            let document = serde_json::from_str(&self.run_until_available(&line).await?)
                .map_err(|e| CliError::Failed(format!("{line}: unexpected output: {e}")))?;
            if is_wanted(&document) || Instant::now() >= deadline {
                return Ok(document);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the output of a line that must succeed.
    async fn run_until_available(&mut self, line: &str) -> Result<String, CliError> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let ShellResult { output, exit_code } = self.shell.query(line).await?;
            match exit_code {
                Some(0) => return Ok(output),
                Some(EXIT_UNAVAILABLE) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                _ => return Err(CliError::Failed(format!("{line} failed:\n{output}"))),
            }
        }
    }

    pub(in crate::cli) async fn run_step(
        &mut self,
        step: &LessonStep,
    ) -> Result<StepResult, CliError> {
        let mut result = StepResult { passed: true, commands: Vec::new() };
        for command in &step.commands {
            let ran = self.run_command(command, |_| Ok(())).await?;
            result.passed = ran.missing.is_none();
            result.commands.push(ran);
            if !result.passed {
                break;
            }
        }
        Ok(result)
    }

    /// Runs a command, and repeats it if its checks ask for that. If it does, it first passes the
    /// output of the first try to `on_repeat`.
    pub(in crate::cli) async fn run_command(
        &mut self,
        command: &LessonCommand,
        mut on_repeat: impl FnMut(&str) -> Result<(), CliError>,
    ) -> Result<CommandResult, CliError> {
        let (deadline, mut tries) = (Instant::now() + WAIT_TIMEOUT, 0);
        loop {
            let ShellResult { output, exit_code } = self.shell.capture(&command.line).await?;
            if command.checks.is_empty() && exit_code.is_some_and(|c| EXITS_MISTYPED.contains(&c)) {
                let (number, line) = (command.line_number, &command.line);
                return Err(CliError::Failed(format!("line {number} is wrong: {line}\n{output}")));
            }
            tries += 1;
            let mut missing: Vec<_> = command.checks.iter().collect();
            missing.retain(|check| !contains_words(&output, &check.text));
            let is_expected = missing.is_empty() && !command.checks.is_empty();
            let has_no_result = exit_code == Some(EXIT_UNAVAILABLE) && !is_expected;
            self.is_disturbed |= has_no_result;
            let waits = missing.iter().all(|check| check.waits) && Instant::now() < deadline;
            if missing.is_empty() || !(waits || has_no_result && tries < TRIES_MAX) {
                let missing = missing.first().map(|check| check.text.clone());
                return Ok(CommandResult { line: command.line.clone(), output, missing, tries });
            }
            if tries == 1 {
                on_repeat(&output)?;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn unfit(why: &str) -> CliError {
    CliError::Failed(format!("lessons need {NEEDS}, but {why}"))
}
