//! The mutations that are waiting for the writer thread, and the order in which it takes them.
//!
//! Invariants:
//! - Mutations are applied and answered in submission order, except that low-priority ones are only
//!   ordered among themselves. A new topology is applied after everything submitted before it.
//! - A clock reservation overtakes all other mutations. The node cannot coordinate writes without
//!   it, even those that do not need this disk. It may overtake a release of the clock too, because
//!   the node issues no more timestamps by then.
//! - While foreground mutations are arriving, a batch takes only a few low-priority ones, so that
//!   clients do not wait long. It always takes some, so that repair makes progress under any load.
//! - A full queue rejects only replica requests. The node's own tasks await each result, so they
//!   cannot pile up.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{CallKind, Refusal, ReplicaReply, ReplyTo, StoreError, StoreFuture, ValuePool};
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Key, Slot};
use futures_util::FutureExt;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::engine::{BATCH_BYTES_MAX, Mutation, MutationOutcome};

/// The maximum number of mutations per transaction, which bounds how long later ones wait.
pub(crate) const BATCH_MUTATIONS_MAX: usize = 1024;

/// Deletes that free up to this much are never deferred. A whole batch of them fits one transaction.
const CHEAP_DELETE_BYTES_MAX: usize = BATCH_BYTES_MAX as usize / BATCH_MUTATIONS_MAX;

/// The maximum number of queued mutations.
const QUEUE_LEN_MAX: usize = 65_536;

/// The maximum number of low-priority mutations per transaction while foreground mutations are
/// arriving. Applying this many takes a few milliseconds.
const LOW_PRIORITY_BATCH_MAX: usize = 128;
/// Like [`LOW_PRIORITY_BATCH_MAX`], but for content size. A single mutation may exceed it.
const LOW_PRIORITY_BYTES_MAX: usize = 256 * 1024;
/// How long the low-priority limits stay in effect after the last foreground mutation.
const THROTTLE_WINDOW: Duration = Duration::from_millis(50);

/// Where to send a mutation's result.
pub(crate) enum MutationReplyTo {
    Replica(ReplyTo),
    Caller(oneshot::Sender<Result<MutationOutcome, StoreError>>),
}

pub(crate) struct MutationJob {
    pub(crate) mutation: Mutation,
    pub(crate) reply_to: MutationReplyTo,
    pub(crate) kind: CallKind,
}

impl MutationJob {
    fn is_topology(&self) -> bool {
        matches!(self.mutation, Mutation::Topology(_))
    }

    fn is_clock_reservation(&self) -> bool {
        matches!(self.mutation, Mutation::ReserveClock(_))
    }

    /// Whether later mutations may overtake this one. The network can delay a delete just as well.
    fn may_be_deferred(&self, stored_bytes: impl Fn(Slot, &Key) -> usize) -> bool {
        match &self.mutation {
            _ if self.kind.is_background() => true,
            Mutation::Write { token, key, record } if record.is_tombstone() => {
                stored_bytes(token.slot(), key) > CHEAP_DELETE_BYTES_MAX
            }
            _ => false,
        }
    }

    fn is_replica_request(&self) -> bool {
        matches!(self.reply_to, MutationReplyTo::Replica(_))
    }

    /// Returns the size that counts toward the queue's limit.
    fn queued_bytes(&self) -> usize {
        if self.is_replica_request() { self.mutation.content_bytes() } else { 0 }
    }
}

/// Work for the writer thread that does not change the database.
pub(crate) type WriterTask = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct WriteBacklog {
    clock_reservations: VecDeque<MutationJob>,
    jobs: VecDeque<MutationJob>,
    low_priority_jobs: VecDeque<MutationJob>,
    /// The total content size of `jobs`.
    foreground_bytes: usize,
    /// The total content size of `low_priority_jobs`.
    low_priority_bytes: usize,
    /// The size of the last mutation that entered a nearly empty queue. That mutation is admitted
    /// even if it exceeds the queue's limit.
    first_job_bytes: usize,
    tasks: Vec<WriterTask>,
    is_closing: bool,
}

