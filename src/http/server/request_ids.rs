//! Assigns each request the ID that is returned in `X-Request-Id`.

use std::sync::atomic::{AtomicU64, Ordering};

use a3_ports::Entropy;
use a3_types::trace::is_request_id;
use axum::http::{HeaderMap, HeaderName, HeaderValue};

pub(super) static X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Uses the client's request ID if it is valid, and generates one otherwise.
#[derive(Debug)]
pub(super) struct RequestIdGenerator {
    /// 48 random bits, so that a restarted node does not repeat ids.
    prefix: u64,
    next_number: AtomicU64,
}

impl RequestIdGenerator {
    pub(super) fn new(entropy: &dyn Entropy) -> Self {
        Self { prefix: entropy.u64() >> 16, next_number: AtomicU64::new(1) }
    }

    pub(super) fn get_or_generate(&self, headers: &HeaderMap) -> HeaderValue {
        match headers.get(&X_REQUEST_ID) {
            Some(id) if is_request_id(id.as_bytes()) => id.clone(),
            _ => self.generate(),
        }
    }

    fn generate(&self) -> HeaderValue {
        let sequence = self.next_number.fetch_add(1, Ordering::Relaxed);
        // As one number, the ID takes one allocation, and rarely any padding, which is slow.
        let id = format!("{:024x}", u128::from(self.prefix) << 48 | u128::from(sequence));

        // Hexadecimal digits are always a valid header value.
        HeaderValue::try_from(id).unwrap_or(HeaderValue::from_static(""))
    }
}
