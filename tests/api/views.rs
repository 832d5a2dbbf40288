//! What a node reports about itself, its cluster and its API.

use serde_json::{Value, json};

use crate::harness::{Cluster, METRICS};
use crate::support::client::names;
use crate::support::waiting::eventually;

#[tokio::test]
async fn every_node_returns_the_same_cluster_view() {
    let cluster = Cluster::of_three().await;
    let complete_view = |number: u16| {
        let node = cluster.at(number);
        async move {
            // The state of members arrives by gossip, a moment after they are ready.
            eventually("all members are reported as serving", async || {
                let view = node.get("/cluster").await.json();
                let is_serving = |m: &Value| {
                    m["state"] == "serving" && m["liveness"] == "alive" && m["reachable"] == true
                };
                view["members"].as_array().unwrap().iter().all(is_serving).then_some(view)
            })
            .await
        }
    };

    let views = [complete_view(1).await, complete_view(2).await, complete_view(3).await];
    for (i, view) in views.iter().enumerate() {
        assert_eq!(view["node"], format!("n{}", i + 1));
        assert_eq!((&view["epoch"], &view["rf"]), (&1.into(), &2.into()));
        assert_eq!(view["cluster_id"], views[0]["cluster_id"]);

        let members = view["members"].as_array().unwrap();
        for (n, member) in members.iter().enumerate() {
            assert_eq!(member["id"], format!("n{}", n + 1));
            assert_eq!(member["instance"], views[0]["members"][n]["instance"]);
            assert_eq!(member["http_address"], cluster.client_address(n as u16 + 1));
            assert_eq!(
                (&member["epoch"], &member["program"]),
                (&1.into(), &env!("CARGO_PKG_VERSION").into())
            );
        }
        let slots: u64 = members.iter().map(|m| m["slots"].as_u64().unwrap()).sum();
        assert_eq!(slots, 512, "256 slots, two home replicas each");
    }
}

#[tokio::test]
async fn placement_matches_the_ring() {
    let cluster = Cluster::of_three().await;
    let ring = cluster.at(1).get("/cluster/ring").await.json();
    assert_eq!(ring, cluster.at(3).get("/cluster/ring").await.json());
    let slots = ring["slots"].as_array().unwrap();
    assert_eq!((slots.len(), &slots[255]["slot"]), (256, &"ff".into()));

    for (number, key) in [(1, "name"), (2, "a+b"), (3, "%ff%00")] {
        let placement =
            cluster.at(number).get(&format!("/cluster/placement?key={key}")).await.json();
        let slot = placement["slot"].as_str().unwrap();
        assert!(placement["token"].as_str().unwrap().starts_with(slot), "{placement}");
        let at = usize::from_str_radix(slot, 16).unwrap();
        assert_eq!(placement["home_replicas"], slots[at]["replicas"], "{placement}");
        let mut everyone = names(&placement["home_replicas"]);
        everyone.extend(names(&placement["fallbacks"]));
        everyone.sort_unstable();
        assert_eq!(everyone, ["n1", "n2", "n3"]);
    }

    let placement = cluster.at(1).get("/cluster/placement?key=a+b").await.json();
    assert_eq!(placement["key"], "a b", "a query's plus is a space");

    let receipt = cluster.at(2).put("/kv/name", "v").await.receipt(201, "stored");
    let placement = cluster.at(1).get("/cluster/placement?key=name").await.json();
    assert_eq!(receipt["replicas"], placement["home_replicas"]);
    assert_eq!(placement.get("copies"), None);

    eventually("both home replicas report their copies", async || {
        let placement = cluster.at(1).get("/cluster/placement?key=name&copies=true").await.json();
        let copies = placement["copies"].as_array().unwrap();
        let equal = copies.iter().filter(|copy| copy["version"] == receipt["version"]);
        (equal.count() == 2).then_some(())
    })
    .await;
}

