//! Reads a lesson from Markdown.
//!
//! Invariant: a line that looks like a command or a check either runs or is an error. A teacher
//! must not believe that `--check` tests a line that is only text.

use super::{
    Challenge, Lesson, LessonCommand, LessonQuestion, LessonStep, OutputCheck, contains_words,
};
use crate::cli::dev::lessons::goal::GoalCheck;
use crate::cli::reference::glossary;
use crate::cli::reference::markup::{Markup, marked, without_links};

/// The maximum number of options of a question. One digit chooses among them.
const OPTIONS_MAX: usize = 9;
/// The line after which a page has only text for readers of the file, such as links.
const END: &str = "---";
/// The lines that begin the parts of a challenge which a rendered page folds away.
const HINT: &str = "<details><summary>Hint</summary>";
const SOLUTION: &str = "<details><summary>Solution</summary>";

/// The reason why a text is no lesson.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LessonError {
    /// The number of the line, counted from 1.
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
    let (first, heading) = lines.next().unwrap_or((1, ""));
    let mut parser = LessonParser::new(first, heading)?;
    for (number, line) in lines.by_ref().take_while(|(_, line)| *line != END) {
        parser.read(number, line)?;
    }
    if let Some((number, _)) = lines.find(|(_, line)| line.trim_start().starts_with("$ ")) {
        return error(number, format!("this command would never run: `{END}` ends the lesson"));
    }
    parser.finish(first)
}

/// A control character could hide a part of a command from the learner who is about to run it.
fn check_characters(number: usize, line: &str) -> Result<(), LessonError> {
    match line.chars().find(|c| c.is_control() && *c != '\t') {
        Some(control) => error(number, format!("the line has the control character {control:?}")),
        None => Ok(()),
    }
}

