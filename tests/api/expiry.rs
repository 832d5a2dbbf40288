//! Values expire at every node and consistency level, and their expiry time can be changed.

use a3::system::SystemClock;
use a3_ports::Clock as _;

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response};
use crate::support::waiting::eventually;

const LEVELS: [&str; 4] = ["one", "quorum", "all", "linearizable"];

async fn patch(node: &Client, path: &str, headers: &[(&str, &str)]) -> Response {
    node.request("PATCH", path, headers, "").await
}

/// Checks that the value has expired at every node and level, with the same tombstone version
/// everywhere.
async fn assert_expired(cluster: &Cluster, path: &str, version: &str) {
    let end = format!("{}1", version.strip_suffix('0').unwrap());
    for number in 1..=3 {
        for level in LEVELS {
            let response = cluster.at(number).get(&format!("{path}?consistency={level}")).await;
            let problem = response.problem(404, "no-such-key");
            assert!(
                problem["detail"].as_str().unwrap().ends_with("not found: it has expired"),
                "n{number} at {level}"
            );
            let found = (
                response.header("a3-version"),
                response.header("a3-deleted"),
                response.header("a3-expires-at"),
            );
            assert_eq!(found, (Some(end.as_str()), Some("true"), None), "n{number} at {level}");
        }
    }
}

#[tokio::test]
async fn value_has_its_expiry_time_at_every_node() {
    let cluster = Cluster::start(3, Setup { rf: 3, ..Setup::default() }).await;
    let before_ms = SystemClock.wall_ms();
    let put = cluster.at(1).put("/kv/k?ttl=1h", "long").await;
    let written_ms = put.receipt(201, "stored")["expires_at_ms"].as_u64().unwrap() - 3_600_000;

    // The expiry time counts from the members' median wall clock, which a node can only estimate.
    let during = before_ms - 1_000..SystemClock.wall_ms() + 1_000;
    assert!(during.contains(&written_ms), "{written_ms} is not in {during:?}");

    let expires_at = put.header("a3-expires-at").unwrap();
    for number in 1..=3 {
        let got = cluster.at(number).get("/kv/k").await;
        assert_eq!((got.status, &got.body[..]), (200, &b"long"[..]));
        assert_eq!(got.header("a3-expires-at"), Some(expires_at));
        let head = cluster.at(number).request("HEAD", "/kv/k", &[], "").await;
        assert_eq!(head.header("a3-expires-at"), Some(expires_at));
    }
}

#[tokio::test]
async fn value_expires_at_every_node_and_level() {
    let cluster = Cluster::start(3, Setup { rf: 3, ..Setup::default() }).await;
    let node = cluster.at(1);
    let receipt = node.put("/kv/k?ttl=500ms&consistency=all", "short").await.receipt(201, "stored");
    let version = receipt["version"].as_str().unwrap();

    // Leave a margin, because the nodes can only estimate the median wall clock.
    let expired_ms = receipt["expires_at_ms"].as_u64().unwrap() + 1_000;
    eventually("the expiry time passes", async || {
        (SystemClock.wall_ms() > expired_ms).then_some(())
    })
    .await;
    assert_expired(&cluster, "/kv/k", version).await;

    let refused =
        node.request("PUT", "/kv/k", &[("if-match", &format!("\"{version}\""))], "late").await;
    refused.problem(412, "precondition-failed");

    let created = cluster.at(2).request("PUT", "/kv/k", &[("if-none-match", "*")], "next").await;
    let next = created.receipt(201, "stored");
    assert_eq!(
        (&next["version"], next.get("expires_at_ms")),
        (&format!("{}2", version.strip_suffix('0').unwrap()).into(), None)
    );
    assert_eq!(cluster.at(3).get("/kv/k?consistency=linearizable").await.body, "next");
}

