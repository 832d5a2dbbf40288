//! Reads a lesson from Markdown.
//!
//! Invariant: a line that looks like a command or a check is either run or rejected. Otherwise, an
//! author could believe that `--check` tests a line that is actually treated as prose.

use super::directive::{Directive, resembles_check};
use super::scanner::{PageElement, scan};
use super::{
    Challenge, Lesson, LessonCommand, LessonError, LessonQuestion, LessonStep, OutputCheck,
    contains_words, error,
};
use crate::lab::lessons::goal::GoalCheck;
use crate::toolkit::glossary;
use crate::toolkit::output::prose::{Markup, Prose, ProseParser};

/// A question has at most nine options, so that a single digit can select one.
const OPTIONS_MAX: usize = 9;
const SOLUTION_MARKER: &str = "<details><summary>Solution</summary>";
const MISSING_TITLE: &str = "a lesson must begin with its title, such as `# Two writers`";

pub(crate) fn parse(text: &str) -> Result<Lesson, LessonError> {
    let mut parser = LessonParser { prose: ProseParser::for_page(text), ..LessonParser::default() };
    for (number, element) in scan(text)? {
        parser.read(number, element)?;
    }
    parser.finish()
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

impl PageSection {
    /// Recognizes a summary such as "Hint 2" or "Show the solution".
    fn from_summary(summary: &str) -> Option<Self> {
        summary.to_lowercase().split(|c: char| !c.is_alphabetic()).find_map(|word| match word {
            "hint" | "hints" => Some(Self::Hint),
            "solution" => Some(Self::Solution),
            _ => None,
        })
    }
}

/// The source of a question whose commands have not been read yet.
struct QuestionSource {
    line_number: usize,
    text: String,
    options: Vec<String>,
}

#[derive(Default)]
struct LessonParser<'a> {
    prose: ProseParser<'a>,
    section: PageSection,
    title_line: Option<usize>,
    /// The line of a hint or solution that comes after the latest step, but before any check.
    early_hint_line: Option<usize>,
    /// The line of a comment that may be a mistyped check.
    doubtful_check_line: Option<usize>,
    /// The summary of an expanded section, which opens the section's first paragraph.
    summary: String,
    has_solution_section: bool,
    lesson: Lesson,
    /// The source of the paragraphs since the last step. A whole list counts as one paragraph.
    paragraphs: Vec<String>,
    /// Whether the last paragraph ends with a list, which an indented line may continue.
    is_in_list: bool,
    question: Option<QuestionSource>,
    /// The commands of the step that is being read.
    commands: Vec<LessonCommand>,
    /// Whether the previous line was prose, which the next line may continue.
    is_in_paragraph: bool,
}

