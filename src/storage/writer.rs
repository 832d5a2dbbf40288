//! The writer: one thread that commits all queued mutations together, then sends the replies.
//!
//! Invariants:
//! - The writer never waits for a batch to fill. A batch has what was queued during
//!   the last commit.
//! - Mutations are applied and answered in the order of submission. Those of low priority have an
//!   order of their own. A new topology is applied after everything submitted before it.
//! - While other mutations arrive, a batch has few low-priority ones, so that clients do not wait
//!   long. It always has some, so that repair makes progress under any load.
//! - A reply is sent after the commit of its mutation.
//! - The last transaction saves the counters and hash sums for the next start.
//! - After a failed write or sync nothing is written again. The failed batch may be on disk, so its
//!   mutations are answered as *lost*. All later mutations are rejected.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    CallKind, ReadValues, Refusal, ReplicaReply, ReplyTo, Reservation, StoreError, StoreFuture, log,
};
use a3_types::PrefixRules;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use futures_util::FutureExt;
use parking_lot::{Condvar, Mutex};
use rusqlite::Connection;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

use super::checkpoint::Checkpointer;
use super::database::batch_error::BatchError;
use super::database::connection;
use super::disk_space::Allowance;
use super::engine::{Engine, Mutation, MutationOutcome};
use super::status::StoreStatus;
use super::tables::row;

/// Limit of mutations in one transaction. It limits how long the next ones wait.
const BATCH_MAX: usize = 1024;
/// Limit of the contents in one transaction, in bytes. A single mutation may be larger.
const BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Limit of low-priority mutations in one transaction while others arrive (see [`OTHERS_WITHIN`]).
/// Together they take a few milliseconds.
const BEHIND_MAX: usize = 128;
/// Limit of the contents of these mutations, in bytes. A single mutation may be larger.
const BEHIND_BYTES_MAX: usize = 256 * 1024;
/// The low-priority limits apply until this long after the last other mutation.
const OTHERS_WITHIN: Duration = Duration::from_millis(50);

/// The interval between two marks; the next commit includes the new one.
const MARK_EVERY: Duration = Duration::from_secs(1);

/// The receiver of a mutation's result.
pub(crate) enum MutationReplyTo {
    Replica(ReplyTo),
    Caller(oneshot::Sender<Result<MutationOutcome, StoreError>>),
}

pub(crate) struct MutationJob {
    pub(crate) change: Mutation,
    pub(crate) answer: MutationReplyTo,
    pub(crate) kind: CallKind,
}

/// Work for the writer thread that does not change the database.
pub(crate) type WriterTask = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct WriteBacklog {
    jobs: VecDeque<MutationJob>,
    low_priority: VecDeque<MutationJob>,
    /// Bytes of contents: those of `jobs`, and those of `low_priority`.
    bytes: [usize; 2],
    /// Bytes of the mutation that found no contents waiting. It may exceed the limit alone.
    first_bytes: usize,
    tasks: Vec<WriterTask>,
    closing: bool,
}

/// The mutations that wait for the writer.
pub(crate) struct WriteQueue {
    /// Limit of the contents that wait, besides those that the writer has taken. It keeps a stalled
    /// disk from filling the memory: clients time out after a second and send the next request.
    bytes_max: usize,
    waiting: Mutex<WriteBacklog>,
    wake: Condvar,
}

