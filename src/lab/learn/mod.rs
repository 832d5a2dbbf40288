//! `a3 learn`: lessons that run on a real cluster. The learner guesses each result first.
//!
//! [`super::lessons`] parses the Markdown files and runs their commands. [`dialog`] presents the
//! lessons interactively, and [`check`] runs them unattended.

mod check;
mod dialog;
mod disks;
mod input;

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};

use super::lessons::lesson::{self, Lesson, built_in};
use super::lessons::runner::LessonRunner;
use super::session::{DevSession, SessionOptions};
use crate::system::StopSignals;
use crate::toolkit::client::block_on;
use crate::toolkit::client::host::DEFAULT_ADDRESS;
use crate::toolkit::output::prose::Prose;
use crate::toolkit::output::screen::Screen;
use crate::toolkit::output::shell::{quoted_path, shell_quote};
use crate::toolkit::{CliError, output};
use dialog::{Dialog, LearnerCommand, LearnerProgress};
use input::TerminalMode;

/// Learn how a distributed store works, in short lessons and challenges.
///
/// The lessons use the `a3 dev` cluster running on this machine. If there is none, this command
/// starts a temporary cluster and removes it on exit.
#[derive(Debug, Args)]
pub(crate) struct Learn {
    /// Lesson number to start from, or the path to your own lesson file. If you give more than
    /// one, or use --check, only those lessons run.
    #[arg(value_name = "LESSON")]
    lessons: Vec<PathBuf>,
    /// List the lessons.
    #[arg(long, exclusive = true)]
    list: bool,
    /// Run the lessons non-interactively, on a new cluster or the one in --dir. Exits with code 1
    /// if any output differs from what the lesson expects.
    #[arg(long)]
    check: bool,
    /// Directory of the running `a3 dev` cluster to use.
    #[arg(long, conflicts_with_all = ["base_port", "mesh_base_port"])]
    dir: Option<PathBuf>,
    /// Start a new cluster with REST ports beginning at this port [default: 8001, or any free
    /// ports if it is taken].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,
    /// First mesh port for the new cluster [default: --base-port + 42050, or any free ports].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    mesh_base_port: Option<u16>,
}

/// A lesson that was selected on the command line.
struct ChosenLesson {
    lesson: Lesson,
    /// The lesson's file path, or its number if it is built in.
    source: String,
}

impl Learn {
    pub(crate) fn run(self) -> Result<(), CliError> {
        if self.list {
            let line = |(n, lesson): (usize, &Lesson)| format!("{n:>2}  {}\n", lesson.title);
            return output::write((1..).zip(built_in()).map(line).collect::<String>().as_bytes());
        }

        let lessons = self.select_lessons()?;
        // A signal can cancel a prompt just before its editor changes the terminal's mode.
        let _mode = if self.check { None } else { TerminalMode::save() };
        block_on(self.run_session(&lessons))
    }

    /// Finds or starts a cluster, runs the lessons on it, and cleans up.
    async fn run_session(&self, lessons: &[ChosenLesson]) -> Result<(), CliError> {
        let learner_command = LearnerCommand::default();
        let mut stop = std::pin::pin!(shutdown_signal(&learner_command)?);
        let session = tokio::select! {
            biased;
            () = &mut stop => return self.on_interrupt(),
            session = Box::pin(self.session()) => session?,
        };

        let progress = LearnerProgress::default();
        let mut runner = LessonRunner::new(&session.dir)?;
        let result = tokio::select! {
            biased;
            () = &mut stop => self.on_interrupt(),
            result = Box::pin(
                self.run_on(&session, &mut runner, lessons, &learner_command, &progress)
            ) => result,
        };

        let state = if session.owns_cluster() {
            "The cluster has stopped and its data has been deleted."
        } else if runner.is_replaced().await {
            "The cluster was left as it is, because another lesson has been started on it."
        } else if progress.has_begun.get() && clean_up(&session, &mut runner).await {
            "The cluster is healthy again and is still running."
        } else {
            "To clear any remaining faults, run: a3 dev heal"
        };
        session.close().await;

        result?;
        if self.check {
            Ok(())
        } else {
            print_farewell(state, lessons.get(progress.completed_lessons.get()))
        }
    }

    /// Returns the lessons to run, in order.
    fn select_lessons(&self) -> Result<Vec<ChosenLesson>, CliError> {
        let mut selection = Vec::new();
        for argument in &self.lessons {
            selection.push(match lesson_number(argument) {
                Some(number) => built_in_lesson(number)?,
                None => read(argument)?,
            });
        }

        // If only one lesson number is given, run that lesson and all the ones after it.
        let first = match &self.lessons[..] {
            [] => Some(1),
            [argument] if !self.check => lesson_number(argument),
            _ => None,
        };
        match first {
            Some(first) => (first..=built_in().len()).map(built_in_lesson).collect(),
            None => Ok(selection),
        }
    }