/// The mutations that are waiting for the writer thread.
pub(crate) struct WriteQueue {
    /// The maximum size of the queued content, excluding what the writer has already taken. Without
    /// this limit, a stalled disk would exhaust memory, because clients time out after a second and
    /// send more requests.
    bytes_max: usize,
    backlog: Mutex<WriteBacklog>,
    wakeup: Condvar,
}

impl WriteQueue {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, backlog: Mutex::default(), wakeup: Condvar::new() }
    }

    /// Queues mutations. Rejects them if the queue is closed, and replica requests if it is full.
    pub(crate) fn push(&self, jobs: impl Iterator<Item = MutationJob>) {
        let mut rejected = Vec::new();
        let mut backlog = self.backlog.lock();
        for job in jobs {
            if backlog.is_closing {
                rejected.push((job, Refusal::NotReady));
            } else if job.is_replica_request() && backlog.is_full_for(&job, self.bytes_max) {
                rejected.push((job, Refusal::Overloaded));
            } else {
                backlog.add(job);
            }
        }
        drop(backlog);

        self.wakeup.notify_one();
        for (job, refusal) in rejected {
            job.reply_to.reject(refusal, &StoreError::Closing);
        }
    }

    /// Queues a task. If the queue is closed, the task is dropped, which closes its result channel.
    pub(crate) fn push_task(&self, task: WriterTask) {
        let mut backlog = self.backlog.lock();
        if !backlog.is_closing {
            backlog.tasks.push(task);
            drop(backlog);
            self.wakeup.notify_one();
        }
    }

    pub(crate) fn close(&self) {
        self.backlog.lock().is_closing = true;
        self.wakeup.notify_one();
    }

    /// Takes back the deletes of large values and the low-priority mutations in `jobs`, so that
    /// other writes need not wait for them. They stay if a new topology has to follow them.
    pub(crate) fn defer(
        &self,
        jobs: &mut VecDeque<MutationJob>,
        stored_bytes: impl Fn(Slot, &Key) -> usize,
    ) {
        // This reads the database, so it comes before the lock, which all senders need.
        let is_deferred = Vec::from_iter(jobs.iter().map(|job| job.may_be_deferred(&stored_bytes)));

        let mut backlog = self.backlog.lock();
        if jobs.iter().chain(&backlog.jobs).any(MutationJob::is_topology) {
            return;
        }

        for (job, is_deferred) in std::mem::take(jobs).into_iter().zip(is_deferred).rev() {
            if is_deferred {
                backlog.low_priority_bytes += job.queued_bytes();
                backlog.low_priority_jobs.push_front(job);
            } else {
                jobs.push_front(job);
            }
        }
    }

    pub(crate) fn take_clock_reservations(&self) -> VecDeque<MutationJob> {
        std::mem::take(&mut self.backlog.lock().clock_reservations)
    }

    /// Waits for work and takes all of it, except for clock reservations and all but one batch of
    /// low-priority mutations. Returns `None` once the queue is closed and empty.
    pub(crate) fn wait_for_work(
        &self,
        last_foreground_at: &mut Option<Instant>,
    ) -> Option<(Vec<WriterTask>, VecDeque<MutationJob>)> {
        let mut backlog = self.backlog.lock();
        while backlog.is_empty() {
            if backlog.is_closing {
                return None;
            }
            self.wakeup.wait(&mut backlog);
        }

        let mut jobs = std::mem::take(&mut backlog.jobs);
        backlog.foreground_bytes = 0;
        if !jobs.is_empty() {
            *last_foreground_at = Some(Instant::now());
        }

        if !backlog.low_priority_jobs.is_empty() {
            let is_throttled = !jobs.is_empty()
                || last_foreground_at.is_some_and(|at| at.elapsed() < THROTTLE_WINDOW);
            let low_priority = backlog.take_low_priority(is_throttled);
            // Put the low-priority mutations in front, so that they join the first transaction.
            for job in low_priority.into_iter().rev() {
                jobs.push_front(job);
            }
        }

        Some((std::mem::take(&mut backlog.tasks), jobs))
    }
}