impl WriteQueue {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, waiting: Mutex::default(), wake: Condvar::new() }
    }

    /// Queues mutations. Rejects those after closing, and those over a limit of the queue.
    pub(crate) fn push(&self, jobs: impl Iterator<Item = MutationJob>, limit: usize) {
        let mut refused = Vec::new();
        let mut backlog = self.waiting.lock();
        for job in jobs {
            if backlog.closing {
                refused.push((job, Refusal::NotReady));
            } else if backlog.jobs.len() + backlog.low_priority.len() >= limit
                || backlog.is_full_for(&job, self.bytes_max)
            {
                refused.push((job, Refusal::Overloaded));
            } else {
                backlog.add(job);
            }
        }
        drop(backlog);
        self.wake.notify_one();
        for (job, refusal) in refused {
            job.answer.refuse(refusal, &StoreError::Closing);
        }
    }

    /// Queues a task. After closing, the task is dropped, and with it the sender of its result.
    pub(crate) fn push_task(&self, task: WriterTask) {
        let mut backlog = self.waiting.lock();
        if !backlog.closing {
            backlog.tasks.push(task);
            drop(backlog);
            self.wake.notify_one();
        }
    }

    pub(crate) fn close(&self) {
        self.waiting.lock().closing = true;
        self.wake.notify_one();
    }

    /// Returns everything queued, but only one batch of low-priority mutations. Returns `None` once
    /// the queue is closed and empty.
    fn take(
        &self,
        others_wrote: &mut Option<Instant>,
    ) -> Option<(Vec<WriterTask>, VecDeque<MutationJob>)> {
        let mut backlog = self.waiting.lock();
        while backlog.jobs.is_empty() && backlog.low_priority.is_empty() && backlog.tasks.is_empty()
        {
            if backlog.closing {
                return None;
            }
            self.wake.wait(&mut backlog);
        }
        let mut jobs = std::mem::take(&mut backlog.jobs);
        backlog.bytes[0] = 0;
        if !jobs.is_empty() {
            *others_wrote = Some(Instant::now());
        }
        if !backlog.low_priority.is_empty() {
            let others_write =
                !jobs.is_empty() || others_wrote.is_some_and(|at| at.elapsed() < OTHERS_WITHIN);
            let low_priority = backlog.take_low_priority(others_write);
            // Low-priority mutations go in front, into the first transaction, which
            // is committed soonest.
            low_priority.into_iter().rev().for_each(|job| jobs.push_front(job));
        }
        Some((std::mem::take(&mut backlog.tasks), jobs))
    }
}

/// Queues a mutation, and waits until it is on disk.
pub(crate) fn change_through(
    writes: &WriteQueue,
    change: Mutation,
) -> StoreFuture<MutationOutcome> {
    let (caller, result) = oneshot::channel();
    let job =
        MutationJob { change, answer: MutationReplyTo::Caller(caller), kind: CallKind::Client };
    writes.push([job].into_iter(), usize::MAX);
    result.map(|result| result.unwrap_or(Err(StoreError::Closing))).boxed()
}

impl WriteBacklog {
    fn add(&mut self, job: MutationJob) {
        if self.bytes == [0, 0] {
            self.first_bytes = job.change.content_bytes();
        }
        self.bytes[usize::from(job.kind.is_background())] += job.change.content_bytes();
        if job.kind.is_background() {
            self.low_priority.push_back(job);
            return;
        }
        if matches!(job.change, Mutation::Topology(_)) {
            // The caller relies on this: everything accepted before the topology is
            // on disk with it.
            self.jobs.append(&mut self.low_priority);
            self.bytes = [self.bytes.iter().sum(), 0];
        }
        self.jobs.push_back(job);
    }

    fn take_low_priority(&mut self, others_write: bool) -> Vec<MutationJob> {
        let (count_max, bytes_max) = if others_write {
            (BEHIND_MAX, BEHIND_BYTES_MAX)
        } else {
            (BATCH_MAX, BATCH_BYTES_MAX)
        };
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while taken.len() < count_max && (taken.is_empty() || bytes < bytes_max) {
            let Some(job) = self.low_priority.pop_front() else { break };
            bytes += job.change.content_bytes();
            taken.push(job);
        }
        self.bytes[1] -= bytes;
        taken
    }

    /// Whether the job exceeds the byte limit. A job without contents never does,
    /// nor does a single one. That one does not keep small jobs out.
    fn is_full_for(&self, job: &MutationJob, bytes_max: usize) -> bool {
        let bytes = job.change.content_bytes();
        let queued: usize = self.bytes.iter().sum();
        let extra = if bytes <= SMALL_VALUE_BYTES_MAX { self.first_bytes } else { 0 };
        bytes > 0 && queued > 0 && queued + bytes > bytes_max.saturating_add(extra)
    }
}

