//! Owns the running lesson. Prepares the cluster and runs lesson steps for the console.
//!
//! A *run* is one pass through a lesson. Lessons inject faults into the whole cluster, so there is
//! only one run at a time. Beginning a lesson, in any tab or terminal, ends the previous run and
//! cancels its step.
//!
//! Steps run in the background, and `a3 dev` stores their results. That way, every tab shows the
//! same run, even after a step has killed the node that served the console.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use a3_ports::{Clock as _, Spawn};
use futures_util::future::{AbortHandle, abortable};
use parking_lot::Mutex;
use serde::Serialize;

use crate::lab::lessons::lesson::{Lesson, LessonStep, built_in};
use crate::lab::lessons::runner::{LessonRunner, StepResult};
use crate::system::SystemClock;
use crate::toolkit::CliError;
use crate::toolkit::dev_control::request::{ControlRequest, StepRequest};
use crate::toolkit::dev_control::socket::request_state;
use crate::toolkit::dev_control::state::{SetupProgress, StepProgress};
use crate::toolkit::output::prose::Prose;

/// The progress and result of a lesson step.
#[derive(Clone, Debug, Serialize)]
struct StepReport {
    #[serde(flatten)]
    progress: StepProgress,
    /// The option that the learner chose, if the step has a question.
    guess: Option<usize>,
    /// While the step is running, this holds the results of the commands so far.
    result: Option<StepResult>,
    /// The error message, if the step could not be run.
    error: Option<String>,
    /// When the lesson began, in Unix milliseconds. `None` if its first step has not run.
    since_ms: Option<u64>,
    /// The lesson with the real names of nodes and addresses, for this step and the next.
    renamed: Option<Lesson>,
    /// Whether n1 was started again because this step finished the lesson.
    restarted_n1: bool,
}

impl StepReport {
    fn has_passed(&self) -> bool {
        !self.progress.running && self.result.as_ref().is_some_and(|result| result.passed)
    }
}

/// The steps of a run so far.
#[derive(Debug, Serialize)]
pub(super) struct RunReport {
    #[serde(flatten)]
    latest: StepReport,
    /// The steps before the latest one, all of which have passed.
    earlier: Vec<StepReport>,
}

/// A run that the console began. Dropping it cancels its step.
struct ConsoleRun {
    earlier: Vec<StepReport>,
    latest: Arc<Mutex<StepReport>>,
    task: AbortHandle,
}

impl Drop for ConsoleRun {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) struct ConsoleStepRunner {
    /// The built-in lessons, followed by any that were added with `a3 dev --lesson`.
    pub(super) lessons: Vec<Lesson>,
    /// Identifies the current run. It counts up from the time when `a3 dev` started, so that a tab
    /// left over from an earlier `a3 dev` does not mistake a new run for its own.
    pub(super) run_id: u64,
    /// `None` if the current run belongs to a terminal, or no lesson is running.
    run: Option<ConsoleRun>,
    dir: PathBuf,
    /// Shared by all steps, so that a lesson's shell variables carry over from step to step. The
    /// lock also makes a step wait until a canceled one has killed its command.
    runner: Arc<tokio::sync::Mutex<LessonRunner>>,
    setup_progress: Arc<Mutex<Option<SetupProgress>>>,
}

impl ConsoleStepRunner {
    pub(super) fn new(dir: &Path, custom_lessons: Vec<Lesson>) -> Result<Self, CliError> {
        let lessons = (1..).zip(built_in().iter().cloned().chain(custom_lessons));
        Ok(Self {
            lessons: lessons.map(|(n, lesson)| Lesson { number: Some(n), ..lesson }).collect(),
            run_id: SystemClock.wall_ms(),
            run: None,
            dir: dir.to_owned(),
            runner: Arc::new(LessonRunner::new(dir)?.into()),
            setup_progress: Arc::default(),
        })
    }

    pub(super) fn progress(&self) -> Option<StepProgress> {
        self.run.as_ref().map(|run| run.latest.lock().progress)
    }

