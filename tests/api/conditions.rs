//! Conditional writes, `Idempotency-Key` and linearizable requests: one client succeeds, and the
//! others get a precise error.

use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::clocks::wait_for_next_second;
use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response, names};
use crate::support::waiting::eventually;

type Headers<'a> = &'a [(&'a str, &'a str)];

const ABSENT: (&str, &str) = ("if-none-match", "*");

#[track_caller]
fn etag(response: &Response) -> String {
    response.header("etag").unwrap_or_else(|| panic!("{response:?}")).to_owned()
}

/// Asserts that a condition failed against the current ETag `current_etag`, and returns the problem.
#[track_caller]
fn assert_condition_failed(response: &Response, current_etag: Option<&str>) -> Value {
    let problem = response.problem(412, "precondition-failed");
    assert_eq!(
        (response.header("etag"), &problem["retryable"]),
        (current_etag, &false.into()),
        "{response:?}"
    );
    assert_eq!(
        response.header("a3-version"),
        current_etag.map(|tag| tag.trim_matches('"')),
        "{response:?}"
    );
    problem
}

/// Like [`assert_condition_failed`], but also asserts that nothing was written.
#[track_caller]
fn refused(response: &Response, current_etag: Option<&str>) {
    assert_eq!(assert_condition_failed(response, current_etag)["outcome"], "not_applied");
}

/// Retries a write until it gets a final result, which competing proposers or a busy machine may
/// delay.
async fn write_with_retries(
    node: &Client,
    method: &str,
    path: &str,
    headers: Headers<'_>,
    body: &str,
) -> Response {
    let path = format!("{path}?timeout=30s");
    eventually("the write has a final result", async || {
        let response = node.request(method, &path, headers, body.to_owned()).await;
        if response.status >= 500 || response.status == 409 {
            assert_eq!(outcome_of(&response), "not_applied", "{response:?}");
            return None;
        }
        Some(response)
    })
    .await
}

fn outcome_of(response: &Response) -> Value {
    serde_json::from_slice::<Value>(&response.body).unwrap()["outcome"].clone()
}

#[tokio::test]
async fn key_is_created_only_once() {
    let cluster = Cluster::of_three().await;
    let created = write_with_retries(&cluster.at(1), "PUT", "/kv/k", &[ABSENT], "first").await;
    let receipt = created.receipt(201, "stored");
    assert_eq!(
        (&receipt["consistency"], &receipt["strict"]),
        (&"linearizable".into(), &true.into()),
        "{receipt}"
    );
    assert_eq!((names(&receipt["acked"]).len(), &receipt["hinted"]), (2, &json!({})), "{receipt}");

    for node in 1..=3 {
        let again =
            write_with_retries(&cluster.at(node), "PUT", "/kv/k", &[ABSENT], "second").await;
        refused(&again, Some(&etag(&created)));
    }
    assert_eq!(cluster.at(2).get("/kv/k?consistency=linearizable").await.body, "first");
}

#[tokio::test]
async fn quoted_star_means_the_star_only_in_the_if_none_match_of_a_write() {
    const QUOTED_STAR: &str = "\"*\"";
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let put_if =
        async |name| write_with_retries(&node, "PUT", "/kv/k", &[(name, QUOTED_STAR)], "1").await;

    let created = put_if("if-none-match").await;
    created.receipt(201, "stored");
    refused(&put_if("if-none-match").await, Some(&etag(&created)));
    refused(&put_if("if-match").await, Some(&etag(&created)));

    let ops = json!([{"op": "put", "key": "k", "value": "2", "if_none_match": QUOTED_STAR}]);
    let batch = node.post("/batch?timeout=30s", json!({"ops": ops}).to_string()).await;
    assert_eq!(batch.json()["results"][0]["status"], 412, "{batch:?}");

    let read = node.request("GET", "/kv/k", &[("if-none-match", QUOTED_STAR)], "").await;
    assert_eq!((read.status, &read.body[..]), (200, &b"1"[..]));
}