impl MutationReplyTo {
    fn send(self, outcome: MutationOutcome, values: &Arc<ReadValues>) {
        match (self, outcome) {
            (MutationReplyTo::Replica(reply_to), MutationOutcome::Reply(reply)) => {
                reply_to.send(Ok(values.hold(reply)))
            }
            (MutationReplyTo::Replica(reply_to), _) => {
                reply_to.send(Ok(ReplicaReply::Refused(Refusal::Damaged)))
            }
            // The caller may have stopped waiting.
            (MutationReplyTo::Caller(caller), MutationOutcome::Damaged) => {
                let _ = caller.send(Err(StoreError::Damaged(
                    "the database, where the change belongs".into(),
                )));
            }
            (MutationReplyTo::Caller(caller), outcome) => {
                let _ = caller.send(Ok(outcome));
            }
        }
    }

    fn refuse(self, refusal: Refusal, error: &StoreError) {
        match self {
            MutationReplyTo::Replica(reply_to) => reply_to.send(Ok(ReplicaReply::Refused(refusal))),
            MutationReplyTo::Caller(caller) => {
                let _ = caller.send(Err(error.clone()));
            }
        }
    }

    /// Reports that the mutation may have been applied. A dropped `ReplyTo` replies
    /// `Lost` by itself.
    fn send_lost(self, error: &StoreError) {
        if let MutationReplyTo::Caller(caller) = self {
            let _ = caller.send(Err(error.clone()));
        }
    }
}

pub(crate) struct WriterThread {
    pub(crate) engine: Engine,
    pub(crate) queue: Arc<WriteQueue>,
    pub(crate) values: Arc<ReadValues>,
    pub(crate) status: Arc<StoreStatus>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    pub(crate) watermarks: PrefixRules<u8>,
}

impl WriterThread {
    pub(crate) fn run(mut self) {
        let (mut changes, mut receivers, mut others_wrote) = (Vec::new(), Vec::new(), None);
        let (mut marked, mut allowance) = (None::<Instant>, Allowance::default());
        let mut old_copies = self.drop_old_copies();
        while let Some((tasks, mut jobs)) = self.queue.take(&mut others_wrote) {
            tasks.into_iter().for_each(|task| task());
            self.reject_without_space(&mut jobs, &mut allowance);
            while !jobs.is_empty() {
                let memory =
                    fill(&self.engine.conn, &self.values, &mut jobs, &mut changes, &mut receivers);
                if marked.is_none_or(|at| at.elapsed() >= MARK_EVERY) {
                    marked = Some(Instant::now());
                    changes.push(Mutation::Mark(self.status.mark() + 1));
                }
                self.commit(&changes, memory, receivers.drain(..));
                changes.clear();
            }
            match old_copies.as_mut().map(oneshot::Receiver::try_recv) {
                None | Some(Err(TryRecvError::Empty)) => {}
                Some(Ok(Err(StoreError::Damaged(_)))) => old_copies = None,
                // A step that failed is repeated after the next other work, which finds the channel
                // closed. To repeat it at once would keep the thread busy.
                Some(Ok(Err(_))) => {}
                Some(Ok(Ok(_)) | Err(TryRecvError::Closed)) => old_copies = self.drop_old_copies(),
            }
        }
        if !self.status.writable() {
            connection::leave_log(&self.engine.conn);
        } else if let Err(error) = self.engine.save_sums() {
            log::warn!(%error, "cannot save the sums; the next start counts the records again");
        }
    }

    /// Queues the next step through the registers of an older release, if there is one.
    fn drop_old_copies(&self) -> Option<oneshot::Receiver<Result<MutationOutcome, StoreError>>> {
        self.engine.has_old_copies().then(|| {
            let (caller, result) = oneshot::channel();
            let (change, answer) = (Mutation::DropOldCopies, MutationReplyTo::Caller(caller));
            let job = MutationJob { change, answer, kind: CallKind::Background };
            self.queue.push([job].into_iter(), usize::MAX);
            result
        })
    }

