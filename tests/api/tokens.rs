//! Requests without an access token, with invalid ones and with limited ones.

use std::collections::BTreeSet;

use a3::security::{ClusterCa, TokenSigner};
use a3_types::{AccessToken, AccessTokenId, Grants};
use http_body_util::BodyExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::clocks::line_ahead;
use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response, encoded};
use crate::support::seed::next_seed;
use crate::support::waiting::{WAIT_TIMEOUT, eventually};
use crate::watch::Stream;

/// The operations that need no token.
const PUBLIC_OPERATIONS: &[&str] =
    &["getIndex", "getLiveness", "getReadiness", "getOpenApi", "getProblemPage"];

pub(crate) fn new_signer() -> TokenSigner {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), ClusterCa::create().unwrap()).unwrap();
    ClusterCa::load(file.path()).unwrap().token_signer().clone()
}

pub(crate) fn token(name: &str, grants: Grants) -> AccessToken {
    let id = AccessTokenId(name.to_owned());
    let name = name.to_owned();
    let cluster = Some(AccessToken::ANY_CLUSTER);
    AccessToken { id, name, created: 0, expires: None, cluster, creator: None, ca: None, grants }
}

pub(crate) fn admin() -> Grants {
    Grants { admin: true, ..Grants::default() }
}

/// Returns grants to read under one prefix and to write under another.
pub(crate) fn limited(read: &str, write: &str) -> Grants {
    Grants { read: vec![read.into()], write: vec![write.into()], ..Grants::default() }
}

/// Starts a cluster that requires tokens, and returns it along with their signer.
pub(crate) async fn secured(size: u16) -> (Cluster, TokenSigner) {
    let signer = new_signer();
    let mut setup = Setup::default();
    setup.http.tokens = Some(signer.clone());
    (Cluster::start(size, setup).await, signer)
}

/// A client with a token.
pub(crate) struct Holder {
    pub(crate) client: Client,
    pub(crate) header: String,
}

impl Holder {
    pub(crate) fn new(client: Client, signer: &TokenSigner, token: &AccessToken) -> Self {
        Self { client, header: format!("Bearer {}", signer.sign(token)) }
    }

    pub(crate) async fn request(&self, method: &str, path: &str, body: &str) -> Response {
        self.client.request(method, path, &[("authorization", &self.header)], body.to_owned()).await
    }

    /// Returns only the status, because some responses stream forever.
    pub(crate) async fn status(&self, method: &str, path: &str) -> u16 {
        match method {
            "GET" => {
                self.client.open(path, &[("authorization", &self.header)]).await.status().into()
            }
            _ => self.request(method, path, "").await.status,
        }
    }
}

/// Returns the id, method and an example path of each operation in the OpenAPI description.
fn operations() -> Vec<(String, String, String)> {
    let api: Value = serde_json::from_str(&a3::http::openapi_json()).unwrap();
    let mut operations = Vec::new();
    for (path, item) in api["paths"].as_object().unwrap() {
        let path = path.replace("{key}", "orders%2F1").replace("{node}", "n9");
        let path = path.replace("{id}", "0").replace("{code}", "internal");
        for (method, operation) in item.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap().to_owned();
            operations.push((id, method.to_uppercase(), path.clone()));
        }
    }
    operations
}

#[tokio::test]
async fn no_operation_answers_without_a_valid_token() {
    let (cluster, signer) = secured(1).await;
    let node = cluster.at(1);
    let revoked = token("revoked", admin());
    let by_admin = Holder::new(node.clone(), &signer, &token("admin", admin()));
    assert_eq!(by_admin.status("DELETE", &format!("/tokens/{}", signer.sign(&revoked))).await, 200);

    let text = signer.sign(&token("admin", admin()));
    let invalid_headers = [
        format!("Bearer {}", new_signer().sign(&token("admin", admin()))),
        format!("Bearer {}", signer.sign(&revoked)),
        format!("Bearer {}", signer.sign(&AccessToken { expires: Some(1), ..revoked })),
        format!("Bearer {}", &text[..text.len() - 1]),
        format!("Basic {text}"),
        text,
    ];

    let mut checked = 0;
    for (id, method, path) in operations() {
        if PUBLIC_OPERATIONS.contains(&id.as_str()) {
            let response = node.request(&method, &path, &[], "").await;
            assert_eq!(response.status, 200, "{id}");
            continue;
        }

        checked += 1;
        let response = node.request(&method, &path, &[], "").await;
        assert_eq!(response.status, 401, "{id}");
        assert_eq!(response.header("www-authenticate"), Some("Bearer"), "{id}");
        for header in &invalid_headers {
            let response = node.request(&method, &path, &[("authorization", header)], "").await;
            assert_eq!(response.status, 401, "{id} with {header}");
        }

        let in_query = format!("{path}?token={0}&access_token={0}", &by_admin.header[7..]);
        assert_eq!(node.request(&method, &in_query, &[], "").await.status, 401, "{id}");
        let twice = [("authorization", by_admin.header.as_str()); 2];
        assert_eq!(node.request(&method, &path, &twice, "").await.status, 401, "{id}");
    }
    assert!(checked > 20, "{checked} operations");
}

