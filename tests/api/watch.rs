//! Watches and long polls: the changes they report, how they resume, and how they fail.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use crate::harness::{Cluster, Setup};
use crate::support::client::{Client, Response, encoded};
use crate::support::waiting::WAIT_TIMEOUT;

/// A client's side of a watch, which parses the stream into events.
pub(crate) struct Stream {
    body: Incoming,
    buffer: Vec<u8>,
    /// The last cursor that was received.
    cursor: String,
}

/// The name and the data of an event. Both are empty for a comment.
type Event = (String, Value);

impl Stream {
    async fn open(node: &Client, query: &str, last: Option<&str>) -> Self {
        let headers: Vec<(&str, &str)> = last.iter().map(|last| ("last-event-id", *last)).collect();
        Self::of(node.open(&format!("/watch?{query}"), &headers).await)
    }

    pub(crate) fn of(response: hyper::Response<Incoming>) -> Self {
        assert_eq!(
            (response.status().as_u16(), &response.headers()["content-type"]),
            (200, &"text/event-stream".parse().unwrap())
        );
        assert_eq!(response.headers()["cache-control"], "no-cache");
        Self { body: response.into_body(), buffer: Vec::new(), cursor: String::new() }
    }

    /// Returns the next event. At the end of the stream, its name is `end`.
    async fn event(&mut self) -> Event {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|two| two == b"\n\n") {
                let text = String::from_utf8(self.buffer.drain(..end + 2).collect()).unwrap();
                let field = |name: &str| {
                    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
                };
                if let Some(id) = field("id:") {
                    id.clone_into(&mut self.cursor);
                }
                let data =
                    field("data:").map_or(Value::Null, |data| serde_json::from_str(data).unwrap());
                return (field("event:").unwrap_or_default().to_owned(), data);
            }

            let frame = timeout(WAIT_TIMEOUT, self.body.frame()).await.expect("an event in time");
            match frame {
                Some(Ok(frame)) => self.buffer.extend_from_slice(frame.data_ref().unwrap()),
                _ => return ("end".to_owned(), Value::Null),
            }
        }
    }

    /// Returns the next `count` changes: event name, key and version.
    pub(crate) async fn changes(&mut self, count: usize) -> Vec<(String, String, String)> {
        let mut received = Vec::new();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while received.len() < count {
            assert!(Instant::now() < deadline, "{count} changes in time, not {received:?}");
            let (name, data) = self.event().await;
            assert_ne!(name, "end", "after {received:?}");
            if data != Value::Null && name != "cursor" {
                let text = |member: &str| data[member].as_str().unwrap_or_default().to_owned();
                received.push((name, text("key"), text("version")));
            }
        }
        received
    }
}

fn version(response: &Response) -> String {
    response.header("a3-version").unwrap().to_owned()
}

#[tokio::test]
async fn watch_reports_changes_written_at_any_node() {
    let cluster = Cluster::of_three().await;
    cluster.at(1).put("/kv/a/0", "before").await.receipt(201, "stored");
    let mut stream = Stream::open(&cluster.at(3), "prefix=a%2F", None).await;

    let mut wanted = Vec::new();
    for (event, key) in
        [("put", "a/1"), ("put", "b/1"), ("put", "a/1"), ("delete", "a/1"), ("delete", "a/never")]
    {
        let path = format!("/kv/{key}");
        let response = match event {
            "put" => cluster.at(2).put(&path, "v").await,
            _ => cluster.at(1).delete(&path).await,
        };
        if key.starts_with("a/") {
            wanted.push((event.to_owned(), key.to_owned(), version(&response)));
        }
        // Read each change before the next write, because a watch may skip a superseded version.
        if let Some(last) = wanted.last().filter(|last| last.1 == key) {
            assert_eq!(stream.changes(1).await, std::slice::from_ref(last));
        }
    }

    let expiring = cluster.at(1).put("/kv/a/2?ttl=1h", "v").await;
    assert_eq!(stream.changes(1).await, [("put".to_owned(), "a/2".to_owned(), version(&expiring))]);
    let expiring = cluster.at(1).put("/kv/a/2?ttl=300ms", "v").await;
    let mut received = stream.changes(1).await;
    // The value may expire before the watch has read it.
    if received == [("put".to_owned(), "a/2".to_owned(), version(&expiring))] {
        received = stream.changes(1).await;
    }
    assert_eq!((received[0].0.as_str(), received[0].1.as_str()), ("expire", "a/2"));

    let binary_path = format!("/kv/{}", encoded(b"a/\xff"));
    cluster.at(2).put(&binary_path, "v").await.receipt(201, "stored");
    let (name, data) = stream.event().await;
    assert_eq!((name.as_str(), data["key_base64"].as_str()), ("put", Some("YS//")));
}

