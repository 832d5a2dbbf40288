//! Export and import: their formats, results and errors.

use a3::system::SystemClock;
use a3_ports::Clock as _;
use serde_json::{Value, json};

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, encoded};
use crate::support::waiting::eventually;

const CSV: &[(&str, &str)] = &[("content-type", "text/csv")];

pub(crate) async fn exported(node: &Client, query: &str) -> String {
    let response = node.get(&format!("/export{query}")).await;
    assert_eq!(response.status, 200, "{response:?}");
    let kind = response.header("content-type").unwrap();
    assert_eq!(kind.starts_with("text/csv"), query.contains("csv"), "{kind}");
    String::from_utf8(response.body.to_vec()).unwrap()
}

pub(crate) async fn imported(node: &Client, query: &str, body: impl Into<bytes::Bytes>) -> Value {
    let response = node.post(&format!("/import{query}"), body).await;
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

/// Returns the result of an import whose lines are all refused.
pub(crate) async fn refused(node: &Client, query: &str, body: impl Into<bytes::Bytes>) -> Value {
    let mut problem = node.post(&format!("/import{query}"), body).await.problem(400, "bad-line");
    assert_eq!(problem["outcome"], "not_applied");
    problem["import"].take()
}

/// Returns the counts of an import's result: lines, stored, unchanged, older, expired, refused.
#[track_caller]
pub(crate) fn counts(result: &Value) -> [u64; 6] {
    ["lines", "stored", "unchanged", "older", "expired", "refused"]
        .map(|name| result[name].as_u64().unwrap())
}

pub(crate) fn line(fields: &Value) -> String {
    format!("{fields}\n")
}

/// Writes every kind of record: text, binary, expiring, conditional, idempotent, touched and
/// deleted.
async fn fill(cluster: &Cluster) {
    let node = |n: usize| cluster.at(n as u16 % 3 + 1);
    let absent = [("if-none-match", "*")];
    for n in 0..5 {
        let key = format!("/kv/lock/{n}");
        let mut tag =
            node(n).request("PUT", &key, &absent, "0").await.header("etag").unwrap().to_owned();
        for count in 1..=n {
            let response =
                node(count).request("PUT", &key, &[("if-match", &tag)], count.to_string()).await;
            tag = response.header("etag").unwrap().to_owned();
        }
    }

    node(0)
        .request("PUT", "/kv/once", &[("idempotency-key", "1")], "once")
        .await
        .receipt(201, "stored");
    node(1).request("PUT", "/kv/lease?ttl=1m", &absent, "leased").await.receipt(201, "stored");
    node(2).request("PATCH", "/kv/lease?ttl=2h", &[], "").await.receipt(200, "touched");
    let tag = node(0)
        .request("PUT", "/kv/released", &absent, "")
        .await
        .header("etag")
        .unwrap()
        .to_owned();
    node(1)
        .request("DELETE", "/kv/released", &[("if-match", &tag)], "")
        .await
        .receipt(200, "deleted");

    for n in 0..60 {
        node(n)
            .put(&format!("/kv/plain/{n:03}"), format!("{n}\n\"{n}\","))
            .await
            .receipt(201, "stored");
    }

    let binary: Vec<u8> = (0..=255).collect();
    for key in [&b"\xff\x00"[..], b"a\"b,c\nd", "\u{e9}".as_bytes(), b"."] {
        node(1).put(&format!("/kv/{}", encoded(key)), binary.clone()).await.receipt(201, "stored");
    }
    node(2).put("/kv/empty", "").await.receipt(201, "stored");
    node(2).put("/kv/large", vec![0; 300_000]).await.receipt(201, "stored");
    node(2)
        .request("PUT", "/kv/typed?ttl=1h", &[("content-type", "text/html; charset=utf-8")], "<p>")
        .await;

    let first = node(0).put("/kv/conditional", "1").await;
    let tag = first.header("etag").unwrap().to_owned();
    node(1)
        .request("PUT", "/kv/conditional", &[("if-match", &tag)], "2")
        .await
        .receipt(200, "stored");
    node(1).put("/kv/deleted", "x").await.receipt(201, "stored");
    node(2).delete("/kv/deleted").await.receipt(200, "deleted");
}

/// An export is not strict while a member seems unreachable, as it may on a busy machine.
async fn strict_export(node: &Client) -> String {
    eventually("the export is strict", async || {
        Some(exported(node, "").await).filter(|text| text.contains(r#""strict":true"#))
    })
    .await
}

async fn assert_same_record(source: &Client, target: &Client, key: &str) {
    let path = format!("/kv/{key}");
    let original = source.get(&path).await;
    let copy = target.get(&path).await;
    assert_eq!(copy.body, original.body);
    for name in ["etag", "content-type", "a3-expires-at"] {
        assert_eq!(copy.header(name), original.header(name), "{key}: {name}");
    }

    // The date is final only once the second of the write has ended on both nodes.
    let date = async |node: &Client| node.get(&path).await.headers["last-modified"].clone();
    let have_same_date = async || date(target).await == date(source).await;
    eventually("the same date", async || have_same_date().await.then_some(())).await;
}

#[tokio::test]
async fn import_preserves_keys_values_versions_and_expiry_times() {
    let cluster = Cluster::of_three().await;
    fill(&cluster).await;

    let text = strict_export(&cluster.at(2)).await;
    let rows = exported(&cluster.at(3), "?format=csv").await;
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (end, records) = lines.split_last().unwrap();
    assert_eq!(*end, json!({"end": {"keys": 75, "damaged": 0, "strict": true}}));
    assert_eq!(records.len(), 75);

    let typed = records.iter().find(|record| record["key"] == "typed").unwrap();
    assert_eq!(
        (&typed["content_type"], &typed["value"]),
        (&json!("text/html; charset=utf-8"), &json!("<p>"))
    );
    assert!(typed["expires_at_ms"].is_u64());
    let conditional = records.iter().find(|record| record["key"] == "conditional").unwrap();
    assert!(conditional["version"].as_str().unwrap().ends_with("-2"));
    assert_eq!(
        rows.matches("\r\n").count(),
        76,
        "a header and a row for each key; the values have other line ends"
    );

    // Import NDJSON into one node, and CSV into three nodes with another replication factor.
    let single = Cluster::single().await;
    let result = imported(&single.at(1), "", text.clone()).await;
    assert_eq!(
        (counts(&result), &result["complete"]),
        ([75, 75, 0, 0, 0, 0], &json!(true)),
        "{result}"
    );
    assert_eq!(exported(&single.at(1), "").await, text);

    let three = Cluster::start(3, Setup { rf: 3, ..Setup::default() }).await;
    three.all_reachable().await;
    let result = three.at(2).request("POST", "/import", CSV, rows.clone()).await;
    assert_eq!((result.status, counts(&result.json())), (200, [75, 75, 0, 0, 0, 0]), "{result:?}");
    assert_eq!(exported(&three.at(1), "?format=csv").await, rows);
    assert_eq!(exported(&three.at(3), "").await, text);

    for node in [single.at(1), three.at(1)] {
        for key in
            ["typed", "conditional", "%FF%00", "large", "lock%2F0", "lock%2F4", "once", "lease"]
        {
            assert_same_record(&cluster.at(1), &node, key).await;
        }

        // A second import changes nothing.
        assert_eq!(counts(&imported(&node, "", text.clone()).await), [75, 0, 75, 0, 0, 0]);
        assert_eq!(
            counts(&imported(&node, "?format=csv", rows.clone()).await),
            [75, 0, 75, 0, 0, 0]
        );
        assert_eq!(exported(&node, "").await, text);
    }
    assert_eq!(exported(&cluster.at(1), "?prefix=plain%2F00").await.lines().count(), 11);

    // A client that accepts compressed responses gets the whole export.
    for path in ["/export", "/export?format=csv", "/kv?values"] {
        let headers = [("accept-encoding", "gzip"), ("accept", "application/x-ndjson")];
        let compressed = single.at(1).request("GET", path, &headers, "").await;
        assert_eq!(
            (compressed.status, compressed.header("content-encoding")),
            (200, Some("gzip")),
            "{path}"
        );
        assert!(compressed.body.starts_with(&[0x1f, 0x8b]), "{path}");
        assert!(compressed.body.len() < text.len() / 2, "{path}");
    }

    // A listing can be imported, too. The version of a plain write says when it was written.
    let headers = [("accept", "application/x-ndjson")];
    let listed = cluster.at(1).request("GET", "/kv?values&prefix=plain", &headers, "").await;
    assert_eq!(counts(&imported(&single.at(1), "", listed.body).await), [60, 0, 60, 0, 0, 0]);
}

#[tokio::test]
async fn import_replaces_newer_versions_only_with_restamp() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    for key in ["a", "b", "c", "d"] {
        node.put(&format!("/kv/{key}"), "old").await.receipt(201, "stored");
    }
    node.put("/kv/d?ttl=1h", "ends").await;
    let text = exported(&node, "").await;

    let newer = cluster.at(2).put("/kv/a", "new").await.receipt(200, "stored");
    let deleted = cluster.at(3).delete("/kv/b").await.receipt(200, "deleted");
    let result = imported(&cluster.at(2), "", text.clone()).await;
    assert_eq!(counts(&result), [4, 0, 2, 2, 0, 0], "{result}");
    assert_eq!(node.get("/kv/a").await.header("a3-version"), newer["version"].as_str());
    assert_eq!(node.get("/kv/b").await.header("a3-version"), deleted["version"].as_str());

    let result = imported(&cluster.at(3), "?restamp=true", text.clone()).await;
    assert_eq!(
        (counts(&result), &result["complete"]),
        ([4, 4, 0, 0, 0, 0], &json!(true)),
        "{result}"
    );
    let restored = node.get("/kv/a").await;
    assert_eq!(restored.body, "old");
    assert!(restored.header("a3-version").unwrap() > newer["version"].as_str().unwrap());
    assert_eq!(node.get("/kv/b").await.body, "old");

    // The value keeps its remaining lifetime, except for the duration of the import.
    let end = |text: &str| {
        let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines
            .filter(|line| line["key"] == "d")
            .map(|line| line["expires_at_ms"].as_u64().unwrap())
            .next()
            .unwrap()
    };
    assert!(end(&exported(&node, "").await).abs_diff(end(&text)) < 60_000);

    // A deletion can be imported, too.
    let version = restored.header("a3-version").unwrap();
    let ended = version.replace("-0", "-1");
    let written = &version[..16];
    let tombstones = [
        line(&json!({"key": "a", "version": version, "written": written, "deleted": true})),
        line(&json!({"key": "a", "version": ended, "written": written, "deleted": true})),
        line(&json!({"key": "c", "deleted": true})),
    ];

    let result = imported(&node, "", tombstones.concat()).await;
    // The first line has the version of the existing value.
    assert_eq!(counts(&result), [3, 2, 0, 0, 0, 1], "{result}");
    assert_eq!(result["problems"][0]["code"], "version-conflict");
    assert_eq!(node.get("/kv/a").await.header("a3-version"), Some(ended.as_str()));
    assert_eq!(node.get("/kv/c").await.status, 404);
    assert_eq!(counts(&imported(&node, "", tombstones[1].clone()).await), [1, 0, 1, 0, 0, 0]);
    assert_eq!(
        counts(&imported(&node, "?restamp", tombstones[1].clone()).await),
        [1, 1, 0, 0, 0, 0]
    );
}

/// The hybrid clock of the exporting cluster was an hour ahead.
#[tokio::test]
async fn import_accepts_versions_ahead_of_the_clock() {
    let cluster = Cluster::new_of_three().await;
    let now = SystemClock.wall_ms();
    let ahead = |minutes: u64| format!("{:012x}0000", now + minutes * 60_000);
    let version = |minutes| format!("{}-1-0", ahead(minutes));
    let ended = json!({"key": "ended", "version": format!("{}-1-1", ahead(2)), "written": ahead(2), "deleted": true});
    let lines: String = (0..50)
        .map(|n| {
            line(&json!({"key": format!("k{n}"), "value": "old", "version": version(60 + n % 2)}))
        })
        .chain([line(&ended)])
        .collect();

    let result = imported(&cluster.at(1), "", lines.clone()).await;
    assert_eq!(counts(&result), [51, 51, 0, 0, 0, 0], "{result}");
    assert_eq!(counts(&imported(&cluster.at(2), "", lines).await), [51, 0, 51, 0, 0, 0]);

    for n in 0..50 {
        let key = format!("/kv/k{n}");
        let changed = cluster.at(3).put(&key, "new").await.receipt(200, "stored");
        assert!(changed["version"].as_str().unwrap() > version(61).as_str(), "{changed}");
        assert_eq!(cluster.at(2).get(&key).await.body, "new");
    }
}

#[tokio::test]
async fn invalid_lines_are_reported_and_the_others_imported() {
    let setup = Setup {
        http: a3::http::Options { value_bytes_max: 1000, ..Setup::default().http },
        ..Setup::default()
    };
    let cluster = Cluster::start(1, setup).await;
    let node = cluster.at(1);
    let ahead = "0fffffffffff0000-1-0";

    let body = [
        line(&json!({"key": "a", "value": "1"})),
        "\n".to_owned(),
        "not json\n".to_owned(),
        line(&json!({"key": "b", "value": "x".repeat(1001)})),
        // This line is accepted because it has a version: it may have been written before
        // VALUE_BYTES_MAX was lowered.
        line(
            &json!({"key": "long", "value": "x".repeat(30_000), "version": "0000000000050000-1-0"}),
        ),
        line(&json!({"key": "ahead", "value": "v", "version": ahead})),
        line(
            &json!({"key": "gone", "value": "v", "version": "0000000000050000-1-0", "expires_at_ms": 6}),
        ),
        line(&json!({"key": "gone", "value": "v", "expires_at_ms": 1_700_000_000_000_u64})),
        line(&json!({"key": "a", "value": "2"})),
        line(&json!({"key": "c", "value": "3", "ttl": "1h"})),
    ];

    let result = imported(&node, "", body.concat()).await;
    assert_eq!(
        (counts(&result), &result["complete"]),
        ([9, 4, 0, 0, 2, 3], &json!(false)),
        "{result}"
    );

    let problems: Vec<(u64, &str)> = result["problems"]
        .as_array()
        .unwrap()
        .iter()
        .map(|problem| (problem["line"].as_u64().unwrap(), problem["code"].as_str().unwrap()))
        .collect();
    assert_eq!(problems, [(3, "bad-line"), (4, "value-too-large"), (6, "clock-skew")]);
    assert_eq!(result["problems"][2]["key"], "ahead");

    assert_eq!(node.get("/kv/long").await.body.len(), 30_000);
    for (_, code) in problems {
        assert_eq!(node.get(&format!("/problems/{code}")).await.status, 200);
    }
    assert_eq!(node.get("/kv/a").await.body, "2", "lines on one key stay in order");
    assert!(node.get("/kv/c").await.header("a3-expires-at").is_some());
    assert_eq!(node.get("/kv/ahead").await.status, 404);
    node.put("/kv/later", "v").await.receipt(201, "stored");

    let rows = "value,key\n1,r\n2\n3,s\n";
    let result = node.request("POST", "/import", CSV, rows).await.json();
    assert_eq!(
        (counts(&result), &result["problems"][0]["line"]),
        ([3, 2, 0, 0, 0, 1], &json!(3)),
        "{result}"
    );

    // The result lists only the first hundred problems, but counts all of them.
    let body = line(&json!({"key": "a", "value": "3"})) + &"x\n".repeat(1000);
    let result = imported(&node, "", body).await;
    assert_eq!(
        (counts(&result), result["problems"].as_array().unwrap().len()),
        ([1001, 1, 0, 0, 0, 1000], 100)
    );

    // A line that reuses a version for different content does not count as stored.
    let record = |value: &str| {
        line(&json!({"key": "twice", "value": value, "version": "0000000000050000-1-0"}))
    };
    let result =
        imported(&node, "", (0..20).map(|n| record(&n.to_string())).collect::<String>()).await;
    assert_eq!(counts(&result), [20, 1, 0, 0, 0, 19], "{result}");
    assert_eq!(
        (&result["problems"][0]["code"], node.get("/kv/twice").await.body.as_ref()),
        (&json!("version-conflict"), &b"0"[..])
    );
    assert_eq!(node.get("/problems/version-conflict").await.status, 200);
}

/// Backups of several nodes may contain different versions of a key, in any order.
#[tokio::test]
async fn older_value_does_not_return_after_the_newer_one_expired() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let old =
        |key: &str| line(&json!({"key": key, "value": "old", "version": "0000000000050000-1-0"}));
    let expired = |key: &str| {
        line(
            &json!({"key": key, "value": "new", "version": "0000000000060000-1-0", "expires_at_ms": 7}),
        )
    };

    let result =
        imported(&node, "", [old("a"), expired("a"), expired("b"), old("b")].concat()).await;
    assert_eq!(counts(&result), [4, 1, 0, 1, 2, 0], "{result}");
    for key in ["a", "b"] {
        assert_eq!(node.get(&format!("/kv/{key}")).await.status, 404, "{key}");
    }
}

#[tokio::test]
async fn expired_line_without_a_version_replaces_the_earlier_value() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let body = "key,value,expires_at_ms\nk,earlier,\nk,later,1700000000000\n";

    for (query, expected_status) in
        [("", 404), ("?linearizable=true", 404), ("?if_absent=true", 200)]
    {
        let result = imported(&node, query, body).await;

        assert_eq!(counts(&result), [2, 1, 0, 0, 1, 0], "{query}: {result}");
        assert_eq!(node.get("/kv/k").await.status, expected_status, "{query}");
    }

    let preview = &imported(&node, "?dry_run=true", body).await["preview"];
    assert_eq!(preview[0]["value"], "earlier");
    assert_eq!(preview[1]["value"], Value::Null);
}

