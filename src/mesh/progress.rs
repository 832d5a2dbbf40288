//! Counts the bytes received on a connection, so that a call times out only once the transfer
//! stalls. Otherwise, a large reply on a slow link would time out and be requested again forever.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::AsyncRead;
use tokio::time::{Instant, timeout_at};
use tokio_util::io::InspectReader;

/// Below this rate, a transfer counts as stalled. Pings and small replies alone do not reach it.
const BYTES_PER_SECOND_MIN: u64 = 4096;
/// How often an overdue call checks for progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How far a call may overrun its deadline. The cap is needed because the bytes that keep arriving
/// may belong to other calls.
const DEADLINE_OVERRUN_MAX: Duration = Duration::from_secs(3600);

/// The number of bytes received on a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct ReceivedByteCounter(Arc<AtomicU64>);

impl ReceivedByteCounter {
    /// Wraps a connection, so that its incoming bytes count as progress.
    pub(super) fn counting_reader<S: AsyncRead>(
        self,
        stream: S,
    ) -> InspectReader<S, impl FnMut(&[u8])> {
        InspectReader::new(stream, move |bytes| {
            self.0.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        })
    }

    /// Awaits `call`, but returns `None` if the deadline has passed and the connection has stalled.
    pub(super) async fn timeout_when_stalled<F: Future>(
        &self,
        deadline: Instant,
        call: F,
    ) -> Option<F::Output> {
        let mut call = pin!(call);
        let mut next_check = deadline;

        loop {
            let started_at = Instant::now();
            let bytes_before = self.0.load(Ordering::Relaxed);
            if let Ok(result) = timeout_at(next_check, &mut call).await {
                return Some(result);
            }

            let bytes_received = self.0.load(Ordering::Relaxed) - bytes_before;
            let seconds = started_at.elapsed().as_secs().max(1);
            let is_stalled = bytes_received < BYTES_PER_SECOND_MIN * seconds;
            if is_stalled || next_check > deadline + DEADLINE_OVERRUN_MAX {
                return None;
            }
            next_check = Instant::now() + CHECK_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::sleep;

    use super::*;

    /// Reads a megabyte from a sender that stops after 60 seconds. Returns whether the read
    /// finished, and how many seconds it took.
    async fn read(bytes_per_second: usize) -> (bool, u64) {
        let (near, mut far) = duplex(1 << 20);
        let progress = ReceivedByteCounter::default();
        let started_at = Instant::now();
        let mut near = progress.clone().counting_reader(near);
        let mut buffer = vec![0; 1 << 20];

        let send = async {
            for _ in 0..60 {
                sleep(Duration::from_secs(1)).await;
                far.write_all(&vec![0; bytes_per_second]).await.unwrap();
            }
            std::future::pending().await
        };

        let deadline = started_at + Duration::from_millis(5_500);
        tokio::select! {
            read = progress.timeout_when_stalled(deadline, near.read_exact(&mut buffer)) => {
                (read.is_some(), started_at.elapsed().as_secs())
            }
            never = send => never,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_call_continues_while_bytes_arrive() {
        assert_eq!(read(32 << 10).await, (true, 32));
        assert_eq!(read(17).await, (false, 5));
        assert_eq!(read(8 << 10).await, (false, 65));
    }
}