#[tokio::test]
async fn single_node_reports_that_it_is_healthy() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let health = json!({
        "status": "healthy", "slots_full": 256, "slots_at_quorum": 256, "slots_unavailable": 0, "slots_total": 256,
        "members_down": [], "hints_pending": 0,
        "slots_without_replicas": 0,
        "sick": [], "slots_uncovered": 0, "slots_without_writes": 0, "slots_without_conditions": 0,
    });
    assert_eq!(node.get("/cluster/health").await.json(), health);
    assert_eq!(node.get("/hints").await.json(), json!({"node": "n1", "pending": 0, "targets": []}));
    assert_eq!(node.get("/livez").await.json(), json!({"live": true}));
    assert_eq!(node.get("/readyz").await.json(), json!({"ready": true}));

    for path in ["/readyz?verbose", "/readyz?verbose=true"] {
        let ready = node.get(path).await;
        assert_eq!(ready.header("cache-control"), Some("no-store"));
        let checks = ready.json()["checks"].clone();
        let checks = checks.as_array().unwrap();
        assert!(checks.len() >= 3, "{checks:?}");
        assert!(checks.iter().all(|c| c["ok"] == true), "{checks:?}");
        let check_names: Vec<_> = checks.iter().map(|c| c["name"].as_str().unwrap()).collect();
        assert!(
            ["storage", "cluster"].iter().all(|name| check_names.contains(name)),
            "{check_names:?}"
        );
    }

    let metrics = node.get("/metrics").await;
    assert_eq!((metrics.status, &metrics.body[..]), (200, METRICS.as_bytes()));
    assert!(metrics.header("content-type").unwrap().starts_with("text/plain; version=0.0.4"));

    let index = node.get("/").await.json();
    assert_eq!((&index["name"], &index["node"]), (&"a3.store".into(), &"n1".into()));
    for (name, path) in index["links"].as_object().unwrap() {
        let path = path.as_str().unwrap().replace("{key}", "k");
        assert_eq!(node.get(&path).await.status, if name == "kv" { 404 } else { 200 }, "{path}");
    }
}

#[tokio::test]
async fn api_description_is_served_without_external_files() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let described = node.get("/openapi.json").await;
    assert_eq!(described.body, a3::http::openapi_json());

    for (path, item) in described.json()["paths"].as_object().unwrap() {
        // Do not read the body, because a watch never ends.
        let served =
            node.open(&path.replace("{key}", "k").replace("{code}", "internal"), &[]).await;
        assert!(served.headers().contains_key("content-type"), "{path}");
        let status = match item["get"]["operationId"].as_str() {
            Some("getValue" | "getOperation" | "getOperationEvents" | "getChange" | "getTrace") => {
                404
            }
            Some("getState") => 404,
            Some(_) if path.contains("{node}") => 404,
            Some("getPlacement") => 400,
            Some(_) => 200,
            None => 405,
        };
        assert_eq!(served.status(), status, "{path}");
    }

    let page = node.get("/swagger-ui/").await;
    assert_eq!(page.status, 200, "{page:?}");
    assert!(page.header("content-type").unwrap().starts_with("text/html"), "{page:?}");
    let text = std::str::from_utf8(&page.body).unwrap();
    assert!(!text.contains("://"), "the page loads from elsewhere: {text}");

    for path in ["/swagger-ui", "/docs"] {
        let moved = node.get(path).await;
        assert_eq!((moved.status, moved.header("location")), (303, Some("swagger-ui/")), "{path}");
    }
    for asset in ["swagger-ui.css", "swagger-ui-bundle.js", "start.js", "style.css"] {
        assert_eq!(node.get(&format!("/swagger-ui/{asset}")).await.status, 200, "{asset}");
    }
}

#[tokio::test]
async fn json_is_compressed_and_values_never_are() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let accepting = [("accept-encoding", "gzip")];
    for path in ["/cluster/ring", "/openapi.json"] {
        let plain = node.get(path).await;
        assert_eq!(plain.header("content-encoding"), None, "{path}");
        let compressed = node.request("GET", path, &accepting, "").await;
        assert_eq!(compressed.header("content-encoding"), Some("gzip"), "{path}");
        assert!(compressed.body.starts_with(&[0x1f, 0x8b]), "{path}");
        assert!(compressed.body.len() < plain.body.len() / 2, "{path}");
        assert!(compressed.header("vary").unwrap().contains("accept-encoding"), "{compressed:?}");
    }

    let json = vec![b' '; 10_000];
    for kind in ["application/json", "text/plain"] {
        node.request("PUT", "/kv/k", &[("content-type", kind)], json.clone()).await;
        let value = node.request("GET", "/kv/k", &accepting, "").await;
        assert_eq!(
            (value.header("content-encoding"), value.body.len()),
            (None, json.len()),
            "{kind}"
        );
        assert_eq!(value.header("content-length"), Some("10000"), "{kind}");
    }
}
