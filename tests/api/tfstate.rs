//! The state backend for Terraform and OpenTofu, including locking.

use futures_util::future::join_all;

use crate::harness::Cluster;

const ANA: &str = r#"{"ID":"a","Who":"ana"}"#;
const BEN: &str = r#"{"ID":"b","Who":"ben"}"#;
const ONE: &str = r#"{"serial":1}"#;
const TWO: &str = r#"{"serial":2}"#;
const THREE: &str = r#"{"serial":3}"#;
const FOUR: &str = r#"{"serial":4}"#;

#[tokio::test]
async fn only_the_holder_of_the_lock_changes_the_state() {
    let cluster = Cluster::of_three().await;
    // Method, query and body, followed by the expected status, state and lock.
    let steps = [
        ("GET", "", "", 404, "", ""),
        ("UNLOCK", "", ANA, 200, "", ""),
        ("POST", "", ONE, 200, ONE, ""),
        ("LOCK", "", "no JSON", 400, ONE, ""),
        ("LOCK", "", ANA, 200, ONE, ANA),
        ("LOCK", "", ANA, 200, ONE, ANA),
        ("LOCK", "", BEN, 423, ONE, ANA),
        ("UNLOCK", "", BEN, 423, ONE, ANA),
        ("POST", "", TWO, 423, ONE, ANA),
        ("DELETE", "", "", 423, ONE, ANA),
        ("POST", "?ID=a", TWO, 200, TWO, ANA),
        // `force-unlock`
        ("UNLOCK", "", "", 200, TWO, ""),
        ("POST", "?ID=a", THREE, 409, TWO, ""),
        ("LOCK", "", BEN, 200, TWO, BEN),
        ("POST", "?ID=b", FOUR, 200, FOUR, BEN),
        ("POST", "?ID=a", THREE, 409, FOUR, BEN),
        ("DELETE", "?ID=a", "", 409, FOUR, BEN),
        ("DELETE", "?ID=b", "", 200, "", BEN),
        ("UNLOCK", "", BEN, 200, "", ""),
    ];

    for (step, (method, query, body, status, state, lock)) in (0..).zip(steps) {
        let node = cluster.at(step % 3 + 1);
        let response = node.request(method, &format!("/tfstate/a/b{query}"), &[], body).await;
        assert_eq!(response.status, status, "step {step}: {response:?}");
        match status {
            409 => drop(response.problem(409, "lock-lost")),
            423 => assert_eq!(response.body, lock, "step {step}"),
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
    let lock =
        async |run| cluster.at(run % 3 + 1).request("LOCK", "/tfstate/s", &[], info(run)).await;
    let responses = join_all((0..12).map(lock)).await;

    let winner = responses.iter().position(|response| response.status == 200).unwrap();
    let names_winner =
        responses.iter().filter(|a| a.status == 423 && a.body == info(winner as u16));
    assert_eq!(names_winner.count(), 11, "{responses:?}");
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

#[tokio::test]
async fn state_is_unchanged_if_the_body_is_not_an_object_or_a_condition_fails() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let path = "/tfstate/s";
    node.request("POST", path, &[("if-match", "*")], ONE).await.problem(412, "precondition-failed");
    let stored = node.request("POST", path, &[("if-none-match", "*")], ONE).await;
    let etag = stored.header("etag").unwrap();

    for body in [&b""[..], b" ", b"text", b"null", b"[]", b"{\"a\":", b"{}{}", b"{\"a\":\"\xff\"}"]
    {
        node.post(path, body).await.problem(400, "bad-request");
    }

    for condition in [
        ("if-match", "\"0000000000000001-1-0\""),
        ("if-none-match", "*"),
        ("if-unmodified-since", "Thu, 01 Jan 1970 00:00:05 GMT"),
    ] {
        for (method, body) in [("POST", TWO), ("DELETE", "")] {
            let response = node.request(method, path, &[condition], body).await;
            assert_eq!(response.problem(412, "precondition-failed")["outcome"], "not_applied");
            assert_eq!(response.header("etag"), Some(etag));
        }
        node.request("UNLOCK", path, &[condition], "").await.problem(400, "bad-request");
    }

    assert_eq!(node.request("POST", path, &[("if-match", etag)], "\n{}\n").await.status, 200);
}
