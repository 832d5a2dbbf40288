//! The queue in which operations on one key wait for their proposer.
//!
//! A task takes all operations that are waiting for a key, and decides them in one ballot. Those
//! that arrive in the meantime form the next batch. The task is independent of any request, so a
//! client that disconnects or times out cancels only its own operation.
//!
//! Operations whose condition fails are called *losers*. Most of their clients read the key and try
//! again. If they all did so simultaneously, all but one would fail again, and every successful
//! write would cost a request from every client. The responses to losers are therefore staggered.
//!
//! Invariants: a key has at most one task, and its operations are decided in arrival order. A key
//! with no operations and no task uses no memory outside the bounded [`RetryCache`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use a3_protocol::register::ProposerMachine;
use a3_types::limits::MESH_MESSAGE_BYTES_MAX;
use a3_types::{IdempotencyId, Key, Proposal, Record, Verdict};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::age::Timing;
use super::retry_cache::RetryCache;
use crate::kv::request::Failure;
use crate::shared::deadline::{Deadline, within};
use crate::trace::{self, TraceContext};

/// The maximum number of running and waiting operations, across all keys.
const OPERATIONS_MAX: usize = 4096;
/// The number of operations at which the queue is considered busy. If a client sends several writes
/// to one key together, a busy queue accepts only the first, to leave capacity for other requests.
const QUEUE_BUSY_THRESHOLD: usize = OPERATIONS_MAX / 4;
/// The interval between responses to failed conditions on one key. It is roughly the duration of a
/// conditional write.
const REJECTION_INTERVAL: Duration = Duration::from_millis(3);
/// The maximum delay before responding to a write whose condition failed. It must stay below 50 ms,
/// or the forwarding node may suspect that the proposer is hung.
const REJECTION_DELAY_MAX: Duration = Duration::from_millis(40);

/// The verdict of an operation, or why this node must not propose it.
pub(super) type ProposalResult = Result<Verdict, Failure>;

#[derive(Debug, Default)]
pub(super) struct ProposalQueue {
    keys: Mutex<KeyQueues>,
}

#[derive(Debug, Default)]
struct KeyQueues {
    queues: BTreeMap<Key, KeyQueue>,
    ticket_count: usize,
    last_ticket_number: u64,
    retry_cache: RetryCache,
}

#[derive(Debug, Default)]
struct KeyQueue {
    waiting_operations: VecDeque<WaitingOperation>,
    /// The batch that is being decided: the ticket numbers of its operations, and its state
    /// machine.
    running_batch: Option<(Vec<u64>, Arc<Mutex<ProposerMachine>>)>,
    has_task: bool,
    ticket_count: usize,
    /// When the most recently scheduled "condition failed" response is due to be sent.
    last_rejection_due_at: Option<Instant>,
    /// The key's record after the last batch, if known. `Some(None)` means that it has no record.
    last_known_record: Option<Option<Record>>,
}

#[derive(Debug)]
struct WaitingOperation {
    ticket_number: u64,
    proposal: Proposal,
    timing: Timing,
    trace_context: TraceContext,
    reply: oneshot::Sender<ProposalResult>,
}

/// Operations of one key that are decided together.
pub(super) struct ProposalBatch {
    /// Shared with the queue, so that an operation can withdraw from the batch when it times out.
    pub(super) machine: Arc<Mutex<ProposerMachine>>,
    /// The latest deadline among the operations.
    pub(super) deadline: Deadline,
    pub(super) operation_deadlines: Vec<Deadline>,
    /// The first operation's trace context. A traced operation is always the first in its batch.
    pub(super) trace_context: TraceContext,
    pub(super) reply_senders: Vec<oneshot::Sender<ProposalResult>>,
}

/// An operation's entry in the queue. Dropping it cancels the operation if it is still waiting, and
/// abandons it if its batch has begun.
pub(super) struct QueueTicket<'a> {
    queue: &'a ProposalQueue,
    key: Key,
    number: u64,
    deadline: Deadline,
    result_receiver: oneshot::Receiver<ProposalResult>,
    /// Whether the caller must spawn a task to process the key's queue, because none is running.
    pub(super) needs_task: bool,
}

