//! Which requests a command sends again, and to which node.

use std::sync::mpsc::{Receiver, channel};

use super::fake::{FakeNode, response};
use super::run;

type Reply = (u16, &'static str);

const DONE: Reply = (200, r#"{"message":"added","value":7}"#);
const REFUSED: Reply = (503, r#"{"code":"unavailable","outcome":"not_applied"}"#);
const UNKNOWN: Reply = (504, r#"{"code":"timed-out","outcome":"unknown"}"#);
const OF_PROXY: Reply = (502, "Bad Gateway");

/// Starts a node with these replies, of which the last one repeats. It is cut off after its first
/// request. Also returns the idempotency key of each request.
fn node(replies: &[Reply]) -> (FakeNode, Receiver<Option<String>>) {
    let ((record, names), replies, mut count) = (channel(), replies.to_vec(), 0);
    let node = FakeNode::responding(move |request| {
        if request.line() == "GET /readyz" {
            let fails = count > 0 && request.header("a3-majority") == Some("true");
            return response(if fails { 503 } else { 200 }, "", b"{}");
        }
        let _ = record.send(request.header("idempotency-key").map(str::to_owned));
        let (status, body) = replies[count.min(replies.len() - 1)];
        count += 1;
        response(status, "", body.as_bytes())
    });
    (node, names)
}

#[test]
fn request_goes_to_the_next_node_only_if_it_cannot_be_applied_twice() {
    // The command, its failure, whether it has an idempotency key, and whether it is sent again.
    for (command, failure, is_named, is_repeated) in [
        ("get k", (503, r#"{"code":"unavailable"}"#), false, true),
        ("get k", OF_PROXY, false, true),
        ("put k v", REFUSED, false, true),
        ("put k v", UNKNOWN, false, false),
        ("delete k", OF_PROXY, false, false),
        ("add k", UNKNOWN, true, true),
        ("add k", (409, r#"{"code":"out-of-range"}"#), true, false),
        ("merge k {}", OF_PROXY, true, true),
        ("touch k 1h", UNKNOWN, true, true),
        ("put k v --if-absent", UNKNOWN, true, true),
        ("put k v --ttl keep", UNKNOWN, true, true),
        ("delete k --if-match v1", UNKNOWN, true, true),
    ] {
        let ((first, at_first), (second, at_second)) = (node(&[failure]), node(&[DONE]));
        let line = format!("{command} --host {},{}", first.address, second.address);
        let (code, _, stderr) = run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(code == 0, is_repeated, "{command}: {stderr}");
        let name = at_first.try_recv().unwrap();
        assert_eq!(name.is_some(), is_named, "{command}");
        assert_eq!(at_second.try_recv().ok(), is_repeated.then_some(name), "{command}");
    }
}

#[test]
fn outcome_stays_unknown_until_a_repeat_has_a_result() {
    let (node, names) = node(&[UNKNOWN, REFUSED, REFUSED, REFUSED, UNKNOWN, DONE]);
    let (code, _, stderr) = node.run(&["add", "k"]);
    let name = names.try_recv().unwrap().unwrap();
    assert!(code == 69 && stderr.contains("outcome: unknown"), "{stderr}");
    assert!(stderr.contains(&format!("--idempotency-key {name}")), "{stderr}");
    assert_eq!(node.run(&["add", "k", "--idempotency-key", &name]).1, "7\n");
    assert_eq!(Vec::from_iter(names.try_iter()), vec![Some(name.clone()); 5]);
    node.run(&["add", "k"]);
    assert_ne!(names.try_recv().unwrap(), Some(name));
}

#[test]
fn ready_node_is_used_when_none_has_a_majority() {
    let (starting, (cut_off, _)) = (FakeNode::start(&[("GET /readyz", 503, "{}")]), node(&[DONE]));
    cut_off.run(&["get", "k"]);
    let hosts = format!("{},{}", starting.address, cut_off.address);
    assert_eq!(run(&["get", "k", "--consistency", "one", "--host", &hosts]).0, 0);
}
