//! Tests that `a3 explain` knows the words which lessons, pages and messages refer to.

use std::path::Path;

use crate::lab::lessons::lesson::built_in;
use crate::toolkit::error::{EXPLAIN_TOPICS, UNKNOWN_OUTCOME_TOPIC};
use crate::toolkit::glossary::find_problem;
use crate::toolkit::glossary::{find, glossary_entries};
use crate::toolkit::output::prose::Markup;

#[test]
fn marked_words_are_in_the_glossary() {
    for lesson in built_in() {
        for word in
            lesson.prose_texts().into_iter().flat_map(|text| text.texts_with(&Markup::Emphasis))
        {
            assert!(lesson.words.contains_key(&word), "{}: {word}", lesson.heading());
        }
    }

    let mut numbers = glossary_entries().iter().flat_map(|entry| &entry.lessons);
    assert!(numbers.all(|number| (1..=built_in().len()).contains(number)));
}

#[test]
fn explain_topics_mentioned_in_errors_exist() {
    assert!(find(UNKNOWN_OUTCOME_TOPIC).is_some());
    for (code, word) in EXPLAIN_TOPICS {
        assert!(find_problem(code).is_some(), "{code}");
        assert!(find(word).is_some() || find_problem(word).is_some(), "{word}");
    }
}

#[test]
fn explain_topics_mentioned_in_docs_and_messages_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::from(["src", "docs", "console", "README.md"].map(|name| root.join(name)));
    let mention = regex::Regex::new("a3 explain ([a-z][a-z_ -]*)").unwrap();

    while let Some(path) = paths.pop() {
        paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));

        for found in lines.flat_map(|line| mention.captures_iter(line)) {
            // The sentence may continue after the word.
            let rest: Vec<&str> = found[1].split(' ').collect();
            let mut words = (1..=rest.len()).map(|count| rest[..count].join(" "));
            let is_known = words.any(|word| find(&word).is_some() || find_problem(&word).is_some());
            assert!(is_known, "{}: {}", path.display(), &found[0]);
        }
    }
}
