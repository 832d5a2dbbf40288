//! The queue in which operations on one key wait for their proposer.
//!
//! A task takes all operations that wait for a key, and decides them in one ballot. Those that
//! arrive meanwhile form its next batch. The task belongs to no request, so a client that
//! disconnects or times out ends only its own operation.
//!
//! The operations that fail are the *losers*. Most of their clients read the key and try again. If
//! all did so at once, all but one would fail again, and each write would cost the requests of
//! every client. So losers return one after the other.
//!
//! Invariants: a key has one task at most, and its operations are decided in their order of
//! arrival. A key without operations and without a task uses no memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use a3_protocol::register::ProposerMachine;
use a3_types::limits::MESH_MESSAGE_BYTES_MAX;
use a3_types::{Key, Proposal, Record, Verdict};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::kv::request::Failure;
use crate::trace::{self, TraceContext};

/// Limit of operations in progress or waiting at one proposer, over all keys.
const OPERATIONS_MAX: usize = 4096;
/// From this many operations on, the queue is busy. The rest of it holds the single writes of all
/// the batches that three nodes admit.
const BUSY_OPERATIONS_MIN: usize = OPERATIONS_MAX / 4;
/// The time between the returns of two losers of a key. A conditional write takes about this long.
const LOSER_INTERVAL: Duration = Duration::from_millis(3);
/// Limit of a loser's pause. From 50 ms on, the node that forwarded it may probe the proposer.
const LOSER_PAUSE_MAX: Duration = Duration::from_millis(40);

/// The verdict of an operation, or why this node must not propose it.
pub(super) type ProposalResult = Result<Verdict, Failure>;

#[derive(Debug, Default)]
pub(super) struct ProposalQueue {
    keys: Mutex<Keys>,
}

#[derive(Debug, Default)]
struct Keys {
    queues: BTreeMap<Key, KeyQueue>,
    tickets: usize,
    last_number: u64,
}

#[derive(Debug, Default)]
struct KeyQueue {
    waiting: VecDeque<WaitingOperation>,
    /// The numbers of the tickets that the task decides now, and their state machine.
    running: Option<(Vec<u64>, Arc<Mutex<ProposerMachine>>)>,
    has_task: bool,
    tickets: usize,
    /// When the last loser returns.
    last_return: Option<Instant>,
    /// The record, tombstone or absence that the last batch found or wrote.
    last_known: Option<Option<Record>>,
}

#[derive(Debug)]
struct WaitingOperation {
    number: u64,
    proposal: Proposal,
    deadline: Instant,
    context: TraceContext,
    reply: oneshot::Sender<ProposalResult>,
}

/// Operations of one key that are decided together.
pub(super) struct ProposalBatch {
    /// An operation whose deadline passes leaves the state machine by itself.
    pub(super) machine: Arc<Mutex<ProposerMachine>>,
    /// The latest deadline of an operation.
    pub(super) deadline: Instant,
    /// The trace of the first operation. No other one records its steps.
    pub(super) context: TraceContext,
    pub(super) replies: Vec<oneshot::Sender<ProposalResult>>,
}

/// An operation's entry in the queue. Dropping it removes the operation, if that still waits.
pub(super) struct QueueTicket<'a> {
    queue: &'a ProposalQueue,
    key: Key,
    number: u64,
    deadline: Instant,
    result: oneshot::Receiver<ProposalResult>,
    /// Whether the key has no task, so that the caller must start one.
    pub(super) needs_task: bool,
}

impl ProposalQueue {
    /// Returns `None` if the queue already has [`OPERATIONS_MAX`] operations.
    pub(super) fn enqueue(&self, proposal: Proposal, deadline: Instant) -> Option<QueueTicket<'_>> {
        let mut keys = self.keys.lock();
        if keys.tickets >= OPERATIONS_MAX {
            return None;
        }
        keys.tickets += 1;
        keys.last_number += 1;
        let (number, key, (reply, result)) =
            (keys.last_number, proposal.key.clone(), oneshot::channel());
        let queue = keys.queues.entry(key.clone()).or_default();
        let context = TraceContext::current();
        queue.waiting.push_back(WaitingOperation { number, proposal, deadline, context, reply });
        queue.tickets += 1;
        let needs_task = !std::mem::replace(&mut queue.has_task, true);
        Some(QueueTicket { queue: self, key, number, deadline, result, needs_task })
    }

    /// Whether the remaining capacity is reserved for one operation per caller.
    pub(super) fn is_busy(&self) -> bool {
        self.keys.lock().tickets >= BUSY_OPERATIONS_MIN
    }

    /// Takes the next operations of a key, at most `limit`. After `None`, the task must end.
    pub(super) fn next_batch(
        &self,
        key: &Key,
        limit: usize,
        new_machine: impl FnOnce(Vec<Proposal>) -> ProposerMachine,
    ) -> Option<ProposalBatch> {
        let mut keys = self.keys.lock();
        let queue = keys.queues.get_mut(key)?;
        let Some(first) = queue.waiting.front() else {
            (queue.has_task, queue.running) = (false, None);
            keys.remove_if_unused(key);
            return None;
        };
        let context = first.context.clone();
        let mut bytes = first.proposal.edit.size();
        let joins = |next: &&WaitingOperation| {
            bytes += next.proposal.edit.size();
            bytes <= MESH_MESSAGE_BYTES_MAX && !next.context.records_steps()
        };
        let count = 1 + queue.waiting.iter().take(limit).skip(1).take_while(joins).count();
        let deadline = queue.waiting.iter().take(count).map(|next| next.deadline).max()?;
        let (numbers, proposals, replies): (Vec<_>, Vec<_>, Vec<_>) = queue
            .waiting
            .drain(..count)
            .map(|next| (next.number, next.proposal, next.reply))
            .collect();
        let machine = Arc::new(Mutex::new(new_machine(proposals)));
        queue.running = Some((numbers, Arc::clone(&machine)));
        Some(ProposalBatch { machine, deadline, context, replies })
    }

    /// Publishes what a batch found or wrote, before its operations get their verdicts.
    pub(super) fn publish(&self, key: &Key, current: Option<Option<Record>>) {
        if let Some(queue) = self.keys.lock().queues.get_mut(key) {
            queue.last_known = current;
        }
    }
}

