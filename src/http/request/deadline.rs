//! The times that a client sends with one attempt of a write, above all its deadline.
//!
//! A client that gets no response retries at another node, but the network may still deliver its
//! first attempt. That attempt would get a fresh timestamp and overwrite everything written since.
//! A relative timeout cannot prevent this, because the node does not know how long the request was
//! in transit. So the deadline is an absolute time on the cluster's median clock, which clients
//! learn from the `A3-Time` header of each response.

use std::time::Duration;

use a3_node::Node;
use axum::http::{HeaderMap, HeaderName};
use tokio::time::Instant;

use crate::http::problem::{Code, Problem};

pub(in crate::http) static A3_DEADLINE: HeaderName = HeaderName::from_static("a3-deadline");
pub(in crate::http) static A3_TIME: HeaderName = HeaderName::from_static("a3-time");
/// The header that gives the earliest time at which a write may arrive. The node uses it to detect
/// a client whose clock is ahead, because such a client's deadlines would expire too late.
static A3_NOT_BEFORE: HeaderName = HeaderName::from_static("a3-not-before");
/// The header that marks a retry, and says when its first attempt was sent.
static A3_FIRST_ATTEMPT: HeaderName = HeaderName::from_static("a3-first-attempt");

/// Returns the client's `A3-Deadline`, if it has sent one, but no later time than `node_deadline`.
///
/// # Errors
/// Fails if a header is malformed, or the request arrived outside of its time window.
pub(in crate::http) fn client_deadline(
    node: &Node,
    headers: &HeaderMap,
    node_deadline: Instant,
) -> Result<Option<Instant>, Problem> {
    let not_before_ms = parse_time_header(headers, &A3_NOT_BEFORE)?.unwrap_or(0);
    let Some(deadline_ms) = parse_time_header(headers, &A3_DEADLINE)? else {
        return Ok(None);
    };

    // Read the monotonic clock before the cluster's clock, so that a pause between the two reads
    // can only make the deadline earlier.
    let now = Instant::now();
    let now_ms = node.cluster_time_ms();
    if now_ms >= deadline_ms {
        let late_ms = now_ms - deadline_ms;
        let detail = format!("the request's A3-Deadline passed {late_ms} ms ago");
        return Err(Problem::new(Code::Mistimed, detail));
    }
    if now_ms < not_before_ms {
        let early_ms = not_before_ms - now_ms;
        let detail = format!("A3-Not-Before is {early_ms} ms ahead of the cluster's clock");
        return Err(Problem::new(Code::Mistimed, detail));
    }

    Ok(Some(now + Duration::from_millis(deadline_ms - now_ms).min(node_deadline - now)))
}

/// Returns the client's `A3-First-Attempt`, if it has sent one.
///
/// # Errors
/// Fails if the header is malformed.
pub(in crate::http) fn first_attempt_ms(headers: &HeaderMap) -> Result<Option<u64>, Problem> {
    parse_time_header(headers, &A3_FIRST_ATTEMPT)
}

fn parse_time_header(headers: &HeaderMap, name: &HeaderName) -> Result<Option<u64>, Problem> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    let time = value.to_str().ok().and_then(|text| text.parse().ok());
    time.map(Some).ok_or_else(|| {
        Problem::new(Code::BadRequest, format!("{name} must be a Unix time in milliseconds"))
    })
}
