//! Which requests the CLI retries, and at which node.

use std::sync::mpsc::{Receiver, channel};

use super::fake::{FakeNode, response};
use super::run;

type Reply = (u16, &'static str);

const DONE: Reply = (200, r#"{"message":"added","value":7}"#);
const REFUSED: Reply = (503, r#"{"code":"unavailable","outcome":"not_applied"}"#);
const UNKNOWN: Reply = (504, r#"{"code":"timed-out","outcome":"unknown"}"#);
const PROXY_ERROR: Reply = (502, "Bad Gateway");

/// Starts a fake node that sends these replies in order, repeating the last one. After its first
/// request, it reports that it has no majority. The receiver yields each request's idempotency key.
fn node(replies: &[Reply]) -> (FakeNode, Receiver<Option<String>>) {
    let (record, keys) = channel();
    let replies = replies.to_vec();
    let mut count = 0;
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
    (node, keys)
}

#[test]
fn request_goes_to_the_next_node_only_if_it_cannot_be_applied_twice() {
    // The command, its failure, whether it has an idempotency key, and whether it is retried.
    for (command, failure, has_key, is_retried) in [
        ("get k", (503, r#"{"code":"unavailable"}"#), false, true),
        ("get k", PROXY_ERROR, false, true),
        ("put k v", REFUSED, false, true),
        ("put k v", UNKNOWN, false, false),
        ("delete k", PROXY_ERROR, false, false),
        ("add k", UNKNOWN, true, true),
        ("add k", (409, r#"{"code":"out-of-range"}"#), true, false),
        ("merge k {}", PROXY_ERROR, true, true),
        ("touch k 1h", UNKNOWN, true, true),
        ("put k v --if-absent", UNKNOWN, true, true),
        ("put k v --ttl keep", UNKNOWN, true, true),
        ("delete k --if-match v1", UNKNOWN, true, true),
    ] {
        let (first, at_first) = node(&[failure]);
        let (second, at_second) = node(&[DONE]);
        let line = format!("{command} --host {},{}", first.address, second.address);
        let (code, _, stderr) = run(&line.split(' ').collect::<Vec<_>>());

        assert_eq!(code == 0, is_retried, "{command}: {stderr}");
        let key = at_first.try_recv().unwrap();
        assert_eq!(key.is_some(), has_key, "{command}");
        assert_eq!(at_second.try_recv().ok(), is_retried.then_some(key), "{command}");
    }
}

#[test]
fn outcome_stays_unknown_until_a_retry_returns_a_result() {
    let (node, keys) = node(&[UNKNOWN, REFUSED, REFUSED, REFUSED, UNKNOWN, DONE]);
    let (code, _, stderr) = node.run(&["add", "k"]);
    let key = keys.try_recv().unwrap().unwrap();
    assert_eq!(code, 69, "{stderr}");
    assert!(stderr.contains("outcome: unknown"), "{stderr}");
    assert!(stderr.contains(&format!("--idempotency-key {key}")), "{stderr}");

    assert_eq!(node.run(&["add", "k", "--idempotency-key", &key]).1, "7\n");
    assert_eq!(Vec::from_iter(keys.try_iter()), vec![Some(key.clone()); 5]);

    node.run(&["add", "k"]);
    assert_ne!(keys.try_recv().unwrap(), Some(key));
}

#[test]
fn ready_node_is_used_when_none_has_a_majority() {
    let starting = FakeNode::start(&[("GET /readyz", 503, "{}")]);
    let (cut_off, _) = node(&[DONE]);
    cut_off.run(&["get", "k"]);
    let hosts = format!("{},{}", starting.address, cut_off.address);
    assert_eq!(run(&["get", "k", "--consistency", "one", "--host", &hosts]).0, 0);
}
