//! The console's static files and its event stream.

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::Cluster;
use crate::support::client::Response;
use crate::support::waiting::{WAIT_TIMEOUT, eventually};

const BROWSER: (&str, &str) =
    ("accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8");

/// Returns the paths of the files that a console page or script refers to.
fn referenced_files(text: &str) -> Vec<String> {
    let linked = text.split("\"console/").skip(1).map(|rest| rest.split('"').next().unwrap());
    let imported = text.split("from \"./").skip(1).map(|rest| rest.split('"').next().unwrap());
    linked.chain(imported).map(|name| format!("/console/{name}")).collect()
}

/// Whether the response tells caches that it depends on the `Accept` header.
fn varies_by_accept(response: &Response) -> bool {
    response.headers.get_all("vary").iter().any(|name| name == "accept")
}

fn text(response: &Response) -> &str {
    std::str::from_utf8(&response.body).unwrap()
}

#[tokio::test]
async fn root_path_serves_html_to_browsers_and_json_to_programs() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    let page = node.request("GET", "/", &[BROWSER], "").await;
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    assert!(varies_by_accept(&page), "{page:?}");
    assert!(text(&page).starts_with("<!doctype html>"), "{page:?}");

    let head = node.request("HEAD", "/", &[BROWSER], "").await;
    assert_eq!((head.status, head.header("content-type")), (200, page.header("content-type")));

    for program in [&[][..], &[("accept", "*/*")], &[("accept", "application/json")]] {
        let index = node.request("GET", "/", program, "").await;
        assert_eq!((varies_by_accept(&index), &index.json()["name"]), (true, &"a3.store".into()));
    }
    node.request("GET", "/?view=keys", &[BROWSER], "").await.problem(400, "bad-parameters");
}

#[tokio::test]
async fn console_files_are_small_protected_and_cacheable() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let page = node.request("GET", "/", &[BROWSER], "").await;

    let mut bytes = page.body.len();
    let mut files = referenced_files(text(&page));
    let mut seen = 0;
    while let Some(path) = files.get(seen).cloned() {
        seen += 1;
        let file = node.get(&path).await;
        assert_eq!(file.status, 200, "{path}");
        for (name, value) in [("cache-control", "no-cache"), ("x-content-type-options", "nosniff")]
        {
            assert_eq!(file.header(name), Some(value), "{path}");
        }

        let policy = file.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'"), "{path}: {policy}");
        assert!(!policy.contains("unsafe"), "{path}: {policy}");

        let known = [("if-none-match", file.header("etag").unwrap())];
        let again = node.request("GET", &path, &known, "").await;
        assert_eq!(
            (again.status, again.body.len(), again.header("etag")),
            (304, 0, file.header("etag")),
            "{path}"
        );

        let compressed = node.request("GET", &path, &[("accept-encoding", "gzip")], "").await;
        assert!(compressed.body.len() <= file.body.len(), "{path}");
        if file.body.len() > 1000 {
            assert_eq!(compressed.header("content-encoding"), Some("gzip"), "{path}");
        }

        bytes += file.body.len();
        for more in referenced_files(text(&file)) {
            if !files.contains(&more) {
                files.push(more);
            }
        }
    }

    assert!(seen > 10, "{seen} files, {bytes} bytes");
    assert!(bytes < 142_000, "{seen} files, {bytes} bytes");
    let dev_only = ["/console/dev/views.js", "/console/dev%2Fviews.js"];
    let others = ["/console/index.html", "/console/none.js", "/console/..%2Fstyle.css"];
    for missing in others.into_iter().chain(dev_only) {
        node.get(missing).await.problem(404, "no-such-page");
    }
    node.put("/console/app.js", "").await.problem(405, "method-not-allowed");
}

