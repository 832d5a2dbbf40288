//! The headers that proxies, caches and browsers rely on.

use crate::harness::Cluster;

/// A CDN may keep a response without `Cache-Control` for a day.
#[tokio::test]
async fn every_response_says_whether_it_may_be_stored() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let put = node.put("/kv/k", "v").await;
    let mut responses = vec![("PUT", put), ("HEAD", node.request("HEAD", "/kv/k", &[], "").await)];
    for path in [
        "/",
        "/kv",
        "/kv/k",
        "/kv/k?view=record",
        "/kv/none",
        "/export",
        "/cluster",
        "/cluster/health",
        "/cluster/ring",
        "/cluster/events",
        "/cluster/convergence",
        "/operations",
        "/hints",
        "/tombstones",
        "/livez",
        "/metrics",
        "/openapi.json",
        "/swagger-ui/",
        "/problems/unavailable",
        "/nowhere",
    ] {
        responses.push((path, node.get(path).await));
    }

    for (what, response) in responses {
        let rule = response.header("cache-control");
        assert!(matches!(rule, Some("no-store" | "no-cache")), "{what}: {rule:?}");
    }
}

#[tokio::test]
async fn event_streams_are_not_buffered_by_proxies() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let repair = node.post("/repair", "").await;
    let operation = format!("{}/events", repair.header("location").unwrap());

    for path in ["/watch", "/cluster/events", &operation] {
        let stream = node.open(path, &[("accept", "text/event-stream")]).await;
        let headers = ["content-type", "x-accel-buffering", "cache-control"]
            .map(|name| stream.headers().get(name).and_then(|value| value.to_str().ok()));
        assert_eq!(headers, [Some("text/event-stream"), Some("no"), Some("no-cache")], "{path}");
    }
}

#[tokio::test]
async fn rejected_encoding_names_the_accepted_one() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let encoded = node.request("PUT", "/kv/k", &[("content-encoding", "gzip")], "v").await;
    encoded.problem(415, "unsupported-encoding");
    assert_eq!(encoded.header("accept-encoding"), Some("identity"));
}

/// URLs treat `%2e%2e` as `..`, so a client may drop such a key from the path.
#[tokio::test]
async fn batch_stores_keys_that_urls_cannot_name() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for key in [".", ".."] {
        let put = format!(r#"{{"ops":[{{"op":"put","key":"{key}","value":"dots"}}]}}"#);
        assert_eq!(node.post("/batch", put).await.status, 200);
        assert_eq!(node.get(&format!("/kv/{key}")).await.body, "dots");
    }
}