impl LessonParser<'_> {
    fn read(&mut self, number: usize, element: PageElement) -> Result<(), LessonError> {
        let element = match element {
            PageElement::Indented(line) if self.continues_list(&line) => PageElement::Prose(line),
            element => element,
        };
        if !matches!(element, PageElement::Prose(_) | PageElement::Comment(_)) {
            self.is_in_paragraph = false;
        }

        match element {
            PageElement::Break => Ok(()),
            PageElement::Comment(text) => self.read_comment(number, &text),
            PageElement::Prose(text) if self.title_line.is_none() => self.read_title(number, &text),
            _ if self.title_line.is_none() => error(number, MISSING_TITLE),
            PageElement::Prose(text) => self.read_prose(number, &text),
            PageElement::FencedCode(text) | PageElement::Indented(text) => {
                self.read_transcript(number, text.trim())
            }
            PageElement::Details(summary) => self.open_details(number, summary),
            PageElement::DetailsEnd => self.close_details(),
        }
    }

    /// Whether an indented line belongs to a list, rather than to a step that follows the list.
    fn continues_list(&self, line: &str) -> bool {
        self.is_in_list && !line.trim_start().starts_with(['$', '>', '~'])
    }

    fn read_title(&mut self, number: usize, line: &str) -> Result<(), LessonError> {
        let Some(heading) = line.trim().strip_prefix("# ").map(str::trim) else {
            return error(number, MISSING_TITLE);
        };

        let numbered = heading.split_once(". ").and_then(|(n, rest)| Some((n.parse().ok()?, rest)));
        self.lesson.number = numbered.map(|(n, _)| n);
        self.lesson.title =
            self.prose.line(numbered.map_or(heading, |(_, title)| title)).plain_text();
        self.title_line = Some(number);
        Ok(())
    }

    fn read_prose(&mut self, number: usize, line: &str) -> Result<(), LessonError> {
        let text = line.trim();
        let is_stray_check = !self.commands.is_empty() && text.starts_with('>');
        if is_stray_check || ["$ ", "$a3 ", "~ "].iter().any(|s| text.starts_with(s)) {
            let advice = "put commands and checks between ``` lines, or indent them by four spaces";
            return error(number, advice);
        }
        self.end_step()?;

        let is_image = text.starts_with("![") && text.ends_with(')');
        let continues = std::mem::replace(&mut self.is_in_paragraph, !is_image);
        if is_image { Ok(()) } else { self.read_text(number, line, continues) }
    }

    fn read_comment(&mut self, number: usize, text: &str) -> Result<(), LessonError> {
        self.end_step()?;

        match Directive::parse(text).or_else(|reason| error(number, reason))? {
            Some(Directive::Timeline(key)) => self.lesson.key = Some(key),
            Some(Directive::TentativeTimeline(key)) => {
                self.lesson.key.get_or_insert(key);
            }
            Some(Directive::Check(check)) => self.begin_challenge(number, check)?,
            Some(Directive::NodeOrder(order)) => match self.lesson.steps.last_mut() {
                Some(step) if self.lesson.key.is_some() => step.node_order = Some(order),
                _ => return error(number, "`node-order` must follow `timeline` and a step"),
            },
            None if resembles_check(text) => self.doubtful_check_line = Some(number),
            None => {}
        }
        Ok(())
    }

    fn begin_challenge(&mut self, number: usize, check: GoalCheck) -> Result<(), LessonError> {
        if self.lesson.challenge.is_some() {
            return error(number, "a challenge can have only one check");
        }
        if let Some(hint_line) = self.early_hint_line {
            return error(hint_line, "hints and the solution must follow the challenge's check");
        }

        self.lesson.challenge = Some(Challenge {
            check,
            goal: self.take_text(),
            hints: Vec::new(),
            solution: Vec::new(),
            line_number: number,
        });
        self.section = PageSection::Goal;
        Ok(())
    }

    fn open_details(&mut self, number: usize, summary: String) -> Result<(), LessonError> {
        self.end_step()?;
        let section = PageSection::from_summary(&summary);
        self.has_solution_section |= section == Some(PageSection::Solution);

        // Only a challenge can reveal text on request, so a step shows the section expanded.
        if self.lesson.challenge.is_none() {
            if section.is_some() {
                self.early_hint_line.get_or_insert(number);
            }
            self.summary = summary;
            return Ok(());
        }

        match section {
            Some(section) => self.begin_section(section),
            // The closing text has nothing left to give away.
            None if self.section == PageSection::Solution => self.summary = summary,
            None => self.begin_section(PageSection::Hint),
        }
        Ok(())
    }

    /// Ends a hint. Any text after it continues the goal, or the closing text of the solution.
    fn close_details(&mut self) -> Result<(), LessonError> {
        self.end_step()?;

        if self.section == PageSection::Hint
            && let Some(challenge) = &self.lesson.challenge
        {
            let has_solution = !challenge.solution.is_empty();
            self.begin_section(if has_solution {
                PageSection::Solution
            } else {
                PageSection::Goal
            });
        }
        Ok(())
    }

    fn begin_section(&mut self, section: PageSection) {
        self.end_section();
        self.section = section;
    }

    fn end_section(&mut self) {
        let text = self.take_text();
        match (self.section, &mut self.lesson.challenge) {
            (PageSection::Goal, Some(challenge)) => challenge.goal.append(text),
            (PageSection::Hint, Some(challenge)) => challenge.hints.push(text),
            _ => self.lesson.end.append(text),
        }
    }

    /// Reads a command or an output check from a code block.
    fn read_transcript(&mut self, line_number: usize, line: &str) -> Result<(), LessonError> {
        self.is_in_list = false;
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
                command.checks.push(OutputCheck { text, waits: marker == "~", line_number });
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
    fn read_text(&mut self, number: usize, line: &str, continues: bool) -> Result<(), LessonError> {
        let text = line.trim();
        if let Some(question) = &mut self.question {
            match text.strip_prefix("- ") {
                Some(option) => question.options.push(option.trim_start().to_owned()),
                None if continues && !text.starts_with("? ") => {
                    let last = question.options.last_mut().unwrap_or(&mut question.text);
                    last.push_str(&format!(" {text}"));
                }
                None => return error(number, "commands must follow a question's options"),
            }
        } else if let Some(text) = text.strip_prefix("? ") {
            let text = text.trim_start().to_owned();
            self.question = Some(QuestionSource { line_number: number, text, options: Vec::new() });
            self.is_in_list = false;
        } else {
            self.add_to_paragraphs(line, continues);
        }
        Ok(())
    }

    fn add_to_paragraphs(&mut self, line: &str, continues: bool) {
        let is_item = self.prose.blocks(line).starts_with_list();
        let stays_in_list =
            self.is_in_list && (continues || is_item || line.starts_with([' ', '\t']));
        self.is_in_list = is_item || stays_in_list;

        match self.paragraphs.last_mut() {
            Some(paragraph) if continues => paragraph.extend(["\n", line]),
            Some(list) if stays_in_list => list.extend(["\n\n", line]),
            _ => self.paragraphs.push(format!("{}\n{line}", std::mem::take(&mut self.summary))),
        }
    }

    /// Consumes the paragraphs collected since the previous step. The first one is stored as that
    /// step's explanation, unless it is the heading of what follows. The rest are returned.
    fn take_text(&mut self) -> Prose {
        let paragraphs = std::mem::take(&mut self.paragraphs);
        self.is_in_list = false;

        if self.section == PageSection::Steps
            && let Some(step) = self.lesson.steps.last_mut()
            && let Some((first, rest)) = paragraphs.split_first()
            && let why = self.prose.blocks(first)
            && !why.starts_with_heading()
        {
            step.why = why;
            return self.prose.blocks(&rest.join("\n\n"));
        }
        self.prose.blocks(&paragraphs.join("\n\n"))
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
        if let Some(question) = self.question.take() {
            step.question = Some(question.parse(&self.prose, &step.commands)?);
        }
        self.lesson.steps.push(step);
        self.early_hint_line = None;
        self.summary.clear();
        Ok(())
    }

    fn finish(mut self) -> Result<Lesson, LessonError> {
        let Some(title_line) = self.title_line else { return error(1, MISSING_TITLE) };

        // Without its check, a challenge would reveal its hints and run its solution as a step.
        if self.has_solution_section
            && self.lesson.challenge.is_none()
            && let Some(number) = self.doubtful_check_line
        {
            return error(number, "write a check like this: `<!-- check: lost-write -->`");
        }

        self.end_step()?;
        if let Some(question) = &self.question {
            return error(question.line_number, "commands must follow a question's options");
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

        let texts = self.lesson.prose_texts();
        let marked = texts.iter().flat_map(|text| text.texts_with(&Markup::Emphasis));
        let words =
            marked.filter_map(|word| Some((word.clone(), glossary::find(&word)?.word.clone())));
        self.lesson.words = words.collect();
        Ok(self.lesson)
    }
}

impl QuestionSource {
    fn parse(
        &self,
        parser: &ProseParser<'_>,
        step: &[LessonCommand],
    ) -> Result<LessonQuestion, LessonError> {
        let options = Vec::from_iter(self.options.iter().map(|option| parser.line(option)));
        let answer = parse_answer(self, &options, step)?;
        Ok(LessonQuestion { text: parser.line(&self.text), options, answer })
    }
}

/// Determines a question's correct answer, which is the one option that appears in the step's last
/// line of expected output. If an option contains code in backticks, only its last piece of code
/// has to appear.
fn parse_answer(
    source: &QuestionSource,
    options: &[Prose],
    step: &[LessonCommand],
) -> Result<usize, LessonError> {
    let line = source.line_number;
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

    let is_match = |&index: &usize| match options[index].texts_with(&Markup::Code).last() {
        Some(code) => contains_words(text, code),
        // An option may quote output that only looks like markup, such as `__init__`.
        None => {
            contains_words(text, &options[index].plain_text())
                || contains_words(text, &source.options[index])
        }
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