#[tokio::test]
async fn weak_token_gets_only_what_it_permits() {
    let (cluster, signer) = secured(1).await;
    let holder = |name, grants| Holder::new(cluster.at(1), &signer, &token(name, grants));
    let metrics = holder("metrics", Grants { metrics: true, ..Grants::default() });
    let other = holder("other", limited("catalog/", "stock/"));
    let admin_operations = [
        "createBackup",
        "recordBackup",
        "forgetBackups",
        "repair",
        "planChange",
        "leaveCluster",
        "changeMember",
        "changeReplicationFactor",
        "abortChange",
        "recoverCluster",
        "abortOperation",
        "createToken",
        "restoreTokens",
        "listTokens",
        "revokeToken",
    ];

    for (id, method, path) in operations() {
        if PUBLIC_OPERATIONS.contains(&id.as_str()) {
            continue;
        }
        let status = metrics.status(&method, &path).await;
        assert_eq!(status == 403, id != "getMetrics", "{id} with a token for metrics: {status}");

        let accesses_keys = path.starts_with("/kv/")
            || path.starts_with("/tfstate/")
            || ["/kv", "/watch", "/export", "/traces"].contains(&path.as_str());
        let is_refused =
            accesses_keys || id == "getMetrics" || admin_operations.contains(&id.as_str());
        let status = other.status(&method, &path).await;
        assert_eq!(status == 403, is_refused, "{id} with a token for other keys: {status}");
    }
    assert_eq!(other.request("GET", "/cluster/convergence?keys", "").await.status, 403);
}

/// Returns a body's lines, except for the totals on the last one.
fn lines(response: &Response) -> Vec<String> {
    let text = String::from_utf8(response.body.to_vec()).unwrap();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.pop();
    lines
}

#[tokio::test]
async fn limited_token_sees_exactly_the_keys_of_its_prefixes() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    let shop = Holder::new(cluster.at(1), &signer, &token("shop", limited("catalog/", "orders/")));

    let keys = ["catalog/1", "catalog/2", "catalogue", "orders", "orders/1", "orders/2", "stock/1"];
    for key in keys {
        let path = format!("/kv/{}", key.replace('/', "%2F"));
        assert_eq!(admin.request("PUT", &path, key).await.status, 201);
        let may_read = key.starts_with("orders/") || key.starts_with("catalog/");
        let may_write = key.starts_with("orders/");
        for path in [&path, &format!("/cluster/placement?key={key}&copies")] {
            assert_eq!(
                shop.request("GET", path, "").await.status,
                if may_read { 200 } else { 403 }
            );
        }
        for (method, query) in [("PUT", ""), ("PATCH", "?ttl=1h"), ("DELETE", "")] {
            let status = shop.request(method, &format!("{path}{query}"), "").await.status;
            assert_eq!(status, if may_write { 200 } else { 403 }, "{method} {key}");
        }
        assert_eq!(admin.request("PUT", &path, key).await.status / 100, 2);
    }

    for path in ["/kv?values&prefix=", "/export?prefix="] {
        for prefix in ["catalog%2F", "orders%2F", "orders%2F1"] {
            let [all, seen] = [&admin, &shop].map(|holder| {
                let path = format!("{path}{prefix}");
                async move { holder.request("GET", &path, "").await }
            });
            let all = all.await;
            let seen = seen.await;
            assert_eq!((seen.status, lines(&seen)), (200, lines(&all)), "{path}{prefix}");
        }
        for prefix in ["", "orders", "catalog", "stock%2F", "ORDERS%2F"] {
            let path = format!("{path}{prefix}");
            assert_eq!(shop.request("GET", &path, "").await.status, 403, "{path}");
        }
    }

    // A cursor is only a position and grants nothing: the prefix is checked on every page.
    let page = admin.request("GET", "/kv?limit=1", "").await.json();
    let next = format!("/kv?cursor={}", page["next"].as_str().unwrap());
    assert_eq!(shop.request("GET", &next, "").await.status, 403);
}

