//! Backpressure: when replicas reject an operation for lack of memory, its coordinator pauses and
//! then retries it. Reads, plain writes and conditional writes share a few permits for these
//! retries.
//!
//! A plain write is retried with the same version, and a conditional write only if it was not
//! applied.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use super::request::{Failure, FailureKind};
use crate::shared::deadline::Deadline;

pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How many operations may retry concurrently. The limit is low because the retries compete for the
/// replicas' memory.
const CONCURRENT_RETRIES: usize = 4;

/// The permit that an operation holds while it retries, or `None` during its first attempt.
pub(crate) type RetryPermit<'a> = Option<SemaphorePermit<'a>>;

pub(crate) struct Backpressure {
    permits: Semaphore,
}

impl Backpressure {
    pub(crate) fn new() -> Self {
        Self { permits: Semaphore::new(CONCURRENT_RETRIES) }
    }

    /// Releases the operation's permit, pauses, and acquires a new one. Returns false if the
    /// deadline is too close for a retry.
    pub(crate) async fn wait_to_retry<'a>(
        &'a self,
        permit: &mut RetryPermit<'a>,
        deadline: Instant,
    ) -> bool {
        *permit = None;
        if Instant::now() + RETRY_DELAY >= deadline {
            return false;
        }

        let next_permit = async {
            sleep(RETRY_DELAY).await;
            timeout_at(deadline - RETRY_DELAY, self.permits.acquire()).await.ok()?.ok()
        };
        // Boxed to keep the future small for operations that never wait.
        *permit = Box::pin(next_permit).await;
        permit.is_some()
    }

    /// Runs a read, and retries it for as long as replicas are overloaded. `begin_wait` is called
    /// before the first retry and returns a new deadline.
    pub(crate) async fn read<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        read: impl Fn(Deadline) -> F,
        deadline: Deadline,
        begin_wait: impl FnOnce() -> Instant,
    ) -> Result<T, Failure> {
        let first_failure = match read(deadline).await {
            Err(failure) if failure.is_overloaded(0) => failure,
            result => return result,
        };

        let deadline = begin_wait();
        let mut permit = None;
        while self.wait_to_retry(&mut permit, deadline).await {
            match read(deadline.into()).await {
                // Treat a timeout like overload, because the last retry may have started too close
                // to the deadline to finish.
                Err(failure)
                    if failure.is_overloaded(0) || failure.kind == FailureKind::TimedOut => {}
                result => return result,
            }
        }
        Err(first_failure)
    }
}
