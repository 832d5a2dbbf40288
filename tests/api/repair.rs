//! Comparing the copies of all nodes, starting a repair, and following it.

use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::support::client::{Response, names};
use crate::support::waiting::eventually;

const UNKNOWN: &str = "/operations/00000000-0000-0000-0000-000000000000";

#[tokio::test]
async fn invalid_requests_are_rejected_with_every_error() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let parameter_names = |problem: &Value| {
        let parameters = problem["parameters"].as_array().unwrap();
        parameters.iter().map(|p| p["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };

    let problem = node
        .get("/cluster/convergence?keys=1&deep=yes&level=all")
        .await
        .problem(400, "bad-parameters");
    assert_eq!(parameter_names(&problem), ["level", "keys", "deep"]);
    for path in ["/operations?all", "/operations/7?x=1", "/operations/7/events?x=1"] {
        node.get(path).await.problem(400, "bad-parameters");
    }

    let problem = node
        .post("/repair", r#"{"chunks":[3,16],"dry_run":"yes","slots":[]}"#)
        .await
        .problem(400, "bad-body");
    assert_eq!(parameter_names(&problem), ["chunks", "dry_run", "slots"]);
    assert_eq!(problem["outcome"], "not_applied");

    node.post("/repair", "everything").await.problem(400, "bad-request");
    node.post("/repair?dry_run=true", "").await.problem(400, "bad-parameters");
    node.get("/repair").await.problem(405, "method-not-allowed");
    let elsewhere = [("origin", "https://evil.example")];
    node.request("POST", "/repair", &elsewhere, "").await.problem(403, "cross-site");

    for path in ["/operations/7", "/operations/n1/events"] {
        node.get(path).await.problem(404, "no-such-operation");
    }
    node.delete("/operations/7").await.problem(404, "no-such-operation");
}

#[tokio::test]
async fn unknown_operation_returns_404() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    assert_eq!(node.get("/operations").await.json(), json!({"node": "n1", "operations": []}));
    node.get(UNKNOWN).await.problem(404, "no-such-operation");
    node.get(&format!("{UNKNOWN}/events")).await.problem(404, "no-such-operation");
    node.delete(UNKNOWN).await.problem(404, "no-such-operation");
}

#[tokio::test]
async fn identical_copies_are_reported_as_equal() {
    let cluster = Cluster::of_three().await;
    for n in 0..50 {
        cluster.at(1).put(&format!("/kv/k{n}?consistency=all"), "v").await.receipt(201, "stored");
    }

    for (number, query) in [(1, ""), (2, "?keys"), (3, "?deep=true")] {
        let node = cluster.at(number);
        // The last writes may still be in progress.
        let report = eventually("all copies are equal", async || {
            let report = node.get(&format!("/cluster/convergence{query}")).await.json();
            (report["status"] == "equal").then_some(report)
        })
        .await;

        assert_eq!(report["node"], format!("n{number}"));
        let pairs = report["pairs"].as_array().unwrap();
        let nodes: Vec<_> = pairs.iter().map(|pair| names(&pair["nodes"])).collect();
        assert_eq!(nodes, [["n1", "n2"], ["n1", "n3"], ["n2", "n3"]]);
        for pair in pairs {
            let chunks = pair["chunks"].as_array().unwrap();
            assert!(!chunks.is_empty(), "{pair}");
            assert!(chunks.iter().all(|chunk| chunk["status"] == "equal"), "{pair}");
            let expected = (!query.is_empty()).then(|| (json!(0), json!([])));
            assert_eq!(
                (pair.get("differing").cloned()).zip(pair.get("keys").cloned()),
                expected,
                "{pair}"
            );
        }
    }
}

#[tokio::test]
async fn repair_reports_its_progress_and_stays_listed() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    node.put("/kv/k?consistency=all", "v").await.receipt(201, "stored");
    for (body, dry_run) in [("", false), (r#"{"dry_run":true,"chunks":[0,1,2]}"#, true)] {
        let accepted = node.post("/repair", body).await;
        assert_eq!(accepted.status, 202, "{accepted:?}");
        let operation = accepted.json();
        let path = accepted.header("location").unwrap().to_owned();
        assert_eq!(path, format!("/operations/{}", operation["id"].as_str().unwrap()));
        assert_eq!(
            (&operation["kind"], &operation["dry_run"]),
            (&"repair".into(), &dry_run.into())
        );

        let received = events(&node.get(&format!("{path}/events")).await);
        let (last, before) = received.split_last().unwrap();
        assert!(
            before.iter().all(|(name, body)| name == "progress" && body["state"] == "running"),
            "{received:?}"
        );
        assert_eq!((last.0.as_str(), &last.1["state"]), ("end", &"done".into()), "{received:?}");

        assert_eq!(node.get(&path).await.json(), last.1);
        assert_eq!(
            node.get("/operations").await.json()["operations"][0],
            last.1,
            "the newest operation comes first"
        );
        assert_eq!(
            node.delete(&path).await.json(),
            last.1,
            "a completed operation does not change"
        );
        cluster.at(2).get(&path).await.problem(404, "no-such-operation");
    }
}

/// Peers take a second or two to reconnect to a node that has just restarted.
#[tokio::test]
async fn repair_succeeds_right_after_a_node_restarts() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(3).await;
    eventually("the stopped node is reported as down", async || {
        let health = cluster.at(1).get("/cluster/health").await.json();
        (health["members_down"] == json!(["n3"])).then_some(())
    })
    .await;

    cluster.restart(3).await;
    let node = cluster.at(1);
    let path = node.post("/repair", "").await.header("location").unwrap().to_owned();
    let received = events(&node.get(&format!("{path}/events")).await);
    assert_eq!(received.last().unwrap().1["state"], "done", "{received:?}");
}

/// Returns the names and the data of all events in a response.
fn events(response: &Response) -> Vec<(String, Value)> {
    assert_eq!(
        (response.status, response.header("content-type")),
        (200, Some("text/event-stream")),
        "{response:?}"
    );

    let text = std::str::from_utf8(&response.body).unwrap();
    let field = |event: &str, name: &str| {
        event.lines().find_map(|line| line.strip_prefix(name).map(str::to_owned))
    };
    let event = |event: &str| {
        Some((field(event, "event: ")?, serde_json::from_str(&field(event, "data: ")?).unwrap()))
    };
    text.split("\n\n").filter_map(event).collect()
}
