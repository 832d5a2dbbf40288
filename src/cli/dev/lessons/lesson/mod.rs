//! A lesson: steps with commands, and what their output must contain. `docs/learn/README.md`
//! describes the file format.

mod parser;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Serialize;

use crate::cli::CliError;
pub(in crate::cli) use parser::parse;

/// The pages of the built-in lessons, in their order.
pub(in crate::cli) const PAGES: [&str; 14] = [
    include_str!("../../../../../docs/learn/01-copies.md"),
    include_str!("../../../../../docs/learn/02-quorum.md"),
    include_str!("../../../../../docs/learn/03-hints.md"),
    include_str!("../../../../../docs/learn/04-old-answer.md"),
    include_str!("../../../../../docs/learn/05-repair.md"),
    include_str!("../../../../../docs/learn/06-conditions.md"),
    include_str!("../../../../../docs/learn/07-lock.md"),
    include_str!("../../../../../docs/learn/08-partition.md"),
    include_str!("../../../../../docs/learn/09-tombstones.md"),
    include_str!("../../../../../docs/learn/10-members.md"),
    include_str!("../../../../../docs/learn/11-slow.md"),
    include_str!("../../../../../docs/learn/12-gossip.md"),
    include_str!("../../../../../docs/learn/13-ring.md"),
    include_str!("../../../../../docs/learn/14-lost-response.md"),
];

/// Returns the built-in lessons. A test ensures that each page is valid.
pub(in crate::cli) fn built_in() -> &'static [Lesson] {
    static LESSONS: LazyLock<Vec<Lesson>> =
        LazyLock::new(|| PAGES.into_iter().flat_map(parse).collect());
    &LESSONS
}

/// Returns a step of a built-in lesson. Lessons count from 1, and steps from 0.
pub(in crate::cli) fn built_in_step(
    lesson: usize,
    step: usize,
) -> Result<&'static LessonStep, CliError> {
    let found = built_in().iter().find(|found| found.number == Some(lesson));
    let missing = || CliError::NotFound(format!("there is no step {step} in lesson {lesson}"));
    found.and_then(|found| found.steps.get(step)).ok_or_else(missing)
}

/// A lesson. Its texts are paragraphs with the marks of [`crate::cli::reference::markup`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct Lesson {
    /// The number before the title, if the heading has one.
    pub(in crate::cli) number: Option<usize>,
    pub(in crate::cli) title: String,
    /// The marked words that the glossary has, each with the word of its entry.
    pub(in crate::cli) words: BTreeMap<String, String>,
    /// At least one step.
    pub(in crate::cli) steps: Vec<LessonStep>,
    /// The text after the last step.
    pub(in crate::cli) end: String,
}

/// Commands that run together, with the text around them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct LessonStep {
    pub(in crate::cli) text: String,
    pub(in crate::cli) question: Option<LessonQuestion>,
    /// At least one command.
    pub(in crate::cli) commands: Vec<LessonCommand>,
    /// The explanation of the result.
    pub(in crate::cli) why: String,
}

/// A question that the learner answers before the commands run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct LessonQuestion {
    pub(in crate::cli) text: String,
    pub(in crate::cli) options: Vec<String>,
    /// The index of the option that the last check of the step proves.
    pub(in crate::cli) answer: usize,
}

/// A line for the shell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct LessonCommand {
    pub(in crate::cli) line: String,
    pub(in crate::cli) checks: Vec<OutputCheck>,
    /// The number of the line in the file, counted from 1.
    #[serde(skip)]
    pub(in crate::cli) line_number: usize,
}

/// A text that the output of a command must contain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct OutputCheck {
    pub(in crate::cli) text: String,
    /// Whether the command is repeated until the output contains the text.
    pub(in crate::cli) waits: bool,
}

impl Lesson {
    /// Returns the number and the title.
    pub(in crate::cli) fn heading(&self) -> String {
        self.number.map_or_else(|| self.title.clone(), |number| format!("{number}. {}", self.title))
    }

    /// Returns all texts that the learner reads, except the commands.
    pub(in crate::cli) fn texts(&self) -> Vec<&str> {
        let mut texts = vec![self.title.as_str()];
        for LessonStep { text, question, why, .. } in &self.steps {
            texts.push(text);
            for LessonQuestion { text, options, .. } in question.iter() {
                texts.extend(std::iter::once(text).chain(options).map(String::as_str));
            }
            texts.push(why);
        }
        texts.push(&self.end);
        texts
    }
}

/// Whether an output contains a text as whole words, so that `required` does not contain `red`. Any
/// white space equals any other, because tables are padded.
pub(in crate::cli) fn contains_words(output: &str, text: &str) -> bool {
    let squeezed = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let (output, text) = (squeezed(output), squeezed(text));
    let are_joined = |left: &str, right: &str| {
        left.ends_with(char::is_alphanumeric) && right.starts_with(char::is_alphanumeric)
    };
    output.char_indices().map(|(at, _)| output.split_at(at)).any(|(before, rest)| {
        let after = rest.strip_prefix(&text);
        after.is_some_and(|after| !are_joined(before, &text) && !are_joined(&text, after))
    })
}
