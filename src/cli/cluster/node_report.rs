//! Collects a node's readiness and key metrics. Each node must be queried directly, because nodes
//! do not share these values with each other.
//!
//! Caveat: a member's REST address may be reachable only from inside its network. A member that
//! cannot be queried is therefore reported as unknown rather than down.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use crate::rest::problem::ReadyBody;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, RestResponse, with_timeout};

/// The combined timeout for all requests to one node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The reason given for not querying the members when `--host` points to a proxy.
pub(super) const BEHIND_PROXY_REASON: &str = "it is behind a proxy";

/// A node's readiness and main metrics. Values that the node did not report are `None`.
#[derive(Debug, Default, Serialize)]
pub(super) struct NodeReport {
    /// Why the node could not be queried.
    #[serde(rename = "not_asked")]
    pub(super) query_error: Option<String>,
    pub(super) ready: Option<bool>,
    /// The readiness checks that are failing.
    #[serde(rename = "waits_for")]
    pub(super) failing_checks: Vec<String>,
    pub(super) up_seconds: Option<f64>,
    /// How far the node's clock is ahead of the median of all members' clocks.
    pub(super) clock_skew_seconds: Option<f64>,
    pub(super) keys: Option<f64>,
    /// The total size of the node's keys and values.
    pub(super) bytes: Option<f64>,
    /// The size of the database and its write-ahead log.
    pub(super) disk_used_bytes: Option<f64>,
    pub(super) disk_free_bytes: Option<f64>,
    pub(super) damaged_rows: Option<f64>,
    /// How many repair writes the node has rejected since startup because of `PREFIX_DISK_MAX`.
    pub(super) rejected_repairs: Option<f64>,
}

/// Queries the member at `address`. `source` is the node that reported that address.
pub(super) async fn query_member(
    client: &Client,
    source: &Host,
    cluster_id: &str,
    address: &str,
) -> NodeReport {
    let not_asked =
        |reason: String| NodeReport { query_error: Some(reason), ..NodeReport::default() };
    if source.is_proxy() {
        return not_asked(BEHIND_PROXY_REASON.to_owned());
    }
    let host = match source.for_member(address) {
        Ok(host) => host,
        Err(error) => return not_asked(format!("its address is invalid: {error}")),
    };

    let request = async {
        client.check_membership(&host, cluster_id).await?;
        let ready = client.get(&host, "/readyz?verbose").await?;
        let metrics = client.get(&host, "/metrics").await?;
        Ok::<_, CliError>((ready, metrics))
    };
    match with_timeout(QUERY_TIMEOUT, &host, request).await {
        Ok((ready, metrics)) => parse_report(&ready, &metrics),
        Err(error) => not_asked(error.to_string()),
    }
}

fn parse_report(ready: &RestResponse, metrics: &RestResponse) -> NodeReport {
    let text = String::from_utf8_lossy(&metrics.body);
    let samples = parse_samples(&text);
    let metric = |name: &str| samples.get(name).copied().filter(|value| value.is_finite());

    // Compute the uptime from the node's `Date` header, because this machine's clock may differ.
    let now = metrics.header("date").and_then(|date| httpdate::parse_http_date(date).ok());
    let now =
        now.and_then(|date| date.duration_since(UNIX_EPOCH).ok()).map(|since| since.as_secs_f64());

    NodeReport {
        query_error: None,
        ready: Some((200..300).contains(&ready.status)),
        failing_checks: failed_checks(ready),
        up_seconds: now
            .zip(metric("process_start_time_seconds"))
            .map(|(now, started_at)| (now - started_at).max(0.0)),
        clock_skew_seconds: metric("a3_clock_skew_seconds"),
        keys: metric("a3_store_keys"),
        bytes: metric("a3_store_bytes"),
        disk_used_bytes: metric("a3_store_file_bytes")
            .map(|file| file + metric("a3_store_wal_bytes").unwrap_or(0.0)),
        disk_free_bytes: metric("a3_store_disk_free_bytes"),
        damaged_rows: metric("a3_store_damaged_keys_total"),
        rejected_repairs: metric("a3_store_prefix_rejected_repairs_total"),
    }
}

/// Parses Prometheus text into values by metric name, ignoring samples that have labels.
fn parse_samples(text: &str) -> BTreeMap<&str, f64> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.contains('{'));
    lines
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, value)| Some((name, value.parse().ok()?)))
        .collect()
}

/// Extracts the failed checks from a `/readyz` response. Both success and error responses list
/// them.
fn failed_checks(ready: &RestResponse) -> Vec<String> {
    let ready: ReadyBody = serde_json::from_slice(&ready.body).unwrap_or_default();
    let failed = ready.checks.iter().filter(|check| !check.ok);
    failed.map(|check| format!("{}: {}", check.name, check.detail)).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::header::{DATE, HeaderMap, HeaderValue};

    use super::*;

    fn response(status: u16, body: &'static str) -> RestResponse {
        let headers = [(DATE, HeaderValue::from_static("Thu, 01 Jan 1970 01:00:00 GMT"))];
        RestResponse {
            status,
            headers: HeaderMap::from_iter(headers),
            body: Bytes::from_static(body.as_bytes()),
        }
    }

    #[test]
    fn node_report_combines_readiness_and_metrics() {
        let ready = response(
            503,
            r#"{"checks":[{"name":"storage","ok":true},
                          {"name":"draining","ok":false,"detail":"finishing"}]}"#,
        );
        let metrics = "# HELP a3_clock_skew_seconds 9\n\
                       a3_clock_skew_seconds -0.25\n\
                       process_start_time_seconds 3480.5\n\
                       a3_store_file_bytes 4096\n\
                       a3_store_wal_bytes 1000\n\
                       a3_store_damaged_keys_total{a=\"b\"} 7\n";

        let report = parse_report(&ready, &response(200, metrics));

        assert_eq!(
            (report.ready, report.failing_checks),
            (Some(false), vec!["draining: finishing".to_owned()])
        );
        assert_eq!((report.up_seconds, report.clock_skew_seconds), (Some(119.5), Some(-0.25)));
        assert_eq!(
            (report.disk_used_bytes, report.disk_free_bytes, report.damaged_rows),
            (Some(5096.0), None, None)
        );
    }
}
