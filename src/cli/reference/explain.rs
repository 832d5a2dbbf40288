//! `a3 explain`: prints the definition of a glossary term or a problem code.

use clap::Args;
use serde_json::{Value, json};

use crate::http::{ProblemKind, problem_kinds};
use crate::toolkit::CliError;
use crate::toolkit::glossary::{self, GlossaryEntry, find_problem, normalize};
use crate::toolkit::output::prose::Prose;
use crate::toolkit::output::screen::Screen;
use crate::toolkit::output::{self, Output};

/// Explain an error code or a term such as quorum.
///
/// Without an argument, lists all terms. Terms from the Dynamo paper are recognized too. Exits with
/// code 3 if the term is unknown.
#[derive(Debug, Args)]
pub(in crate::cli) struct Explain {
    /// Word or phrase to explain, such as read repair.
    word: Vec<String>,
    #[command(flatten)]
    output: Output,
}

impl Explain {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let word = self.word.join(" ");
        let entries: Vec<&GlossaryEntry>;
        let problems: Vec<ProblemKind>;
        if self.word.is_empty() {
            entries = glossary::glossary_entries().iter().collect();
            problems = problem_kinds().collect();
        } else {
            entries = Vec::from_iter(glossary::find(&word));
            problems = Vec::from_iter(find_problem(&word));
        }
        if entries.is_empty() && problems.is_empty() {
            return Err(unknown_term(&word));
        }

        if self.output.is_json() {
            let entries: Vec<Value> = entries.into_iter().map(entry_json).collect();
            let problems: Vec<Value> = problems.iter().map(problem_json).collect();
            return output::print_json(&json!({ "words": entries, "problems": problems }));
        }

        let screen = Screen::for_stdout();
        if self.word.is_empty() {
            return output::print_line(&render_index(screen));
        }

        let entries = entries.into_iter().map(|entry| render_entry(screen, entry));
        let problems = problems.iter().map(|kind| render_problem(screen, kind));
        output::print_line(&entries.chain(problems).collect::<Vec<_>>().join("\n\n"))
    }
}

fn unknown_term(word: &str) -> CliError {
    let suggestion = closest_term(word).map(|name| format!("; did you mean \"{name}\"?"));
    CliError::NotFound(format!(
        "{word:?} is not in the glossary{}\n  to list all terms, run: a3 explain",
        suggestion.unwrap_or_default()
    ))
}

/// Guesses which term the user meant: one with a similar spelling, or one that contains `word`.
fn closest_term(word: &str) -> Option<&'static str> {
    let word = normalize(word);
    let names = || {
        let words = glossary::glossary_entries().iter().flat_map(GlossaryEntry::names);
        words.chain(problem_kinds().map(|kind| kind.name))
    };

    let distance = |name: &&str| strsim::osa_distance(&word, &normalize(name));
    let typo = names().min_by_key(distance).filter(|name| distance(name) <= (word.len() + 1) / 3);
    typo.or_else(|| names().find(|name| word.len() > 3 && normalize(name).contains(&word)))
}

fn render_entry(screen: Screen, entry: &GlossaryEntry) -> String {
    let mut lines = vec![screen.bold(&entry.word), screen.render_item("  ", &entry.text)];
    let fact = |label: &str, text: &str| screen.render_item(label, &Prose::line(text));
    if !entry.related_terms.is_empty() {
        lines.push(fact("  Also:    ", &entry.related_terms.join(", ")));
    }
    lines.extend(entry.dynamo_terms.iter().map(|names| fact("  Dynamo:  ", names)));
    if !entry.lessons.is_empty() {
        let commands: Vec<_> = entry.lessons.iter().map(|n| format!("`a3 learn {n}`")).collect();
        lines.push(fact("  See it:  ", &commands.join(", ")));
    }

    lines.join("\n")
}

fn render_problem(screen: Screen, kind: &ProblemKind) -> String {
    let ProblemKind { name, status, title, help, .. } = kind;
    let head =
        format!("{} (a problem code, with HTTP status {})", screen.bold(name), status.as_u16());
    let text = screen.render_item("  ", &Prose::line(&format!("{title}. {help}")));
    format!("{head}\n{text}\n{}", screen.render_item("  ", &Prose::line(kind.retry_help())))
}

/// Scripts get the definition as a string, whereas the console gets its tree.
fn entry_json(entry: &GlossaryEntry) -> Value {
    let mut json = json!(entry);
    json["text"] = entry.text.to_string().into();
    json
}

fn problem_json(kind: &ProblemKind) -> Value {
    let ProblemKind { name, status, title, retryable, help } = kind;
    let status = status.as_u16();
    json!({ "code": name, "status": status, "title": title, "retryable": retryable, "text": help })
}

fn render_index(screen: Screen) -> String {
    let words: Vec<&str> =
        glossary::glossary_entries().iter().map(|entry| entry.word.as_str()).collect();
    let mut codes: Vec<&str> = problem_kinds().map(|kind| kind.name).collect();
    codes.sort_unstable();

    let section = |title: &str, names: &[&str]| {
        format!(
            "{}\n{}",
            screen.bold(title),
            screen.render_item("  ", &Prose::literal(&names.join(", ")))
        )
    };
    format!(
        "{}\n\n{}\n\nTo look one up, pass it as an argument, for example: a3 explain quorum",
        section("Words", &words),
        section("Problem codes", &codes)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_or_part_leads_to_the_nearest_name() {
        assert_eq!(closest_term("qourum"), Some("quorum"));
        assert_eq!(closest_term("tombstoen"), Some("tombstone"));
        assert_eq!(closest_term("entropy"), Some("anti-entropy"));
        assert_eq!(closest_term("watch-gne"), Some("watch-gone"));
        assert_eq!([closest_term("banana"), closest_term("x"), closest_term("")], [None; 3]);
    }
}
