//! The memory of responses. A response with values takes its memory before it is built, and keeps
//! it until its client has read it.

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

/// A response up to this length counts as a part of its connection.
const UNCOUNTED_BYTES_MAX: usize = 4096;
/// The usual bytes of a record in a document, without its value.
const RECORD_BYTES: usize = 512;

/// Small responses have a limit of their own, so that large ones do not keep them waiting.
#[derive(Debug)]
pub(in crate::http) struct ResponseBudget {
    small: Arc<SharedLimit>,
    large: Arc<SharedLimit>,
}

/// The memory of one response.
#[derive(Debug, Default)]
pub(in crate::http) struct ResponseMemory {
    pub(in crate::http) bytes: usize,
    share: Option<Share>,
}

impl ResponseBudget {
    pub(in crate::http) fn new(memory: &MemoryPlan) -> Self {
        Self {
            small: SharedLimit::new(memory.small_response_bytes),
            large: SharedLimit::of_bytes(memory.response_bytes),
        }
    }

    fn limit_for(&self, bytes: usize) -> &Arc<SharedLimit> {
        if bytes <= SMALL_VALUE_BYTES_MAX { &self.small } else { &self.large }
    }

    /// Adds to a reservation, if the client need not wait for that.
    pub(in crate::http) fn try_grow(
        &self,
        client: &Requester,
        memory: &mut ResponseMemory,
        more: usize,
    ) -> bool {
        let bytes = memory.bytes + more;
        if more > 0 && bytes > UNCOUNTED_BYTES_MAX {
            let Some(share) = self.limit_for(bytes).try_take(client, bytes) else { return false };
            memory.share = Some(share);
        }
        memory.bytes = bytes;
        true
    }

    /// Returns the result of a read, with memory for its response. Without memory it drops that,
    /// waits, and reads again: the values would need the memory that is missing.
    pub(in crate::http) async fn fit<T, F: Future<Output = Result<T, Problem>>>(
        &self,
        client: &Requester,
        (mut found, read_again): (T, impl Fn() -> F),
        bytes_of: impl Fn(&T) -> usize,
        until: Instant,
    ) -> Result<(T, ResponseMemory), Problem> {
        let mut memory = ResponseMemory::default();
        loop {
            let bytes = bytes_of(&found);
            let missing = bytes.saturating_sub(memory.bytes);
            // A value that grows a little with each read must not wait for ever.
            if missing <= memory.bytes / 8 || self.try_grow(client, &mut memory, missing) {
                return Ok((found, memory));
            }
            drop((found, memory));
            let share = self.limit_for(bytes).take(client, bytes, until).await.ok_or_else(|| {
                let detail = "responses that other clients have not read yet use all the memory for responses; try again later";
                Problem::new(Code::Overloaded, detail)
            })?;
            memory = ResponseMemory { bytes, share: Some(share) };
            found = Box::pin(read_again()).await?;
        }
    }

    /// Returns the memory of a response that is built already, to replace the estimated one.
    pub(in crate::http) fn exact(&self, client: &Requester, bytes: usize) -> ResponseMemory {
        let share =
            (bytes > UNCOUNTED_BYTES_MAX).then(|| self.limit_for(bytes).force(client, bytes));
        ResponseMemory { bytes, share }
    }
}

impl ResponseMemory {
    /// Returns the same bytes, which keep this memory until their last user drops them.
    pub(in crate::http) fn attach(self, bytes: Bytes) -> Bytes {
        match self.share {
            Some(share) => share.attach(bytes),
            None => bytes,
        }
    }

    /// Like [`Self::attach`], for a response whose body is in memory.
    pub(in crate::http) async fn attach_to(self, response: Response) -> Response {
        if self.share.is_none() {
            return response;
        }
        let (head, body) = response.into_parts();
        // A body in memory is one piece, and cannot fail.
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
        Response::from_parts(head, Body::from(self.attach(bytes)))
    }
}

/// Estimates the bytes of a record with this value in a document.
pub(in crate::http) fn document_bytes(value: &[u8]) -> usize {
    RECORD_BYTES + json_bytes_max(value)
}

/// Serializes a document of about this many bytes. A buffer that grows would copy its values.
pub(in crate::http) fn json(document: &impl Serialize, bytes: usize) -> Vec<u8> {
    let mut json = Vec::with_capacity(bytes);
    // Strings, numbers and lists under string keys: serializing them to memory cannot fail.
    let _ = serde_json::to_writer(&mut json, document);
    json
}
