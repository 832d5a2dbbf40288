//! `a3 learn`: lessons that run on a real cluster. The learner guesses each result first.
//!
//! [`super::lessons`] reads the Markdown files, and runs their commands. [`dialog`] does that with
//! a learner, and [`check`] without one.

mod check;
mod dialog;
mod disks;

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};

use super::lessons::lesson::{self, Lesson, built_in};
use super::lessons::runner::LessonRunner;
use super::session::DevSession;
use crate::cli::client::block_on;
use crate::cli::reference::markup::Screen;
use crate::cli::{CliError, output};
use crate::system::StopSignals;
use dialog::{Dialog, LearnerProgress, TypedCommand};

/// Learn how a distributed store works, in short lessons and challenges.
///
/// The lessons run on the `a3 dev` of this machine. If none runs, this command starts a cluster,
/// and removes it at the end.
#[derive(Debug, Args)]
pub(in crate::cli) struct Learn {
    /// Number of the lesson to begin with, or the file of your own lesson. If you name several, or
    /// use --check, only these lessons run.
    #[arg(value_name = "LESSON")]
    lessons: Vec<PathBuf>,
    /// List the lessons.
    #[arg(long, exclusive = true)]
    list: bool,
    /// Run the lessons without questions, on a new cluster or on that of --dir. Exits with code 1
    /// if an output differs from the lesson.
    #[arg(long)]
    check: bool,
    /// Directory of the running `a3 dev` to use.
    #[arg(long, conflicts_with_all = ["base_port", "mesh_base_port"])]
    dir: Option<PathBuf>,
    /// Start a new cluster, whose first node has this REST port [default: 8001].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,
    /// Mesh port of the first node of the new cluster [default: --base-port + 42050, or any
    /// free ports].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    mesh_base_port: Option<u16>,
}

/// A lesson that the command line names.
struct ChosenLesson {
    lesson: Lesson,
    /// The path of its file, or the number of a built-in lesson.
    source: String,
}

impl Learn {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if self.list {
            let line = |(n, lesson): (usize, &Lesson)| format!("{n:>2}  {}\n", lesson.title);
            return output::write((1..).zip(built_in()).map(line).collect::<String>().as_bytes());
        }
        let lessons = self.chosen()?;
        block_on(async {
            let typed = TypedCommand::default();
            let mut stopped = std::pin::pin!(stop_request(&typed)?);
            let session = tokio::select! {
                biased;
                () = &mut stopped => return self.interrupted(),
                session = Box::pin(self.session()) => session?,
            };
            let progress = LearnerProgress::default();
            let result = tokio::select! {
                biased;
                () = &mut stopped => self.interrupted(),
                result = Box::pin(self.run_on(&session, &lessons, &typed, &progress)) => result,
            };
            let state = if session.is_own() {
                "The cluster has stopped, and its data is deleted."
            } else if progress.has_begun.get() && tidy_up(&session).await {
                "The cluster is healthy again, and still running."
            } else {
                "To end any faults that are left, run: a3 dev heal"
            };
            session.close().await;
            result?;
            if self.check { Ok(()) } else { farewell(state, lessons.get(progress.done.get())) }
        })
    }

    /// Returns the lessons to run, in their order.
    fn chosen(&self) -> Result<Vec<ChosenLesson>, CliError> {
        let from = |first: usize| (first..=built_in().len()).map(numbered).collect();
        let number = |name: &PathBuf| name.to_str()?.parse::<usize>().ok();
        let named = |name| number(name).map_or_else(|| read(name), numbered);
        let chosen = self.lessons.iter().map(named).collect::<Result<Vec<_>, _>>()?;
        match &self.lessons[..] {
            [] => from(1),
            [only] if !self.check => number(only).map_or(Ok(chosen), from),
            _ => Ok(chosen),
        }
    }

    async fn session(&self) -> Result<DevSession, CliError> {
        let ports = [("--base-port", self.base_port), ("--mesh-base-port", self.mesh_base_port)];
        let options = ports.iter().filter_map(|(flag, port)| Some(format!("{flag}={}", (*port)?)));
        let options: Vec<String> = options.collect();
        if self.dir.is_none() && (self.check || !options.is_empty()) {
            DevSession::start(&options).await
        } else {
            DevSession::find_or_start(self.dir.as_deref(), &options).await
        }
    }

    async fn run_on(
        &self,
        session: &DevSession,
        lessons: &[ChosenLesson],
        typed: &TypedCommand,
        progress: &LearnerProgress,
    ) -> Result<(), CliError> {
        let runner = &mut LessonRunner::new(&session.dir)?;
        if self.check {
            return check::check(runner, lessons).await;
        }
        let cluster = if session.is_own() {
            "A real cluster of three nodes is now running on this machine, until you quit."
        } else {
            "The lessons use the `a3 dev` that is running on this machine. They kill its nodes, and \
             overwrite some keys."
        };
        let (screen, console) = (Screen::of_stdout(), session.console_url().await?);
        output::line(&screen.text(&format!("{cluster} You can watch it at {console}")))?;
        Dialog::new(runner, typed, progress, screen).run(lessons).await
    }

    /// Returns the result after Ctrl-C. A learner may end at any time, but a check is incomplete.
    fn interrupted(&self) -> Result<(), CliError> {
        if self.check { Err(CliError::Failed("interrupted".into())) } else { output::line("") }
    }
}

/// Installs the signal handlers. The future ends at the first signal that should end the lessons.
fn stop_request(typed: &TypedCommand) -> Result<impl Future<Output = ()>, CliError> {
    let failed = |e| CliError::Failed(format!("cannot handle signals: {e}"));
    let mut signals = StopSignals::install().map_err(failed)?;
    let mut interrupts = signal(SignalKind::interrupt()).map_err(failed)?;
    Ok(async move {
        loop {
            signals.next().await;
            if interrupts.recv().now_or_never().is_none() || !typed.interrupt() {
                return;
            }
        }
    })
}

/// Ends the faults of the lessons, and removes the nodes that they added. Returns false if that
/// fails, or if another signal interrupts it.
async fn tidy_up(session: &DevSession) -> bool {
    let (Ok(mut signals), Ok(mut runner)) =
        (StopSignals::install(), LessonRunner::new(&session.dir))
    else {
        return false;
    };
    // The cluster may have been stopped meanwhile.
    if session.console_url().await.is_err() {
        return false;
    }
    output::note("\nTidying up the cluster. Ctrl-C skips this.");
    tokio::select! {
        biased;
        () = signals.next() => false,
        result = Box::pin(runner.set_up()) => {
            result.inspect_err(|error| output::note(&format!("a3: {error}"))).is_ok()
        }
    }
}

fn farewell(state: &str, unfinished: Option<&ChosenLesson>) -> Result<(), CliError> {
    output::line(&format!("\n{state}"))?;
    match unfinished {
        Some(chosen) => output::line(&format!("To continue, run: a3 learn {}", chosen.source)),
        None => Ok(()),
    }
}

fn numbered(number: usize) -> Result<ChosenLesson, CliError> {
    let lesson =
        built_in().iter().find(|lesson| lesson.number == Some(number)).ok_or_else(|| {
            CliError::NotFound(format!("there is no lesson {number}; a3 learn --list shows them"))
        })?;
    Ok(ChosenLesson { lesson: lesson.clone(), source: number.to_string() })
}

fn read(path: &Path) -> Result<ChosenLesson, CliError> {
    Ok(ChosenLesson { lesson: lesson::read(path)?, source: path.display().to_string() })
}
