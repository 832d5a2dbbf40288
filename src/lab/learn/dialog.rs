//! Runs lessons interactively: shows each step, asks for a guess, and runs the commands.
//!
//! Invariant: the result of a step stays on the screen until the learner has pressed Enter, unless
//! the result alone is longer than the screen.

use std::cell::Cell;
use std::io::{self, IsTerminal as _};

use tokio::sync::Notify;

use super::input::LearnerInput;
use super::{ChosenLesson, disks};
use crate::lab::lessons::lesson::{Challenge, Lesson, LessonCommand, LessonQuestion, LessonStep};
use crate::lab::lessons::runner::{CommandResult, LessonRunner};
use crate::lab::lessons::setup::{REQUIREMENTS, SetupChange, join_phrases};
use crate::toolkit::glossary::normalize;
use crate::toolkit::output::prose::{Markup, Prose};
use crate::toolkit::output::screen::Screen;
use crate::toolkit::output::terminal::TerminalSize;
use crate::toolkit::{CliError, output};

/// The height of a prompt, including the blank line above it.
const PROMPT_ROWS: usize = 2;
const USUAL_FAILURE_CAUSES: &str =
    "A command you typed may have changed the cluster, or the machine may be overloaded.";
const HELP: &str = "At each prompt you can also type a command of your own, such as `a3 status`. \
    `a3 explain WORD` explains any word. `again` repeats the lesson, `next` skips it, and `quit` \
    ends the lessons.";

/// Lets Ctrl-C interrupt the learner's own command, such as `a3 watch`, without ending the lessons.
#[derive(Debug, Default)]
pub(super) struct LearnerCommand {
    is_running: Cell<bool>,
    interrupted: Notify,
}

impl LearnerCommand {
    /// Interrupts the command. Returns false if none is running.
    pub(super) fn interrupt(&self) -> bool {
        self.interrupted.notify_waiters();
        self.is_running.take()
    }
}

/// The reason why a lesson ends early.
enum LessonExit {
    Restart,
    Next,
    Quit,
    Failed(CliError),
}

impl From<CliError> for LessonExit {
    fn from(error: CliError) -> Self {
        LessonExit::Failed(error)
    }
}

/// The learner's progress. It is kept outside the dialog, so that it survives Ctrl-C.
#[derive(Debug, Default)]
pub(super) struct LearnerProgress {
    /// The number of lessons that were finished or skipped.
    pub(super) completed_lessons: Cell<usize>,
    /// Whether a lesson has begun. From then on, the cluster is reconfigured without asking.
    pub(super) has_begun: Cell<bool>,
}

/// An interactive lesson session.
pub(super) struct Dialog<'a> {
    runner: &'a mut LessonRunner,
    learner_command: &'a LearnerCommand,
    progress: &'a LearnerProgress,
    screen: Screen,
    input: LearnerInput,
    page: Page,
}

/// Counts the terminal rows that the current lesson step has printed.
#[derive(Debug, Default)]
struct Page {
    rows: usize,
}

impl Page {
    fn show(&mut self, text: &str) -> Result<(), CliError> {
        self.rows +=
            TerminalSize::from_stream(io::stdout()).map_or(0, |size| size.wrapped_height(text));
        output::print_line(text)
    }

    fn show_output(&mut self, text: &str) -> Result<(), CliError> {
        if text.is_empty() { Ok(()) } else { self.show(text) }
    }

    /// Whether printing `text` and a prompt would scroll `row` off the screen.
    fn would_scroll_off(&self, row: usize, text: &str) -> bool {
        let Some(size) = TerminalSize::from_stream(io::stdout()) else { return false };
        let rows_to_keep = self.rows - row;

        io::stdin().is_terminal()
            && rows_to_keep > 0
            && rows_to_keep + size.wrapped_height(text) + PROMPT_ROWS > size.rows
    }
}

impl<'a> Dialog<'a> {
    pub(super) fn new(
        runner: &'a mut LessonRunner,
        learner_command: &'a LearnerCommand,
        progress: &'a LearnerProgress,
        screen: Screen,
    ) -> Self {
        let input = LearnerInput::new(screen);
        Self { runner, learner_command, progress, screen, input, page: Page::default() }
    }

