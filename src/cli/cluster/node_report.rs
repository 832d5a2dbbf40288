//! The report of a node about itself: its readiness and the most important metrics. Each node is
//! queried separately, because no node knows these values of another one.
//!
//! Caveat: a member's REST address may be valid only inside its network. A member that cannot be
//! queried does not count as down. Its values are unknown.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use crate::cli::client::{Client, Host, RestResponse, within};
use crate::rest::problem::ReadyBody;

/// Timeout of all responses of a node together.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The reason why no member is queried if the address of the command has a path.
pub(super) const BEHIND_PROXY: &str = "it is behind a proxy";

/// Values that the node did not report are `None`.
#[derive(Debug, Default, Serialize)]
pub(super) struct NodeReport {
    /// The reason why the node could not be queried.
    pub(super) not_asked: Option<String>,
    pub(super) ready: Option<bool>,
    /// The failed checks of its readiness.
    pub(super) waits_for: Vec<String>,
    pub(super) up_seconds: Option<f64>,
    /// The node's clock minus the median of the clocks that it knows.
    pub(super) clock_skew_seconds: Option<f64>,
    pub(super) keys: Option<f64>,
    /// Bytes of keys and values.
    pub(super) bytes: Option<f64>,
    /// The size of the database and its write-ahead log.
    pub(super) disk_used_bytes: Option<f64>,
    pub(super) disk_free_bytes: Option<f64>,
    pub(super) damaged_rows: Option<f64>,
    /// The repair writes that `PREFIX_DISK_MAX` has rejected since the node started.
    pub(super) rejected_repairs: Option<f64>,
}

/// Queries the member at this address. `asked` is the node that reported the address.
pub(super) async fn of(client: &Client, asked: &Host, address: &str) -> NodeReport {
    let not_asked = |why: String| NodeReport { not_asked: Some(why), ..NodeReport::default() };
    if asked.is_proxy() {
        return not_asked(BEHIND_PROXY.to_owned());
    }
    let host = match asked.beside(address) {
        Ok(host) => host,
        Err(error) => return not_asked(format!("its address is invalid: {error}")),
    };
    let request = async {
        let ready = client.get(&host, "/readyz?verbose").await?;
        Ok::<_, crate::cli::CliError>((ready, client.get(&host, "/metrics").await?))
    };
    match within(TIMEOUT, &host, request).await {
        Ok((ready, metrics)) => facts(&ready, &metrics),
        Err(error) => not_asked(error.to_string()),
    }
}

fn facts(ready: &RestResponse, metrics: &RestResponse) -> NodeReport {
    let text = String::from_utf8_lossy(&metrics.body);
    let samples = samples(&text);
    let of = |name: &str| samples.get(name).copied().filter(|value| value.is_finite());
    // The uptime uses the node's own clock, because the clock of this machine may differ.
    let now = metrics.header("date").and_then(|date| httpdate::parse_http_date(date).ok());
    let now =
        now.and_then(|date| date.duration_since(UNIX_EPOCH).ok()).map(|since| since.as_secs_f64());
    NodeReport {
        not_asked: None,
        ready: Some((200..300).contains(&ready.status)),
        waits_for: failed_checks(ready),
        up_seconds: now
            .zip(of("process_start_time_seconds"))
            .map(|(now, began)| (now - began).max(0.0)),
        clock_skew_seconds: of("a3_clock_skew_seconds"),
        keys: of("a3_store_keys"),
        bytes: of("a3_store_bytes"),
        disk_used_bytes: of("a3_store_file_bytes")
            .map(|file| file + of("a3_store_wal_bytes").unwrap_or(0.0)),
        disk_free_bytes: of("a3_store_disk_free_bytes"),
        damaged_rows: of("a3_store_damaged_rows_total"),
        rejected_repairs: of("a3_store_prefix_rejected_repairs_total"),
    }
}

/// Returns the samples without labels.
fn samples(text: &str) -> BTreeMap<&str, f64> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.contains('{'));
    lines
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, value)| Some((name, value.parse().ok()?)))
        .collect()
}

/// Both a ready node and a problem list the checks.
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

    fn answer(status: u16, body: &'static str) -> RestResponse {
        let headers = [(DATE, HeaderValue::from_static("Thu, 01 Jan 1970 01:00:00 GMT"))];
        RestResponse {
            status,
            headers: HeaderMap::from_iter(headers),
            body: Bytes::from_static(body.as_bytes()),
        }
    }

    #[test]
    fn node_report_combines_readiness_and_metrics() {
        let ready = answer(
            503,
            r#"{"checks":[{"name":"storage","ok":true},{"name":"draining","ok":false,"detail":"finishing"}]}"#,
        );
        let metrics = "# HELP a3_clock_skew_seconds 9\na3_clock_skew_seconds -0.25\nprocess_start_time_seconds 3480.5\n\
                       a3_store_file_bytes 4096\na3_store_wal_bytes 1000\na3_store_damaged_rows_total{a=\"b\"} 7\n";
        let facts = facts(&ready, &answer(200, metrics));
        assert_eq!(
            (facts.ready, facts.waits_for),
            (Some(false), vec!["draining: finishing".to_owned()])
        );
        assert_eq!((facts.up_seconds, facts.clock_skew_seconds), (Some(119.5), Some(-0.25)));
        assert_eq!(
            (facts.disk_used_bytes, facts.disk_free_bytes, facts.damaged_rows),
            (Some(5096.0), None, None)
        );
    }
}
