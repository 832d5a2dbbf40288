//! Exports and imports that end early: a stopping node, limits, timeouts and an outage.

use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::export_import::{counts, line};
use crate::harness::{Cluster, Setup};
use crate::support::client::Response;
use crate::support::waiting::eventually;

#[tokio::test]
async fn stopping_node_ends_a_running_import() {
    let cluster = Cluster::single().await;
    let mut socket =
        start_endless_import(cluster.client_address(1), &line(&json!({"key": "k", "value": "v"})))
            .await;
    let node = cluster.at(1);
    eventually("the line is stored", async || {
        (node.get("/kv/k").await.status == 200).then_some(())
    })
    .await;

    cluster.drain(1).await;
    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    while !String::from_utf8_lossy(&response).contains("\"import\"") {
        let read = socket.read(&mut buffer).await.unwrap();
        assert!(read > 0, "the connection closed early: {}", String::from_utf8_lossy(&response));
        response.extend_from_slice(&buffer[..read]);
    }

    let response = String::from_utf8_lossy(&response);
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert!(response.contains("\"stored\":1"), "{response}");
}

/// Sends a request whose body never ends.
async fn start_endless_import(address: &str, body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let head = format!(
        "POST /import HTTP/1.1\r\nHost: {address}\r\nContent-Length: 1000000\r\n\r\n{body}"
    );
    socket.write_all(head.as_bytes()).await.unwrap();
    socket
}

#[tokio::test]
async fn number_of_concurrent_imports_is_limited() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let address = cluster.client_address(1);
    let mut open_imports = Vec::new();
    for n in 0..4 {
        open_imports.push(
            start_endless_import(address, &line(&json!({"key": format!("k{n}"), "value": "v"})))
                .await,
        );
        let done = async || (node.get(&format!("/kv/k{n}")).await.status == 200).then_some(());
        eventually("the line is stored", done).await;
    }

    let problem = node.post("/import", "").await.problem(503, "overloaded");
    assert_eq!(problem["outcome"], "not_applied");

    drop(open_imports);
    eventually("another import can start", async || {
        (node.post("/import", "").await.status == 200).then_some(())
    })
    .await;
}

#[tokio::test]
async fn import_times_out_when_its_body_stalls() {
    let body_timeout = std::time::Duration::from_millis(500);
    let setup = Setup {
        http: a3::http::Options { body_timeout, ..Setup::default().http },
        ..Setup::default()
    };
    let cluster = Cluster::start(1, setup).await;

    let mut socket =
        start_endless_import(cluster.client_address(1), &line(&json!({"key": "k", "value": "v"})))
            .await;
    let mut response = Vec::new();
    socket.read_to_end(&mut response).await.unwrap();

    let text = String::from_utf8(response).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 408 "), "{head}");
    let problem: Value = serde_json::from_str(body).unwrap();
    assert_eq!(
        (&problem["code"], &problem["outcome"]),
        (&json!("body-timeout"), &json!("unknown")),
        "{problem}"
    );
    assert_eq!(
        (counts(&problem["import"]), &problem["import"]["complete"]),
        ([1, 1, 0, 0, 0, 0], &json!(false))
    );
    assert_eq!(cluster.at(1).get("/kv/k").await.body, "v");
}

#[tokio::test]
async fn outage_stops_an_import_and_marks_an_export_as_incomplete() {
    let mut cluster = Cluster::of_three().await;
    for n in 0..120 {
        cluster
            .at(1)
            .put(&format!("/kv/k{n:03}"), vec![b'x'; 200_000])
            .await
            .receipt(201, "stored");
    }

    let mut texts = cluster.at(1).open("/export", &[("x-request-id", "export-1")]).await;
    let mut rows = cluster.at(1).open("/export?format=csv", &[]).await;
    for response in [&mut texts, &mut rows] {
        response.body_mut().frame().await.unwrap().unwrap();
    }

    cluster.stop(2).await;
    cluster.stop(3).await;
    let node = cluster.at(1);
    let body: String =
        (0..200).map(|n| line(&json!({"key": format!("new{n}"), "value": "v"}))).collect();
    let (rest, cut, stopped): (_, _, Response) = tokio::join!(
        texts.into_body().collect(),
        rows.into_body().collect(),
        node.post("/import", body)
    );

    let text = String::from_utf8(rest.unwrap().to_bytes().to_vec()).unwrap();
    let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    assert_eq!(
        (&last["error"]["code"], &last["error"]["request_id"]),
        (&json!("unavailable"), &json!("export-1"))
    );
    assert!(cut.is_err(), "an incomplete CSV response must fail");

    let code = if stopped.status == 503 { "unavailable" } else { "timed-out" };
    let problem = stopped.problem(stopped.status, code);
    assert_eq!(
        (&problem["outcome"], &problem["import"]["stopped_at"]),
        (&json!("unknown"), &json!(1)),
        "{problem}"
    );
    assert_eq!(counts(&problem["import"]), [0; 6]);
    assert!(
        problem["detail"].as_str().unwrap().starts_with("failed to write line 1: "),
        "{problem}"
    );
}
