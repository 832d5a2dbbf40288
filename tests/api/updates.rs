//! Updates: counters, merges, and writes that keep the expiry time.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::support::client::{Client, Response};

const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");

async fn patch(node: &Client, path: &str) -> Response {
    node.request("PATCH", path, &[], "").await
}

pub(crate) async fn merge(node: &Client, path: &str, patch: &str) -> Response {
    node.request("PATCH", path, &[MERGE], patch.to_owned()).await
}

#[tokio::test]
async fn concurrent_additions_get_each_sum_once_up_to_the_bound() {
    let cluster = Cluster::of_three().await;
    let nodes = [1, 2, 3].map(|number| cluster.at(number));
    let responses = join_all((0..120).map(|n| patch(&nodes[n % 3], "/kv/n?add=1&max=100"))).await;

    let (refused, added): (Vec<_>, Vec<_>) = responses.iter().partition(|a| a.status == 409);
    let mut sums = Vec::from_iter(added.iter().map(|a| a.json()["value"].as_i64().unwrap()));
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=100));
    assert_eq!(added.iter().filter(|response| response.status == 201).count(), 1);
    for response in refused {
        assert_eq!(response.problem(409, "out-of-range")["outcome"], "not_applied");
    }

    let got = nodes[0].get("/kv/n").await;
    assert_eq!((&got.body[..], got.header("content-type")), (&b"100"[..], Some("text/plain")));
}

#[tokio::test]
async fn addition_needs_a_number_and_a_sum_within_its_bounds() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for (value, query, expected) in [
        (" 41\n", "add=1", Ok(42)),
        ("1", "add=-3&min=-2&max=-2", Ok(-2)),
        ("9223372036854775806", "add=1", Ok(i64::MAX)),
        ("9223372036854775807", "add=1", Err((409, "out-of-range"))),
        ("0", "add=-1&min=0", Err((409, "out-of-range"))),
        ("1.5", "add=1", Err((409, "not-a-number"))),
        ("", "add=1", Err((409, "not-a-number"))),
        ("1", "add=1&min=2&max=1", Err((400, "bad-parameters"))),
        ("1", "add=1.5", Err((400, "bad-parameters"))),
        ("1", "add=9223372036854775808", Err((400, "bad-parameters"))),
        ("1", "max=1&ttl=1h", Err((400, "bad-parameters"))),
        ("1", "add=1&consistency=one", Err((400, "bad-parameters"))),
    ] {
        let before = node.put("/kv/n?consistency=linearizable", value).await;
        let response = patch(&node, &format!("/kv/n?{query}")).await;
        let after = node.get("/kv/n").await;

        match expected {
            Ok(sum) => {
                assert_eq!(response.receipt(200, "added")["value"], sum, "{query}");
                assert_eq!(after.body, sum.to_string());
            }
            Err((status, code)) => {
                response.problem(status, code);
                assert_eq!(after.header("etag"), before.header("etag"), "{query}");
            }
        }
    }
}

