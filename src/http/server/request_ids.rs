//! The ids of requests, in the header `X-Request-Id`.

use std::sync::atomic::{AtomicU64, Ordering};

use a3_ports::Entropy;
use a3_types::trace::is_request_id;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;

pub(super) static X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The source of request ids. It uses the client's id if that is valid, otherwise a new one.
#[derive(Debug)]
pub(super) struct RequestIds {
    /// 48 random bits, so that a restarted node does not repeat ids.
    prefix: u64,
    next: AtomicU64,
}

impl RequestIds {
    pub(super) fn new(entropy: &dyn Entropy) -> Self {
        Self { prefix: entropy.u64() >> 16, next: AtomicU64::new(1) }
    }

    pub(super) fn of(&self, headers: &HeaderMap) -> HeaderValue {
        let given = headers.get(&X_REQUEST_ID);
        given.filter(|id| is_request_id(id.as_bytes())).cloned().unwrap_or_else(|| self.generate())
    }

    fn generate(&self) -> HeaderValue {
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        let mut id = [0u8; 24];
        hex(self.prefix, &mut id[..12]);
        hex(n, &mut id[12..]);
        // Hexadecimal digits are always a valid header value.
        HeaderValue::from_maybe_shared(Bytes::copy_from_slice(&id))
            .unwrap_or(HeaderValue::from_static(""))
    }
}

/// Writes the last digits of a number in hexadecimal.
fn hex(mut number: u64, digits: &mut [u8]) {
    for digit in digits.iter_mut().rev() {
        *digit = b"0123456789abcdef"[(number & 15) as usize];
        number >>= 4;
    }
}
