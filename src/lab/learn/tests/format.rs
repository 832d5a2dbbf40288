//! Tests of the file format of lessons.

use proptest::collection::vec;
use proptest::prelude::*;

use crate::lab::lessons::lesson::{
    Lesson, LessonCommand, LessonQuestion, LessonStep, OutputCheck, parse,
};
use crate::toolkit::output::prose::{Markup, Prose, ProseParser};
use crate::toolkit::output::screen::Screen;

fn blocks(source: &str) -> Prose {
    ProseParser::default().blocks(source)
}

#[test]
fn example_in_the_docs_parses_as_a_complete_lesson() {
    let page = include_str!("../../../../docs/learn/README.md");
    let example = page.split("```markdown\n").nth(1).unwrap().split("````").next().unwrap();
    let json = serde_json::to_value(parse(example).unwrap()).unwrap();

    assert_eq!(json["words"], serde_json::json!({"quorum": "quorum", "replicas": "replica"}));
    let step = &json["steps"][0];
    assert_eq!(step["question"]["answer"], 0);
    let check = serde_json::json!([{"text": "3 equal copies", "waits": true}]);
    assert_eq!(step["commands"][3], serde_json::json!({"line": "a3 where color", "checks": check}));
    assert!(parse(example).unwrap().steps[0].why.to_string().starts_with("Two *replicas*"));
}

#[test]
fn malformed_lesson_names_the_line_and_the_reason() {
    for (text, line, reason) in [
        ("", 1, "must begin with its title"),
        ("\nText\n", 2, "must begin with its title"),
        ("# T\nText\n", 1, "has no command"),
        ("# T\n\n    > blue\n", 3, "must follow a `$` command"),
        ("# T\n    $ a\nText\n    ~ b\n", 4, "must follow a `$` command"),
        ("# T\n    $ a\n    blue\n", 3, "a code block must be"),
        ("# T\n- a\n\nText\n    a3 get color\n", 5, "a code block must be"),
        ("# T\n    $ a\n    >\n", 3, "a code block must be"),
        ("# T\n    $ a \\\n", 2, "on one line"),
        ("# T\n  $ a\n", 2, "by four spaces"),
        ("# T\n    $ a\n> b\n", 3, "by four spaces"),
        ("# T\n    $ a\n>b\n", 3, "by four spaces"),
        ("# T\n$a3 get color\n", 2, "by four spaces"),
        ("# T\n    $ a\n---\n    $ b\n", 4, "would never run"),
        ("# T\n```sh\n$ a\n", 2, "never closed"),
        ("# T\n```\na3 get color\n```\n", 3, "a code block must be"),
        ("# T\n```$ a```\n", 2, "a line of its own"),
        ("# T\n    $ a\n<!-- check: luck -->\n", 3, "lost-write"),
        ("# T\n    $ a\n<!-- check: lost-write -->\nGoal\n", 3, "a challenge needs"),
        ("# T\n    $ a\n<!-- check: lost-write -->\n    $ b\n", 4, "commands must follow"),
        ("# T\n<details><summary>Hint</summary>\n<!-- check: lost-write -->", 2, "must follow"),
        ("# T\n<details><summary>Hint\n    $ a\n</details>", 2, "summary is never closed"),
        ("# T\n    $ a\n<!-- later\n    $ b\n", 3, "comment is never closed"),
        ("# T\n<!--\n<!-- a -->\n    $ a\n-->\n", 5, "cannot be nested"),
        ("# T\nText <!--\n\n    $ a\n-->\n", 2, "a line of its own"),
        ("# T\n<!-- node-order: number -->\n    $ a\n", 2, "must follow `timeline`"),
        ("# T\n    $ a\n<!-- node-order: age -->\n", 3, "homes-first"),
        ("# T\n    $ a \x1b[2K b\n", 2, "control character"),
        ("# T\n    $ a\rb\n", 2, "control character"),
        ("# T\n? Q\n- a\n    $ c\n    > a\n", 2, "2 to 9 options"),
        ("# T\n? Q\n- a\n- b\n    $ c\n", 2, "need a `>` or `~` check"),
        ("# T\n? Q\n- a\n- b\n    $ c\n    > a\n    > c\n", 2, "none of the question's options"),
        ("# T\n? Q\n- a\n- b\n    $ c\n    > a b\n", 2, "more than one option matches"),
        ("# T\n? Q\n- a\n- b\n\nText\n", 6, "commands must follow"),
        ("# T\n? Q\n- a\n- b\n? R\n", 5, "commands must follow"),
        ("# T\n    $ a\n? Q\n- a\n- b\n", 3, "commands must follow"),
    ] {
        let error = parse(text).unwrap_err();
        assert_eq!(error.line, line, "{text:?}: {error:?}");
        assert!(error.reason.contains(reason), "{text:?}: {error:?}");
    }
}

