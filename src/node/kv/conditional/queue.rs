//! The queue in which operations on one key wait for each other at their proposer.
//!
//! An operation publishes the record that it found or wrote. If the condition of a waiting
//! operation is false for this record, that operation fails without asking the replicas. This is
//! correct if it was already waiting when the ballot began, as the record was current while it
//! waited. So if many operations expect the same version, only the first one asks the replicas.
//!
//! The operations that fail are the *losers*. Most of their clients read the key and try again. If
//! all did so at once, all but one would fail again, and each write would cost the requests of
//! every client. So losers return one after the other.
//!
//! Invariants: one operation at a time has the turn for a key, and the others follow in their order
//! of arrival. A key without operations uses no memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as TurnLock, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout_at};

use crate::node::trace;
use crate::types::{Key, Record};

/// Limit of operations in progress or waiting at one proposer, over all keys.
const OPERATIONS_MAX: usize = 4096;
/// The time between the returns of two losers of a key. A conditional write takes about this long.
const LOSER_INTERVAL: Duration = Duration::from_millis(3);
/// Limit of a loser's pause. From 50 ms on, the node that forwarded it may probe the proposer.
const LOSER_PAUSE_MAX: Duration = Duration::from_millis(40);

/// The sequence number of an event in the queue.
type QueueTick = u64;

#[derive(Debug, Default)]
struct Keys {
    queues: BTreeMap<Key, KeyQueue>,
    operations: usize,
    ticks: QueueTick,
}

#[derive(Debug, Default)]
struct KeyQueue {
    turn_lock: Arc<TurnLock<()>>,
    /// The operation that has the turn, and those that wait or pause.
    operations: usize,
    /// When the last loser returns.
    last_return: Option<Instant>,
    last_known: Option<LastKnownRecord>,
}

/// The record that a key had at some moment after `after`.
#[derive(Debug)]
struct LastKnownRecord {
    after: QueueTick,
    /// The record, which may be a tombstone. `None` if the key had none.
    current: Option<Record>,
}

#[derive(Debug, Default)]
pub(super) struct ProposalQueue {
    keys: Mutex<Keys>,
}

/// An operation's entry in the queue. Dropping it removes the entry.
struct QueueTicket<'a> {
    queue: &'a ProposalQueue,
    key: Key,
    arrived: QueueTick,
}

/// The right to propose for a key. Dropping it gives the turn to the next operation.
pub(super) struct ProposerTurn<'a> {
    /// When the last ballot of this operation began.
    ballot: QueueTick,
    // Dropped in this order: the next operation gets the turn before this entry is removed.
    _guard: OwnedMutexGuard<()>,
    ticket: QueueTicket<'a>,
}

/// Why an operation got no turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TurnError {
    /// The queue already has [`OPERATIONS_MAX`] operations.
    Full,
    /// The deadline passed before the turn came.
    TooLate,
}

impl ProposalQueue {
    /// Waits for a turn at the key.
    pub(super) async fn turn(
        &self,
        key: &Key,
        deadline: Instant,
    ) -> Result<ProposerTurn<'_>, TurnError> {
        let (ticket, turn_lock) = self.enqueue(key).ok_or(TurnError::Full)?;
        let guard =
            timeout_at(deadline, turn_lock.lock_owned()).await.map_err(|_| TurnError::TooLate)?;
        Ok(ProposerTurn { ballot: ticket.arrived, _guard: guard, ticket })
    }

    fn enqueue(&self, key: &Key) -> Option<(QueueTicket<'_>, Arc<TurnLock<()>>)> {
        let mut keys = self.keys.lock();
        if keys.operations >= OPERATIONS_MAX {
            return None;
        }
        keys.operations += 1;
        let arrived = keys.tick();
        let key_queue = keys.queues.entry(key.clone()).or_default();
        key_queue.operations += 1;
        Some((
            QueueTicket { queue: self, key: key.clone(), arrived },
            Arc::clone(&key_queue.turn_lock),
        ))
    }
}

