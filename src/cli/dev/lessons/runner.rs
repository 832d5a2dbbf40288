//! Runs the steps of lessons on a cluster of `a3 dev`, for the terminal and for the console.
//!
//! The runner changes the cluster only through commands, as a learner does.

use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_ports::Clock as _;
use a3_timeline::Timeline;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::goal::GoalVerdict;
use super::lesson::{Challenge, Lesson, LessonCommand, contains_words};
use super::setup::{self, NEEDS, NODES, SetupChange, listed};
use super::shell::{LessonShell, ShellResult};
use crate::cli::CliError;
use crate::cli::dev::timeline;
use crate::cli::dev_control::state::DevNodeRow;
use crate::rest::cluster::{HealthBody, RingBody};
use crate::rest::states::HealthStatus;
use crate::system::SystemClock;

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
/// The maximum number of different outputs that are kept of the earlier tries of a command.
const EARLIER_MAX: usize = 8;
/// The exit code of a command that got no response, or too few replies.
const EXIT_UNAVAILABLE: i32 = 69;
/// The exit codes of a wrong command line, and of a command that the shell does not find.
const EXITS_MISTYPED: [i32; 2] = [2, 127];

/// The result of a step, up to its first command that failed a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct StepResult {
    pub(in crate::cli) passed: bool,
    pub(in crate::cli) commands: Vec<CommandResult>,
    /// What the check of a challenge has found.
    pub(in crate::cli) verdict: Option<String>,
}

/// The result of the last try of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct CommandResult {
    pub(in crate::cli) line: String,
    pub(in crate::cli) output: String,
    /// The text of a check that the output does not contain.
    pub(in crate::cli) missing: Option<String>,
    pub(in crate::cli) tries: u32,
    pub(in crate::cli) elapsed_ms: u64,
    /// The tries before the last one, oldest first.
    earlier: Vec<EarlierTries>,
}

/// Consecutive tries with the same output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct EarlierTries {
    output: String,
    tries: u32,
}

impl CommandResult {
    fn add_try(&mut self, output: String) {
        let output = std::mem::replace(&mut self.output, output);
        match self.earlier.last_mut() {
            Some(last) if last.output == output => last.tries += 1,
            _ if self.tries > 0 => self.earlier.push(EarlierTries { output, tries: 1 }),
            _ => {}
        }
        if self.earlier.len() > EARLIER_MAX {
            // The first output stays, because it shows the state before the wait.
            self.earlier.remove(1);
        }
        self.tries += 1;
    }
}

/// Runs lessons, and keeps the variables of the current one.
#[derive(Debug)]
pub(in crate::cli) struct LessonRunner {
    dir: PathBuf,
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
        Ok(Self { dir: dir.to_owned(), shell: LessonShell::new(program, dir), is_disturbed: false })
    }

    /// Returns the timeline of a lesson's key since the lesson began, if anything is recorded.
    pub(in crate::cli) async fn timeline(
        &self,
        lesson: &Lesson,
    ) -> Result<Option<Timeline>, CliError> {
        let Some(key) = &lesson.key else { return Ok(None) };
        match timeline::fetch(&self.dir, key.as_bytes(), Some(self.shell.since_ms)).await {
            Err(CliError::NotFound(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Checks whether the timeline proves the goal of a lesson's challenge.
    pub(in crate::cli) async fn judge(
        &self,
        lesson: &Lesson,
        challenge: &Challenge,
    ) -> Result<GoalVerdict, CliError> {
        let events = self.timeline(lesson).await?.map(|timeline| timeline.events);
        Ok(challenge.check.judge(&events.unwrap_or_default()))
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
        self.shell.forget_variables();
        self.shell.since_ms = SystemClock.wall_ms();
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

    /// Runs the commands of a step. After each try, `on_progress` gets the results so far.
    pub(in crate::cli) async fn run_step(
        &mut self,
        step: &[LessonCommand],
        mut on_progress: impl FnMut(Vec<CommandResult>),
    ) -> Result<StepResult, CliError> {
        let mut result = StepResult::default();
        for command in step {
            let on_repeat = |tried: &CommandResult| {
                on_progress(result.commands.iter().chain([tried]).cloned().collect());
                Ok(())
            };
            let ran = self.run_command(command, on_repeat).await?;
            result.passed = ran.missing.is_none();
            result.commands.push(ran);
            if !result.passed {
                break;
            }
            on_progress(result.commands.clone());
        }
        Ok(result)
    }

    /// Runs a command, and repeats it if its checks ask for that. Before each repetition,
    /// `on_repeat` gets the result so far.
    pub(in crate::cli) async fn run_command(
        &mut self,
        command: &LessonCommand,
        mut on_repeat: impl FnMut(&CommandResult) -> Result<(), CliError>,
    ) -> Result<CommandResult, CliError> {
        let began = Instant::now();
        let mut result = CommandResult { line: command.line.clone(), ..CommandResult::default() };
        loop {
            let ShellResult { output, exit_code } = self.shell.capture(&command.line).await?;
            if command.checks.is_empty() && exit_code.is_some_and(|c| EXITS_MISTYPED.contains(&c)) {
                let (number, line) = (command.line_number, &command.line);
                return Err(CliError::Failed(format!("line {number} is wrong: {line}\n{output}")));
            }
            let mut missing: Vec<_> = command.checks.iter().collect();
            missing.retain(|check| !contains_words(&output, &check.text));
            let is_expected = missing.is_empty() && !command.checks.is_empty();
            let has_no_result = exit_code == Some(EXIT_UNAVAILABLE) && !is_expected;
            self.is_disturbed |= has_no_result;
            result.add_try(output);
            result.missing = missing.first().map(|check| check.text.clone());
            result.elapsed_ms = began.elapsed().as_millis() as u64;
            let waits = missing.iter().all(|check| check.waits) && began.elapsed() < WAIT_TIMEOUT;
            if missing.is_empty() || !(waits || has_no_result && result.tries < TRIES_MAX) {
                return Ok(result);
            }
            on_repeat(&result)?;
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn unfit(why: &str) -> CliError {
    CliError::Failed(format!("lessons need {NEEDS}, but {why}"))
}
