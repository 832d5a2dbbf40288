//! Reads a lesson from Markdown.
//!
//! Invariant: a line that looks like a command or a check is either run or rejected. Otherwise, an
//! author could believe that `--check` tests a line that is actually treated as prose.

use super::{
    Challenge, Lesson, LessonCommand, LessonQuestion, LessonStep, OutputCheck, contains_words,
};
use crate::cli::dev::lessons::goal::GoalCheck;
use crate::cli::reference::glossary;
use crate::cli::reference::markup::{Markup, spans_of_kind, without_links};

/// A question has at most nine options, so that a single digit can select one.
const OPTIONS_MAX: usize = 9;
/// Ends the lesson. Anything after this line, such as links, is only for readers of the file.
const END_MARKER: &str = "---";
// The lines that open the collapsible sections of a challenge.
const HINT_MARKER: &str = "<details><summary>Hint</summary>";
const SOLUTION_MARKER: &str = "<details><summary>Solution</summary>";

/// A syntax error in a lesson.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LessonError {
    /// The 1-based line number.
    pub(crate) line: usize,
    pub(crate) reason: String,
}

fn error<T>(line: usize, reason: impl Into<String>) -> Result<T, LessonError> {
    Err(LessonError { line, reason: reason.into() })
}

/// Parses a lesson. Lines may end with CRLF, and the text may begin with a byte order mark.
pub(crate) fn parse(text: &str) -> Result<Lesson, LessonError> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim_end);
    let mut lines = (1..).zip(lines).skip_while(|(_, line)| line.is_empty());
    let (title_line, heading) = lines.next().unwrap_or((1, ""));

    let mut parser = LessonParser::new(title_line, heading)?;
    for (number, line) in lines.by_ref().take_while(|(_, line)| *line != END_MARKER) {
        parser.read(number, line)?;
    }

    if let Some((number, _)) = lines.find(|(_, line)| line.trim_start().starts_with("$ ")) {
        return error(
            number,
            format!("this command would never run: `{END_MARKER}` ends the lesson"),
        );
    }
    parser.finish(title_line)
}

/// Rejects control characters, which could hide part of a command from the learner who runs it.
fn check_characters(number: usize, line: &str) -> Result<(), LessonError> {
    match line.chars().find(|c| c.is_control() && *c != '\t') {
        Some(control) => error(number, format!("unexpected control character {control:?}")),
        None => Ok(()),
    }
}

/// The section that is being parsed. Only challenges have sections other than `Steps`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum PageSection {
    #[default]
    Steps,
    Goal,
    Hint,
    Solution,
}

#[derive(Default)]
struct LessonParser {
    section: PageSection,
    /// The number of the line that opened the current fenced block.
    open_fence_line: Option<usize>,
    lesson: Lesson,
    /// The paragraphs since the last step.
    paragraphs: Vec<String>,
    /// The question for the next step, with its line number.
    question: Option<(usize, LessonQuestion)>,
    /// The commands of the step that is being read.
    commands: Vec<LessonCommand>,
    /// Whether the previous line was prose, which the next line may continue.
    is_in_paragraph: bool,
}

impl LessonParser {
    fn new(number: usize, heading: &str) -> Result<Self, LessonError> {
        check_characters(number, heading)?;
        let Some(heading) = heading.strip_prefix("# ").map(str::trim) else {
            return error(number, "a lesson must begin with its title, such as `# Two writers`");
        };

        let numbered = heading.split_once(". ").and_then(|(n, rest)| Some((n.parse().ok()?, rest)));
        let (number, title) = numbered.map_or((None, heading), |(n, title)| (Some(n), title));
        let lesson = Lesson { number, title: title.to_owned(), ..Lesson::default() };
        Ok(Self { lesson, ..Self::default() })
    }

