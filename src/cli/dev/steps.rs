//! Runs steps of lessons for the console, one at a time, and prepares the cluster.
//!
//! A request only starts a step, and `a3 dev` keeps the result. The step may kill the node whose
//! page has asked for it, and the page then fetches the result at another node.

use std::path::Path;
use std::sync::Arc;

use a3_ports::Spawn;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::OwnedMutexGuard;

use super::super::CliError;
use crate::cli::dev::lessons::lesson::{Lesson, built_in};
use crate::cli::dev::lessons::runner::{LessonRunner, StepResult};
use crate::cli::dev_control::state::{SetupProgress, StepProgress};

/// The last step that was started.
#[derive(Clone, Debug, Serialize)]
pub(super) struct StepReport {
    #[serde(flatten)]
    pub(super) progress: StepProgress,
    /// While the step runs, it contains the commands so far.
    result: Option<StepResult>,
    /// Why the step has no result.
    error: Option<String>,
    /// When the lesson began, in Unix milliseconds. `None` if its first step has not run.
    since_ms: Option<u64>,
}

pub(super) struct ConsoleSteps {
    /// The built-in lessons, followed by those of `a3 dev --lesson`.
    pub(super) lessons: Vec<Lesson>,
    /// Keeps the variables of a lesson between its steps.
    runner: Arc<tokio::sync::Mutex<LessonRunner>>,
    last: Arc<Mutex<Option<StepReport>>>,
    setup: Arc<Mutex<Option<SetupProgress>>>,
}

impl ConsoleSteps {
    pub(super) fn new(dir: &Path, own: Vec<Lesson>) -> Result<Self, CliError> {
        let runner = Arc::new(LessonRunner::new(dir)?.into());
        let lessons = (1..).zip(built_in().iter().cloned().chain(own));
        let lessons = lessons.map(|(n, lesson)| Lesson { number: Some(n), ..lesson }).collect();
        Ok(Self { lessons, runner, last: Arc::default(), setup: Arc::default() })
    }

    pub(super) fn progress(&self) -> Option<StepProgress> {
        self.last.lock().as_ref().map(|last| last.progress)
    }

    pub(super) fn report(&self) -> Option<StepReport> {
        self.last.lock().clone()
    }

    pub(super) fn setup(&self) -> Option<SetupProgress> {
        self.setup.lock().clone()
    }

    fn idle_runner(&self) -> Result<OwnedMutexGuard<LessonRunner>, CliError> {
        let busy = |_| CliError::Failed("another step is still running; wait for it".into());
        Arc::clone(&self.runner).try_lock_owned().map_err(busy)
    }

    /// Starts to change the cluster into the one that lessons need.
    ///
    /// # Errors
    /// If a step still runs.
    pub(super) fn start_setup(&self, spawn: &dyn Spawn) -> Result<(), CliError> {
        let (mut runner, setup) = (self.idle_runner()?, Arc::clone(&self.setup));
        *setup.lock() = Some(SetupProgress { running: true, error: None });
        spawn.spawn(Box::pin(async move {
            let error = runner.set_up().await.err().map(|error| error.to_string());
            *setup.lock() = Some(SetupProgress { running: false, error });
        }));
        Ok(())
    }

    /// Starts a step. Lessons count from 1, and steps from 0. In a challenge, the step after the
    /// last one checks the goal.
    ///
    /// # Errors
    /// If there is no such step, or another one still runs.
    pub(super) fn start(
        &self,
        lesson: usize,
        step: usize,
        spawn: &dyn Spawn,
    ) -> Result<(), CliError> {
        let has_step =
            |found: &&Lesson| step < found.steps.len() + usize::from(found.challenge.is_some());
        let found = self.lessons.iter().find(|found| found.number == Some(lesson)).filter(has_step);
        let missing = || CliError::NotFound(format!("there is no step {step} in lesson {lesson}"));
        let found = found.ok_or_else(missing)?.clone();
        let mut runner = self.idle_runner()?;
        let run = self.progress().map_or(0, |before| before.run) + 1;
        let continued = self.report().filter(|before| step > 0 && before.progress.lesson == lesson);
        let mut report = StepReport {
            progress: StepProgress { run, lesson, step, running: true },
            result: None,
            error: None,
            since_ms: continued.and_then(|before| before.since_ms),
        };
        let last = Arc::clone(&self.last);
        *last.lock() = Some(report.clone());
        spawn.spawn(Box::pin(async move {
            let result = Box::pin(run_step(&mut runner, &found, &mut report, &last)).await;
            report.progress.running = false;
            let error = result.as_ref().err().map(ToString::to_string);
            *last.lock() = Some(StepReport { result: result.ok(), error, ..report });
        }));
        Ok(())
    }
}

/// Runs the step that a report names, and publishes its progress in `last`.
async fn run_step(
    runner: &mut LessonRunner,
    lesson: &Lesson,
    report: &mut StepReport,
    last: &Mutex<Option<StepReport>>,
) -> Result<StepResult, CliError> {
    if report.progress.step == 0 {
        runner.begin_lesson().await?;
        report.since_ms = Some(runner.shell.since_ms);
    }
    let publish = |commands| {
        let result = Some(StepResult { commands, ..StepResult::default() });
        *last.lock() = Some(StepReport { result, ..report.clone() });
    };
    match (lesson.steps.get(report.progress.step), &lesson.challenge) {
        (Some(step), _) => runner.run_step(&step.commands, publish).await,
        (None, Some(challenge)) if report.since_ms.is_some() => {
            let verdict = runner.judge(lesson, challenge).await?;
            Ok(StepResult {
                passed: verdict.is_solved,
                commands: Vec::new(),
                verdict: Some(verdict.text),
            })
        }
        _ => Err(CliError::Failed("this challenge has not begun; run its first step".into())),
    }
}
