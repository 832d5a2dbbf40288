//! Work that must finish even if its caller stops waiting.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use a3_ports::Spawn;
use futures_util::future::{BoxFuture, FutureExt};

/// Runs a future in the caller's task, and moves it to a task of its own if it is dropped early.
pub(crate) struct FinishOnDrop<'a, T: 'static> {
    /// `None` once the work has finished.
    work: Option<BoxFuture<'static, T>>,
    spawn: &'a dyn Spawn,
}

impl<'a, T> FinishOnDrop<'a, T> {
    pub(crate) fn new(spawn: &'a dyn Spawn, work: BoxFuture<'static, T>) -> Self {
        Self { work: Some(work), spawn }
    }
}

impl<T> Future for FinishOnDrop<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(work) = &mut self.work else { return Poll::Pending };
        let result = ready!(work.poll_unpin(context));
        self.work = None;
        Poll::Ready(result)
    }
}

impl<T> Drop for FinishOnDrop<'_, T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.spawn.spawn(Box::pin(work.map(drop)));
        }
    }
}