    /// Runs the lessons until they are finished, the learner quits, or stdin closes.
    pub(super) async fn run(&mut self, lessons: &[ChosenLesson]) -> Result<(), CliError> {
        self.print_paragraph(HELP)?;

        let completed_lessons = &self.progress.completed_lessons;
        while let Some((chosen, later)) = lessons[completed_lessons.get()..].split_first() {
            let index = completed_lessons.get();
            let next = later.first().map(|chosen| &chosen.lesson);
            match self.run_lesson(&chosen.lesson, next).await {
                Ok(()) | Err(LessonExit::Next) => completed_lessons.set(index + 1),
                Err(LessonExit::Restart) => completed_lessons.set(index),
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
        while let Err(exit) = self.begin().await {
            match exit {
                LessonExit::Failed(error) if io::stdin().is_terminal() => {
                    output::print_line(&format!("\nThe lesson cannot begin: {error}"))?;
                    self.wait_for_enter("Type a command, or press Enter to try again").await?;
                }
                exit => return Err(exit),
            }
        }

        let heading = lesson.heading();
        let rule = "=".repeat(heading.chars().count());
        output::print_line(&format!("\n\n{}\n{rule}", self.screen.bold(&heading)))?;
        self.page = Page::default();

        for step in &lesson.steps {
            self.run_step(lesson, step).await?;
        }

        let renaming = self.runner.renaming();
        if let Some(challenge) = &lesson.challenge {
            self.run_challenge(lesson, &renaming.challenge(challenge)).await?;
        }

        self.show_paged(0, &self.render_paragraphs(&[&renaming.prose(&lesson.end)])).await?;
        let Some(next) = next else { return self.wait_for_enter("Press Enter to finish").await };

        // A learner who quits between two lessons should continue with the second one.
        self.progress.completed_lessons.update(|count| count + 1);
        self.wait_for_enter(&format!("Press Enter to begin \"{}\"", next.heading())).await
    }

    /// Begins a lesson, first offering to reconfigure the cluster if necessary.
    async fn begin(&mut self) -> Result<(), LessonExit> {
        self.runner.take_over().await;
        let changes = self.runner.heal_and_plan_setup().await?;
        if !changes.is_empty() {
            if !self.progress.has_begun.get() {
                let reasons = join_phrases(&changes, SetupChange::reason);
                self.print_paragraph(&format!(
                    "The lessons need {REQUIREMENTS}, but this cluster {reasons}."
                ))?;
                let actions = join_phrases(&changes, SetupChange::action);
                self.wait_for_enter(&format!("Pressing Enter {actions}")).await?;
            }

            self.print_paragraph(
                "Preparing the cluster. This takes a few seconds and preserves your data.",
            )?;
            self.runner.set_up().await?;
        }

        self.runner.begin_lesson().await?;
        self.progress.has_begun.set(true);
        Ok(())
    }

    /// Offers to restart the lesson if another one has taken over the cluster, because each would
    /// undo the faults that the other needs.
    async fn restart_if_replaced(&mut self) -> Result<(), LessonExit> {
        if !self.runner.is_replaced().await {
            return Ok(());
        }

        self.print_paragraph(
            "This lesson has ended, because one was started in the console or another terminal.",
        )?;
        self.wait_for_enter("Press Enter to start this lesson again").await?;
        Err(LessonExit::Restart)
    }

    /// Runs the learner's commands until the timeline shows that the goal was reached.
    async fn run_challenge(
        &mut self,
        lesson: &Lesson,
        challenge: &Challenge,
    ) -> Result<(), LessonExit> {
        self.show_paged(0, &self.render_paragraphs(&[&challenge.goal])).await?;

        let mut hints = (1..).zip(&challenge.hints).cycle();
        loop {
            let line = self.prompt("Type a command or \"hint\", or press Enter to check").await?;
            if line == "hint" {
                let count = challenge.hints.len();
                match hints.next() {
                    Some((n, hint)) => {
                        self.print_prose(&hint.with_label(&format!("Hint {n} of {count}:")))?
                    }
                    None => self.print_paragraph("This challenge has no hints.")?,
                }
                continue;
            }

            self.restart_if_replaced().await?;
            let is_check = line.is_empty() || line == "check" || is_yes(&line);
            if !is_check {
                self.run_learner_command(&line).await?;
            }

            let verdict = self.runner.evaluate_goal(lesson, challenge).await?;
            if is_check || verdict.is_solved {
                self.page = Page::default();
                let text =
                    self.render_disks(lesson).await? + &self.render_paragraphs(&[&verdict.text]);
                self.show_paged(0, &text).await?;
            }
            if verdict.is_solved {
                return Ok(());
            }
        }
    }

    /// Formats a paragraph that shows what each node has stored during the lesson.
    async fn render_disks(&self, lesson: &Lesson) -> Result<String, CliError> {
        let Some(timeline) = self.runner.timeline(lesson).await? else { return Ok(String::new()) };
        let heading = format!("Stored on each node (details: a3 dev timeline {})", timeline.key);
        Ok(format!(
            "\n{}\n{}",
            self.screen.faint(&heading),
            disks::render(&timeline, self.runner.shell.since_ms)
        ))
    }

    async fn run_step(&mut self, lesson: &Lesson, step: &LessonStep) -> Result<(), LessonExit> {
        let shown_step = self.runner.renaming().step(step);
        self.show_paged(0, &self.introduction(&shown_step)).await?;
        let verdict = self.prompt_before_step(&shown_step).await?;

        output::print_line("")?;
        self.page = Page::default();
        let mut last_command_row = 0;
        for command in &shown_step.commands {
            last_command_row = self.page.rows;
            self.restart_if_replaced().await?;
            while let CommandResult { missing: Some(missing), missing_line, .. } =
                self.run_command(command).await?
            {
                self.restart_if_replaced().await?;
                let advice = self.runner.clock_advice(lesson).await;
                let cause = advice.as_deref().unwrap_or(USUAL_FAILURE_CAUSES);
                let place =
                    if lesson.own { format!("on line {missing_line}") } else { "here".into() };
                let mut text = Prose::literal("The lesson expects ");
                text.append(Prose::code(&missing));
                text.append(Prose::literal(&format!(" {place}. {cause} ")));
                text.append(Prose::line("Type `again` to restart the lesson."));
                self.print_prose(&text)?;
                self.wait_for_enter("Press Enter to retry the command").await?;
                self.restart_if_replaced().await?;
                last_command_row = self.page.rows;
            }
        }

        self.runner.finish_step(lesson, step).await?;
        let why = self.runner.renaming().prose(&step.why);
        let result = self.render_disks(lesson).await? + &self.render_paragraphs(&[&verdict, &why]);
        self.show_paged(last_command_row, &result).await
    }

    /// Asks the step's question, or waits for Enter if there is none. Returns the feedback on the
    /// learner's guess, which is shown after the commands have run.
    async fn prompt_before_step(&mut self, step: &LessonStep) -> Result<Prose, LessonExit> {
        let Some(LessonQuestion { options, answer, .. }) = &step.question else {
            let prompt = if step.commands.len() == 1 {
                "Press Enter to run it"
            } else {
                "Press Enter to run them"
            };
            self.wait_for_enter(prompt).await?;
            return Ok(Prose::default());
        };

        if self.prompt_for_choice(options).await? == *answer {
            Ok(Prose::line("**You guessed right.**"))
        } else {
            Ok(options[*answer].with_label(&format!("The right answer is {})", answer + 1)))
        }
    }

    /// Formats the text, the commands and the question of a step.
    fn introduction(&self, step: &LessonStep) -> String {
        let mut text = self.render_paragraphs(&[&step.text]);
        for command in &step.commands {
            text.push_str(&format!("\n    {}", self.screen.code(&command.line)));
        }
        text.push('\n');

        if let Some(question) = &step.question {
            text.push_str(&self.render_paragraphs(&[&question.text]));
            for (number, option) in (1..).zip(&question.options) {
                text.push_str(&format!(
                    "{}\n",
                    self.screen.render_item(&format!("  {number}) "), option)
                ));
            }
        }
        text
    }

    /// Prints newline-terminated text. Waits for Enter first if `row` would scroll off the screen.
    async fn show_paged(&mut self, row: usize, lines: &str) -> Result<(), LessonExit> {
        let Some(lines) = lines.strip_suffix('\n') else { return Ok(()) };
        if self.page.would_scroll_off(row, lines) {
            self.wait_for_enter("Press Enter to continue").await?;
            self.page.rows += PROMPT_ROWS;
        }
        Ok(self.page.show(lines)?)
    }

    /// Runs a command and shows its output.
    async fn run_command(&mut self, command: &LessonCommand) -> Result<CommandResult, CliError> {
        let screen = self.screen;
        let page = &mut self.page;
        page.show(&screen.bold(&format!("$ {}", command.line)))?;

        let on_retry = |attempt: &CommandResult| {
            if attempt.tries > 1 {
                return Ok(());
            }
            page.show_output(&attempt.output)?;
            page.show(&screen.faint("(retrying until the expected output appears)"))
        };
        let result = self.runner.run_command(command, on_retry).await?;

        if result.tries > 1 {
            let seconds = result.elapsed_ms as f64 / 1000.0;
            page.show(&screen.faint(&format!("(after {seconds:.1} s)")))?;
        }
        page.show_output(&result.output)?;
        Ok(result)
    }

    /// Returns the index of the option that the learner chooses.
    async fn prompt_for_choice(&mut self, options: &[Prose]) -> Result<usize, LessonExit> {
        loop {
            let line = self.prompt(&format!("Your guess, 1 to {}", options.len())).await?;
            if let Some(guess) = chosen_option(options, &line) {
                return Ok(guess);
            }

            let looks_like_guess =
                is_yes(&line) || line == "no" || line.chars().all(|c| c.is_ascii_digit());
            if looks_like_guess {
                output::print_line("Type the number of an option. It's fine to guess wrong.")?;
            } else {
                self.run_learner_command(&line).await?;
            }
        }
    }

    async fn wait_for_enter(&mut self, prompt: &str) -> Result<(), LessonExit> {
        loop {
            let line = self.prompt(prompt).await?;
            if line.is_empty() || is_yes(&line) {
                return Ok(());
            }
            self.run_learner_command(&line).await?;
        }
    }

    /// Prompts for a line of input, and handles built-in commands such as `help` and `quit`.
    async fn prompt(&self, prompt: &str) -> Result<String, LessonExit> {
        loop {
            output::print_line("")?;
            let line = self.input.read_line(&format!("{prompt} >")).await?;

            match line.as_deref() {
                None | Some("quit" | "exit" | "q") => return Err(LessonExit::Quit),
                Some("again") => return Err(LessonExit::Restart),
                Some("next") => return Err(LessonExit::Next),
                Some("help" | "?") => self.print_paragraph(HELP)?,
                // Strip the `$` prompt, in case the learner pasted it along with a command.
                Some(line) => return Ok(line.strip_prefix("$ ").unwrap_or(line).to_owned()),
            }
        }
    }

    async fn run_learner_command(&mut self, line: &str) -> Result<(), CliError> {
        self.learner_command.is_running.set(true);
        let result = tokio::select! {
            biased;
            () = self.learner_command.interrupted.notified() => return Ok(()),
            result = self.runner.shell.run_uncaptured(line) => result,
        };
        self.learner_command.is_running.set(false);

        let output = result.map_or_else(|error| error.to_string(), |result| result.output);
        self.page.show_output(&output)
    }

    fn print_paragraph(&self, text: &str) -> Result<(), CliError> {
        self.print_prose(&Prose::line(text))
    }

    fn print_prose(&self, text: &Prose) -> Result<(), CliError> {
        output::write(self.render_paragraphs(&[text]).as_bytes())
    }

    /// Formats each non-empty text as a paragraph, preceded by a blank line.
    fn render_paragraphs(&self, texts: &[&Prose]) -> String {
        let texts = texts.iter().filter(|text| !text.is_empty());
        texts.map(|text| format!("\n{}\n", self.screen.render(text))).collect()
    }
}

/// Whether the learner typed a confirmation such as "yes". Such input must not be run as a shell
/// command, because the `yes` utility prints forever.
fn is_yes(line: &str) -> bool {
    ["y", "yes", "ok"].iter().any(|word| line.eq_ignore_ascii_case(word))
}

/// Returns the index of the option that the learner chose. `line` may be the option's number, its
/// first word, or any text that the option shows in backticks.
pub(super) fn chosen_option(options: &[Prose], line: &str) -> Option<usize> {
    let number = line.trim_end_matches([')', '.']).parse::<usize>().ok();
    if let Some(number) = number.filter(|number| (1..=options.len()).contains(number)) {
        return Some(number - 1);
    }

    let word = normalize(line);
    let is_match = |index: &usize| {
        let text = options[*index].plain_text();
        let code = options[*index].texts_with(&Markup::Code);
        let mut names = text.split(' ').take(1).chain(code.iter().map(String::as_str));
        !word.is_empty() && names.any(|name| normalize(name) == word)
    };
    // If several options match, pick the first. Returning `None` would make the caller run the
    // answer as a shell command, and the answer "yes" would then print forever.
    (0..options.len()).find(is_match)
}
