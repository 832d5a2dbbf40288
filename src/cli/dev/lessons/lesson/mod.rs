//! A lesson: steps with commands, and what their output must contain. `docs/learn/README.md`
//! describes the file format.

mod parser;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::LazyLock;

use serde::Serialize;

use super::goal::GoalCheck;
use crate::cli::CliError;
pub(in crate::cli) use parser::parse;

/// The maximum size of the file of a lesson, in bytes.
pub(in crate::cli) const FILE_BYTES_MAX: usize = 256 << 10;

/// The pages of the built-in lessons and challenges, in their order.
pub(in crate::cli) const PAGES: [&str; 20] = [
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
    include_str!("../../../../../docs/learn/15-sloppy-quorum.md"),
    include_str!("../../../../../docs/learn/16-linearizability.md"),
    include_str!("../../../../../docs/learn/17-paxos.md"),
    include_str!("../../../../../docs/learn/18-back-in-time.md"),
    include_str!("../../../../../docs/learn/19-lost-write.md"),
    include_str!("../../../../../docs/learn/20-stale-quorum.md"),
];

/// Returns the built-in lessons. A test ensures that each page is valid.
pub(in crate::cli) fn built_in() -> &'static [Lesson] {
    static LESSONS: LazyLock<Vec<Lesson>> =
        LazyLock::new(|| PAGES.into_iter().flat_map(parse).collect());
    &LESSONS
}

/// Reads a user's own lesson.
pub(in crate::cli) fn read(path: &Path) -> Result<Lesson, CliError> {
    let (source, mut bytes) = (path.display().to_string(), Vec::new());
    let file = File::open(path).map(|file| file.take(FILE_BYTES_MAX as u64 + 1));
    file.and_then(|mut file| file.read_to_end(&mut bytes))
        .map_err(|e| CliError::Usage(format!("{source}: {e}; expected the file of a lesson")))?;
    if bytes.len() > FILE_BYTES_MAX {
        let limit = FILE_BYTES_MAX >> 10;
        return Err(CliError::Usage(format!("{source}: a lesson can have at most {limit} KiB")));
    }
    let text = std::str::from_utf8(&bytes).map_err(|e| {
        let line = bytes[..e.valid_up_to()].split(|byte| *byte == b'\n').count();
        CliError::Usage(format!("{source}:{line}: the line is not UTF-8; save the file as UTF-8"))
    })?;
    let lesson =
        parse(text).map_err(|e| CliError::Usage(format!("{source}:{}: {}", e.line, e.reason)))?;
    Ok(Lesson { own: true, ..lesson })
}

/// A lesson. Its texts are paragraphs with the marks of [`crate::cli::reference::markup`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct Lesson {
    /// The number before the title, if the heading has one.
    pub(in crate::cli) number: Option<usize>,
    pub(in crate::cli) title: String,
    /// Whether it comes from a user's file.
    pub(in crate::cli) own: bool,
    /// The key whose timeline accompanies the lesson.
    pub(in crate::cli) key: Option<String>,
    /// The marked words that the glossary has, each with the word of its entry.
    pub(in crate::cli) words: BTreeMap<String, String>,
    /// At least one step.
    pub(in crate::cli) steps: Vec<LessonStep>,
    pub(in crate::cli) challenge: Option<Challenge>,
    /// The text after the last step, or after the challenge is solved.
    pub(in crate::cli) end: String,
}

/// A problem that the learner solves after the steps of a lesson.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct Challenge {
    pub(in crate::cli) goal: String,
    pub(in crate::cli) hints: Vec<String>,
    #[serde(skip)]
    pub(in crate::cli) check: GoalCheck,
    /// The commands with which `a3 learn --check` reaches the goal. At least one.
    #[serde(skip)]
    pub(in crate::cli) solution: Vec<LessonCommand>,
    /// The line of the check in the file, counted from 1.
    #[serde(skip)]
    pub(in crate::cli) line_number: usize,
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
        if let Some(Challenge { goal, hints, .. }) = &self.challenge {
            texts.extend(std::iter::once(goal).chain(hints).map(String::as_str));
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