    pub(super) fn report(&self) -> Option<RunReport> {
        let run = self.run.as_ref()?;
        Some(RunReport { latest: run.latest.lock().clone(), earlier: run.earlier.clone() })
    }

    pub(super) fn setup_progress(&self) -> Option<SetupProgress> {
        self.setup_progress.lock().clone()
    }

    /// Ends the current run and cancels its step.
    ///
    /// # Errors
    /// Fails if `run_id` names a run that has already ended.
    pub(super) fn end_run(&mut self, run_id: Option<u64>) -> Result<(), CliError> {
        if run_id.is_some_and(|id| id != self.run_id) {
            return Err(run_has_ended());
        }

        self.run = None;
        self.run_id += 1;
        Ok(())
    }

    /// Ends the current run, and starts preparing the cluster for the lessons.
    ///
    /// # Errors
    /// Fails if the cluster is already being prepared.
    pub(super) fn start_setup(&mut self, spawn: &dyn Spawn) -> Result<(), CliError> {
        self.check_no_setup()?;
        self.end_run(None)?;

        let runner = Arc::clone(&self.runner);
        let setup = Arc::clone(&self.setup_progress);
        *setup.lock() = Some(SetupProgress { running: true, error: None });

        spawn.spawn(Box::pin(async move {
            let error = runner.lock().await.set_up().await.err().map(|error| error.to_string());
            *setup.lock() = Some(SetupProgress { running: false, error });
        }));
        Ok(())
    }

    fn check_no_setup(&self) -> Result<(), CliError> {
        if self.setup_progress().is_some_and(|setup| setup.running) {
            let reason = "the cluster is being prepared for the lessons; wait for that to finish";
            return Err(CliError::Failed(reason.into()));
        }
        Ok(())
    }

    /// Starts a step. The first step of a lesson begins a new run.
    ///
    /// # Errors
    /// Fails if there is no such step, or if it is not the one that the current run needs next.
    pub(super) fn start(
        &mut self,
        request: &StepRequest,
        spawn: &dyn Spawn,
    ) -> Result<(), CliError> {
        let lesson = self.lesson_with_step(request.lesson, request.step)?.clone();
        self.check_no_setup()?;

        let earlier = if request.step == 0 {
            self.end_run(None)?;
            Vec::new()
        } else {
            self.steps_before(request)?
        };

        let report = StepReport {
            progress: StepProgress {
                run: self.run_id,
                lesson: request.lesson,
                step: request.step,
                attempt: self.progress().map_or(0, |previous| previous.attempt) + 1,
                running: true,
            },
            guess: request.guess,
            result: None,
            error: None,
            since_ms: earlier.last().and_then(|previous| previous.since_ms),
            renamed: earlier.last().and_then(|previous| previous.renamed.clone()),
            restarted_n1: false,
        };
        let latest = Arc::new(Mutex::new(report));

        let runner = Arc::clone(&self.runner);
        let (step, task) =
            abortable(run_and_report(runner, lesson, self.dir.clone(), Arc::clone(&latest)));
        spawn.spawn(Box::pin(async move {
            // Nobody asks for the result of a canceled step.
            let _ = step.await;
        }));
        self.run = Some(ConsoleRun { earlier, latest, task });
        Ok(())
    }

    /// Returns the steps that precede the requested one, provided that the run needs it next.
    fn steps_before(&self, request: &StepRequest) -> Result<Vec<StepReport>, CliError> {
        let is_named = |report: &RunReport| {
            let StepProgress { run, lesson, .. } = report.latest.progress;
            request.run == Some(run) && request.lesson == lesson
        };
        let RunReport { latest, mut earlier } =
            self.report().filter(is_named).ok_or_else(run_has_ended)?;

        if latest.progress.running {
            return Err(CliError::Failed("a step is still running; wait for it to finish".into()));
        }
        if latest.has_passed() {
            earlier.push(latest);
        }
        if request.step != earlier.len() {
            return Err(CliError::Failed(
                "this is not the next step of the lesson; another tab may have run it".into(),
            ));
        }
        Ok(earlier)
    }