    fn read(&mut self, number: usize, line: &str) -> Result<(), LessonError> {
        check_characters(number, line)?;
        let text = line.trim_start();
        let is_indented = line.starts_with("    ") || line.starts_with('\t');
        let continues = std::mem::take(&mut self.is_in_paragraph);
        if text.is_empty() {
            return Ok(());
        }

        if !is_indented && (text.starts_with("```") || text.starts_with("~~~")) {
            if text.contains("$ ") {
                return error(number, "a code fence must be on a line of its own");
            }
            self.open_fence_line = self.open_fence_line.xor(Some(number));
            return Ok(());
        }
        if is_indented || self.open_fence_line.is_some() {
            return self.read_transcript(number, text);
        }

        let is_stray_check = !self.commands.is_empty() && text.starts_with('>');
        if is_stray_check || ["$ ", "$a3 ", "~ "].iter().any(|s| text.starts_with(s)) {
            let advice = "put commands and checks between ``` lines, or indent them by four spaces";
            return error(number, advice);
        }

        self.end_step()?;
        if self.read_directive(number, text)? {
            return Ok(());
        }
        self.is_in_paragraph = true;
        self.read_text(number, text, continues)
    }

    /// Handles a line that is hidden from the learner, such as a directive, a comment or an image.
    /// Returns false for any other line.
    fn read_directive(&mut self, number: usize, line: &str) -> Result<bool, LessonError> {
        let comment = line.strip_prefix("<!--").and_then(|rest| rest.strip_suffix("-->"));
        let is_challenge = self.lesson.challenge.is_some();

        match (comment.and_then(|text| text.trim().split_once(": ")), line) {
            (Some(("timeline", key)), _) => self.lesson.key = Some(key.to_owned()),
            (Some(("check", _)), _) if is_challenge => {
                return error(number, "a challenge can have only one check");
            }
            (Some(("check", name)), _) => {
                self.lesson.challenge = Some(Challenge {
                    check: GoalCheck::from_name(name).or_else(|reason| error(number, reason))?,
                    goal: String::new(),
                    hints: Vec::new(),
                    solution: Vec::new(),
                    line_number: number,
                });
                self.paragraphs = vec![self.take_text()];
                self.section = PageSection::Goal;
            }
            (_, HINT_MARKER | SOLUTION_MARKER) if is_challenge => {
                self.end_section();
                self.section =
                    if line == HINT_MARKER { PageSection::Hint } else { PageSection::Solution };
            }
            (_, "</details>") if is_challenge => {}
            _ => {
                let is_image = line.starts_with("![") && line.ends_with(')');
                return Ok(comment.is_some() || is_image);
            }
        }
        Ok(true)
    }

    fn end_section(&mut self) {
        let text = self.take_text();
        match (self.section, &mut self.lesson.challenge) {
            (PageSection::Goal, Some(challenge)) => text.trim().clone_into(&mut challenge.goal),
            (PageSection::Hint, Some(challenge)) => challenge.hints.push(text),
            _ => self.lesson.end = text,
        }
    }

    /// Reads a command or an output check from a code block.
    fn read_transcript(&mut self, line_number: usize, line: &str) -> Result<(), LessonError> {
        let (marker, text) = line.split_once([' ', '\t']).unwrap_or_default();
        let text = text.trim_start().to_owned();

        match (marker, self.commands.last_mut()) {
            ("$", _) if text.ends_with('\\') => {
                return error(line_number, "a command must be on one line");
            }
            ("$", _) => {
                self.commands.push(LessonCommand { line: text, checks: Vec::new(), line_number });
            }
            (">" | "~", Some(command)) => {
                command.checks.push(OutputCheck { text, waits: marker == "~" });
            }
            (">" | "~", None) => return error(line_number, "a check must follow a `$` command"),
            _ => {
                let reason = "a line of a code block must be `$ COMMAND`, `> OUTPUT` or `~ OUTPUT`";
                return error(line_number, reason);
            }
        }
        Ok(())
    }

    /// Reads a line of prose. `continues` is true if it directly follows another line of prose.
    fn read_text(&mut self, number: usize, text: &str, continues: bool) -> Result<(), LessonError> {
        let item = text.strip_prefix("- ");
        if let Some((_, question)) = &mut self.question {
            match item {
                Some(option) => question.options.push(option.trim_start().to_owned()),
                None if continues && !text.starts_with("? ") => {
                    let last = question.options.last_mut().unwrap_or(&mut question.text);
                    last.push_str(&format!(" {text}"));
                }
                None => return error(number, "commands must follow a question's options"),
            }
        } else if let Some(text) = text.strip_prefix("? ") {
            let text = text.trim_start().to_owned();
            self.question = Some((number, LessonQuestion { text, ..LessonQuestion::default() }));
        } else if continues && let Some(paragraph) = self.paragraphs.last_mut() {
            paragraph.push(if item.is_some() { '\n' } else { ' ' });
            paragraph.push_str(text);
        } else {
            self.paragraphs.push(text.to_owned());
        }
        Ok(())
    }

