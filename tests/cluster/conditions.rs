//! Conditional writes with two copies, while one node is dead.

use crate::assert_needs_both_replicas;
use crate::nodes::{Cluster, Node};
use crate::support::client::names;
use crate::support::waiting::eventually;

struct StoredKey {
    path: String,
    etag: String,
}

impl StoredKey {
    /// Stores a key whose home replicas satisfy `is_wanted`.
    async fn create(node: &Node, prefix: &str, is_wanted: impl Fn(&[&str]) -> bool) -> Self {
        for number in 0..1_000 {
            let path = format!("/kv/{prefix}-{number}");
            let response = node.request("PUT", &format!("{path}?consistency=all"), "before").await;

            if is_wanted(&names(&response.receipt(201, "stored")["replicas"])) {
                return Self { path, etag: response.header("etag").unwrap().to_owned() };
            }
        }
        panic!("no key has the wanted replicas");
    }

    async fn assert_swap_succeeds(&self, node: &Node) {
        let unchanged = [("if-match", self.etag.as_str())];
        node.request_with("PUT", &self.path, &unchanged, "after").await.receipt(200, "stored");
    }

    async fn assert_is_unavailable(&self, node: &Node, victim: &Node) {
        let linearizable = format!("{}?consistency=linearizable", self.path);
        let unchanged = [("if-match", self.etag.as_str())];

        for (method, path, headers) in [
            ("PUT", &self.path, &unchanged[..]),
            ("DELETE", &self.path, &unchanged),
            ("DELETE", &self.path, &[("if-match", "*")]),
            ("PUT", &self.path, &[("if-none-match", "*")]),
            ("PUT", &self.path, &[("idempotency-key", "once")]),
            ("PUT", &linearizable, &[]),
            ("DELETE", &linearizable, &[]),
        ] {
            let response = node.request_with(method, path, headers, "never").await;
            let problem = assert_needs_both_replicas(&response, victim);
            assert_eq!(problem["outcome"], "not_applied", "{method} {headers:?}: {problem}");
        }
        assert_needs_both_replicas(&node.request("GET", &linearizable, "").await, victim);
    }
}

#[tokio::test]
async fn killed_node_blocks_conditional_writes_only_on_its_own_keys() {
    let mut cluster = Cluster::start().await;
    let [victim, second, third] = &mut cluster.nodes[..] else { panic!("three nodes") };
    let affected = [
        StoredKey::create(second, "proposer", |homes| homes[0] == "n1").await,
        StoredKey::create(second, "acceptor", |homes| homes[1] == "n1").await,
    ];
    let unaffected = StoredKey::create(second, "other", |homes| !homes.contains(&"n1")).await;

    victim.kill().await;
    for node in [&*second, &*third] {
        // A write that is sent before the connection closes has an unknown outcome.
        eventually("the node has lost its connection to n1", async || {
            let path = format!("{}?consistency=all", affected[0].path);
            (node.request("GET", &path, "").await.status == 503).then_some(())
        })
        .await;
    }

    for key in &affected {
        key.assert_is_unavailable(second, victim).await;
        key.assert_is_unavailable(third, victim).await;
    }
    unaffected.assert_swap_succeeds(third).await;

    eventually("gossip reports n1 as down", async || {
        let health = second.request("GET", "/cluster/health", "").await.json();
        (names(&health["members_down"]) == ["n1"]).then_some(())
    })
    .await;
    for key in &affected {
        key.assert_is_unavailable(second, victim).await;
    }

    victim.start();
    cluster.healthy().await;
    for (key, node) in affected.iter().zip(&cluster.nodes) {
        key.assert_swap_succeeds(node).await;
    }
}
