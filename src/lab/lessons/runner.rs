//! Runs lesson steps on an `a3 dev` cluster, for both the terminal and the console.
//!
//! The runner changes the cluster only through shell commands, just as a learner would.

use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_ports::Clock as _;
use a3_timeline::Timeline;
use a3_types::NodeNum;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::clocks::explain_future_timestamps;
use super::goal::{GoalCheck, GoalVerdict};
use super::lesson::{Challenge, Lesson, LessonCommand, LessonStep, contains_words};
use super::names::Renaming;
use super::setup::{self, NODE_COUNT, REQUIREMENTS, SetupChange, join_phrases};
use super::shell::{LessonShell, ShellResult};
use crate::lab::timeline;
use crate::rest::cluster::{HealthBody, PlacementBody, RingBody};
use crate::rest::states::HealthStatus;
use crate::system::SystemClock;
use crate::toolkit::CliError;
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::request_state;
use crate::toolkit::dev_control::state::DevNodeRow;
use crate::toolkit::output::prose::Prose;
use crate::toolkit::output::shell::shell_quote;

/// How long to rerun a command while waiting for output that the lesson marks with `~`. This is
/// enough for two rounds of anti-entropy.
const EXPECTED_OUTPUT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to wait for a topology change, which can take minutes on an overloaded machine.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for the cluster to recover from earlier faults and deliver its pending hints.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Long enough for a member that seemed slow or down to be seen as healthy again.
const SETUP_RETRY_DELAY: Duration = Duration::from_secs(3);
/// How many times to try a lesson command that fails because the cluster is unavailable.
const COMMAND_ATTEMPTS_MAX: u32 = 5;
/// How many distinct outputs are kept from a command's earlier attempts.
const EARLIER_OUTPUTS_MAX: usize = 8;
/// The exit code of `a3` when a node does not respond, or too few replicas do.
const EXIT_UNAVAILABLE: i32 = 69;
/// The exit codes for a usage error and for "command not found".
const INVALID_COMMAND_CODES: [i32; 2] = [2, 127];

/// The result of a step, which stops at the first command that fails a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct StepResult {
    pub(crate) passed: bool,
    pub(crate) commands: Vec<CommandResult>,
    /// Explains whether a challenge's goal was reached, or why a step may have failed.
    pub(crate) verdict: Option<Prose>,
}

/// The result of the latest attempt to run a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct CommandResult {
    pub(crate) line: String,
    pub(crate) output: String,
    /// The first expected text that is missing from the output.
    pub(crate) missing: Option<String>,
    /// The line of the lesson file that expects the missing text.
    pub(crate) missing_line: usize,
    pub(crate) tries: u32,
    pub(crate) elapsed_ms: u64,
    /// The earlier attempts, oldest first.
    earlier: Vec<EarlierAttempts>,
}

/// Consecutive attempts that produced the same output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct EarlierAttempts {
    output: String,
    tries: u32,
}

impl CommandResult {
    fn record_attempt(&mut self, output: String) {
        let output = std::mem::replace(&mut self.output, output);
        match self.earlier.last_mut() {
            Some(last) if last.output == output => last.tries += 1,
            _ if self.tries > 0 => self.earlier.push(EarlierAttempts { output, tries: 1 }),
            _ => {}
        }

        if self.earlier.len() > EARLIER_OUTPUTS_MAX {
            // Drop the second-oldest output. The oldest is worth keeping, because it shows the
            // initial state.
            self.earlier.remove(1);
        }
        self.tries += 1;
    }
}

/// Runs lessons, preserving the current lesson's shell variables between commands.
#[derive(Debug)]
pub(crate) struct LessonRunner {
    dir: PathBuf,
    pub(crate) shell: LessonShell,
    node_names: Renaming,
    /// The run that [`Self::take_over`] began.
    run_id: Option<u64>,
    /// Whether a command in this lesson unexpectedly found the cluster unavailable. A failed write
    /// may have been applied anyway, so the data may not be what the lesson expects.
    pub(crate) was_unavailable: bool,
    /// When the latest step passed, in Unix milliseconds. Later requests are the learner's.
    step_passed_ms: u64,
}