/// An imported tombstone is dated at its import, and a later backup keeps that date.
#[tokio::test]
async fn tombstone_of_an_earlier_import_can_be_imported_again() {
    let cluster = Cluster::single().await;
    let version = "0000000000060000-1-0";
    let written = "0000000000090000";
    let lines = [
        json!({"key": "k", "deleted": true, "version": version, "written": written}),
        json!({"key": "k", "value": "old", "version": "0000000000050000-1-0"}),
    ];
    let result = imported(&cluster.at(1), "", lines.each_ref().map(line).concat()).await;
    assert_eq!(counts(&result), [2, 1, 0, 1, 0, 0], "{result}");
}

#[tokio::test]
async fn import_reports_whether_the_export_was_complete() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let record = line(&json!({"key": "k", "value": "v", "version": "0000000000050000-1-0"}));
    let end = "{\"end\":{\"keys\":1}}\n";
    let error = "{\"error\":{\"code\":\"unavailable\"}}\n";

    for (body, complete) in [
        (String::new(), true),
        (line(&json!({"key": "new", "value": "v"})), true),
        (record.clone(), false),
        ([&record, end].concat(), true),
        ([&record, end, &record, end].concat(), true),
        ([&record, end, &record].concat(), true),
        ([&record, end, error].concat(), false),
        ([&record, error].concat(), false),
        ([&record, error, end].concat(), false),
    ] {
        let result = imported(&node, "", body.clone()).await;
        assert_eq!(
            (&result["complete"], &result["refused"]),
            (&json!(complete), &json!(0)),
            "{body}: {result}"
        );
    }

    let rows = "key,value,version\nk,v,0000000000050000-1-0\n";
    assert_eq!(imported(&node, "?format=csv", rows).await["complete"], true);
    let result = refused(&node, "?format=csv", rows.trim_end()).await;
    assert_eq!(
        (counts(&result), &result["problems"][0]["line"]),
        ([1, 0, 0, 0, 0, 1], &json!(2)),
        "{result}"
    );
}

