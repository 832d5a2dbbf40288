//! The table of members in `a3 status`. Unknown values are shown as `?`.

use a3_types::units::human_bytes;

use crate::cli::cluster::node_report::NodeReport;
use crate::rest::cluster::MemberBody;
use crate::rest::states::{GossipState, OwnState};
use crate::toolkit::output;

/// The default columns, which fit on any terminal.
const NARROW_HEADER: &[&str] = &["NODE", "STATE", "KEYS", "SIZE", "REST"];
const WIDE_HEADER: &[&str] = &[
    "NODE",
    "STATE",
    "READY",
    "ZONE",
    "VERSION",
    "UP",
    "SLOTS",
    "KEYS",
    "SIZE",
    "HINTS WAITING",
    "OPS/S",
    "RTT",
    "CLOCK",
    "DISK",
    "FREE",
    "REST",
    "MESH",
];

/// Formats the table. `reports` must be in the same order as `members`.
pub(super) fn render(members: &[MemberBody], reports: &[NodeReport], is_wide: bool) -> String {
    let header = if is_wide { WIDE_HEADER } else { NARROW_HEADER };
    let row = if is_wide { wide_row } else { narrow_row };

    let rows: Vec<_> =
        members.iter().zip(reports).map(|(member, report)| row(member, report)).collect();
    output::render_rows(header, &rows)
}

fn narrow_row(member: &MemberBody, report: &NodeReport) -> Vec<String> {
    let mut state = state_cell(member);
    if report.ready == Some(false) && member.state == Some(OwnState::Serving) {
        state.push_str(", not ready");
    }

    vec![
        member.id.to_string(),
        state,
        keys_cell(member, report),
        size_cell(member, report),
        member.http_address.clone(),
    ]
}

fn wide_row(member: &MemberBody, report: &NodeReport) -> Vec<String> {
    let format_bytes = |bytes: f64| human_bytes(bytes as u64);

    vec![
        member.id.to_string(),
        state_cell(member),
        optional_cell(report.ready, |ready| if ready { "yes" } else { "no" }.to_owned()),
        member.zone.clone().unwrap_or_else(|| "-".into()),
        optional_cell(member.program.clone(), |version| version),
        optional_cell(report.up_seconds, format_uptime),
        member.slots.to_string(),
        keys_cell(member, report),
        size_cell(member, report),
        member.hints_owed.to_string(),
        optional_cell(member.requests_per_second, |n| n.to_string()),
        member.round_trip_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms}ms")),
        optional_cell(report.clock_skew_seconds, format_skew),
        optional_cell(report.disk_used_bytes, format_bytes),
        optional_cell(report.disk_free_bytes, format_bytes),
        member.http_address.clone(),
        member.mesh_address.clone(),
    ]
}

/// Formats a member's liveness according to gossip, followed by anything unusual about it.
pub(super) fn state_cell(member: &MemberBody) -> String {
    let mut parts = vec![member.liveness.to_string()];

    if member.liveness == GossipState::Alive {
        if let Some(state) = &member.state
            && *state != OwnState::Serving
        {
            parts.push(state.to_string());
        }
        if !member.reachable {
            parts.push("unreachable".to_owned());
        }
    }
    parts.extend(member.sick.iter().map(ToString::to_string));

    parts.join(", ")
}

fn keys_cell(member: &MemberBody, report: &NodeReport) -> String {
    optional_cell(report.keys.map(|n| n as u64).or(member.keys), |n| n.to_string())
}

fn size_cell(member: &MemberBody, report: &NodeReport) -> String {
    optional_cell(report.bytes.map(|n| n as u64).or(member.bytes), human_bytes)
}

fn optional_cell<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| "?".to_owned(), format)
}

/// Formats a duration using its two largest units, such as `2h1m`.
pub(super) fn format_uptime(seconds: f64) -> String {
    let seconds = seconds as u64;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{}m", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

/// Formats a clock skew. A positive number means that the clock is ahead of the others.
pub(super) fn format_skew(seconds: f64) -> String {
    if seconds.abs() < 1.0 {
        format!("{:+.0}ms", seconds * 1000.0)
    } else {
        format!("{seconds:+.1}s")
    }
}
