//! Operations on keys take turns, so that those that run end in time.
//!
//! Without turns, a crowd makes every operation slow, until all of them time out after their work
//! is done. A request that waits too long is rejected before any work. Its default timeout begins
//! with its turn.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use tokio::time::Instant;

use crate::http::options::Options;
use crate::http::request::parameter::TIMEOUT_MAX;
use crate::http::response::problem::{Code, Problem};
use crate::http::server::shares::{Requester, Share, SharedLimit};
use crate::types::limits::{SMALL_VALUE_BYTES_MAX, transfer_time};

/// Maximum number of operations that run at a time, without large writes.
const OPERATIONS_MAX: usize = 1024;
/// Maximum bytes of the large writes that run at a time. One transaction has as many.
const WRITE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum bytes of the large responses that wait for their clients.
const RESPONSE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// How long a large write or response waits for its turn, unless the request has a timeout.
const LARGE_WAIT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(in crate::http) struct Turns {
    operations: Arc<SharedLimit>,
    write_bytes: Arc<SharedLimit>,
    response_bytes: Arc<SharedLimit>,
    /// The default timeout. It grows with the largest value, as any operation may read one, or wait
    /// for one.
    timeout: Duration,
}

/// The turn of an operation, which lasts until this is dropped.
pub(super) struct Turn {
    pub(super) deadline: Instant,
    _share: Share,
}

impl Turns {
    pub(in crate::http) fn new(options: &Options) -> Self {
        let unusual_bytes =
            options.value_bytes_max.saturating_sub(Options::default().value_bytes_max);
        Self {
            operations: SharedLimit::new(OPERATIONS_MAX),
            write_bytes: SharedLimit::new(WRITE_BYTES_MAX),
            response_bytes: SharedLimit::new(RESPONSE_BYTES_MAX),
            timeout: options.request_timeout + transfer_time(unusual_bytes),
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Waits for the turn of a read. `timeout` is that of the request, and includes the wait.
    pub(super) async fn read(
        &self,
        client: &Requester,
        timeout: Option<Duration>,
    ) -> Result<Turn, Problem> {
        self.small(client, timeout, self.timeout).await
    }

    /// Waits for the turn of a write of this many bytes.
    pub(super) async fn write(
        &self,
        client: &Requester,
        bytes: usize,
        timeout: Option<Duration>,
    ) -> Result<Turn, Problem> {
        if bytes <= SMALL_VALUE_BYTES_MAX {
            return self.small(client, timeout, self.default_for(self.timeout)).await;
        }
        self.large_write(client, bytes, timeout, self.timeout).await
    }

    /// Waits for the turn of these bytes. `usual` is the default timeout without any bytes.
    pub(super) async fn large_write(
        &self,
        client: &Requester,
        bytes: usize,
        timeout: Option<Duration>,
        usual: Duration,
    ) -> Result<Turn, Problem> {
        let until = Instant::now() + timeout.unwrap_or(LARGE_WAIT);
        let share = self.write_bytes.take(client, bytes, until).await.ok_or_else(no_turn)?;
        let deadline = timeout.map_or_else(|| Instant::now() + self.default_for(usual), |_| until);
        Ok(Turn { deadline, _share: share })
    }

    /// A write may wait at the disks for all large writes that run.
    fn default_for(&self, usual: Duration) -> Duration {
        (usual + transfer_time(self.write_bytes.used())).min(TIMEOUT_MAX.max(usual))
    }

    async fn small(
        &self,
        client: &Requester,
        timeout: Option<Duration>,
        default: Duration,
    ) -> Result<Turn, Problem> {
        let until = Instant::now() + timeout.unwrap_or(default);
        if let Some(share) = self.operations.try_take(client, 1) {
            return Ok(Turn { deadline: until, _share: share });
        }
        let share = self.operations.take(client, 1, until).await.ok_or_else(no_turn)?;
        let deadline = timeout.map_or_else(|| Instant::now() + default, |_| until);
        Ok(Turn { deadline, _share: share })
    }

    /// Whether a response of this length may be kept for its client now.
    pub(super) fn has_room_for(&self, client: &Requester, bytes: usize) -> bool {
        bytes <= SMALL_VALUE_BYTES_MAX || self.response_bytes.try_take(client, 0).is_some()
    }

    /// Waits for the memory of a response that is not read yet.
    pub(super) async fn room_for(
        &self,
        client: &Requester,
        bytes: usize,
        timeout: Option<Duration>,
    ) -> Result<Share, Problem> {
        let until = Instant::now() + timeout.unwrap_or(LARGE_WAIT);
        self.response_bytes.take(client, bytes, until).await.ok_or_else(|| {
            let detail = "responses that other clients have not read yet use all the memory for responses; try again later";
            Problem::new(Code::Overloaded, detail)
        })
    }

    /// Returns the bytes of a response, which count as used until its client has read them.
    pub(super) fn counted(&self, client: &Requester, bytes: Bytes) -> Bytes {
        match bytes.len() {
            ..=SMALL_VALUE_BYTES_MAX => bytes,
            length => self.response_bytes.force(client, length).attach(bytes),
        }
    }

    /// Like [`Self::counted`], for a response whose body is in memory.
    pub(super) async fn counted_response(
        &self,
        client: &Requester,
        response: Response,
    ) -> Response {
        let (head, body) = response.into_parts();
        // A body in memory is one piece, and cannot fail.
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
        Response::from_parts(head, Body::from(self.counted(client, bytes)))
    }
}

fn no_turn() -> Problem {
    Problem::new(Code::Overloaded, "the request has waited too long for its turn; try again later")
}