/// Returns a string over a tiny alphabet, so that many strings are prefixes of each other.
fn random_text(random: &mut SmallRng, parts: std::ops::RangeInclusive<usize>) -> String {
    let count = random.random_range(parts);
    (0..count).map(|_| *["a", "A", "/", "é", "%2F"].choose(random).unwrap()).collect()
}

/// Reads the keys in one batch, and returns the status, value and version of each.
async fn read_all(holder: &Holder, keys: &BTreeSet<String>) -> Vec<Value> {
    let ops: Vec<Value> = keys.iter().map(|key| json!({ "op": "get", "key": key })).collect();
    let response =
        holder.request("POST", "/batch?timeout=60s", &json!({ "ops": ops }).to_string()).await;
    let short = |of: &Value| json!([of["status"], of["record"]["value"], of["record"]["version"]]);
    response.json()["results"].as_array().unwrap().iter().map(short).collect()
}

#[tokio::test]
async fn random_tokens_see_the_same_data_as_an_administrator_within_their_prefixes() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    for round in 0..12 {
        let random = &mut SmallRng::seed_from_u64(next_seed());
        let read = random_text(random, 1..=2);
        let write = random_text(random, 1..=2);
        let holder = Holder::new(cluster.at(1), &signer, &token("shop", limited(&read, &write)));
        let may_read = |key: &str| key.starts_with(&read) || key.starts_with(&write);
        let mut keys: BTreeSet<String> = (0..30).map(|_| random_text(random, 1..=3)).collect();
        keys.extend([read.clone(), write.clone()]);
        let import = async |holder: &Holder, value: String| {
            let line = |key| format!("{}\n", json!({ "key": key, "value": value }));
            holder
                .request("POST", "/import", &keys.iter().map(line).collect::<String>())
                .await
                .json()
        };

        let watch = format!("/watch?prefix={}", encoded(read.as_bytes()));
        let watch = holder.client.open(&watch, &[("authorization", &holder.header)]).await;
        let mut watch = Stream::of(watch);
        assert_eq!(import(&admin, format!("admin {round}")).await["stored"], keys.len());

        // If the watch leaked a change to another key, it would arrive before this write.
        let last = format!("{read}last");
        let path = format!("/kv/{}?timeout=60s", encoded(last.as_bytes()));
        assert_eq!(admin.request("PUT", &path, "").await.status / 100, 2);

        let expected: BTreeSet<&String> =
            keys.iter().filter(|key| key.starts_with(&read)).chain([&last]).collect();
        let changes = watch.changes(expected.len()).await;
        let watched: BTreeSet<&String> = changes.iter().map(|(_, key, _)| key).collect();
        assert_eq!(watched, expected, "round {round}");

        let value = format!("shop {round}");
        import(&holder, value.clone()).await;
        let all = read_all(&admin, &keys).await;
        let seen = read_all(&holder, &keys).await;
        for ((key, all), seen) in keys.iter().zip(all).zip(seen) {
            assert_eq!(all[1] == value, key.starts_with(&write), "round {round}: {key} is {all}");
            let expected = if may_read(key) { all } else { json!([403, null, null]) };
            assert_eq!(seen, expected, "round {round}: {key}");
        }

        let prefixes = (0..4).map(|_| random_text(random, 0..=3));
        for prefix in prefixes.chain([read.clone(), write.clone()]) {
            let query = format!("prefix={}", encoded(prefix.as_bytes()));
            let status = if may_read(&prefix) { 200 } else { 403 };
            for path in ["/kv?values&", "/export?", "/watch?"] {
                let path = format!("{path}{query}");
                assert_eq!(holder.status("GET", &path).await, status, "round {round}: {path}");
            }
            if may_read(&prefix) {
                let [all, seen] = [&admin, &holder].map(async |holder| {
                    let listed =
                        holder.request("GET", &format!("/kv?values&{query}"), "").await.json();
                    let exported = holder.request("GET", &format!("/export?{query}"), "").await;
                    (listed["items"].as_array().unwrap().clone(), lines(&exported))
                });
                assert_eq!(seen.await, all.await, "round {round}: {prefix}");
            }
        }
    }
}