#[tokio::test]
async fn record_view_lists_the_copies_of_all_replicas() {
    let cluster = Cluster::of_three().await;
    let receipt = cluster.at(1).put("/kv/k?consistency=all", "<b>").await.receipt(201, "stored");

    // A read that finds a home replica slow asks the fallback, and lists that node's reply.
    let replicas = receipt["replicas"].as_array().unwrap();
    let seen = eventually("a read needs no fallback", async || {
        let seen = cluster.at(2).get("/kv/k?view=record").await.json();
        let copies = seen["copies"].as_array().unwrap();
        copies.iter().all(|copy| replicas.contains(&copy["node"])).then_some(seen)
    })
    .await;
    assert_eq!(
        (&seen["value"], &seen["version"], &seen["bytes"]),
        (&"<b>".into(), &receipt["version"], &3.into())
    );

    let copies = seen["copies"].as_array().unwrap();
    assert_eq!(copies.len(), 2, "{seen}");
    for copy in copies {
        assert!(seen["replicas"].as_array().unwrap().contains(&copy["node"]), "{seen}");
        assert_eq!(
            (&copy["version"], &copy["live"]),
            (&receipt["version"], &true.into()),
            "{seen}"
        );
    }
}

/// An event stream, and everything read from it so far.
struct Stream {
    socket: TcpStream,
    read: Vec<u8>,
}

impl Stream {
    async fn open(address: &str, last: &str) -> Self {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let head = format!(
            "GET /cluster/events HTTP/1.1\r\nHost: a\r\nAccept: text/event-stream\r\nAccept-Encoding: gzip\r\n{last}\r\n"
        );
        socket.write_all(head.as_bytes()).await.unwrap();
        Self { socket, read: Vec::new() }
    }

    /// Reads until the text meets the condition, or the stream ends. Returns the whole text.
    async fn until(&mut self, what: &str, is_done: impl Fn(&str) -> bool) -> String {
        let reading = async {
            loop {
                let received = String::from_utf8_lossy(&self.read).into_owned();
                if is_done(&received) || self.socket.read_buf(&mut self.read).await.unwrap() == 0 {
                    return received;
                }
            }
        };
        timeout(WAIT_TIMEOUT, reading).await.unwrap_or_else(|_| panic!("{what}: not in time"))
    }
}

/// Returns the data of all events with this name.
fn events_named(received: &str, name: &str) -> Vec<Value> {
    let blocks = received.split("\n\n").filter(|block| block.contains(&format!("event: {name}\n")));
    let data =
        blocks.filter_map(|block| block.lines().find_map(|line| line.strip_prefix("data: ")));
    data.filter_map(|data| serde_json::from_str(data).ok()).collect()
}

