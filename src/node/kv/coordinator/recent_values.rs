//! A cache of large values that clients are reading in ranges.
//!
//! Each range is a separate read. If the replicas confirm that the cached record is current, none
//! of them has to load or send the value again. Because every read validates the entry, the cache
//! needs no invalidation.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::Spawn;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Key, Record};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// How long a cached value may go unread. Eviction runs at the same interval, so an idle value can
/// stay for up to twice as long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct RecentValues {
    values: Arc<Mutex<CachedValues>>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct CachedValues {
    /// Ordered from least to most recently read.
    entries: VecDeque<CachedValue>,
    has_eviction_task: bool,
}

#[derive(Debug)]
struct CachedValue {
    key: Key,
    record: Record,
    read_at: Instant,
}

impl RecentValues {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { values: Arc::default(), bytes_max }
    }

    pub(super) fn get(&self, key: &Key) -> Option<Record> {
        let values = self.values.lock();
        values.entries.iter().find(|entry| entry.key == *key).map(|entry| entry.record.clone())
    }

    /// Replaces the key's entry with the result of a read. Only large values are cached.
    pub(super) fn update(&self, key: &Key, found: Option<&Record>, spawn: &dyn Spawn) {
        let mut values = self.values.lock();
        values.entries.retain(|entry| entry.key != *key);

        let cacheable = SMALL_VALUE_BYTES_MAX + 1..=self.bytes_max;
        let Some(record) = found.filter(|record| cacheable.contains(&record.content_bytes()))
        else {
            return;
        };
        let entry =
            CachedValue { key: key.clone(), record: record.clone(), read_at: Instant::now() };
        values.entries.push_back(entry);

        let mut bytes: usize = values.entries.iter().map(|e| e.record.content_bytes()).sum();
        while bytes > self.bytes_max
            && let Some(oldest) = values.entries.pop_front()
        {
            bytes -= oldest.record.content_bytes();
        }

        if !values.has_eviction_task {
            values.has_eviction_task = true;
            spawn.spawn(Box::pin(evict_idle(Arc::clone(&self.values))));
        }
    }
}

/// Periodically evicts idle values, until the cache is empty.
async fn evict_idle(values: Arc<Mutex<CachedValues>>) {
    loop {
        sleep(IDLE_TIMEOUT).await;

        let mut values = values.lock();
        values.entries.retain(|entry| entry.read_at.elapsed() < IDLE_TIMEOUT);
        values.has_eviction_task = !values.entries.is_empty();
        if !values.has_eviction_task {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, Hlc, Version};
    use futures_util::future::BoxFuture;

    use super::*;

    #[derive(Default)]
    struct Tasks(Mutex<Vec<BoxFuture<'static, ()>>>);

    impl Spawn for Tasks {
        fn spawn(&self, task: BoxFuture<'static, ()>) {
            self.0.lock().push(task);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn values_are_evicted_at_the_limit_and_when_idle() {
        let values = RecentValues::new(200_000);
        let tasks = Tasks::default();
        let [a, b, c, small] = ["a", "b", "c", "small"].map(|key| Key::new(key).unwrap());
        let half = 100_000;

        for (key, bytes) in [(&a, half), (&b, half), (&a, half), (&c, half), (&small, 1)] {
            let content = Content::value(vec![0; bytes]);
            let record =
                Record { version: Version::default(), written: Hlc::ZERO, content, checksum: 0 };
            values.update(key, Some(&record), &tasks);
        }
        let cached = || [&a, &b, &c, &small].map(|key| values.get(key).is_some());
        assert_eq!(cached(), [true, false, true, false]);

        let [task] = <[_; 1]>::try_from(tasks.0.into_inner()).ok().unwrap();
        task.await;
        assert_eq!(cached(), [false; 4]);
    }
}