impl LessonRunner {
    /// Creates a runner for the cluster in this directory.
    pub(crate) fn new(dir: &Path) -> Result<Self, CliError> {
        let binary = crate::system::binary_path()
            .map_err(|e| CliError::Failed(format!("cannot locate the a3 binary: {e}")))?;
        Ok(Self {
            dir: dir.to_owned(),
            shell: LessonShell::new(binary, dir),
            node_names: Renaming::default(),
            run_id: None,
            was_unavailable: false,
            step_passed_ms: 0,
        })
    }

    /// Tells `a3 dev` that a terminal begins a lesson, which ends the one that is running.
    pub(crate) async fn take_over(&mut self) {
        // If `a3 dev` does not respond, the lesson's first command reports that.
        let reply = request_state(&self.dir, &ControlRequest::EndLesson { run: None }).await;
        self.run_id = reply.ok().map(|state| state.lesson_run);
    }

    /// Whether a lesson has begun in the console or another terminal since [`Self::take_over`].
    pub(crate) async fn is_replaced(&self) -> bool {
        let Some(run_id) = self.run_id else { return false };
        let reply = request_state(&self.dir, &ControlRequest::Ls).await;
        reply.is_ok_and(|state| state.lesson_run != run_id)
    }

    /// Fails if the lesson [was replaced](Self::is_replaced), because it would spoil the new one.
    pub(crate) async fn fail_if_replaced(&self) -> Result<(), CliError> {
        if self.is_replaced().await {
            let reason = "another lesson was started in the console or another terminal";
            return Err(CliError::Failed(reason.into()));
        }
        Ok(())
    }

    /// Returns the real names of the nodes and addresses at this point of the lesson.
    pub(crate) fn renaming(&self) -> Renaming {
        Renaming { nodes: self.node_names.nodes.clone(), ..self.shell.ports.renaming() }
    }

    /// Notes that `step` has passed, and looks up the real node names if it changes their order.
    pub(crate) async fn finish_step(
        &mut self,
        lesson: &Lesson,
        step: &LessonStep,
    ) -> Result<(), CliError> {
        self.step_passed_ms = SystemClock.wall_ms();
        let Some((order, key)) = step.node_order.zip(lesson.key.as_ref()) else { return Ok(()) };

        let command = format!("a3 where {}", shell_quote(key));
        let placement: PlacementBody = self.poll(&command, Duration::ZERO, |_| true).await?;
        self.node_names = order.renaming(&placement.home_replicas, &placement.fallbacks);
        Ok(())
    }

