//! The state of Terraform and OpenTofu, with its lock.

use futures_util::future::join_all;

use crate::harness::Cluster;

const ANA: &str = r#"{"ID":"a","Who":"ana"}"#;
const BEN: &str = r#"{"ID":"b","Who":"ben"}"#;

#[tokio::test]
async fn only_the_holder_of_the_lock_changes_the_state() {
    let cluster = Cluster::of_three().await;
    // Each request with its status, and with the state and the lock afterwards.
    let steps = [
        ("GET", "", "", 404, "", ""),
        ("UNLOCK", "", ANA, 200, "", ""),
        ("POST", "", "1", 200, "1", ""),
        ("LOCK", "", "no JSON", 400, "1", ""),
        ("LOCK", "", ANA, 200, "1", ANA),
        ("LOCK", "", ANA, 200, "1", ANA),
        ("LOCK", "", BEN, 423, "1", ANA),
        ("UNLOCK", "", BEN, 423, "1", ANA),
        ("POST", "", "2", 423, "1", ANA),
        ("DELETE", "", "", 423, "1", ANA),
        ("POST", "?ID=a", "2", 200, "2", ANA),
        // `force-unlock`
        ("UNLOCK", "", "", 200, "2", ""),
        ("POST", "?ID=a", "3", 409, "2", ""),
        ("LOCK", "", BEN, 200, "2", BEN),
        ("POST", "?ID=b", "4", 200, "4", BEN),
        ("POST", "?ID=a", "3", 409, "4", BEN),
        ("DELETE", "?ID=a", "", 409, "4", BEN),
        ("DELETE", "?ID=b", "", 200, "", BEN),
        ("UNLOCK", "", BEN, 200, "", ""),
    ];
    for (step, (method, query, body, status, state, lock)) in (0..).zip(steps) {
        let node = cluster.at(step % 3 + 1);
        let answer = node.ask(method, &format!("/tfstate/a/b{query}"), &[], body).await;
        assert_eq!(answer.status, status, "step {step}: {answer:?}");
        match status {
            409 => drop(answer.problem(409, "lock-lost")),
            423 => assert_eq!(answer.body, lock, "step {step}"),
            _ => {}
        }
        for (path, value) in [("/tfstate/a/b", state), ("/kv/a/b", state), ("/kv/a/b.tflock", lock)]
        {
            let got = node.get(path).await;
            let found = if got.status == 404 { &[][..] } else { &got.body };
            assert_eq!(found, value.as_bytes(), "step {step}: {path}");
        }
    }
}

#[tokio::test]
async fn one_of_many_runs_gets_the_lock() {
    let cluster = Cluster::of_three().await;
    let info = |run| format!(r#"{{"ID":"{run}"}}"#);
    let lock = async |run| cluster.at(run % 3 + 1).ask("LOCK", "/tfstate/s", &[], info(run)).await;
    let answers = join_all((0..12).map(lock)).await;
    let winner = answers.iter().position(|answer| answer.status == 200).unwrap();
    let names_winner = answers.iter().filter(|a| a.status == 423 && a.body == info(winner as u16));
    assert_eq!(names_winner.count(), 11, "{answers:?}");
}

#[tokio::test]
async fn state_may_be_larger_than_other_values() {
    let cluster = Cluster::of_three().await;
    let state = format!(r#"{{"a":"{}"}}"#, "x".repeat(3 << 20));
    assert_eq!(cluster.at(1).post("/tfstate/s", state.clone()).await.status, 200);
    let got = cluster.at(2).get("/tfstate/s").await;
    assert_eq!(got.status, 200, "{got:?}");
    assert!(got.body == state);
}
