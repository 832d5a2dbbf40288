//! Implements the port [`RecordStore`].

use std::sync::Arc;

use a3_ports::{
    Backup, BackupError, ChangeLog, NodeStateStore, RecordStore, ReplicaReply, ReplicaRequest,
    StoreError, StoreFuture, StoreTotals, Submission, Submissions,
};
use a3_types::{Hlc, Key, Record, ScanPage, ScanRequest, Vitals};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use super::{SqliteStore, seed_of};
use crate::backup::BackupSource;
use crate::database::files;
use crate::engine::expiry::any_due;
use crate::engine::{Mutation, MutationOutcome, mutation_of};
use crate::index::result_log;
use crate::metrics::damaged;
use crate::query::scan;
use crate::reader::{PointRead, reply_from_cache};
use crate::writer::{MutationJob, MutationReplyTo, change_through, dropped};

/// Limit of queued mutations, and of queued reads. More are rejected as `Overloaded`.
const WAITING_MAX: usize = 65_536;

impl RecordStore for SqliteStore {
    fn submit(&self, batch: Submissions) {
        let (mut jobs, mut reads) =
            (SmallVec::<[MutationJob; 1]>::new(), SmallVec::<[PointRead; 1]>::new());
        for Submission { token, request, reply_to, kind } in batch {
            if let ReplicaRequest::Read { key, part, hints } = request {
                let (slot, now) = (token.slot(), self.status.hlc());
                match reply_from_cache(&self.cache, &self.floors, now, (slot, &key), part, hints) {
                    Some(reply) => {
                        self.status.metrics.cache_hits.increment(1);
                        reply_to.send(Ok(reply));
                    }
                    None => reads.push(PointRead { slot, key, part, hints, reply_to }),
                }
            } else if let Some(change) = mutation_of(token, request) {
                let answer = MutationReplyTo::Replica(reply_to);
                jobs.push(MutationJob { change, answer, kind });
            }
        }
        if !reads.is_empty() {
            self.status.metrics.cache_misses.increment(reads.len() as u64);
            for (read, refusal) in self.reads.push(reads.into_iter(), WAITING_MAX) {
                read.reply_to.send(Ok(ReplicaReply::Refused(refusal)));
            }
        }
        if !jobs.is_empty() {
            self.writes.push(jobs.into_iter(), WAITING_MAX);
        }
    }

    fn set_time(&self, now: Hlc) {
        self.status.set_time(now);
    }

    fn totals(&self) -> StoreTotals {
        self.counters.totals(self.status.writable())
    }

    fn vitals(&self) -> Vitals {
        Vitals {
            is_full: self.status.is_full(),
            has_full_hints: self.counters.has_full_hints(),
            has_few_descriptors: files::has_few_descriptors(),
            commit_delay: self.status.commit_delay(),
        }
    }

    fn scan(&self, scan: ScanRequest) -> StoreFuture<ScanPage> {
        let (counters, identity) = (self.counters.clone(), self.identity.clone());
        self.pool.read(move |conn, metrics| {
            scan::page(conn, metrics, seed_of(&identity.lock()), &counters.hint_targets(), &scan)
        })
    }

    fn changes(&self) -> Arc<ChangeLog> {
        Arc::clone(&self.changes)
    }

    fn expire_results(&self, now: Hlc, limit: usize) -> StoreFuture<u64> {
        // Usually none is due, which a read finds out without the writer.
        let is_due = self.pool.read(move |conn, metrics| {
            result_log::any_due(conn, now).map_err(|error| damaged(metrics, error))
        });
        let writes = self.writes.clone();
        async move {
            match is_due.await? {
                true => {
                    dropped(change_through(&writes, Mutation::ExpireResults { now, limit })).await
                }
                false => Ok(0),
            }
        }
        .boxed()
    }

    fn expire_due(&self, now: Hlc, limit: usize) -> StoreFuture<Vec<(Key, Record)>> {
        // Usually none is due, which a read finds out without the writer.
        let is_due = self.pool.read(move |conn, metrics| any_due(conn, metrics, now));
        let writes = self.writes.clone();
        async move {
            if !is_due.await? {
                return Ok(Vec::new());
            }
            match change_through(&writes, Mutation::ExpireDue { now, limit }).await? {
                MutationOutcome::Ended(tombstones) => Ok(tombstones),
                _ => Ok(Vec::new()),
            }
        }
        .boxed()
    }

    fn backup(&self) -> BoxFuture<'static, Result<Backup, BackupError>> {
        let threads = self.threads.lock();
        let Some((dir, file)) = threads.as_ref().map(|threads| (&threads.dir, &threads.file))
        else {
            return std::future::ready(Err(BackupError::NotReady("the store is closing".into())))
                .boxed();
        };
        let source = BackupSource {
            pool: self.pool.clone(),
            checkpointer: self.checkpointer.clone(),
            file: Arc::clone(file),
            copy: dir.backup(),
            identity: NodeStateStore::identity(self),
        };
        self.backups.take(source, &self.status)
    }

    fn failed(&self) -> BoxFuture<'static, StoreError> {
        let mut failure = self.status.subscribe();
        async move {
            let seen =
                failure.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
            match seen {
                Some(error) => error,
                // The store was dropped without a failure.
                None => std::future::pending().await,
            }
        }
        .boxed()
    }
}
