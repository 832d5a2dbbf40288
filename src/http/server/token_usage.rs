//! Counts requests, refusals and bytes per access token name.

use a3_ports::metrics::{self, Counter, DIRECTIONS, OTHER_NAMES};

metrics::table! {
    REQUESTS: Counter = "a3_token_requests_total",
        "Number of authenticated requests, by token name. The first 64 names get their own \
         series, and the rest are grouped under `(other)`.",
        token: &[OTHER_NAMES];
    REFUSALS: Counter = "a3_token_refusals_total",
        "Number of requests refused because their token is no longer valid or lacks the \
         permission, by token name. Tokens of an unknown CA are not counted.",
        token: &[OTHER_NAMES];
    BYTES: Counter = "a3_token_bytes_total",
        "Size of request and response bodies in bytes, by token name.",
        token: &[OTHER_NAMES], direction: DIRECTIONS;
}

pub(super) struct TokenCounters {
    pub(super) requests: Counter,
    pub(super) refusals: Counter,
    /// Bytes received in request bodies.
    pub(super) bytes_received: Counter,
    /// Bytes sent in response bodies.
    pub(super) bytes_sent: Counter,
}

impl TokenCounters {
    pub(super) fn new(name: &str) -> Self {
        let token = ("token", name);
        let bytes = |direction| metrics::counter(BYTES, &[token, ("direction", direction)]);
        Self {
            requests: metrics::counter(REQUESTS, &[token]),
            refusals: metrics::counter(REFUSALS, &[token]),
            bytes_received: bytes("received"),
            bytes_sent: bytes("sent"),
        }
    }
}
