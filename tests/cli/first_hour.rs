//! A new user's first commands on a small terminal: `a3 dev`, lessons, and nodes started by hand.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use super::terminal::Terminal;
use crate::support::waiting::free_ports;

/// The banner columns that hold a suggested command. Its explanation follows them.
const BANNER_COLUMNS: std::ops::Range<usize> = 13..49;

/// Starts `a3 dev`, and returns it with its banner.
fn dev(home: &Path, options: &str) -> (Terminal, String) {
    let mut dev = Terminal::start(home, &format!("a3 dev --base-port {} {options}", free_ports()));
    // A slow start prints progress notes first.
    dev.until("a3.store: ");
    let banner = dev.until("Ctrl-C stops");
    (dev, banner)
}

fn stop(mut dev: Terminal) {
    dev.press_ctrl_c();
    let (code, text) = dev.finish();
    assert_eq!(code, 0, "{text}");
}

/// Returns the response to a GET, which must have the status 200.
fn get(url: &str) -> String {
    let (host, path) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
    let mut stream = TcpStream::connect(host).unwrap();
    let mut response = String::new();
    write!(stream, "GET /{path} HTTP/1.0\r\nHost: {host}\r\nAccept: text/html\r\n\r\n").unwrap();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.0 200"), "{url}: {response}");
    response
}

#[test]
fn banner_commands_work_in_the_order_shown() {
    let home = tempfile::tempdir().unwrap();
    let (dev, banner) = dev(home.path(), "");
    assert!(banner.contains("3 nodes, 2 copies"), "{banner}");

    let mut rows = banner.lines().filter(|line| line.starts_with("  "));
    let export = rows.next().unwrap();
    assert!(export.starts_with("  export A3_HOST="), "{banner}");
    Terminal::run(home.path(), &format!("sh -c '{export}; a3 put shape round'"));

    let lines = rows.map(|row| row[BANNER_COLUMNS.start..row.len().min(BANNER_COLUMNS.end)].trim());
    let mut tried = 0;
    for line in lines {
        match line.split_once(' ') {
            None => assert!(get(line).contains("<html"), "{line}"),
            Some(("curl", url)) => assert!(get(url).ends_with("\r\n\r\nblue"), "{line}"),
            Some(("a3", "learn")) => learn_until_two_nodes_are_dead(home.path()),
            _ => drop(Terminal::run(home.path(), line)),
        }
        tried += 1;
    }

    assert_eq!(tried, 8, "{banner}");
    stop(dev);
}

/// Quits with two nodes dead, which is the worst case for the banner's next command.
fn learn_until_two_nodes_are_dead(home: &Path) {
    let mut learner = Terminal::start(home, "a3 learn");
    let screen = learner.answer("Enter switches to three copies >", "");
    assert!(!screen.contains("Your guess"), "{screen}");
    learner.answer("Your guess", "1");
    learner.until("You guessed right.");

    learner.answer(" >", "next");
    learner.answer("Your guess", "1");
    assert!(learner.answer("Press Enter to continue >", "").contains("Stored on each node"));

    learner.until("Does n1 accept a write?");
    learner.answer("Your guess", "2");
    learner.until("1 of 3 replicas can be reached, quorum needs 2");

    learner.answer(" >", "quit");
    let (code, text) = learner.finish();
    assert_eq!(code, 0, "{text}");
    assert!(!text.contains("epoch"), "{text}");
    assert!(!text.contains("slot"), "{text}");
}

#[test]
fn interrupted_lesson_removes_its_node_and_begins_again() {
    let home = tempfile::tempdir().unwrap();
    let (mut dev, _) = dev(home.path(), "--rf 3");

    let mut learner = Terminal::start(home.path(), "a3 learn 10");
    learner.answer("Press Enter to run them >", "");
    learner.until("$ a3 change --wait");
    learner.press_ctrl_c();
    let (code, text) = learner.finish();
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("The cluster is healthy again"), "{text}");
    assert!(text.ends_with("To continue, run: a3 learn 10\n"), "{text}");

    let mut learner = Terminal::start(home.path(), "a3 learn 10");
    assert!(learner.answer(" >", "quit").ends_with("Press Enter to run them > "));
    assert_eq!(learner.finish().0, 0);

    dev.until("has left the cluster");
    let listed = Terminal::run(home.path(), "a3 dev ls");
    let n4 = listed.lines().find(|line| line.starts_with("n4")).unwrap();
    assert_eq!(n4.split_whitespace().nth(2), Some("left"), "{listed}");
    stop(dev);
}

#[test]
fn result_of_a_step_stays_on_the_screen_beside_its_explanation() {
    let home = tempfile::tempdir().unwrap();
    let step =
        |count: u8| format!("\n\nCount.\n\n    $ seq -f 'row %g.' {count}\n\nThat was {count}.");
    let lesson = format!("# Rows{}", [17, 21, 1, 2].map(step).concat());
    std::fs::write(home.path().join("rows.md"), lesson).unwrap();

    let line = format!("a3 learn rows.md --base-port {}", free_ports());
    let mut learner = Terminal::start(home.path(), &line);
    learner.answer("Press Enter to run it >", "");
    let screen = learner.answer("Press Enter to continue >", "");
    assert!(screen.contains("row 1."), "{screen}");
    assert!(screen.contains("That was 17."), "{screen}");

    learner.answer("Press Enter to run it >", "");
    let screen = learner.answer("Press Enter to continue >", "");
    assert!(screen.contains("row 1."), "{screen}");
    assert!(screen.contains("row 21."), "{screen}");
    assert!(learner.answer("Press Enter to continue >", "").contains("That was 21."));

    learner.answer("Press Enter to run it >", "");
    assert!(
        learner.answer(" >", "quit").ends_with("Press Enter to run it > "),
        "a short result needs no pause"
    );
    assert_eq!(learner.finish().0, 0);
}

