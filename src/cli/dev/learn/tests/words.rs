//! Tests that a learner meets no technical word that `a3 explain` does not know.
//!
//! A program cannot recognize a technical word. So every word of a lesson must be either in the
//! glossary or in `plain_words.txt`. A new word fails until its author has decided which it is.

use std::collections::BTreeSet;
use std::path::Path;

use crate::cli::dev::lessons::lesson::built_in;
use crate::cli::error::{WORD_OF_UNKNOWN_OUTCOME, WORDS_OF_PROBLEMS};
use crate::cli::reference::explain::problem;
use crate::cli::reference::glossary::{find, words};
use crate::cli::reference::markup::{Markup, marked, parts};

/// Words that need no explanation for a person who has used a terminal.
const PLAIN_WORDS: &str = include_str!("plain_words.txt");

/// Returns a word, and the words that it may be a form of.
fn stems(word: &str) -> impl Iterator<Item = String> {
    let ends =
        [("", ""), ("s", ""), ("es", ""), ("ed", ""), ("ed", "e"), ("ing", ""), ("ing", "e")];
    let stems = ends.into_iter().filter_map(move |(end, instead)| {
        let stem = word.strip_suffix(end)?.to_owned() + instead;
        (end.is_empty() || stem.len() > 2).then_some(stem)
    });
    stems.chain(word.strip_suffix("ies").map(|stem| format!("{stem}y")))
}

/// Returns the words of a text that the glossary does not have, alone or with their neighbours.
fn outside_the_glossary(text: &str) -> Vec<String> {
    let prose = parts(text).into_iter().map(|(kind, part)| match kind {
        Markup::Code => " ",
        _ => part,
    });
    let prose = prose.collect::<String>().to_lowercase().replace("'s", "");
    let all = prose.split(|c: char| !c.is_alphanumeric());
    // Numbers and the names of nodes are no words.
    let is_word = |word: &&str| !word.trim_start_matches('n').chars().all(|c| c.is_ascii_digit());
    let (all, mut left): (Vec<&str>, _) = (all.filter(is_word).collect(), Vec::new());
    let mut rest = &all[..];
    while let Some(first) = rest.first() {
        let is_known = |count: &usize| stems(&rest[..*count].join(" ")).any(|s| find(&s).is_some());
        let known = (1..=rest.len().min(3)).rev().find(is_known);
        if known.is_none() {
            left.push((*first).to_owned());
        }
        rest = &rest[known.unwrap_or(1)..];
    }
    left
}

fn unexplained(text: &str) -> BTreeSet<String> {
    let plain: BTreeSet<&str> = PLAIN_WORDS.split_whitespace().collect();
    let is_plain = |word: &String| stems(word).any(|stem| plain.contains(stem.as_str()));
    outside_the_glossary(text).into_iter().filter(|word| !is_plain(word)).collect()
}

/// Returns the texts of all lessons and of the glossary.
fn all_texts() -> Vec<&'static str> {
    let lessons = built_in().iter().flat_map(|lesson| lesson.texts());
    lessons.chain(words().iter().map(|entry| entry.text.as_str())).collect()
}

#[test]
fn every_word_is_plain_or_in_the_glossary() {
    let unknown: BTreeSet<String> = all_texts().into_iter().flat_map(unexplained).collect();
    assert!(
        unknown.is_empty(),
        "explain these words in docs/words.md, or add them to plain_words.txt if every beginner \
         knows them: {}",
        Vec::from_iter(unknown).join(" ")
    );
}

#[test]
fn unmarked_technical_word_is_caught() {
    let text = "Ana's *hints* and Merkle trees need a mutex of n2, and `fsync` is monotonic.";
    assert_eq!(Vec::from_iter(unexplained(text)), ["monotonic", "mutex"]);
}

#[test]
fn marked_words_are_in_the_glossary() {
    for lesson in built_in() {
        for word in lesson.texts().into_iter().flat_map(|text| marked(text, Markup::Word)) {
            assert!(lesson.words.contains_key(word), "{}: {word}", lesson.heading());
        }
    }
    let mut numbers = words().iter().flat_map(|entry| &entry.lessons);
    assert!(numbers.all(|number| (1..=built_in().len()).contains(number)));
}

#[test]
fn words_that_errors_name_are_known() {
    assert!(find(WORD_OF_UNKNOWN_OUTCOME).is_some());
    for (code, word) in WORDS_OF_PROBLEMS {
        assert!(problem(code).is_some(), "{code}");
        assert!(find(word).is_some() || problem(word).is_some(), "{word}");
    }
}

#[test]
fn words_that_pages_and_messages_name_are_known() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::from(["src", "docs", "console", "README.md"].map(|name| root.join(name)));
    let named = regex::Regex::new("a3 explain ([a-z][a-z_ -]*)").unwrap();
    while let Some(path) = paths.pop() {
        paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let shown = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        for found in shown.flat_map(|line| named.captures_iter(line)) {
            // The sentence may continue after the word.
            let rest: Vec<&str> = found[1].split(' ').collect();
            let mut words = (1..=rest.len()).map(|count| rest[..count].join(" "));
            let is_known = words.any(|word| find(&word).is_some() || problem(&word).is_some());
            assert!(is_known, "{}: {}", path.display(), &found[0]);
        }
    }
}