impl ProposalQueue {
    /// Returns `None` if the queue already has [`OPERATIONS_MAX`] operations.
    pub(super) fn enqueue(&self, proposal: Proposal, timing: Timing) -> Option<QueueTicket<'_>> {
        let mut keys = self.keys.lock();
        if keys.ticket_count >= OPERATIONS_MAX {
            return None;
        }

        keys.ticket_count += 1;
        keys.last_ticket_number += 1;
        let number = keys.last_ticket_number;
        let key = proposal.key.clone();
        let (reply, result_receiver) = oneshot::channel();

        let trace_context = TraceContext::current();
        let operation =
            WaitingOperation { ticket_number: number, proposal, timing, trace_context, reply };
        let unanswered = operation.answer_from(&keys.retry_cache);

        let queue = keys.queues.entry(key.clone()).or_default();
        queue.waiting_operations.extend(unanswered);
        queue.ticket_count += 1;

        let needs_task = !std::mem::replace(&mut queue.has_task, true);
        let deadline = timing.deadline;
        Some(QueueTicket { queue: self, key, number, deadline, result_receiver, needs_task })
    }

    /// Whether the queue is so full that each caller should add only one operation.
    pub(super) fn is_busy(&self) -> bool {
        self.keys.lock().ticket_count >= QUEUE_BUSY_THRESHOLD
    }

    /// Takes up to `limit` of a key's operations. If it returns `None`, the key's task must exit.
    pub(super) fn next_batch(
        &self,
        key: &Key,
        limit: usize,
        new_machine: impl FnOnce(Vec<Proposal>) -> ProposerMachine,
    ) -> Option<ProposalBatch> {
        let mut keys = self.keys.lock();
        let queue = keys.queues.get_mut(key)?;
        let Some(first) = queue.waiting_operations.front() else {
            queue.has_task = false;
            queue.running_batch = None;
            keys.remove_if_unused(key);
            return None;
        };
        let trace_context = first.trace_context.clone();

        // The first operation is always taken. Others join it as long as they fit into a message.
        let mut count = 1;
        let mut bytes = first.proposal.edit.size();
        for next in queue.waiting_operations.iter().take(limit).skip(1) {
            bytes += next.proposal.edit.size();
            if bytes > MESH_MESSAGE_BYTES_MAX || next.trace_context.records_steps() {
                break;
            }
            count += 1;
        }

        let (numbers, proposals, timings, reply_senders): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) = queue
            .waiting_operations
            .drain(..count)
            .map(|next| (next.ticket_number, next.proposal, next.timing, next.reply))
            .collect();
        let operation_deadlines: Vec<_> = timings.iter().map(|timing| timing.deadline).collect();
        let deadline = operation_deadlines.iter().copied().reduce(Deadline::covering)?;

        // Read the time after the machine has taken its start time. Otherwise, a pause between the
        // two would hide that an operation is late.
        let mut machine = new_machine(proposals);
        let now = Instant::now();
        for (index, timing) in timings.into_iter().enumerate() {
            if timing.is_late(now) {
                machine.mark_late(index, timing.sent_at);
            }
        }

        let machine = Arc::new(Mutex::new(machine));
        queue.running_batch = Some((numbers, Arc::clone(&machine)));
        Some(ProposalBatch { machine, deadline, operation_deadlines, trace_context, reply_senders })
    }

    /// Answers the retries of a batch's requests, both those that are waiting and those to come.
    pub(super) fn answer_retries(&self, key: &Key, verdicts: Vec<(IdempotencyId, Verdict)>) {
        let KeyQueues { queues, retry_cache, .. } = &mut *self.keys.lock();
        for (request, verdict) in verdicts {
            retry_cache.insert(key, request, verdict);
        }

        let Some(queue) = queues.get_mut(key) else { return };
        for operation in std::mem::take(&mut queue.waiting_operations) {
            queue.waiting_operations.extend(operation.answer_from(retry_cache));
        }
    }

    /// Publishes the key's record after a batch. Call this before sending the batch's results.
    pub(super) fn publish_record(&self, key: &Key, current: Option<Option<Record>>) {
        if let Some(queue) = self.keys.lock().queues.get_mut(key) {
            queue.last_known_record = current;
        }
    }
}

