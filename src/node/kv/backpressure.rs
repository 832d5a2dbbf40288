//! Backpressure: when replicas reject an operation for lack of memory, its coordinator pauses and
//! then retries it. Reads, plain writes and conditional writes share a few permits for these
//! retries.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use super::request::{Failure, FailureKind};

/// The pause before each retry.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Number of retries at a time. More of them would take the memory from each other.
const RETRIES_AT_ONCE: usize = 4;

/// The permit of a retry, which lasts until this is dropped.
pub(crate) type RetryPermit<'a> = Option<SemaphorePermit<'a>>;

pub(crate) struct Backpressure {
    permits: Semaphore,
}

impl Backpressure {
    pub(crate) fn new() -> Self {
        Self { permits: Semaphore::new(RETRIES_AT_ONCE) }
    }

    /// Releases the permit of an operation, and waits for its next one. Returns false if the
    /// deadline is too near for a retry.
    pub(crate) async fn wait<'a>(
        &'a self,
        permit: &mut RetryPermit<'a>,
        deadline: Instant,
    ) -> bool {
        *permit = None;
        if Instant::now() + RETRY_PAUSE >= deadline {
            return false;
        }
        let next = async {
            sleep(RETRY_PAUSE).await;
            timeout_at(deadline - RETRY_PAUSE, self.permits.acquire()).await.ok()?.ok()
        };
        // Boxed, so that the futures of operations that do not wait need no memory for it.
        *permit = Box::pin(next).await;
        permit.is_some()
    }

    /// Retries a read while replicas are overloaded, until the deadline that `begin_wait` returns.
    pub(crate) async fn read<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        read: impl Fn(Instant) -> F,
        deadline: Instant,
        begin_wait: impl FnOnce() -> Instant,
    ) -> Result<T, Failure> {
        let overloaded = match read(deadline).await {
            Err(failure) if failure.is_overloaded(0) => failure,
            result => return result,
        };
        let (deadline, mut permit) = (begin_wait(), None);
        while self.wait(&mut permit, deadline).await {
            match read(deadline).await {
                // The last retry may have had little time.
                Err(failure)
                    if failure.is_overloaded(0) || failure.kind == FailureKind::TimedOut => {}
                result => return result,
            }
        }
        Err(overloaded)
    }
}