    /// Returns the timeline of a lesson's key since the lesson began, if anything is recorded.
    pub(crate) async fn timeline(&self, lesson: &Lesson) -> Result<Option<Timeline>, CliError> {
        let Some(key) = &lesson.key else { return Ok(None) };
        match timeline::fetch(&self.dir, key.as_bytes(), Some(self.shell.since_ms)).await {
            Err(CliError::NotFound(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Checks whether the timeline shows that the challenge's goal was reached.
    pub(crate) async fn evaluate_goal(
        &self,
        lesson: &Lesson,
        challenge: &Challenge,
    ) -> Result<GoalVerdict, CliError> {
        let events = self.timeline(lesson).await?.map(|timeline| timeline.events);
        let mut verdict =
            challenge.check.evaluate(&events.unwrap_or_default(), self.step_passed_ms);

        if !verdict.is_solved
            && challenge.check == GoalCheck::LostWrite
            && let Some(advice) = self.clock_advice(lesson).await
        {
            verdict.text.append(Prose::literal(&format!(" {advice}")));
        }
        Ok(verdict)
    }

    /// Returns advice if a clock that was set ahead still affects the lesson's key.
    pub(crate) async fn clock_advice(&self, lesson: &Lesson) -> Option<String> {
        let timeline = self.timeline(lesson).await.ok()??;
        explain_future_timestamps(&timeline.events, SystemClock.wall_ms())
    }

    /// Stops the workload, heals all faults, and waits for the cluster to recover.
    ///
    /// # Errors
    /// Fails if the cluster is not set up for lessons. The message lists the commands that would
    /// fix it.
    pub(crate) async fn begin_lesson(&mut self) -> Result<(), CliError> {
        let changes = self.heal_and_plan_setup().await?;
        if !changes.is_empty() {
            let commands: Vec<String> = changes.iter().map(SetupChange::command).collect();
            return Err(CliError::Failed(format!(
                "lessons need {REQUIREMENTS}, but this cluster {}; to fix that, run: {}",
                join_phrases(&changes, SetupChange::reason),
                commands.join("; ")
            )));
        }

        self.was_unavailable = false;
        let has_recovered = |health: &HealthBody| {
            health.status == HealthStatus::Healthy && health.hints_pending == 0
        };
        for node in 1..=NODE_COUNT {
            // Timing out is fine: the lesson still works, although its output may be less clear.
            self.poll(&format!("a3 health --host n{node}"), RECOVERY_TIMEOUT, has_recovered)
                .await?;
        }

        self.shell.forget_variables();
        self.node_names = Renaming::default();
        self.shell.since_ms = SystemClock.wall_ms();
        Ok(())
    }

    /// Stops the workload, heals all faults, and reconfigures the cluster for the lessons.
    pub(crate) async fn set_up(&mut self) -> Result<(), CliError> {
        self.heal().await?;
        self.abort_unneeded_join().await?;

        // Plan again after each command. One that fails on a busy machine may still take effect,
        // so repeating it could be wrong.
        let mut failures = 0;
        while let Some(change) = self.plan_setup().await?.first() {
            if let Err(error) = self.run_until_available(&change.command()).await {
                failures += 1;
                if failures == COMMAND_ATTEMPTS_MAX {
                    return Err(error);
                }
                sleep(SETUP_RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Aborts the join of a node that would only have to leave again.
    async fn abort_unneeded_join(&mut self) -> Result<(), CliError> {
        let (_, ring) = self.nodes_and_ring().await?;

        let is_joining = ring.moving.is_some_and(|moving| moving.change == "join");
        if is_joining && ring.members.len() > NODE_COUNT.into() {
            // If this comes too late, the node is removed like any other member.
            self.shell.capture_for_parsing("a3 change --abort").await?;
        }
        Ok(())
    }

    /// Stops the workload, heals all faults, and returns the changes that the cluster still needs.
    ///
    /// # Errors
    /// Fails if the cluster cannot be made suitable for lessons.
    pub(crate) async fn heal_and_plan_setup(&mut self) -> Result<Vec<SetupChange>, CliError> {
        self.heal().await?;
        self.plan_setup().await
    }

    async fn heal(&mut self) -> Result<(), CliError> {
        self.shell.forget_variables();
        // The workload's writes would distort the hint counts that lessons check.
        self.run_until_available("a3 dev load off").await?;
        self.run_until_available("a3 dev heal").await?;
        Ok(())
    }

    /// Returns the changes that the cluster needs, once its membership has settled.
    async fn plan_setup(&mut self) -> Result<Vec<SetupChange>, CliError> {
        let started_at = Instant::now();
        loop {
            let (nodes, ring) = self.nodes_and_ring().await?;

            // A running node that n1 does not list is about to join, or to exit.
            let is_member = |row: &DevNodeRow| {
                ring.members.iter().any(|member| member.node == NodeNum(row.node).into())
            };
            let is_settled = ring.moving.is_none()
                && nodes.iter().filter(|row| row.pid.is_some()).all(is_member);

            let timeout = if ring.moving.is_some() { CHANGE_TIMEOUT } else { RECOVERY_TIMEOUT };
            if is_settled || started_at.elapsed() >= timeout {
                let last_node = nodes.iter().map(|row| row.node).max().unwrap_or(0);
                return setup::required_changes(&ring, last_node)
                    .map_err(|reason| unsuitable_cluster(&reason));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn nodes_and_ring(&mut self) -> Result<(Vec<DevNodeRow>, RingBody), CliError> {
        // Check that n1 to n3 are still members first, because `a3 ring` needs n1 to respond.
        let nodes: Vec<DevNodeRow> = self.poll("a3 dev ls", Duration::ZERO, |_| true).await?;
        if let Some(row) = nodes.iter().find(|row| row.has_left && row.node <= NODE_COUNT) {
            return Err(unsuitable_cluster(&setup::missing_node_advice(row.node)));
        }

        Ok((nodes, self.poll("a3 ring", Duration::ZERO, |_| true).await?))
    }

    /// Reruns a command until its JSON output satisfies `is_done` or the timeout expires. Either
    /// way, returns the last output.
    async fn poll<T: DeserializeOwned>(
        &mut self,
        command: &str,
        timeout: Duration,
        is_done: impl Fn(&T) -> bool,
    ) -> Result<T, CliError> {
        let line = format!("{command} -o json");
        let deadline = Instant::now() + timeout;

        loop {
            let document = serde_json::from_str(&self.run_until_available(&line).await?)
                .map_err(|e| CliError::Failed(format!("{line}: unexpected output: {e}")))?;
            if is_done(&document) || Instant::now() >= deadline {
                return Ok(document);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Runs a shell command and returns its output, retrying while the cluster is unavailable.
    async fn run_until_available(&mut self, line: &str) -> Result<String, CliError> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let ShellResult { output, exit_code } = self.shell.capture_for_parsing(line).await?;
            match exit_code {
                Some(0) => return Ok(output),
                Some(EXIT_UNAVAILABLE) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                _ => return Err(CliError::Failed(format!("{line} failed:\n{output}"))),
            }
        }
    }

    /// Runs a step's commands, calling `on_progress` with the results so far after each attempt.
    pub(crate) async fn run_step(
        &mut self,
        step: &[LessonCommand],
        mut on_progress: impl FnMut(Vec<CommandResult>),
    ) -> Result<StepResult, CliError> {
        let mut result = StepResult::default();
        for command in step {
            self.fail_if_replaced().await?;
            let on_retry = |attempt: &CommandResult| {
                on_progress(result.commands.iter().chain([attempt]).cloned().collect());
                Ok(())
            };
            let command_result = self.run_command(command, on_retry).await?;

            result.passed = command_result.missing.is_none();
            result.commands.push(command_result);
            if !result.passed {
                break;
            }
            on_progress(result.commands.clone());
        }
        Ok(result)
    }

    /// Runs a command. If its expected output is missing but may still appear, calls `on_retry`
    /// with the result so far and runs the command again.
    pub(crate) async fn run_command(
        &mut self,
        command: &LessonCommand,
        mut on_retry: impl FnMut(&CommandResult) -> Result<(), CliError>,
    ) -> Result<CommandResult, CliError> {
        let started_at = Instant::now();
        let mut result = CommandResult { line: command.line.clone(), ..CommandResult::default() };

        loop {
            let ShellResult { output, exit_code } = self.shell.capture(&command.line).await?;
            if command.checks.is_empty()
                && exit_code.is_some_and(|c| INVALID_COMMAND_CODES.contains(&c))
            {
                return Err(CliError::Failed(format!(
                    "invalid command on line {}: {}\n{output}",
                    command.line_number, command.line
                )));
            }

            let mut missing: Vec<_> = command.checks.iter().collect();
            missing.retain(|check| !contains_words(&output, &check.text));
            // The output may show a node's real address where the lesson expects the default one.
            let addresses = self.shell.ports.renaming();
            missing.retain(|check| !contains_words(&output, &addresses.text(&check.text)));

            // Some lessons make the cluster unavailable on purpose, and check for that error.
            let is_expected = missing.is_empty() && !command.checks.is_empty();
            let is_unavailable = exit_code == Some(EXIT_UNAVAILABLE) && !is_expected;
            self.was_unavailable |= is_unavailable;

            result.record_attempt(output);
            result.missing = missing.first().map(|check| check.text.clone());
            result.missing_line = missing.first().map_or(0, |check| check.line_number);
            result.elapsed_ms = started_at.elapsed().as_millis() as u64;

            let may_wait = missing.iter().all(|check| check.waits)
                && started_at.elapsed() < EXPECTED_OUTPUT_TIMEOUT;
            let may_retry = is_unavailable && result.tries < COMMAND_ATTEMPTS_MAX;
            if missing.is_empty() || !(may_wait || may_retry) {
                return Ok(result);
            }
            on_retry(&result)?;
            sleep(RETRY_INTERVAL).await;
            if self.is_replaced().await {
                return Ok(result);
            }
        }
    }
}

fn unsuitable_cluster(reason: &str) -> CliError {
    CliError::Failed(format!("lessons need {REQUIREMENTS}, but {reason}"))
}