    async fn session(&self) -> Result<DevSession, CliError> {
        let options = SessionOptions {
            base_port: self.base_port,
            mesh_base_port: self.mesh_base_port,
            is_discoverable: !self.check,
        };
        let has_ports = self.base_port.or(self.mesh_base_port).is_some();

        if self.dir.is_none() && (self.check || has_ports) {
            DevSession::start(&options).await
        } else {
            DevSession::find_or_start(self.dir.as_deref(), &options).await
        }
    }

    async fn run_on(
        &self,
        session: &DevSession,
        runner: &mut LessonRunner,
        lessons: &[ChosenLesson],
        learner_command: &LearnerCommand,
        progress: &LearnerProgress,
    ) -> Result<(), CliError> {
        if self.check {
            return check::check(runner, lessons).await;
        }

        let cluster = if session.owns_cluster() {
            "A real cluster of three nodes is now running on this machine. It stops when you quit."
        } else {
            "The lessons use the `a3 dev` that is running on this machine. They will kill its \
             nodes and overwrite some keys."
        };
        let screen = Screen::for_stdout();
        let address = session.address().await?;
        let welcome = format!("{cluster} You can watch it at http://{address}/");
        output::print_line(&screen.render(&Prose::line(&welcome)))?;

        if session.owns_cluster() && address != DEFAULT_ADDRESS {
            let advice = screen.render(&Prose::line(
                "At these prompts, `a3` and curl reach this cluster even if you type \
                 `localhost:8001`. In another terminal, first run:",
            ));
            // The command is not wrapped, so that it can be pasted.
            let dir = quoted_path(&session.dir);
            output::print_line(&format!(
                "\n{advice}\n  export A3_HOST={address} A3_DEV_DIR={dir}"
            ))?;
        }

        Dialog::new(runner, learner_command, progress, screen).run(lessons).await
    }

    /// Handles Ctrl-C, which is a normal way to quit a lesson but counts as a failure with
    /// `--check`.
    fn on_interrupt(&self) -> Result<(), CliError> {
        if self.check {
            Err(CliError::Failed("interrupted".into()))
        } else {
            output::print_line("")
        }
    }
}

/// Installs the signal handlers, and returns a future that completes when the lessons should stop.
fn shutdown_signal(learner_command: &LearnerCommand) -> Result<impl Future<Output = ()>, CliError> {
    let signal_error = |e| CliError::Failed(format!("cannot install signal handlers: {e}"));
    let mut signals = StopSignals::install().map_err(signal_error)?;
    let mut interrupts = signal(SignalKind::interrupt()).map_err(signal_error)?;

    Ok(async move {
        loop {
            signals.next().await;

            // While the learner's own command is running, Ctrl-C interrupts only that command.
            let is_ctrl_c = interrupts.recv().now_or_never().is_some();
            if !is_ctrl_c || !learner_command.interrupt() {
                return;
            }
        }
    })
}

/// Heals the faults that the lessons injected and removes the nodes that they added. Returns false
/// if that fails or is interrupted by another signal.
async fn clean_up(session: &DevSession, runner: &mut LessonRunner) -> bool {
    let Ok(mut signals) = StopSignals::install() else { return false };

    // The user may have stopped the cluster in the meantime.
    if session.address().await.is_err() {
        return false;
    }

    output::print_note("\nCleaning up the cluster. Press Ctrl-C to skip this.");
    tokio::select! {
        biased;
        () = signals.next() => false,
        result = Box::pin(runner.set_up()) => {
            result.inspect_err(|error| output::print_note(&format!("a3: {error}"))).is_ok()
        }
    }
}

fn print_farewell(state: &str, unfinished: Option<&ChosenLesson>) -> Result<(), CliError> {
    output::print_line(&format!("\n{state}"))?;
    match unfinished {
        Some(chosen) => output::print_line(&format!(
            "To continue, run: a3 learn {}",
            shell_quote(&chosen.source)
        )),
        None => Ok(()),
    }
}

fn lesson_number(argument: &Path) -> Option<usize> {
    argument.to_str()?.parse().ok()
}

fn built_in_lesson(number: usize) -> Result<ChosenLesson, CliError> {
    let lesson =
        built_in().iter().find(|lesson| lesson.number == Some(number)).ok_or_else(|| {
            CliError::NotFound(format!("there is no lesson {number}; a3 learn --list shows them"))
        })?;
    Ok(ChosenLesson { lesson: lesson.clone(), source: number.to_string() })
}

fn read(path: &Path) -> Result<ChosenLesson, CliError> {
    Ok(ChosenLesson { lesson: lesson::read(path)?, source: path.display().to_string() })
}
