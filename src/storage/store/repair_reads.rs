//! Runs the reads of handoff and anti-entropy, which wait until there is memory for a huge value.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{StoreError, StoreFuture};
use futures_util::FutureExt;
use rusqlite::Connection;
use tokio::time::{Instant, sleep};

use super::SqliteStore;
use crate::metrics::Metrics;
use crate::query::repair_loader::RepairLoader;

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl SqliteStore {
    /// Repeats `read` for as long as it returns `None`, which means that it lacks memory. It holds
    /// no connection in between.
    pub(super) fn read_for_repair<T, F>(&self, read: F) -> StoreFuture<T>
    where
        T: Send + 'static,
        F: Fn(&Connection, &Metrics, &RepairLoader) -> Result<Option<T>, StoreError>,
        F: Send + Sync + 'static,
    {
        let read = Arc::new(read);
        let read_pool = Arc::clone(&self.read_pool);
        let value_pool = Arc::clone(&self.value_pool);

        async move {
            let started_at = Instant::now();
            loop {
                let read = Arc::clone(&read);
                let value_pool = Arc::clone(&value_pool);
                let loader = RepairLoader { value_pool, waited: started_at.elapsed() };

                let attempt = read_pool.read(move |conn, metrics| read(conn, metrics, &loader));
                if let Some(result) = attempt.await? {
                    return Ok(result);
                }
                sleep(MEMORY_CHECK_INTERVAL).await;
            }
        }
        .boxed()
    }
}
