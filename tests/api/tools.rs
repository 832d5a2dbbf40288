//! HTTP features that other tools rely on: ranges, digests, PROPFIND, per-prefix rules, and Basic
//! authentication.

use a3_types::{PrefixRules, Ttl};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::clocks::wait_for_next_second;
use crate::harness::{Cluster, Setup};
use crate::support::waiting::eventually;
use crate::tokens::{limited, secured, token};
use crate::updates::merge;

const DIGITS: &str = "0123456789";

#[tokio::test]
async fn one_range_returns_a_part_of_the_value() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/k", DIGITS).await;
    let whole = node.get("/kv/k").await;
    assert_eq!(whole.header("accept-ranges"), Some("bytes"));

    let many = |count| format!("bytes={}", vec!["0-0"; count].join(","));
    for (range, status, content_range, body) in [
        ("bytes=2-4", 206, Some("bytes 2-4/10"), "234"),
        ("bytes=7-", 206, Some("bytes 7-9/10"), "789"),
        ("bytes=-2", 206, Some("bytes 8-9/10"), "89"),
        ("bytes=9-99", 206, Some("bytes 9-9/10"), "9"),
        ("bytes=-99", 206, Some("bytes 0-9/10"), DIGITS),
        ("bytes=0-1,4-5", 200, None, DIGITS),
        (&many(100), 200, None, DIGITS),
        ("lines=1-2", 200, None, DIGITS),
    ] {
        let got = node.request("GET", "/kv/k", &[("range", range)], "").await;
        assert_eq!((got.status, got.header("content-range")), (status, content_range), "{range}");
        assert_eq!((&got.body[..], got.header("etag")), (body.as_bytes(), whole.header("etag")));
    }

    for range in ["bytes=10-", "bytes=-0", "bytes=4-2", "bytes=x", &many(101)] {
        let got = node.request("GET", "/kv/k", &[("range", range)], "").await;
        got.problem(416, "bad-range");
        assert_eq!(got.header("content-range"), Some("bytes */10"), "{range}");
    }

    let range = ("range", "bytes=0-0");
    let etag = whole.header("etag").unwrap();
    for (method, path, header, status) in [
        ("GET", "/kv/k", ("if-range", etag), 206),
        ("GET", "/kv/k", ("if-range", &format!("W/{etag}")), 200),
        ("GET", "/kv/k", ("if-range", "\"other\""), 200),
        ("GET", "/kv/k", ("if-range", whole.header("last-modified").unwrap()), 200),
        ("GET", "/kv/k", ("if-none-match", etag), 304),
        ("HEAD", "/kv/k", ("if-range", etag), 200),
        ("GET", "/kv/k?view=record", ("if-range", etag), 200),
        ("GET", "/kv/absent", ("if-range", etag), 404),
    ] {
        let got = node.request(method, path, &[range, header], "").await;
        assert_eq!(got.status, status, "{method} {path} {header:?}");
    }
}

#[tokio::test]
async fn range_of_a_large_value_sees_each_write() {
    let cluster = Cluster::of_three().await;
    let range = async |number| {
        cluster.at(number).request("GET", "/kv/k", &[("range", "bytes=500000-500001")], "").await
    };

    for writer in 1..=3 {
        cluster.at(writer).put("/kv/k", vec![writer as u8; 1_000_000]).await;
        for number in [1, 2, 3, 1, 2, 3] {
            assert_eq!(range(number).await.body[..], [writer as u8; 2], "n{number}");
        }
    }

    cluster.at(1).delete("/kv/k").await;
    for number in 1..=3 {
        range(number).await.problem(404, "no-such-key");
    }
}