impl QueueTicket<'_> {
    /// Waits for the result until the deadline. Returns `None` if the node stopped first.
    pub(super) async fn wait_for_result(
        &mut self,
        is_hopeless: impl Fn() -> bool,
    ) -> Option<ProposalResult> {
        match within(self.deadline, is_hopeless, &mut self.result_receiver).await {
            Some(result) => result.ok(),
            None => self.withdraw().map(Ok).or_else(|| self.result_receiver.try_recv().ok()),
        }
    }

    /// Withdraws the operation and returns its verdict, or `None` if it has already been decided.
    fn withdraw(&self) -> Option<Verdict> {
        let mut keys = self.queue.keys.lock();
        let queue = keys.queues.get_mut(&self.key)?;
        if queue.remove_waiting(self.number) {
            return Some(Verdict::Conflict);
        }

        let (machine, index) = queue.find_running(self.number)?;
        Some(machine.lock().withdraw(index))
    }

    /// Delays the response to a failed condition until the key's earlier rejections have been sent.
    /// The delay uses at most half of the time left until the deadline.
    ///
    /// Returns the key's state after the last batch, if known. That state was current at some point
    /// after this operation arrived, so it is safe to report.
    pub(super) async fn delay_rejection(self) -> Option<Option<Record>> {
        let now = Instant::now();
        let time_left = self.deadline.end().duration_since(now);
        let pause = (self.schedule_rejection(now) - now).min(time_left / 2);
        if !pause.is_zero() {
            trace::record_note(
                "pause",
                "many writes are competing for the key, so responses are staggered",
            );
            sleep(pause).await;
        }

        self.queue.keys.lock().queues.get(&self.key)?.last_known_record.clone()
    }

    /// Returns when to send this "condition failed" response, so that it is spaced out from the
    /// previous one for the same key.
    fn schedule_rejection(&self, now: Instant) -> Instant {
        let mut keys = self.queue.keys.lock();
        let Some(queue) = keys.queues.get_mut(&self.key) else { return now };
        let next = queue.last_rejection_due_at.map_or(now, |last| last + REJECTION_INTERVAL);
        *queue.last_rejection_due_at.insert(next.clamp(now, now + REJECTION_DELAY_MAX))
    }
}

impl WaitingOperation {
    /// Sends the operation's cached verdict, or returns the operation if there is none.
    fn answer_from(self, cache: &RetryCache) -> Option<Self> {
        let Proposal { key, idempotency, .. } = &self.proposal;
        let Some(verdict) = idempotency.and_then(|request| cache.get(key, request)) else {
            return Some(self);
        };

        // The client may have disconnected.
        let _ = self.reply.send(Ok(verdict));
        None
    }
}

impl KeyQueue {
    /// Returns whether the operation was still waiting.
    fn remove_waiting(&mut self, number: u64) -> bool {
        let found =
            self.waiting_operations.binary_search_by_key(&number, |waiting| waiting.ticket_number);
        found.is_ok_and(|index| self.waiting_operations.remove(index).is_some())
    }

    /// Returns the state machine that is deciding the operation, and the operation's index in it.
    fn find_running(&self, number: u64) -> Option<(&Mutex<ProposerMachine>, usize)> {
        let (numbers, machine) = self.running_batch.as_ref()?;
        let index = numbers.binary_search(&number).ok()?;
        Some((machine, index))
    }
}