/// Queues a mutation immediately. The returned future resolves once it is on disk.
pub(crate) fn submit_mutation(
    writes: &WriteQueue,
    mutation: Mutation,
) -> StoreFuture<MutationOutcome> {
    let (caller, result) = oneshot::channel();
    let job =
        MutationJob { mutation, reply_to: MutationReplyTo::Caller(caller), kind: CallKind::Client };
    writes.push([job].into_iter());
    result.map(|result| result.unwrap_or(Err(StoreError::Closing))).boxed()
}

impl WriteBacklog {
    fn is_empty(&self) -> bool {
        self.clock_reservations.is_empty()
            && self.jobs.is_empty()
            && self.low_priority_jobs.is_empty()
            && self.tasks.is_empty()
    }

    fn bytes(&self) -> usize {
        self.foreground_bytes + self.low_priority_bytes
    }

    /// A steady trickle of small writes must not lock out a value that exceeds the queue's limit.
    fn is_nearly_empty(&self) -> bool {
        self.bytes() <= SMALL_VALUE_BYTES_MAX
    }

    fn add(&mut self, job: MutationJob) {
        if job.is_clock_reservation() {
            self.clock_reservations.push_back(job);
            return;
        }

        let bytes = job.queued_bytes();
        if self.is_nearly_empty() {
            self.first_job_bytes = bytes;
        }

        if job.kind.is_background() {
            self.low_priority_bytes += bytes;
            self.low_priority_jobs.push_back(job);
            return;
        }

        if job.is_topology() {
            // Queue the pending low-priority mutations ahead of the new topology. Once a topology
            // is saved, the caller assumes that all earlier mutations are on disk too.
            self.jobs.append(&mut self.low_priority_jobs);
            self.foreground_bytes += std::mem::take(&mut self.low_priority_bytes);
        }
        self.foreground_bytes += bytes;
        self.jobs.push_back(job);
    }

    fn take_low_priority(&mut self, is_throttled: bool) -> Vec<MutationJob> {
        let (count_max, bytes_max) = if is_throttled {
            (LOW_PRIORITY_BATCH_MAX, LOW_PRIORITY_BYTES_MAX)
        } else {
            (BATCH_MUTATIONS_MAX, BATCH_BYTES_MAX as usize)
        };

        let mut taken = Vec::new();
        let mut bytes = 0;
        while taken.len() < count_max && (taken.is_empty() || bytes < bytes_max) {
            let Some(job) = self.low_priority_jobs.pop_front() else { break };
            bytes += job.queued_bytes();
            taken.push(job);
        }

        self.low_priority_bytes -= bytes;
        taken
    }

    /// Whether queuing the job would exceed one of the limits.
    fn is_full_for(&self, job: &MutationJob, bytes_max: usize) -> bool {
        if self.jobs.len() + self.low_priority_jobs.len() >= QUEUE_LEN_MAX {
            return true;
        }

        let bytes = job.queued_bytes();
        if bytes == 0 || self.is_nearly_empty() {
            return false;
        }

        // A nearly empty queue admits a job of any size. Ignore that job's size when admitting
        // small jobs, or a single huge value would cause all of them to be rejected.
        let extra = if bytes <= SMALL_VALUE_BYTES_MAX { self.first_job_bytes } else { 0 };
        self.bytes() + bytes > bytes_max.saturating_add(extra)
    }
}

impl MutationReplyTo {
    pub(crate) fn send(self, outcome: MutationOutcome, values: &Arc<ValuePool>) {
        match (self, outcome) {
            (MutationReplyTo::Replica(reply_to), MutationOutcome::Reply(reply)) => {
                reply_to.send(Ok(values.reserve_for_reply(reply)))
            }
            (MutationReplyTo::Replica(reply_to), _) => {
                reply_to.send(Ok(ReplicaReply::Refused(Refusal::Damaged)))
            }
            // The caller may have stopped waiting.
            (MutationReplyTo::Caller(caller), MutationOutcome::Damaged) => {
                let _ = caller.send(Err(StoreError::Damaged(
                    "this write touches a corrupt part of the database".into(),
                )));
            }
            (MutationReplyTo::Caller(caller), outcome) => {
                let _ = caller.send(Ok(outcome));
            }
        }
    }

