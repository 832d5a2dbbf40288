//! Importing timestamps from the future, and how date conditions behave afterward.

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

#[tokio::test]
async fn last_modified_works_in_conditions_while_timestamps_are_ahead() {
    let cluster = Cluster::new_of_three().await;
    let node = cluster.at(1);
    let result = imported(&node, "", line_ahead("k", "1", 300 * 86_400_000)).await;
    assert_eq!(counts(&result), [1, 1, 0, 0, 0, 0], "{result}");

    let last_modified =
        async || node.get("/kv/k").await.header("last-modified").unwrap().to_owned();
    let date = last_modified().await;
    eventually("the next second", async || (last_modified().await != date).then_some(())).await;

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