impl QueueTicket<'_> {
    /// Waits for the result until the deadline. `None` if the task has ended with its node.
    pub(super) async fn result(&mut self) -> Option<ProposalResult> {
        match timeout_at(self.deadline, &mut self.result).await {
            Ok(result) => result.ok(),
            Err(_) => self.withdraw().map(Ok).or_else(|| self.result.try_recv().ok()),
        }
    }

    /// Returns `None` if the operation has its result already.
    fn withdraw(&self) -> Option<Verdict> {
        let mut keys = self.queue.keys.lock();
        let queue = keys.queues.get_mut(&self.key)?;
        if queue.remove_waiting(self.number) {
            return Some(Verdict::Conflict);
        }
        let (numbers, machine) = queue.running.as_ref()?;
        let index = numbers.iter().position(|number| *number == self.number)?;
        Some(machine.lock().withdraw(index))
    }

    /// Pauses until the earlier losers have returned. The first loser does not pause, and no pause
    /// takes more than half of the time that is left. Returns a record that the key had at some
    /// moment since this operation arrived, if the last batch knows one.
    pub(super) async fn pause_as_loser(self) -> Option<Option<Record>> {
        let now = Instant::now();
        let pause = (self.reserve_return(now) - now).min(self.deadline.duration_since(now) / 2);
        if !pause.is_zero() {
            trace::note("pause", "many writes compete for the key, and return one after the other");
            sleep(pause).await;
        }
        self.queue.keys.lock().queues.get(&self.key)?.last_known.clone()
    }

    /// Returns when this operation returns as a loser.
    fn reserve_return(&self, now: Instant) -> Instant {
        let mut keys = self.queue.keys.lock();
        let Some(queue) = keys.queues.get_mut(&self.key) else { return now };
        let next = queue.last_return.map_or(now, |last| last + LOSER_INTERVAL);
        *queue.last_return.insert(next.clamp(now, now + LOSER_PAUSE_MAX))
    }
}

impl KeyQueue {
    /// Returns whether the operation was still waiting.
    fn remove_waiting(&mut self, number: u64) -> bool {
        let found = self.waiting.binary_search_by_key(&number, |waiting| waiting.number);
        found.is_ok_and(|index| self.waiting.remove(index).is_some())
    }
}

impl Keys {
    fn remove_if_unused(&mut self, key: &Key) {
        if self.queues.get(key).is_some_and(|queue| queue.tickets == 0 && !queue.has_task) {
            self.queues.remove(key);
        }
    }
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        let mut keys = self.queue.keys.lock();
        keys.tickets -= 1;
        if let Some(queue) = keys.queues.get_mut(&self.key) {
            queue.tickets -= 1;
            queue.remove_waiting(self.number);
        }
        keys.remove_if_unused(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use a3_protocol::topology::ring::Placement;
    use a3_types::{Condition, Edit, NewContent, NodeNum, OpId, Version};
    use futures_util::future::join_all;

    use super::*;

    fn key() -> Key {
        Key::new("k").unwrap()
    }

    fn enqueue(queue: &ProposalQueue, bytes: usize) -> Option<QueueTicket<'_>> {
        let (condition, edit) =
            (Condition::default(), Edit::Write(NewContent::value(vec![0; bytes])));
        let op = OpId(uuid::Uuid::nil());
        let proposal = Proposal { key: key(), condition, edit, op, idempotency: None };
        queue.enqueue(proposal, Instant::now() + Duration::from_secs(1))
    }

    fn next_batch(queue: &ProposalQueue) -> Option<ProposalBatch> {
        let write_sets = [[NodeNum(1)].into_iter().collect()].into_iter().collect();
        let placement = Arc::new(Placement { write_sets, ..Placement::default() });
        let machine = |all| ProposerMachine::new(placement, key(), all, Version::default(), None);
        queue.next_batch(&key(), 3, machine)
    }

    #[tokio::test(start_paused = true)]
    async fn batches_have_limits_and_leave_the_queue_empty() {
        let queue = ProposalQueue::default();
        let sizes = [1, 1, 1, 1, MESH_MESSAGE_BYTES_MAX, 1, 1];
        let mut tickets = Vec::from(sizes.map(|bytes| enqueue(&queue, bytes).unwrap()));
        assert_eq!(tickets.iter().filter(|ticket| ticket.needs_task).count(), 1);
        tickets.pop();
        let batches = std::iter::from_fn(|| next_batch(&queue)).map(|batch| batch.replies.len());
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
        assert!(matches!(running.result().await, Some(Ok(Verdict::Unavailable { .. }))));
        assert_eq!(waiting.result().await, Some(Ok(Verdict::Conflict)));
        assert!(next_batch(&queue).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn losers_return_one_after_the_other_with_the_newest_record() {
        let (queue, began) = (ProposalQueue::default(), Instant::now());
        let losers = (0..16).map(|_| enqueue(&queue, 1).unwrap()).map(async |ticket| {
            let known = ticket.pause_as_loser().await;
            queue.publish(&key(), Some(None));
            (began.elapsed().as_millis(), known)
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