    pub(crate) fn reject(self, refusal: Refusal, error: &StoreError) {
        match self {
            MutationReplyTo::Replica(reply_to) => reply_to.send(Ok(ReplicaReply::Refused(refusal))),
            MutationReplyTo::Caller(caller) => {
                let _ = caller.send(Err(error.clone()));
            }
        }
    }

    /// Reports that the mutation may have been applied. For a replica request, dropping the
    /// `ReplyTo` sends `Lost`.
    pub(crate) fn send_unknown_outcome(self, error: &StoreError) {
        if let MutationReplyTo::Caller(caller) = self {
            let _ = caller.send(Err(error.clone()));
        }
    }
}

pub(crate) fn ignore_outcome(outcome: StoreFuture<MutationOutcome>) -> StoreFuture<()> {
    outcome.map(|outcome| outcome.map(|_| ())).boxed()
}

pub(crate) fn dropped_row_count(outcome: StoreFuture<MutationOutcome>) -> StoreFuture<u64> {
    let count = outcome.map(|outcome| match outcome? {
        MutationOutcome::Dropped(rows) => Ok(rows),
        _ => Ok(0),
    });
    count.boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use a3_ports::ReplicaResult;
    use a3_types::{Content, Hlc, Key, Record, Token, Version, WriterId};

    use super::*;
    use crate::tests::ChannelInbox;
    use crate::tests::rare::topology;

    const WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;

    /// Returns the foreground bytes and the low-priority bytes.
    fn queued_bytes(queue: &WriteQueue) -> [usize; 2] {
        let backlog = queue.backlog.lock();
        [backlog.foreground_bytes, backlog.low_priority_bytes]
    }

    /// Returns a replica request, and the receiver for its reply.
    fn job(
        bytes: usize,
        is_background: bool,
    ) -> (MutationJob, mpsc::Receiver<(u64, ReplicaResult)>) {
        let (sender, reply) = mpsc::channel();
        let key = Key::new("k").unwrap();
        let record = Record::new(
            &key,
            Version::plain(Hlc(1), WriterId(1)),
            Hlc(1),
            Content::value(vec![0; bytes]),
        );
        (
            MutationJob {
                mutation: Mutation::Write { token: Token(0), key, record },
                reply_to: MutationReplyTo::Replica(ReplyTo::new(Arc::new(ChannelInbox(sender)), 0)),
                kind: if is_background { CallKind::Background } else { CallKind::Client },
            },
            reply,
        )
    }

    fn admits(queue: &WriteQueue, bytes: usize) -> bool {
        let (job, reply) = job(bytes, false);
        queue.push([job].into_iter());

        let Ok((_, refusal)) = reply.try_recv() else { return true };
        assert_eq!(refusal, Ok(ReplicaReply::Refused(Refusal::Overloaded)));
        false
    }

    #[test]
    fn write_queue_limits_bytes_but_accepts_one_large_write() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);
        let push = |bytes| admits(&queue, bytes);

        assert!(push(WAITING_BYTES_MAX + 1));
        assert!(!push(SMALL_VALUE_BYTES_MAX + 1));
        assert!(push(1));
        assert_eq!(queue.wait_for_work(&mut None).unwrap().1.len(), 2);

        assert!(push(WAITING_BYTES_MAX / 2));
        assert!(push(WAITING_BYTES_MAX / 2));
        assert!(!push(SMALL_VALUE_BYTES_MAX + 1));
    }

    #[test]
    fn small_writes_and_one_large_write_do_not_exclude_each_other() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);

        assert!(admits(&queue, 100));
        assert!(admits(&queue, 2 * WAITING_BYTES_MAX));
        assert!(admits(&queue, 100));
        assert!(!admits(&queue, 2 * WAITING_BYTES_MAX));
    }

    #[test]
    fn own_work_is_never_rejected_and_does_not_fill_the_queue() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);
        let own_work_is_queued = || {
            let page = job(2 * WAITING_BYTES_MAX, false).0.mutation;
            submit_mutation(&queue, page).now_or_never().is_none()
        };

        assert!(admits(&queue, WAITING_BYTES_MAX / 2));
        assert!(own_work_is_queued());
        assert!(admits(&queue, WAITING_BYTES_MAX / 2));
        assert!(!admits(&queue, WAITING_BYTES_MAX / 2));
        assert!(own_work_is_queued());
    }

    #[test]
    fn low_priority_writes_use_small_batches_while_others_write() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);
        let push = |is_background, count| queue.push((0..count).map(|_| job(1, is_background).0));
        let take = |mut last_foreground_at| {
            let jobs = queue.wait_for_work(&mut last_foreground_at).unwrap().1;
            let low_priority = jobs.iter().filter(|job| job.kind.is_background()).count();
            assert!(
                jobs.iter().skip(low_priority).all(|job| !job.kind.is_background()),
                "low-priority jobs come first"
            );
            (jobs.len() - low_priority, low_priority)
        };
        // Use a time in the future, so that it still counts as recent on a slow machine.
        let a_moment_ago = Some(Instant::now() + Duration::from_secs(3600));

        push(true, 2 * BATCH_MUTATIONS_MAX);
        assert_eq!(take(None), (0, BATCH_MUTATIONS_MAX), "there are no other writes");

        push(false, 3);
        assert_eq!(take(None), (3, LOW_PRIORITY_BATCH_MAX));
        assert_eq!(take(a_moment_ago), (0, LOW_PRIORITY_BATCH_MAX));

        let large = job(LOW_PRIORITY_BYTES_MAX, true).0;
        queue.push([large].into_iter());
        std::iter::repeat_with(|| take(a_moment_ago))
            .find(|(_, low_priority)| *low_priority < LOW_PRIORITY_BATCH_MAX)
            .unwrap();
        assert_eq!(queued_bytes(&queue), [0, 0]);
    }

    #[test]
    fn deletes_and_repairs_make_way_for_other_writes_but_not_for_a_topology() {
        for has_topology in [false, true] {
            let key = Key::new("k").unwrap();
            let record = Record::new(&key, Version::default(), Hlc(1), Content::Tombstone);
            let mutation = Mutation::Write { token: Token(0), key, record };
            let delete = MutationJob { mutation, ..job(0, false).0 };
            let mut jobs = VecDeque::from([job(5, true).0, job(6, false).0, delete]);

            let queue = WriteQueue::new(WAITING_BYTES_MAX);
            if has_topology {
                drop(submit_mutation(&queue, Mutation::Topology(topology(1))));
            }
            queue.defer(&mut jobs, |_, _| CHEAP_DELETE_BYTES_MAX + 1);

            let sizes =
                |jobs: VecDeque<_>| Vec::from_iter(jobs.iter().map(MutationJob::queued_bytes));
            if has_topology {
                assert_eq!(sizes(jobs), [5, 6, 0]);
            } else {
                assert_eq!(sizes(jobs), [6]);
                assert_eq!(sizes(queue.wait_for_work(&mut None).unwrap().1), [5, 0]);
            }
        }
    }

    #[test]
    fn new_topology_waits_for_all_earlier_writes() {
        let queue = WriteQueue::new(WAITING_BYTES_MAX);
        queue.push([job(5, true).0, job(0, false).0].into_iter());
        assert_eq!(queued_bytes(&queue), [0, 5]);

        let newer = MutationJob { mutation: Mutation::Topology(topology(1)), ..job(0, false).0 };
        queue.push([newer].into_iter());

        let jobs = queue.wait_for_work(&mut None).unwrap().1;
        assert_eq!(jobs.len(), 3);
        assert!(matches!(jobs.back(), Some(MutationJob { mutation: Mutation::Topology(_), .. })));
    }
}
