//! Requests while a home replica is down: some succeed, others fail, and the replica gets its hints
//! when it returns.

use serde_json::{Value, json};

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, names};
use crate::support::waiting::eventually;

fn number(name: &str) -> u16 {
    name.trim_start_matches('n').parse().unwrap()
}

/// Returns the two home replicas of a key, and the third node.
async fn placement_of(node: &Client, key: &str) -> (u16, u16, u16) {
    let placement = node.get(&format!("/cluster/placement?key={key}")).await.json();
    let of = |list: &Value, i: usize| number(names(list)[i]);
    (
        of(&placement["home_replicas"], 0),
        of(&placement["home_replicas"], 1),
        of(&placement["fallbacks"], 0),
    )
}

#[tokio::test]
async fn quorum_succeeds_and_all_fails_without_a_home_replica() {
    let mut cluster = Cluster::of_three().await;
    let (survivor, victim, fallback) = placement_of(&cluster.at(1), "k").await;
    let survivor_name = format!("n{survivor}");
    let victim_name = format!("n{victim}");
    let fallback_name = format!("n{fallback}");
    cluster.at(survivor).put("/kv/k", "before").await.receipt(201, "stored");
    cluster.stop(victim).await;

    for coordinator in [survivor, fallback] {
        let node = cluster.at(coordinator);
        eventually("the stopped node is reported as down", async || {
            let health = node.get("/cluster/health").await.json();
            (health["members_down"] == json!([victim_name]))
                .then(|| assert_eq!(health["status"], "degraded"))
        })
        .await;

        let refused = node.put("/kv/k?consistency=all", "never").await.problem(503, "unavailable");
        assert_eq!(
            (&refused["outcome"], &refused["retryable"]),
            (&"not_applied".into(), &true.into())
        );
        assert_nobody_was_asked(&refused, &victim_name, &survivor_name);

        let refused = node.get("/kv/k?consistency=all").await.problem(503, "unavailable");
        assert_eq!(refused.get("outcome"), None);
        assert_nobody_was_asked(&refused, &victim_name, &survivor_name);

        let refused = node.delete("/kv/k?consistency=all").await.problem(503, "unavailable");
        assert_eq!(refused["outcome"], "not_applied");
        assert_eq!(refused["detail"], "1 of 2 replicas can be reached, consistency all needs 2");
        assert_third_copy_is_advised(&node).await;

        // On a busy machine, the first write may use a fallback for the other home replica, too.
        eventually("one home replica stores the write, and the other has a hint", async || {
            let receipt =
                node.put("/kv/k", format!("by n{coordinator}")).await.receipt(200, "stored");
            assert_eq!(
                (&receipt["strict"], &receipt["hinted"][&victim_name]),
                (&false.into(), &(*fallback_name).into())
            );
            (receipt["acked"] == json!([survivor_name])).then_some(())
        })
        .await;

        for reader in [survivor, fallback] {
            let got = cluster.at(reader).get("/kv/k").await;
            assert_eq!(
                (got.status, &got.body[..]),
                (200, format!("by n{coordinator}").as_bytes()),
                "n{reader}"
            );
            assert_eq!(got.header("a3-strict"), Some("false"), "a fallback was counted");
        }

        eventually("the remaining home replica meets the level one", async || {
            let one = node.get("/kv/k?consistency=one").await;
            (one.status == 200 && one.header("a3-strict") == Some("true")).then_some(())
        })
        .await;
    }
    assert_outage_is_reported(&cluster, survivor, &victim_name, fallback).await;

    cluster.restart(victim).await;
    eventually("the hint is delivered", async || {
        (cluster.at(fallback).get("/hints").await.json()["pending"] == 0).then_some(())
    })
    .await;

    cluster.stop(survivor).await;
    cluster.stop(fallback).await;
    let returned = cluster.at(victim).get("/kv/k?consistency=one").await;
    assert_eq!((returned.status, returned.body), (200, format!("by n{fallback}").into()));
}

/// VALUE_BYTES_MAX applies to client requests, but not to messages between nodes.
#[tokio::test]
async fn values_above_a_lowered_limit_still_reach_their_replicas() {
    let mut cluster = Cluster::of_three().await;
    let (survivor, victim, fallback) = placement_of(&cluster.at(1), "k").await;
    let value = "x".repeat(4096);

    cluster.stop(victim).await;
    eventually("a write is hinted", async || {
        let receipt = cluster.at(survivor).put("/kv/k", value.clone()).await.json();
        (receipt["hinted"][format!("n{victim}")] == format!("n{fallback}")).then_some(())
    })
    .await;

    cluster.limit_values(1024);
    cluster.restart(victim).await;
    eventually("the hint is delivered", async || {
        (cluster.at(fallback).get("/hints").await.json()["pending"] == 0).then_some(())
    })
    .await;

    cluster.at(victim).request("PATCH", "/kv/k?ttl=1h", &[], "").await.receipt(200, "touched");
    cluster.at(victim).put("/kv/k", value.clone()).await.problem(413, "value-too-large");

    cluster.stop(survivor).await;
    cluster.stop(fallback).await;
    let returned = cluster.at(victim).get("/kv/k?consistency=one").await;
    assert_eq!((returned.status, returned.body), (200, value.into()));
}

