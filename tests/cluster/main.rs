//! Clusters of real processes, whose nodes are killed, restarted and misconfigured.
//! `tests/system/run faults` adds the faults that need root or more time.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod backup;
mod conditions;
mod healing;
mod load;
mod nodes;
mod security;
#[path = "../support/mod.rs"]
mod support;

use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::support::client::{Response, names};
use crate::support::waiting::eventually;
use load::Load;
use nodes::{Cluster, Node};

/// Asserts that a request failed because `victim` is one of its two replicas. Returns the problem.
#[track_caller]
fn assert_needs_both_replicas(response: &Response, victim: &Node) -> Value {
    let problem = response.problem(503, "unavailable");
    assert_eq!(problem["required"], 2, "{problem}");
    assert!(names(&problem["acked"]).len() < 2, "{problem}");

    let failed = problem["failed"].as_array().unwrap();
    assert!(failed.iter().any(|failure| failure["node"] == victim.name), "{problem}");
    problem
}

#[tokio::test]
async fn killed_node_receives_missed_writes_after_its_restart() {
    let mut cluster = Cluster::start().await;
    assert_eq!(cluster.nodes[0].request("PUT", "/kv/name", "anas").await.status, 201);
    for node in &cluster.nodes {
        assert_eq!(node.request("GET", "/kv/name", "").await.body, "anas", "{}", node.name);
    }

    let mut load = Load::new();
    let [first, second, victim] = &mut cluster.nodes[..] else { panic!("three nodes") };
    let failed = load
        .run(&[first, second], async |progress| {
            progress.wait_for(100).await;
            victim.kill().await;
            progress.wait_for(200).await;
        })
        .await;
    assert_eq!(failed, [] as [&str; 0], "the other two nodes serve every request");

    let mut victim_keys = Vec::new();
    for key in &mut load.keys {
        let receipt = key.put(first).await.json();
        if receipt["replicas"].as_array().unwrap().contains(&"n3".into()) {
            assert!(receipt["hinted"]["n3"].is_string(), "{receipt}");
            assert_eq!(receipt["strict"], false, "{receipt}");
            victim_keys.push(key);
        }
    }

    let path = victim_keys[0].path("?consistency=all");
    let refused = assert_needs_both_replicas(&first.request("PUT", &path, "x").await, victim);
    assert_eq!(refused["outcome"], "not_applied", "{refused}");
    assert_needs_both_replicas(&first.request("GET", &path, "").await, victim);

    victim.start();
    victim.ready().await;
    for node in [&*first, &*second] {
        node.healthy().await;
    }

    assert_eq!((first.stop().await, second.stop().await), (0, 0));
    for key in victim_keys {
        let response = key.get(victim, "?consistency=one").await;
        assert_eq!(
            response.body,
            format!("{} {}", key.name, key.acked),
            "the restarted node has its own copy"
        );
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_a_kill_of_all_nodes_with_two_copies() {
    kill_all_nodes_under_load(Cluster::start().await).await;
}

#[tokio::test]
async fn acknowledged_writes_survive_a_kill_of_all_nodes_with_three_copies() {
    let cluster = Cluster::start_with(&[("REPLICATION_FACTOR", "3".into())]).await;
    kill_all_nodes_under_load(cluster).await;
}

async fn kill_all_nodes_under_load(mut cluster: Cluster) {
    let mut load = Load::new();
    for _ in 0..2 {
        let before = load.acked();
        // The clients borrow the nodes, so the processes are killed by their ids.
        let nodes: Vec<&Node> = cluster.nodes.iter().collect();
        load.run(&nodes, async |progress| {
            progress.wait_for(200).await;
            for node in &nodes {
                node.kill_now();
            }
            progress.wait_for(20).await;
        })
        .await;
        assert!(load.acked() > before);

        for node in &mut cluster.nodes {
            node.kill().await;
            node.start();
        }
        cluster.healthy().await;

        for node in &cluster.nodes {
            for key in &load.keys {
                let response = key.get(node, "").await;
                assert!(
                    response.ok() || key.acked == 0,
                    "{} at {}: {response:?}",
                    key.name,
                    node.name
                );
            }
        }
    }
}

#[tokio::test]
async fn request_id_appears_in_the_logs_of_all_nodes() {
    let cluster = Cluster::start_with(&[("DEBUG_LOG", "true".into())]).await;
    let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let plain = [("x-request-id", "a-plain-write"), ("traceparent", parent)];
    let condition =
        [("x-request-id", "a-condition"), ("traceparent", parent), ("if-none-match", "*")];

    for key in 0..16 {
        // With 16 keys, some are stored on other nodes, and some conditions are evaluated there.
        for (name, headers) in [("plain", &plain[..]), ("condition", &condition[..])] {
            let response = cluster.nodes[0]
                .request_with("PUT", &format!("/kv/{name}-{key}"), headers, "x")
                .await;
            assert_eq!(response.status, 201, "{response:?}");
        }
    }

    let expected_lines = [
        (1, "a-plain-write", "replicate from n1 stored"),
        (2, "a-plain-write", "replicate from n1 stored"),
        (1, "a-condition", "write to "),
        (2, "a-condition", "write to "),
    ];
    for (index, name, line) in expected_lines {
        let node = &cluster.nodes[index];
        eventually(&format!("{name} in a line of {}: {line}", node.name), async || {
            let log_text = node.log_text();
            let mut lines = log_text.lines().filter(|l| l.contains(line));
            lines
                .any(|l| l.contains(&format!("\"id\":\"{name}\"")) && l.contains(parent))
                .then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn node_with_a_rest_port_in_its_seeds_names_the_mistake() {
    let dir = tempfile::tempdir().unwrap();
    let mut seed = Node::new(1, dir.path().join("seed"), &[]);
    seed.start();
    seed.ready().await;

    let mut joiner = Node::new(2, dir.path().join("joiner"), &[("SEEDS", seed.http.clone())]);
    joiner.start();

    joiner.logged("SEEDS takes mesh ports").await;
}

#[tokio::test]
async fn upload_in_too_many_tiny_frames_is_explained_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(1, dir.path().join("n1"), &[]);
    node.start();
    node.ready().await;

    let socket = TcpStream::connect(&node.http).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    let request = http::Request::post(format!("http://{}/import", node.http));
    let (_response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();

    // The node cannot store the rows as fast as they arrive, so their frames pile up.
    body.send_data("key,value\n".into(), false).unwrap();
    for number in 0..100_000 {
        body.send_data(format!("{number},v\n").into(), false).unwrap();
    }
    let sent = tokio::time::timeout(Duration::from_secs(120), connection).await;
    assert!(sent.is_ok(), "the node keeps the connection open");

    node.logged("too many tiny frames").await;
}

#[tokio::test]
async fn misconfigured_nodes_exit_with_78() {
    let mut cluster = Cluster::start().await;
    let seeds = cluster.nodes.iter().map(|n| n.mesh.clone()).collect::<Vec<_>>().join(",");
    let member = |number, dir| {
        let settings = [
            ("SEEDS", seeds.clone()),
            ("CLUSTER_SIZE", "3".into()),
            ("REPLICATION_FACTOR", "2".into()),
        ];
        Node::new(number, dir, &settings)
    };

    let shared_dir = cluster.dir.path().join("twin");
    std::os::unix::fs::symlink(&cluster.nodes[1].dir, &shared_dir).unwrap();
    let mut twin = member(2, shared_dir);
    twin.start();
    assert_eq!(twin.wait_for_exit().await, 78);
    assert!(twin.log_text().contains("another process"), "{}", twin.log_text());

    let mut duplicate = member(2, cluster.dir.path().join("double"));
    duplicate.start();
    assert_eq!(duplicate.wait_for_exit().await, 78);
    assert!(duplicate.log_text().contains("has n2 as instance"), "{}", duplicate.log_text());

    let mut foreign = Node::new(4, cluster.dir.path().join("foreign"), &[]);
    foreign.start();
    foreign.ready().await;
    assert_eq!(foreign.stop().await, 0);
    foreign.set("SEEDS", seeds);
    foreign.start();
    assert_eq!(foreign.wait_for_exit().await, 78);
    assert!(
        foreign.log_text().lines().last().unwrap().contains("needs an empty data directory"),
        "{}",
        foreign.log_text()
    );

    // None of the rejected nodes has disturbed the members.
    cluster.healthy().await;
    for node in &cluster.nodes {
        let path = format!("/kv/{}?consistency=all", node.name);
        node.request("PUT", &path, "v").await.receipt(201, "stored");
    }

    for node in &mut cluster.nodes {
        assert_eq!(node.stop().await, 0, "{}", node.log_text());
    }
}

/// The node logs to `/dev/full`, which only Linux provides.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn node_works_while_its_log_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(1, dir.path().join("node1"), &[("DEBUG_LOG", "true".into())]);
    node.log = "/dev/full".into();
    node.start();
    node.ready().await;

    assert_eq!(node.request("PUT", "/kv/name", "anas").await.status, 201);
    assert_eq!(node.request("GET", "/kv/name", "").await.body, "anas");
    assert_eq!(node.stop().await, 0);

    node.set("NODE_NUM", "2".into());
    node.start();
    assert_eq!(node.wait_for_exit().await, 78, "the directory is another node's");
}

#[tokio::test]
async fn second_stop_signal_does_not_wait_for_clients() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(1, dir.path().join("node1"), &[]);

    // Under `nohup`, the node would inherit an ignored SIGHUP. Installing a handler prevents that.
    let _handler = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();
    // On other systems, a node handles SIGHUP only when attached to a terminal.
    let hang_up = if cfg!(target_os = "linux") { Signal::HUP } else { Signal::TERM };

    for (first, later_signals) in
        [(Signal::TERM, &[Signal::TERM][..]), (hang_up, &[Signal::INT]), (Signal::INT, &[])]
    {
        node.start();
        node.ready().await;

        let mut client = TcpStream::connect(&node.http).await.unwrap();
        client
            .write_all(b"PUT /kv/k HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nhalf")
            .await
            .unwrap();
        eventually("the incomplete request is in progress", async || {
            let metrics = node.request("GET", "/metrics", "").await.body;
            let metrics = String::from_utf8_lossy(&metrics).into_owned();
            metrics.lines().any(|line| line == "a3_http_requests_in_flight 2").then_some(())
        })
        .await;

        let stops = |node: &Node| node.log_text().matches("stopping").count();
        let before = stops(&node);
        node.signal(first);
        // A signal sent to both a process and its group arrives twice, but must count only once.
        node.signal(first);
        // Wait until the node has handled this signal. A busy machine could merge it with the next
        // one.
        eventually("the node is stopping", async || (stops(&node) > before).then_some(())).await;
        for signal in later_signals {
            // Signals in quick succession count as one.
            sleep(Duration::from_millis(500)).await;
            node.signal(*signal);
        }

        assert_eq!(
            node.wait_for_exit().await,
            0,
            "the store was closed cleanly\n{}",
            node.log_text()
        );
        let waited = node.log_text().contains("closed the remaining client connections");
        assert_eq!(
            waited,
            later_signals.is_empty(),
            "{first:?} {later_signals:?}: {}",
            node.log_text()
        );
    }

    let log_text = node.log_text();
    assert_eq!(log_text.matches("second shutdown signal").count(), 2, "{log_text}");
    assert_eq!(
        log_text.matches("were saved at the last stop").count(),
        2,
        "each later start uses the saved state: {log_text}"
    );
}
