//! Requests as they are sent by clients that were generated from the OpenAPI document.

use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::support::client::{Client, Response};
use crate::updates::merge;

const DOCUMENT: &str = include_str!("../../openapi/openapi.json");

const JSON: (&str, &str) = ("content-type", "application/json");
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const TEXT: (&str, &str) = ("content-type", "text/plain");

const VALUES: [Option<&str>; 5] =
    [None, Some("41"), Some(r#"["mug"]"#), Some(r#"{"a":1}"#), Some("tea")];
/// What clients send if they have no patch. `None` stands for a request without `Content-Length`.
const PLACEHOLDERS: [Option<&str>; 6] =
    [None, Some(""), Some("null"), Some("null\n"), Some("{}"), Some("{\n}")];

/// A PATCH whose body names no field, and the value that it finds.
#[derive(Clone, Copy, Debug)]
struct Cell {
    query: &'static str,
    content_type: Option<(&'static str, &'static str)>,
    body: Option<&'static str>,
    value: Option<&'static str>,
}

/// The status of a PATCH, and the key afterward.
#[derive(Debug, PartialEq)]
struct Effect {
    status: u16,
    value: Option<String>,
    has_new_expiry: bool,
}

impl Cell {
    fn expected(self) -> Effect {
        let is_empty_object = self.body.is_some_and(|body| body.starts_with('{'));
        let is_json = matches!(self.content_type, Some(JSON | MERGE));
        let sets_expiry = self.query.contains("ttl=1h");

        let (status, value, has_new_expiry) = match self.value {
            None if self.query.contains("add") => (201, Some("1"), sets_expiry),
            Some("41") if self.query.contains("add") => (200, Some("42"), false),
            other if self.query.contains("add") => (409, other, false),

            // With `ttl`, this is how a program gets or creates an object.
            any if is_empty_object && !is_json => (415, any, false),
            None if is_empty_object => (201, Some("{}"), sets_expiry),
            Some(r#"{"a":1}"#) if is_empty_object => (200, self.value, false),
            other if is_empty_object => (409, other, false),

            None => (404, None, false),
            any => (200, any, true),
        };
        Effect { status, value: value.map(str::to_owned), has_new_expiry }
    }

    async fn run(self, node: &Client, path: &str) -> Effect {
        let expiry = |response: &Response| response.header("a3-expires-at").map(str::to_owned);
        if let Some(value) = self.value {
            node.put(&format!("{path}?ttl=9h&consistency=all"), value).await.receipt(201, "stored");
        }
        let before = node.get(path).await;

        let body = self.body.unwrap_or_default();
        let length = body.len().to_string();
        let mut headers = Vec::from_iter(self.content_type);
        headers.extend(self.body.map(|_| ("content-length", length.as_str())));
        let patched =
            node.request("PATCH", &format!("{path}?{}", self.query), &headers, body).await;

        let after = node.get(path).await;
        Effect {
            status: patched.status,
            value: after.ok().then(|| String::from_utf8(after.body.to_vec()).unwrap()),
            has_new_expiry: expiry(&after) != expiry(&before),
        }
    }
}

/// With three nodes, some of the requests are forwarded to the key's proposer.
#[tokio::test]
async fn placeholder_body_never_replaces_a_value() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);

    let mut cells = Vec::new();
    for query in ["add=1", "add=1&ttl=1h", "ttl=1h", "ttl=none"] {
        for content_type in [None, Some(MERGE), Some(JSON), Some(TEXT)] {
            for body in PLACEHOLDERS {
                cells.extend(VALUES.map(|value| Cell { query, content_type, body, value }));
            }
        }
    }

    let check = async |(number, cell): (usize, Cell)| {
        let effect = cell.run(&node, &format!("/kv/{number}")).await;
        assert_eq!(effect, cell.expected(), "{cell:?}");
    };
    stream::iter(cells).enumerate().for_each_concurrent(16, check).await;
}

#[tokio::test]
async fn refused_placeholder_names_a_body_that_works() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/k?ttl=9h", "41").await;

    let refused = merge(&node, "/kv/k?ttl=1h", "{}").await;

    let problem = refused.problem(409, "not-json");
    assert!(refused.header("a3-expires-at").is_some());
    assert!(problem["detail"].as_str().unwrap().ends_with("send null or no body"));
    assert_eq!(problem["outcome"], "not_applied");
}