#[tokio::test]
async fn invalid_requests_are_rejected_before_any_write() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for query in ["format=xml", "limit=5", "prefix=%zz", "format=csv&format=csv"] {
        node.get(&format!("/export?{query}")).await.problem(400, "bad-parameters");
    }
    for query in ["format=xml", "restamp=1", "limit=5"] {
        let problem =
            node.post(&format!("/import?{query}"), "").await.problem(400, "bad-parameters");
        assert_eq!(problem["outcome"], "not_applied");
    }

    let body = line(&json!({"key": "k", "value": "v"}));
    let with = async |name: &str, value: &str| {
        node.request("POST", "/import", &[(name, value)], body.clone()).await
    };
    with("content-type", "application/xml").await.problem(400, "bad-request");
    with("content-encoding", "gzip").await.problem(415, "unsupported-encoding");
    let problem =
        node.request("POST", "/import", CSV, "kez,value\na,b\n").await.problem(400, "bad-body");
    assert_eq!(
        (&problem["outcome"], problem["parameters"].as_array().unwrap().len()),
        (&json!("not_applied"), 1)
    );

    node.get("/import").await.problem(405, "method-not-allowed");
    node.post("/export", "").await.problem(405, "method-not-allowed");
    for kind in [
        "application/x-www-form-urlencoded",
        "application/jsonl",
        "application/x-ndjson; charset=utf-8",
    ] {
        assert_eq!(with("content-type", kind).await.status, 200, "{kind}");
    }
    assert_eq!(counts(&imported(&node, "", "").await), [0; 6]);
}

