//! The memory budget for responses. A response that contains values reserves memory before it is
//! built, and holds the reservation until the client has read it.

use std::sync::Arc;

use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::memory::MemoryPlan;
use a3_types::text::json_bytes_max;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use serde::Serialize;
use tokio::time::Instant;

use crate::http::problem::{Code, Problem};
use crate::http::request::shares::{Requester, Share, SharedLimit};

/// Responses up to this size need no reservation, because the limit on connections already bounds
/// their total memory.
const UNRESERVED_RESPONSE_BYTES_MAX: usize = 4096;
/// The typical size of a record in JSON, excluding its value.
const RECORD_OVERHEAD_BYTES: usize = 512;

/// The memory limits for responses. Small responses have a separate limit, so that they never wait
/// behind large ones.
#[derive(Debug)]
pub(in crate::http) struct ResponseBudget {
    small_responses: Arc<SharedLimit>,
    large_responses: Arc<SharedLimit>,
}

/// The memory reserved for one response.
#[derive(Debug, Default)]
pub(in crate::http) struct ResponseMemory {
    pub(in crate::http) bytes: usize,
    share: Option<Share>,
}

impl ResponseBudget {
    pub(in crate::http) fn new(memory: &MemoryPlan) -> Self {
        Self {
            small_responses: SharedLimit::new(memory.small_response_bytes),
            large_responses: SharedLimit::for_bytes(memory.response_bytes),
        }
    }

    fn limit_for(&self, bytes: usize) -> &Arc<SharedLimit> {
        if bytes <= SMALL_VALUE_BYTES_MAX { &self.small_responses } else { &self.large_responses }
    }

    /// Grows a reservation. Returns false if the client would have to wait for the memory.
    pub(in crate::http) fn try_grow(
        &self,
        client: &Requester,
        memory: &mut ResponseMemory,
        extra_bytes: usize,
    ) -> bool {
        let bytes = memory.bytes + extra_bytes;
        if extra_bytes > 0 && bytes > UNRESERVED_RESPONSE_BYTES_MAX {
            let Some(share) = self.limit_for(bytes).try_take(client, bytes) else { return false };
            memory.share = Some(share);
        }
        memory.bytes = bytes;
        true
    }

    /// Reserves memory for sending `found`, the result of a read. If no memory is available, drops
    /// the result, waits, and reads again. Keeping the result while waiting would make the shortage
    /// worse.
    pub(in crate::http) async fn reserve_or_reread<T, F: Future<Output = Result<T, Problem>>>(
        &self,
        client: &Requester,
        mut found: T,
        read_again: impl Fn() -> F,
        bytes_of: impl Fn(&T) -> usize,
        deadline: Instant,
    ) -> Result<(T, ResponseMemory), Problem> {
        let mut memory = ResponseMemory::default();
        loop {
            let bytes = bytes_of(&found);
            let shortfall = bytes.saturating_sub(memory.bytes);
            // Accept a reservation that is slightly too small. Otherwise, a value that keeps
            // growing would be reread forever.
            if shortfall <= memory.bytes / 8 || self.try_grow(client, &mut memory, shortfall) {
                return Ok((found, memory));
            }

            drop((found, memory));
            let share = self
                .limit_for(bytes)
                .reserve(client, bytes, deadline)
                .await
                .ok_or_else(no_memory_problem)?;
            memory = ResponseMemory { bytes, share: Some(share) };
            found = Box::pin(read_again()).await?;
        }
    }

    /// Reserves memory even if that exceeds the limit. This replaces the estimate once a response
    /// has been built and its exact size is known.
    pub(in crate::http) fn force_reserve(
        &self,
        client: &Requester,
        bytes: usize,
    ) -> ResponseMemory {
        let share = (bytes > UNRESERVED_RESPONSE_BYTES_MAX)
            .then(|| self.limit_for(bytes).force_take(client, bytes));
        ResponseMemory { bytes, share }
    }
}

fn no_memory_problem() -> Problem {
    let detail = "the memory budget for responses is exhausted because other clients are reading \
         slowly; try again later";
    Problem::new(Code::Overloaded, detail)
}

impl ResponseMemory {
    /// Holds the reservation until the last clone of the returned `Bytes` is dropped.
    pub(in crate::http) fn attach_to_bytes(self, bytes: Bytes) -> Bytes {
        match self.share {
            Some(share) => share.attach_to_bytes(bytes),
            None => bytes,
        }
    }

    /// Like [`Self::attach_to_bytes`], for a response whose body is in memory.
    pub(in crate::http) async fn attach_to(self, response: Response) -> Response {
        if self.share.is_none() {
            return response;
        }

        let (head, body) = response.into_parts();
        // An in-memory body is a single chunk, so reading it cannot fail.
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
        Response::from_parts(head, Body::from(self.attach_to_bytes(bytes)))
    }
}

/// Estimates the size in JSON of a record with this value.
pub(in crate::http) fn estimated_json_bytes(value: &[u8]) -> usize {
    RECORD_OVERHEAD_BYTES + json_bytes_max(value)
}

/// Serializes a document. The buffer is preallocated to avoid copying large values as it grows.
pub(in crate::http) fn serialize_json(document: &impl Serialize, bytes: usize) -> Vec<u8> {
    let mut json = Vec::with_capacity(bytes);
    // Serializing to memory cannot fail, because all map keys are strings.
    let _ = serde_json::to_writer(&mut json, document);
    json
}
