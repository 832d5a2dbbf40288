//! The lessons in a terminal: shows each step, asks for a guess, and runs the commands.

use std::cell::Cell;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::ChosenLesson;
use super::lesson::{Lesson, LessonCommand, LessonQuestion, LessonStep};
use super::runner::LessonRunner;
use crate::cli::reference::glossary::normalized;
use crate::cli::reference::markup::{Markup, Screen, marked};
use crate::cli::{CliError, output};

/// The maximum length of a line that the learner types, in bytes.
const TYPED_BYTES_MAX: u64 = 64 << 10;
const HELP: &str = "At each prompt you can also type a command of your own, such as `a3 status`. \
    `a3 explain WORD` explains any word. `again` repeats the lesson, `next` skips it, and `quit` \
    ends the lessons.";

/// Lets Ctrl-C end a command that the learner has typed, such as `a3 watch`, and not the lessons.
#[derive(Debug, Default)]
pub(super) struct TypedCommand {
    is_running: Cell<bool>,
    interrupted: Notify,
}

impl TypedCommand {
    /// Ends the command. Returns false if none runs.
    pub(super) fn interrupt(&self) -> bool {
        self.interrupted.notify_waiters();
        self.is_running.take()
    }
}

/// The reason why a lesson ends early.
enum LessonExit {
    Again,
    Next,
    Quit,
    Failed(CliError),
}

impl From<CliError> for LessonExit {
    fn from(error: CliError) -> Self {
        LessonExit::Failed(error)
    }
}

/// The conversation with one learner.
pub(super) struct Dialog<'a> {
    pub(super) runner: &'a mut LessonRunner,
    pub(super) typed: &'a TypedCommand,
    /// The number of the lessons that are over.
    pub(super) done: &'a Cell<usize>,
    pub(super) screen: Screen,
}

impl Dialog<'_> {
    /// Runs the lessons, until the learner quits or stdin ends.
    pub(super) async fn run(&mut self, lessons: &[ChosenLesson]) -> Result<(), CliError> {
        self.paragraph(HELP)?;
        while let Some((chosen, later)) = lessons[self.done.get()..].split_first() {
            let next = later.first().map(|chosen| &chosen.lesson);
            match self.run_lesson(&chosen.lesson, next).await {
                Ok(()) | Err(LessonExit::Next) => self.done.set(self.done.get() + 1),
                Err(LessonExit::Again) => {}
                Err(LessonExit::Quit) => break,
                Err(LessonExit::Failed(error)) => return Err(error),
            }
        }
        Ok(())
    }

    async fn run_lesson(
        &mut self,
        lesson: &Lesson,
        next: Option<&Lesson>,
    ) -> Result<(), LessonExit> {
        let heading = lesson.heading();
        let rule = "=".repeat(heading.chars().count());
        output::line(&format!("\n\n{}\n{rule}", self.screen.bold(&heading)))?;
        while let Err(error) = self.runner.begin_lesson().await {
            if !io::stdin().is_terminal() {
                return Err(error.into());
            }
            output::line(&format!("\nThe lesson cannot begin: {error}"))?;
            self.wait_for_enter("Type a command, or Enter to try again").await?;
        }
        for step in &lesson.steps {
            self.run_step(step).await?;
        }
        self.paragraph(&lesson.end)?;
        let prompt = next.map(|next| format!("Enter begins \"{}\"", next.heading()));
        self.wait_for_enter(prompt.as_deref().unwrap_or("Enter ends the lessons")).await
    }

    async fn run_step(&mut self, step: &LessonStep) -> Result<(), LessonExit> {
        self.paragraph(&step.text)?;
        output::line("")?;
        for command in &step.commands {
            output::line(&format!("    {}", self.screen.code(&command.line)))?;
        }
        let mut verdict = String::new();
        match &step.question {
            Some(question) if self.ask(question).await? == question.answer => {
                "*Your guess was right.*".clone_into(&mut verdict);
            }
            Some(LessonQuestion { options, answer, .. }) => {
                verdict = format!("*The right answer is {})* {}", answer + 1, options[*answer]);
            }
            None if step.commands.len() == 1 => self.wait_for_enter("Enter runs it").await?,
            None => self.wait_for_enter("Enter runs them").await?,
        }
        output::line("")?;
        for command in &step.commands {
            while let Some(missing) = self.run_command(command).await? {
                self.paragraph(&format!(
                    "The lesson expects `{missing}` here. A command of your own, or a busy \
                     machine, may have changed the cluster. `again` begins the lesson again."
                ))?;
                self.wait_for_enter("Enter repeats the command").await?;
            }
        }
        self.paragraph(&verdict)?;
        Ok(self.paragraph(&step.why)?)
    }

    /// Runs a command and shows its output. Returns the text that the output should have had.
    async fn run_command(&mut self, command: &LessonCommand) -> Result<Option<String>, CliError> {
        let (screen, began) = (self.screen, Instant::now());
        output::line(&screen.bold(&format!("$ {}", command.line)))?;
        let on_repeat = |first: &str| {
            show_output(first)?;
            output::line(&screen.faint("(not yet: the command is repeated)"))
        };
        let result = self.runner.run_command(command, on_repeat).await?;
        if result.tries > 1 {
            output::line(
                &screen.faint(&format!("(after {:.1} s)", began.elapsed().as_secs_f64())),
            )?;
        }
        show_output(&result.output)?;
        Ok(result.missing)
    }

    /// Returns the index of the option that the learner chooses.
    async fn ask(&mut self, question: &LessonQuestion) -> Result<usize, LessonExit> {
        let LessonQuestion { text, options, .. } = question;
        self.paragraph(text)?;
        for (number, option) in (1..).zip(options) {
            output::line(&self.screen.item(&format!("  {number}) "), option))?;
        }
        loop {
            let line = self.prompt(&format!("Your guess, 1 to {}", options.len())).await?;
            match chosen_option(options, &line) {
                Some(guess) => return Ok(guess),
                None if is_yes(&line)
                    || line == "no"
                    || line.chars().all(|c| c.is_ascii_digit()) =>
                {
                    output::line("Type the number of an option. A wrong guess teaches the most.")?;
                }
                None => self.run_typed(&line).await?,
            }
        }
    }

    async fn wait_for_enter(&mut self, prompt: &str) -> Result<(), LessonExit> {
        loop {
            match self.prompt(prompt).await?.as_str() {
                line if line.is_empty() || is_yes(line) => return Ok(()),
                line => self.run_typed(line).await?,
            }
        }
    }

    /// Returns the next line that is not a word of the dialog itself.
    async fn prompt(&self, prompt: &str) -> Result<String, LessonExit> {
        loop {
            output::write(format!("\n{} ", self.screen.faint(&format!("{prompt} >"))).as_bytes())?;
            let line = read_line().await?;
            if line.is_none() || !io::stdin().is_terminal() {
                // No terminal has echoed the line and its end.
                output::line(line.as_deref().unwrap_or_default())?;
            }
            match line.as_deref() {
                None | Some("quit" | "exit" | "q") => return Err(LessonExit::Quit),
                Some("again") => return Err(LessonExit::Again),
                Some("next") => return Err(LessonExit::Next),
                Some("help" | "?") => self.paragraph(HELP)?,
                // The line may have been copied with the `$` of a transcript.
                Some(line) => return Ok(line.strip_prefix("$ ").unwrap_or(line).to_owned()),
            }
        }
    }

    async fn run_typed(&mut self, line: &str) -> Result<(), CliError> {
        self.typed.is_running.set(true);
        let result = tokio::select! {
            biased;
            () = self.typed.interrupted.notified() => return Ok(()),
            result = self.runner.shell.pass_through(line) => result,
        };
        self.typed.is_running.set(false);
        show_output(&result.map_or_else(|error| error.to_string(), |result| result.output))
    }

    fn paragraph(&self, text: &str) -> Result<(), CliError> {
        if text.is_empty() {
            Ok(())
        } else {
            output::line(&format!("\n{}", self.screen.text(text)))
        }
    }
}