/// Each client's content type and body for an increment, and for a TTL change with `null`.
#[tokio::test]
async fn generated_clients_swap_increment_and_change_a_ttl() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    let document: Value = serde_json::from_str(DOCUMENT).unwrap();
    let content = &document["paths"]["/kv/{key}"]["patch"]["requestBody"]["content"][MERGE.1];
    let first_example = content["examples"].as_object().unwrap().values().next().unwrap();
    let example = first_example.get("value").unwrap().to_string();

    for (language, content_type, add_body, ttl_body) in [
        ("bruno", JSON, example.as_str(), example.as_str()),
        ("go", MERGE, "null\n", "null\n"),
        ("java", MERGE, "null", "null"),
        ("rust", JSON, "null", "null"),
        ("python", MERGE, "", ""),
        ("php", MERGE, "", ""),
        ("typescript-axios", MERGE, "{}", "null"),
    ] {
        let path = format!("/kv/{language}");
        let patch = async |query, body: &str| {
            node.request("PATCH", &format!("{path}?{query}"), &[content_type], body.to_owned())
                .await
        };
        let first = node.put(&path, "1").await;
        let condition = ("if-match", first.header("etag").unwrap());

        node.request("PUT", &path, &[condition], "36").await.receipt(200, "stored");
        patch("add=5", add_body).await.receipt(200, "added");
        patch("ttl=1h", ttl_body).await.receipt(200, "touched");

        let stored = node.get(&path).await;
        assert_eq!(stored.body, "41", "{language}");
        assert!(stored.header("a3-expires-at").is_some(), "{language}");
    }
}

/// PCRE has no `\u` escapes, and RE2 has neither those nor lookarounds. Ruby rejects an escape
/// above `\x7f`.
#[test]
fn patterns_use_only_syntax_that_every_engine_knows() {
    let patterns = Vec::from_iter(DOCUMENT.lines().filter(|line| line.contains(r#""pattern":"#)));

    assert!(!patterns.is_empty());
    for pattern in patterns {
        assert!(!pattern.contains(r"\u"), "{pattern}");
        assert!(!pattern.contains("(?"), "{pattern}");

        let mut escapes = pattern.split(r"\x").skip(1);
        assert!(escapes.all(|digits| digits < "8"), "{pattern}");
    }
}

#[tokio::test]
async fn empty_object_alone_replaces_other_json_as_rfc_7396_says() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/k", "[1]").await;

    merge(&node, "/kv/k", "{}").await.receipt(200, "merged");

    assert_eq!(node.get("/kv/k").await.body, "{}");
}

#[tokio::test]
async fn null_alone_replaces_the_value_only_as_a_merge_patch() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/k", "1").await;

    node.request("PATCH", "/kv/k", &[JSON], "null").await.problem(415, "unsupported-patch");
    assert_eq!(node.get("/kv/k").await.body, "1");

    merge(&node, "/kv/k", "null").await;
    assert_eq!(node.get("/kv/k").await.body, "null");
}

#[tokio::test]
async fn json_object_is_merged() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/k", r#"{"a":1}"#).await;

    let merged = node.request("PATCH", "/kv/k", &[JSON], r#" {"b":2}"#).await;

    assert_eq!(merged.json()["value"], json!({"a": 1, "b": 2}));
}

#[tokio::test]
async fn order_of_accepted_types_only_chooses_between_document_and_stream() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    for (path, accept, expected) in [
        ("/kv", "application/json, application/x-ndjson", "application/json"),
        ("/kv", "application/x-ndjson, application/json", "application/x-ndjson"),
        ("/cluster/events", "application/json, text/event-stream", "application/json"),
        ("/export", "text/csv, application/x-ndjson", "application/x-ndjson"),
        ("/", "text/html, application/json", "application/json"),
    ] {
        let response = node.request("GET", path, &[("accept", accept)], "").await;
        assert_eq!(response.header("content-type"), Some(expected), "{path}: {accept}");
    }
}

#[tokio::test]
async fn version_of_a_receipt_works_as_a_condition() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let receipt = node.put("/kv/k", "1").await.json();
    let version = receipt["version"].as_str().unwrap();

    let unchanged = node.request("GET", "/kv/k", &[("if-none-match", version)], "").await;
    let first_swap = node.request("PUT", "/kv/k", &[("if-match", version)], "2").await;
    let second_swap = node.request("PUT", "/kv/k", &[("if-match", version)], "3").await;

    assert_eq!(unchanged.status, 304);
    assert_eq!(first_swap.status, 200);
    assert_eq!(second_swap.status, 412);
}
