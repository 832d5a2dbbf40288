//! Starts and joins the store's threads, and fails the store if one of them panics.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use super::status::StoreStatus;

#[expect(clippy::disallowed_methods, reason = "all storage threads are started here")]
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    status: &Arc<StoreStatus>,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let guard = ThreadGuard { name, status: status.clone() };
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let _guard = guard;
        run()
    })
}

/// Marks the store as failed if the thread holding this guard panics, so that callers do not wait
/// forever for a result.
struct ThreadGuard {
    name: &'static str,
    status: Arc<StoreStatus>,
}

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.status.fail(format!("thread {} panicked", self.name));
        }
    }
}

/// Returns `None` if the thread panicked, which [`ThreadGuard`] has already reported.
pub(crate) fn join<T>(thread: JoinHandle<T>) -> Option<T> {
    // The store may be dropped by one of its own threads, which cannot join itself.
    if thread.thread().id() == std::thread::current().id() {
        return None;
    }
    thread.join().ok()
}

/// Pauses one of the store's threads.
#[expect(
    clippy::disallowed_methods,
    reason = "neither SQLite nor an async channel offers a condition variable to wait on"
)]
pub(crate) fn pause(time: Duration) {
    std::thread::sleep(time);
}