    fn reject_without_space(&self, jobs: &mut VecDeque<MutationJob>, allowance: &mut Allowance) {
        if allowance.is_outdated() || self.status.is_full() {
            let disk = &self.checkpointer.disk;
            *allowance = Allowance::new(disk.measure(&self.engine.conn, &self.status));
        }
        for _ in 0..jobs.len() {
            let Some(job) = jobs.pop_front() else { break };
            let is_stored = || self.engine.has_value_of(&job.change);
            if allowance.is_prefix_full(&job.change, job.kind, &self.watermarks) && !is_stored() {
                if job.kind != CallKind::Client {
                    self.status.metrics.rejected_repairs.increment(1);
                }
                job.answer.refuse(Refusal::PrefixFull, &StoreError::DiskFull);
            } else if allowance.admits(&job.change, job.kind, is_stored) {
                jobs.push_back(job);
            } else {
                job.answer.refuse(Refusal::DiskFull, &StoreError::DiskFull);
            }
        }
    }

    fn commit(
        &mut self,
        changes: &[Mutation],
        memory: Vec<Reservation>,
        receivers: impl ExactSizeIterator<Item = MutationReplyTo>,
    ) {
        if let Some(error) = self.status.failure() {
            receivers.for_each(|receiver| receiver.refuse(Refusal::NotWriting, &error));
            return;
        }
        let now = self.status.now();
        let started = Instant::now();
        self.status.set_commit(Some(changes.iter().map(Mutation::content_bytes).sum()));
        self.status.wait_while_frozen();
        let applied = self.engine.apply(now, changes);
        self.status.set_commit(None);
        // The replies count their values themselves.
        drop(memory);
        match applied {
            Ok(outcomes) => {
                self.status.metrics.commit_seconds.record(started.elapsed());
                self.status.metrics.commit_batch.record(receivers.len() as f64);
                // Before the replies: the next message to another node then carries the mark.
                if let (Some(Mutation::Mark(mark)), Some(MutationOutcome::Done)) =
                    (changes.last(), outcomes.last())
                {
                    self.status.marked(*mark);
                }
                for (receiver, outcome) in receivers.zip(outcomes) {
                    receiver.send(outcome, &self.values);
                }
                self.checkpointer.wrote(&self.engine.conn);
                self.status.stop_if_damaged(&self.engine.metrics);
            }
            Err(BatchError::Full) => {
                self.status.disk_full();
                receivers
                    .for_each(|receiver| receiver.refuse(Refusal::DiskFull, &StoreError::DiskFull));
            }
            Err(BatchError::FullInCommit) => {
                self.status.disk_full();
                receivers.for_each(|receiver| receiver.send_lost(&StoreError::DiskFull));
            }
            Err(BatchError::Busy) => {
                log::warn!(
                    "another program has locked the database; writes are rejected until it releases the lock"
                );
                receivers
                    .for_each(|receiver| receiver.refuse(Refusal::Overloaded, &StoreError::Busy));
            }
            Err(BatchError::Failed(reason)) => {
                let error = self.status.fail(reason);
                receivers.for_each(|receiver| receiver.send_lost(&error));
            }
        }
    }
}

/// Moves the next batch out of `jobs`. Returns the memory for the replies to its prepares, and
/// rejects those that get none.
fn fill(
    conn: &Connection,
    values: &Arc<ReadValues>,
    jobs: &mut VecDeque<MutationJob>,
    changes: &mut Vec<Mutation>,
    receivers: &mut Vec<MutationReplyTo>,
) -> Vec<Reservation> {
    let (mut bytes, mut memory) = (0, Vec::new());
    while changes.len() < BATCH_MAX && (changes.is_empty() || bytes < BATCH_BYTES_MAX) {
        let Some(MutationJob { change, answer: receiver, .. }) = jobs.pop_front() else { break };
        bytes += match &change {
            // Its reply has the record and the accepted state, and stays until the commit.
            Mutation::Prepare { slot, key, .. } => {
                let read = row::large_bytes(conn, *slot, key);
                if read > SMALL_VALUE_BYTES_MAX {
                    let Some(reserved) = values.reserve(read) else {
                        receiver.refuse(Refusal::Overloaded, &StoreError::Busy);
                        continue;
                    };
                    memory.push(reserved);
                }
                2 * read
            }
            change => change.content_bytes(),
        };
        changes.push(change);
        receivers.push(receiver);
    }
    memory
}