#[tokio::test]
async fn limited_token_sees_only_the_traces_of_its_keys() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    let shop = Holder::new(cluster.at(1), &signer, &token("shop", limited("catalog/", "orders/")));

    for (key, status) in [("catalog/1", 200), ("stock/1", 403)] {
        let response = admin.request("PUT", &format!("/kv/{key}?trace"), "v").await;
        let path = format!("/traces/{}", response.header("x-request-id").unwrap());
        assert_eq!(shop.status("GET", &path).await, status, "{key}");
    }

    // A request that is refused has no trace, so it cannot displace others.
    assert_eq!(shop.status("GET", "/kv/stock/2?trace").await, 403);
    let count = |response: Response| response.json()["traces"].as_array().unwrap().len();
    assert_eq!(count(admin.request("GET", "/traces", "").await), 2);
    assert_eq!(count(shop.request("GET", "/traces?prefix=catalog%2F", "").await), 1);
    assert_eq!(shop.status("GET", "/traces?prefix=stock%2F").await, 403);
}

#[tokio::test]
async fn only_an_administrator_may_import_future_versions_or_oversized_values() {
    let signer = new_signer();
    let mut setup = Setup::default();
    setup.http.tokens = Some(signer.clone());
    setup.http.value_bytes_max = 1000;
    let cluster = Cluster::start(1, setup).await;
    let tiny = Holder::new(cluster.at(1), &signer, &token("tiny", limited("tiny/", "tiny/")));
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));

    let lines = [
        line_ahead("tiny/now", "v", 0),
        line_ahead("tiny/minutes", "v", 240_000),
        line_ahead("tiny/days", "v", 300 * 86_400_000),
        line_ahead("tiny/large", &"x".repeat(1001), 0),
    ];
    let problems = async |holder: &Holder, path: &str| {
        let result = holder.request("POST", path, &lines.concat()).await.json();
        let of = |problem: &Value| format!("{} {}", problem["line"], problem["code"]);
        result["problems"].as_array().unwrap().iter().map(of).collect::<BTreeSet<_>>()
    };

    let refused = [r#"2 "clock-skew""#, r#"3 "clock-skew""#, r#"4 "value-too-large""#];
    assert_eq!(Vec::from_iter(problems(&tiny, "/import").await), refused);
    let written = tiny.request("PUT", "/kv/tiny%2Flater", "v").await.json();
    let in_a_minute: Value = serde_json::from_str(&line_ahead("k", "v", 60_000)).unwrap();
    assert!(written["version"].as_str() < in_a_minute["version"].as_str(), "{written}");

    assert_eq!(problems(&admin, "/import").await, BTreeSet::new());
    let again = tiny.request("POST", "/import", &lines[2]).await.json();
    assert_eq!(again["unchanged"], 1, "the cluster has such timestamps now: {again}");
    assert_eq!(Vec::from_iter(problems(&tiny, "/import?restamp=true").await), refused[2..]);
}

#[tokio::test]
async fn batches_and_imports_check_each_key() {
    let (cluster, signer) = secured(1).await;
    let shop = Holder::new(cluster.at(1), &signer, &token("shop", limited("catalog/", "orders/")));
    let operation = |kind: &str, key: &str| match kind {
        "put" => json!({ "op": kind, "key": key, "value": "x" }),
        _ => json!({ "op": kind, "key": key }),
    };
    let ops = [
        operation("put", "orders/1"),
        operation("get", "orders/1"),
        operation("put", "catalog/1"),
        operation("get", "catalog/1"),
        operation("get", "stock/1"),
        operation("delete", "stock/1"),
    ];

    let response = shop.request("POST", "/batch", &json!({ "ops": ops }).to_string()).await.json();
    let statuses: Vec<&Value> =
        response["results"].as_array().unwrap().iter().map(|result| &result["status"]).collect();
    assert_eq!(statuses, [201, 200, 403, 404, 403, 403]);

    let lines = "{\"key\":\"orders/2\",\"value\":\"x\"}\n{\"key\":\"catalog/2\",\"value\":\"x\"}\n";
    let done = shop.request("POST", "/import", lines).await.json();
    assert_eq!((&done["stored"], &done["refused"]), (&1.into(), &1.into()), "{done}");
    assert_eq!(done["problems"][0]["code"], "not-allowed");
    assert_eq!(shop.request("GET", "/kv/catalog%2F2", "").await.status, 404);
}

