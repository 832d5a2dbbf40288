//! Implements the port [`Store`]: each request goes to the queue of the thread that serves it.

use std::sync::Arc;

use a3_ports::{
    Backup, BackupError, ChangeLog, Hint, HintTotals, IdentityUpdate, LeafContents, RecordPage,
    ReplicaReply, SlotEntry, SlotPage, Store, StoreError, StoreFuture, StoreTotals, Submission,
    Submissions,
};
use a3_protocol::access::{AccessList, ListedToken};
use a3_types::{
    AccessId, Floor, HashSum, Hlc, Identity, Key, Leaf, NodeNum, Record, ResultId, ScanPage,
    ScanRequest, Slot, SlotSet, StoredResult, Token, Topology, Version, Vitals, Vote,
};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::{SqliteStore, seed_of};
use crate::backup::BackupSource;
use crate::engine::{
    Mutation, MutationOutcome, change_of, drop_slots, results, singletons, slot_transfer, tokens,
};
use crate::files;
use crate::index::expiry;
use crate::query::leaf_contents::{self, LeafScan};
use crate::query::scan;
use crate::reader::{self, PointRead, damaged};
use crate::startup::identity;
use crate::writer::{MutationJob, MutationReplyTo, change_through, done, dropped};

/// Limit of queued mutations, and of queued reads. More are rejected as `Overloaded`.
const WAITING_MAX: usize = 65_536;
/// Hints dropped in one transaction. Other writes are committed between two transactions.
const DROP_STEP: u64 = 1_000;

impl Store for SqliteStore {
    fn submit(&self, batch: Submissions) {
        let (mut jobs, mut reads) =
            (SmallVec::<[MutationJob; 1]>::new(), SmallVec::<[PointRead; 1]>::new());
        for Submission { token, request, reply_to, behind } in batch {
            match change_of(token, request) {
                Ok(change) => jobs.push(MutationJob {
                    change,
                    answer: MutationReplyTo::Replica(reply_to),
                    behind,
                }),
                Err((key, part, hints)) => {
                    reads.push(PointRead { slot: token.slot(), key, part, hints, reply_to })
                }
            }
        }
        if !reads.is_empty() {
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

    fn mark(&self) -> u64 {
        self.status.mark()
    }

    fn hints(
        &self,
        target: NodeNum,
        after: Option<(Slot, Key)>,
        limit: usize,
    ) -> StoreFuture<Vec<Hint>> {
        let page = self.pool.read(move |conn, metrics| {
            reader::scan_hints(conn, metrics, target, after.as_ref(), limit)
        });
        let writes = self.writes.clone();
        async move {
            let (hints, damaged) = page.await?;
            if !damaged.is_empty() {
                // `ForgetHints` deletes a damaged hint under any version, since it
                // cannot be delivered.
                let lost = damaged
                    .into_iter()
                    .map(|(slot, key)| (target, slot, key, Version::default()))
                    .collect();
                change_through(&writes, Mutation::ForgetHints(lost)).await?;
            }
            Ok(hints)
        }
        .boxed()
    }

    fn forget_hints(&self, delivered: Vec<(NodeNum, Slot, Key, Version)>) -> StoreFuture<()> {
        done(self.change(Mutation::ForgetHints(delivered)))
    }

    fn drop_hints_before(&self, kept_before_ms: u64) -> StoreFuture<u64> {
        let (writes, metrics) = (self.writes.clone(), self.status.metrics.clone());
        async move {
            let mut all = 0;
            loop {
                let step = Mutation::DropHints { kept_before_ms, limit: DROP_STEP };
                let MutationOutcome::Dropped(dropped) = change_through(&writes, step).await? else {
                    return Ok(all);
                };
                metrics.hints_dropped.increment(dropped);
                all += dropped;
                if dropped < DROP_STEP {
                    return Ok(all);
                }
            }
        }
        .boxed()
    }

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        self.book.hints().targets.into_iter().collect()
    }

    fn totals(&self) -> StoreTotals {
        self.book.totals(self.status.writable())
    }

    fn vitals(&self) -> Vitals {
        Vitals {
            is_full: self.status.is_full(),
            has_full_hints: self.book.has_full_hints(),
            has_few_descriptors: files::has_few_descriptors(),
            commit_delay: self.status.commit_delay(),
        }
    }

    fn scan(&self, scan: ScanRequest) -> StoreFuture<ScanPage> {
        let (book, identity) = (self.book.clone(), self.identity.clone());
        self.pool.read(move |conn, metrics| {
            scan::page(conn, metrics, seed_of(&identity.lock()), &book.hint_targets(), &scan)
        })
    }

    fn changes(&self) -> Arc<ChangeLog> {
        Arc::clone(&self.changes)
    }

    fn slot_sums(&self) -> Vec<Option<HashSum>> {
        self.book.slot_sums()
    }

    fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.book.leaf_sums(slot)
    }

    fn recount(&self, slot: Slot) {
        self.book.mark_uncertain(slot);
    }

