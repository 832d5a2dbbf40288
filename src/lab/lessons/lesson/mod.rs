//! A lesson is a series of steps, each with commands and their expected output.
//! `docs/learn/README.md` describes the file format.

mod directive;
mod parser;
mod scanner;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::LazyLock;

use clap::ValueEnum;
use serde::Serialize;

use super::goal::GoalCheck;
use crate::toolkit::CliError;
use crate::toolkit::output::prose::Prose;
pub(crate) use parser::parse;

/// The maximum size of a lesson file.
pub(crate) const FILE_BYTES_MAX: usize = 256 << 10;

/// The Markdown source of the built-in lessons and challenges, in order.
pub(crate) const BUILT_IN_LESSON_SOURCES: [&str; 20] = [
    include_str!("../../../../docs/learn/01-copies.md"),
    include_str!("../../../../docs/learn/02-quorum.md"),
    include_str!("../../../../docs/learn/03-hints.md"),
    include_str!("../../../../docs/learn/04-old-answer.md"),
    include_str!("../../../../docs/learn/05-repair.md"),
    include_str!("../../../../docs/learn/06-conditions.md"),
    include_str!("../../../../docs/learn/07-lock.md"),
    include_str!("../../../../docs/learn/08-partition.md"),
    include_str!("../../../../docs/learn/09-tombstones.md"),
    include_str!("../../../../docs/learn/10-members.md"),
    include_str!("../../../../docs/learn/11-slow.md"),
    include_str!("../../../../docs/learn/12-gossip.md"),
    include_str!("../../../../docs/learn/13-ring.md"),
    include_str!("../../../../docs/learn/14-lost-response.md"),
    include_str!("../../../../docs/learn/15-sloppy-quorum.md"),
    include_str!("../../../../docs/learn/16-linearizability.md"),
    include_str!("../../../../docs/learn/17-paxos.md"),
    include_str!("../../../../docs/learn/18-back-in-time.md"),
    include_str!("../../../../docs/learn/19-lost-write.md"),
    include_str!("../../../../docs/learn/20-stale-quorum.md"),
];

/// Returns the built-in lessons. A test ensures that all of them parse.
pub(crate) fn built_in() -> &'static [Lesson] {
    static LESSONS: LazyLock<Vec<Lesson>> =
        LazyLock::new(|| BUILT_IN_LESSON_SOURCES.into_iter().flat_map(parse).collect());
    &LESSONS
}

/// Reads and parses a lesson file supplied by the user.
pub(crate) fn read(path: &Path) -> Result<Lesson, CliError> {
    let source = path.display();
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|e| CliError::Usage(format!("{source}: {e}; expected a lesson file")))?;
    if bytes.len() > FILE_BYTES_MAX {
        let limit = FILE_BYTES_MAX >> 10;
        return Err(CliError::Usage(format!("{source}: a lesson must not exceed {limit} KiB")));
    }

    let text = std::str::from_utf8(&bytes).map_err(|e| {
        let line = bytes[..e.valid_up_to()].split(|byte| *byte == b'\n').count();
        CliError::Usage(format!("{source}:{line}: the line is not UTF-8; save the file as UTF-8"))
    })?;
    let lesson =
        parse(text).map_err(|e| CliError::Usage(format!("{source}:{}: {}", e.line, e.reason)))?;
    Ok(Lesson { own: true, ..lesson })
}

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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Lesson {
    /// The number before the title, if the heading has one.
    pub(crate) number: Option<usize>,
    pub(crate) title: String,
    /// Whether the lesson was loaded from a user's file.
    pub(crate) own: bool,
    /// The key whose timeline is shown during the lesson.
    pub(crate) key: Option<String>,
    /// Maps each highlighted term that is in the glossary to the title of its entry.
    pub(crate) words: BTreeMap<String, String>,
    /// The lesson's steps. Never empty.
    pub(crate) steps: Vec<LessonStep>,
    pub(crate) challenge: Option<Challenge>,
    /// The text after the last step, or after the challenge is solved.
    pub(crate) end: Prose,
}

/// A problem that the learner solves after the steps of a lesson.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Challenge {
    pub(crate) goal: Prose,
    pub(crate) hints: Vec<Prose>,
    #[serde(skip)]
    pub(crate) check: GoalCheck,
    /// The commands that `a3 learn --check` runs to reach the goal. Never empty.
    #[serde(skip)]
    pub(crate) solution: Vec<LessonCommand>,
    /// The 1-based line number of the `check` directive.
    #[serde(skip)]
    pub(crate) line_number: usize,
}

/// Commands that run together, with the text around them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct LessonStep {
    pub(crate) text: Prose,
    pub(crate) question: Option<LessonQuestion>,
    /// The step's commands. Never empty.
    pub(crate) commands: Vec<LessonCommand>,
    /// The explanation of the result.
    pub(crate) why: Prose,
    /// Changes which nodes the lesson's names stand for, once the commands have run.
    #[serde(skip)]
    pub(crate) node_order: Option<NodeOrder>,
}

/// The order in which n1, n2 and so on stand for the cluster's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeOrder {
    /// The key's preference list, which begins with its proposer.
    Preference,
    /// The key's home replicas by number, followed by its fallbacks.
    HomesFirst,
    /// By number, so that the newest member is the last.
    Number,
}

/// A question that the learner answers before the commands run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct LessonQuestion {
    pub(crate) text: Prose,
    pub(crate) options: Vec<Prose>,
    /// The index of the correct option, which is derived from the step's expected output.
    pub(crate) answer: usize,
}

/// A shell command and its expected output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct LessonCommand {
    pub(crate) line: String,
    pub(crate) checks: Vec<OutputCheck>,
    /// The 1-based line number in the lesson file.
    #[serde(skip)]
    pub(crate) line_number: usize,
}

/// Text that a command's output must contain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct OutputCheck {
    pub(crate) text: String,
    /// Whether the command is retried until its output contains the text.
    pub(crate) waits: bool,
    /// The 1-based line number in the lesson file.
    #[serde(skip)]
    pub(crate) line_number: usize,
}

impl Lesson {
    /// Returns the number and the title.
    pub(crate) fn heading(&self) -> String {
        self.number.map_or_else(|| self.title.clone(), |number| format!("{number}. {}", self.title))
    }

    /// Returns all the prose that the learner reads, which excludes the title and the commands.
    pub(crate) fn prose_texts(&self) -> Vec<&Prose> {
        let mut texts = Vec::new();
        for LessonStep { text, question, why, .. } in &self.steps {
            texts.push(text);
            if let Some(LessonQuestion { text, options, .. }) = question {
                texts.extend(std::iter::once(text).chain(options));
            }
            texts.push(why);
        }

        if let Some(Challenge { goal, hints, .. }) = &self.challenge {
            texts.extend(std::iter::once(goal).chain(hints));
        }
        texts.push(&self.end);
        texts
    }
}

/// Whether `output` contains `text` as whole words, so that `red` does not match `required`. Runs
/// of whitespace are treated as a single space, because tables are padded.
pub(crate) fn contains_words(output: &str, text: &str) -> bool {
    let collapse_spaces = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let output = collapse_spaces(output);
    let text = collapse_spaces(text);

    let splits_word = |left: &str, right: &str| {
        left.ends_with(char::is_alphanumeric) && right.starts_with(char::is_alphanumeric)
    };
    output.char_indices().map(|(index, _)| output.split_at(index)).any(|(before, rest)| {
        let after = rest.strip_prefix(&text);
        after.is_some_and(|after| !splits_word(before, &text) && !splits_word(&text, after))
    })
}
