//! Tests of the lessons that need no cluster. `tests/system/run lessons` runs them on real nodes.

mod format;
mod words;

use clap::Parser;
use pulldown_cmark::{Event, Tag};

use super::dialog::chosen_option;
use super::*;
use crate::lab::lessons::lesson::{BUILT_IN_LESSON_SOURCES, FILE_BYTES_MAX, contains_words, parse};

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    learn: Learn,
}

/// Returns the sources of the lessons that these arguments choose.
fn chosen(arguments: &[&str]) -> Result<String, CliError> {
    let lessons =
        CommandLine::parse_from([&["learn"], arguments].concat()).learn.select_lessons()?;
    Ok(lessons.into_iter().map(|chosen| chosen.source).collect::<Vec<_>>().join(" "))
}

#[test]
fn single_number_is_a_starting_point_and_several_are_an_exact_selection() {
    assert_eq!(chosen(&[]).unwrap(), "1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20");
    assert_eq!(chosen(&["18"]).unwrap(), "18 19 20");
    assert_eq!(chosen(&["8", "--check"]).unwrap(), "8");
    assert_eq!(chosen(&["8", "2"]).unwrap(), "8 2");
    for missing in ["0", "21"] {
        assert!(matches!(chosen(&[missing]), Err(CliError::NotFound(_))), "{missing}");
    }
}

#[test]
fn invalid_file_is_a_usage_error_with_its_line() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    for (bytes, reason) in [
        (&b"# T\n\n    > blue\n"[..], ":3: a check must follow"),
        (b"# T\n\ncaf\xe9\n", ":3: the line is not UTF-8"),
        (&vec![b'\n'; FILE_BYTES_MAX + 1], ": a lesson must not exceed 256 KiB"),
    ] {
        std::fs::write(path, bytes).unwrap();
        let Err(CliError::Usage(text)) = chosen(&[path]) else { panic!("{reason}") };
        assert!(text.starts_with(&format!("{path}{reason}")), "{text}");
    }
}

/// The word limit assumes 150 words per minute, plus up to half a minute of waiting for commands.
#[test]
fn built_in_lessons_are_valid_listed_and_short() {
    let index = include_str!("../../../../docs/learn/README.md");
    for (number, page) in (1..).zip(BUILT_IN_LESSON_SOURCES) {
        let lesson = parse(page).unwrap_or_else(|error| panic!("lesson {number}: {error:?}"));
        assert_eq!(lesson.number, Some(number));
        assert!(index.contains(&format!("| {number} | [{}]({number:02}-", lesson.title)));

        let has_question = lesson.steps.iter().any(|step| step.question.is_some());
        assert!(lesson.key.is_some(), "{number}");
        assert!(has_question || lesson.challenge.is_some(), "{number}");
        assert!(lesson.steps.iter().all(|step| !step.why.is_empty()), "{number}");

        let mut commands = lesson.steps.iter().flat_map(|step| &step.commands);
        assert!(commands.all(|command| !command.line.contains(" #")), "{number} fails in zsh");

        let texts =
            lesson.prose_texts().into_iter().map(Prose::plain_text).chain([lesson.title.clone()]);
        let words: usize = texts.map(|text| text.split_whitespace().count()).sum();
        assert!(words <= 280, "lesson {number} has {words} words");
    }
}

#[test]
fn rendered_pages_have_commands_as_code_a_figure_and_links_to_the_source() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/learn");
    for (page, lesson) in BUILT_IN_LESSON_SOURCES.iter().zip(built_in()) {
        let mut code = Vec::new();
        let mut targets = Vec::new();
        for (event, range) in pulldown_cmark::Parser::new(page).into_offset_iter() {
            match event {
                Event::Start(Tag::CodeBlock(_)) => {
                    code.extend(page[range].lines().filter_map(|line| line.strip_prefix("$ ")))
                }
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    targets.push(dest_url.into_string())
                }
                _ => {}
            }
        }

        let solution = lesson.challenge.iter().flat_map(|challenge| &challenge.solution);
        let commands = lesson.steps.iter().flat_map(|step| &step.commands).chain(solution);
        assert_eq!(code, Vec::from_iter(commands.map(|command| command.line.as_str())));

        for prefix in ["../images/", "../../src/"] {
            assert!(targets.iter().any(|target| target.starts_with(prefix)), "{}", lesson.title);
        }
        for target in targets {
            let file = target.split('#').next().unwrap();
            assert!(dir.join(file).exists(), "{}: {target}", lesson.title);
        }
    }
}

#[test]
fn checks_match_whole_words_in_any_white_space() {
    assert!(contains_words("n1   keeps\n1 for n3", "n1 keeps 1"));
    assert!(contains_words("required red", "red"));
    assert!(contains_words("a 25.0%, b", "25.0%"));

    for (output, text) in [("required", "red"), ("19", "9"), ("Blue", "blue"), ("éblue", "blue")] {
        assert!(!contains_words(output, text), "{output}");
    }
}

#[test]
fn guess_is_a_number_a_first_word_or_the_code() {
    let options = ["Yes: `stored`", "No: `nothing was written`", "`9`"].map(Prose::line);
    let guess = |line| chosen_option(&options, line);

    assert_eq!(
        ["1", "2)", "yes", "Nothing was written", "9"].map(guess),
        [0, 1, 0, 1, 2].map(Some)
    );
    assert_eq!(["", "0", "4", "a3 status"].map(guess), [None; 4]);
}