#[tokio::test]
async fn watch_resumes_at_another_node_and_reports_hinted_writes() {
    let mut cluster = Cluster::of_three().await;
    let mut stream = Stream::open(&cluster.at(1), "", None).await;
    cluster.at(2).put("/kv/first", "v").await;
    assert_eq!(stream.changes(1).await[0].1, "first");
    let cursor = stream.cursor.clone();
    drop(stream);

    // Write each key twice while a node is down. Other nodes keep hints for it.
    cluster.stop(1).await;
    let mut last = Vec::new();
    for n in 0..40 {
        cluster.at(2).put(&format!("/kv/k{n}"), "old").await.receipt(201, "stored");
        let response = cluster.at(3).put(&format!("/kv/k{n}"), "new").await;
        last.push((format!("k{n}"), version(&response)));
    }

    let mut stream = Stream::open(&cluster.at(2), "", Some(&cursor)).await;
    while !last.is_empty() {
        let (_, key, reported) = stream.changes(1).await.remove(0);
        last.retain(|(k, version)| *k != key || *version > reported);
    }
    // Of several changes that arrive together, only the last one has a cursor.
    while stream.cursor.is_empty() {
        stream.event().await;
    }

    // The restarted node reports the versions of its hints, which the watch has already reported.
    let again = stream.cursor.clone();
    cluster.restart(1).await;
    cluster.all_reachable().await;
    cluster.at(1).put("/kv/last", "v").await;
    while stream.changes(1).await[0].1 != "last" {}

    let mut other = Stream::open(&cluster.at(1), "", Some(&again)).await;
    while other.changes(1).await[0].1 != "last" {}
}

/// Imitates npm's `eventsource` and `sseclient-py`, which discard an event without data along with
/// its `id`.
#[tokio::test]
async fn client_that_drops_events_without_data_misses_no_change() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let mut last = None;
    // Node.js's `http.get` sends only the `Connection` header.
    let sent =
        [("accept", "text/event-stream"), ("user-agent", "Python"), ("connection", "keep-alive")];
    for (n, header) in sent.into_iter().enumerate() {
        let headers = [header, ("last-event-id", last.as_deref().unwrap_or_default())];
        let mut stream = Stream::of(node.open("/watch", &headers).await);
        let wanted = if n == 0 { "cursor".to_owned() } else { format!("k{n}") };
        loop {
            let (name, data) = stream.event().await;
            assert!(data.is_object(), "{name}: {data}");
            if name == wanted || data["key"] == wanted {
                break;
            }
        }

        assert!(!stream.cursor.is_empty());
        last = Some(stream.cursor.clone());
        drop(stream);
        node.put(&format!("/kv/k{}", n + 1), "v").await.receipt(201, "stored");
    }
}

#[tokio::test]
async fn unknown_cursor_returns_410() {
    let mut cluster = Cluster::single().await;
    let mut stream = Stream::open(&cluster.at(1), "", None).await;
    assert_eq!(stream.event().await.0, "cursor", "the cursor comes first");
    let cursor = stream.cursor.clone();
    drop(stream);

    cluster.stop(1).await;
    cluster.restart(1).await;
    for (query, headers) in [
        (format!("?cursor={cursor}"), vec![]),
        (String::new(), vec![("last-event-id", cursor.as_str())]),
    ] {
        let response = cluster.at(1).request("GET", &format!("/watch{query}"), &headers, "").await;
        let problem = response.problem(410, "watch-gone");
        assert!(problem["detail"].as_str().unwrap().contains("no longer retain"), "{problem}");
    }

    let other = Cluster::single().await;
    let problem =
        other.at(1).get(&format!("/watch?cursor={cursor}")).await.problem(410, "watch-gone");
    assert!(problem["detail"].as_str().unwrap().contains("another cluster"), "{problem}");
}

#[tokio::test]
async fn watch_ends_with_an_error_if_it_may_have_missed_a_change() {
    let mut cluster = Cluster::of_three().await;
    let mut stream = Stream::open(&cluster.at(1), "", None).await;

    // Some slots have both copies on n2 and n3. n3 stops before n2 covers these slots again.
    for number in [2, 3] {
        cluster.stop(number).await;
        cluster.restart(number).await;
    }

    let problem = loop {
        let (name, data) = stream.event().await;
        assert_ne!(name, "end");
        if name == "gone" {
            break data;
        }
    };
    assert_eq!((&problem["code"], &problem["status"]), (&"watch-gone".into(), &410.into()));
    assert!(problem["request_id"].is_string(), "{problem}");
    assert_eq!(stream.event().await.0, "end");
}