#[test]
fn prompt_has_history_and_editing_and_a_signal_restores_the_terminal() {
    const UP: &str = "\x1b[A";
    const LEFT: &str = "\x1b[D";

    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("week 1.md"), "# Mine\n    $ true\n").unwrap();
    let line = format!("env TERM=xterm a3 learn 'week 1.md' --base-port {}", free_ports());
    let mut learner = Terminal::start(home.path(), &line);

    // Both lines arrive at once, as they do in a paste.
    learner.until("Press Enter to run it >");
    learner.press(&format!("expr 100 + 13\r{UP}{LEFT}2\r"));
    learner.until("\n113\n");
    learner.until("\n223\n");

    learner.until("Press Enter to run it >");
    assert!(!learner.is_in_normal_mode());
    learner.press_ctrl_c();
    let (code, text) = learner.exit();

    assert_eq!(code, 0, "{text}");
    assert!(learner.is_in_normal_mode());
    assert!(text.ends_with("To continue, run: a3 learn 'week 1.md'\n"), "{text}");
}

#[test]
fn learner_who_quits_between_lessons_continues_with_the_next() {
    let home = tempfile::tempdir().unwrap();
    for name in ["one.md", "two.md"] {
        std::fs::write(home.path().join(name), "# Mine\n    $ true\n").unwrap();
    }
    let line = format!("a3 learn one.md two.md --base-port {}", free_ports());
    let mut learner = Terminal::start(home.path(), &line);

    for last_answer in ["again", "quit"] {
        learner.answer("Press Enter to run it >", "");
        learner.answer("Press Enter to begin \"Mine\" >", last_answer);
    }
    let (code, text) = learner.finish();

    assert_eq!(code, 0, "{text}");
    assert!(text.ends_with("To continue, run: a3 learn two.md\n"), "{text}");
}

#[test]
fn output_of_commands_fits_the_terminal() {
    let home = tempfile::tempdir().unwrap();
    let (dev, _) = dev(home.path(), "");
    // Progress lines need a terminal type.
    let a3 = "env TERM=xterm A3_HOST=n1 a3";
    let run = |line: &str| Terminal::run(home.path(), &format!("{a3} {line}"));

    run("put a/key/of/twenty/bytes blue");
    let listing = run("ls --long");
    let header: Vec<&str> = listing.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(header, ["BYTES", "VERSION", "TYPE", "EXPIRES", "KEY"]);
    assert_eq!(run("ls --long | wc -l").trim(), "1", "scripts get no header");

    let slow_file = "(for n in $(seq 30); do echo key; sleep 0.1; done)";
    let import = format!("sh -c '{slow_file} | {a3} import --dry-run'");
    assert!(Terminal::start(home.path(), &import).finish().1.contains(" B sent, "));

    run("dev add");
    for line in ["ring", "change --wait", "dev ls", "repair --wait", "events", "config"] {
        // Ignore the exit code, which is 3 if the change has already finished.
        Terminal::start(home.path(), &format!("{a3} {line}")).finish();
    }
    run("weight n4 2 --yes --wait");

    run("dev kill 2");
    let mut status = Terminal::start(home.path(), "a3 status --host n1");
    assert!(status.finish().1.contains("a3 dev heal"));

    run("dev kill 3");
    run("dev kill 4");
    let mut refused = Terminal::start(home.path(), "a3 put k v --if-absent --host n1");
    assert!(refused.finish().1.contains("a3 replication-factor 3"));
    stop(dev);
}

#[test]
fn nodes_that_started_alone_say_how_to_form_a_cluster() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports();
    let start = |node: u16, settings: &str| {
        let ports = format!("HTTP_PORT={} GRPC_PORT={}", port + node, port + 8 + node);
        Terminal::start(home.path(), &format!("env NODE_NUM={node} {ports} {settings} a3 serve"))
    };

    for node in [1, 2] {
        let mut alone = start(node, "");
        let output = alone.until("ready at");
        assert!(output.starts_with(&format!("n{node} is starting as a single-node")), "{output}");
        assert!(output.contains("CLUSTER_SIZE=3 SEEDS="), "{output}");
        alone.press_ctrl_c();
        assert_eq!(alone.exit().0, 0);
    }

    let together = format!("CLUSTER_SIZE=2 SEEDS=127.0.0.1:{},127.0.0.1:{}", port + 9, port + 10);
    let mut first = start(1, &together);
    first.until("CLUSTER_SIZE=2 has no effect");
    let (code, output) = start(2, &together).exit();
    let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(code, 78, "{output}");
    assert!(output.contains("Move data/node2 aside"), "{output}");

    std::fs::remove_dir_all(home.path().join("data/node2")).unwrap();
    start(2, &together).until("n2 is a member of n1, n2");
}
