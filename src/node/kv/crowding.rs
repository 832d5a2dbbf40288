//! The wait of an operation that replicas have rejected for lack of memory. Reads, plain writes
//! and conditional writes all wait here.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use super::request::{Failure, FailureKind};

/// The pause before each repeat.
pub(crate) const CROWDED_PAUSE: Duration = Duration::from_millis(100);
/// Number of repeats at a time. More of them would take the memory from each other.
const REPEATS_AT_ONCE: usize = 4;

/// The turn of a repeat, which lasts until this is dropped.
pub(crate) type RepeatTurn<'a> = Option<SemaphorePermit<'a>>;

pub(crate) struct Crowding {
    turns: Semaphore,
}

impl Crowding {
    pub(crate) fn new() -> Self {
        Self { turns: Semaphore::new(REPEATS_AT_ONCE) }
    }

    /// Ends the turn of an operation, and waits for its next one. Returns false if the deadline is
    /// too near for a repeat.
    pub(crate) async fn wait<'a>(&'a self, turn: &mut RepeatTurn<'a>, deadline: Instant) -> bool {
        *turn = None;
        if Instant::now() + CROWDED_PAUSE >= deadline {
            return false;
        }
        let next = async {
            sleep(CROWDED_PAUSE).await;
            timeout_at(deadline - CROWDED_PAUSE, self.turns.acquire()).await.ok()?.ok()
        };
        // Boxed, so that the futures of operations that do not wait need no memory for it.
        *turn = Box::pin(next).await;
        turn.is_some()
    }

    /// Repeats a read while replicas are crowded, until the deadline that `begin_wait` returns.
    pub(crate) async fn read<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        read: impl Fn(Instant) -> F,
        deadline: Instant,
        begin_wait: impl FnOnce() -> Instant,
    ) -> Result<T, Failure> {
        let crowded = match read(deadline).await {
            Err(failure) if failure.is_crowded(0) => failure,
            result => return result,
        };
        let (deadline, mut turn) = (begin_wait(), None);
        while self.wait(&mut turn, deadline).await {
            match read(deadline).await {
                // The last repeat may have had little time.
                Err(failure) if failure.is_crowded(0) || failure.kind == FailureKind::TimedOut => {}
                result => return result,
            }
        }
        Err(crowded)
    }
}