/// Checks that every request that needs both home replicas fails and recommends a third one.
async fn assert_third_copy_is_advised(node: &Client) {
    for (method, path, headers) in [
        ("PUT", "/kv/k", &[("If-None-Match", "*")][..]),
        ("PUT", "/kv/k", &[("Idempotency-Key", "once")]),
        ("PUT", "/kv/k?consistency=linearizable", &[]),
        ("GET", "/kv/k?consistency=linearizable", &[]),
    ] {
        let refused = node.request(method, path, headers, "").await.problem(503, "unavailable");
        let detail = refused["detail"].as_str().unwrap();
        assert!(detail.starts_with("1 of 2 replicas can be reached"), "{path}: {detail}");
        assert!(detail.ends_with("a3 replication-factor 3"), "{path}: {detail}");
    }
}

/// Asserts that the request failed up front: the problem identifies the node that is down, and the
/// other replica was never contacted.
#[track_caller]
fn assert_nobody_was_asked(problem: &Value, victim: &str, survivor: &str) {
    assert_eq!((&problem["required"], &problem["acked"]), (&2.into(), &json!([])), "{problem}");
    let reason = |node: &str| {
        let failed = problem["failed"].as_array().unwrap().iter().find(|f| f["node"] == node);
        failed.unwrap()["reason"].as_str().unwrap().to_owned()
    };
    assert!(reason(victim).contains("reach"), "{problem}");
    assert!(reason(survivor).starts_with("not asked"), "{problem}");
}

async fn assert_outage_is_reported(cluster: &Cluster, survivor: u16, victim: &str, fallback: u16) {
    let hints = cluster.at(fallback).get("/hints").await.json();
    let target_hints = hints["targets"]
        .as_array()
        .unwrap()
        .iter()
        .find(|target| target["node"] == victim)
        .unwrap();
    assert_eq!(target_hints["count"], 1, "{hints}");
    assert!(target_hints["oldest_ms"].as_u64().is_some_and(|ms| ms > 0), "{hints}");

    eventually("other nodes report the hint", async || {
        let health = cluster.at(survivor).get("/cluster/health").await.json();
        (health["hints_pending"].as_u64() >= Some(1)).then_some(())
    })
    .await;

    let health = cluster.at(fallback).get("/cluster/health").await.json();
    assert_eq!(
        (&health["slots_unavailable"], &health["slots_total"]),
        (&0.into(), &256.into()),
        "{health}"
    );
    assert!(health["slots_full"].as_u64().is_some_and(|full| full < 256), "{health}");

    let member = cluster.at(survivor).get("/cluster").await.json()["members"].clone();
    let member = member.as_array().unwrap().iter().find(|m| m["id"] == victim).unwrap().clone();
    assert_eq!(member["reachable"], false, "{member}");

    let placement = cluster.at(survivor).get("/cluster/placement?key=k").await.json();
    assert!(!names(&placement["reachable"]).contains(&victim), "{placement}");

    let record = cluster.at(survivor).get("/kv/k?view=record").await.json();
    let holders: Vec<_> =
        record["copies"].as_array().unwrap().iter().map(|c| c["node"].clone()).collect();
    assert!(!holders.contains(&victim.into()), "{record}");
    assert!(holders.contains(&format!("n{survivor}").into()), "{record}");

    // The readiness of a node does not depend on its peers.
    for path in ["/livez", "/readyz"] {
        assert_eq!(cluster.at(survivor).get(path).await.status, 200, "{path}");
    }
}

#[tokio::test]
async fn probe_for_balancers_fails_when_most_members_are_gone() {
    for size in 1..=3 {
        let mut cluster = Cluster::start(size, Setup { rf: 1, ..Setup::default() }).await;
        let node = cluster.at(1);
        let passes = async || (node.get("/readyz?majority").await.status == 200).then_some(());
        for number in 2..=size {
            eventually("the probe passes with a majority", passes).await;
            cluster.stop(number).await;
        }

        if size == 3 {
            let problem = node.get("/readyz?majority&verbose").await.problem(503, "not-ready");
            assert!(problem.to_string().contains("can reach only 1 of 3 members"), "{problem}");
            assert_eq!(
                node.request("GET", "/readyz", &[("a3-majority", "true")], "").await.status,
                503
            );
            assert_eq!(node.get("/readyz").await.status, 200);
            cluster.restart(2).await;
        }
        eventually("the probe passes with half of the members or more", passes).await;
    }
}
