//! Requests that fail with an error, and write nothing.

use crate::harness::Cluster;
use crate::support::client::{Client, Response};

/// Checks that a write failed with this problem, and returns the problem.
async fn assert_rejected(
    node: &Client,
    response: Response,
    status: u16,
    code: &str,
) -> serde_json::Value {
    let problem = response.problem(status, code);
    assert_eq!(
        (&problem["outcome"], &problem["retryable"]),
        (&"not_applied".into(), &false.into()),
        "{problem}"
    );

    let help_page = node.get(problem["type"].as_str().unwrap()).await;
    assert_eq!(help_page.status, 200, "{help_page:?}");
    assert!(help_page.header("content-type").unwrap().starts_with("text/html"), "{help_page:?}");
    problem
}

async fn assert_never_written(node: &Client, path: &str) {
    let got = node.get(path).await;
    got.problem(404, "no-such-key");
    assert_eq!(got.header("a3-version"), None, "no tombstone either");
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/fits", vec![7; 1024 * 1024]).await.receipt(201, "stored");
    let response = node.put("/kv/large", vec![7; 1024 * 1024 + 1]).await;
    let problem = assert_rejected(&node, response, 413, "value-too-large").await;
    assert!(problem["detail"].as_str().unwrap().contains("1048576"), "{problem}");
    assert_never_written(&node, "/kv/large").await;

    let longest = format!("/kv/{}", "k".repeat(1024));
    let longer = format!("/kv/{}", "k".repeat(1025));
    node.put(&longest, "1").await.receipt(201, "stored");
    let response = node.put(&longer, "1").await;
    assert_rejected(&node, response, 414, "key-too-long").await;
    node.get(&longer).await.problem(414, "key-too-long");

    let encoded = format!("/kv/{}", "%6B".repeat(1024));
    assert_eq!(node.get(&encoded).await.body, "1", "the limit counts decoded bytes");
    node.get(&format!("/kv/{}", "%6B".repeat(2800))).await.problem(414, "uri-too-long");
    let header = "v".repeat(16 * 1024);
    node.request("GET", "/livez", &[("x-long", &header)], "")
        .await
        .problem(431, "headers-too-large");
}

#[tokio::test]
async fn invalid_keys_and_parameters_are_rejected() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for path in ["/kv/", "/kv/%", "/kv/%4", "/kv/%zz", "/kv/a%2"] {
        let response = node.put(path, "1").await;
        assert_rejected(&node, response, 400, "bad-key").await;
        node.get(path).await.problem(400, "bad-key");
    }

    let queries = [
        ("consistency=most", "consistency"),
        ("consistency=", "consistency"),
        ("timeout=1h", "timeout"),
        ("timeout=49ms", "timeout"),
        ("timeout=5", "timeout"),
        ("consistency=one&consistency=all", "consistency"),
        ("consistensy=one", "consistensy"),
        ("timeout=%zz", "timeout"),
        ("view=record", "view"),
    ];
    for (query, parameter) in queries {
        let response = node.put(&format!("/kv/k?{query}"), "1").await;
        let problem = assert_rejected(&node, response, 400, "bad-parameters").await;
        assert_eq!(problem["parameters"][0]["name"], parameter, "{problem}");
        assert_rejected(&node, node.delete(&format!("/kv/k?{query}")).await, 400, "bad-parameters")
            .await;
    }
    assert_never_written(&node, "/kv/k").await;

    let all = node
        .get("/kv/k?view=x&timeout=x&consistency=x&wait=x")
        .await
        .problem(400, "bad-parameters");
    let mut listed: Vec<_> =
        all["parameters"].as_array().unwrap().iter().map(|p| p["name"].as_str().unwrap()).collect();
    listed.sort_unstable();
    assert_eq!(listed, ["consistency", "timeout", "view", "wait"]);

    for path in [
        "/livez?x",
        "/readyz?verbose=1",
        "/cluster?x=1",
        "/cluster/placement",
        "/cluster/placement?key=%f",
    ] {
        node.get(path).await.problem(400, "bad-parameters");
    }
    node.get("/cluster/placement?key=").await.problem(400, "bad-key");
}

#[tokio::test]
async fn unknown_routes_and_methods_return_problems() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for path in
        ["/nowhere", "/KV/k", "/cluster/", "/problems/none", "/swagger-ui/none.js", "//kv/k"]
    {
        node.get(path).await.problem(404, "no-such-page");
    }

    for method in ["POST", "BREW"] {
        let response = node.request(method, "/kv/k", &[], "1").await;
        let allow = response.header("allow").unwrap().to_owned();
        assert!(
            ["GET", "HEAD", "PUT", "PATCH", "DELETE"].iter().all(|m| allow.contains(m)),
            "{allow}"
        );
        assert_rejected(&node, response, 405, "method-not-allowed").await;
    }

    for path in ["/cluster", "/livez", "/metrics", "/openapi.json", "/hints"] {
        let response = node.put(path, "1").await;
        assert_rejected(&node, response, 405, "method-not-allowed").await;
    }
    assert_never_written(&node, "/kv/k").await;
}

#[tokio::test]
async fn unsupported_content_headers_are_rejected() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let etag = node.put("/kv/old", "1").await.header("etag").unwrap().to_owned();

    let response = node.request("PUT", "/kv/new", &[("content-encoding", "gzip")], "2").await;
    assert_rejected(&node, response, 415, "unsupported-encoding").await;
    let response = node.request("PUT", "/kv/new", &[("content-range", "bytes 0-1/2")], "2").await;
    assert_rejected(&node, response, 400, "bad-request").await;

    assert_never_written(&node, "/kv/new").await;
    assert_eq!(node.get("/kv/old").await.header("etag"), Some(etag.as_str()));
}

#[tokio::test]
async fn wrong_method_names_the_right_one() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for (response, detail) in [
        (node.post("/kv/a", "1").await, "POST is not allowed here; use PUT"),
        (node.put("/import", "").await, "PUT is not allowed here; use POST"),
        (node.get("/batch").await, "GET is not allowed here; use POST"),
    ] {
        assert_eq!(response.problem(405, "method-not-allowed")["detail"], detail);
    }
}