#[tokio::test]
async fn value_changes_only_with_its_current_etag() {
    let cluster = Cluster::of_three().await;
    let one = cluster.at(1);
    let other = cluster.at(3);
    let first = etag(&write_with_retries(&one, "PUT", "/kv/k", &[ABSENT], "1").await);

    let second = write_with_retries(&other, "PUT", "/kv/k", &[("if-match", &first)], "2").await;
    second.receipt(200, "stored");
    let second = etag(&second);
    assert!(second > first, "{second} after {first}");

    for stale in [&first, "\"nonsense\"", "\"0-0-0\""] {
        refused(
            &write_with_retries(&one, "PUT", "/kv/k", &[("if-match", stale)], "3").await,
            Some(&second),
        );
        refused(
            &write_with_retries(&one, "DELETE", "/kv/k", &[("if-match", stale)], "").await,
            Some(&second),
        );
    }

    // nginx makes the ETag of a response weak when it compresses the response.
    let list = format!("\"x\", {first}, W/{second}");
    let third = write_with_retries(&one, "PUT", "/kv/k", &[("if-match", &list)], "3").await;
    third.receipt(200, "stored");
    refused(
        &write_with_retries(&one, "PUT", "/kv/k", &[("if-none-match", &etag(&third))], "4").await,
        Some(&etag(&third)),
    );

    let fourth = write_with_retries(
        &one,
        "PUT",
        "/kv/k",
        &[("if-match", "*"), ("if-none-match", &second)],
        "4",
    )
    .await;
    fourth.receipt(200, "stored");

    let half_quoted = first.trim_end_matches('"');
    let broken = one.request("PUT", "/kv/k", &[("if-match", half_quoted)], "5").await;
    assert_eq!(broken.problem(400, "bad-request")["outcome"], "not_applied");
    assert_eq!(other.get("/kv/k?consistency=linearizable").await.body, "4");
}

#[tokio::test]
async fn if_unmodified_since_applies_only_without_if_match() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let now = etag(&node.put("/kv/k", "1").await);
    let past = "Sun, 06 Nov 1994 08:49:37 GMT";
    let future = "Fri, 01 Jan 2100 00:00:00 GMT";
    let since = |date| [("if-unmodified-since", date)];

    refused(&write_with_retries(&node, "PUT", "/kv/k", &since(past), "2").await, Some(&now));
    refused(&write_with_retries(&node, "DELETE", "/kv/k", &since(past), "").await, Some(&now));
    write_with_retries(&node, "PUT", "/kv/k", &since(future), "2").await.receipt(200, "stored");

    let tagged = etag(&node.get("/kv/k").await);
    write_with_retries(&node, "PUT", "/kv/k", &[("if-match", &tagged), since(past)[0]], "3")
        .await
        .receipt(200, "stored");

    let ignored =
        node.request("PUT", "/kv/k", &since("yesterday"), "4").await.receipt(200, "stored");
    assert_eq!(ignored["consistency"], "quorum", "an invalid date is no condition: {ignored}");
}

#[tokio::test]
async fn deleted_key_never_reuses_an_etag() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(2);
    let nothing = write_with_retries(&node, "DELETE", "/kv/k", &[("if-match", "*")], "").await;
    refused(&nothing, None);

    let first = etag(&write_with_retries(&node, "PUT", "/kv/k", &[ABSENT], "1").await);
    let deleted = write_with_retries(&node, "DELETE", "/kv/k", &[("if-match", &first)], "").await;
    deleted.receipt(200, "deleted");

    let gone = cluster.at(1).get("/kv/k").await;
    gone.problem(404, "no-such-key");
    assert_eq!(
        (gone.header("a3-deleted"), gone.header("a3-version")),
        (Some("true"), deleted.header("a3-version"))
    );
    for old in [&first, &etag(&deleted), "*"] {
        refused(&write_with_retries(&node, "PUT", "/kv/k", &[("if-match", old)], "2").await, None);
    }

    let again = write_with_retries(&node, "PUT", "/kv/k", &[ABSENT], "1").await;
    again.receipt(201, "stored");
    assert!(etag(&again) > etag(&deleted), "{again:?}");
    refused(
        &write_with_retries(&node, "PUT", "/kv/k", &[("if-match", &first)], "2").await,
        Some(&etag(&again)),
    );
}

#[tokio::test]
async fn failed_condition_returns_the_value_on_request() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let put = node.request("PUT", "/kv/k", &[("content-type", "text/html")], "<b>now</b>").await;
    let headers = [ABSENT, ("prefer", "return=representation")];
    wait_for_next_second().await;

    for method in ["PUT", "DELETE"] {
        let refused = write_with_retries(&node, method, "/kv/k", &headers, "").await;
        assert_eq!((refused.status, &refused.body[..]), (412, &b"<b>now</b>"[..]));
        let got = node.get("/kv/k").await;
        let same = ["content-type", "etag", "a3-version", "last-modified"];
        let same = same.into_iter().chain(["x-content-type-options", "content-security-policy"]);
        for name in same {
            assert_eq!(refused.header(name), got.header(name), "{name}");
        }
        assert_eq!(
            (refused.header("etag"), refused.header("cache-control")),
            (put.header("etag"), Some("no-store"))
        );
        assert_eq!(refused.header("preference-applied"), Some("return=representation"));
        assert!(refused.header("x-request-id").is_some());
    }

    let none = [("if-match", "*"), ("prefer", "return=representation")];
    refused(&write_with_retries(&node, "PUT", "/kv/none", &none, "1").await, None);
}