#[tokio::test]
async fn csv_whose_newlines_curl_has_stripped_is_rejected() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let curl = async |query: &str, body: &'static str| {
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        node.request("POST", &format!("/import?key_column=id{query}"), &headers, body).await
    };

    for query in ["", "&format=csv"] {
        let problem = curl(query, "id,name1,ada2,bob").await.problem(400, "bad-body");
        assert!(problem["detail"].as_str().unwrap().contains("--data-binary"), "{problem}");
    }

    for intact in ["id,name\n1,ada", "id,name\r2,bob", r#"{"id":3,"name":"eve"}"#] {
        assert_eq!(curl("", intact).await.json()["stored"], 1, "{intact}");
    }
    let header_only = node.request("POST", "/import?key_column=id", CSV, "id,name").await;
    assert_eq!(header_only.status, 200, "{header_only:?}");
    assert!(header_only.json()["read_as"].as_str().unwrap().contains("--data-binary"));
}

#[tokio::test]
async fn every_rejected_table_without_a_line_break_gets_the_advice_about_curl() {
    let cluster = Cluster::single().await;
    let form = "application/x-www-form-urlencoded";

    for (query, content_type, body) in [
        ("?key_column=email", form, "name,emailada,a@bbob,b@c"),
        ("?key_column=email", "text/csv", "name,emailada,a@bbob,b@c"),
        ("?key_column=name", &format!("{form}; charset=utf-8"), "name,emailada,a@b"),
        ("", form, "key,valuea,1b,2"),
    ] {
        let path = format!("/import{query}");
        let response =
            cluster.at(1).request("POST", &path, &[("content-type", content_type)], body).await;

        let problem = response.problem(400, "bad-body");
        assert!(problem["detail"].as_str().unwrap().contains("--data-binary"), "{problem}");
    }
}

