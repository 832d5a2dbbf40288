//! Wakes the requests that are waiting on this node when one of their keys changes.
//!
//! A single task follows the store's change log while any request is waiting. It wakes them at
//! once, but pauses after a burst of changes, so that the next burst wakes each request only once.
//!
//! Invariant: the task checks every change, so it can tell each request the log position up to
//! which nothing matched. The request resumes from that position. A waiting request therefore never
//! falls behind the log, no matter how many other keys are written.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::ChangeLog;
use a3_types::{Key, KeyChange, LogPosition, WatchFilter};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::pacing::pause_after_batch;

/// The longest time for which changes are gathered before the waiting requests are woken.
const PAUSE_MAX: Duration = Duration::from_millis(5);

/// The signal that wakes one request.
#[derive(Debug, Default)]
struct WakeSignal {
    notify: Notify,
    /// Set when the request is woken. No change up to this log position matched the request, so it
    /// can skip that part of the log.
    unmatched_up_to: Mutex<Option<u64>>,
}

impl WakeSignal {
    fn wake(&self, unmatched_up_to: u64) {
        self.unmatched_up_to.lock().get_or_insert(unmatched_up_to);
        self.notify.notify_one();
    }
}

#[derive(Debug, Default)]
struct WaiterTable {
    last_id: u64,
    keys: BTreeMap<Key, BTreeMap<u64, Arc<WakeSignal>>>,
    prefixes: BTreeMap<u64, (WatchFilter, Arc<WakeSignal>)>,
    /// The log position up to which all changes have been checked against the waiting requests.
    checked_up_to: u64,
}

impl WaiterTable {
    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty()
    }

    /// Wakes the requests that match `change`. `unmatched_up_to` is a log position before the
    /// change.
    fn wake(&self, change: &KeyChange, unmatched_up_to: u64) {
        for signal in self.keys.get(&change.key).into_iter().flat_map(BTreeMap::values) {
            signal.wake(unmatched_up_to);
        }
        for (filter, signal) in self.prefixes.values() {
            if filter.matches(&change.key) {
                signal.wake(unmatched_up_to);
            }
        }
    }

    fn wake_all(&self) {
        // Pass position 0, so that each request rereads the log from where it left off.
        for signal in self.keys.values().flat_map(BTreeMap::values) {
            signal.wake(0);
        }
        for (_, signal) in self.prefixes.values() {
            signal.wake(0);
        }
    }
}

/// The table of waiting requests, and the task that wakes them.
#[derive(Debug, Default)]
pub(super) struct ChangeNotifier {
    waiters: Mutex<WaiterTable>,
    /// Wakes the task when a request is registered.
    waiter_added: Notify,
}

/// A waiting request. Dropping it removes the request from the notifier.
pub(crate) struct ChangeWaiter {
    notifier: Arc<ChangeNotifier>,
    id: u64,
    filter: WatchFilter,
    signal: Arc<WakeSignal>,
}

impl ChangeNotifier {
    /// Registers a request. From now on, every change that matches `filter` wakes it.
    pub(super) fn register(self: &Arc<Self>, filter: WatchFilter) -> ChangeWaiter {
        let signal = Arc::<WakeSignal>::default();

        let mut waiters = self.waiters.lock();
        waiters.last_id += 1;
        let id = waiters.last_id;
        match &filter {
            WatchFilter::One(key) => {
                waiters.keys.entry(key.deep_copy()).or_default().insert(id, Arc::clone(&signal));
            }
            WatchFilter::Prefix(_) => {
                waiters.prefixes.insert(id, (filter.clone(), Arc::clone(&signal)));
            }
        }
        drop(waiters);

        self.waiter_added.notify_one();
        ChangeWaiter { notifier: Arc::clone(self), id, filter, signal }
    }

    /// Follows the change log while any request waits. Never returns.
    pub(super) async fn run(self: Arc<Self>, log: Arc<ChangeLog>) {
        loop {
            while self.waiters.lock().is_empty() {
                self.waiter_added.notified().await;
            }

            // Start at the end of the log. Wake the requests that are already registered, so that
            // they check the older changes themselves.
            let mut position = log.head();
            {
                let mut waiters = self.waiters.lock();
                waiters.checked_up_to = position.seq;
                waiters.wake_all();
            }

            while !self.waiters.lock().is_empty() {
                tokio::select! {
                    biased;
                    () = log.wait_for_change_after(position.seq) => {}
                    () = self.waiter_added.notified() => continue,
                }

                let previous_seq = position.seq;
                position = self.wake_matching(&log, position);
                let changes = position.seq.saturating_sub(previous_seq);
                let pause = pause_after_batch(changes, 0).min(PAUSE_MAX);
                if !pause.is_zero() {
                    sleep(pause).await;
                }
            }
        }
    }

    /// Wakes the requests that match any change after `position`. Returns the new log position.
    fn wake_matching(&self, log: &ChangeLog, mut position: LogPosition) -> LogPosition {
        loop {
            let page = log.unfiltered_page(position);
            let mut waiters = self.waiters.lock();
            if !page.reaches {
                // The log has already discarded some of the changes, and any of them might match.
                waiters.wake_all();
            }
            for change in &page.changes {
                waiters.wake(change, position.seq);
            }

            position = page.at;
            waiters.checked_up_to = position.seq;
            if !page.more {
                return position;
            }
        }
    }
}

impl ChangeWaiter {
    /// Waits for a matching change or the deadline. Returns a log position that the caller can skip
    /// ahead to, because none of the changes in between matched.
    pub(crate) async fn wait_for_change(&self, deadline: Instant) -> u64 {
        let _ = timeout_at(deadline, self.signal.notify.notified()).await;
        let waiters = self.notifier.waiters.lock();
        self.signal.unmatched_up_to.lock().take().unwrap_or(waiters.checked_up_to)
    }
}

impl Drop for ChangeWaiter {
    fn drop(&mut self) {
        let mut waiters = self.notifier.waiters.lock();
        match &self.filter {
            WatchFilter::Prefix(_) => {
                waiters.prefixes.remove(&self.id);
            }
            WatchFilter::One(key) => {
                if let Some(signals) = waiters.keys.get_mut(key) {
                    signals.remove(&self.id);
                    if signals.is_empty() {
                        waiters.keys.remove(key);
                    }
                }
            }
        }
    }
}
