//! Large values that clients read part by part.
//!
//! Each part is a read of its own. If the replicas confirm the record that is kept here, none of
//! them reads or sends the value again. So nothing here has to be invalidated.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::Spawn;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Key, Record};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// A value leaves when it was not read for this time, or for up to twice as long.
const IDLE_MAX: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct RecentValues {
    values: Arc<Mutex<Values>>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Values {
    /// In the order of their last reads.
    entries: VecDeque<(Key, Record, Instant)>,
    has_task: bool,
}

impl RecentValues {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { values: Arc::default(), bytes_max }
    }

    pub(super) fn find(&self, key: &Key) -> Option<Record> {
        let values = self.values.lock();
        values.entries.iter().find(|(kept, ..)| kept == key).map(|(_, record, _)| record.clone())
    }

    /// Notes what a read has found.
    pub(super) fn keep(&self, key: &Key, found: Option<&Record>, spawn: &dyn Spawn) {
        let mut values = self.values.lock();
        values.entries.retain(|(kept, ..)| kept != key);
        let sizes = SMALL_VALUE_BYTES_MAX + 1..=self.bytes_max;
        let Some(record) = found.filter(|record| sizes.contains(&record.content_bytes())) else {
            return;
        };
        values.entries.push_back((key.clone(), record.clone(), Instant::now()));
        let mut bytes: usize = values.entries.iter().map(|(_, r, _)| r.content_bytes()).sum();
        while let Some((_, oldest, _)) = values.entries.pop_front_if(|_| bytes > self.bytes_max) {
            bytes -= oldest.content_bytes();
        }
        if !std::mem::replace(&mut values.has_task, true) {
            spawn.spawn(Box::pin(forget_idle(Arc::clone(&self.values))));
        }
    }
}

async fn forget_idle(values: Arc<Mutex<Values>>) {
    loop {
        sleep(IDLE_MAX).await;
        let mut values = values.lock();
        values.entries.retain(|(.., read)| read.elapsed() < IDLE_MAX);
        values.has_task = !values.entries.is_empty();
        if !values.has_task {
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
    async fn values_leave_at_the_limit_and_when_idle() {
        let (values, tasks) = (RecentValues::new(200_000), Tasks::default());
        let [a, b, c, small] = ["a", "b", "c", "small"].map(|key| Key::new(key).unwrap());
        let half = 100_000;
        for (key, bytes) in [(&a, half), (&b, half), (&a, half), (&c, half), (&small, 1)] {
            let content = Content::value(vec![0; bytes]);
            let record =
                Record { version: Version::default(), written: Hlc::ZERO, content, checksum: 0 };
            values.keep(key, Some(&record), &tasks);
        }
        let kept = || [&a, &b, &c, &small].map(|key| values.find(key).is_some());
        assert_eq!(kept(), [true, false, true, false]);
        let [task] = <[_; 1]>::try_from(tasks.0.into_inner()).ok().unwrap();
        task.await;
        assert_eq!(kept(), [false; 4]);
    }
}