#[tokio::test]
async fn watch_fails_with_invalid_parameters_or_too_few_members() {
    let mut cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    node.put("/kv/a", "v").await;
    node.put("/kv/b", "v").await;
    let page = node.get("/kv?limit=1").await.json();
    let listing = page["next"].as_str().unwrap();

    for bad in ["nope", "", listing] {
        let problem = node
            .get(&format!("/watch?cursor={bad}&prefix=%zz&wat=1"))
            .await
            .problem(400, "bad-parameters");
        let names: Vec<&str> = problem["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .map(|p| p["name"].as_str().unwrap())
            .collect();
        assert_eq!(names, ["prefix", "wat", "cursor"], "{bad}");
    }

    let problem = node
        .request("GET", "/watch", &[("last-event-id", "nope")], "")
        .await
        .problem(400, "bad-request");
    assert!(problem["detail"].as_str().unwrap().starts_with("Last-Event-ID"), "{problem}");
    node.request("POST", "/watch", &[], "").await.problem(405, "method-not-allowed");

    cluster.stop(2).await;
    cluster.stop(3).await;
    let problem = node.get("/watch?timeout=500ms").await.problem(503, "unavailable");
    assert!(!problem["unreachable_slots"].as_array().unwrap().is_empty(), "{problem}");
}

#[tokio::test]
async fn more_watches_than_readers_are_served_and_all_end_with_the_node() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let mut streams = Vec::new();
    for _ in 0..300 {
        streams.push(Stream::open(&node, "", None).await);
    }
    let mut last = node.open("/watch", &[]).await.into_body();

    node.put("/kv/k", "v").await;
    for stream in &mut streams {
        assert_eq!(stream.changes(1).await[0].1, "k");
    }

    cluster.drain(1).await;
    while let Some(Ok(_)) = timeout(WAIT_TIMEOUT, last.frame()).await.expect("the watch ends") {}
}

#[tokio::test]
async fn long_poll_returns_at_the_next_change_or_timeout() {
    let cluster = Cluster::start(3, Setup::default()).await;
    let node = cluster.at(1);
    let tag = node.put("/kv/k", "one").await.header("etag").unwrap().to_owned();
    let poll = async |node: &Client, path: &str, tag: Option<&str>| {
        let headers: Vec<(&str, &str)> = tag.iter().map(|tag| ("if-none-match", *tag)).collect();
        node.request("GET", path, &headers, "").await
    };

    let started_at = Instant::now();
    let response = poll(&node, "/kv/k?wait=300ms", Some(&tag)).await;
    assert_eq!(response.status, 304, "{response:?}");
    assert!(started_at.elapsed() >= Duration::from_millis(300), "{response:?}");
    assert_eq!(
        poll(&node, "/kv/k?wait=60s", Some("\"other\"")).await.status,
        200,
        "another version returns at once"
    );

    // The long poll waits at one node, and a write at another node ends it.
    let (polled, written) = tokio::join!(poll(&node, "/kv/k?wait=60s", Some(&tag)), async {
        cluster.at(2).put("/kv/other", "x").await;
        cluster.at(2).put("/kv/k", "two").await
    });
    assert_eq!(
        (polled.status, &polled.body[..], polled.header("a3-version")),
        (200, &b"two"[..], written.header("a3-version"))
    );

    // A deletion is reported once. A long poll then waits for the next change, as it does after a
    // value.
    let tag = polled.header("etag").unwrap().to_owned();
    let deleted = node.delete("/kv/k").await.header("etag").unwrap().to_owned();
    poll(&node, "/kv/k?wait=60s", Some(&tag)).await.problem(404, "no-such-key");

    let started_at = Instant::now();
    poll(&node, "/kv/k?wait=300ms", Some(&deleted)).await.problem(404, "no-such-key");
    poll(&node, "/kv/none?wait=300ms", None).await.problem(404, "no-such-key");
    assert!(started_at.elapsed() >= Duration::from_millis(600));

    let (created, _) = tokio::join!(poll(&node, "/kv/none?wait=60s", None), async {
        cluster.at(3).put("/kv/none", "here").await
    });
    assert_eq!((created.status, &created.body[..]), (200, &b"here"[..]));

    for bad in ["wait=5", "wait=61s", "wait="] {
        node.get(&format!("/kv/k?{bad}")).await.problem(400, "bad-parameters");
    }
}