const CHALLENGE: &str = "# T\n<!-- timeline: k -->\nOne\ntwo\n\n    $ a\n\nWhy\n\n\
    <!-- check: lost-write -->\nGoal\n\n\
    <details><summary>Hint</summary>\n\nSecret\n\n</details>\n\
    <details><summary>Solution</summary>\n\n    $ b\n\nEnd\n</details>\n";

#[test]
fn markdown_variants_parse_as_the_same_lesson() {
    // The JSON omits the line numbers, which differ.
    let read = |page: &str| parse(page).map(|lesson| serde_json::to_value(lesson).unwrap());
    let expected = Ok(read(CHALLENGE).unwrap());

    for (usual, variant) in [
        ("Hint", "Hint 1"),
        ("Hint", "\n    <b>First hint</b>\n"),
        ("Solution", "Show the solution"),
        ("<details>", "<details>\n"),
        ("<details>", "<DETAILS markdown=\"1\">\n\t"),
        ("\n\nSecret\n\n", "Secret"),
        ("check: lost-write", "Check : Lost-Write"),
        ("timeline: k", "timeline:  k"),
        (" timeline: k ", "Timeline:k"),
        (" timeline: k ", "\n\ttimeline:\tk\n"),
        ("Why\n", "Why\n<!-- Later:\n\n```\n$ c\n```\n---\n    $ d\n-->\n"),
        ("Why\n", "Why\n<!-- Check: is this still true? -->\n"),
        ("Why\n", "Why\n<!-- Timeline: 10min --><!-- Check: TODO --><!-- on lost-write -->\n"),
        ("Hint", "Tip"),
        ("<summary>Hint</summary>", ""),
        ("One", "One <!-- a\nb -->"),
        ("two", "t<!-- a -->wo<!-- b -->"),
        ("# T", "<!-- License -->\n#\tT"),
    ] {
        let page = CHALLENGE.replace(usual, variant);
        assert_eq!(read(&page), expected, "{variant:?}");

        let saved_on_windows = format!("\u{feff}{}", page.replace('\n', " \t\r\n"));
        assert_eq!(read(&saved_on_windows), expected, "{variant:?}");
    }
}

#[test]
fn challenge_with_a_mistyped_check_is_rejected() {
    for check in ["chek: lost-write", "Check: lost write", "timeline: k\ncheck: lost-write"] {
        let error = parse(&CHALLENGE.replace("check: lost-write", check)).unwrap_err();
        assert_eq!(error.line, 10, "{check}: {error:?}");
    }
}

#[test]
fn section_outside_a_challenge_is_expanded() {
    let page = "# T\n    $ a\n<details><summary>Why?</summary>\n\nSee <summary>.\n</details>";
    assert_eq!(parse(page).unwrap().steps[0].why, blocks("Why? See <summary>."));
}

#[test]
fn markup_in_code_is_text() {
    let lesson = parse("# T\nType ``<!--`` or `<details>`.\n\n    $ echo '<!-- a -->'\n").unwrap();

    assert_eq!(lesson.steps[0].text, blocks("Type `<!--` or `<details>`."));
    assert_eq!(lesson.steps[0].commands[0].line, "echo '<!-- a -->'");
}

#[test]
fn text_after_a_hint_belongs_to_the_goal() {
    let page = CHALLENGE.replacen("</details>", "</details>\nGood luck", 1);
    let challenge = parse(&page).unwrap().challenge.unwrap();

    assert_eq!(challenge.goal, blocks("Goal\n\nGood luck"));
    assert_eq!(challenge.hints, [blocks("Secret")]);
}

#[test]
fn prose_around_commands_is_commonmark() {
    for prose in [
        "## Goals\nText",
        "Goals\n=====",
        "Steps:\n* a\n  * b\n* c",
        "1. a\n    - b\n\t- c\n\n    more\n2. d",
        "> a  \nb\\\nc",
    ] {
        let lesson = parse(&format!("# T\n{prose}\n    $ a\n    > b\n")).unwrap();

        assert_eq!(lesson.steps[0].text, blocks(prose));
        assert_eq!(lesson.steps[0].commands[0].checks.len(), 1, "{prose}");
    }
}

#[test]
fn explanation_is_a_paragraph_or_a_whole_list_but_never_a_heading() {
    for (why, next) in [("A\n- b", "C"), ("1. a\n\n   b\n\n2. c", "D"), ("", "## Next\n\nA")] {
        let lesson = parse(&format!("# T\n    $ a\n{why}\n\n{next}\n    $ b\n")).unwrap();

        assert_eq!(lesson.steps[0].why, blocks(why));
        assert_eq!(lesson.steps[1].text, blocks(next));
    }
}

#[test]
fn link_may_be_defined_anywhere_on_the_page() {
    let lesson = parse("# T\n[a][B]\n\n    $ a\n---\n\n[b]: https://c.example\n").unwrap();

    assert_eq!(lesson.steps[0].text, blocks("[a](https://c.example)"));
}

