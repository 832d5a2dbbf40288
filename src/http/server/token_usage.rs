//! Counts requests and bytes per access token name.

use std::collections::BTreeMap;
use std::sync::Arc;

use a3_ports::metrics::{self, Counter, DIRECTIONS};
use parking_lot::Mutex;

/// Maximum number of names that get their own time series, because a series can never be removed.
const TOKEN_NAMES_MAX: usize = 64;
/// The label shared by all token names after the first [`TOKEN_NAMES_MAX`].
const OVERFLOW_LABEL: &str = "(other)";

metrics::table! {
    REQUESTS: Counter = "a3_token_requests_total",
        "Number of authenticated requests, by token name. The first 64 names get their own \
         series, and the rest are grouped under `(other)`.",
        token: &[OVERFLOW_LABEL];
    BYTES: Counter = "a3_token_bytes_total",
        "Size of request and response bodies in bytes, by token name.",
        token: &[OVERFLOW_LABEL], direction: DIRECTIONS;
}

pub(super) struct TokenCounters {
    pub(super) requests: Counter,
    /// Bytes received in request bodies.
    pub(super) bytes_received: Counter,
    /// Bytes sent in response bodies.
    pub(super) bytes_sent: Counter,
}

impl TokenCounters {
    fn new(name: &str) -> Arc<Self> {
        // Replace backslashes and control characters. Otherwise, the metrics exporter could escape
        // two different names to the same label and print that series twice.
        let label = name.replace(|c: char| c == '\\' || c.is_control(), "_");
        let token = ("token", label.as_str());

        let bytes = |direction| metrics::counter(BYTES, &[token, ("direction", direction)]);
        let requests = metrics::counter(REQUESTS, &[token]);
        Arc::new(Self { requests, bytes_received: bytes("received"), bytes_sent: bytes("sent") })
    }
}

pub(super) struct TokenUsage {
    by_name: Mutex<BTreeMap<String, Arc<TokenCounters>>>,
    overflow_counters: Arc<TokenCounters>,
}

impl TokenUsage {
    pub(super) fn new() -> Self {
        Self { by_name: Mutex::default(), overflow_counters: TokenCounters::new(OVERFLOW_LABEL) }
    }

    /// Returns the counters for a token name. The token must already be verified, or anyone could
    /// create time series.
    pub(super) fn counters_for(&self, name: &str) -> Arc<TokenCounters> {
        let mut by_name = self.by_name.lock();
        if let Some(counters) = by_name.get(name) {
            return Arc::clone(counters);
        }

        if by_name.len() >= TOKEN_NAMES_MAX {
            return Arc::clone(&self.overflow_counters);
        }
        Arc::clone(by_name.entry(name.to_owned()).or_insert_with(|| TokenCounters::new(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limit_share_their_counters() {
        let usage = TokenUsage::new();
        let is_named = |n: &usize| {
            !Arc::ptr_eq(&usage.counters_for(&format!("job-{n}")), &usage.overflow_counters)
        };
        assert_eq!((0..1000).filter(is_named).count(), TOKEN_NAMES_MAX);
        assert!(is_named(&0));
    }
}
