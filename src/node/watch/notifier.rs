//! The notifier: wakes the requests on this node that wait for a change, each for its own keys
//! only.
//!
//! One task follows the store's change log while any request waits. It gathers changes for a
//! moment, so that many writes wake a request only once.
//!
//! Invariant: the task checks every change. A request that was not woken has missed nothing up to
//! the task's position in the log. A woken request has missed nothing before the changes that woke
//! it. So no request falls behind the log while it waits, however many other keys are written.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::ChangeLog;
use a3_types::{Key, KeyChange, WatchFilter};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// How long changes are gathered before the waiting requests are woken.
const GATHER: Duration = Duration::from_millis(5);

/// The signal that wakes one request.
#[derive(Debug, Default)]
struct WakeSignal {
    notify: Notify,
    /// The log position up to which there was no matching change, set by the first signal since the
    /// last wait.
    before: Mutex<Option<u64>>,
}

impl WakeSignal {
    fn wake(&self, before: u64) {
        self.before.lock().get_or_insert(before);
        self.notify.notify_one();
    }
}

#[derive(Debug, Default)]
struct WaiterTable {
    next: u64,
    keys: BTreeMap<Key, BTreeMap<u64, Arc<WakeSignal>>>,
    prefixes: BTreeMap<u64, (WatchFilter, Arc<WakeSignal>)>,
    /// The log position up to which every change was checked and its waiting requests were woken.
    checked: u64,
}

impl WaiterTable {
    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty()
    }

    /// Wakes the requests that wait for this change. `before` is a log position before it.
    fn wake(&self, change: &KeyChange, before: u64) {
        for signal in self.keys.get(&change.key).into_iter().flat_map(BTreeMap::values) {
            signal.wake(before);
        }
        for (watched, signal) in self.prefixes.values() {
            if watched.matches(&change.key) {
                signal.wake(before);
            }
        }
    }

    fn wake_all(&self) {
        // It is unknown whether there were earlier changes.
        self.keys.values().flat_map(BTreeMap::values).for_each(|signal| signal.wake(0));
        self.prefixes.values().for_each(|(_, signal)| signal.wake(0));
    }
}

/// The table of waiting requests, and the task that wakes them.
#[derive(Debug, Default)]
pub(super) struct ChangeNotifier {
    waiters: Mutex<WaiterTable>,
    /// Wakes the task because a request waits.
    registered: Notify,
}

/// A waiting request. Dropping it removes the request from the notifier.
pub(super) struct ChangeWaiter {
    notifier: Arc<ChangeNotifier>,
    number: u64,
    watched: WatchFilter,
    signal: Arc<WakeSignal>,
}

impl ChangeNotifier {
    /// Registers a request. From now on, every change that matches `watched` wakes it.
    pub(super) fn register(self: &Arc<Self>, watched: WatchFilter) -> ChangeWaiter {
        let signal = Arc::<WakeSignal>::default();
        let mut waiters = self.waiters.lock();
        waiters.next += 1;
        let number = waiters.next;
        match &watched {
            WatchFilter::One(key) => {
                waiters.keys.entry(key.detached()).or_default().insert(number, Arc::clone(&signal));
            }
            WatchFilter::Prefix(_) => {
                drop(waiters.prefixes.insert(number, (watched.clone(), Arc::clone(&signal))))
            }
        }
        drop(waiters);
        self.registered.notify_one();
        ChangeWaiter { notifier: Arc::clone(self), number, watched, signal }
    }

    /// Follows the change log while any request waits. Never returns.
    pub(super) async fn run(self: Arc<Self>, log: Arc<ChangeLog>) {
        loop {
            while self.waiters.lock().is_empty() {
                self.registered.notified().await;
            }
            // A request that was registered before this reads the log itself, from its own
            // position.
            let mut seen = log.head();
            {
                let mut waiters = self.waiters.lock();
                waiters.checked = seen.seq;
                waiters.wake_all();
            }
            while !self.waiters.lock().is_empty() {
                tokio::select! {
                    biased;
                    () = log.grown(seen.seq) => {}
                    () = self.registered.notified() => continue,
                }
                sleep(GATHER).await;
                loop {
                    let page = log.all(seen);
                    let mut waiters = self.waiters.lock();
                    if !page.reaches {
                        // More changes were stored meanwhile than the log keeps.
                        waiters.wake_all();
                    }
                    page.changes.iter().for_each(|change| waiters.wake(change, seen.seq));
                    seen = page.at;
                    waiters.checked = seen.seq;
                    if !page.more {
                        break;
                    }
                }
            }
        }
    }
}

impl ChangeWaiter {
    /// Waits for a matching change, at most until `until`. Returns the log position up to which
    /// there was certainly none.
    pub(super) async fn wait_for_change(&self, until: Instant) -> u64 {
        let _ = timeout_at(until, self.signal.notify.notified()).await;
        let waiters = self.notifier.waiters.lock();
        self.signal.before.lock().take().unwrap_or(waiters.checked)
    }
}

impl Drop for ChangeWaiter {
    fn drop(&mut self) {
        let mut waiters = self.notifier.waiters.lock();
        match &self.watched {
            WatchFilter::Prefix(_) => drop(waiters.prefixes.remove(&self.number)),
            WatchFilter::One(key) => {
                if let Some(signals) = waiters.keys.get_mut(key) {
                    signals.remove(&self.number);
                    if signals.is_empty() {
                        waiters.keys.remove(key);
                    }
                }
            }
        }
    }
}
