//! The glossary, read from `docs/words.md`. `a3 explain`, the lessons and the console share it.

use std::sync::LazyLock;

use serde::Serialize;

use crate::http::{ProblemKind, problem_kinds};
use crate::toolkit::output::prose::Prose;

const GLOSSARY_MARKDOWN: &str = include_str!("../../docs/words.md");

/// A word and its meaning.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct GlossaryEntry {
    pub(crate) word: String,
    pub(crate) text: Prose,
    /// Other words that this entry explains.
    #[serde(rename = "also")]
    pub(crate) related_terms: Vec<String>,
    /// The corresponding terms in the Dynamo paper, separated by commas.
    #[serde(rename = "dynamo")]
    pub(crate) dynamo_terms: Option<String>,
    /// The numbers of the lessons that demonstrate the concept.
    pub(crate) lessons: Vec<usize>,
}

impl GlossaryEntry {
    /// Returns every name under which this entry can be looked up.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let own = std::iter::once(&self.word).chain(&self.related_terms).map(String::as_str);
        own.chain(self.dynamo_terms.iter().flat_map(|names| names.split(", ")))
    }
}

/// Returns all entries, in the order in which they appear in the glossary.
pub(crate) fn glossary_entries() -> &'static [GlossaryEntry] {
    static WORDS: LazyLock<Vec<GlossaryEntry>> =
        LazyLock::new(|| GLOSSARY_MARKDOWN.split("\n## ").skip(1).map(parse_entry).collect());
    &WORDS
}

/// Parses one section: a heading, a definition, and an optional list of cross-references.
fn parse_entry(section: &str) -> GlossaryEntry {
    let mut lines = section.lines().filter(|line| !line.is_empty());
    let word = lines.next().unwrap_or_default().to_owned();
    let mut entry = GlossaryEntry { word, ..Default::default() };

    let mut text = Vec::new();
    for line in lines {
        if let Some(names) = line.strip_prefix("- Also: ") {
            entry.related_terms.extend(names.split(", ").map(str::to_owned));
        } else if let Some(names) = line.strip_prefix("- Dynamo: ") {
            entry.dynamo_terms = Some(names.to_owned());
        } else if let Some(numbers) = line.strip_prefix("- Lesson: ") {
            let numbers = Prose::line(numbers).plain_text();
            entry.lessons.extend(numbers.split(", ").flat_map(str::parse::<usize>));
        } else {
            text.push(line);
        }
    }

    GlossaryEntry { text: Prose::line(&text.join(" ")), ..entry }
}

/// Looks up a term, which may be singular or plural. Case, hyphens and spaces are ignored.
pub(crate) fn find(word: &str) -> Option<&'static GlossaryEntry> {
    let word = normalize(word);

    // Try the word as given, and then its possible singular forms, such as "copy" for "copies".
    let endings = [("", ""), ("s", ""), ("es", ""), ("ies", "y")];
    endings.into_iter().find_map(|(plural, singular)| {
        let form = word.strip_suffix(plural)?.to_owned() + singular;
        glossary_entries().iter().find(|entry| entry.names().any(|name| normalize(name) == form))
    })
}

/// Normalizes a word for comparison by lowercasing it and keeping only letters and digits.
pub(crate) fn normalize(word: &str) -> String {
    word.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Looks up a problem code such as `watch-gone`, ignoring case and punctuation.
pub(crate) fn find_problem(code: &str) -> Option<ProblemKind> {
    problem_kinds().find(|kind| normalize(kind.name) == normalize(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plurals_other_spellings_and_dynamo_words_are_found() {
        for (query, word) in [
            ("Hints", "hint"),
            ("copies", "copy"),
            ("hashes", "hash"),
            ("anti entropy", "anti-entropy"),
            ("read_repair", "read repair"),
            ("hash trees", "Merkle tree"),
            ("handoff", "hinted handoff"),
            ("consistent hashing", "ring"),
            ("N", "replication factor"),
        ] {
            assert_eq!(find(query).map(|entry| entry.word.as_str()), Some(word), "{query}");
        }
        assert_eq!([find(""), find("s"), find("banana")], [None; 3]);
    }

    #[test]
    fn each_name_leads_to_its_own_entry() {
        for entry in glossary_entries() {
            for name in entry.names() {
                assert_eq!(find(name), Some(entry), "{name}");
            }
        }
    }

    #[test]
    fn entries_are_sorted_and_have_one_or_two_sentences() {
        assert!(glossary_entries().len() > 40);
        for pair in glossary_entries().windows(2) {
            assert!(normalize(&pair[0].word) < normalize(&pair[1].word), "{}", pair[1].word);
        }

        for GlossaryEntry { word, text, .. } in glossary_entries() {
            let text = text.plain_text();
            assert!(text.ends_with('.'), "{word}: {text}");
            assert!(text.matches(". ").count() < 2, "{word}: {text}");
            assert!(!text.contains(" - "), "{word} has an unknown fact: {text}");
        }
    }
}