pub(crate) fn done(outcome: StoreFuture<MutationOutcome>) -> StoreFuture<()> {
    outcome.map(|outcome| outcome.map(|_| ())).boxed()
}

/// Returns the number of dropped rows.
pub(crate) fn dropped(outcome: StoreFuture<MutationOutcome>) -> StoreFuture<u64> {
    outcome
        .map(|outcome| {
            outcome
                .map(|outcome| if let MutationOutcome::Dropped(rows) = outcome { rows } else { 0 })
        })
        .boxed()
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, Hlc, Key, Record, Token, Version, Writer as WriterNum};

    use super::*;
    use crate::tests::rare::topology;

    const WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;

    fn job(
        bytes: usize,
        is_background: bool,
    ) -> (MutationJob, oneshot::Receiver<Result<MutationOutcome, StoreError>>) {
        let (caller, answer) = oneshot::channel();
        let key = Key::new("k").unwrap();
        let record = Record::seal(
            &key,
            Version::plain(Hlc(1), WriterNum(1)),
            Hlc(1),
            Content::value(vec![0; bytes]),
        );
        (
            MutationJob {
                change: Mutation::Write { token: Token(0), key, record },
                answer: MutationReplyTo::Caller(caller),
                kind: if is_background { CallKind::Background } else { CallKind::Client },
            },
            answer,
        )
    }

    #[test]
    fn write_queue_limits_bytes_but_accepts_one_large_write() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);
        let push = |bytes| {
            let (job, mut answer) = job(bytes, false);
            queue.push([job].into_iter(), usize::MAX);
            answer.try_recv().is_err()
        };
        assert!(push(WAITING_BYTES_MAX + 1));
        assert!(!push(SMALL_VALUE_BYTES_MAX + 1));
        assert!(push(1));
        assert_eq!(queue.take(&mut None).unwrap().1.len(), 2);
        assert!(
            push(WAITING_BYTES_MAX / 2)
                && push(WAITING_BYTES_MAX / 2)
                && !push(SMALL_VALUE_BYTES_MAX + 1)
        );
    }

    #[test]
    fn low_priority_writes_use_small_batches_while_others_write() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);
        let push = |is_background, count| {
            queue.push((0..count).map(|_| job(1, is_background).0), usize::MAX)
        };
        let take = |mut others_wrote| {
            let jobs = queue.take(&mut others_wrote).unwrap().1;
            let is_background = jobs.iter().filter(|job| job.kind.is_background()).count();
            assert!(
                jobs.iter().skip(is_background).all(|job| !job.kind.is_background()),
                "low-priority jobs come first"
            );
            (jobs.len() - is_background, is_background)
        };
        // In the future, so that even on a slow machine it is never too long ago.
        let a_moment_ago = Some(Instant::now() + Duration::from_secs(3600));
        push(true, 2 * BATCH_MAX);
        assert_eq!(take(None), (0, BATCH_MAX), "there are no other writes");
        push(false, 3);
        assert_eq!(take(None), (3, BEHIND_MAX));
        assert_eq!(take(a_moment_ago), (0, BEHIND_MAX));
        let large = job(BEHIND_BYTES_MAX, true).0;
        queue.push([large].into_iter(), usize::MAX);
        std::iter::repeat_with(|| take(a_moment_ago))
            .find(|(_, behind)| *behind < BEHIND_MAX)
            .unwrap();
        assert_eq!(queue.waiting.lock().bytes, [0, 0]);
    }

    #[test]
    fn new_topology_waits_for_all_earlier_writes() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);
        let other = MutationJob { change: Mutation::ReserveClock(Hlc(1)), ..job(0, false).0 };
        queue.push([job(5, true).0, other].into_iter(), usize::MAX);
        assert_eq!(queue.waiting.lock().bytes, [0, 5]);
        let newer = MutationJob { change: Mutation::Topology(topology(1)), ..job(0, false).0 };
        queue.push([newer].into_iter(), usize::MAX);
        let jobs = queue.take(&mut None).unwrap().1;
        assert!(
            matches!(jobs.back(), Some(MutationJob { change: Mutation::Topology(_), .. }))
                && jobs.len() == 3
        );
    }
}