impl ProposerTurn<'_> {
    /// Marks the start of a ballot, before the replicas are asked for promises. The record that the
    /// ballot finds or writes was current at some moment after this. It need not be current later,
    /// as a plain write may supersede it once the replicas have replied.
    pub(super) fn begins_ballot(&mut self) {
        self.ballot = self.ticket.queue.keys.lock().tick();
    }

    /// Publishes the record that the last ballot found or wrote.
    pub(super) fn publish(&self, current: Option<Record>) {
        if let Some(key_queue) = self.ticket.queue.keys.lock().queues.get_mut(&self.ticket.key) {
            key_queue.last_known = Some(LastKnownRecord { after: self.ballot, current });
        }
    }

    /// Returns the record that the key had at some moment since this operation arrived, if an
    /// earlier operation published one.
    pub(super) fn last_known(&self) -> Option<Option<Record>> {
        self.ticket.last_known()
    }

    /// Gives the turn to the next operation, and pauses until the earlier losers have returned. The
    /// first loser does not pause, and no pause takes more than half of the time that is left.
    /// Returns what [`Self::last_known`] would return then.
    pub(super) async fn pause_as_loser(self, deadline: Instant) -> Option<Option<Record>> {
        let Self { _guard: guard, ticket, .. } = self;
        let now = Instant::now();
        let pause = (ticket.reserve_return(now) - now).min(deadline.duration_since(now) / 2);
        drop(guard);
        if !pause.is_zero() {
            trace::note("pause", "many writes compete for the key, and return one after the other");
            sleep(pause).await;
        }
        ticket.last_known()
    }
}

impl QueueTicket<'_> {
    fn last_known(&self) -> Option<Option<Record>> {
        let keys = self.queue.keys.lock();
        let last_known = keys.queues.get(&self.key)?.last_known.as_ref()?;
        (last_known.after > self.arrived).then(|| last_known.current.clone())
    }

    /// Returns when this operation returns as a loser.
    fn reserve_return(&self, now: Instant) -> Instant {
        let mut keys = self.queue.keys.lock();
        let Some(key_queue) = keys.queues.get_mut(&self.key) else { return now };
        let next = key_queue.last_return.map_or(now, |last| last + LOSER_INTERVAL);
        *key_queue.last_return.insert(next.clamp(now, now + LOSER_PAUSE_MAX))
    }
}

impl Keys {
    fn tick(&mut self) -> QueueTick {
        self.ticks += 1;
        self.ticks
    }
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        let mut keys = self.queue.keys.lock();
        keys.operations -= 1;
        if let Some(key_queue) = keys.queues.get_mut(&self.key) {
            key_queue.operations -= 1;
            if key_queue.operations == 0 {
                keys.queues.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Content, Hlc, Version, Writer};

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(1)
    }

