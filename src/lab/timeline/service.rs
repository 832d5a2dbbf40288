//! The server side of timelines, which answers queries and sends client requests for the console.

use std::time::Duration;

use a3_ports::{Clock as _, Spawn};
use a3_protocol::faults::FaultDescription;
use a3_timeline::recording::{ActiveFault, Collector, Moment};
use a3_timeline::{Story, Timeline, draw, draw_story};
use a3_types::{Key, Level, NodeNum, Ttl, Version};
use hyper::header::{HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{HeaderMap, Method};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::system::SystemClock;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{display_key, parse_duration_arg};
use crate::toolkit::client::{Client, Host, escape_key, key_path, with_timeout};
use crate::toolkit::dev_control::request::{ConsoleRequest, ControlRequest};
use crate::toolkit::dev_control::state::{DevState, PAUSED, RUNNING};

const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for a diagram of all events, which the console fetches again whenever it refreshes.
const CONSOLE_EVENTS_MAX: usize = 2000;

#[derive(Serialize, Deserialize)]
pub(in crate::lab) struct TimelineReply {
    pub(super) timeline: Timeline,
    /// Empty unless the request asked for a diagram.
    svg: String,
}

#[derive(Serialize, Deserialize)]
pub(in crate::lab) struct RecentKeyRow {
    /// The key as it would be typed on the command line.
    pub(in crate::lab) key: String,
    /// The key, percent-encoded for use in a URL.
    pub(in crate::lab) path: String,
    pub(in crate::lab) at_ms: u64,
    pub(super) requests: u64,
}

/// Returns the nodes that must report their latest events before a request is handled.
pub(in crate::lab) fn nodes_to_await(request: &ControlRequest, state: &DevState) -> Vec<NodeNum> {
    let is_needed = |number: &u16| match request {
        ControlRequest::Timeline { .. } | ControlRequest::Keys => true,
        ControlRequest::Kill { node } | ControlRequest::Pause { node } => node == number,
        _ => false,
    };
    state.running_nodes().map(|row| row.node).filter(is_needed).map(NodeNum).collect()
}

pub(in crate::lab) fn timeline(
    collector: &Collector,
    key: &str,
    since_ms: Option<u64>,
    draws_all_events: Option<bool>,
    cutoff: Moment,
) -> Result<TimelineReply, CliError> {
    let key: Vec<u8> = percent_decode_str(key).collect();
    let timeline = collector.timeline(&key, since_ms.unwrap_or(0), cutoff, SystemClock.wall_ms());
    let timeline = timeline.ok_or_else(|| {
        CliError::NotFound(format!(
            "no recent events for the key {}; read or write it first",
            display_key(&key)
        ))
    })?;

    let svg = match draws_all_events {
        Some(true) => draw_story(&Story::latest(&timeline, CONSOLE_EVENTS_MAX)),
        Some(false) => draw(&timeline),
        None => String::new(),
    };
    Ok(TimelineReply { svg, timeline })
}

pub(in crate::lab) fn recent_keys(collector: &Collector) -> Vec<RecentKeyRow> {
    let keys = collector.recent_keys(SystemClock.wall_ms()).into_iter();
    keys.map(|recent| RecentKeyRow {
        key: display_key(&recent.key),
        path: escape_key(&recent.key),
        at_ms: recent.at_ms,
        requests: recent.requests,
    })
    .collect()
}

/// Returns the faults that timelines should show, including paused and dead nodes.
pub(in crate::lab) fn active_faults(state: &DevState) -> Vec<ActiveFault> {
    let mut faults: Vec<_> = state.faults.descriptions().into_iter().map(injected_fault).collect();

    for row in &state.nodes {
        let is_down = row.pid.is_none() && !row.has_left;
        if is_down || row.state == PAUSED {
            let node = NodeNum(row.node);
            let status = if is_down { "down" } else { "paused" };
            let label = format!("{node} {status}");
            faults.push(ActiveFault { node, label, text: format!("{node} is {status}") });
        }
    }
    faults
}

/// Describes a fault in the same words as the command that injected it.
fn injected_fault(name: FaultDescription<NodeNum>) -> ActiveFault {
    let label = name.to_string();
    let (node, request) = match name {
        FaultDescription::Cut(node, others) | FaultDescription::CutOneWay(node, others) => {
            let from = others.iter().map(|other| other.0).collect();
            (node, ControlRequest::Cut { node: node.0, from })
        }
        FaultDescription::Slow(node, ms) => (node, ControlRequest::Slow { node: node.0, ms }),
        FaultDescription::Clock(node, ms) => (node, ControlRequest::Clock { node: node.0, ms }),
        FaultDescription::Disk(node, fault) => {
            (node, ControlRequest::Disk { node: node.0, fault: Some(fault) })
        }
    };
    ActiveFault { node, label, text: request.describe_effect() }
}

/// Sends a client request to any node on behalf of the console, because the browser can reach only
/// the node that served the page. Returns the Unix time in milliseconds, by which the console finds
/// the request in the timeline.
pub(in crate::lab) fn send(
    request: &ConsoleRequest,
    state: &DevState,
    spawn: &dyn Spawn,
) -> Result<u64, CliError> {
    let row = state.node(request.node)?;
    if row.state == PAUSED {
        let message = format!("n{} is paused; resume it, or choose another node", row.node);
        return Err(CliError::Failed(message));
    }
    if row.state != RUNNING {
        return Err(CliError::Failed(format!("n{} is not running; choose another node", row.node)));
    }

    let (method, path, headers) =
        to_http(request).map_err(|error| CliError::Usage(error.to_string()))?;
    let host = Host::from_address(row.http_address.clone());
    let body = match &request.value {
        Some(value) if method == Method::PUT => value.clone(),
        _ => String::new(),
    };

    let sent_ms = SystemClock.wall_ms();
    spawn.spawn(Box::pin(async move {
        let client = Client::new();
        let response = client.send(method, &host, &path, headers, body.into());
        // The console sees the response in the timeline, so it is not needed here.
        let _ = with_timeout(SEND_TIMEOUT, &host, response).await;
    }));
    Ok(sent_ms)
}

/// Builds the HTTP request. It is validated here, because a request that a node rejects as
/// malformed would not appear in the timeline.
fn to_http(
    request: &ConsoleRequest,
) -> Result<(Method, String, HeaderMap), Box<dyn std::error::Error>> {
    let method = match request.method.as_str() {
        "GET" => Method::GET,
        "PUT" => Method::PUT,
        "DELETE" => Method::DELETE,
        _ => return Err("the method must be GET, PUT or DELETE".into()),
    };

    let key = Key::new(percent_decode_str(&request.key).collect::<Vec<u8>>())?;
    let level: Level = request.level.as_deref().map(str::parse).transpose()?.unwrap_or_default();
    let mut path = format!("{}?consistency={level}", key_path(key.as_bytes()));
    if method == Method::PUT
        && let Some(ttl) = &request.ttl
    {
        let ttl = Ttl::from_ms(parse_duration_arg(ttl)?.as_millis().try_into()?)
            .ok_or("the ttl must be between 1ms and 9999d")?;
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
        return Err("a conditional write is always linearizable".into());
    }

    Ok((method, path, headers))
}
