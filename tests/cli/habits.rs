//! What a new user tries first: the examples in the help, and commands familiar from other stores.

use super::dev::Dev;
use super::fake::FakeNode;
use super::{a3, code_and_output, run};
use crate::support::waiting::free_ports;

/// A running `a3 dev` with one node.
struct Terminal {
    _dev: Dev,
    dir: tempfile::TempDir,
    port: u16,
}

impl Terminal {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports();
        Self { _dev: Dev::start(dir.path(), port), dir, port }
    }

    fn run(&self, line: &str) -> (i32, String, String) {
        let mut command = a3(&line.split_whitespace().skip(1).collect::<Vec<_>>());
        command.env("A3_DEV_DIR", self.dir.path()).env("A3_HOST", "n1").current_dir(&self.dir);
        code_and_output(command.output().unwrap())
    }

    fn run_ok(&self, line: &str) -> String {
        let (code, stdout, stderr) = self.run(line);
        assert_eq!(code, 0, "{line}: {stderr}");
        stdout
    }
}

#[test]
fn help_lists_data_commands_first_and_fits_80_columns() {
    let (code, help, _) = run(&["--help"]);
    let first = help.lines().skip_while(|line| !line.ends_with(':')).take(2).collect::<Vec<_>>();
    assert_eq!(code, 0, "{help}");
    assert!(first[0] == "Data:", "{help}");
    assert!(first[1].starts_with("  put "), "{help}");
    assert!(help.lines().all(|line| line.len() <= 80), "{help}");
    assert_eq!((&run(&["help"]).1, &run(&[]).2), (&help, &help));
}