    fn key() -> Key {
        Key::new("k").unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn operations_take_turns_in_order_and_leave_the_queue_empty() {
        let (queue, key) = (ProposalQueue::default(), key());
        let first = queue.turn(&key, soon()).await.unwrap();
        let other = queue.turn(&Key::new("l").unwrap(), soon()).await.unwrap();
        let order = Mutex::new(Vec::new());
        let wait = |n| {
            let (queue, key, order) = (&queue, &key, &order);
            async move {
                let turn = queue.turn(key, soon()).await;
                order.lock().push((n, turn.is_ok()));
            }
        };
        let late = async {
            sleep(Duration::from_millis(1)).await;
            drop(first);
        };
        tokio::join!(wait(1), wait(2), wait(3), late);
        assert_eq!(*order.lock(), [(1, true), (2, true), (3, true)]);
        drop(other);
        let keys = queue.keys.lock();
        assert_eq!((keys.queues.len(), keys.operations), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn only_operations_queued_before_a_ballot_see_its_record() {
        let (queue, key) = (ProposalQueue::default(), key());
        let version = Version::plain(Hlc(1), Writer(1));
        let record = Record::seal(&key, version, version.hlc, Content::value("v"));
        let mut first = queue.turn(&key, soon()).await.unwrap();
        assert_eq!(first.last_known(), None);
        let waits = queue.turn(&key, soon());
        tokio::pin!(waits);
        assert!(futures_util::poll!(&mut waits).is_pending());
        first.begins_ballot();
        let late = queue.turn(&key, soon());
        tokio::pin!(late);
        assert!(futures_util::poll!(&mut late).is_pending());
        first.publish(Some(record.clone()));
        drop(first);
        let second = waits.await.unwrap();
        assert_eq!(second.last_known(), Some(Some(record)));
        drop(second);
        assert_eq!(
            late.await.unwrap().last_known(),
            None,
            "the operation arrived after the ballot began"
        );
    }

    /// Returns after how many milliseconds each of so many losers returns.
    async fn pauses(queue: &ProposalQueue, losers: usize, deadline: Instant) -> Vec<u128> {
        let began = Instant::now();
        // All of them wait for this turn, and thus lose at the same time.
        let winner = queue.turn(&key(), deadline).await.unwrap();
        let lose = async |_| {
            queue.turn(&key(), deadline).await.unwrap().pause_as_loser(deadline).await;
            began.elapsed().as_millis()
        };
        let mut all = std::pin::pin!(futures_util::future::join_all((0..losers).map(lose)));
        assert!(futures_util::poll!(&mut all).is_pending());
        drop(winner);
        all.await
    }

    #[tokio::test(start_paused = true)]
    async fn losers_return_one_after_the_other_within_limits() {
        let queue = ProposalQueue::default();
        assert_eq!(pauses(&queue, 4, soon()).await, [0, 3, 6, 9]);
        assert_eq!(pauses(&queue, 200, soon()).await.into_iter().max(), Some(40));
        let deadline = Instant::now() + Duration::from_millis(10);
        assert_eq!(pauses(&queue, 4, deadline).await, [0, 3, 5, 5]);
        assert!(queue.keys.lock().queues.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn loser_blocks_no_write_and_returns_with_the_newest_record() {
        let (queue, key) = (ProposalQueue::default(), key());
        let (earlier, _) = queue.enqueue(&key).unwrap();
        earlier.reserve_return(Instant::now());
        let loser = queue.turn(&key, soon()).await.unwrap().pause_as_loser(soon());
        tokio::pin!(loser);
        assert!(futures_util::poll!(&mut loser).is_pending());
        let version = Version::plain(Hlc(1), Writer(1));
        let record = Record::seal(&key, version, version.hlc, Content::value("v"));
        let mut winner = queue.turn(&key, Instant::now()).await.unwrap();
        winner.begins_ballot();
        winner.publish(Some(record.clone()));
        assert_eq!(loser.await, Some(Some(record)));
    }

    #[tokio::test(start_paused = true)]
    async fn operation_leaves_the_queue_at_its_deadline() {
        let (queue, key) = (ProposalQueue::default(), key());
        let first = queue.turn(&key, soon()).await.unwrap();
        assert_eq!(queue.turn(&key, soon()).await.err(), Some(TurnError::TooLate));
        drop(first);
        assert!(queue.turn(&key, soon()).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_rejects_operations_until_one_leaves() {
        let queue = ProposalQueue::default();
        let mut turns = Vec::new();
        for n in 0..OPERATIONS_MAX {
            turns.push(queue.turn(&Key::new(format!("k{n}")).unwrap(), soon()).await.unwrap());
        }
        assert_eq!(queue.turn(&key(), soon()).await.err(), Some(TurnError::Full));
        turns.pop();
        assert!(queue.turn(&key(), soon()).await.is_ok());
    }
}
