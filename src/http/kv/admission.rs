//! Admission control: an operation on a key needs a permit before it may run.
//!
//! Without a limit, overload would slow every operation down until they all timed out, wasting the
//! work spent on them. Instead, excess requests wait in a queue, and any that wait too long are
//! rejected before they start. The default timeout only begins once the permit is granted.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::batch::CONCURRENT_KEYS;
use a3_types::Level;
use a3_types::limits::{SMALL_VALUE_BYTES_MAX, transfer_time};
use tokio::time::{Instant, timeout};

use super::timeout::extend;
use crate::http::options::{DEFAULT_VALUE_BYTES_MAX, Options};
use crate::http::problem::{Code, Problem};
use crate::http::request::shares::{Requester, Share, SharedLimit};

/// The size of the shortest possible batch operation.
const OPERATION_BYTES_MIN: usize = r#"{"op":"get","key":"k"},"#.len();
/// How long a large write or response waits for its permit, unless the request has a timeout.
pub(super) const LARGE_TRANSFER_ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(in crate::http) struct AdmissionControl {
    operation_limit: Arc<SharedLimit>,
    batch_operation_limit: Arc<SharedLimit>,
    write_bytes_limit: Arc<SharedLimit>,
    /// How long a large batch may keep its bytes reserved.
    batch_hold_time: Duration,
}

/// Permission to run one operation. Dropping it frees the capacity.
pub(super) struct Permit {
    pub(super) deadline: Instant,
    _operations: Option<Share>,
    /// For a large write, the bytes reserved from `write_bytes_limit`, and how long they may
    /// stay reserved.
    byte_reservation: Option<(Share, Duration)>,
}

impl Permit {
    /// Runs a write. A large write that takes unusually long is probably waiting for an
    /// unresponsive member, so its reservation is released early to let the next write start.
    pub(super) async fn run<T>(mut self, write: impl Future<Output = T>) -> T {
        let mut write = pin!(write);
        if let Some((_share, hold_time)) = self.byte_reservation.take()
            && let Ok(result) = Box::pin(timeout(hold_time, &mut write)).await
        {
            return result;
        }
        write.await
    }
}

impl AdmissionControl {
    pub(in crate::http) fn new(options: &Options) -> Self {
        let extra_bytes = options.value_bytes_max.saturating_sub(DEFAULT_VALUE_BYTES_MAX);
        Self {
            operation_limit: SharedLimit::new(options.memory.operations),
            batch_operation_limit: SharedLimit::new(options.memory.operations),
            write_bytes_limit: SharedLimit::new(options.memory.writing_bytes),
            batch_hold_time: options.request_timeout + transfer_time(extra_bytes),
        }
    }

    /// Waits for a write permit. Small writes are limited by their number, and large writes by
    /// their total size.
    pub(super) async fn admit_write(
        &self,
        client: &Requester,
        bytes: usize,
        level: Level,
        timeout: Option<Duration>,
        default_timeout: Duration,
    ) -> Result<Permit, Problem> {
        if bytes <= SMALL_VALUE_BYTES_MAX {
            let default_timeout = self.extend_for_backlog(default_timeout);
            return self.admit_small_request(client, timeout, default_timeout).await;
        }

        let mut deadline = Instant::now() + timeout.unwrap_or(LARGE_TRANSFER_ADMISSION_TIMEOUT);
        let share = self
            .write_bytes_limit
            .reserve(client, bytes, deadline)
            .await
            .ok_or_else(no_permit_problem)?;
        let default_timeout = self.extend_for_backlog(default_timeout);
        if timeout.is_none() {
            deadline = Instant::now() + default_timeout;
        }

        // At level `all`, one unresponsive member stalls every write, so release the reservation
        // sooner.
        let hold_time = if level == Level::All { default_timeout / 4 } else { default_timeout };
        Ok(Permit { deadline, _operations: None, byte_reservation: Some((share, hold_time)) })
    }

    /// Waits for a permit to run a batch whose body is `bytes` long.
    pub(super) async fn admit_batch(
        &self,
        client: &Requester,
        bytes: usize,
        timeout: Option<Duration>,
        default_timeout: Duration,
    ) -> Result<Permit, Problem> {
        let mut deadline = Instant::now() + timeout.unwrap_or(LARGE_TRANSFER_ADMISSION_TIMEOUT);
        let mut large_write = None;
        if bytes > SMALL_VALUE_BYTES_MAX {
            let share = self
                .write_bytes_limit
                .reserve(client, bytes, deadline)
                .await
                .ok_or_else(no_permit_problem)?;
            large_write = Some((share, self.extend_for_backlog(self.batch_hold_time)));
        }

        // Estimate the number of operations from the body's size. Parsing the batch now would tie
        // up more memory during the wait for a permit.
        let concurrency = (bytes / OPERATION_BYTES_MIN).clamp(1, CONCURRENT_KEYS);
        let share = self
            .batch_operation_limit
            .reserve(client, concurrency, deadline)
            .await
            .ok_or_else(no_permit_problem)?;
        if timeout.is_none() {
            deadline = Instant::now() + self.extend_for_backlog(default_timeout);
        }
        Ok(Permit { deadline, _operations: Some(share), byte_reservation: large_write })
    }

    /// Counts a write that needs no permit among those in progress, if it is large. Other writes
    /// may have to wait for it.
    pub(in crate::http) fn announce_write(
        &self,
        client: &Requester,
        bytes: usize,
    ) -> Option<Share> {
        (bytes > SMALL_VALUE_BYTES_MAX).then(|| self.write_bytes_limit.force_take(client, bytes))
    }

    /// Extends a write's timeout, because the disks may first have to finish all the large writes
    /// that are in progress.
    fn extend_for_backlog(&self, timeout: Duration) -> Duration {
        extend(timeout, transfer_time(self.write_bytes_limit.used()))
    }

    /// Waits for the permit of a read or a small write. Time spent waiting counts toward the
    /// request's `timeout`, if any.
    pub(super) async fn admit_small_request(
        &self,
        client: &Requester,
        timeout: Option<Duration>,
        default_timeout: Duration,
    ) -> Result<Permit, Problem> {
        let mut deadline = Instant::now() + timeout.unwrap_or(default_timeout);
        if let Some(share) = self.operation_limit.try_take(client, 1) {
            return Ok(Permit { deadline, _operations: Some(share), byte_reservation: None });
        }

        let share = self
            .operation_limit
            .reserve(client, 1, deadline)
            .await
            .ok_or_else(no_permit_problem)?;
        if timeout.is_none() {
            deadline = Instant::now() + default_timeout;
        }
        Ok(Permit { deadline, _operations: Some(share), byte_reservation: None })
    }
}

pub(super) fn no_permit_problem() -> Problem {
    Problem::new(Code::Overloaded, "the request waited too long in the queue; try again later")
}