impl KeyQueues {
    fn remove_if_unused(&mut self, key: &Key) {
        if self.queues.get(key).is_some_and(|queue| queue.ticket_count == 0 && !queue.has_task) {
            self.queues.remove(key);
        }
    }
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        let mut keys = self.queue.keys.lock();
        keys.ticket_count -= 1;
        if let Some(queue) = keys.queues.get_mut(&self.key) {
            queue.ticket_count -= 1;
            queue.remove_waiting(self.number);
            if let Some((machine, index)) = queue.find_running(self.number) {
                machine.lock().abandon_operation(index);
            }
        }
        keys.remove_if_unused(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use a3_protocol::register::BatchContext;
    use a3_protocol::topology::ring::Placement;
    use a3_types::{Condition, Edit, Hlc, NewContent, NodeNum, OpId, Version};
    use futures_util::future::join_all;

    use super::*;

    fn key() -> Key {
        Key::new("k").unwrap()
    }

    fn enqueue(queue: &ProposalQueue, bytes: usize) -> Option<QueueTicket<'_>> {
        let condition = Condition::default();
        let edit = Edit::Write(NewContent::value(vec![0; bytes]));
        let op = OpId(uuid::Uuid::nil());
        let proposal = Proposal { key: key(), condition, edit, op, idempotency: None };
        let deadline = (Instant::now() + Duration::from_secs(1)).into();
        queue.enqueue(proposal, Timing { sent_at: Hlc::ZERO, was_delayed: false, deadline })
    }

    fn next_batch(queue: &ProposalQueue) -> Option<ProposalBatch> {
        let write_sets = [[NodeNum(1)].into_iter().collect()].into_iter().collect();
        let placement = Arc::new(Placement { write_sets, ..Placement::default() });
        let context = BatchContext {
            proposer: NodeNum(1),
            started_at: Hlc::ZERO,
            base_version: Version::default(),
            result_retention_ms: 1,
        };
        let machine = |all| ProposerMachine::new(placement, key(), all, context);
        queue.next_batch(&key(), 3, machine)
    }

    #[tokio::test(start_paused = true)]
    async fn batches_have_limits_and_leave_the_queue_empty() {
        let queue = ProposalQueue::default();
        let sizes = [1, 1, 1, 1, MESH_MESSAGE_BYTES_MAX, 1, 1];
        let mut tickets = Vec::from(sizes.map(|bytes| enqueue(&queue, bytes).unwrap()));
        assert_eq!(tickets.iter().filter(|ticket| ticket.needs_task).count(), 1);

        tickets.pop();
        let batches =
            std::iter::from_fn(|| next_batch(&queue)).map(|batch| batch.reply_senders.len());
        assert_eq!(batches.collect::<Vec<_>>(), [3, 1, 1, 1]);

        drop(tickets);
        assert!(queue.keys.lock().queues.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn operation_leaves_the_queue_or_its_batch_at_its_deadline() {
        let queue = ProposalQueue::default();
        let mut running = enqueue(&queue, 1).unwrap();
        let _batch = next_batch(&queue);
        let mut waiting = enqueue(&queue, 1).unwrap();

        assert!(matches!(
            running.wait_for_result(|| false).await,
            Some(Ok(Verdict::Unavailable { .. }))
        ));
        assert_eq!(waiting.wait_for_result(|| false).await, Some(Ok(Verdict::Conflict)));
        assert!(next_batch(&queue).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_are_staggered_and_carry_the_newest_record() {
        let queue = ProposalQueue::default();
        let started_at = Instant::now();
        let losers = (0..16).map(|_| enqueue(&queue, 1).unwrap()).map(async |ticket| {
            let known = ticket.delay_rejection().await;
            queue.publish_record(&key(), Some(None));
            (started_at.elapsed().as_millis(), known)
        });

        let returns = join_all(losers).await;
        assert_eq!(returns[..3], [(0, None), (3, Some(None)), (6, Some(None))]);
        assert_eq!(returns[15].0, 40);
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_rejects_operations_until_one_leaves() {
        let queue = ProposalQueue::default();
        let mut tickets: Vec<_> = std::iter::from_fn(|| enqueue(&queue, 1)).collect();
        assert_eq!(tickets.len(), OPERATIONS_MAX);
        tickets.pop();
        assert!(enqueue(&queue, 1).is_some());
    }
}
