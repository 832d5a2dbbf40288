//! A shared value, and tasks that wait until it changes.
//!
//! `tokio::sync::watch` does the same but wakes its receivers in random order, so a simulation
//! could not be replayed. Here tasks wake in the order in which they began to wait.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub struct Latest<T>(Arc<Shared<T>>);

#[derive(Debug, Default)]
struct Shared<T> {
    /// The value, and how often it was changed.
    value: Mutex<(T, u64)>,
    changed: Notify,
}

impl<T: Clone> Latest<T> {
    pub fn get(&self) -> T {
        self.0.value.lock().0.clone()
    }

    pub fn change(&self, change: impl FnOnce(&mut T)) {
        {
            let (value, changes) = &mut *self.0.value.lock();
            change(value);
            *changes += 1;
        }
        self.0.changed.notify_waiters();
    }

    /// Returns a follower that sees the changes from now on.
    pub fn follow(&self) -> Follower<T> {
        Follower { shared: Arc::clone(&self.0), seen: self.0.value.lock().1 }
    }
}

#[derive(Debug)]
pub struct Follower<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

impl<T: Clone> Follower<T> {
    /// Returns the value and marks it as seen.
    pub fn get(&mut self) -> T {
        let (value, changes) = &*self.shared.value.lock();
        self.seen = *changes;
        value.clone()
    }

    /// Returns as soon as the value has changed since it was last seen, and marks it as seen.
    /// Dropping the future loses no change.
    pub async fn changed(&mut self) {
        loop {
            // Created before the check, so that every change after the check wakes this task.
            let woken = self.shared.changed.notified();
            let changes = self.shared.value.lock().1;
            if std::mem::replace(&mut self.seen, changes) != changes {
                return;
            }
            woken.await;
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
        latest.change(|value| *value = 1);
        latest.change(|value| *value += 1);
        assert_eq!(
            (follower.changed().now_or_never(), follower.changed().now_or_never()),
            (Some(()), None)
        );
        assert_eq!((follower.get(), latest.get()), (2, 2));
        latest.change(|value| *value = 3);
        assert_eq!((follower.get(), follower.changed().now_or_never()), (3, None), "it was seen");
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test's own tasks")]
    async fn followers_wake_in_order_of_arrival() {
        let (latest, woken) = (Latest::<u8>::default(), Arc::new(Mutex::new(Vec::new())));
        for number in 0..50 {
            let (mut follower, woken) = (latest.follow(), Arc::clone(&woken));
            tokio::spawn(async move {
                follower.changed().await;
                woken.lock().push(number);
            });
        }
        yield_now().await;
        latest.change(|_| {});
        while woken.lock().len() < 50 {
            yield_now().await;
        }
        assert!(woken.lock().is_sorted());
    }
}