#[test]
fn option_matches_with_or_without_its_markup() {
    for (option, output) in
        [("**blue**", "blue"), ("__init__", "__init__"), ("2.", "2."), ("``a`b``", "a`b")]
    {
        let lesson =
            parse(&format!("# T\n? Q\n- 1.\n- {option}\n    $ a\n    > {output}\n")).unwrap();

        assert_eq!(lesson.steps[0].question.as_ref().unwrap().answer, 1, "{option}");
    }
}

fn sentence() -> impl Strategy<Value = String> {
    "[a-zé]{1,6}( [a-z$>~?]{1,6}){0,3}"
}

fn paragraphs() -> impl Strategy<Value = Prose> {
    vec(sentence(), 0..3).prop_map(|all| blocks(&all.join("\n\n")))
}

fn source(paragraphs: &Prose) -> String {
    paragraphs.texts_with(&Markup::Paragraph).join("\n\n")
}

fn step() -> impl Strategy<Value = LessonStep> {
    let check = (sentence(), any::<bool>()).prop_map(|(text, waits)| OutputCheck {
        text,
        waits,
        line_number: 0,
    });
    let command = (sentence(), vec(check, 0..3));
    let command = command.prop_map(|(line, checks)| LessonCommand { line, checks, line_number: 0 });
    let question = proptest::option::of((sentence(), 2..10_usize, 0..9_usize));
    let parts = (paragraphs(), question, vec(command, 1..4), sentence());

    parts.prop_map(|(text, question, mut commands, why)| {
        let question = question.map(|(text, count, answer)| {
            let options = (0..count).map(|n| Prose::line(&format!("or `{n}`")));
            let answer = answer % count;
            let proof =
                OutputCheck { text: format!("it is {answer}"), waits: false, line_number: 0 };
            commands.last_mut().unwrap().checks.push(proof);
            LessonQuestion { text: Prose::line(&text), options: options.collect(), answer }
        });
        LessonStep { text, question, commands, why: blocks(&why), node_order: None }
    })
}

/// Renders a lesson as Markdown and sets its commands' line numbers. If `indent` is empty, the code
/// blocks are fenced.
fn write(lesson: &mut Lesson, indent: &str) -> String {
    let fence = if indent.is_empty() { "```\n" } else { "" };
    let mut page = format!("# {}\n\n", lesson.heading());
    for LessonStep { text, question, commands, why, .. } in &mut lesson.steps {
        page += &format!("{}\n\n", source(text));
        if let Some(LessonQuestion { text, options, .. }) = question {
            let options = Vec::from_iter(options.iter().map(Prose::to_string));
            page += &format!("? {text}\n- {}\n\n", options.join("\n- "));
        }

        page += fence;
        for command in commands {
            command.line_number = page.matches('\n').count() + 1;
            page += &format!("{indent}$ {}\n", command.line);
            for OutputCheck { text, waits, line_number } in &mut command.checks {
                *line_number = page.matches('\n').count() + 1;
                page += &format!("{indent}{} {text}\n", if *waits { '~' } else { '>' });
            }
        }
        page += &format!("{fence}\n{why}\n\n");
    }
    page + &source(&lesson.end) + "\n\n---\n    only for readers\n"
}

/// Lines that are likely to confuse the parser when they are shuffled.
const LINES: &str = "|# T|\\? q|- `a`|- b|    \\$ c|    \\$ d|    > a|    ~ b|[a*`é \\[\\]()]{0,8}";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn written_lesson_is_read_back_with_any_line_end(
        (number, title) in (proptest::option::of(0..99_usize), sentence()),
        (steps, end) in (vec(step(), 1..4), paragraphs()),
        (start, line_end, indent) in ("\u{feff}?", " ?\r?\n", "|\t| {4,6}"),
    ) {
        let mut lesson = Lesson { number, title, steps, end, ..Lesson::default() };
        let page = start + &write(&mut lesson, &indent).replace('\n', &line_end);
        prop_assert_eq!(parse(&page), Ok(lesson));
    }

    #[test]
    fn any_text_is_an_error_or_loses_no_command(lines in vec(LINES, 0..10)) {
        let page = format!("# T\n{}", lines.join("\n"));
        match parse(&page) {
            Err(error) => prop_assert!((1..=page.lines().count()).contains(&error.line)),
            Ok(lesson) => {
                let commands = lesson.steps.iter().flat_map(|step| &step.commands);
                let read: usize = commands.map(|command| 1 + command.checks.len()).sum();
                let is_indented = |line: &&str| ["    $", "    >", "    ~"].iter().any(|start| line.starts_with(start));
                prop_assert_eq!(read, page.lines().filter(is_indented).count());
                for text in lesson.prose_texts() { Screen::for_stdout().render(text); }
            }
        }
    }
}
