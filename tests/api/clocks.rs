//! Date conditions, including after an import of timestamps from the future.

use a3::system::SystemClock;
use a3_ports::Clock as _;
use serde_json::json;

use crate::export_import::{counts, imported, line};
use crate::harness::Cluster;
use crate::support::waiting::eventually;

/// Returns an export line whose version is `ahead_ms` in the future.
pub(crate) fn line_ahead(key: &str, value: &str, ahead_ms: u64) -> String {
    let version = format!("{:012x}0000-1-0", SystemClock.wall_ms() + ahead_ms);
    line(&json!({"key": key, "value": value, "version": version}))
}

/// Waits until the second of all earlier writes has ended, after which a single node's
/// `Last-Modified` no longer changes.
pub(crate) async fn wait_for_next_second() {
    let second = || SystemClock.wall_ms() / 1000;
    let start = second();
    eventually("the next second", async || (second() > start).then_some(())).await;
}

#[tokio::test]
async fn last_modified_does_not_match_a_later_write_in_the_same_second() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let statuses = async |date: &str| {
        let read = node.request("GET", "/kv/k", &[("if-modified-since", date)], "").await;
        let write = node.request("PUT", "/kv/k", &[("if-unmodified-since", date)], "3").await;
        [read.status, write.status]
    };

    node.put("/kv/k", "1").await;
    let read = node.get("/kv/k").await;
    let headers = [("if-none-match", "*"), ("prefer", "return=representation")];
    let refusal = node.request("PUT", "/kv/k", &headers, "").await;
    node.put("/kv/k", "2").await;
    wait_for_next_second().await;

    for outdated in [read, refusal] {
        assert_eq!(statuses(outdated.header("last-modified").unwrap()).await, [200, 412]);
    }
    let current = node.get("/kv/k").await;
    assert_eq!(statuses(current.header("last-modified").unwrap()).await, [304, 200]);
}

#[tokio::test]
async fn last_modified_works_in_conditions_while_timestamps_are_ahead() {
    let cluster = Cluster::new_of_three().await;
    let node = cluster.at(1);
    let result = imported(&node, "", line_ahead("k", "1", 300 * 86_400_000)).await;
    assert_eq!(counts(&result), [1, 1, 0, 0, 0, 0], "{result}");

    let last_modified =
        async || node.get("/kv/k").await.header("last-modified").unwrap().to_owned();
    let first_date = last_modified().await;
    let next_date = async || Some(last_modified().await).filter(|date| *date != first_date);
    let date = eventually("the next second", next_date).await;

    let status = async |method, header| {
        let body = if method == "PUT" { "2" } else { "" };
        node.request(method, "/kv/k", &[(header, date.as_str())], body).await.status
    };
    let all = async || {
        [
            status("GET", "if-modified-since").await,
            status("GET", "if-unmodified-since").await,
            status("PUT", "if-unmodified-since").await,
        ]
    };

    assert_eq!(all().await, [304, 200, 200], "the value has not changed");
    assert_eq!(all().await, [200, 412, 412], "the last request has changed it");
}