#[tokio::test]
async fn import_keeps_a_conflicting_write_of_each_cluster() {
    let one = Cluster::of_three().await;
    let other = Cluster::single().await;
    one.at(1).put("/kv/k", "first").await.receipt(201, "stored");
    imported(&other.at(1), "", exported(&one.at(1), "").await).await;

    let tag = one.at(1).get("/kv/k").await.header("etag").unwrap().to_owned();
    for (node, value) in [(one.at(2), "here"), (other.at(1), "there")] {
        node.request("PUT", "/kv/k", &[("if-match", &tag)], value).await.receipt(200, "stored");
    }

    for (from, to, kept) in [(&other, &one, "here"), (&one, &other, "there")] {
        let result = refused(&to.at(1), "", exported(&from.at(1), "").await).await;
        assert_eq!(
            (counts(&result), &result["problems"][0]["code"]),
            ([1, 0, 0, 0, 0, 1], &json!("version-conflict"))
        );
        assert_eq!(to.at(1).get("/kv/k").await.body, kept);
    }
}

#[tokio::test]
async fn long_body_is_imported_line_by_line() {
    let cluster = Cluster::single().await;
    let lines = |range: std::ops::Range<u32>| -> String {
        range
            .map(|n| {
                format!(
                    "{{\"key\":\"k{n:06}\",\"value\":\"{n:0500}\",\"version\":\"{:016x}-1-0\"}}\n",
                    (n + 1) << 8
                )
            })
            .collect()
    };

    // The body has more lines than an import buffers, and exceeds the value size limit.
    let body = lines(0..2_500);
    let result = imported(&cluster.at(1), "", body.clone()).await;
    assert_eq!(counts(&result), [2_500, 2_500, 0, 0, 0, 0]);

    let text = exported(&cluster.at(1), "").await;
    assert_eq!(text.lines().count(), 2_501);
    assert_eq!(
        counts(&imported(&cluster.at(1), "", body + &text).await),
        [5_000, 0, 5_000, 0, 0, 0]
    );
}

