//! Cross-origin requests are rejected unless their origin is configured.

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response};

const APP_ORIGIN: &str = "https://app.example";
const FOREIGN_ORIGIN: &str = "https://evil.example";

async fn preflight(node: &Client, origin: &str) -> Response {
    let headers = [
        ("origin", origin),
        ("access-control-request-method", "PUT"),
        ("access-control-request-headers", "content-type"),
    ];
    node.request("OPTIONS", "/kv/k", &headers, "").await
}

async fn write(node: &Client, origin: &str) -> Response {
    node.request("PUT", "/kv/k", &[("origin", origin), ("sec-fetch-site", "cross-site")], "1").await
}

#[tokio::test]
async fn only_configured_origins_may_use_the_api() {
    let mut setup = Setup::default();
    setup.http.cors_origins = vec![APP_ORIGIN.into()];
    let cluster = Cluster::start(1, setup).await;
    let node = cluster.at(1);

    let allowed = preflight(&node, APP_ORIGIN).await;
    assert!((200..300).contains(&allowed.status), "{allowed:?}");
    assert_eq!(allowed.header("access-control-allow-origin"), Some(APP_ORIGIN));
    assert!(allowed.header("access-control-allow-methods").unwrap().contains("PUT"), "{allowed:?}");
    assert!(
        allowed.header("access-control-allow-headers").unwrap().contains("content-type"),
        "{allowed:?}"
    );

    let written = write(&node, APP_ORIGIN).await;
    written.receipt(201, "stored");
    assert_eq!(written.header("access-control-allow-origin"), Some(APP_ORIGIN));
    let exposed = written.header("access-control-expose-headers").unwrap();
    assert!(["etag", "retry-after"].iter().all(|name| exposed.contains(name)), "{written:?}");

    let missing = node.request("GET", "/kv/none", &[("origin", APP_ORIGIN)], "").await;
    missing.problem(404, "no-such-key");
    assert_eq!(
        missing.header("access-control-allow-origin"),
        Some(APP_ORIGIN),
        "a page must see why it failed"
    );

    assert_eq!(preflight(&node, FOREIGN_ORIGIN).await.header("access-control-allow-origin"), None);
    write(&node, FOREIGN_ORIGIN).await.problem(403, "cross-site");
    assert_eq!(
        node.request("GET", "/kv/k", &[("origin", FOREIGN_ORIGIN)], "")
            .await
            .header("access-control-allow-origin"),
        None
    );
}

#[tokio::test]
async fn other_origins_are_rejected_by_default() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    let refused = preflight(&node, APP_ORIGIN).await;
    assert!(
        !refused.headers.keys().any(|name| name.as_str().starts_with("access-control-")),
        "{refused:?}"
    );

    let problem = write(&node, APP_ORIGIN).await.problem(403, "cross-site");
    assert_eq!(problem["outcome"], "not_applied");
    node.get("/kv/k").await.problem(404, "no-such-key");

    let own = format!("http://{}", cluster.client_address(1));
    node.request("PUT", "/kv/k", &[("origin", &own), ("sec-fetch-site", "same-origin")], "1")
        .await
        .receipt(201, "stored");
}