/// Such an answer must not reach the shell, where `yes` prints without end.
fn is_yes(line: &str) -> bool {
    ["y", "yes", "ok"].iter().any(|word| line.eq_ignore_ascii_case(word))
}

fn show_output(text: &str) -> Result<(), CliError> {
    if text.is_empty() { Ok(()) } else { output::line(text) }
}

/// Returns the index of the option that a line names: by its number, its first word or its code.
pub(super) fn chosen_option(options: &[String], line: &str) -> Option<usize> {
    let number = line.trim_end_matches([')', '.']).parse::<usize>().ok();
    if let Some(number) = number.filter(|number| (1..=options.len()).contains(number)) {
        return Some(number - 1);
    }
    let word = normalized(line);
    let is_named = |at: &usize| {
        let option = options[*at].as_str();
        let mut names = option.split(' ').take(1).chain(marked(option, Markup::Code));
        !word.is_empty() && names.any(|name| normalized(name) == word)
    };
    // The line `yes` must not reach the shell, even if two options begin with that word.
    (0..options.len()).find(is_named)
}

/// Returns the next line of stdin, or `None` at its end.
#[expect(clippy::disallowed_methods, reason = "the runtime would wait for its own blocked thread")]
async fn read_line() -> Result<Option<String>, CliError> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let mut line = Vec::new();
        let read = io::stdin().lock().take(TYPED_BYTES_MAX).read_until(b'\n', &mut line);
        // The lessons may have ended meanwhile.
        let _ = sender.send(read.map(|_| line));
    });
    let line = receiver.await.unwrap_or(Ok(Vec::new()));
    let line = line.map_err(|e| CliError::Failed(format!("cannot read stdin: {e}")))?;
    if line.len() as u64 == TYPED_BYTES_MAX {
        return Err(CliError::Usage(format!("a line has at most {} KiB", TYPED_BYTES_MAX >> 10)));
    }
    Ok((!line.is_empty()).then(|| String::from_utf8_lossy(&line).trim().to_owned()))
}