#[tokio::test]
async fn table_with_too_many_keys_to_remember_reports_possible_duplicates() {
    let mut setup = Setup { rf: 1, ..Setup::default() };
    setup.http.memory.table_keys = 2;
    let cluster = Cluster::start(1, setup).await;
    let node = cluster.at(1);

    for (options, rows, refused, possible_duplicates) in [
        ("prefix=unique/", "1 2 3 4 5", 0, None),
        ("prefix=remembered/", "1 2 3 4 2", 1, None),
        ("prefix=forgotten/", "1 2 3 4 3", 0, Some(1)),
        ("prefix=skipped/&if_absent=true", "1 2 3 4 3", 0, Some(1)),
        ("prefix=unique/", "1 2 3", 0, None),
        ("dry_run=true", "1 2 3 4 5", 0, Some(2)),
    ] {
        let body = format!("id {rows} ").replace(' ', "\n");

        let result = imported(&node, &format!("?key_column=id&{options}"), body).await;

        assert_eq!(result["refused"], refused, "{options}: {result}");
        assert_eq!(result["possible_duplicates"].as_u64(), possible_duplicates, "{options}");
    }
}

#[tokio::test]
async fn small_node_imports_values_at_and_above_its_limit() {
    let mut setup = Setup { rf: 1, ..Setup::default() };
    setup.http.value_bytes_max = 1 << 20;
    setup.http.memory = a3_types::memory::MemoryPlan::from_budget(64 << 20);
    let cluster = Cluster::start(1, setup).await;
    let node = cluster.at(1);

    // The first import takes the whole pool. Only a line with a version may exceed the limit.
    let import = async |name: &str, value_bytes: usize| {
        let value = "AAAA".repeat(value_bytes / 3);
        let version = "018f3c5a1b2c0000-1-0";
        let record =
            |n| json!({"key": format!("{name}{n}"), "value_base64": value, "version": version});
        let body: String = (0..3).map(|n| line(&record(n))).collect();

        let result = imported(&node, "", body).await;
        assert_eq!(result["stored"], 3, "{result}");
    };
    import("at-limit", 1 << 20).await;
    import("above-limit", 2 << 20).await;

    let too_long_for_the_memory = line(&json!({"key": "k", "value": "x".repeat(25 << 20)}));
    let result = refused(&node, "", too_long_for_the_memory).await;
    assert_eq!(result["problems"][0]["code"], "line-too-long");
}
