//! Planning, starting, following and aborting a topology change.

use serde_json::{Value, json};

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response, names};
use crate::support::waiting::eventually;

async fn plan(node: &Client, change: Value) -> Response {
    node.post("/cluster/plan", change.to_string()).await
}

#[tokio::test]
async fn plan_reports_the_moves_and_changes_nothing() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    // Keys hash to arbitrary slots, so it takes many to be sure that enough of them move.
    for key in 0..256 {
        node.put(&format!("/kv/{key}?consistency=all"), vec![b'x'; 250])
            .await
            .receipt(201, "stored");
    }

    let final_plan = |node: Client, change: Value| async move {
        eventually("the estimate counts the stored bytes", async || {
            let response = plan(&node, change.clone()).await.json();
            // The three nodes have 512 copies of about 250 bytes. A fourth node would get a
            // quarter of them.
            (response["bytes_estimate"].as_u64().unwrap() > 20_000).then_some(response)
        })
        .await
    };

    let joined =
        final_plan(node.clone(), json!({"change": "join", "node": "n4", "zone": "b", "weight": 1}))
            .await;
    let expected = json!({"node": "n1", "epoch": 1, "change": "join", "text": "n4 joins", "rf": 2, "rf_before": 2,
        "slots": 128, "copies": 128, "copies_ideal": 128, "even": true, "slots_in_fewer_zones": 0});
    for (member, value) in expected.as_object().unwrap() {
        assert_eq!(&joined[member], value, "{member}: {joined}");
    }

    let members = joined["members"].as_array().unwrap();
    let newcomer = &members[3];
    assert_eq!((&newcomer["node"], &newcomer["zone"]), (&"n4".into(), &"b".into()));
    assert_eq!(
        ["slots_before", "slots", "gained", "given_up"].map(|n| newcomer[n].as_u64().unwrap()),
        [0, 128, 128, 0]
    );
    assert_eq!(newcomer["bytes_estimate"], joined["bytes_estimate"], "no other member gets slots");

    let warnings = names(&joined["warnings"]);
    assert_eq!(
        warnings,
        ["n1, n2, n3 have no zone, but other members do: each is treated as a separate zone"]
    );

    let left = final_plan(node, json!({"change": "leave", "node": "n2"})).await;
    assert_eq!((&left["members"][1]["slots"], &left["text"]), (&0.into(), &"n2 leaves".into()));
    assert_eq!(
        (&left["copies"], &left["copies_ideal"]),
        (&left["members"][1]["given_up"], &left["copies"])
    );

    for number in 1..=3 {
        assert_eq!(
            cluster.at(number).get("/cluster").await.json()["epoch"],
            1,
            "nothing was changed"
        );
    }
}

