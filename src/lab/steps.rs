//! Prepares the cluster and runs lesson steps for the console, one at a time.
//!
//! Steps run in the background, and `a3 dev` stores the latest result. That way, if a step kills
//! the node that served the console, the browser can fetch the result through another node.

use std::path::Path;
use std::sync::Arc;

use a3_ports::Spawn;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::OwnedMutexGuard;

use crate::lab::lessons::lesson::{Lesson, LessonStep, built_in};
use crate::lab::lessons::runner::{LessonRunner, StepResult};
use crate::toolkit::CliError;
use crate::toolkit::dev_control::state::{SetupProgress, StepProgress};

/// The progress and result of the most recently started lesson step.
#[derive(Clone, Debug, Serialize)]
pub(super) struct StepReport {
    #[serde(flatten)]
    pub(super) progress: StepProgress,
    /// While the step is running, this holds the results of the commands so far.
    result: Option<StepResult>,
    /// The error message, if the step could not be run.
    error: Option<String>,
    /// When the lesson began, in Unix milliseconds. `None` if its first step has not run.
    since_ms: Option<u64>,
    /// The lesson with the real names of nodes and addresses, for this step and the next.
    renamed: Option<Lesson>,
}

pub(super) struct ConsoleStepRunner {
    /// The built-in lessons, followed by any that were added with `a3 dev --lesson`.
    pub(super) lessons: Vec<Lesson>,
    /// Shared by all steps, so that a lesson's shell variables carry over from step to step.
    runner: Arc<tokio::sync::Mutex<LessonRunner>>,
    last_report: Arc<Mutex<Option<StepReport>>>,
    setup_progress: Arc<Mutex<Option<SetupProgress>>>,
}

impl ConsoleStepRunner {
    pub(super) fn new(dir: &Path, custom_lessons: Vec<Lesson>) -> Result<Self, CliError> {
        let runner = Arc::new(LessonRunner::new(dir)?.into());
        let lessons = (1..).zip(built_in().iter().cloned().chain(custom_lessons));
        let lessons = lessons.map(|(n, lesson)| Lesson { number: Some(n), ..lesson }).collect();
        Ok(Self { lessons, runner, last_report: Arc::default(), setup_progress: Arc::default() })
    }

    pub(super) fn progress(&self) -> Option<StepProgress> {
        self.last_report.lock().as_ref().map(|last_report| last_report.progress)
    }

    pub(super) fn report(&self) -> Option<StepReport> {
        self.last_report.lock().clone()
    }

    pub(super) fn setup_progress(&self) -> Option<SetupProgress> {
        self.setup_progress.lock().clone()
    }

    fn try_lock_runner(&self) -> Result<OwnedMutexGuard<LessonRunner>, CliError> {
        let busy =
            |_| CliError::Failed("another step is still running; wait for it to finish".into());
        Arc::clone(&self.runner).try_lock_owned().map_err(busy)
    }

    /// Starts preparing the cluster for the lessons.
    ///
    /// # Errors
    /// Fails if a step is still running.
    pub(super) fn start_setup(&self, spawn: &dyn Spawn) -> Result<(), CliError> {
        let mut runner = self.try_lock_runner()?;
        let setup = Arc::clone(&self.setup_progress);
        *setup.lock() = Some(SetupProgress { running: true, error: None });

        spawn.spawn(Box::pin(async move {
            let error = runner.set_up().await.err().map(|error| error.to_string());
            *setup.lock() = Some(SetupProgress { running: false, error });
        }));
        Ok(())
    }

    /// Starts a step. Lessons are numbered from 1, and steps from 0. A challenge has one extra step
    /// at the end, which checks the goal.
    ///
    /// # Errors
    /// Fails if there is no such step, or another one is still running.
    pub(super) fn start(
        &self,
        number: usize,
        step: usize,
        spawn: &dyn Spawn,
    ) -> Result<(), CliError> {
        let lesson = self.lesson_with_step(number, step)?.clone();
        let mut runner = self.try_lock_runner()?;

        // The later steps of a lesson inherit the start time of its first step.
        let run = self.progress().map_or(0, |previous| previous.run) + 1;
        let since_ms = match self.report() {
            Some(previous) if step > 0 && previous.progress.lesson == number => previous.since_ms,
            _ => None,
        };
        let progress = StepProgress { run, lesson: number, step, running: true };
        let mut report =
            StepReport { progress, result: None, error: None, since_ms, renamed: None };
        let last_report = Arc::clone(&self.last_report);
        *last_report.lock() = Some(report.clone());

        spawn.spawn(Box::pin(async move {
            let result = Box::pin(run_step(&mut runner, &lesson, &mut report, &last_report)).await;
            report.progress.running = false;
            let error = result.as_ref().err().map(ToString::to_string);
            *last_report.lock() = Some(StepReport { result: result.ok(), error, ..report });
        }));
        Ok(())
    }

    fn lesson_with_step(&self, number: usize, step: usize) -> Result<&Lesson, CliError> {
        self.lessons
            .iter()
            .find(|lesson| lesson.number == Some(number))
            .filter(|lesson| step < lesson.steps.len() + usize::from(lesson.challenge.is_some()))
            .ok_or_else(|| {
                CliError::NotFound(format!("there is no step {step} in lesson {number}"))
            })
    }
}

/// Runs the step that `report` refers to, and publishes its progress in `last_report`.
async fn run_step(
    runner: &mut LessonRunner,
    lesson: &Lesson,
    report: &mut StepReport,
    last_report: &Mutex<Option<StepReport>>,
) -> Result<StepResult, CliError> {
    if report.progress.step == 0 {
        runner.begin_lesson().await?;
        report.since_ms = Some(runner.shell.since_ms);
    }

    report.renamed = Some(runner.renaming().lesson(lesson));
    match (lesson.steps.get(report.progress.step), &lesson.challenge) {
        (Some(step), _) => run_commands(runner, lesson, step, report, last_report).await,
        (None, Some(challenge)) if report.since_ms.is_some() => {
            let verdict = runner.evaluate_goal(lesson, challenge).await?;
            Ok(StepResult {
                passed: verdict.is_solved,
                commands: Vec::new(),
                verdict: Some(verdict.text),
            })
        }
        _ => {
            Err(CliError::Failed("this challenge has not been started; run its first step".into()))
        }
    }
}

async fn run_commands(
    runner: &mut LessonRunner,
    lesson: &Lesson,
    step: &LessonStep,
    report: &mut StepReport,
    last_report: &Mutex<Option<StepReport>>,
) -> Result<StepResult, CliError> {
    let publish = |commands| {
        let result = Some(StepResult { commands, ..StepResult::default() });
        *last_report.lock() = Some(StepReport { result, ..report.clone() });
    };
    let shown_step = runner.renaming().step(step);
    let result = runner.run_step(&shown_step.commands, publish).await?;
    if !result.passed {
        return Ok(StepResult { verdict: runner.clock_advice(lesson).await, ..result });
    }

    // New names apply from the step's explanation onward.
    runner.update_node_names(lesson, step).await?;
    let renaming = runner.renaming();
    let renamed = report.renamed.insert(renaming.lesson(lesson));
    renamed.steps[report.progress.step] =
        LessonStep { why: renaming.text(&step.why), ..shown_step };
    Ok(result)
}