#[test]
fn examples_of_the_data_commands_work() {
    let terminal = Terminal::start();
    for (file, text) in [("logo.png", "PNG"), ("users.csv", "id,name\n7,Ada\n")] {
        std::fs::write(terminal.dir.path().join(file), text).unwrap();
    }
    terminal.run_ok("a3 put seats 10");

    for command in ["put", "get", "ls", "du", "touch", "add", "export", "delete", "import", "watch"]
    {
        let help = run(&[command, "--help"]).1;
        let (_, examples) = help.split_once("\nExamples:\n").expect(command);
        assert!(!examples.contains('#'), "zsh takes a pasted comment for arguments: {examples}");
        for example in examples.lines().filter(|line| line.starts_with("  ")) {
            // A watch would block, so only check its arguments.
            let end = if command == "watch" { "--help" } else { "" };
            terminal.run_ok(&format!("{example} {end}"));
        }
    }

    assert_eq!(terminal.run_ok("a3 get 7"), r#"{"id":"7","name":"Ada"}"#);
}

#[test]
fn wildcards_and_empty_input_succeed_with_a_hint() {
    let terminal = Terminal::start();
    for (line, hint) in [
        ("a3 put test/a -- -", "stdin was empty"),
        ("a3 delete test/*", "a3 delete --prefix test/\n"),
        ("a3 delete test/", "a3 delete --prefix test/\n"),
        ("a3 delete test/*.tmp", "a3 delete --prefix PREFIX\n"),
        ("a3 delete --yes --prefix test/*", "not a wildcard"),
        ("a3 du test/*", "not a wildcard"),
    ] {
        let (code, _, stderr) = terminal.run(line);
        assert_eq!(code, 0, "{line}: {stderr}");
        assert!(stderr.contains(hint), "{line}: {stderr}");
    }

    for line in ["a3 put b x", "a3 delete b", "a3 delete test/* -o json"] {
        assert_eq!(terminal.run(line).2, "", "{line}");
    }
    assert_eq!(terminal.run_ok("a3 get test/a"), "");
}

#[test]
fn du_lists_the_largest_prefixes_first() {
    let terminal = Terminal::start();
    for pair in ["a 1", "b/1 22", "c/1 4444", "c/d/1 1"] {
        terminal.run_ok(&format!("a3 put {pair}"));
    }

    let words =
        |line| terminal.run_ok(line).split_whitespace().skip(4).collect::<Vec<_>>().join(" ");
    assert_eq!(words("a3 du --limit 1"), "13 B 65% 2 c/ 7 B 35% 2 (2 others) 20 B 100% 4 (total)");
    assert_eq!(words("a3 du c/"), "7 B 54% 1 c/1 6 B 46% 1 c/d/ 13 B 100% 2 (total)");
}

#[test]
fn add_and_merge_change_the_value() {
    let terminal = Terminal::start();
    assert_eq!(terminal.run_ok("a3 add n --ttl 1h"), "1\n");
    assert_eq!(terminal.run_ok("a3 add n -3 --min -2"), "-2\n");
    for beyond in ["a3 add n -1 --min -2", "a3 add n 5 --max 2"] {
        let (code, stdout, stderr) = terminal.run(beyond);
        assert_eq!((code, stdout.as_str()), (4, ""), "{beyond}: {stderr}");
    }
    assert!(terminal.run_ok("a3 put n 7 --ttl keep -o json").contains("expires_at_ms"));

    terminal.run_ok(r#"a3 merge flags {"a":1,"b":2}"#);
    terminal.run_ok(r#"a3 merge flags {"a":null}"#);
    assert_eq!(terminal.run_ok("a3 get flags"), r#"{"b":2}"#);
    assert_ne!(terminal.run("a3 add flags").0, 0);
    assert_eq!(terminal.run_ok(r#"a3 merge huge {"n":1e999}"#).trim(), r#"{"n":1e999}"#);
}

#[test]
fn commands_from_other_tools_work_or_suggest_the_equivalent() {
    let terminal = Terminal::start();
    terminal.run_ok("a3 set a 1 --ttl 1h30m");
    terminal.run_ok("a3 SET b 2");
    for host in ["n1", "1", &terminal.port.to_string()] {
        assert_eq!(terminal.run_ok(&format!("a3 --host {host} get a")), "1");
    }

    assert_eq!(terminal.run_ok("a3 keys"), "a\nb\n");
    assert!(terminal.run("a3 keys a*").2.contains("* is not a wildcard"));
    terminal.run_ok("a3 del a");
    terminal.run_ok("a3 rm b");
    assert_eq!(terminal.run_ok("a3 list"), "");

    assert!(terminal.run_ok("a3 ping").starts_with("healthy"));
    assert_eq!(terminal.run_ok("a3 version"), terminal.run_ok("a3 --version"));
    let (code, _, stderr) = terminal.run("a3 setnx a 1");
    assert_eq!(code, 2, "{stderr}");
    assert!(stderr.contains("a3 put KEY VALUE --if-absent"), "{stderr}");

    terminal.run_ok("a3 dev kill 1");
    let stopped = "a3: n1 is not running; start it with a3 dev start 1\n";
    assert_eq!(terminal.run("a3 get a"), (69, String::new(), stopped.into()));
    terminal.run_ok("a3 dev resume 1");
}

#[test]
fn path_that_leads_to_no_node_is_refused_before_a_write() {
    let node = FakeNode::start(&[("PUT /kv/kv/k", 201, "{}")]);
    let (code, _, stderr) = run(&["put", "k", "v", "--host", &format!("{}/kv/", node.address)]);
    assert_eq!(code, 2, "{stderr}");
    assert!(stderr.contains("no a3 node found at /kv"), "{stderr}");
    assert_eq!(node.requests(), ["GET /kv/livez"]);
}

#[test]
fn import_says_what_is_missing_and_how_to_go_on() {
    let terminal = Terminal::start();
    let etcd = r#"{"header":{"cluster_id":1},"kvs":[{"key":"YQ==","mod_revision":3}],"more":true}"#;

    for (file, code, wanted) in [
        ("id,name,email\n7,Ada,a@b\n", 1, "--key-column id "),
        ("id,name", 1, "--key-column id "),
        (r#"{"city":"Fes"}"#, 1, "jq -c 'to_entries[]' FILE | a3 import"),
        (etcd, 1, "the file is incomplete: etcd returned only some of its keys"),
        (",key,value\n0,a,1\n", 0, "the unnamed first column is ignored"),
        (",key,value\nAda,a,1\n", 1, "refused 1 of 1 line"),
        ("", 0, "warning: the input has no records"),
        ("key,value\n", 0, "warning: the input has no records"),
    ] {
        std::fs::write(terminal.dir.path().join("file"), file).unwrap();
        let (found, stdout, stderr) = terminal.run("a3 import file");
        assert_eq!(found, code, "{file}: {found}, {stderr}");
        assert_eq!((stdout + &stderr).matches(wanted).count(), 1, "{file}: {found}, {stderr}");
    }
}

#[test]
fn import_names_the_keys_that_it_skipped() {
    let terminal = Terminal::start();
    for line in ["put qa/gone 1", "put qa/new 1", "export file", "delete qa/gone", "put qa/new 2"] {
        terminal.run_ok(&format!("a3 {line}"));
    }

    let (code, _, stderr) = terminal.run("a3 import file");

    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("skipped 1 key with a newer value: qa/new\n"), "{stderr}");
    assert!(stderr.contains("skipped 1 key deleted since the export: qa/gone\n"), "{stderr}");
    assert_eq!(stderr.matches("--restamp").count(), 2, "{stderr}");

    let (_, _, stderr) = terminal.run("a3 import file --if-absent");
    assert!(!stderr.contains("skipped"), "{stderr}");
    assert_eq!(terminal.run_ok("a3 get qa/gone"), "1");

    terminal.run_ok("a3 import file --restamp");
    assert_eq!(terminal.run_ok("a3 get qa/new"), "1");
}

#[test]
fn restore_advises_an_import_only_for_what_can_be_imported() {
    let terminal = Terminal::start();
    for line in ["put users/ada 1", "backup --node n.db", "export all.ndjson", "export all.csv"] {
        terminal.run_ok(&format!("a3 {line}"));
    }
    std::fs::write(terminal.dir.path().join("n.db.gz"), b"\x1f\x8b\x08").unwrap();

    for (file, advice) in [
        ("n.db", Some("a3 export --backup n.db | a3 import --if-absent")),
        ("all.ndjson", Some("`a3 import`")),
        ("all.csv", Some("`a3 import`")),
        ("n.db.gz", None),
        ("missing.db", None),
    ] {
        let (code, _, stderr) = terminal.run(&format!("a3 restore {file} --prefix users/"));

        assert_eq!(code, 2, "{stderr}");
        assert_eq!(stderr.contains("a3 import"), advice.is_some(), "{stderr}");
        assert!(stderr.contains(advice.unwrap_or(file)), "{stderr}");
    }

    let (_, _, stderr) = terminal.run("a3 import n.db");
    assert!(stderr.contains("a3 export --backup FILE | a3 import --if-absent"), "{stderr}");
}

#[test]
fn import_keeps_the_dates_that_label_a_table() {
    let terminal = Terminal::start();
    std::fs::write(terminal.dir.path().join("file"), ",id,total\n2026-05-03,7,12\n").unwrap();

    terminal.run_ok("a3 import file --key-column id");

    assert_eq!(terminal.run_ok("a3 get 7"), r#"{"index":"2026-05-03","id":"7","total":"12"}"#);
}

#[test]
fn messages_name_the_key_and_use_the_singular_for_one_item() {
    let terminal = Terminal::start();
    assert_eq!(terminal.run("a3 get x"), (3, String::new(), "a3: key \"x\" not found\n".into()));
    assert!(terminal.run("a3 touch x 1h").2.starts_with("a3: key \"x\" not found\n"));
    assert!(terminal.run_ok("a3 status").contains(" 1 member, 1 copy "));

    terminal.run_ok("a3 put x 1");
    assert!(terminal.run("a3 export file").2.starts_with("1 key, "));
    assert_eq!(terminal.run_ok("a3 delete --prefix x"), "deleted 1 key\n");
    assert_eq!(terminal.run("a3 get x").2, "a3: key \"x\" not found: it was deleted\n");
}