#[tokio::test]
async fn merge_keeps_what_the_patch_does_not_name() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let created = merge(&node, "/kv/j", r#"{"a":1,"b":null}"#).await.receipt(201, "merged");
    assert_eq!(created["value"], json!({"a": 1}));
    assert_eq!(node.get("/kv/j").await.header("content-type"), Some("application/json"));

    let nested = |levels| format!("{}1{}", r#"{"a":"#.repeat(levels), "}".repeat(levels));
    let text = |bytes| format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes));
    let large = r#"{"z":123456789012345678901234567890,"a":{"b":1}}"#;
    let merged = r#"{"z":123456789012345678901234567890,"a":{"c":0.10}}"#;
    for (value, patch, expected) in [
        (large, r#"{"a":{"b":null,"c":0.10}}"#, Ok(merged)),
        (r#"{"a":1}"#, "[1]", Ok("[1]")),
        ("{}", &nested(64), Ok(&nested(64))),
        ("{}", &text(70_000), Ok(&text(70_000))),
        ("{}", &nested(65), Err((400, "bad-request"))),
        ("{}", "{", Err((400, "bad-request"))),
        ("text", "{}", Err((409, "not-json"))),
        (&text(600_000), &text(600_000).replace('a', "b"), Err((413, "value-too-large"))),
    ] {
        node.put("/kv/j?consistency=linearizable", value.to_owned()).await;
        let response = merge(&node, "/kv/j", patch).await;
        match expected {
            Ok(new) => {
                let has_value = response.receipt(200, "merged").get("value").is_some();
                assert_eq!(has_value, new.len() <= 64 * 1024);
            }
            Err((status, code)) => drop(response.problem(status, code)),
        }
        assert_eq!(node.get("/kv/j").await.body, expected.unwrap_or(value));
    }
}

#[tokio::test]
async fn updates_keep_the_expiry_time_and_take_conditions() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    let expiry = async |path| node.get(path).await.header("a3-expires-at").map(str::to_owned);

    patch(&node, "/kv/k?add=1&ttl=1h").await.receipt(201, "added");
    let first = expiry("/kv/k").await;
    assert!(first.is_some());
    let refused = patch(&node, "/kv/k?add=1&max=1").await;
    assert_eq!((refused.status, refused.header("a3-expires-at")), (409, first.as_deref()));

    for (method, query, headers, body) in [
        ("PATCH", "add=1&ttl=2h", &[][..], ""),
        ("PUT", "ttl=keep", &[], "{}"),
        ("PATCH", "ttl=2h", &[MERGE], r#"{"a":1}"#),
    ] {
        let etag = node.get("/kv/k").await.header("etag").unwrap().to_owned();
        let path = format!("/kv/k?{query}");
        let headers = [headers, &[("if-match", &etag)]].concat();
        let receipt = cluster.at(2).request(method, &path, &headers, body).await.json();
        assert_eq!(receipt["consistency"], "linearizable", "{query}");
        cluster
            .at(3)
            .request(method, &path, &headers, body)
            .await
            .problem(412, "precondition-failed");
        assert_eq!(expiry("/kv/k").await, first, "{query}");
    }

    node.put("/kv/k?ttl=none", "1").await.receipt(200, "stored");
    patch(&node, "/kv/k?add=1&ttl=1h").await.receipt(200, "added");
    node.put("/kv/new?ttl=keep", "1").await.receipt(201, "stored");
    assert_eq!((expiry("/kv/k").await, expiry("/kv/new").await), (None, None));
}

#[tokio::test]
async fn retry_returns_the_original_result_at_every_node() {
    let cluster = Cluster::of_three().await;
    let patch_once = async |number, name, query| {
        let path = format!("/kv/n?{query}");
        cluster.at(number).request("PATCH", &path, &[("idempotency-key", name)], "").await
    };

    for number in 1..=3 {
        assert_eq!(patch_once(number, "a", "add=5").await.receipt(201, "added")["value"], 5);
        patch_once(number, "b", "add=1&max=5").await.problem(409, "out-of-range");
        patch(&cluster.at(number), "/kv/n?add=-1").await.receipt(200, "added");
    }

    for other in ["add=6", "add=5&max=9"] {
        patch_once(1, "a", other).await.problem(422, "idempotency-key-reused");
    }
    assert_eq!(cluster.at(1).get("/kv/n").await.body, "2");

    let node = cluster.at(1);
    let once = [MERGE, ("idempotency-key", "c")];
    let first = node.request("PATCH", "/kv/j", &once, "{}").await.receipt(201, "merged");
    let again = node.request("PATCH", "/kv/j", &once, "{}").await.receipt(201, "merged");
    assert_eq!((&again["version"], again.get("value")), (&first["version"], None));
}

#[tokio::test]
async fn batch_runs_updates_in_their_order() {
    let cluster = Cluster::of_three().await;
    // The operation, its expected status, the value in its receipt, and whether that expires.
    let cases = json!([
        [{"op": "add", "key": "n"}, 201, 1, false],
        [{"op": "touch", "key": "n", "ttl": "1h"}, 200, null, true],
        [{"op": "add", "key": "n", "add": -3, "min": -2}, 200, -2, true],
        [{"op": "add", "key": "n", "add": 3, "max": 0}, 409, null, false],
        [{"op": "put", "key": "n", "value": "7", "ttl": "keep"}, 200, null, true],
        [{"op": "put", "key": "n", "value": "8", "ttl": "none"}, 200, null, false],
        [{"op": "merge", "key": "j", "value": {"a": 1}, "ttl": "1h"}, 201, {"a": 1}, true],
        [{"op": "merge", "key": "j", "value": "{\"b\":2}"}, 200, {"a": 1, "b": 2}, true],
        [{"op": "add", "key": "j"}, 409, null, false],
        [{"op": "touch", "key": "absent", "ttl": "1h"}, 404, null, false],
        [{"op": "touch", "key": "n"}, 400, null, false],
        [{"op": "merge", "key": "j", "value": "{"}, 400, null, false],
        [{"op": "add", "key": "n", "min": 1, "max": 0}, 400, null, false],
    ]);

    let cases = cases.as_array().unwrap();
    let ops: Vec<&Value> = cases.iter().map(|case| &case[0]).collect();
    let done = cluster.at(1).post("/batch", json!({ "ops": ops }).to_string()).await.json();
    for (index, case) in cases.iter().enumerate() {
        let result = &done["results"][index];
        let value = &result["receipt"]["value"];
        let expiry = &result["receipt"]["expires_at_ms"];
        assert_eq!(&json!([case[0], result["status"], value, expiry.is_u64()]), case, "{result}");
    }
}

#[tokio::test]
async fn patch_changes_nothing_when_its_body_and_its_type_disagree() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let before = node.put("/kv/j", "1").await;

    merge(&node, "/kv/j", "").await.problem(400, "bad-request");
    for path in ["/kv/j", "/kv/j?ttl=1h"] {
        let json_patch = r#"[{"op":"remove","path":"/a"}]"#;
        let json = [("content-type", "application/json")];
        for (headers, body) in [(&json[..], json_patch), (&json, "2"), (&[], "{}")] {
            let response = node.request("PATCH", path, headers, body).await;
            response.problem(415, "unsupported-patch");
            assert_eq!(response.header("accept-patch"), Some(MERGE.1));
        }
    }

    merge(&node, "/kv/j?add=1", r#"{"a":1}"#).await.problem(400, "bad-request");
    assert_eq!(node.get("/kv/j").await.header("etag"), before.header("etag"));
}