#[tokio::test]
async fn repeated_idempotency_key_returns_the_first_result() {
    let cluster = Cluster::of_three().await;
    let once = ("idempotency-key", "order-17");
    let first = write_with_retries(&cluster.at(1), "PUT", "/kv/k", &[once], "1").await;
    first.receipt(201, "stored");
    let later =
        write_with_retries(&cluster.at(2), "PUT", "/kv/k", &[("if-match", &etag(&first))], "2")
            .await;
    later.receipt(200, "stored");

    for node in 1..=3 {
        let again = write_with_retries(&cluster.at(node), "PUT", "/kv/k", &[once], "1").await;
        again.receipt(201, "stored");
        assert_eq!(etag(&again), etag(&first), "the first result, although the value has changed");
    }
    assert_eq!(cluster.at(3).get("/kv/k?consistency=linearizable").await.body, "2");

    let others: [(&str, Headers<'_>, &str); 4] = [
        ("PUT", &[], "9"),
        ("PUT", &[ABSENT], "1"),
        ("PUT", &[("content-type", "text/plain")], "1"),
        ("DELETE", &[], ""),
    ];
    for (method, headers, body) in others {
        let other =
            write_with_retries(&cluster.at(1), method, "/kv/k", &[&[once], headers].concat(), body)
                .await;
        let problem = other.problem(422, "idempotency-key-reused");
        assert_eq!(
            (&problem["outcome"], &problem["retryable"]),
            (&"not_applied".into(), &false.into())
        );
    }
    write_with_retries(&cluster.at(1), "PUT", "/kv/other", &[once], "9")
        .await
        .receipt(201, "stored");
}

#[tokio::test]
async fn idempotency_key_remembers_a_failed_condition() {
    let cluster = Cluster::of_three().await;
    let named = [ABSENT, ("idempotency-key", "try-1"), ("prefer", "return=representation")];
    let first = etag(&write_with_retries(&cluster.at(1), "PUT", "/kv/k", &[ABSENT], "1").await);

    let refusal = write_with_retries(&cluster.at(1), "PUT", "/kv/k", &named, "2").await;
    assert_eq!(
        (refusal.status, etag(&refusal), &refusal.body[..]),
        (412, first.clone(), &b"1"[..])
    );

    write_with_retries(&cluster.at(2), "DELETE", "/kv/k", &[("if-match", &first)], "")
        .await
        .receipt(200, "deleted");
    let again = write_with_retries(&cluster.at(3), "PUT", "/kv/k", &named, "2").await;
    refused(&again, Some(&first));
    cluster.at(3).get("/kv/k?consistency=linearizable").await.problem(404, "no-such-key");
}

#[tokio::test]
async fn invalid_idempotency_keys_are_rejected() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let long = "k".repeat(256);
    for key in ["", "a b", &long] {
        let problem = node
            .request("PUT", "/kv/k", &[("idempotency-key", key)], "1")
            .await
            .problem(400, "bad-request");
        assert_eq!(problem["outcome"], "not_applied", "{key}");
    }

    let twice = [("idempotency-key", "a"), ("idempotency-key", "a")];
    node.request("PUT", "/kv/k", &twice, "1").await.problem(400, "bad-request");
    let read = node.request("GET", "/kv/k", &twice, "").await;
    read.problem(404, "no-such-key");
}

#[tokio::test]
async fn conditional_writes_reject_the_levels_one_and_all() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    for named in [ABSENT, ("if-match", "*"), ("idempotency-key", "a")] {
        for level in ["one", "all"] {
            let response =
                node.request("PUT", &format!("/kv/k?consistency={level}"), &[named], "1").await;
            let problem = response.problem(400, "bad-parameters");
            assert_eq!(
                (&problem["parameters"][0]["name"], &problem["outcome"]),
                (&"consistency".into(), &"not_applied".into())
            );
            assert!(problem["detail"].as_str().unwrap().contains("linearizable"), "{problem}");
        }
    }
    node.get("/kv/k").await.problem(404, "no-such-key");

    for level in ["quorum", "linearizable"] {
        let path = format!("/kv/{level}?consistency={level}");
        let receipt = node.request("PUT", &path, &[ABSENT], "1").await.receipt(201, "stored");
        assert_eq!(receipt["consistency"], "linearizable");
    }
}

