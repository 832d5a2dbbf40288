//! Starts and joins the store's threads, and fails the store if one of them panics.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use super::status::StoreStatus;

#[expect(
    clippy::disallowed_methods,
    reason = "storage owns its threads, and this is the one place that starts them"
)]
pub(crate) fn thread<T: Send + 'static>(
    name: &'static str,
    status: &Arc<StoreStatus>,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let watch = ThreadGuard { name, status: status.clone() };
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let _watch = watch;
        run()
    })
}

/// Fails the store when its thread panics. Otherwise callers would wait for its results for ever.
struct ThreadGuard {
    name: &'static str,
    status: Arc<StoreStatus>,
}

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.status.fail(format!("the thread {} panicked", self.name));
        }
    }
}

pub(crate) fn join<T>(thread: JoinHandle<T>) -> Option<T> {
    // The store may be dropped by one of its own threads, which cannot join itself. A panic was
    // reported by `ThreadGuard`.
    if thread.thread().id() == std::thread::current().id() { None } else { thread.join().ok() }
}

/// Pauses one of the store's threads.
#[expect(
    clippy::disallowed_methods,
    reason = "SQLite and an async channel signal no condition variable"
)]
pub(crate) fn pause(time: Duration) {
    std::thread::sleep(time);
}
