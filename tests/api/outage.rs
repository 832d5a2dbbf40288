//! Requests while a home replica is down: some succeed, others fail, and the replica gets its hints
//! when it returns.

use serde_json::{Value, json};

use crate::client::{Client, names};
use crate::harness::{Cluster, Setup};
use crate::waiting::eventually;

fn number(name: &str) -> u16 {
    name.trim_start_matches('n').parse().unwrap()
}

/// Returns the two home replicas of a key, and the third node.
async fn placed(node: &Client, key: &str) -> (u16, u16, u16) {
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
    let (kept, gone, other) = placed(&cluster.at(1), "k").await;
    let (kept_name, gone_name, other_name) =
        (format!("n{kept}"), format!("n{gone}"), format!("n{other}"));
    cluster.at(kept).put("/kv/k", "before").await.receipt(201, "stored");
    cluster.stop(gone).await;

    for coordinator in [kept, other] {
        let node = cluster.at(coordinator);
        eventually("the stopped node is reported as down", async || {
            let health = node.get("/cluster/health").await.json();
            (health["members_down"] == json!([gone_name]))
                .then(|| assert_eq!(health["status"], "degraded"))
        })
        .await;

        let refused = node.put("/kv/k?consistency=all", "never").await.problem(503, "unavailable");
        assert_eq!(
            (&refused["outcome"], &refused["retryable"]),
            (&"not_applied".into(), &true.into())
        );
        assert_nobody_was_asked(&refused, &gone_name, &kept_name);
        let refused = node.get("/kv/k?consistency=all").await.problem(503, "unavailable");
        assert_eq!(refused.get("outcome"), None);
        assert_nobody_was_asked(&refused, &gone_name, &kept_name);
        let refused = node.delete("/kv/k?consistency=all").await.problem(503, "unavailable");
        assert_eq!(refused["outcome"], "not_applied");
        assert_eq!(refused["detail"], "1 of 2 replicas can be reached, consistency all needs 2");
        assert_third_copy_is_advised(&node).await;

        // On a busy machine, the first write may use a fallback for the other home replica, too.
        eventually("one home replica stores the write, and the other has a hint", async || {
            let receipt =
                node.put("/kv/k", format!("by n{coordinator}")).await.receipt(200, "stored");
            assert_eq!(
                (&receipt["strict"], &receipt["hinted"][&gone_name]),
                (&false.into(), &(*other_name).into())
            );
            (receipt["acked"] == json!([kept_name])).then_some(())
        })
        .await;
        for reader in [kept, other] {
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
    views_of_an_outage(&cluster, kept, &gone_name, other).await;

    cluster.restart(gone).await;
    eventually("the hint is delivered", async || {
        (cluster.at(other).get("/hints").await.json()["pending"] == 0).then_some(())
    })
    .await;
    cluster.stop(kept).await;
    cluster.stop(other).await;
    let returned = cluster.at(gone).get("/kv/k?consistency=one").await;
    assert_eq!((returned.status, returned.body), (200, format!("by n{other}").into()));
}

/// VALUE_BYTES_MAX limits requests of clients, and not messages between nodes.
#[tokio::test]
async fn values_above_a_lowered_limit_still_reach_their_replicas() {
    let mut cluster = Cluster::of_three().await;
    let (kept, gone, other) = placed(&cluster.at(1), "k").await;
    let value = "x".repeat(4096);
    cluster.stop(gone).await;
    eventually("a write is hinted", async || {
        let receipt = cluster.at(kept).put("/kv/k", value.clone()).await.json();
        (receipt["hinted"][format!("n{gone}")] == format!("n{other}")).then_some(())
    })
    .await;
    cluster.limit_values(1024);
    cluster.restart(gone).await;
    eventually("the hint is delivered", async || {
        (cluster.at(other).get("/hints").await.json()["pending"] == 0).then_some(())
    })
    .await;
    cluster.at(gone).ask("PATCH", "/kv/k?ttl=1h", &[], "").await.receipt(200, "touched");
    cluster.at(gone).put("/kv/k", value.clone()).await.problem(413, "value-too-large");
    cluster.stop(kept).await;
    cluster.stop(other).await;
    let returned = cluster.at(gone).get("/kv/k?consistency=one").await;
    assert_eq!((returned.status, returned.body), (200, value.into()));
}

/// Checks all kinds of requests that need both of the two home replicas.
async fn assert_third_copy_is_advised(node: &Client) {
    for (method, path, headers) in [
        ("PUT", "/kv/k", &[("If-None-Match", "*")][..]),
        ("PUT", "/kv/k", &[("Idempotency-Key", "once")]),
        ("PUT", "/kv/k?consistency=linearizable", &[]),
        ("GET", "/kv/k?consistency=linearizable", &[]),
    ] {
        let refused = node.ask(method, path, headers, "").await.problem(503, "unavailable");
        let detail = refused["detail"].as_str().unwrap();
        assert!(detail.starts_with("1 of 2 replicas can be reached"), "{path}: {detail}");
        assert!(detail.ends_with("a3 replication-factor 3"), "{path}: {detail}");
    }
}

/// Checks the problem of a level that could not be met from the start. It names the node that is
/// down, and the other replica received no request.
#[track_caller]
fn assert_nobody_was_asked(problem: &Value, gone: &str, kept: &str) {
    assert_eq!((&problem["required"], &problem["acked"]), (&2.into(), &json!([])), "{problem}");
    let reason = |node: &str| {
        let failed = problem["failed"].as_array().unwrap().iter().find(|f| f["node"] == node);
        failed.unwrap()["reason"].as_str().unwrap().to_owned()
    };
    assert!(reason(gone).contains("reach"), "{problem}");
    assert!(reason(kept).starts_with("not asked"), "{problem}");
}

async fn views_of_an_outage(cluster: &Cluster, kept: u16, gone: &str, other: u16) {
    let hints = cluster.at(other).get("/hints").await.json();
    let kept_for =
        hints["targets"].as_array().unwrap().iter().find(|target| target["node"] == gone).unwrap();
    assert_eq!(kept_for["count"], 1, "{hints}");
    assert!(kept_for["oldest_ms"].as_u64().is_some_and(|ms| ms > 0), "{hints}");
    eventually("other nodes report the hint", async || {
        let health = cluster.at(kept).get("/cluster/health").await.json();
        (health["hints_pending"].as_u64() >= Some(1)).then_some(())
    })
    .await;
    let health = cluster.at(other).get("/cluster/health").await.json();
    assert_eq!(
        (&health["slots_unavailable"], &health["slots_total"]),
        (&0.into(), &256.into()),
        "{health}"
    );
    assert!(health["slots_full"].as_u64().is_some_and(|full| full < 256), "{health}");

    let member = cluster.at(kept).get("/cluster").await.json()["members"].clone();
    let member = member.as_array().unwrap().iter().find(|m| m["id"] == gone).unwrap().clone();
    assert_eq!(member["reachable"], false, "{member}");
    let placement = cluster.at(kept).get("/cluster/placement?key=k").await.json();
    assert!(!names(&placement["reachable"]).contains(&gone), "{placement}");
    let record = cluster.at(kept).get("/kv/k?view=record").await.json();
    let holders: Vec<_> =
        record["copies"].as_array().unwrap().iter().map(|c| c["node"].clone()).collect();
    assert!(
        !holders.contains(&gone.into()) && holders.contains(&format!("n{kept}").into()),
        "{record}"
    );
    // The readiness of a node does not depend on its peers.
    for path in ["/livez", "/readyz"] {
        assert_eq!(cluster.at(kept).get(path).await.status, 200, "{path}");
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
            assert!(problem.to_string().contains("reaches only 1 of 3 members"), "{problem}");
            assert_eq!(
                node.ask("GET", "/readyz", &[("a3-majority", "true")], "").await.status,
                503
            );
            assert_eq!(node.get("/readyz").await.status, 200);
            cluster.restart(2).await;
        }
        eventually("the probe passes with half of the members or more", passes).await;
    }
}
