//! Counts the bytes that arrive on a connection, so that a call times out on silence. A large reply
//! on a slow link would otherwise be requested again and again.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::AsyncRead;
use tokio::time::{Instant, timeout_at};
use tokio_util::io::InspectReader;

/// Fewer bytes in a second are silence. Pings and small replies stay below it.
const BYTES_PER_SECOND_MIN: u64 = 4096;
/// How often a late call checks for progress.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// The progress may be that of other calls, so no call gets more time than this.
const LATE_MAX: Duration = Duration::from_secs(3600);

/// The number of bytes that have arrived.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress(Arc<AtomicU64>);

impl Progress {
    /// Wraps a connection, so that its incoming bytes count as progress.
    pub(super) fn count<S: AsyncRead>(self, stream: S) -> InspectReader<S, impl FnMut(&[u8])> {
        InspectReader::new(stream, move |bytes| {
            self.0.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        })
    }

    /// Returns the result of a call, or `None` once it is late and the connection is silent.
    pub(super) async fn unless_silent<F: Future>(
        &self,
        deadline: Instant,
        call: F,
    ) -> Option<F::Output> {
        let (mut call, mut until) = (pin!(call), deadline);
        loop {
            let (began, before) = (Instant::now(), self.0.load(Ordering::Relaxed));
            if let Ok(result) = timeout_at(until, &mut call).await {
                return Some(result);
            }
            let arrived = self.0.load(Ordering::Relaxed) - before;
            let is_silent = arrived < BYTES_PER_SECOND_MIN * began.elapsed().as_secs().max(1);
            if is_silent || until > deadline + LATE_MAX {
                return None;
            }
            until = Instant::now() + CHECK_EVERY;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::sleep;

    use super::*;

    /// Reads a megabyte of which this many bytes arrive each second, for at most 60 seconds.
    async fn read(bytes_per_second: usize) -> (bool, u64) {
        let ((near, mut far), progress, began) =
            (duplex(1 << 20), Progress::default(), Instant::now());
        let (mut near, mut all) = (progress.clone().count(near), vec![0; 1 << 20]);
        let send = async {
            for _ in 0..60 {
                sleep(Duration::from_secs(1)).await;
                far.write_all(&vec![0; bytes_per_second]).await.unwrap();
            }
            std::future::pending().await
        };
        let deadline = began + Duration::from_millis(5_500);
        tokio::select! {
            read = progress.unless_silent(deadline, near.read_exact(&mut all)) => {
                (read.is_some(), began.elapsed().as_secs())
            }
            never = send => never,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_call_goes_on_while_bytes_arrive() {
        assert_eq!(read(32 << 10).await, (true, 32));
        assert_eq!(read(17).await, (false, 5));
        assert_eq!(read(8 << 10).await, (false, 65));
    }
}
