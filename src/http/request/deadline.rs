//! The deadline that a client sets for one attempt of a write.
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
/// Exposes a client whose clock is ahead, and whose deadlines would therefore protect nothing.
static A3_NOT_BEFORE: HeaderName = HeaderName::from_static("a3-not-before");

/// Returns the node's `own` deadline for a write, or the client's if that is earlier.
///
/// # Errors
/// A header is malformed, or the attempt is not valid at this time.
pub(in crate::http) fn attempt_deadline(
    node: &Node,
    headers: &HeaderMap,
    own: Instant,
) -> Result<Instant, Problem> {
    let not_before_ms = time_in(headers, &A3_NOT_BEFORE)?.unwrap_or(0);
    let Some(deadline_ms) = time_in(headers, &A3_DEADLINE)? else { return Ok(own) };
    // In this order, a pause of the process between the two readings shortens the deadline.
    let now = Instant::now();
    let now_ms = node.cluster_time_ms();
    let detail = if now_ms >= deadline_ms {
        format!("the A3-Deadline of this request passed {} ms ago", now_ms - deadline_ms)
    } else if now_ms < not_before_ms {
        format!("A3-Not-Before is {} ms ahead of the cluster's clock", not_before_ms - now_ms)
    } else {
        return Ok(now + Duration::from_millis(deadline_ms - now_ms).min(own - now));
    };
    Err(Problem::new(Code::Mistimed, detail))
}

fn time_in(headers: &HeaderMap, name: &HeaderName) -> Result<Option<u64>, Problem> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    let time = value.to_str().ok().and_then(|text| text.parse().ok());
    time.map(Some).ok_or_else(|| {
        Problem::new(Code::BadRequest, format!("{name} must be a Unix time in milliseconds"))
    })
}
