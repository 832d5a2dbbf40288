//! Repairs that need both a real server and a real database.

use std::fs;

use a3_types::{ClusterId, Slot, TokenSeed};
use serde_json::Value;

use crate::nodes::{Cluster, Node};
use crate::support::waiting::eventually;

async fn cluster_info(node: &Node) -> Value {
    node.request("GET", "/cluster", "").await.json()
}

/// Overwrites a key with a conditional write, and returns the new version.
async fn update(node: &Node, path: &str) -> String {
    let receipt = node.request_with("PUT", path, &[("if-match", "*")], "new").await.json();
    receipt["version"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn server_runs_anti_entropy_in_the_background() {
    let cluster = Cluster::start_with(&[("ANTI_ENTROPY_INTERVAL", "1s".into())]).await;

    eventually("n1 completes a round of anti-entropy", async || {
        let response = cluster.nodes[0].request("GET", "/metrics", "").await;
        let metrics = String::from_utf8_lossy(&response.body);
        let counter = "a3_anti_entropy_rounds_total{result=\"in_step\"} ";
        let rounds = metrics.lines().find_map(|line| line.strip_prefix(counter))?;
        (rounds != "0").then_some(())
    })
    .await;
}

#[tokio::test]
async fn rebuilt_node_receives_every_page_of_a_large_slot() {
    let mut cluster = Cluster::start_with(&[("REPLICATION_FACTOR", "3".into())]).await;
    let [first, second, rebuilt] = &mut cluster.nodes[..] else { panic!("three nodes") };
    let cluster_id = cluster_info(first).await["cluster_id"].as_str().unwrap().parse().unwrap();
    let seed = TokenSeed::for_cluster(ClusterId(cluster_id));

    let is_in_slot = |key: &String| seed.token(key.as_bytes()).slot() == Slot(7);
    let keys: Vec<_> = (0..).map(|n| format!("k{n}")).filter(is_in_slot).take(3).collect();
    for key in &keys {
        let path = format!("/kv/{key}?consistency=all");
        assert_eq!(first.request("PUT", &path, vec![7; 400_000]).await.status, 201);
    }

    assert_eq!(rebuilt.stop().await, 0);
    fs::remove_file(rebuilt.dir.join("a3.db")).unwrap();
    rebuilt.start();
    rebuilt.ready().await;

    // Otherwise, the other replicas could supply what the transfer has missed.
    first.kill().await;
    second.kill().await;
    for key in &keys {
        let response = rebuilt.request("GET", &format!("/kv/{key}?consistency=one"), "").await;
        assert_eq!(response.status, 200, "{key}");
    }
}

#[tokio::test]
async fn accepted_loss_is_recorded_once_and_no_version_is_reused() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(1, dir.path().join("node1"), &[]);
    node.start();
    node.ready().await;
    assert_eq!(node.request("PUT", "/kv/name", "old").await.status, 201);
    assert_eq!(node.stop().await, 0);

    // This copy will undo any checkpoint that runs before the crash.
    let database = node.dir.join("a3.db");
    let before_update = fs::read(&database).unwrap();

    node.start();
    node.ready().await;
    let lost_version = update(&node, "/kv/name").await;
    node.kill().await;
    fs::write(&database, before_update).unwrap();
    fs::remove_file(node.dir.join("a3.db-wal")).unwrap();

    a3_storage::accept_loss(&node.dir).unwrap();
    node.start();
    node.ready().await;

    assert_eq!(node.request("GET", "/kv/name", "").await.body, "old");
    let version = update(&node, "/kv/name").await;
    assert!(version > lost_version, "{version} after {lost_version}");

    assert_eq!(node.stop().await, 0);
    node.start();
    node.ready().await;
    assert_eq!(cluster_info(&node).await["epoch"], 2);
}
