//! Tests `a3 learn` on real nodes: built-in lessons, custom lessons, and cluster shutdown.
//! `tests/system/run lessons` checks all built-in lessons.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod support;

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::machine::{REQUEST_TIMEOUT, reserve_capacity};
use crate::support::waiting::{PORTS, are_free, free_ports};

/// A run of `a3 learn`, with a cluster and a temporary directory of its own.
struct Learner {
    child: Child,
    port: u16,
    home: TempDir,
}

impl Learner {
    /// Starts `a3 learn` in a directory whose `lesson.md` contains `lesson`.
    fn start(arguments: &[&str], lesson: &str) -> Self {
        reserve_capacity();

        let home = tempfile::tempdir().unwrap();
        let port = free_ports();
        std::fs::write(home.path().join("lesson.md"), lesson).unwrap();

        let mut command = Command::new(env!("CARGO_BIN_EXE_a3"));
        command.env_clear().env("TMPDIR", home.path()).current_dir(home.path());
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("REQUEST_TIMEOUT", REQUEST_TIMEOUT);
        command.arg("learn").args(arguments).arg(format!("--base-port={port}"));
        command.arg(format!("--mesh-base-port={}", port + PORTS / 2));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        Self { child: command.spawn().unwrap(), port, home }
    }

    fn type_in(&mut self, lines: &str) {
        self.child.stdin.as_mut().unwrap().write_all(lines.as_bytes()).unwrap();
    }

    fn read_until(&mut self, wanted: &str) {
        let mut skipped = Vec::new();
        for line in BufReader::new(self.child.stdout.as_mut().unwrap()).lines() {
            let line = line.unwrap();
            if line == wanted {
                return;
            }
            skipped.push(line);
        }
        panic!("no line {wanted:?} in:\n{}", skipped.join("\n"));
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Returns the exit code and all output, after checking that no node or data was left behind.
    fn finish(self) -> (Option<i32>, String) {
        let output = self.child.wait_with_output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();

        assert!(are_free(self.port), "a node still runs:\n{text}");
        assert_eq!(self.home.path().read_dir().unwrap().count(), 1, "data is left:\n{text}");
        (output.status.code(), text)
    }
}

#[test]
fn built_in_lesson_passes_its_check() {
    let (code, output) = Learner::start(&["--check", "4"], "").finish();

    assert_eq!(code, Some(0), "{output}");
    assert!(output.lines().any(|line| line.starts_with("ok  ")), "{output}");
    assert!(!output.contains("repeating the lesson"), "{output}");
}

/// These solutions differ from the published ones, so that each needs only one partition.
#[test]
fn challenges_reject_an_empty_and_a_nearly_right_attempt() {
    let attempts = [
        (
            "a3 put color green; a3 get color --host n3 --consistency one; a3 get color",
            "no earlier read had returned",
            "a3 get color --host n3 --consistency one",
        ),
        (
            "a3 put color red --host n3 --consistency one; a3 put color gold",
            "every acknowledged write",
            "a3 dev clock 3 -90s; a3 put color gray; a3 put color pink --host n3 --consistency one",
        ),
        (
            "a3 put color green; a3 get color --host n3 --consistency one; a3 get color --host n3",
            "but not at `quorum`",
            "a3 put color red --host n3 --consistency one; a3 get color",
        ),
    ];

    let mut learner = Learner::start(&["18"], "");
    for (near_miss, _, solution) in attempts {
        learner
            .type_in(&format!("\ncheck\nhint\na3 dev cut 3; {near_miss}\ncheck\n{solution}\n\n"));
    }
    let (code, output) = learner.finish();

    let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut rest = words.as_str();
    for (near_miss, reason, solution) in attempts {
        for wanted in
            ["Not yet:", "Hint 1 of 3", near_miss, "Not yet:", reason, solution, "Solved:"]
        {
            rest = rest.split_once(wanted).unwrap_or_else(|| panic!("no {wanted:?}:\n{output}")).1;
        }
    }
    assert!(words.contains("n1 blue -> green; holds a hint for n3"), "{output}");
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn lost_write_is_not_accepted_if_the_winner_has_the_same_value() {
    let mut learner = Learner::start(&["19"], "");
    learner.type_in(
        "\ncheck\na3 dev cut 3; a3 dev clock 3 -90s; a3 put color green\ncheck\n\
         a3 put color green --host n3 --consistency one\ncheck\nquit\n",
    );
    let (_, output) = learner.finish();

    let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
    for missing in ["you have not written the key", "the second is missing", "the same value"] {
        assert!(words.contains(missing), "no {missing:?}:\n{output}");
    }
    assert!(!words.contains("Solved"), "{output}");
}

#[test]
fn failed_check_names_its_line_and_shows_the_output() {
    let lesson = "\u{feff}# Mine\r\n\r\n    $ V=blue\r\n    $ echo $V\r\n    > green\r\n";
    let (code, output) = Learner::start(&["--check", "lesson.md"], lesson).finish();

    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("FAILED  Mine\n\n$ V=blue\n$ echo $V\nblue\n"), "{output}");
    assert!(output.ends_with("lesson.md:5: the output does not contain \"green\"\n"), "{output}");
}

#[test]
fn dialog_formats_the_prose_and_names_the_line_of_a_failed_check() {
    let lesson = "# Mine\n## Goals\n1. **2** * 3 * 4\n\n    $ echo blue\n    > green\n";
    let mut learner = Learner::start(&["lesson.md"], lesson);
    learner.type_in("\nquit\n");
    let (_, output) = learner.finish();

    assert!(output.contains("\nGoals\n-----\n\n1. 2 * 3 * 4\n"), "{output}");
    assert!(output.contains("The lesson expects `green` on line 6."), "{output}");
}

#[test]
fn session_names_its_directory_and_joins_continued_lines() {
    let mut learner = Learner::start(&["1"], "");
    learner.type_in("expr 4700\\\n  + 11\n: \\\\\nquit\n");
    let (code, output) = learner.finish();

    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains(" A3_DEV_DIR="), "{output}");
    assert!(output.contains("\n4711\n"), "{output}");
    assert!(!output.contains("\n> quit"), "an escaped backslash ends the line:\n{output}");
}

#[test]
fn learner_guesses_types_commands_and_ends_with_ctrl_c() {
    let lesson =
        "# Mine\n? Which?\n- blue\n- green\n\n    $ echo $V\n    > green\n\nThat is why.\n";
    let mut learner = Learner::start(&["lesson.md"], lesson);

    // The lesson does not advance until the step's check passes.
    learner.type_in("\n1\nV=green\n\n");
    learner.read_until("The right answer is 2) green");

    learner.type_in("echo begun; sleep 600\n");
    learner.read_until("begun");
    // The first Ctrl-C interrupts only the running command.
    learner.signal(Signal::INT);
    learner.type_in("a3 explain hints; echo explained\n");
    learner.read_until("explained");

    // Keep stdin open, because closing it would also quit the lesson.
    let _stdin = learner.child.stdin.take();
    // Signals in quick succession count as one.
    let mut signals = 0..60;
    while learner.child.try_wait().unwrap().is_none() {
        assert!(signals.next().is_some(), "a minute of Ctrl-C did not end the lessons");
        learner.signal(Signal::INT);
        #[expect(clippy::disallowed_methods, reason = "this test polls a process")]
        std::thread::sleep(std::time::Duration::from_secs(1));
    }

    let (code, output) = learner.finish();
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("To continue, run: a3 learn lesson.md"), "{output}");
}
