//! Tombstones of each member, and the members that delay their purge.

use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::support::waiting::eventually;

fn counts(report: &Value) -> Vec<&Value> {
    report["members"].as_array().unwrap().iter().map(|member| &member["tombstones"]).collect()
}

#[tokio::test]
async fn tombstones_of_every_member_are_counted() {
    let cluster = Cluster::of_three().await;
    let report = cluster.at(2).get("/tombstones").await;
    assert_eq!(report.status, 200);
    let report = report.json();
    assert_eq!(
        (&report["node"], &report["tombstones"], &report["waiting_for"]),
        (&json!("n2"), &json!(0), &json!([]))
    );
    let fresh = json!({"node": "n1", "tombstones": 0, "oldest_ms": null, "purged": 0, "floor_raised_ms": null});
    assert_eq!(report["members"][0], fresh);

    cluster.at(1).put("/kv/k", "v").await.receipt(201, "stored");
    cluster.at(1).delete("/kv/k?consistency=all").await.receipt(200, "deleted");

    for number in 1..=3 {
        let report = cluster.at(number).get("/tombstones").await.json();
        assert_eq!(
            (&report["tombstones"], &report["waiting_for"]),
            (&json!(2), &json!([])),
            "two home replicas"
        );
        assert_eq!(
            counts(&report).iter().filter(|count| **count == &json!(1)).count(),
            2,
            "{report}"
        );
    }
    cluster.at(1).get("/tombstones?all").await.problem(400, "bad-parameters");
}

#[tokio::test]
async fn purge_waits_for_a_missing_member_until_it_returns() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(3).await;
    let report = cluster.at(1).get("/tombstones").await.json();
    assert_eq!(
        (&report["waiting_for"], counts(&report)[2]),
        (&json!([]), &Value::Null),
        "there are no tombstones to purge"
    );

    for n in 0..8 {
        cluster.at(1).put(&format!("/kv/k{n}"), "v").await;
        cluster.at(1).delete(&format!("/kv/k{n}")).await;
    }

    eventually("n3 delays the purge", async || {
        let report = cluster.at(2).get("/tombstones").await.json();
        assert_eq!(counts(&report)[2], &Value::Null);
        (report["waiting_for"] == json!([{"node": "n3", "reason": "unreachable"}])).then_some(())
    })
    .await;

    cluster.restart(3).await;
    eventually("no member delays the purge", async || {
        let report = cluster.at(2).get("/tombstones").await.json();
        (report["waiting_for"] == json!([]) && counts(&report)[2].is_u64()).then_some(())
    })
    .await;
}
