//! Lists of nodes, timeouts, and the commands that show or change many keys.

use std::net::TcpListener;

use serde_json::{Value, json};

use super::fake::{FakeNode, response};
use super::{a3, code_and_output, run, unused_address};

const READY: (&str, u16, &str) = ("GET /readyz", 200, r#"{"ready":true}"#);
const NOT_READY: (&str, u16, &str) = ("GET /readyz", 503, r#"{"title":"Not ready"}"#);

#[test]
fn first_ready_node_of_a_list_is_used() {
    let starting = FakeNode::start(&[NOT_READY]);
    let ready = FakeNode::start(&[READY, ("GET /kv/k", 200, "v")]);
    let hosts = [unused_address(), starting.address.clone(), ready.address.clone()].join(",");

    assert_eq!(run(&["get", "k", "--host", &hosts]), (0, "v".into(), String::new()));
    let mut from_environment = a3(&["get", "k"]);
    let output = from_environment.env("A3_HOST", &hosts).output().unwrap();
    assert_eq!(code_and_output(output), (0, "v".into(), String::new()));

    assert_eq!(starting.requests(), ["GET /readyz"; 2]);
    assert_eq!(ready.requests(), ["GET /readyz", "GET /kv/k", "GET /readyz", "GET /kv/k"]);

    let none = [unused_address(), unused_address()];
    let (code, _, stderr) = run(&["get", "k", "--host", &none.join(",")]);
    assert_eq!(code, 69);
    assert!(none.iter().all(|address| stderr.contains(address)), "{stderr}");
}

/// Imitates a paused node: the kernel accepts the connection, but no response arrives.
#[test]
fn request_to_a_paused_node_is_abandoned_a_second_after_the_timeout() {
    let paused = TcpListener::bind("127.0.0.1:0").unwrap();
    let paused = paused.local_addr().map(|address| (paused, address.to_string())).unwrap();

    for command in [&["put", "k", "v"][..], &["get", "k"], &["ls"], &["ring"], &["export"]] {
        let options = ["--timeout", "500ms", "--host", &paused.1];
        let (code, _, stderr) = run(&[command, &options].concat());
        assert_eq!(code, 69, "{command:?}: {stderr}");
        assert!(stderr.contains("no response within 1500ms"), "{command:?}: {stderr}");
    }

    let next = FakeNode::start(&[READY, ("GET /kv/k?timeout=3000ms", 200, "v")]);
    let hosts = format!("{},{}", paused.1, next.address);
    let (code, stdout, stderr) = run(&["get", "k", "--timeout", "3s", "--host", &hosts]);
    assert_eq!((code, stdout.as_str()), (0, "v"), "{stderr}");
}

#[test]
fn json_output_includes_errors() {
    let problem = r#"{"title":"T","code":"precondition-failed","outcome":"not_applied"}"#;
    let node = FakeNode::start(&[("DELETE /kv/k", 412, problem)]);
    let (code, stdout, stderr) = node.run(&["delete", "k", "-o", "json"]);
    let error: Value = serde_json::from_str(&stderr).unwrap();
    assert_eq!((code, stdout.as_str(), &error["error"]["exit_code"]), (4, "", &json!(4)));
    assert_eq!(error["error"]["problem"]["outcome"], "not_applied");

    let (code, _, stderr) = run(&["get", "k", "--timeout", "5", "-o", "json"]);
    let error: Value = serde_json::from_str(&stderr).unwrap();
    assert_eq!((code, &error["error"]["exit_code"]), (2, &json!(2)));

    let (_, _, stderr) = run(&["plan", "leave", "n2", "-o", "json", "--host", &unused_address()]);
    let error: Value = serde_json::from_str(&stderr).unwrap();
    assert!(error["error"]["message"].as_str().unwrap().contains("cannot connect"), "{error}");
}

#[test]
fn keys_with_a_prefix_are_deleted_page_by_page() {
    let page = r#"{"items":[{"key":"a/1"},{"key":"a\ufffd","key_base64":"Yf8="}],"common_prefixes":[],
        "next":"more","strict":true}"#;
    let last = r#"{"items":[{"key":"a/2"}],"common_prefixes":[],"next":null,"strict":true}"#;
    let node = FakeNode::start(&[
        ("GET /kv?limit=1000&prefix=a", 200, page),
        ("GET /kv?limit=1000&prefix=a&cursor=more", 200, last),
        ("POST /batch", 200, r#"{"done":2,"failed":0,"results":[]}"#),
        ("POST /batch", 200, r#"{"done":1,"failed":0,"results":[]}"#),
    ]);

    let deleted = node.run(&["delete", "--prefix", "a", "--yes"]);
    assert_eq!(deleted, (0, "deleted 3 keys\n".into(), String::new()));

    let requests = node.requests();
    let sent: Value = serde_json::from_str(requests[1].split_once("batch ").unwrap().1).unwrap();
    let exact = json!({"op": "delete", "key_base64": "Yf8="});
    assert_eq!(sent["ops"], json!([{"op": "delete", "key": "a/1"}, exact]));

    let everything = FakeNode::start(&[
        ("GET /kv?limit=1000&prefix=", 200, last),
        ("POST /batch", 200, r#"{"done":1,"failed":0,"results":[]}"#),
    ]);
    for arguments in [&["delete", "--prefix", "", "--yes"][..], &["delete", "--all"]] {
        let (code, _, stderr) = everything.run(arguments);
        assert_eq!(code, 2, "{stderr}");
        assert!(stderr.contains("nothing was deleted") && stderr.contains("--all"), "{stderr}");
    }
    assert_eq!(everything.run(&["delete", "--all", "--prefix", "a"]).0, 2);
    assert_eq!(everything.run(&["delete", "--all", "a"]).0, 2);
    assert!(everything.requests().iter().all(|request| request.starts_with("GET")));

    assert_eq!(everything.run(&["delete", "--all", "--yes"]).1, "deleted 1 key\n");
}

#[test]
fn placement_hints_and_events_are_shown() {
    let placement = r#"{"slot":"0c","token":"0c9a","home_replicas":["n1"],"reachable":["n1"]}"#;
    let cluster = r#"{"members":[{"id":"n1","hints_kept":[{"node":"n2","count":3,"bytes":9}]}]}"#;
    let events = r#"{"node":"n1","events":[{"at_ms":0,"node":"n2","text":"is down"},
        {"at_ms":1000,"node":"n2","text":"is back"}]}"#;
    let node = FakeNode::start(&[
        ("GET /cluster/placement?key=a%2Fb", 200, placement),
        ("GET /cluster", 200, cluster),
        ("GET /cluster/events", 200, events),
    ]);

    for (command, wanted) in [
        (&["where", "a/b"][..], "slot 0c"),
        (&["hints"], "n2"),
        (&["events", "--limit", "1"], "01 Jan 1970 00:00:01  n2 is back\n"),
    ] {
        let (code, stdout, stderr) = node.run(command);
        assert_eq!(code, 0, "{command:?}: {stdout}{stderr}");
        assert!(stdout.contains(wanted), "{command:?}: {stdout}{stderr}");
        let (code, stdout, _) = node.run(&[command, &["-o", "json"]].concat());
        assert_eq!(code, 0, "{stdout}");
        assert!(serde_json::from_str::<Value>(&stdout).is_ok(), "{stdout}");
    }
}

#[test]
fn trace_is_shown_beside_the_result_and_the_error() {
    let open = r#"{"nodes":["n1"],"complete":false}"#;
    let complete = r#"{"nodes":["n1"],"complete":true,"steps":[{"kind":"note","label":"late"}]}"#;
    let node = FakeNode::start(&[
        ("GET /kv/k?trace=true", 200, "v"),
        ("PUT /kv/k?ttl=1000ms&trace=true", 200, r#"{"message":"stored"}"#),
        ("DELETE /kv/k?trace=true", 503, r#"{"title":"Unavailable"}"#),
        // These responses have no request id.
        ("GET /traces/id", 200, open),
        ("GET /traces/id", 200, complete),
    ]);

    let diagram = "    ms  n1\n   0.0  late\n";
    assert_eq!(node.run(&["get", "k", "--trace"]), (0, "v".into(), format!("\n\n{diagram}")));
    for (command, wanted) in [(&["put", "k", "v", "--ttl", "1s"][..], 0), (&["delete", "k"], 69)] {
        let (code, stdout, stderr) = node.run(&[command, &["--trace"]].concat());
        assert_eq!(code, wanted, "{stdout}{stderr}");
        assert!(stdout.contains(diagram), "{stdout}{stderr}");
        let (code, stdout, _) = node.run(&[command, &["--trace", "-o", "json"]].concat());
        let document: Value = serde_json::from_str(&stdout).unwrap();
        assert_eq!((code, &document["trace"]["complete"]), (wanted, &json!(true)));
        assert_eq!(document["message"] == "stored", wanted == 0);
    }

    let without_traces = FakeNode::start(&[("GET /kv/k?trace=true", 200, "v")]);
    let (code, stdout, stderr) = without_traces.run(&["get", "k", "--trace"]);
    assert_eq!(code, 0, "{stderr}");
    assert!(stdout == "v", "{stderr}");
    assert!(stderr.contains("no trace"), "{stderr}");
}

#[test]
fn read_from_a_fallback_is_called_stale_only_at_one() {
    for (level, may_be_stale) in [("quorum", false), ("one", true)] {
        let node = FakeNode::responding(|_| response(200, "A3-Strict: false\r\n", b"anas"));

        let (code, stdout, stderr) = node.run(&["get", "name", "--consistency", level]);

        assert_eq!((code, stdout.as_str()), (0, "anas"), "{stderr}");
        assert!(stderr.contains("not strict"), "{stderr}");
        assert_eq!(stderr.contains("may be stale"), may_be_stale, "{stderr}");
    }
}
