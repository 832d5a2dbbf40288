//! Five nodes with two of them down: what fails at `quorum`, and what still works at `one`.

use serde_json::{Value, json};

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, names};
use crate::support::waiting::eventually;

const KEYS: usize = 60;

/// Stores the keys on all their replicas, and then stops n4 and n5.
async fn without_two_of_five(rf: u8) -> Cluster {
    let mut cluster = Cluster::start(5, Setup { rf, ..Setup::default() }).await;
    cluster.all_reachable().await;
    let node = cluster.at(1);
    for number in 0..KEYS {
        node.put(&format!("/kv/k{number}?consistency=all"), "v").await.receipt(201, "stored");
    }

    cluster.stop(4).await;
    cluster.stop(5).await;
    eventually("both nodes are reported as down", async || {
        let health = node.get("/cluster/health").await.json();
        (health["members_down"] == json!(["n4", "n5"])).then_some(())
    })
    .await;
    cluster
}

/// Returns a stored key whose home replicas and group's fallback satisfy the condition.
async fn find_key(node: &Client, is_wanted: impl Fn(&[&str], &[&str]) -> bool) -> String {
    for key in (0..KEYS).map(|number| format!("k{number}")) {
        let placement = node.get(&format!("/cluster/placement?key={key}")).await.json();
        if is_wanted(&names(&placement["home_replicas"]), &names(&placement["group_fallbacks"])) {
            return key;
        }
    }
    panic!("no key has such a placement");
}

fn has_both_dead_nodes(homes: &[&str], _: &[&str]) -> bool {
    homes.contains(&"n4") && homes.contains(&"n5")
}

/// Waits until a request without a body is refused, and returns the reason.
async fn refusal(node: &Client, method: &str, path: &str) -> String {
    let problem = eventually("the request is refused", async || {
        let response = node.request(method, path, &[], "").await;
        (response.status == 503).then(|| response.problem(503, "unavailable"))
    });
    detail(&problem.await).to_owned()
}

fn detail(problem: &Value) -> &str {
    problem["detail"].as_str().unwrap()
}

#[tokio::test]
async fn three_copies_serve_every_key_at_one() {
    let cluster = without_two_of_five(3).await;
    let node = cluster.at(1);
    let key = find_key(&node, has_both_dead_nodes).await;
    let path = format!("/kv/{key}");

    for (method, path) in [("GET", &*path), ("PUT", &path), ("GET", "/kv"), ("GET", "/export")] {
        let text = refusal(&node, method, path).await;
        assert!(text.contains("n4, n5"), "{method} {path}: {text}");
        assert!(text.contains("?consistency=one"), "{method} {path}: {text}");
    }
    let batch = json!({"ops": [{"op": "get", "key": key}]}).to_string();
    let results = node.post("/batch", batch).await.json();
    assert!(detail(&results["results"][0]["problem"]).contains("?consistency=one"), "{results}");
    let conditional = node.request("PUT", &path, &[("if-match", "*")], "").await;
    assert!(!detail(&conditional.problem(503, "unavailable")).contains("consistency=one"));

    assert_eq!(node.get(&format!("{path}?consistency=one")).await.body, "v");
    node.put(&format!("{path}?consistency=one"), "w").await.receipt(200, "stored");
    assert_eq!(count_keys(&node, "/kv?consistency=one&limit=7").await, KEYS);
    let export = node.get("/export?consistency=one").await.body;
    let last_line = std::str::from_utf8(&export).unwrap().lines().last().unwrap();
    let end = json!({"end": {"keys": KEYS, "damaged": 0, "strict": false, "covered": false}});
    assert_eq!(serde_json::from_str::<Value>(last_line).unwrap(), end);

    let health = node.get("/cluster/health").await.json();
    assert_eq!(health["status"], "unavailable");
    assert_eq!(health["slots_without_replicas"], 0);
}

/// Counts the keys of a listing by following its `Link` headers.
async fn count_keys(node: &Client, first_page: &str) -> usize {
    let mut path = first_page.to_owned();
    let mut count = 0;
    loop {
        let page = node.get(&path).await;
        count += page.json()["items"].as_array().unwrap().len();
        let Some(link) = page.header("link") else { return count };
        path = link[1..link.find('>').unwrap()].to_owned();
    }
}

#[tokio::test]
async fn two_copies_name_the_fallback_and_advise_one_only_where_it_works() {
    let cluster = without_two_of_five(2).await;
    let node = cluster.at(1);
    let lacks_fallback =
        find_key(&node, |homes, fallbacks| homes.contains(&"n4") && fallbacks == ["n5"]).await;
    let lacks_homes = find_key(&node, has_both_dead_nodes).await;

    for method in ["GET", "PUT"] {
        let text = refusal(&node, method, &format!("/kv/{lacks_fallback}")).await;
        assert!(text.contains("missing n4, and the fallback n5"), "{text}");
        assert!(text.contains("?consistency=one"), "{text}");
    }
    for path in [&format!("/kv/{lacks_homes}"), "/kv", "/kv?consistency=one"] {
        let text = refusal(&node, "GET", path).await;
        assert!(!text.contains("consistency=one"), "{path}: {text}");
    }

    let path = format!("/kv/{lacks_homes}");
    assert!(refusal(&node, "PUT", &path).await.contains("?consistency=one"));
    assert!(node.put(&format!("{path}?consistency=one"), "w").await.status < 300);
}

#[tokio::test]
async fn listings_and_exports_accept_only_one_and_quorum() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    for path in ["/kv", "/export"] {
        assert_eq!(node.get(&format!("{path}?consistency=quorum")).await.status, 200);
        for level in ["all", "linearizable", "most"] {
            let response = node.get(&format!("{path}?consistency={level}")).await;
            let problem = response.problem(400, "bad-parameters");
            assert!(detail(&problem).contains("must be one or quorum"), "{problem}");
        }
    }
}