#[tokio::test]
async fn revocation_applies_on_all_nodes_and_closes_open_streams() {
    let (cluster, signer) = secured(3).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    let wanted = json!({ "name": "shop", "read": [""], "ttl": "1h" }).to_string();
    let created = admin.request("POST", "/tokens", &wanted).await;
    assert_eq!(created.status, 201, "{created:?}");
    let created = created.json();

    let header = format!("Bearer {}", created["token"].as_str().unwrap());
    let headers = [("authorization", header.as_str())];
    let mut watches = Vec::new();
    for number in 1..=3 {
        let watch = cluster.at(number).open("/watch?prefix=a", &headers).await;
        assert_eq!(watch.status(), 200, "a new token works at once at every node");
        watches.push(watch);
    }

    let poller = cluster.at(2);
    let poll_header = header.clone();
    let mut long_poll = tokio::task::JoinSet::new();
    long_poll.spawn(async move {
        poller.request("GET", "/kv/a?wait=30s", &[("authorization", &poll_header)], "").await
    });

    let path = format!("/tokens/{}", created["id"].as_str().unwrap());
    let revoked = admin.request("DELETE", &path, "").await.json();
    assert_eq!(
        (&revoked["informed"], &revoked["missing"]),
        (&json!(["n1", "n2", "n3"]), &json!([]))
    );

    for watch in watches {
        let ended = tokio::time::timeout(WAIT_TIMEOUT, watch.collect());
        // A stream that ended normally would look complete.
        assert!(ended.await.expect("the watch ends").is_err());
    }
    assert_eq!(admin.request("PUT", "/kv/a", "new").await.status, 201);
    long_poll.join_next().await.unwrap().unwrap().problem(401, "needs-token");

    for number in 1..=3 {
        let response = cluster.at(number).request("GET", "/kv?prefix=a", &headers, "").await;
        response.problem(401, "needs-token");
        let by_admin = Holder { client: cluster.at(number), header: admin.header.clone() };
        let listed = by_admin.request("GET", "/tokens", "").await.json();
        let shop = listed["tokens"].as_array().unwrap().iter().find(|one| one["name"] == "shop");
        assert_eq!(shop.unwrap()["revoked"], true);
    }
}

#[tokio::test]
async fn node_that_was_down_learns_of_revocations_before_it_serves() {
    let (mut cluster, signer) = secured(3).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));

    cluster.stop(3).await;
    let shop = token("shop", limited("", ""));
    let revoked =
        admin.request("DELETE", &format!("/tokens/{}", signer.sign(&shop)), "").await.json();
    assert_eq!(revoked["missing"][0]["node"], "n3", "{revoked}");

    cluster.restart(3).await;
    let shop = Holder::new(cluster.at(3), &signer, &shop);
    assert_eq!(shop.request("GET", "/kv/a", "").await.status, 401);

    // Members also compare their lists while they run.
    cluster.stop(2).await;
    cluster.restart(2).await;
    eventually("all lists are equal", async || {
        let by_admin = Holder { client: cluster.at(2), header: admin.header.clone() };
        let listed = by_admin.request("GET", "/tokens", "").await.json();
        (listed["tokens"][1]["revoked"] == true).then_some(())
    })
    .await;
}

#[tokio::test]
async fn anonymous_clients_cannot_create_tokens_while_a_cluster_is_being_secured() {
    let signer = new_signer();
    let mut setup = Setup::default();
    setup.http.tokens = Some(signer.clone());
    setup.http.allows_plain = true;
    let cluster = Cluster::start(1, setup).await;

    assert_eq!(cluster.at(1).put("/kv/a", "x").await.status, 201);
    let wanted = json!({ "name": "stranger", "admin": true }).to_string();
    cluster.at(1).post("/tokens", wanted).await.problem(401, "needs-token");
    let limited = Holder::new(cluster.at(1), &signer, &token("shop", limited("b", "b")));
    limited.request("GET", "/kv/a", "").await.problem(403, "not-allowed");
}

#[tokio::test]
async fn open_node_has_no_tokens() {
    let cluster = Cluster::single().await;
    let wanted = json!({ "name": "shop", "read": [""] }).to_string();
    cluster.at(1).post("/tokens", wanted).await.problem(409, "no-cluster-ca");
    cluster.at(1).delete("/tokens/1").await.problem(409, "no-cluster-ca");
    assert_eq!(cluster.at(1).get("/tokens").await.json(), json!({ "tokens": [] }));
}
