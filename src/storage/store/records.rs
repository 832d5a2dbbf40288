//! Implements the [`RecordStore`] port.

use std::sync::Arc;

use a3_ports::{
    Backup, BackupError, ChangeLog, NodeStateStore, RecordStore, ReplicaReply, ReplicaRequest,
    StoreError, StoreFuture, StoreTotals, Submission, Submissions,
};
use a3_types::{Hlc, IdempotencyHistory, Key, Record, ScanPage, ScanRequest, Slot, StorageHealth};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use super::{SqliteStore, Threads, token_seed};
use crate::backup::BackupSource;
use crate::database::files;
use crate::engine::expiry::has_expired_values;
use crate::engine::{Mutation, MutationOutcome, to_mutation};
use crate::index::result_log;
use crate::metrics::read_error;
use crate::query::scan;
use crate::reader::{PointRead, reply_from_cache};
use crate::tables::register;
use crate::write_queue::{MutationJob, MutationReplyTo, dropped_row_count, submit_mutation};

/// The capacity of the read queue. Excess requests are rejected as `Overloaded`.
const READ_QUEUE_LEN_MAX: usize = 65_536;

impl RecordStore for SqliteStore {
    fn submit(&self, batch: Submissions) {
        let mut jobs = SmallVec::<[MutationJob; 1]>::new();
        let mut reads = SmallVec::<[PointRead; 1]>::new();

        for Submission { token, request, reply_to, kind } in batch {
            if let ReplicaRequest::Read { key, part, hints } = request {
                let slot = token.slot();
                let now = self.status.hlc();
                match reply_from_cache(&self.cache, &self.floors, now, slot, &key, part, hints) {
                    Some(reply) => {
                        self.status.metrics.cache_hits.increment(1);
                        reply_to.send(Ok(reply));
                    }
                    None => {
                        reads.push(PointRead { slot, key, part, include_hints: hints, reply_to })
                    }
                }
            } else if let Some(mutation) = to_mutation(token, request) {
                let reply_to = MutationReplyTo::Replica(reply_to);
                jobs.push(MutationJob { mutation, reply_to, kind });
            }
        }

        if !reads.is_empty() {
            self.status.metrics.cache_misses.increment(reads.len() as u64);
            for (read, refusal) in self.read_queue.push(reads.into_iter(), READ_QUEUE_LEN_MAX) {
                read.reply_to.send(Ok(ReplicaReply::Refused(refusal)));
            }
        }
        if !jobs.is_empty() {
            self.write_queue.push(jobs.into_iter());
        }
    }

    fn set_time(&self, now: Hlc) {
        self.status.set_time(now);
    }

    fn totals(&self) -> StoreTotals {
        self.counters.totals(self.status.is_writable())
    }

    fn vitals(&self) -> StorageHealth {
        StorageHealth {
            is_full: self.status.is_full(),
            has_full_hints: self.counters.is_hint_storage_full(),
            has_few_descriptors: files::is_low_on_file_descriptors(),
            commit_delay: self.commit_timer.delay(),
        }
    }

    fn scan(&self, scan: ScanRequest) -> StoreFuture<ScanPage> {
        let counters = self.counters.clone();
        let identity = self.identity.clone();
        let lists_folders = !scan.delimiter.is_empty();
        let read = move |conn: &_, metrics: &_| {
            scan::read_page(
                conn,
                metrics,
                token_seed(&identity.lock()),
                &counters.hint_targets(),
                &scan,
            )
        };

        if lists_folders {
            Box::pin(self.read_pool.clone().read_slow(read))
        } else {
            self.read_pool.read(read)
        }
    }

    fn changes(&self) -> Arc<ChangeLog> {
        Arc::clone(&self.change_log)
    }

    fn recent_results(&self, slot: Slot, key: Key) -> StoreFuture<IdempotencyHistory> {
        self.read_pool.read(move |conn, metrics| {
            register::recent_results(conn, slot, &key).map_err(|error| read_error(metrics, error))
        })
    }

    fn expire_results(&self, now: Hlc, limit: usize) -> StoreFuture<u64> {
        // Usually nothing has expired, so check with a read before involving the writer.
        let is_due = self.read_pool.read(move |conn, metrics| {
            result_log::has_expired_results(conn, now).map_err(|error| read_error(metrics, error))
        });
        let writes = self.write_queue.clone();

        async move {
            if !is_due.await? {
                return Ok(0);
            }
            dropped_row_count(submit_mutation(&writes, Mutation::ExpireResults { now, limit }))
                .await
        }
        .boxed()
    }

    fn expire_values(&self, now: Hlc, limit: usize) -> StoreFuture<Vec<(Key, Record)>> {
        let read_pool = self.read_pool.clone();
        let writes = self.write_queue.clone();

        async move {
            // Usually nothing has expired, so check with a read before involving the writer. A
            // short step proves nothing: it may have met large values, or stale entries.
            let is_due = move |conn: &_, metrics: &_| has_expired_values(conn, metrics, now);

            let mut tombstones = Vec::new();
            // Every step removes an entry from the list, unless the list is damaged.
            for _ in 0..limit {
                if tombstones.len() == limit || !read_pool.read(is_due).await? {
                    break;
                }

                let step = Mutation::ExpireDue { now, limit: limit - tombstones.len() };
                match submit_mutation(&writes, step).await {
                    Ok(MutationOutcome::Ended(ended)) => tombstones.extend(ended),
                    Err(error) if tombstones.is_empty() => return Err(error),
                    // Report what has been committed. The next call meets the error again.
                    _ => break,
                }
            }
            Ok(tombstones)
        }
        .boxed()
    }

    fn backup(&self) -> BoxFuture<'static, Result<Backup, BackupError>> {
        let threads = self.threads.lock();
        let Some(Threads { dir, file, .. }) = threads.as_ref() else {
            let error = BackupError::NotReady("the store is closing".into());
            return std::future::ready(Err(error)).boxed();
        };

        let source = BackupSource {
            read_pool: self.read_pool.clone(),
            checkpointer: self.checkpointer.clone(),
            file: Arc::clone(file),
            copy_path: dir.backup_path(),
            identity: NodeStateStore::identity(self),
            is_secured: dir.is_secured(),
        };
        self.backups.start(source, &self.status)
    }

    fn wait_for_failure(&self) -> BoxFuture<'static, StoreError> {
        let mut failure = self.status.subscribe_to_failure();
        async move {
            let error =
                failure.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
            match error {
                Some(error) => error,
                // The store was dropped without a failure.
                None => std::future::pending().await,
            }
        }
        .boxed()
    }
}