    fn leaf_contents(&self, slot: Slot, leaves: Vec<Leaf>) -> StoreFuture<LeafContents> {
        let Some(seed) = seed_of(&self.identity.lock()) else {
            // Without a cluster there are no records.
            return std::future::ready(Ok(LeafContents::default())).boxed();
        };
        let (pool, book) = (self.pool.clone(), self.book.clone());
        let scan = LeafScan::new(seed, slot, &leaves);
        async move { Ok(pool.run_in_chunks(scan).await?.finish(&book)) }.boxed()
    }

    fn delete_damaged(&self, slot: Slot, rows: Vec<(i64, Vec<u8>)>) -> StoreFuture<u64> {
        let Some(seed) = seed_of(&self.identity.lock()) else {
            return std::future::ready(Ok(0)).boxed();
        };
        dropped(self.change(Mutation::Discard { seed, slot, rows }))
    }

    fn set_aside(&self, damage: &str) {
        self.status.stop_for_damage(damage);
    }

    fn records(&self, keys: Vec<(Slot, Key)>) -> StoreFuture<RecordPage> {
        self.pool.read(move |conn, metrics| leaf_contents::records(conn, metrics, &keys))
    }

    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()> {
        let Some(dir) = self.threads.lock().as_ref().map(|threads| threads.dir.clone()) else {
            return std::future::ready(Err(StoreError::Closing)).boxed();
        };
        let (caller, result) = oneshot::channel();
        let (current, status) = (self.identity.clone(), self.status.clone());
        self.writes.push_task(Box::new(move || {
            // The caller may have stopped waiting.
            let _ = caller.send(identity::update(&dir, &current, &status, update));
        }));
        result.map(|result| result.unwrap_or(Err(StoreError::Closing))).boxed()
    }

    fn topology(&self) -> StoreFuture<Option<Topology>> {
        self.pool.read(|conn, _| singletons::topology(conn))
    }

    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()> {
        done(self.change(Mutation::Topology(topology)))
    }

    fn proposal(&self) -> StoreFuture<Option<Topology>> {
        self.pool.read(|conn, _| singletons::proposal(conn))
    }

    fn save_proposal(&self, topology: Arc<Topology>) -> StoreFuture<()> {
        done(self.change(Mutation::Proposal(topology)))
    }

    fn vote(&self) -> StoreFuture<Option<Vote>> {
        self.pool.read(|conn, _| singletons::vote(conn))
    }

    fn save_vote(&self, vote: Vote) -> StoreFuture<()> {
        done(self.change(Mutation::Vote(Box::new(vote))))
    }

    fn access_list(&self) -> StoreFuture<AccessList> {
        self.pool.read(|conn, _| tokens::load(conn))
    }

    fn save_tokens(&self, changes: Vec<(AccessId, Option<ListedToken>)>) -> StoreFuture<()> {
        done(self.change(Mutation::Tokens(changes)))
    }

    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage> {
        let (floors, seed) = (self.floors.clone(), seed_of(&self.identity.lock()));
        self.pool.read(move |conn, metrics| {
            slot_transfer::page(conn, metrics, seed, &floors, slot, after.as_ref())
        })
    }

    fn merge_slot(&self, entries: Vec<(Token, SlotEntry)>) -> StoreFuture<()> {
        done(self.change(Mutation::Absorb(entries)))
    }

    fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> StoreFuture<Vec<StoredResult>> {
        self.pool.read(move |conn, metrics| {
            results::page(conn, slot, after, limit).map_err(|error| damaged(metrics, error))
        })
    }

    fn merge_results(&self, slot: Slot, results: Vec<StoredResult>) -> StoreFuture<()> {
        done(self.change(Mutation::Remember { slot, results }))
    }

    fn expire_results(&self, now: Hlc, limit: usize) -> StoreFuture<u64> {
        // Usually none is due, which a read finds out without the writer.
        let is_due = self.pool.read(move |conn, metrics| {
            results::any_due(conn, now).map_err(|error| damaged(metrics, error))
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

    fn drop_covered(&self, floor: Floor, keys: Vec<(Token, Key)>) -> StoreFuture<u64> {
        dropped(self.change(Mutation::DropCovered { floor, keys }))
    }

    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64> {
        drop_slots::drop_slots(self.writes.clone(), seed_of(&self.identity.lock()), slots)
    }

    fn clock_reservation(&self) -> StoreFuture<Hlc> {
        self.pool.read(|conn, _| singletons::clock_reservation(conn))
    }

    fn reserve_clock(&self, until: Hlc) -> StoreFuture<()> {
        done(self.change(Mutation::ReserveClock(until)))
    }

    fn release_clock(&self, last: Hlc) -> StoreFuture<()> {
        done(self.change(Mutation::ReleaseClock(last)))
    }

    fn expire_due(&self, now: Hlc, limit: usize) -> StoreFuture<Vec<(Key, Record)>> {
        expiry::write_due_tombstones(&self.pool, self.writes.clone(), now, limit)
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
            identity: Store::identity(self),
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
