//! Uses a node through a forwarded port, while its advertised address leads to another cluster.

use serde_json::json;

use super::fake::{FakeNode, response};
use super::{FakeStore, serve};

const OTHER_CLUSTER: &str = r#"{"node":"n1","cluster_id":"other"}"#;

#[test]
fn smoke_and_status_leave_another_cluster_at_the_advertised_address_alone() {
    let stranger =
        FakeNode::start(&[("GET /", 200, OTHER_CLUSTER), ("GET /cluster", 200, OTHER_CLUSTER)]);
    let member = json!({"id": "n1", "http_address": stranger.address});
    let cluster = json!({"node": "n1", "cluster_id": "own", "members": [member]}).to_string();
    let mut store = FakeStore::default();
    let forwarded = FakeNode::responding(move |request| match request.line() {
        "GET /cluster" => response(200, "", cluster.as_bytes()),
        "GET /cluster/health" => response(200, "", b"{}"),
        _ => serve(request, "own", &mut store, true),
    });

    let (code, stdout, stderr) = forwarded.run(&["smoke"]);
    assert_eq!(code, 0, "{stdout}{stderr}");
    assert!(stderr.contains(&format!("testing only {}", forwarded.address)), "{stderr}");

    let (_, stdout, _) = forwarded.run(&["status"]);
    assert!(stdout.contains("leads to another cluster"), "{stdout}");
    assert_eq!(stranger.requests(), ["GET /", "GET /"]);
}

#[test]
fn hints_come_from_gossip_only_if_the_advertised_address_leads_elsewhere() {
    let hints_on_n2 = ("GET /hints", 200, r#"{"node":"n2","targets":[{"node":"n3","count":7}]}"#);
    let hints_on_n4 = ("GET /hints", 200, r#"{"node":"n4","targets":[]}"#);
    let own_cluster = ("GET /", 200, r#"{"cluster_id":"own"}"#);
    let other_cluster = ("GET /", 200, OTHER_CLUSTER);

    for (stubs, expected) in [
        ([own_cluster, hints_on_n2], "n2 keeps 7 for n3"),
        ([own_cluster, hints_on_n4], "n2 keeps 1 for n3"),
        ([other_cluster, hints_on_n2], "n2 keeps 1 for n3"),
    ] {
        let advertised = FakeNode::start(&stubs);
        let member = json!({
            "id": "n2",
            "reachable": true,
            "http_address": advertised.address,
            "hints_kept": [{"node": "n3", "count": 1}],
        });
        let cluster = json!({"node": "n1", "cluster_id": "own", "members": [member]}).to_string();
        let n1 = FakeNode::responding(move |_| response(200, "", cluster.as_bytes()));

        let (_, stdout, stderr) = n1.run(&["hints"]);
        assert!(stdout.contains(expected), "{stubs:?}: {stdout}{stderr}");
    }
}
