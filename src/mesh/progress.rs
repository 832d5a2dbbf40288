//! Counts the bytes that arrive on a connection, so that a call times out on silence. A large reply
//! on a slow link would otherwise be requested again and again.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout_at};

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

/// A connection whose incoming bytes are counted.
pub(super) struct CountedStream<S>(pub(super) S, pub(super) Progress);

impl<S: AsyncRead + Unpin> AsyncRead for CountedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.0).poll_read(cx, buf);
        self.1.0.fetch_add((buf.filled().len() - before) as u64, Ordering::Relaxed);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CountedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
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
        let (mut near, mut all) = (CountedStream(near, progress.clone()), vec![0; 1 << 20]);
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
