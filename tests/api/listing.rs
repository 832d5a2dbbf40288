//! Listings: pages, cursors, prefixes, delimiters, streams, and unreachable slots.

use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response, encoded};
use crate::support::waiting::eventually;

fn keys(page: &Value) -> Vec<&str> {
    page["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect()
}

fn prefixes(page: &Value) -> Vec<&str> {
    page["common_prefixes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|p| p["prefix"].as_str().unwrap())
        .collect()
}

async fn page(node: &Client, query: &str) -> Value {
    let response = node.get(&format!("/kv?{query}")).await;
    assert_eq!(response.status, 200, "{response:?}");
    let page = response.json();
    assert_eq!(response.header("link").is_some(), page["next"].is_string(), "{response:?}");
    page
}

/// Fetches every page, rotating through the nodes. Returns the keys and the common prefixes.
async fn list_all(cluster: &Cluster, query: &str) -> (Vec<String>, Vec<String>) {
    let mut found = Vec::new();
    let mut common = Vec::new();
    let mut cursor = String::new();
    for page_number in 0..100 {
        let page = page(&cluster.at(page_number % 3 + 1), &format!("{query}{cursor}")).await;
        found.extend(keys(&page).into_iter().map(str::to_owned));
        common.extend(prefixes(&page).into_iter().map(str::to_owned));
        match page["next"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return (found, common),
        }
    }
    panic!("the listing has no end");
}

async fn stream(node: &Client, query: &str) -> Response {
    node.request("GET", &format!("/kv?{query}"), &[("accept", "application/x-ndjson")], "").await
}

fn lines(response: &Response) -> Vec<Value> {
    assert_eq!(
        (response.status, response.header("content-type")),
        (200, Some("application/x-ndjson"))
    );
    let text = std::str::from_utf8(&response.body).unwrap();
    assert!(text.ends_with('\n'));
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn pages_contain_every_live_key_once_and_in_order() {
    let cluster = Cluster::of_three().await;
    let mut written: Vec<String> =
        (0..300).map(|n| format!("{}/{}", ["a", "b", "c"][n % 3], n * 7919 % 1000)).collect();
    for (n, key) in written.iter().enumerate() {
        cluster
            .at(n as u16 % 3 + 1)
            .put(&format!("/kv/{key}"), n.to_string())
            .await
            .receipt(201, "stored");
    }
    for key in written.drain(..20) {
        cluster.at(1).delete(&format!("/kv/{key}")).await.receipt(200, "deleted");
    }
    written.sort();

    for limit in [1000, 100, 7] {
        assert_eq!(
            list_all(&cluster, &format!("limit={limit}")).await,
            (written.clone(), Vec::new()),
            "limit {limit}"
        );
    }

    let (b_keys, _) = list_all(&cluster, "prefix=b%2F&limit=9").await;
    let wanted: Vec<&String> = written.iter().filter(|key| key.starts_with("b/")).collect();
    assert_eq!(b_keys.iter().collect::<Vec<_>>(), wanted);

    // `after` may name a key that does not exist.
    let behind = page(&cluster.at(2), "after=b%2F5&limit=1000").await;
    assert_eq!(
        keys(&behind),
        written.iter().filter(|key| key.as_str() > "b/5").collect::<Vec<_>>()
    );
    assert_eq!(keys(&page(&cluster.at(1), "").await).len(), 100, "a page has 100 keys by default");

    assert_eq!(
        list_all(&cluster, "delimiter=%2F&limit=1").await,
        (vec![], vec!["a/".into(), "b/".into(), "c/".into()])
    );

    cluster.at(1).put("/kv/b", "beside").await;
    let top = page(&cluster.at(3), "delimiter=/").await;
    assert_eq!(
        (keys(&top), prefixes(&top), &top["next"]),
        (vec!["b"], vec!["a/", "b/", "c/"], &Value::Null)
    );
    let within = page(&cluster.at(3), "delimiter=/&prefix=b/&limit=1000").await;
    assert_eq!((keys(&within).len(), prefixes(&within).len()), (wanted.len(), 0));

    // A listing is not strict while a member seems unreachable, as it may on a busy machine.
    let streamed = eventually("the listing is strict", async || {
        let streamed = lines(&stream(&cluster.at(2), "prefix=b").await);
        (streamed.last()?["end"]["strict"] == true).then_some(streamed)
    })
    .await;
    let (end, streamed) = streamed.split_last().unwrap();
    assert_eq!(
        *end,
        json!({"end": {"items": wanted.len() + 1, "strict": true, "unreachable_slots": []}})
    );
    let mut b_keys: Vec<&str> = wanted.iter().map(|key| key.as_str()).collect();
    b_keys.insert(0, "b");
    assert_eq!(
        streamed.iter().map(|line| line["key"].as_str().unwrap()).collect::<Vec<_>>(),
        b_keys
    );

    let streamed = lines(&stream(&cluster.at(2), "delimiter=/").await);
    assert_eq!(streamed.len(), 5);
    let named = |at: usize, member: &str| streamed[at][member].as_str().map(str::to_owned);
    assert_eq!(
        [named(0, "prefix"), named(1, "key"), named(2, "prefix")],
        ["a/", "b", "b/"].map(|t| Some(t.into()))
    );
}

#[tokio::test]
async fn listed_items_match_reads() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let binary = [0xff, 0x00, b'/', 0x80];
    let kind = [("content-type", "text/plain")];
    let receipt =
        node.request("PUT", "/kv/text?ttl=1h", &kind, "val\u{fc}e").await.receipt(201, "stored");
    node.put(&format!("/kv/{}", encoded(&binary)), vec![0xfe, 0xff]).await.receipt(201, "stored");
    node.put("/kv/soon?ttl=1ms", "gone").await;
    eventually("the value has expired", async || {
        (node.get("/kv/soon").await.status == 404).then_some(())
    })
    .await;

    let plain = page(&node, "").await;
    let item = &plain["items"][0];
    let wanted = json!({"key": "text", "version": receipt["version"], "bytes": 6, "content_type": "text/plain",
        "expires_at_ms": receipt["expires_at_ms"]});
    assert_eq!(
        (item, plain["items"].as_array().unwrap().len()),
        (&wanted, 2),
        "expired values are not listed"
    );
    assert_eq!((&plain["next"], &plain["strict"]), (&Value::Null, &json!(true)));
    let item = &plain["items"][1];
    assert_eq!((&item["key_base64"], &item["bytes"]), (&json!("/wAvgA=="), &json!(2)));
    assert_eq!(item["content_type"], "application/octet-stream");

    let with_values = page(&node, "values=true").await;
    assert_eq!(with_values["items"][0]["value"], "val\u{fc}e");
    assert_eq!(
        (&with_values["items"][1]["value_base64"], with_values["items"][1].get("value")),
        (&json!("/v8="), None)
    );

    // `prefix`, `after` and `delimiter` may contain any bytes, too.
    assert_eq!(page(&node, "prefix=%FF").await["items"].as_array().unwrap().len(), 1);
    assert_eq!(page(&node, "after=%FF%00%2F%80").await["items"].as_array().unwrap().len(), 0);
    let common = page(&node, "delimiter=%00").await;
    assert_eq!(
        common["common_prefixes"],
        json!([{"prefix": "\u{fffd}\u{0}", "prefix_base64": "/wA="}])
    );
}

#[tokio::test]
async fn large_values_end_a_page_early_only_if_requested() {
    let cluster = Cluster::single().await;
    for n in 0..6 {
        cluster.at(1).put(&format!("/kv/k{n}"), vec![b'x'; 400_000]).await.receipt(201, "stored");
    }

    assert_eq!(keys(&page(&cluster.at(1), "").await).len(), 6);
    let first = page(&cluster.at(1), "values=true").await;
    assert!((1..6).contains(&keys(&first).len()));
    assert!(first["next"].is_string());

    let streamed = lines(&stream(&cluster.at(1), "values").await);
    let sizes: Vec<usize> =
        streamed.iter().filter_map(|line| line["value"].as_str()).map(str::len).collect();
    assert_eq!(sizes, [400_000; 6]);
}

#[tokio::test]
async fn every_invalid_parameter_is_reported() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let problem = node
        .get("/kv?limit=0&cursor=x&delimiter=&after=&values=1&nope")
        .await
        .problem(400, "bad-parameters");
    let mut named: Vec<&str> = problem["parameters"]
        .as_array()
        .unwrap()
        .iter()
        .map(|p| p["name"].as_str().unwrap())
        .collect();
    named.sort_unstable();
    assert_eq!(named, ["after", "cursor", "delimiter", "limit", "nope", "values"]);
    stream(&node, "limit=5").await.problem(400, "bad-parameters");

    let cursor = {
        node.put("/kv/a", "1").await;
        node.put("/kv/b", "1").await;
        page(&node, "limit=1").await["next"].as_str().unwrap().to_owned()
    };
    assert_eq!(keys(&page(&node, &format!("cursor={cursor}")).await), ["b"]);
    node.get(&format!("/kv?cursor={}", &cursor[1..])).await.problem(400, "bad-parameters");
    node.get(&format!("/kv?cursor={cursor}&reverse")).await.problem(400, "bad-parameters");
    node.request("POST", "/kv", &[], "").await.problem(405, "method-not-allowed");
}

#[tokio::test]
async fn listing_succeeds_without_one_node_and_fails_without_two() {
    let mut cluster = Cluster::of_three().await;
    let written: Vec<String> = (0..100).map(|n| format!("k{n:03}")).collect();
    for key in &written[..50] {
        cluster.at(1).put(&format!("/kv/{key}?consistency=all"), "v").await.receipt(201, "stored");
    }

    cluster.stop(3).await;
    let node = cluster.at(1);
    for key in &written[50..] {
        eventually("the write succeeds", async || {
            (node.put(&format!("/kv/{key}"), "v").await.status == 201).then_some(())
        })
        .await;
    }

    let listed = eventually("the listing succeeds", async || {
        let response = node.get("/kv").await;
        (response.status == 200).then(|| response.json())
    })
    .await;
    assert_eq!(
        (keys(&listed), &listed["strict"]),
        (written.iter().map(String::as_str).collect(), &json!(false))
    );
    assert_eq!(lines(&stream(&cluster.at(2), "").await).len(), 101);

    cluster.stop(2).await;
    eventually("both nodes are reported as failed", async || {
        let response = node.get("/kv?timeout=500ms").await;
        if response.status != 503 {
            return None;
        }
        let problem = response.problem(503, "unavailable");
        assert!(problem["unreachable_slots"].as_array().unwrap().len() > 200, "{problem}");
        assert_eq!(problem.get("outcome"), None);
        let nodes: Vec<&Value> =
            problem["failed"].as_array().unwrap().iter().map(|failed| &failed["node"]).collect();
        (nodes == ["n2", "n3"]).then_some(())
    })
    .await;

    let partial = page(&node, "partial=true").await;
    assert_eq!(
        (keys(&partial).len(), partial["unreachable_slots"].as_array().unwrap().len()),
        (0, 256)
    );

    stream(&node, "").await.problem(503, "unavailable");
    let streamed = lines(&stream(&node, "partial").await);
    assert_eq!(
        (streamed.len(), streamed[0]["end"]["unreachable_slots"].as_array().unwrap().len()),
        (1, 256)
    );
}

#[tokio::test]
async fn single_node_lists_its_keys() {
    let cluster = Cluster::start(1, Setup { rf: 1, ..Setup::default() }).await;
    cluster.at(1).put("/kv/k", "v").await.receipt(201, "stored");
    assert_eq!(keys(&page(&cluster.at(1), "prefix=k").await), ["k"]);
}

#[tokio::test]
async fn interrupted_stream_ends_with_an_error_line() {
    let mut cluster = Cluster::of_three().await;
    for n in 0..120 {
        cluster
            .at(1)
            .put(&format!("/kv/k{n:03}"), vec![b'x'; 200_000])
            .await
            .receipt(201, "stored");
    }

    // The response is larger than the socket buffers, so the node cannot finish the listing until
    // the client reads it.
    let headers = [("accept", "application/x-ndjson"), ("x-request-id", "stream-1")];
    let mut response = cluster.at(1).open("/kv?values&timeout=10s", &headers).await;
    assert_eq!(response.status(), 200);
    let first = response.body_mut().frame().await.unwrap().unwrap().into_data().unwrap();

    cluster.stop(2).await;
    cluster.stop(3).await;
    let rest = response.into_body().collect().await.unwrap().to_bytes();

    let text = String::from_utf8([&first[..], &rest[..]].concat()).unwrap();
    let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    // The status depends on whether the node notices the closed connections before it times out.
    assert!(matches!(last["error"]["status"].as_u64(), Some(503 | 504)), "{last}");
    assert_eq!(last["error"]["request_id"], "stream-1", "{last}");
    let listed = text.lines().filter(|line| line.starts_with("{\"key\"")).count();
    assert!((1..120).contains(&listed), "{listed}");
}

#[tokio::test]
async fn reverse_listing_is_the_bounded_forward_one_from_its_end() {
    let cluster = Cluster::of_three().await;
    for key in ["a", "b/1", "b/2", "c", "d/1", "d/2", "e", "f/1"] {
        cluster.at(1).put(&format!("/kv/{key}"), "x").await.receipt(201, "stored");
    }
    cluster.at(1).delete("/kv/c").await.receipt(200, "deleted");

    let (found, _) = list_all(&cluster, "reverse&after=a&before=e&limit=3").await;
    assert_eq!(found, ["d/2", "d/1", "b/2", "b/1"]);
    let (found, _) = list_all(&cluster, "after=a&before=e&limit=3").await;
    assert_eq!(found, ["b/1", "b/2", "d/1", "d/2"]);
    let (found, _) = list_all(&cluster, "reverse&after=e&before=a").await;
    assert!(found.is_empty());

    let streamed = lines(&stream(&cluster.at(2), "reverse&delimiter=%2F&before=f%2F1").await);
    let names = streamed.iter().filter_map(|line| line["key"].as_str().or(line["prefix"].as_str()));
    assert_eq!(names.collect::<Vec<_>>(), ["e", "d/", "b/", "a"]);

    let first = page(&cluster.at(3), "reverse&limit=1&consistency=one").await;
    let turned = format!("/kv?cursor={}", first["next"].as_str().unwrap());
    assert_eq!(cluster.at(3).get(&turned).await.status, 400);
}
