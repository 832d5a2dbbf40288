//! The side of the running `a3 dev`: answers queries, and sends the console's requests.

use std::time::Duration;

use a3_ports::{Clock as _, Spawn};
use a3_protocol::faults::FaultName;
use a3_timeline::recording::{ActiveFault, Collector, Moment};
use a3_timeline::{Timeline, draw};
use a3_types::{Key, Level, NodeNum, Ttl, Version};
use hyper::header::{HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{HeaderMap, Method};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::cli::CliError;
use crate::cli::arguments::{duration, shown};
use crate::cli::client::{Client, Host, key_path, within};
use crate::cli::dev_control::request::{ConsoleRequest, ControlRequest};
use crate::cli::dev_control::state::{DevState, PAUSED, RUNNING};
use crate::system::SystemClock;

const SEND_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
pub(in crate::cli::dev) struct DrawnTimeline {
    pub(super) timeline: Timeline,
    svg: String,
}

#[derive(Serialize, Deserialize)]
pub(in crate::cli::dev) struct RecentKeyRow {
    /// In the form that commands accept.
    pub(in crate::cli::dev) key: String,
    /// Percent-encoded.
    pub(in crate::cli::dev) path: String,
    pub(in crate::cli::dev) at_ms: u64,
    pub(super) requests: u64,
}

/// Returns the nodes that must report their latest events before a request is handled.
pub(in crate::cli::dev) fn nodes_to_await(
    request: &ControlRequest,
    state: &DevState,
) -> Vec<NodeNum> {
    let is_needed = |number: &u16| match request {
        ControlRequest::Timeline { .. } | ControlRequest::Keys => true,
        ControlRequest::Kill { node } | ControlRequest::Pause { node } => node == number,
        _ => false,
    };
    state.running().map(|row| row.node).filter(is_needed).map(NodeNum).collect()
}

pub(in crate::cli::dev) fn timeline(
    collector: &Collector,
    key: &str,
    since_ms: Option<u64>,
    until: Moment,
) -> Result<DrawnTimeline, CliError> {
    let key: Vec<u8> = percent_decode_str(key).collect();
    let found = collector.timeline(&key, since_ms.unwrap_or(0), until, SystemClock.wall_ms());
    let timeline = found.ok_or_else(|| {
        CliError::NotFound(format!(
            "no recent events for the key {}; read or write it first",
            shown(&key)
        ))
    })?;
    Ok(DrawnTimeline { svg: draw(&timeline), timeline })
}

pub(in crate::cli::dev) fn recent_keys(collector: &Collector) -> Vec<RecentKeyRow> {
    let keys = collector.recent_keys(SystemClock.wall_ms()).into_iter();
    keys.map(|recent| RecentKeyRow {
        key: shown(&recent.key),
        path: key_path(&recent.key).split_off("/kv/".len()),
        at_ms: recent.at_ms,
        requests: recent.requests,
    })
    .collect()
}

pub(in crate::cli::dev) fn active_faults(state: &DevState) -> Vec<ActiveFault> {
    let injected = state.faults.names().into_iter().map(|name| {
        let label = name.to_string();
        let (node, request) = match name {
            FaultName::Cut(node, others) | FaultName::CutOneWay(node, others) => {
                let from = others.iter().map(|other| other.0).collect();
                (node, ControlRequest::Cut { node: node.0, from })
            }
            FaultName::Slow(node, ms) => (node, ControlRequest::Slow { node: node.0, ms }),
            FaultName::Clock(node, ms) => (node, ControlRequest::Clock { node: node.0, ms }),
            FaultName::Disk(node, fault) => {
                (node, ControlRequest::Disk { node: node.0, fault: Some(fault) })
            }
        };
        ActiveFault { node, label, text: request.effect() }
    });
    let halted =
        state.nodes.iter().filter(|row| row.state == PAUSED || row.pid.is_none() && !row.left);
    let halted = halted.map(|row| {
        let node = NodeNum(row.node);
        let how = if row.pid.is_some() { "paused" } else { "down" };
        ActiveFault { node, label: format!("{node} {how}"), text: format!("{node} is {how}") }
    });
    injected.chain(halted).collect()
}

/// Starts a request for the console, whose page can reach only its own node.
pub(in crate::cli::dev) fn send(
    request: &ConsoleRequest,
    state: &DevState,
    spawn: &dyn Spawn,
) -> Result<(), CliError> {
    let row = state.node(request.node)?;
    if row.state != RUNNING {
        return Err(CliError::Failed(format!("n{} is not running; choose another node", row.node)));
    }
    let (method, path, headers) =
        to_http(request).map_err(|error| CliError::Usage(error.to_string()))?;
    let host = Host::of(row.http.clone());
    let body = request.value.clone().filter(|_| method == Method::PUT).unwrap_or_default();
    spawn.spawn(Box::pin(async move {
        // The response appears in the timeline.
        let client = Client::new();
        let _ =
            within(SEND_TIMEOUT, &host, client.send(method, &host, &path, headers, body.into()))
                .await;
    }));
    Ok(())
}

/// Validates the request here, because one that a node rejects as malformed leaves no events.
fn to_http(
    request: &ConsoleRequest,
) -> Result<(Method, String, HeaderMap), Box<dyn std::error::Error>> {
    let mut methods = [Method::GET, Method::PUT, Method::DELETE].into_iter();
    let method = methods
        .find(|one| one.as_str() == request.method)
        .ok_or("the method must be GET, PUT or DELETE")?;
    let key = Key::new(percent_decode_str(&request.key).collect::<Vec<u8>>())?;
    let level: Level = request.level.as_deref().map(str::parse).transpose()?.unwrap_or_default();
    let mut path = format!("{}?consistency={level}", key_path(key.as_bytes()));
    if let Some(ttl) = request.ttl.as_ref().filter(|_| method == Method::PUT) {
        let ttl = Ttl::from_ms(duration(ttl)?.as_millis().try_into()?)
            .ok_or("the ttl must be 1ms to 9999d")?;
        path += &format!("&ttl={}ms", ttl.ms());
    }
    let mut headers = HeaderMap::new();
    if let Some(version) = &request.if_match {
        let version: Version = version.trim_matches('"').parse()?;
        headers.insert(IF_MATCH, format!("\"{version}\"").parse()?);
    }
    if request.if_absent {
        headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
    }
    if !headers.is_empty() && matches!(level, Level::One | Level::All) {
        return Err("a write with a condition is always linearizable".into());
    }
    Ok((method, path, headers))
}
