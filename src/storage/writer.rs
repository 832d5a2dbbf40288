//! The writer: one thread that commits all queued mutations together, then sends the replies.
//!
//! Invariants:
//! - The writer never waits for a batch to fill. A batch consists of whatever was queued during the
//!   previous commit.
//! - A transaction ends once it has touched [`BATCH_BYTES_MAX`] bytes. If it ends early, the
//!   deletes that it did not reach get low priority, because they may free large values too.
//! - A reply is sent only after its mutation is committed.
//! - The last transaction saves the counters and hash sums for the next startup.
//! - After a failed write or sync, nothing more is written. The failed batch may be on disk, so its
//!   mutations are reported as *lost*. All later mutations are rejected.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{CallKind, Refusal, Reservation, StoreError, ValuePool};
use a3_types::PrefixRules;
use a3_types::limits::{HUGE_VALUE_BYTES_MIN, SMALL_VALUE_BYTES_MAX};
use rusqlite::Connection;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

use super::checkpoint::Checkpointer;
use super::database::batch_error::BatchError;
use super::database::connection;
use super::disk_space::WriteBudget;
use super::engine::{BATCH_BYTES_MAX, Engine, Mutation, MutationOutcome};
use super::status::StoreStatus;
use super::tables::row;
use super::write_queue::{BATCH_MUTATIONS_MAX, MutationJob, MutationReplyTo, WriteQueue};

/// The minimum time between increments of the disk mark, the counter that lets peers detect a disk
/// rollback. An increment is added to a regular commit, and never triggers one.
const DISK_MARK_INTERVAL: Duration = Duration::from_secs(1);

type OutcomeReceiver = oneshot::Receiver<Result<MutationOutcome, StoreError>>;

pub(crate) struct WriterThread {
    pub(crate) engine: Engine,
    pub(crate) queue: Arc<WriteQueue>,
    pub(crate) value_pool: Arc<ValuePool>,
    pub(crate) status: Arc<StoreStatus>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    pub(crate) watermarks: PrefixRules<u8>,
}

impl WriterThread {
    pub(crate) fn run(mut self) {
        let mut last_foreground_at = None;
        let mut last_mark_at: Option<Instant> = None;
        let mut allowance = WriteBudget::default();
        let mut cleanup_step = self.queue_cleanup_step();

        while let Some((tasks, mut jobs)) = self.queue.wait_for_work(&mut last_foreground_at) {
            for task in tasks {
                task();
            }

            self.enforce_disk_limits(&mut jobs, &mut allowance);
            if jobs.is_empty() {
                jobs = self.queue.take_clock_reservations();
            }

            while !jobs.is_empty() {
                self.expedite_clock_reservations(&mut jobs);

                let mut mark = None;
                if last_mark_at.is_none_or(|at| at.elapsed() >= DISK_MARK_INTERVAL) {
                    last_mark_at = Some(Instant::now());
                    mark = Some(self.status.disk_mark() + 1);
                }
                self.commit_next_batch(&mut jobs, mark);
            }

            cleanup_step = cleanup_step.and_then(|step| self.advance_cleanup(step));
        }

        if !self.status.is_writable() {
            connection::keep_log_on_close(&self.engine.conn);
        } else if let Err(error) = self.engine.save_counters() {
            tracing::warn!(
                %error,
                "cannot save the Merkle tree hashes; records will be recounted at startup"
            );
        }
    }

    /// Queues one step of removing the redundant values that an older release left in registers.
    /// Returns `None` if there is nothing left to clean up.
    fn queue_cleanup_step(&self) -> Option<OutcomeReceiver> {
        if !self.engine.has_legacy_register_values() {
            return None;
        }

        let (caller, result) = oneshot::channel();
        let job = MutationJob {
            mutation: Mutation::DropRedundantRegisterValues,
            reply_to: MutationReplyTo::Caller(caller),
            kind: CallKind::Background,
        };
        self.queue.push([job].into_iter());
        Some(result)
    }