#[tokio::test]
async fn body_with_a_wrong_digest_is_not_stored() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    // The digests of `{}`.
    let digests = [
        ("content-md5", "mZFLkyvTelC5g8XnyQrpOw=="),
        ("content-digest", "md5=:mZFLkyvTelC5g8XnyQrpOw==:"),
        ("content-digest", "other=:AAAA:, sha-256=:RBNvo1WzZ4oRRq0W9+hknpT7T8If536DEMBg9hyq/4o=:"),
        (
            "repr-digest",
            "sha-512=:J8dGcK23UHX60FjVzq97IMTneGyDuuijL2Jvl4KvNMmjPCBG72D9Knh403jin+yFGAa72aZ4ePOp8c2kgwdj/Q==:",
        ),
    ];

    for (method, path) in [("PUT", "/kv/k"), ("PATCH", "/kv/k"), ("POST", "/tfstate/k")] {
        for digest in digests {
            let headers = [digest, ("content-type", "application/merge-patch+json")];
            node.request(method, path, &headers, "[]").await.problem(400, "wrong-digest");
            assert_eq!(node.get("/kv/k").await.status, 404, "{method} {digest:?}");
            assert_eq!(
                node.request(method, path, &headers, "{}").await.status / 100,
                2,
                "{digest:?}"
            );
            node.delete("/kv/k?consistency=linearizable").await;
        }
    }

    for (method, path) in [("POST", "/batch"), ("PATCH", "/kv/k?ttl=1h"), ("UNLOCK", "/tfstate/k")]
    {
        node.request(method, path, &digests[..1], "").await.problem(400, "wrong-digest");
    }

    let unknown = [("content-digest", "crc32c=:AAAAAA==:")];
    node.request("PUT", "/kv/k", &unknown, "1").await.receipt(201, "stored");
}

#[tokio::test]
async fn digest_in_a_trailer_is_verified() {
    let cluster = Cluster::single().await;
    for (line, key) in [("PUT /kv", "a"), ("PATCH /kv", "b"), ("POST /tfstate", "c")] {
        for (body, is_wrong) in [("{ }", true), ("{}", false)] {
            let request = format!(
                "{line}/{key} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
                 Content-Type: application/merge-patch+json\r\nTransfer-Encoding: chunked\r\n\r\n\
                 {}\r\n{body}\r\n0\r\nContent-Digest: md5=:mZFLkyvTelC5g8XnyQrpOw==:\r\n\r\n",
                body.len()
            );

            let mut stream = TcpStream::connect(cluster.client_address(1)).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert_eq!(response.contains("wrong-digest"), is_wrong, "{response}");
            assert_eq!(cluster.at(1).get(&format!("/kv/{key}")).await.status == 404, is_wrong);
        }
    }
}

#[tokio::test]
async fn allow_header_lists_webdav_and_locking_methods() {
    let cluster = Cluster::single().await;
    for (path, end) in [("/kv/k", ",PROPFIND"), ("/tfstate/k", ",LOCK,UNLOCK"), ("/batch", "POST")]
    {
        for method in ["OPTIONS", "BREW"] {
            let response = cluster.at(1).request(method, path, &[], "").await;
            assert!(response.header("allow").unwrap().ends_with(end), "{response:?}");
        }
    }
}

#[tokio::test]
async fn read_ignores_only_foreign_parameters() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.put("/kv/k", "1").await;

    for method in ["GET", "HEAD"] {
        for query in ["v=2", "service=git-upload-pack&consistency=one", "1700000000"] {
            assert_eq!(node.request(method, &format!("/kv/k?{query}"), &[], "").await.status, 200);
        }
    }

    for query in ["consistancy=one", "add=1", "ttl=1s", "min=1", "max=1", "prefix=a"] {
        node.get(&format!("/kv/k?{query}")).await.problem(400, "bad-parameters");
    }
    node.put("/kv/k?v=2", "2").await.problem(400, "bad-parameters");
}