/// The part of a page that is being read. Only a challenge has more than steps.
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
    fence: Option<usize>,
    lesson: Lesson,
    /// The paragraphs since the last step.
    paragraphs: Vec<String>,
    /// The question of the next step, and the number of its line.
    question: Option<(usize, LessonQuestion)>,
    /// The commands of the step that is being read.
    commands: Vec<LessonCommand>,
    /// Whether the line before was text, which the next line may continue.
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
                return error(number, "a fence must be on a line of its own");
            }
            self.fence = self.fence.xor(Some(number));
            return Ok(());
        }
        if is_indented || self.fence.is_some() {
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

    /// Reads a line that the learner does not see. Returns false for any other line.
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
                    check: GoalCheck::named(name).or_else(|reason| error(number, reason))?,
                    goal: String::new(),
                    hints: Vec::new(),
                    solution: Vec::new(),
                    line_number: number,
                });
                self.paragraphs = vec![self.take_text()];
                self.section = PageSection::Goal;
            }
            (_, HINT | SOLUTION) if is_challenge => {
                self.end_section();
                self.section = if line == HINT { PageSection::Hint } else { PageSection::Solution };
            }
            (_, "</details>") if is_challenge => {}
            _ => return Ok(comment.is_some() || line.starts_with("![") && line.ends_with(')')),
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

    fn read_transcript(&mut self, line_number: usize, line: &str) -> Result<(), LessonError> {
        let (mark, text) = line.split_once([' ', '\t']).unwrap_or_default();
        let text = text.trim_start().to_owned();
        match (mark, self.commands.last_mut()) {
            ("$", _) if text.ends_with('\\') => {
                return error(line_number, "a command must be on one line");
            }
            ("$", _) => {
                self.commands.push(LessonCommand { line: text, checks: Vec::new(), line_number });
            }
            (">" | "~", Some(command)) => {
                command.checks.push(OutputCheck { text, waits: mark == "~" });
            }
            (">" | "~", None) => return error(line_number, "a check must follow a `$` command"),
            _ => {
                let forms = "a line of a code block must be `$ COMMAND`, `> OUTPUT` or `~ OUTPUT`";
                return error(line_number, forms);
            }
        }
        Ok(())
    }

    fn read_text(&mut self, number: usize, text: &str, continues: bool) -> Result<(), LessonError> {
        let item = text.strip_prefix("- ");
        if let Some((_, question)) = &mut self.question {
            match item {
                Some(option) => question.options.push(option.trim_start().to_owned()),
                None if continues && !text.starts_with("? ") => {
                    let last = question.options.last_mut().unwrap_or(&mut question.text);
                    last.push_str(&format!(" {text}"));
                }
                None => return error(number, "commands must follow the options of a question"),
            }
        } else if let Some(text) = text.strip_prefix("? ") {
            let text = text.trim_start().to_owned();
            self.question = Some((number, LessonQuestion { text, ..LessonQuestion::default() }));
        } else if let Some(paragraph) = self.paragraphs.last_mut().filter(|_| continues) {
            paragraph.push(if item.is_some() { '\n' } else { ' ' });
            paragraph.push_str(text);
        } else {
            self.paragraphs.push(text.to_owned());
        }
        Ok(())
    }

    /// Returns the text since the last step. Its first paragraph goes to that step, as its why.
    fn take_text(&mut self) -> String {
        let mut paragraphs = self.paragraphs.drain(..).map(|text| without_links(&text));
        if let Some(step) =
            self.lesson.steps.last_mut().filter(|_| self.section == PageSection::Steps)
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
                    format!("after the check of a challenge, commands must follow {SOLUTION}");
                return error(self.commands[0].line_number, reason);
            }
            challenge.solution.append(&mut self.commands);
            return Ok(());
        }
        let (text, commands) = (self.take_text(), std::mem::take(&mut self.commands));
        let mut step = LessonStep { text, commands, ..LessonStep::default() };
        if let Some((number, question)) = self.question.take() {
            let answer = answer(number, &question.options, &step.commands)?;
            step.question = Some(LessonQuestion { answer, ..question });
        }
        self.lesson.steps.push(step);
        Ok(())
    }

    fn finish(mut self, first: usize) -> Result<Lesson, LessonError> {
        if let Some(number) = self.fence {
            return error(number, "this code block is never closed");
        }
        self.end_step()?;
        if let Some((number, _)) = self.question {
            return error(number, "commands must follow the options of a question");
        }
        if self.lesson.steps.is_empty() {
            return error(first, "the lesson has no command: put `$ COMMAND` in a code block");
        }
        self.end_section();
        if let Some(Challenge { goal, solution, line_number, .. }) = &self.lesson.challenge
            && (self.lesson.key.is_none() || goal.is_empty() || solution.is_empty())
        {
            let parts = "a challenge needs `<!-- timeline: KEY -->`, a goal and a solution";
            return error(*line_number, parts);
        }
        let words = self.lesson.texts().into_iter().flat_map(|text| marked(text, Markup::Word));
        let words = words.filter_map(|w| Some((w.to_owned(), glossary::find(w)?.word.clone())));
        Ok(Lesson { words: words.collect(), ..self.lesson })
    }
}

/// Returns the index of the one option that the last check of the commands proves. An option is
/// proved if the check contains its last code, or all of it if it has no code.
fn answer(line: usize, options: &[String], step: &[LessonCommand]) -> Result<usize, LessonError> {
    if !(2..=OPTIONS_MAX).contains(&options.len()) {
        let form = "each on a line that begins with `- `";
        return error(line, format!("a question needs 2 to {OPTIONS_MAX} options, {form}"));
    }
    let Some(OutputCheck { text, .. }) = step.iter().flat_map(|command| &command.checks).last()
    else {
        return error(line, "the commands of a question need a `>` or `~` check, which decides it");
    };
    let is_proved = |at: &usize| {
        contains_words(text, marked(&options[*at], Markup::Code).last().unwrap_or(&options[*at]))
    };
    match (0..options.len()).filter(is_proved).collect::<Vec<_>>()[..] {
        [answer] => Ok(answer),
        [] => error(line, format!("no option occurs in the last check of the step, {text:?}")),
        _ => error(line, format!("several options occur in the last check of the step, {text:?}")),
    }
}
