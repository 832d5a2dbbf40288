//! Admission control: an operation on a key needs a permit before it may run.
//!
//! Without a limit, overload would slow every operation down until they all timed out, wasting the
//! work spent on them. Instead, excess requests wait in a queue, and any that wait too long are
//! rejected before they start. The default timeout only begins once the permit is granted.
//!
//! Reads, writes and batches have separate permits, so that writes that wait for a slow disk cannot
//! keep a read from starting.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::window::NARROW_WINDOW_KEYS;
use a3_node::shared::deadline::Deadline;
use a3_protocol::peers::patience::Timeout;
use a3_types::Level;
use a3_types::limits::{SMALL_VALUE_BYTES_MAX, transfer_time};
use tokio::time::{Instant, timeout};

use super::timeout::{Scope, default_timeout};
use crate::http::ApiState;
use crate::http::options::{DEFAULT_VALUE_BYTES_MAX, Options};
use crate::http::problem::{Code, Problem};
use crate::http::request::shares::{Requester, Share, SharedLimit};

/// The size of the shortest possible batch operation.
const OPERATION_BYTES_MIN: usize = r#"{"op":"get","key":"k"},"#.len();
/// How long a large write or response waits for its permit, unless the request has a timeout.
pub(super) const LARGE_TRANSFER_ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(in crate::http) struct AdmissionControl {
    read_limit: Arc<SharedLimit>,
    write_limit: Arc<SharedLimit>,
    batch_operation_limit: Arc<SharedLimit>,
    write_bytes_limit: Arc<SharedLimit>,
    /// How long a large batch may keep its bytes reserved.
    batch_hold_time: Duration,
}

/// Permission to run one operation. Dropping it frees the capacity.
pub(super) struct Permit {
    /// When the request's timeout began.
    started_at: Instant,
    pub(super) deadline: Deadline,
    _operations: Option<Share>,
    /// For a large write, the bytes reserved from `write_bytes_limit`, and how long they may
    /// stay reserved.
    byte_reservation: Option<(Share, Duration)>,
}

impl Permit {
    /// Returns the timeout that applies, for error messages.
    pub(super) fn timeout(&self) -> Timeout {
        Timeout { duration: self.deadline.at - self.started_at, patience: self.deadline.patience }
    }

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
            read_limit: SharedLimit::new(options.memory.operations),
            write_limit: SharedLimit::new(options.memory.operations),
            batch_operation_limit: SharedLimit::new(options.memory.operations),
            write_bytes_limit: SharedLimit::new(options.memory.writing_bytes),
            batch_hold_time: options.request_timeout + transfer_time(extra_bytes),
        }
    }

    /// Returns the limit that counts a request's operations, and their number.
    fn operations_of(&self, scope: Scope<'_>) -> Option<(&Arc<SharedLimit>, usize)> {
        match scope {
            Scope::Read { .. } | Scope::Lookup => Some((&self.read_limit, 1)),
            Scope::Write { bytes, .. } if bytes > SMALL_VALUE_BYTES_MAX => None,
            Scope::Write { .. } => Some((&self.write_limit, 1)),
            // Estimate the number from the body's size. Parsing the batch now would tie up more
            // memory during the wait for a permit.
            Scope::Batch { bytes } => {
                let concurrency = (bytes / OPERATION_BYTES_MIN).clamp(1, NARROW_WINDOW_KEYS);
                Some((&self.batch_operation_limit, concurrency))
            }
        }
    }

    /// Returns how long a large write may keep its bytes reserved. The disks may first have to
    /// finish all the large writes that are in progress.
    fn hold_time(&self, scope: Scope<'_>, default_timeout: Duration) -> Duration {
        let backlog = transfer_time(self.write_bytes_limit.used());
        match scope {
            Scope::Batch { .. } => self.batch_hold_time + backlog,
            // At level `all`, one unresponsive member stalls every write.
            Scope::Write { level: Level::All, .. } => (default_timeout + backlog) / 4,
            _ => default_timeout + backlog,
        }
    }
}

/// Waits for a request's permit. Large writes are limited by their total size, and other operations
/// by their number. Time spent waiting counts toward the request's own `timeout`, if any.
pub(super) async fn admit(
    api: &ApiState,
    client: &Requester,
    scope: Scope<'_>,
    timeout: Option<Duration>,
) -> Result<Permit, Problem> {
    let admission = &api.admission;
    let large_bytes = match scope {
        Scope::Write { bytes, .. } | Scope::Batch { bytes } => {
            (bytes > SMALL_VALUE_BYTES_MAX).then_some(bytes)
        }
        Scope::Read { .. } | Scope::Lookup => None,
    };

    let default = default_timeout(api, scope);
    let is_bulky = large_bytes.is_some() || matches!(scope, Scope::Batch { .. });
    let queue_timeout = if is_bulky { LARGE_TRANSFER_ADMISSION_TIMEOUT } else { default.duration };
    let arrived_at = Instant::now();
    let queue_deadline = arrived_at + timeout.unwrap_or(queue_timeout);

    let mut byte_reservation = None;
    if let Some(bytes) = large_bytes {
        let share = reserve(&admission.write_bytes_limit, client, bytes, queue_deadline).await?;
        byte_reservation = Some((share, admission.hold_time(scope, default.duration)));
    }

    let mut operations = None;
    if let Some((limit, count)) = admission.operations_of(scope) {
        operations = Some(reserve(limit, client, count, queue_deadline).await?);
    }

    let started_at = if timeout.is_some() { arrived_at } else { Instant::now() };
    let deadline = timeout.map_or(default, Timeout::from).starting_at(started_at);
    Ok(Permit { started_at, deadline, _operations: operations, byte_reservation })
}

async fn reserve(
    limit: &Arc<SharedLimit>,
    client: &Requester,
    amount: usize,
    deadline: Instant,
) -> Result<Share, Problem> {
    limit.reserve(client, amount, deadline).await.ok_or_else(no_permit_problem)
}

pub(super) fn no_permit_problem() -> Problem {
    Problem::new(Code::Overloaded, "the request waited too long in the queue; try again later")
}

#[cfg(test)]
mod tests {
    use a3_types::Key;

    use super::*;

    #[test]
    fn read_is_admitted_while_writes_hold_all_their_permits() {
        let admission = AdmissionControl::new(&Options::default());
        let client = Requester::default();
        let key = &Key::new("k").unwrap();
        let try_admit = |scope| {
            let (limit, count) = admission.operations_of(scope)?;
            limit.try_take(&client, count)
        };

        let write = Scope::Write { key, level: Level::Linearizable, bytes: 1 };
        let writes: Vec<_> = std::iter::from_fn(|| try_admit(write)).collect();

        assert!(!writes.is_empty());
        assert!(try_admit(Scope::Read { key, level: Level::Quorum }).is_some());
    }
}
