//! Runs steps of the built-in lessons for the console, one at a time, and prepares the cluster.
//!
//! A request only starts a step, and `a3 dev` keeps the result. The step may kill the node whose
//! page has asked for it, and the page then fetches the result at another node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use a3_ports::Spawn;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use super::super::CliError;
use super::super::client::{Client, Host, fetch, within};
use crate::cli::dev::lessons::lesson::built_in_step;
use crate::cli::dev::lessons::runner::{LessonRunner, StepResult};
use crate::cli::dev_control::request::ControlRequest;
use crate::cli::dev_control::socket::ask;
use crate::cli::dev_control::state::{SetupProgress, StepProgress};

/// How long a node may take to return its traces.
const TRACES_TIMEOUT: Duration = Duration::from_secs(2);

/// The last step that was started.
#[derive(Clone, Debug, Serialize)]
pub(super) struct StepReport {
    #[serde(flatten)]
    pub(super) progress: StepProgress,
    result: Option<StepResult>,
    /// Why the step has no result.
    error: Option<String>,
    /// The newest trace that the step has made. A page can ask only its own node for traces.
    trace: Option<Value>,
}

pub(super) struct ConsoleSteps {
    dir: PathBuf,
    /// Keeps the variables of a lesson between its steps.
    runner: Arc<tokio::sync::Mutex<LessonRunner>>,
    last: Arc<Mutex<Option<StepReport>>>,
    setup: Arc<Mutex<Option<SetupProgress>>>,
}

impl ConsoleSteps {
    pub(super) fn new(dir: &Path) -> Result<Self, CliError> {
        let runner = Arc::new(LessonRunner::new(dir)?.into());
        Ok(Self { dir: dir.to_owned(), runner, last: Arc::default(), setup: Arc::default() })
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

    /// Starts a step. Lessons count from 1, and steps from 0.
    ///
    /// # Errors
    /// If there is no such step, or another one still runs.
    pub(super) fn start(
        &self,
        lesson: usize,
        step: usize,
        spawn: &dyn Spawn,
    ) -> Result<(), CliError> {
        let found = built_in_step(lesson, step)?;
        let is_traced = found.commands.iter().any(|command| command.line.contains("--trace"));
        let mut runner = self.idle_runner()?;
        let run = self.progress().map_or(0, |before| before.run) + 1;
        let progress = StepProgress { run, lesson, step, running: true };
        *self.last.lock() = Some(StepReport { progress, result: None, error: None, trace: None });
        let (dir, last) = (self.dir.clone(), Arc::clone(&self.last));
        spawn.spawn(Box::pin(async move {
            let before = if is_traced { newest_traces(&dir).await } else { Vec::new() };
            let result = runner.run_built_in(lesson, step).await;
            let after = if is_traced { newest_traces(&dir).await } else { Vec::new() };
            let is_new = |trace: &Value| before.iter().all(|old| old["id"] != trace["id"]);
            let made = after.into_iter().filter(is_new);
            *last.lock() = Some(StepReport {
                progress: StepProgress { running: false, ..progress },
                error: result.as_ref().err().map(ToString::to_string),
                result: result.ok(),
                trace: made.max_by_key(|trace| trace["started_ms"].as_u64()),
            });
        }));
        Ok(())
    }
}

/// Returns the newest trace of each node that responds.
async fn newest_traces(dir: &Path) -> Vec<Value> {
    let state = ask(dir, &ControlRequest::Ls).await.unwrap_or_default();
    let hosts: Vec<Host> = state.running().map(|row| Host::of(row.http.clone())).collect();
    let (client, mut newest) = (Client::new(), Vec::new());
    for host in hosts {
        let listed = within(TRACES_TIMEOUT, &host, fetch::<Value>(&client, &host, "/traces")).await;
        newest.extend(listed.ok().and_then(|listed| listed["traces"].get(0).cloned()));
    }
    newest
}
