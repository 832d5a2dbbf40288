//! Requests with `trace=true`, and their steps at `/traces`.

use serde_json::Value;

use crate::harness::Cluster;
use crate::support::client::{Client, Response, names};
use crate::support::waiting::eventually;

/// Waits until the trace of a response is complete.
async fn trace_of(node: &Client, response: &Response) -> Value {
    let path = format!("/traces/{}", response.header("x-request-id").unwrap());
    eventually("the trace is complete", async || {
        Some(node.get(&path).await.json()).filter(|trace| trace["complete"] == true)
    })
    .await
}

fn has_step(trace: &Value, node: &str, kind: &str, label: &str) -> bool {
    let mut steps = trace["steps"].as_array().unwrap().iter();
    steps.any(|step| step["node"] == node && step["kind"] == kind && step["label"] == label)
}

#[tokio::test]
async fn every_request_of_a_key_has_a_trace_without_its_value() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/k", "the-value").await.receipt(201, "stored");
    node.get("/kv/k?trace=false").await;
    node.request("OPTIONS", "/kv/k?trace", &[], "").await;
    node.get("/kv/k?trace=yes").await.problem(400, "bad-parameters");
    assert_eq!(node.get("/traces").await.json()["traces"], Value::Array(Vec::new()));

    for (method, query, body, status, label) in [
        ("PUT", "", "the-value", 200, "write"),
        ("PUT", "&consistency=linearizable", "the-value", 200, "get version"),
        ("GET", "", "", 200, "get value"),
        ("HEAD", "&consistency=linearizable", "", 200, "get value"),
        ("PATCH", "&ttl=1h", "", 200, "accept"),
        ("DELETE", "", "", 200, "tombstone"),
        ("GET", "", "", 404, "get value"),
    ] {
        let response = node.request(method, &format!("/kv/k?trace=true{query}"), &[], body).await;
        let trace = trace_of(&node, &response).await;

        assert_eq!((response.status, &trace["status"]), (status, &status.into()), "{trace}");
        assert_eq!((&trace["method"], &trace["key"]), (&method.into(), &"k".into()));
        assert!(has_step(&trace, "n1", "send", label), "{trace}");
        assert!(has_step(&trace, "n1", "response", &format!("response {status}")), "{trace}");
        assert!(!trace.to_string().contains("the-value"), "{trace}");
    }
}

#[tokio::test]
async fn node_keeps_the_last_traces_and_one_for_each_id() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for number in (0..70).chain([68]) {
        let id = format!("a/{number}");
        let path = format!("/kv/k{number}?trace");
        node.request("GET", &path, &[("x-request-id", &id)], "").await;
    }

    let ids = async |path| {
        let listed = node.get(path).await.json();
        let traces = listed["traces"].as_array().unwrap().iter();
        traces.map(|trace| trace["id"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };

    let all = ids("/traces").await;
    assert_eq!((all.len(), &all[..3].join(" ")[..]), (64, "a/68 a/69 a/67"));
    assert_eq!(ids("/traces?prefix=k7").await, ["a/7"]);
    assert_eq!(node.get("/traces/a%2F6").await.json()["key"], "k6");
    node.get("/traces/a%2F5").await.problem(404, "no-such-trace");
    node.get("/traces/%").await.problem(404, "no-such-trace");
}

#[tokio::test]
async fn forwarded_conditional_write_has_the_steps_of_its_proposer() {
    let cluster = Cluster::of_three().await;
    let placement = cluster.at(1).get("/cluster/placement?key=k").await.json();
    let fallback = names(&placement["fallbacks"])[0];
    let node = cluster.at(fallback[1..].parse().unwrap());

    // On a busy machine, a node may briefly appear unreachable, so that another one proposes.
    eventually("a home replica proposes", async || {
        let response = node.request("PUT", "/kv/k?trace", &[("if-match", "*")], "v").await;
        let trace = trace_of(&node, &response).await;
        assert_eq!(trace["nodes"][0], fallback);
        let mut homes = names(&placement["home_replicas"]).into_iter();
        let is_forwarded = homes.any(|home| has_step(&trace, home, "reply", "promise"));
        (response.status == 412 && is_forwarded).then(|| {
            assert!(has_step(&trace, fallback, "reply", "verdict"), "{trace}");
        })
    })
    .await;
}