#[tokio::test]
async fn invalid_changes_are_rejected_with_the_reason() {
    let cluster = Cluster::start(2, Setup::default()).await;
    let node = cluster.at(1);
    let refused = async |change: Value, status: u16, code: &str| {
        let problem = plan(&node, change).await.problem(status, code);
        problem["detail"].as_str().unwrap().to_owned()
    };

    assert_eq!(
        refused(json!({"change": "leave", "node": "n9"}), 404, "no-such-member").await,
        "n9 is not a member"
    );
    let detail = refused(json!({"change": "leave", "node": "n1"}), 409, "change-unfit").await;
    assert_eq!(
        detail,
        "2 copies of each key need 2 members that can hold slots, but the cluster would have only 1"
    );

    refused(json!({"change": "join", "node": "n2"}), 409, "change-unfit").await;
    refused(json!({"change": "weight", "node": "n1", "weight": 1}), 409, "change-unfit").await;
    refused(json!({"change": "weight", "node": "n1", "weight": 1001}), 400, "bad-body").await;
    refused(json!({"change": "replication-factor", "rf": 0}), 400, "bad-body").await;
    refused(json!({"change": "grow"}), 400, "bad-body").await;
    node.post("/cluster/plan", "").await.problem(400, "bad-request");
    node.post("/cluster/plan?dry", "{}").await.problem(400, "bad-parameters");
    node.get("/cluster/plan").await.problem(405, "method-not-allowed");

    for name in ["n9", "n", "n01", "2", "%6e9"] {
        node.post(&format!("/cluster/members/{name}/leave"), "")
            .await
            .problem(404, "no-such-member");
        node.put(&format!("/cluster/members/{name}"), r#"{"weight":2}"#)
            .await
            .problem(404, "no-such-member");
    }

    node.post("/cluster/members/n1/leave", "").await.problem(409, "change-unfit");
    node.put("/cluster/members/n1", r#"{"weight":2,"zone":"b"}"#).await.problem(400, "bad-body");
    node.put("/cluster/members/n1", r#"{"weight":1}"#).await.problem(409, "change-unfit");
    node.put("/cluster/replication-factor", r#"{"rf":3}"#).await.problem(409, "change-unfit");
    node.get("/cluster/change").await.problem(404, "no-such-change");
    node.delete("/cluster/change").await.problem(404, "no-such-change");
}

#[tokio::test]
async fn change_completes_on_every_node() {
    let cluster = Cluster::of_three().await;
    for key in 0..32 {
        cluster.at(1).put(&format!("/kv/{key}?consistency=all"), "v").await.receipt(201, "stored");
    }

    let accepted = cluster.at(2).put("/cluster/replication-factor", r#"{"rf":3}"#).await;
    assert_eq!(
        (accepted.status, accepted.header("location")),
        (202, Some("/cluster/change")),
        "{accepted:?}"
    );
    let started = accepted.json();
    assert_eq!(
        (&started["change"], &started["slots"]),
        (&"replication-factor".into(), &256.into())
    );
    assert_eq!(
        (&started["since"], &started["epoch"], &started["eta_ms"]),
        (&2.into(), &2.into(), &Value::Null)
    );

    for number in 1..=3 {
        let node = cluster.at(number);
        eventually("the change is complete", async || {
            let change = node.get("/cluster/change").await;
            let ring = node.get("/cluster/ring").await.json();
            if change.status == 200 {
                let change = change.json();
                assert_eq!(
                    (&change["since"], &change["change"]),
                    (&2.into(), &"replication-factor".into()),
                    "{change}"
                );
                return None;
            }
            change.problem(404, "no-such-change");
            (ring["epoch"] == 3)
                .then(|| assert_eq!((&ring["rf"], &ring["moving"]), (&3.into(), &Value::Null)))
        })
        .await;
    }

    let record = cluster.at(3).get("/kv/7?view=record").await.json();
    assert_eq!(record["replicas"].as_array().unwrap().len(), 3, "{record}");
    cluster
        .at(1)
        .put("/cluster/replication-factor", r#"{"rf":3}"#)
        .await
        .problem(409, "change-unfit");
}

#[tokio::test]
async fn blocked_change_is_shown_in_the_ring_and_can_be_aborted() {
    let mut cluster = Cluster::start(4, Setup { rf: 3, ..Setup::default() }).await;
    cluster.all_reachable().await;
    cluster.stop(3).await;
    let node = cluster.at(1);

    let accepted = start_weight_change(&node).await;
    assert_eq!(accepted["member"], "n3");

    let since = &accepted["since"];
    let waits = eventually("the change reports that it waits for n3", async || {
        let change = node.get("/cluster/change").await.json();
        let waits =
            |node: &Value| node["node"] == "n3" && !node["reason"].as_str().unwrap().is_empty();
        change["waiting_for"].as_array().unwrap().iter().any(waits).then_some(change)
    })
    .await;
    assert_eq!(
        (&waits["since"], &waits["change"], &waits["eta_ms"]),
        (since, &"weight".into(), &Value::Null)
    );

    let second = plan(&node, json!({"change": "leave", "node": "n1"}))
        .await
        .problem(409, "change-under-way");
    assert!(second["detail"].as_str().unwrap().contains("n3 gets another weight"), "{second}");

    let ring = node.get("/cluster/ring").await.json();
    let moving = &ring["moving"];
    let slots = ring["slots"].as_array().unwrap();
    assert_eq!((&moving["since"], &moving["text"]), (since, &"n3 gets another weight".into()));
    let moves: Vec<&Value> = slots.iter().filter(|slot| slot.get("before").is_some()).collect();
    assert_eq!(moving["slots"], moves.len());
    assert!(
        moves
            .iter()
            .all(|slot| names(&slot["before"]).len() == 3 && slot["before"] != slot["replicas"])
    );

    abort_change(&node, since).await;
    node.delete("/cluster/change").await.problem(404, "no-such-change");
    let ring = node.get("/cluster/ring").await.json();
    assert_eq!((&ring["members"][2]["weight"], &ring["moving"]), (&1.into(), &Value::Null));
}

/// Starts doubling the weight of n3, and returns the change. On a busy machine, a vote can time out
/// and still take effect, so a retry may find the change already in progress.
async fn start_weight_change(node: &Client) -> Value {
    let mut has_timed_out = false;
    eventually("three of four members start the change", async || {
        let response = node.put("/cluster/members/n3", r#"{"weight":2}"#).await;
        if response.status == 202 {
            return Some(response.json());
        }

        eprintln!("the change was not confirmed: {response:?}");
        has_timed_out |= response.status == 504;
        let change = node.get("/cluster/change").await;
        (has_timed_out && change.status == 200).then(|| change.json())
    })
    .await
}

/// Aborts the change that started in epoch `since`. This vote can also take effect after a timeout.
async fn abort_change(node: &Client, since: &Value) {
    let mut has_timed_out = false;
    let response = eventually("three of four members abort the change", async || {
        let response = node.delete("/cluster/change").await;
        has_timed_out |= response.status == 504;
        (response.status != 504).then_some(response)
    })
    .await;

    let was_already_aborted = has_timed_out && response.status == 404;
    if !was_already_aborted {
        assert_eq!((response.status, &response.json()["since"]), (200, since), "{response:?}");
    }
}

#[tokio::test]
async fn ring_reports_the_slots_of_each_member() {
    let cluster = Cluster::of_three().await;
    let ring = cluster.at(3).get("/cluster/ring").await.json();
    assert_eq!((&ring["even"], &ring["slots_in_fewer_zones"]), (&true.into(), &0.into()));
    assert_eq!((&ring["warnings"], &ring["moving"]), (&json!([]), &Value::Null));

    let members = ring["members"].as_array().unwrap();
    assert_eq!(members.iter().map(|m| m["slots"].as_u64().unwrap()).sum::<u64>(), 512);
    for member in members {
        assert_eq!((&member["zone"], &member["weight"]), (&Value::Null, &1.into()));
        assert_eq!(member["slots"], member["slots_by_weight"]);
        assert!((member["share"].as_f64().unwrap() - 1.0 / 3.0).abs() < 0.01, "{member}");
    }
    assert!(ring["slots"].as_array().unwrap().iter().all(|slot| slot.get("before").is_none()));
}

#[tokio::test]
async fn recovery_is_rejected_while_a_member_may_be_alive() {
    let mut cluster = Cluster::start(2, Setup::default()).await;
    let node = cluster.at(1);
    let healthy = node.get("/cluster/recovery").await.json();
    assert!(healthy["refused"].as_str().unwrap().starts_with("no recovery is needed"), "{healthy}");

    let instance = healthy["members"][1]["instance"].clone();
    let recover = async |body: Value| node.post("/cluster/recovery", body.to_string()).await;
    recover(json!({"epoch": 1, "lost": [instance]})).await.problem(409, "change-unfit");

    cluster.stop(2).await;
    let found = eventually("n2 is down", async || {
        let found = node.get("/cluster/recovery").await.json();
        found["refused"].as_str()?.contains("is considered lost after 60 s").then_some(found)
    })
    .await;
    assert_eq!(
        (&found["members"][0]["state"], &found["members"][1]["state"]),
        (&"whole".into(), &"unclear".into())
    );
    assert_eq!(found["slots"], json!({"complete": 0, "safe": 256, "at_risk": 0, "lost": 0}));

    recover(json!({"epoch": 1, "lost": [instance]})).await.problem(409, "change-unfit");
    recover(json!({"epoch": 2, "lost": [instance]})).await.problem(409, "change-unfit");
    recover(json!({"lost": [instance]})).await.problem(400, "bad-body");
    assert_eq!(node.get("/cluster").await.json()["epoch"], 1);
}