    /// Queues the next cleanup step if `step` has finished. Returns the step to check next time.
    fn advance_cleanup(&self, mut step: OutcomeReceiver) -> Option<OutcomeReceiver> {
        match step.try_recv() {
            Ok(Ok(_)) | Err(TryRecvError::Closed) => self.queue_cleanup_step(),
            Ok(Err(StoreError::Damaged(_))) => None,
            // Retrying a failed step immediately would make the thread spin. Keep the receiver
            // instead: after the next batch, it returns `Closed`, which triggers the retry.
            Ok(Err(_)) | Err(TryRecvError::Empty) => Some(step),
        }
    }

    /// Rejects the jobs for which there is not enough disk space, and keeps the rest in order.
    fn enforce_disk_limits(&self, jobs: &mut VecDeque<MutationJob>, allowance: &mut WriteBudget) {
        if allowance.is_outdated() || self.status.is_full() {
            let disk = &self.checkpointer.disk;
            *allowance = WriteBudget::new(disk.measure(&self.engine.conn, &self.status));
        }

        for _ in 0..jobs.len() {
            let Some(job) = jobs.pop_front() else { break };
            let is_stored = || self.engine.is_value_already_stored(&job.mutation);
            if allowance.is_prefix_full(&job.mutation, job.kind, &self.watermarks) && !is_stored() {
                if job.kind != CallKind::Client {
                    self.status.metrics.rejected_repairs.increment(1);
                }
                job.reply_to.reject(Refusal::PrefixFull, &StoreError::DiskFull);
            } else if allowance.try_charge(&job.mutation, job.kind, is_stored) {
                jobs.push_back(job);
            } else {
                job.reply_to.reject(Refusal::DiskFull, &StoreError::DiskFull);
            }
        }
    }

    /// Puts the waiting clock reservations ahead of `jobs`. They get a transaction of their own if
    /// there is a huge value, because they could run out while it is being written.
    fn expedite_clock_reservations(&mut self, jobs: &mut VecDeque<MutationJob>) {
        let mut reservations = self.queue.take_clock_reservations();
        let is_huge = |job: &MutationJob| job.mutation.content_bytes() >= HUGE_VALUE_BYTES_MIN;
        if !reservations.is_empty() && jobs.iter().any(is_huge) {
            self.commit_next_batch(&mut reservations, None);
        }

        for reservation in reservations.into_iter().rev() {
            jobs.push_front(reservation);
        }
    }

    /// Commits the first of `jobs` in one transaction, along with a new disk mark if one is given.
    /// Removes the jobs that it has answered or deferred.
    fn commit_next_batch(&mut self, jobs: &mut VecDeque<MutationJob>, mark: Option<u64>) {
        if let Some(error) = self.status.failure() {
            return reject_all(take_receivers(jobs, jobs.len()), Refusal::WritesStopped, &error);
        }

        let (job_count, memory) = plan_batch(&self.engine.conn, &self.value_pool, jobs);
        let mark_mutation = mark.map(Mutation::Mark);
        let job_mutations = jobs.iter().take(job_count).map(|job| &job.mutation);
        let mutations = mark_mutation.iter().chain(job_mutations);

        let now = self.status.now();
        let started_at = Instant::now();
        let written_bytes: usize = mutations.clone().map(Mutation::content_bytes).sum();
        self.engine.commit_timer.start(written_bytes as u64);
        self.status.wait_while_frozen();
        let result = self.engine.apply_up_to(BATCH_BYTES_MAX, now, mutations);
        self.engine.commit_timer.stop();
        // Release the batch's memory reservations, because each reply reserves its own memory when
        // it is sent.
        drop(memory);

        let mut outcomes = match result {
            Ok(outcomes) => outcomes.into_iter(),
            Err(error) => return self.fail_batch(error, take_receivers(jobs, job_count)),
        };

        // Publish the new disk mark before replying, so that the next message to a peer includes
        // it. Peers use the mark to detect a disk rollback.
        if let Some(mark) = mark
            && outcomes.next() == Some(MutationOutcome::Done)
        {
            self.status.set_disk_mark(mark);
        }

        self.status.metrics.commit_seconds.record(started_at.elapsed());
        let applied_count = outcomes.len();
        self.status.metrics.commit_batch_size.record(applied_count as f64);
        for (receiver, outcome) in take_receivers(jobs, applied_count).zip(outcomes) {
            receiver.send(outcome, &self.value_pool);
        }

        if applied_count < job_count {
            self.queue.defer(jobs, |slot, key| row::large_value_len(&self.engine.conn, slot, key));
        }

        self.checkpointer.on_commit(&self.engine.conn);
        self.status.stop_if_damaged(&self.engine.metrics);
    }