    /// Consumes the paragraphs collected since the previous step. The first one is stored as that
    /// step's explanation, and the rest are returned.
    fn take_text(&mut self) -> String {
        let mut paragraphs = self.paragraphs.drain(..).map(|text| without_links(&text));
        if self.section == PageSection::Steps
            && let Some(step) = self.lesson.steps.last_mut()
        {
            step.why = paragraphs.next().unwrap_or_default();
        }
        paragraphs.collect::<Vec<_>>().join("\n\n")
    }

    /// Completes the step whose commands have been read, if there is one.
    fn end_step(&mut self) -> Result<(), LessonError> {
        if self.commands.is_empty() {
            return Ok(());
        }

        if let Some(challenge) = &mut self.lesson.challenge {
            if self.section != PageSection::Solution {
                let reason =
                    format!("after a challenge's check, commands must follow {SOLUTION_MARKER}");
                return error(self.commands[0].line_number, reason);
            }
            challenge.solution.append(&mut self.commands);
            return Ok(());
        }

        let text = self.take_text();
        let commands = std::mem::take(&mut self.commands);
        let mut step = LessonStep { text, commands, ..LessonStep::default() };
        if let Some((number, question)) = self.question.take() {
            let answer = parse_answer(number, &question.options, &step.commands)?;
            step.question = Some(LessonQuestion { answer, ..question });
        }
        self.lesson.steps.push(step);
        Ok(())
    }

    fn finish(mut self, title_line: usize) -> Result<Lesson, LessonError> {
        if let Some(number) = self.open_fence_line {
            return error(number, "this code block is never closed");
        }

        self.end_step()?;
        if let Some((number, _)) = self.question {
            return error(number, "commands must follow a question's options");
        }
        if self.lesson.steps.is_empty() {
            return error(title_line, "the lesson has no command: put `$ COMMAND` in a code block");
        }

        self.end_section();
        if let Some(Challenge { goal, solution, line_number, .. }) = &self.lesson.challenge
            && (self.lesson.key.is_none() || goal.is_empty() || solution.is_empty())
        {
            let reason = "a challenge needs `<!-- timeline: KEY -->`, a goal and a solution";
            return error(*line_number, reason);
        }

        let words = self
            .lesson
            .prose_texts()
            .into_iter()
            .flat_map(|text| spans_of_kind(text, Markup::GlossaryTerm));
        let words = words.filter_map(|w| Some((w.to_owned(), glossary::find(w)?.word.clone())));
        Ok(Lesson { words: words.collect(), ..self.lesson })
    }
}

/// Determines a question's correct answer, which is the one option that appears in the step's last
/// line of expected output. If an option contains code in backticks, only its last piece of code
/// has to appear.
fn parse_answer(
    line: usize,
    options: &[String],
    step: &[LessonCommand],
) -> Result<usize, LessonError> {
    if !(2..=OPTIONS_MAX).contains(&options.len()) {
        let form = "each on a line that begins with `- `";
        return error(line, format!("a question needs 2 to {OPTIONS_MAX} options, {form}"));
    }

    let Some(OutputCheck { text, .. }) = step.iter().flat_map(|command| &command.checks).last()
    else {
        return error(
            line,
            "a question's commands need a `>` or `~` check to determine the answer",
        );
    };

    let is_match = |index: &usize| {
        let option = &options[*index];
        contains_words(text, spans_of_kind(option, Markup::Code).last().unwrap_or(option))
    };
    match (0..options.len()).filter(is_match).collect::<Vec<_>>()[..] {
        [answer] => Ok(answer),
        [] => error(
            line,
            format!("none of the question's options matches the step's last check, {text:?}"),
        ),
        _ => error(line, format!("more than one option matches the step's last check, {text:?}")),
    }
}