#[tokio::test]
async fn copies_are_in_sync_after_their_values_expired() {
    let cluster = Cluster::start(2, Setup::default()).await;
    for n in 0..20 {
        cluster
            .at(n % 2 + 1)
            .put(&format!("/kv/k{n}?ttl=300ms"), "short")
            .await
            .receipt(201, "stored");
    }

    eventually("no copy has a value", async || {
        let members = cluster.at(1).get("/cluster").await.json();
        let keys: u64 =
            members["members"].as_array()?.iter().map(|m| m["keys"].as_u64().unwrap_or(1)).sum();
        (keys == 0).then_some(())
    })
    .await;

    // This compares every row, which is slow, so it runs once.
    let deep = cluster.at(1).get("/cluster/convergence?deep").await.json();
    assert_eq!(deep["status"], "equal", "{deep}");
}

#[tokio::test]
async fn touch_changes_or_removes_the_expiry_time() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    let typed = [("content-type", "text/plain")];
    let first = node.request("PUT", "/kv/k?ttl=1h", &typed, "v").await;
    let etag = first.header("etag").unwrap().to_owned();

    let touched = patch(&cluster.at(2), "/kv/k?ttl=2h", &[("if-match", &etag)]).await;
    let receipt = touched.receipt(200, "touched");
    let end = |receipt: &serde_json::Value| receipt["expires_at_ms"].as_u64();
    assert!(end(&receipt) > end(&first.receipt(201, "stored")));

    let got = cluster.at(3).get("/kv/k").await;
    assert_eq!((&got.body[..], got.header("content-type")), (&b"v"[..], Some("text/plain")));
    assert_eq!(
        (got.header("etag"), got.header("a3-expires-at")),
        (touched.header("etag"), touched.header("a3-expires-at"))
    );
    patch(&node, "/kv/k?ttl=3h", &[("if-match", &etag)]).await.problem(412, "precondition-failed");

    let kept = patch(&node, "/kv/k?ttl=none", &[]).await.receipt(200, "touched");
    assert_eq!(kept.get("expires_at_ms"), None);
    assert_eq!(node.get("/kv/k").await.header("a3-expires-at"), None);
    assert_eq!(node.get("/kv/k?view=record").await.json().get("expires_at_ms"), None);

    patch(&node, "/kv/k?ttl=1h", &[]).await.receipt(200, "touched");
    assert!(node.get("/kv/k?view=record").await.json()["expires_at_ms"].is_u64());

    node.put("/kv/k", "plain").await.receipt(200, "stored");
    assert_eq!(
        node.get("/kv/k").await.header("a3-expires-at"),
        None,
        "a plain write removes the expiry time"
    );

    for path in ["/kv/absent?ttl=1h", "/kv/absent?ttl=none"] {
        patch(&node, path, &[]).await.problem(404, "no-such-key");
    }
    node.delete("/kv/k").await.receipt(200, "deleted");
    patch(&node, "/kv/k?ttl=1h", &[("if-match", "*")]).await.problem(404, "no-such-key");
}

#[tokio::test]
async fn touch_with_an_idempotency_key_is_applied_once() {
    let cluster = Cluster::of_three().await;
    cluster.at(1).put("/kv/k", "v").await.receipt(201, "stored");

    let once = [("idempotency-key", "once")];
    let first = patch(&cluster.at(1), "/kv/k?ttl=1h", &once).await.receipt(200, "touched");
    let again = patch(&cluster.at(2), "/kv/k?ttl=1h", &once).await.receipt(200, "touched");
    assert_eq!(again["version"], first["version"]);
    patch(&cluster.at(3), "/kv/k?ttl=2h", &once).await.problem(422, "idempotency-key-reused");
}

#[tokio::test]
async fn invalid_ttl_is_rejected() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for ttl in ["0s", "1", "", "-1s", "10000d", "never"] {
        let refused =
            node.put(&format!("/kv/k?ttl={ttl}"), "v").await.problem(400, "bad-parameters");
        assert_eq!(refused["parameters"][0]["name"], "ttl", "{ttl}");
    }

    for path in ["/kv/k", "/kv/k?ttl=x", "/kv/k?ttl=1s&consistency=one"] {
        patch(&node, path, &[]).await.problem(400, "bad-parameters");
    }
    node.get("/kv/k").await.problem(404, "no-such-key");
    let refused = node.request("DELETE", "/kv/k?ttl=1s", &[], "").await;
    refused.problem(400, "bad-parameters");
}