    fn fail_batch(&self, error: BatchError, receivers: impl Iterator<Item = MutationReplyTo>) {
        match error {
            BatchError::DiskFull => {
                self.status.on_disk_full();
                reject_all(receivers, Refusal::DiskFull, &StoreError::DiskFull);
            }
            BatchError::DiskFullInCommit => {
                self.status.on_disk_full();
                send_unknown_outcome_to_all(receivers, &StoreError::DiskFull);
            }
            BatchError::Busy => {
                tracing::warn!(
                    "another process has locked the database; writes are rejected until the lock \
                     is released"
                );
                reject_all(receivers, Refusal::Overloaded, &StoreError::Busy);
            }
            BatchError::Failed(reason) => {
                let error = self.status.fail(reason);
                send_unknown_outcome_to_all(receivers, &error);
            }
        }
    }
}

fn reject_all(
    receivers: impl Iterator<Item = MutationReplyTo>,
    refusal: Refusal,
    error: &StoreError,
) {
    for receiver in receivers {
        receiver.reject(refusal, error);
    }
}

fn send_unknown_outcome_to_all(
    receivers: impl Iterator<Item = MutationReplyTo>,
    error: &StoreError,
) {
    for receiver in receivers {
        receiver.send_unknown_outcome(error);
    }
}

/// Removes the first `count` jobs, and returns where to send their results.
fn take_receivers(
    jobs: &mut VecDeque<MutationJob>,
    count: usize,
) -> impl Iterator<Item = MutationReplyTo> {
    jobs.drain(..count).map(|job| job.reply_to)
}

/// Returns how many of `jobs` the next transaction may take, judging by the sizes that are known in
/// advance. The reply to a Paxos prepare includes the stored value, so this also reserves memory
/// for it. A prepare is rejected if there is not enough memory.
fn plan_batch(
    conn: &Connection,
    values: &Arc<ValuePool>,
    jobs: &mut VecDeque<MutationJob>,
) -> (usize, Vec<Reservation>) {
    let mut count = 0;
    let mut bytes = 0;
    let mut memory = Vec::new();

    while count < BATCH_MUTATIONS_MAX
        && bytes < BATCH_BYTES_MAX as usize
        && let Some(job) = jobs.get(count)
    {
        let reply_bytes = match &job.mutation {
            Mutation::Prepare { slot, key, .. } => row::large_value_len(conn, *slot, key),
            _ => 0,
        };
        // Count a reply's value twice, because it may be in both the record and the accepted state.
        let job_bytes = job.mutation.content_bytes() + 2 * reply_bytes;

        if reply_bytes > SMALL_VALUE_BYTES_MAX {
            let Some(reservation) = values.reserve(reply_bytes) else {
                let rejected = jobs.remove(count).map(|job| job.reply_to);
                reject_all(rejected.into_iter(), Refusal::Overloaded, &StoreError::Busy);
                continue;
            };
            memory.push(reservation);
        }

        bytes += job_bytes;
        count += 1;
    }
    (count, memory)
}