#[tokio::test]
async fn event_stream_sends_cluster_snapshots_and_events() {
    let mut cluster = Cluster::of_three().await;
    let address = cluster.client_address(1).to_owned();
    let address = address.as_str();

    let mut stream = Stream::open(address, "").await;
    // On a busy machine, a member may be reported as slow for a while.
    let received = stream
        .until("three snapshots, of which the last is healthy", |received| {
            let snapshots = events_named(received, "cluster");
            matches!(&snapshots[..], [_, _, .., last] if last["health"]["status"] == "healthy")
        })
        .await;
    assert!(received.starts_with("HTTP/1.1 200 "), "{received}");
    assert!(received.contains("content-type: text/event-stream\r\n"), "{received}");
    assert!(!received.contains("content-encoding"), "{received}");

    let snapshot = events_named(&received, "cluster").pop().unwrap();
    assert_eq!(
        (&snapshot["node"], &snapshot["state"], &snapshot["ready"]),
        (&"n1".into(), &"serving".into(), &true.into())
    );
    assert_eq!(
        (snapshot["cluster"]["members"].as_array().unwrap().len(), &snapshot["health"]["status"]),
        (3, &"healthy".into())
    );

    let texts = |received: &str| -> Vec<String> {
        events_named(received, "event")
            .iter()
            .map(|e| format!("{} {}", e["node"].as_str().unwrap(), e["text"].as_str().unwrap()))
            .collect()
    };
    assert!(texts(&received).contains(&"n1 serves clients".to_owned()), "{received}");

    cluster.stop(3).await;
    stream
        .until("an event reports that n3 is down", |received| {
            texts(received).contains(&"n3 is down".to_owned())
        })
        .await;
    let down = |received: &str| {
        events_named(received, "cluster")
            .iter()
            .any(|s| s["cluster"]["members"][2]["liveness"] == "down")
    };
    let whole = stream.until("a snapshot reports that n3 is down", down).await;

    let history = cluster.at(1).get("/cluster/events").await;
    assert!(varies_by_accept(&history), "{history:?}");
    let history = history.json();
    let events = history["events"].as_array().unwrap();
    assert_eq!(history["node"], "n1");
    let last = events.iter().find(|e| e["node"] == "n3" && e["text"] == "is down").unwrap();
    assert_eq!(last["kind"], "membership");

    // A client that reconnects sees no event twice. However, if its ID is from an earlier run of
    // the node, it receives all events.
    let suffix = format!(".{}", last["number"]);
    let id = whole
        .lines()
        .find_map(|line| line.strip_prefix("id: ").filter(|id| id.ends_with(&suffix)))
        .unwrap();

    let again = async |id: &str| Stream::open(address, &format!("Last-Event-ID: {id}\r\n")).await;
    let resumed = again(id)
        .await
        .until("two snapshots", |received| events_named(received, "cluster").len() >= 2)
        .await;
    assert!(!texts(&resumed).contains(&"n3 is down".to_owned()), "{resumed}");

    let has_event = |received: &str| texts(received).contains(&"n3 is down".to_owned());
    let replayed = again(&format!("0{id}")).await.until("the events", has_event).await;
    assert!(replayed.contains(&format!("id: {id}\n")), "{replayed}");
}

#[tokio::test]
async fn number_of_event_streams_is_limited() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let streaming = [("accept", "text/event-stream")];
    let mut streams = Vec::new();
    for _ in 0..64 {
        let mut stream = Stream::open(cluster.client_address(1), "").await;
        stream.until("a snapshot", |received| received.contains("event: cluster")).await;
        streams.push(stream);
    }

    node.request("GET", "/cluster/events", &streaming, "").await.problem(503, "overloaded");
    assert_eq!(
        node.get("/cluster/events").await.status,
        200,
        "a request without a stream still succeeds"
    );

    streams.pop();
    eventually("another stream can start", async || {
        let mut stream = Stream::open(cluster.client_address(1), "").await;
        stream
            .until("a response", |received| received.contains("\r\n\r\n"))
            .await
            .starts_with("HTTP/1.1 200 ")
            .then_some(())
    })
    .await;
    node.get("/cluster/events?x=1").await.problem(400, "bad-parameters");
}

#[tokio::test]
async fn event_stream_ends_when_the_node_stops() {
    let cluster = Cluster::single().await;
    let mut stream = Stream::open(cluster.client_address(1), "").await;
    stream.until("a snapshot", |received| received.contains("event: cluster")).await;

    cluster.drain(1).await;
    let whole =
        stream.until("the end of the stream", |received| received.ends_with("\r\n0\r\n\r\n")).await;

    let last = events_named(&whole, "cluster").pop().unwrap();
    assert_eq!((&last["state"], &last["ready"]), (&"draining".into(), &false.into()));
    assert_eq!(
        events_named(&whole, "event").last().unwrap()["text"],
        "is stopping and no longer accepts requests"
    );
}

#[tokio::test]
async fn cluster_view_includes_the_recent_latency() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let member = async || node.get("/cluster").await.json()["members"][0].clone();
    assert_eq!(member().await["latency_p99_ms"], Value::Null, "there was no request yet");

    node.put("/kv/k", "v").await.receipt(201, "stored");
    let p99 =
        eventually("the latency is reported", async || member().await["latency_p99_ms"].as_f64())
            .await;
    assert!(p99 > 0.0, "{p99}");
    assert!(p99 < 10_000.0, "{p99}");
    assert_eq!(member().await["hints_kept"], Value::Array(Vec::new()));
}