#[tokio::test]
async fn propfind_describes_values_and_folders() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    node.request("PUT", "/kv/a/b", &[("content-type", "text/x-a&b")], DIGITS).await;
    wait_for_next_second().await;
    let got = node.get("/kv/a/b").await;
    let version = got.header("a3-version").unwrap();
    let date = got.header("last-modified").unwrap();

    for (path, depth, status, parts) in [
        ("/kv/a/b", "0", 207, &["getcontentlength>10<", "text/x-a&amp;b", version, date][..]),
        ("/kv/a", "0", 404, &[]),
        ("/kv/a/", "0", 207, &["collection"]),
        ("/kv/empty/", "0", 207, &["collection"]),
        ("/kv/", "0", 207, &["collection"]),
        ("/kv/a/", "1", 400, &[]),
    ] {
        let found = node.request("PROPFIND", path, &[("depth", depth)], "").await;
        assert_eq!(found.status, status, "{path}: {found:?}");
        let text = String::from_utf8_lossy(&found.body);
        assert!(parts.iter().all(|part| text.contains(part)), "{path}: {text}");
    }
}

#[tokio::test]
async fn longest_prefix_sets_the_ttl_and_the_size() {
    let mut setup = Setup::default();
    let hour = Ttl::from_ms(3_600_000).unwrap();
    setup.http.default_ttls =
        PrefixRules::from_iter([("c/".to_owned(), Some(hour)), ("c/keep/".to_owned(), None)]);
    setup.http.value_limits =
        PrefixRules::from_iter([("c/".to_owned(), 2 << 20), ("c/small/".to_owned(), 8)]);
    let cluster = Cluster::start(1, setup).await;
    let node = cluster.at(1);

    let start_ms = node.put("/kv/start?ttl=1ms", "").await.json()["expires_at_ms"].as_u64();
    let start_ms = start_ms.unwrap() - 60_000;
    let batch = json!({"ops": [{"op": "put", "key": "c/batch", "value": "1"}]}).to_string();
    for (method, path, body, key, hours) in [
        ("PUT", "/kv/c/put", "1", "c/put", Some(1)),
        ("PUT", "/kv/c/own?ttl=5h", "1", "c/own", Some(5)),
        ("PUT", "/kv/c/none?ttl=none", "1", "c/none", None),
        ("PATCH", "/kv/c/none?add=1", "", "c/none", None),
        ("PATCH", "/kv/c/add?add=1", "", "c/add", Some(1)),
        ("PUT", "/kv/c/kept?ttl=keep", "1", "c/kept", Some(1)),
        ("PUT", "/kv/c/keep/a", "1", "c/keep/a", None),
        ("PUT", "/kv/other", "1", "other", None),
        ("POST", "/batch", &batch, "c/batch", Some(1)),
        ("POST", "/import", r#"{"key":"c/import","value":"1"}"#, "c/import", None),
        ("POST", "/tfstate/c/state", "{}", "c/state", None),
    ] {
        node.request(method, path, &[], body.to_owned()).await;
        let record = node.get(&format!("/kv/{key}?view=record")).await.json();
        let left = record["expires_at_ms"].as_u64().map(|at| (at - start_ms) / 3_600_000);
        assert_eq!(left, hours, "{path}");
    }

    for (path, limit) in [("/kv/c/large", 2 << 20), ("/kv/c/small/a", 8), ("/kv/large", 1 << 20)] {
        node.put(path, vec![7; limit]).await.receipt(201, "stored");
        node.put(path, vec![7; limit + 1]).await.problem(413, "value-too-large");
    }

    merge(&node, "/kv/c/small/j", r#"{"a":1}"#).await.receipt(201, "merged");
    merge(&node, "/kv/c/small/j", r#"{"b":1}"#).await.problem(413, "value-too-large");
    node.post("/tfstate/c/small/s", r#"{"a":123}"#).await.problem(413, "value-too-large");
    let batch = json!({"ops": [{"op": "put", "key": "c/small/b", "value": DIGITS}]});
    assert_eq!(node.post("/batch", batch.to_string()).await.json()["results"][0]["status"], 413);
}

fn basic(name: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))
}

#[tokio::test]
async fn basic_auth_has_the_permissions_of_its_token() {
    let (cluster, signer) = secured(1).await;
    let text = signer.sign(&token("tool", limited("r/", "w/")));
    let valid = basic("anyone", &text);

    for (method, path, header, status) in [
        ("PUT", "/kv/w/a", &valid, 201),
        ("GET", "/kv/w/a", &basic("", &text), 200),
        ("GET", "/kv/w/a", &basic(&text, "wrong"), 401),
        ("PATCH", "/kv/r/a?add=1", &valid, 403),
        ("PROPFIND", "/kv/r/a", &valid, 404),
        ("PROPFIND", "/kv/x/a", &valid, 403),
        ("GET", "/tfstate/r/a", &valid, 404),
        ("GET", "/tfstate/x/a", &valid, 403),
        ("POST", "/tfstate/r/a", &valid, 403),
        ("DELETE", "/tfstate/r/a", &valid, 403),
        ("LOCK", "/tfstate/r/a", &valid, 403),
        ("UNLOCK", "/tfstate/r/a", &valid, 403),
        ("UNLOCK", "/tfstate/w/a", &valid, 200),
    ] {
        let response = cluster.at(1).request(method, path, &[("authorization", header)], "").await;
        assert_eq!(response.status, status, "{method} {path}: {response:?}");
    }
}

#[tokio::test]
async fn basic_auth_is_rejected_in_cross_site_requests() {
    let (cluster, signer) = secured(1).await;
    let valid = basic("me", &signer.sign(&token("tool", limited("", ""))));
    let own = format!("http://{}/console", cluster.client_address(1));

    for (header, status) in [
        (("sec-fetch-site", "same-origin"), 404),
        (("sec-fetch-site", "none"), 404),
        (("referer", &own), 404),
        (("sec-fetch-site", "same-site"), 401),
        (("sec-fetch-site", "cross-site"), 401),
        (("origin", "https://other.example"), 401),
        (("referer", "https://other.example/page"), 401),
    ] {
        let response =
            cluster.at(1).request("GET", "/kv/k", &[("authorization", &valid), header], "").await;
        assert_eq!(response.status, status, "{header:?}");
    }
}

#[tokio::test]
async fn only_tools_are_asked_for_a_password() {
    let (cluster, _) = secured(1).await;
    for (path, header, is_asked) in [
        ("/kv/k", ("user-agent", "Gradle/8"), true),
        ("/tfstate/k", ("user-agent", "OpenTofu"), true),
        ("/cluster", ("user-agent", "Gradle/8"), false),
        ("/kv/k", ("user-agent", "Mozilla/5.0"), false),
        ("/kv/k", ("sec-fetch-site", "none"), false),
        ("/kv/k", ("origin", "https://other.example"), false),
    ] {
        let response = cluster.at(1).request("GET", path, &[header], "").await;
        let lines = response.headers.get_all("www-authenticate").iter();
        let schemes =
            Vec::from_iter(lines.map(|line| line.to_str().unwrap().split(' ').next().unwrap()));
        let expected = if is_asked { &["Bearer", "Basic"][..] } else { &["Bearer"] };
        assert_eq!((response.status, &schemes[..]), (401, expected), "{path} {header:?}");
    }
}

#[tokio::test]
async fn route_names_a_home_replica_only_to_clients_that_ask() {
    let cluster = Cluster::of_three().await;
    let receipt = cluster.at(1).put("/kv/k", "v").await.json();
    let homes = crate::support::client::names(&receipt["replicas"]);
    let route_header = [("a3-route", "true")];
    assert_eq!(homes.len(), 2);

    for number in 1..=3 {
        let node = cluster.at(number);
        let name = format!("n{number}");
        for method in ["GET", "PUT", "DELETE", "HEAD"] {
            // The response has no routing hint while both home replicas are slow to reply. On a
            // busy machine, they may also seem distant at first, and the node then names itself.
            let got = eventually("a response has a route to a home replica", async || {
                let got = node.request(method, "/kv/k", &route_header, "").await;
                let home = got.header("a3-home")?;
                (home != name || homes.contains(&home)).then_some(got)
            })
            .await;
            let home = got.header("a3-home").unwrap();
            assert_eq!(got.header("a3-node"), Some(&name[..]));
            assert!(homes.contains(&home), "{method} at {name}: {home}");
        }

        assert_eq!(node.get("/kv/k").await.header("a3-home"), None);
        assert_eq!(
            node.request("OPTIONS", "/kv/k", &route_header, "").await.header("a3-home"),
            None
        );
        for path in ["/kv/k?consistency=none", "/kv/", "/cluster/ring"] {
            assert_eq!(
                node.request("GET", path, &route_header, "").await.header("a3-home"),
                None,
                "{path}"
            );
        }
    }
}

#[tokio::test]
async fn write_is_applied_only_within_its_time_window() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    let first = node.request("PUT", "/kv/k", &[("a3-deadline", "0")], "1").await;
    let now: u64 = first.header("a3-time").unwrap().parse().unwrap();
    let [past, future] = [now - 60_000, u64::MAX].map(|ms| ms.to_string());
    let window = |from, until| [("a3-not-before", from), ("a3-deadline", until)];
    assert_eq!(
        node.request("PUT", "/kv/k", &window(&past[..], &future[..]), "2").await.status,
        201
    );

    let batch = r#"{"ops":[{"op":"delete","key":"k"}]}"#;
    for (method, path, body) in [
        ("PUT", "/kv/k", "3"),
        ("PATCH", "/kv/k?add=1", ""),
        ("DELETE", "/kv/k", ""),
        ("POST", "/batch", batch),
    ] {
        for headers in [window("0", &past), window("99999999999999", &future)] {
            let problem = node.request(method, path, &headers, body).await.problem(408, "mistimed");
            assert_eq!(problem["outcome"], "not_applied");
        }
        assert_eq!(node.request(method, path, &window("0", "soon"), body).await.status, 400);
    }
    assert_eq!(node.get("/kv/k").await.body, "2");
}

#[tokio::test]
async fn retry_does_not_undo_an_update_on_top_of_its_first_attempt() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    let late = node.request("PUT", "/kv/k", &[("a3-deadline", "0")], "100").await;
    let retry = [("a3-first-attempt", late.header("a3-time").unwrap())];
    let attempt = cluster.at(2).request("PUT", "/kv/k", &[], "100").await;

    let completed = node.request("PUT", "/kv/k", &retry, "100").await;
    assert_eq!(completed.header("etag"), attempt.header("etag"));

    assert_eq!(node.request("PATCH", "/kv/k?add=-1", &[], "").await.status, 200);
    for method in ["PUT", "DELETE"] {
        let problem = node.request(method, "/kv/k", &retry, "").await.problem(409, "overtaken");
        assert_eq!(problem["outcome"], "unknown");
    }

    let batch = r#"{"ops":[{"op":"put","key":"k","value":"100"},{"op":"delete","key":"other"}]}"#;
    let results = &node.request("POST", "/batch", &retry, batch).await.json()["results"];
    assert_eq!(results[0]["problem"]["code"], "overtaken");
    assert_eq!(results[1]["status"], 200);

    assert_eq!(node.request("PUT", "/kv/k", &[("a3-first-attempt", "now")], "").await.status, 400);
    assert_eq!(node.get("/kv/k").await.body, "99");
}

#[tokio::test]
async fn request_for_another_cluster_is_refused() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    let first = node.request("PUT", "/kv/k", &[("a3-cluster", "*")], "1").await;
    let own = first.header("a3-cluster").unwrap();
    let other = "11283315-514d-80d2-a2e2-a64a6b3cd03e";

    let batch = r#"{"ops":[{"op":"delete","key":"k"}]}"#;
    for (method, path, body) in [
        ("GET", "/kv/k", ""),
        ("PUT", "/kv/k", "2"),
        ("PATCH", "/kv/k?add=1", ""),
        ("DELETE", "/kv/k", ""),
        ("POST", "/batch", batch),
    ] {
        for named in [other, "none", ""] {
            let response = node.request(method, path, &[("a3-cluster", named)], body).await;
            assert_eq!(response.header("a3-cluster"), Some(own));
            response.problem(421, "wrong-cluster");
        }
    }

    for named in [own, &format!("{other}, {own}")] {
        let response = cluster.at(2).request("GET", "/kv/k", &[("a3-cluster", named)], "").await;
        assert_eq!(response.body, "1");
    }
}