#[tokio::test]
async fn reads_support_conditions() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let now = etag(&node.put("/kv/k", "1").await);
    let weak = format!("W/{now}");
    let past = "Sun, 06 Nov 1994 08:49:37 GMT";
    let future = "Fri, 01 Jan 2100 00:00:00 GMT";

    let cases: [(Headers<'_>, u16); 11] = [
        (&[("if-match", &now)], 200),
        (&[("if-match", "*")], 200),
        (&[("if-match", &weak)], 200),
        (&[("if-match", "\"other\"")], 412),
        (&[("if-unmodified-since", past)], 412),
        (&[("if-unmodified-since", future)], 200),
        (&[("if-match", &now), ("if-unmodified-since", past)], 200),
        (&[("if-match", &now), ("if-none-match", &weak)], 304),
        (&[("if-modified-since", future)], 304),
        (&[("if-modified-since", past)], 200),
        (&[("if-none-match", "\"other\""), ("if-modified-since", future)], 200),
    ];
    for (headers, status) in cases {
        for method in ["GET", "HEAD"] {
            let response = node.request(method, "/kv/k", headers, "").await;
            assert_eq!(
                (response.status, etag(&response)),
                (status, now.clone()),
                "{method} {headers:?}"
            );
            if (method, status) == ("GET", 412) {
                assert_eq!(assert_condition_failed(&response, Some(&now)).get("outcome"), None);
            }
        }
    }

    for broken in ["other", "\"a", "", "*, \"a\""] {
        node.request("GET", "/kv/k", &[("if-none-match", broken)], "")
            .await
            .problem(400, "bad-request");
    }
    // A missing key returns 404, even with a condition.
    node.request("GET", "/kv/none", &[("if-match", "*")], "").await.problem(404, "no-such-key");
}

/// Writes a number, and retries once if the outcome is unknown. That happens on a busy machine,
/// where a node may appear slow and a second one then proposes too.
async fn put_if(node: &Client, key: &str, condition: (&str, &str), number: u32) -> Response {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string();
    let path = format!("/kv/{key}?timeout=30s");
    let headers = [condition, ("idempotency-key", &id)];
    let put = || node.request("PUT", &path, &headers, number.to_string());
    let response = put().await;
    if response.status == 504 { put().await } else { response }
}

#[tokio::test]
async fn concurrent_creates_have_one_winner() {
    let cluster = Cluster::start(3, Setup { rf: 3, ..Setup::default() }).await;
    cluster.all_reachable().await;

    let mut attempts = JoinSet::new();
    for i in 0..60u16 {
        let node = cluster.at(i % 3 + 1);
        attempts.spawn(async move { (put_if(&node, "lock", ABSENT, i.into()).await.status, i) });
    }
    let outcomes = attempts.join_all().await;

    let winners: Vec<u16> =
        outcomes.iter().filter(|(status, _)| *status == 201).map(|(_, i)| *i).collect();
    assert_eq!(winners.len(), 1, "{outcomes:?}");
    assert!(outcomes.iter().all(|(status, _)| [201, 409, 412].contains(status)), "{outcomes:?}");
    assert_eq!(
        cluster.at(1).get("/kv/lock?consistency=linearizable").await.body,
        winners[0].to_string()
    );
}

/// Adds one to the counter. Returns false if another client changed it first.
async fn increment(node: &Client) -> bool {
    let read = node.get("/kv/counter?consistency=linearizable&timeout=30s").await;
    assert_eq!(read.status, 200, "{read:?}");
    let next = str::from_utf8(&read.body).unwrap().parse::<u32>().unwrap() + 1;
    let unchanged = ("if-match", read.header("etag").unwrap());
    let response = put_if(node, "counter", unchanged, next).await;
    assert!([200, 409, 412].contains(&response.status), "{response:?}");
    response.status == 200
}

#[tokio::test]
async fn concurrent_increments_are_all_counted() {
    let cluster = Cluster::start(3, Setup { rf: 3, ..Setup::default() }).await;
    cluster.all_reachable().await;
    write_with_retries(&cluster.at(1), "PUT", "/kv/counter", &[ABSENT], "0")
        .await
        .receipt(201, "stored");

    let mut clients = JoinSet::new();
    for i in 0..12u16 {
        let node = cluster.at(i % 3 + 1);
        clients.spawn(async move {
            let mut done = 0;
            while done < 5 {
                done += u16::from(increment(&node).await);
            }
        });
    }
    clients.join_all().await;

    assert_eq!(cluster.at(2).get("/kv/counter?consistency=linearizable").await.body, "60");
}
