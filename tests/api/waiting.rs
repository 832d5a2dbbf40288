//! Creates with `wait`: their tickets, their limits, and clients that leave.

use std::time::{Duration, UNIX_EPOCH};

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response};

const ABSENT: &[(&str, &str)] = &[("if-none-match", "*")];

async fn create(node: &Client, query: &str, holder: &'static str) -> Response {
    node.request("PUT", &format!("/kv/lock?{query}"), ABSENT, holder).await
}

async fn single_node_with_lock(setup: Setup) -> Cluster {
    let cluster = Cluster::start(1, Setup { rf: 1, ..setup }).await;
    assert_eq!(create(&cluster.at(1), "wait=1s", "first").await.status, 201);
    cluster
}

#[tokio::test]
async fn wait_without_a_turn_records_nothing_and_returns_a_ticket() {
    let cluster = single_node_with_lock(Setup::default()).await;
    let node = cluster.at(1);
    let headers = [ABSENT[0], ("idempotency-key", "second")];

    let refused = node.request("PUT", "/kv/lock?wait=50ms", &headers, "second").await;
    assert_eq!(refused.problem(409, "no-turn")["outcome"], "not_applied");

    let ticket = refused.header("a3-ticket").unwrap();
    let again = create(&node, &format!("wait=50ms&ticket={ticket}"), "second").await;
    assert_eq!(again.header("a3-ticket"), Some(ticket));

    node.delete("/kv/lock").await;
    let path = format!("/kv/lock?wait=60s&ticket={ticket}");
    assert_eq!(node.request("PUT", &path, &headers, "second").await.status, 201);
}

#[tokio::test]
async fn waiter_at_any_node_gets_the_lock_unless_its_client_has_left() {
    let cluster = Cluster::new_of_three().await;
    assert_eq!(create(&cluster.at(1), "wait=1s", "first").await.status, 201);

    for number in 1..=3 {
        let node = cluster.at(number);
        let leaves = timeout(Duration::from_millis(100), create(&node, "wait=60s", "gone"));
        assert!(leaves.await.is_err());

        let (next, _) = tokio::join!(create(&node, "wait=60s", "next"), async {
            create(&node, "wait=100ms", "third").await.problem(409, "no-turn");
            node.delete("/kv/lock").await
        });
        assert_eq!(next.status, 201, "{next:?}");
        assert_eq!(node.get("/kv/lock").await.body, "next");
    }
}

#[tokio::test]
async fn waiters_beyond_the_limit_are_refused_and_hold_up_no_other_request() {
    let mut setup = Setup::default();
    setup.http.memory.requests = 8;
    setup.http.memory.operations = 2;
    let cluster = single_node_with_lock(setup).await;

    let mut waiters = JoinSet::new();
    for _ in 0..5 {
        let node = cluster.at(1);
        waiters.spawn(async move { create(&node, "wait=60s", "waiter").await });
    }

    let refused = waiters.join_next().await.unwrap().unwrap();
    refused.problem(503, "overloaded");
    assert!(refused.header("a3-ticket").is_some());
    assert_eq!(cluster.at(1).put("/kv/other", "x").await.status, 201);
}

#[tokio::test]
async fn retry_gets_its_result_instead_of_waiting_for_its_own_lock() {
    let cluster = Cluster::new_of_three().await;
    let path = "/kv/lock?wait=200ms";
    let headers = [ABSENT[0], ("idempotency-key", "first")];
    let first = cluster.at(1).request("PUT", path, &headers, "holder").await;

    for number in 1..=3 {
        let retry = cluster.at(number).request("PUT", path, &headers, "holder").await;
        assert_eq!((retry.status, retry.header("etag")), (first.status, first.header("etag")));
    }

    let headers = [ABSENT[0], ("idempotency-key", "second")];
    cluster.at(1).request("PUT", path, &headers, "holder").await.problem(409, "no-turn");
}

#[tokio::test]
async fn wait_ends_at_the_deadline_of_its_client() {
    let cluster = single_node_with_lock(Setup::default()).await;
    let node = cluster.at(1);
    let deadline = (UNIX_EPOCH.elapsed().unwrap().as_millis() + 2_000).to_string();
    let headers = [ABSENT[0], ("a3-deadline", &deadline)];

    let waiter = node.request("PUT", "/kv/lock?wait=60s", &headers, "second");

    timeout(Duration::from_secs(30), waiter).await.unwrap().problem(409, "no-turn");
}

#[tokio::test]
async fn only_a_small_create_can_wait() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    node.put("/kv/lock?wait=1s", "x").await.problem(400, "bad-request");
    create(&node, "ticket=0000000000000001", "x").await.problem(400, "bad-request");
    assert_eq!(create(&node, "wait=1s&ticket=1", "x").await.status, 400);
    let large = node.request("PUT", "/kv/lock?wait=1s", ABSENT, vec![0; 100_000]).await;
    large.problem(413, "value-too-large");
    assert_eq!(node.get("/kv/lock").await.status, 404);
}