    fn lesson_with_step(&self, number: usize, step: usize) -> Result<&Lesson, CliError> {
        self.lessons
            .iter()
            .find(|lesson| lesson.number == Some(number))
            .filter(|lesson| step < step_count(lesson))
            .ok_or_else(|| {
                CliError::NotFound(format!("there is no step {step} in lesson {number}"))
            })
    }
}

/// A challenge has one extra step at the end, which checks the goal.
fn step_count(lesson: &Lesson) -> usize {
    lesson.steps.len() + usize::from(lesson.challenge.is_some())
}

fn run_has_ended() -> CliError {
    CliError::Failed("this run of the lesson has ended; start the lesson again".into())
}

/// Runs the step that `last_report` refers to, and publishes its result there.
async fn run_and_report(
    runner: Arc<tokio::sync::Mutex<LessonRunner>>,
    lesson: Lesson,
    dir: PathBuf,
    last_report: Arc<Mutex<StepReport>>,
) {
    let mut runner = runner.lock().await;
    let mut report = last_report.lock().clone();
    let result = Box::pin(run_step(&mut runner, &lesson, &mut report, &last_report)).await;

    // The console offers to heal the faults that a lesson leaves behind. However, its usual address
    // belongs to n1, so it could offer nothing there. The request fails if n1 is already running.
    let is_last = report.progress.step + 1 == step_count(&lesson);
    if is_last && result.as_ref().is_ok_and(|result| result.passed) {
        report.restarted_n1 = request_state(&dir, &ControlRequest::Start { node: 1 }).await.is_ok();
    }

    report.progress.running = false;
    let error = result.as_ref().err().map(ToString::to_string);
    *last_report.lock() = StepReport { result: result.ok(), error, ..report };
}

/// Runs the step that `report` refers to, and publishes its progress in `last_report`.
async fn run_step(
    runner: &mut LessonRunner,
    lesson: &Lesson,
    report: &mut StepReport,
    last_report: &Mutex<StepReport>,
) -> Result<StepResult, CliError> {
    if report.progress.step == 0 {
        runner.begin_lesson().await?;
        report.since_ms = Some(runner.shell.since_ms);
    }

    report.renamed = Some(runner.renaming().lesson(lesson));
    match (lesson.steps.get(report.progress.step), &lesson.challenge) {
        (Some(step), _) => run_commands(runner, lesson, step, report, last_report).await,
        (None, Some(challenge)) => {
            let verdict = runner.evaluate_goal(lesson, challenge).await?;
            Ok(StepResult {
                passed: verdict.is_solved,
                commands: Vec::new(),
                verdict: Some(verdict.text),
            })
        }
        (None, None) => Err(CliError::NotFound("the lesson has no more steps".into())),
    }
}

async fn run_commands(
    runner: &mut LessonRunner,
    lesson: &Lesson,
    step: &LessonStep,
    report: &mut StepReport,
    last_report: &Mutex<StepReport>,
) -> Result<StepResult, CliError> {
    let publish = |commands| {
        let result = Some(StepResult { commands, ..StepResult::default() });
        *last_report.lock() = StepReport { result, ..report.clone() };
    };
    let shown_step = runner.renaming().step(step);
    let result = runner.run_step(&shown_step.commands, publish).await?;
    if !result.passed {
        let verdict = runner.clock_advice(lesson).await.as_deref().map(Prose::literal);
        return Ok(StepResult { verdict, ..result });
    }

    // New names apply from the step's explanation onward.
    runner.finish_step(lesson, step).await?;
    let renaming = runner.renaming();
    let renamed = report.renamed.insert(renaming.lesson(lesson));
    renamed.steps[report.progress.step] =
        LessonStep { why: renaming.prose(&step.why), ..shown_step };
    Ok(result)
}
