//! A shared value whose changes tasks can wait for.
//!
//! `tokio::sync::watch` does the same but wakes its receivers in random order, so a simulation
//! could not be replayed. Here tasks wake in the order in which they began to wait.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct Latest<T>(Arc<Shared<T>>);

#[derive(Debug, Default)]
struct Shared<T> {
    state: Mutex<Versioned<T>>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Versioned<T> {
    value: T,
    /// Incremented by every change.
    version: u64,
}

impl<T: Clone> Latest<T> {
    pub(crate) fn get(&self) -> T {
        self.0.state.lock().value.clone()
    }

    pub(crate) fn modify(&self, change: impl FnOnce(&mut T)) {
        {
            let mut state = self.0.state.lock();
            change(&mut state.value);
            state.version += 1;
        }
        self.0.changed.notify_waiters();
    }

    /// Subscribes to future changes of the value.
    pub(crate) fn follow(&self) -> Follower<T> {
        Follower { shared: Arc::clone(&self.0), seen_version: self.0.state.lock().version }
    }
}

#[derive(Debug)]
pub(crate) struct Follower<T> {
    shared: Arc<Shared<T>>,
    seen_version: u64,
}

impl<T: Clone> Follower<T> {
    /// Returns the value and marks it as seen.
    pub(crate) fn get(&mut self) -> T {
        let state = self.shared.state.lock();
        self.seen_version = state.version;
        state.value.clone()
    }

    /// Returns as soon as the value has changed since it was last seen, and marks it as seen.
    /// This method is cancel safe.
    pub(crate) async fn changed(&mut self) {
        loop {
            // Subscribe before checking, so that a change right after the check is not missed.
            let notified = self.shared.changed.notified();
            let version = self.shared.state.lock().version;
            if version != self.seen_version {
                self.seen_version = version;
                return;
            }
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn follower_sees_several_changes_as_one_with_the_last_value() {
        let latest = Latest::<u8>::default();
        let mut follower = latest.follow();
        assert_eq!(follower.changed().now_or_never(), None);

        latest.modify(|value| *value = 1);
        latest.modify(|value| *value += 1);
        assert_eq!(follower.changed().now_or_never(), Some(()));
        assert_eq!(follower.changed().now_or_never(), None);
        assert_eq!((follower.get(), latest.get()), (2, 2));

        latest.modify(|value| *value = 3);
        assert_eq!((follower.get(), follower.changed().now_or_never()), (3, None), "it was seen");
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test's own tasks")]
    async fn followers_wake_in_order_of_arrival() {
        let latest = Latest::<u8>::default();
        let woken = Arc::new(Mutex::new(Vec::new()));
        for number in 0..50 {
            let mut follower = latest.follow();
            let woken = Arc::clone(&woken);
            tokio::spawn(async move {
                follower.changed().await;
                woken.lock().push(number);
            });
        }
        yield_now().await;

        latest.modify(|_| {});
        while woken.lock().len() < 50 {
            yield_now().await;
        }
        assert!(woken.lock().is_sorted());
    }
}
