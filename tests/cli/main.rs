//! Runs the CLI as a process, and checks its exit code, stdout and stderr.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod backups;
mod dev;
mod export_import;
mod fake;
mod faults;
mod first_hour;
mod forwarded;
mod habits;
mod listing_levels;
mod membership;
mod proxies;
mod retries;
mod several_nodes;
#[path = "../support/mod.rs"]
mod support;
mod terminal;
mod wrapped;

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::process::Output;

use assert_cmd::Command;

use crate::fake::{FakeNode, Request, response};
use crate::support::transcript;
use crate::support::waiting::{WAIT_TIMEOUT, free_ports};

/// Returns a command that runs the binary with an empty environment.
fn a3(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_a3"));
    command.env_clear().args(arguments).timeout(WAIT_TIMEOUT);
    command
}

fn run(arguments: &[&str]) -> (i32, String, String) {
    code_and_output(a3(arguments).output().unwrap())
}

fn unused_address() -> String {
    format!("127.0.0.1:{}", free_ports())
}

fn code_and_output(output: Output) -> (i32, String, String) {
    transcript::record(&output.status.to_string(), &[&output.stderr[..], &output.stdout].concat());

    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Starts a fake single-node cluster that serves `/kv/` from a map and supports conditions. Unless
/// `applies_deletes` is set, it acknowledges deletes without applying them.
fn fake_store(cluster: &'static str, applies_deletes: bool) -> FakeNode {
    let mut store = FakeStore::default();
    FakeNode::responding(move |request| serve(request, cluster, &mut store, applies_deletes))
}

#[derive(Default)]
struct FakeStore {
    /// Each path's value and version.
    values: BTreeMap<String, (Vec<u8>, String)>,
    write_count: u64,
}

fn serve(
    request: &Request,
    cluster: &str,
    store: &mut FakeStore,
    applies_deletes: bool,
) -> Vec<u8> {
    let (method, path) = request.line().split_once(' ').unwrap_or_default();
    let current_version = store.values.get(path).map(|(_, version)| version.clone());
    let wanted = request.header("if-match").map(|tag| tag.trim_matches('"').to_owned());
    let condition_failed = (request.header("if-none-match").is_some() && current_version.is_some())
        || (wanted.is_some() && wanted != current_version);

    let receipt = |version: &str| {
        format!(r#"{{"message":"stored","version":"{version}","acked":["n1","n2"],"hinted":{{"n3":"n1"}}}}"#)
            .into_bytes()
    };
    let mut version = current_version.unwrap_or_default();
    let (status, body) = match (method, store.values.get(path)) {
        ("GET", _) if path == "/cluster" => {
            let member = serde_json::json!({"id": "n1", "http_address": request.header("host")});
            let view = serde_json::json!({"node": "n1", "cluster_id": cluster, "members": [member]});
            (200, view.to_string().into_bytes())
        }
        ("GET", _) if path.starts_with("/kv?") => {
            let (key, next) = if path.contains("cursor=more") { ("b", "null") } else { ("a", "\"more\"") };
            let page = format!(
                r#"{{"items":[{{"key":"{key}","version":"v1","bytes":1}}],"common_prefixes":[],"next":{next},"strict":true}}"#
            );
            (200, page.into_bytes())
        }
        ("GET", _) if path == "/readyz?verbose" => {
            (503, br#"{"title":"Not ready","checks":[{"name":"joined","ok":false,"detail":"n2 is missing"}]}"#.to_vec())
        }
        ("PUT", _) if path.ends_with("full") => {
            (503, br#"{"title":"Unavailable","outcome":"not_applied","required":2,"acked":[]}"#.to_vec())
        }
        _ if condition_failed => (412, br#"{"title":"False","code":"precondition-failed","outcome":"not_applied"}"#.to_vec()),
        ("PUT", _) => {
            store.write_count += 1;
            version = format!("v{}", store.write_count);
            store.values.insert(path.to_owned(), (request.body.clone(), version.clone()));
            (201, receipt(&version))
        }
        // The path becomes the version, so that a test sees it in the output.
        ("PATCH", _) => (200, receipt(path)),
        ("DELETE", _) => {
            if applies_deletes {
                store.values.remove(path);
            }
            (200, receipt("v0"))
        }
        (_, Some((value, _))) => (200, value.clone()),
        (_, None) => (404, br#"{"title":"Key not found","code":"no-such-key"}"#.to_vec()),
    };

    response(status, &format!("A3-Version: {version}\r\nETag: \"{version}\"\r\n"), &body)
}

#[test]
fn invalid_command_line_exits_with_2_and_a_suggestion() {
    for arguments in [
        &["prt"][..],
        &["put"],
        &["serve", "--http-prot", "1"],
        &["get", "k", "--consistency", "most"],
        &["get", "k", "--host", "ftp://n1:1"],
        &["put", "k", "@/nowhere/at/all"],
        &["dev", "--nodes", "0"],
        &["dev", "--base-port", "65535"],
        &["dev", "--rf", "5"],
        &["dev", "--nodes", "2", "add"],
        &["dev", "add", "--zone", ""],
        &["dev", "add", "--weight", "1001"],
        &["dev", "stop"],
        &["dev", "stop", "0"],
        &["bench", "--connections", "0"],
        &["bench", "--value-bytes", "18446744073709551615"],
        &["bench", "--op", "cas", "--etcd"],
        &["bench", "--op", "cas-hot", "--consistency", "one"],
        &["put", "k", "v", "--if-absent", "--if-match", "*"],
        &["put", "k", "v", "--idempotency-key", "a\nb"],
        &["delete"],
        &["delete", "k", "--prefix", "a"],
        &["delete", "k", "--yes"],
        &["ls", "a", "--prefix", "b"],
        &["touch", "k"],
        &["touch", "k", "soon"],
        &["leave", "node2"],
        &["zone", "n1"],
        &["zone", "n1", "b", "--none"],
        &["plan", "grow"],
        &["change", "--abort", "--wait"],
        &["replace"],
        &["replace", "n3", "--node-num", "4", "--seeds", "127.0.0.1:1"],
    ] {
        let (code, stdout, stderr) = run(arguments);
        assert_eq!((code, stdout.as_str()), (2, ""), "{arguments:?}: {stderr}");
        assert!(!stderr.is_empty());
    }

    assert!(run(&["serve", "--http-prot", "1"]).2.contains("--http-port"));
}

#[test]
fn invalid_settings_exit_with_78_and_start_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a3.toml");
    std::fs::write(&file, "weight = 1\nreplicaton_factor = 3\n").unwrap();
    let file = file.to_str().unwrap();

    for (mut command, wanted) in [
        (a3(&["serve", "--gc-grace", "24"]), "--gc-grace is \"24\""),
        (
            a3(&["serve", "--config", file]),
            ":2: replicaton_factor is not a setting; did you mean replication_factor?",
        ),
        (a3(&["config", "--config", "/nowhere.toml"]), "/nowhere.toml: "),
        (a3(&["serve", "--bind-addr", "0.0.0.0", "--mesh-insecure"]), "ADVERTISE_ADDR"),
        (a3(&["serve", "--seeds", "127.0.0.1:1"]), "NODE_NUM must be set"),
        (
            a3(&["serve", "--cluster-ca", "ca.pem"]),
            "CLUSTER_CA is ca.pem, but the file cannot be read",
        ),
        (a3(&["join", "--node-num", "4"]), "a3 join: SEEDS must be set"),
        (a3(&["replace", "n4"]), "a3 replace: SEEDS must be set"),
    ] {
        let (code, stdout, stderr) =
            code_and_output(command.current_dir(dir.path()).output().unwrap());
        assert_eq!((code, stdout.as_str()), (78, ""), "{stderr}");
        assert!(stderr.contains(wanted), "{stderr}");
    }

    assert!(!dir.path().join("data").exists());
}

#[test]
fn directory_that_was_meant_for_a_shell_is_not_created_but_still_opens() {
    let dir = tempfile::tempdir().unwrap();
    let run_in_dir = |arguments: &[&str]| {
        code_and_output(a3(arguments).current_dir(dir.path()).output().unwrap())
    };

    for (arguments, expected_code) in [
        (&["serve", "--data-dir", "~/a3"][..], 78),
        (&["serve", "--data-dir", "\"/srv/a3\""], 78),
        (&["dev", "--dir=~/a3"], 2),
        (&["backup", "--cluster", "~/backups", "--host", &unused_address()], 2),
    ] {
        let (code, _, stderr) = run_in_dir(arguments);
        assert_eq!(code, expected_code, "{stderr}");
        assert!(stderr.contains("only a shell"), "{stderr}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

    std::fs::create_dir_all(dir.path().join("~/a3")).unwrap();
    let (code, _, stderr) = run_in_dir(&["config", "--data-dir", "~/a3"]);
    assert_eq!(code, 0, "{stderr}");
}

#[test]
fn config_prints_each_value_with_its_source() {
    let mut command = a3(&["config", "-o", "json", "--weight", "9"]);
    let (code, stdout, stderr) = code_and_output(
        command.env("NODE_NUM", "3").env("REPLICATON_FACTOR", "3").output().unwrap(),
    );
    assert_eq!(code, 0);
    assert!(stderr.contains("did you mean REPLICATION_FACTOR?"));

    let rows: Vec<serde_json::Value> = serde_json::from_str(&stdout).unwrap();
    let row = |name: &str| {
        let row = rows.iter().find(|r| r["name"] == name).unwrap();
        (row["value"].as_str().unwrap().to_owned(), row["origin"].as_str().unwrap().to_owned())
    };
    assert_eq!(row("WEIGHT"), ("9".into(), "flag".into()));
    assert_eq!(row("NODE_NUM"), ("3".into(), "environment".into()));
    assert_eq!(row("HTTP_PORT"), ("8003".into(), "default".into()));
    assert_eq!(row("DATA_DIR"), ("data/node3".into(), "default".into()));
    assert_eq!(rows.len(), a3::config::table::TABLE.len());
}

#[test]
fn commands_exit_with_69_if_no_node_listens() {
    let free = unused_address();
    for command in ["status", "ring", "health", "smoke"] {
        let (code, stdout, stderr) = run(&[command, "--host", &free]);
        assert_eq!((code, stdout.as_str()), (69, ""), "{command}: {stderr}");
        assert!(stderr.contains("cannot connect"));
    }

    let (code, _, stderr) = run(&["health", "--ready", "--wait", "200ms", "--host", &free]);
    assert_eq!(code, 69, "{stderr}");
    assert_eq!(run(&["smoke", "--hosts", &free]).0, 1);
}

/// Imitates a paused node: the kernel accepts the connection, but no response arrives.
#[test]
fn commands_exit_with_69_if_the_node_hangs() {
    let silent_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent_listener.local_addr().unwrap().to_string();

    for command in [&["status"][..], &["health"], &["health", "--ready", "--wait", "1s"]] {
        let arguments = [command, &["--host", &address]].concat();
        let hung = a3(&arguments).output().unwrap();
        assert_eq!(hung.status.code(), Some(69), "{command:?} has no timeout");
        let (_, stdout, stderr) = code_and_output(hung);
        assert_eq!(stdout, "", "{command:?}");
        let wanted = format!("a3: {address}: no response within 3s\n  to use another node");
        assert!(stderr.starts_with(&wanted), "{command:?}: {stderr}");
    }
}

#[test]
fn put_says_if_only_a_fallback_has_the_value() {
    let receipt = r#"{"message":"stored","version":"v1","acked":[],"hinted":{"n2":"n3"}}"#;
    let node = FakeNode::start(&[("PUT /kv/k", 200, receipt)]);

    let (_, stdout, stderr) = node.run(&["put", "k", "v"]);

    let expected = "stored version v1 on no home replica, hint stored on n3 for n2\n";
    assert_eq!(stdout, expected, "{stderr}");
}

#[test]
fn put_and_get_preserve_every_byte() {
    let node = fake_store("c", true);
    let all_bytes: Vec<u8> = (0..=255).collect();

    let put = a3(&["put", "a/b %", "--host", &node.address])
        .write_stdin(all_bytes.clone())
        .output()
        .unwrap();
    assert_eq!(
        code_and_output(put),
        (0, "stored version v1 on n1, n2, hint stored on n1 for n3\n".into(), String::new())
    );
    let get = a3(&["get", "a/b %", "--host", &node.address]).output().unwrap();
    assert_eq!((get.status.code(), get.stdout), (Some(0), all_bytes));

    assert_eq!(node.run(&["put", "k", ""]).0, 0);
    assert_eq!(node.run(&["get", "k"]), (0, String::new(), String::new()));
    assert_eq!(node.run(&["put", "k", "-1"]).0, 0);
    assert_eq!(node.run(&["get", "k"]).1, "-1");

    assert_eq!(node.run(&["delete", "k"]).0, 0);
    assert_eq!(node.run(&["get", "k"]), (3, String::new(), "a3: Key not found\n".into()));
}

#[test]
fn failed_condition_exits_with_4() {
    let node = fake_store("c", true);
    assert_eq!(node.run(&["put", "k", "1", "--if-absent"]).0, 0);
    let (code, stdout, stderr) = node.run(&["put", "k", "2", "--if-absent"]);
    assert_eq!((code, stdout.as_str()), (4, ""));
    assert_eq!(
        stderr,
        "a3: False\n  outcome: not_applied (nothing was written)\n  to learn more: a3 explain condition\n"
    );

    assert_eq!(node.run(&["put", "k", "2", "--if-match", "v9"]).0, 4);
    assert_eq!(node.run(&["put", "k", "2", "--if-match", "v1"]).0, 0);
    assert_eq!(node.run(&["get", "k", "--etag"]).1, "v2\n");
    assert_eq!(node.run(&["get", "k", "--if-match", "v1"]).0, 4);
    assert_eq!(node.run(&["get", "k", "--if-match", "\"v2\""]).1, "2");

    assert_eq!(node.run(&["delete", "k", "--if-match", "v1"]).0, 4);
    assert_eq!(node.run(&["delete", "k", "--if-match", "v2"]).0, 0);
}

#[test]
fn keys_are_listed_page_by_page() {
    let node = fake_store("c", true);
    let more =
        "there may be more keys: list all with --all, or continue with --after KEY\n".to_owned();
    assert_eq!(node.run(&["ls", "--limit", "1"]), (0, "a\n".into(), more));
    assert_eq!(node.run(&["ls", "--limit", "2"]), (0, "a\nb\n".into(), String::new()));

    let (code, stdout, _) = node.run(&["ls", "--all", "-o", "json"]);
    let page: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        (code, page["items"].as_array().unwrap().len(), &page["next"]),
        (0, 2, &serde_json::Value::Null)
    );
    assert_eq!(node.run(&["ls", "--limit", "0"]).0, 2);
}

#[test]
fn listing_stops_when_its_reader_is_gone() {
    let node = fake_store("c", true);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_a3"));
    command.env_clear().args(["ls", "--all", "--host", &node.address]).stdout(writer);

    assert!(command.status().unwrap().success());
    assert_eq!(node.requests().len(), 1);
}

/// On a busy machine, a large upload takes longer than the default timeout.
const UPLOAD_TIMEOUT: &str = "--timeout=60s";

#[test]
fn oversized_value_is_read_only_until_no_node_would_accept_it() {
    let (sender, sizes) = std::sync::mpsc::channel();
    let node = FakeNode::responding(move |request| {
        sender.send(request.body.len()).unwrap();
        serve(request, "c", &mut FakeStore::default(), true)
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(200 << 20).unwrap();

    node.run(&["put", "k", &format!("@{}", file.path().display()), UPLOAD_TIMEOUT]);

    assert_eq!(sizes.try_iter().max(), Some((64 << 20) + 1));
}

/// Uploads a large value to a node that sends `reply` and closes the connection partway through.
fn interrupted_put(reply: Vec<u8>) -> (i32, String, String) {
    let (address, _requests) = export_import::start_server(reply, false);
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(16 << 20).unwrap();

    run(&["put", "k", &format!("@{}", file.path().display()), "--host", &address, UPLOAD_TIMEOUT])
}

#[test]
fn refusal_during_an_upload_is_reported() {
    let problem = br#"{"title":"Too large","code":"value-too-large","outcome":"not_applied"}"#;

    // The response races with the failed write, so one attempt could pass by luck.
    for _ in 0..20 {
        let (code, _, stderr) = interrupted_put(response(413, "", problem));
        assert_eq!(code, 1, "{stderr}");
        assert!(stderr.contains("Too large\n  outcome: not_applied"), "{stderr}");
    }
}

#[test]
fn upload_that_ends_without_a_response_has_an_unknown_outcome() {
    let (code, _, stderr) = interrupted_put(Vec::new());

    assert_eq!(code, 69, "{stderr}");
    assert!(stderr.contains("outcome: unknown"), "{stderr}");
}

#[test]
fn touch_sends_a_ttl_and_no_value() {
    let node = fake_store("c-1", true);
    for (argument, sent) in [("90s", "/kv/a/b?ttl=90000ms"), ("none", "/kv/a/b?ttl=none")] {
        let (code, stdout, stderr) = node.run(&["touch", "a/b", argument]);
        assert_eq!(code, 0, "{stderr}");
        assert!(stdout.contains(sent), "{stdout}");
    }
    assert_eq!(node.run(&["touch", "k", "90s", "--if-match", "v1"]).0, 4);
}

#[test]
fn errors_are_printed_with_their_outcome() {
    let node = fake_store("c", true);
    let (code, stdout, stderr) = node.run(&["put", "full", "x"]);
    assert_eq!((code, stdout.as_str()), (69, ""));
    assert_eq!(
        stderr,
        "a3: Unavailable\n  outcome: not_applied (nothing was written)\n  required: 2, acked: none\n"
    );

    let (code, _, stderr) = node.run(&["health", "--ready"]);
    assert_eq!((code, stderr.as_str()), (69, "a3: Not ready\n  joined: n2 is missing\n"));
}

#[test]
fn smoke_passes_only_in_a_healthy_cluster() {
    let healthy = fake_store("c", true);
    let (code, stdout, _) = healthy.run(&["smoke"]);
    assert_eq!((code, stdout.lines().last()), (0, Some("all is well")));
    assert_eq!(stdout.lines().filter(|l| l.starts_with("ok ")).count(), 8, "{stdout}");

    let ignores_deletes = fake_store("c", false);
    let (code, stdout, _) = ignores_deletes.run(&["smoke"]);
    assert_eq!(code, 1);
    assert!(stdout.contains("FAIL  gone at n1: the key still has a value"), "{stdout}");

    let foreign = fake_store("d", true);
    let (code, stdout, _) =
        run(&["smoke", "--hosts", &format!("{},{}", healthy.address, foreign.address)]);
    assert_eq!(code, 1);
    assert!(stdout.contains("this node belongs to cluster d"), "{stdout}");
}

/// Runs `a3 bench` for longer and longer, until a run completes more than `operations`. Asserts
/// that no run has errors, and returns the stderr of the last one.
fn bench_beyond(operations: u64, arguments: &[&str]) -> String {
    let enough = ["0.3", "3", "30"].into_iter().find_map(|seconds| {
        let (code, stdout, stderr) =
            run(&[arguments, &["--warmup", "0", "--seconds", seconds, "-o", "json"]].concat());
        let report: serde_json::Value = serde_json::from_str(&stdout).unwrap();
        assert_eq!(report["errors"], serde_json::json!({}), "{arguments:?}: {stderr}");
        (report["operations"].as_u64().unwrap() > operations).then_some((code, stderr))
    });

    let (code, stderr) = enough.expect("operations complete");
    assert_eq!(code, 0, "{arguments:?}: {stderr}");
    stderr
}

#[test]
fn bench_counts_completed_operations() {
    let node = fake_store("c", true);
    let arguments = [
        "bench",
        "--hosts",
        &node.address,
        "--op",
        "mix",
        "--load",
        "--keys",
        "20",
        "--connections",
        "2",
    ];
    assert!(bench_beyond(0, &arguments).contains("loaded 20 keys"));
}

#[test]
fn bench_raises_its_limit_of_files_or_names_it() {
    let node = fake_store("c", true);
    for (limit, is_refused) in [("-Sn", false), ("-n", true)] {
        let bench = "bench --op put --connections 40 --warmup 0 --seconds 0.2";
        let line = format!("ulimit {limit} 32; \"$0\" {bench} --hosts {} 2>&1", node.address);
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().args(["-c", &line, env!("CARGO_BIN_EXE_a3")]);

        let (code, text, _) = code_and_output(shell.output().unwrap());
        assert_eq!((code == 2, text.contains("ulimit -n")), (is_refused, is_refused), "{text}");
        assert!(!text.contains("uncategorized"), "{text}");
    }
}

#[test]
fn bench_uses_etags_for_conditional_writes() {
    let node = fake_store("c", true);
    // Keys left over from an earlier run must not count as errors.
    for key in ["0000000000", "0000000001"] {
        assert_eq!(node.run(&["put", &format!("bench-{key}"), "x"]).0, 0);
    }

    for (op, connections) in [("cas", "2"), ("cas-hot", "1")] {
        let arguments = [
            "bench",
            "--hosts",
            &node.address,
            "--op",
            op,
            "--keys",
            "4",
            "--connections",
            connections,
        ];
        bench_beyond(4, &arguments);
    }
}

#[test]
fn dev_starts_nothing_if_a_port_is_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    // The mesh ports must differ from the REST port, which `a3 dev` checks first.
    let mesh = if port.starts_with('1') { "20000" } else { "10000" };
    let temporary = tempfile::tempdir().unwrap();

    let mut command = a3(&["dev", "--nodes", "1", "--base-port", &port, "--mesh-base-port", mesh]);
    let (code, stdout, stderr) =
        code_and_output(command.env("TMPDIR", temporary.path()).output().unwrap());

    assert_eq!((code, stdout.as_str()), (1, ""));
    assert!(stderr.contains(&format!("n1 cannot listen on port {port}")), "{stderr}");
    assert!(stderr.contains("--base-port"), "{stderr}");
    assert_eq!(std::fs::read_dir(temporary.path()).unwrap().count(), 0);
}

#[test]
fn completions_contain_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, stdout, _) = run(&["completions", shell]);
        assert_eq!(code, 0, "{shell}");
        assert!(stdout.contains("smoke"), "{shell}");
    }
}
