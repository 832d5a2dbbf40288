//! Finishes writes that are still waiting for some replicas after the client has received its
//! response or disconnected.
//!
//! Such writes are never canceled. A single task polls all of them periodically, which saves a task
//! and a wakeup per write, and most replies have arrived by the first poll. If a home replica still
//! lacks the record at the deadline, another node stores a best-effort (uncounted) hint for it.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use a3_protocol::quorum::Reachability;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::active_write::ActiveWrite;
use super::in_flight::RequestTag;
use crate::parts::NodeParts;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Beyond this many tracked writes, the oldest is finished as if its deadline had passed.
const TRACKED_WRITES_MAX: usize = 20_000;

#[derive(Default)]
struct LateReplyQueue {
    writes: VecDeque<ActiveWrite>,
    bytes: usize,
}

impl LateReplyQueue {
    fn push(&mut self, write: ActiveWrite) {
        self.bytes += write.record.content_bytes();
        self.writes.push_back(write);
    }

    /// Removes the oldest write if the queue exceeds its limits. The oldest write's own size is not
    /// counted, so that a single write of any size fits.
    fn pop_if_over_limit(&mut self, bytes_max: usize) -> Option<ActiveWrite> {
        let oldest_bytes = self.writes.front()?.record.content_bytes();
        if self.writes.len() <= TRACKED_WRITES_MAX && self.bytes <= bytes_max + oldest_bytes {
            return None;
        }

        self.bytes -= oldest_bytes;
        self.writes.pop_front()
    }
}

/// A guard that hands its write over to [`LateReplyTracker`] on drop, whether the write succeeded,
/// failed or was abandoned by the client. A write that definitely was not stored on any replica is
/// discarded instead.
pub(super) struct TrackedWrite<'a> {
    write: Option<ActiveWrite>,
    late_replies: &'a LateReplyTracker,
}

impl Deref for TrackedWrite<'_> {
    type Target = ActiveWrite;

    #[expect(clippy::expect_used, reason = "`write` is `Some` until the guard is dropped")]
    fn deref(&self) -> &ActiveWrite {
        self.write.as_ref().expect("the write is present until the guard is dropped")
    }
}

impl DerefMut for TrackedWrite<'_> {
    #[expect(clippy::expect_used, reason = "`write` is `Some` until the guard is dropped")]
    fn deref_mut(&mut self) -> &mut ActiveWrite {
        self.write.as_mut().expect("the write is present until the guard is dropped")
    }
}

impl Drop for TrackedWrite<'_> {
    fn drop(&mut self) {
        if let Some(write) = self.write.take().filter(|w| w.machine.maybe_stored()) {
            self.late_replies.take_over(write);
        }
    }
}

/// The writes that are still waiting for replies after the client's request has finished.
pub(super) struct LateReplyTracker {
    parts: NodeParts,
    queue: Mutex<LateReplyQueue>,
}

impl LateReplyTracker {
    pub(super) fn new(parts: &NodeParts) -> Self {
        Self { parts: parts.clone(), queue: Mutex::default() }
    }

    /// Tracks a write, so that it is completed even if the client's request is canceled.
    pub(super) fn track(&self, write: ActiveWrite) -> TrackedWrite<'_> {
        TrackedWrite { write: Some(write), late_replies: self }
    }

    /// Queues a write for polling, or finishes it immediately if all of its replies have arrived.
    fn take_over(&self, mut write: ActiveWrite) {
        self.drain(&mut write);
        if !write.machine.has_pending_replies() {
            return self.finish(&write);
        }

        let mut evicted: SmallVec<[ActiveWrite; 1]> = SmallVec::new();
        {
            let bytes_max = self.parts.options.memory.sending_bytes;
            let mut queue = self.queue.lock();
            queue.push(write);
            while let Some(oldest) = queue.pop_if_over_limit(bytes_max) {
                evicted.push(oldest);
            }
        }

        for write in &evicted {
            self.finish(write);
        }
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut tick = tokio::time::interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            self.poll_all();
        }
    }

    fn poll_all(&self) {
        let writes = {
            let mut queue = self.queue.lock();
            queue.bytes = 0;
            std::mem::take(&mut queue.writes)
        };

        let now = Instant::now();
        let mut unfinished = VecDeque::new();
        for mut write in writes {
            self.drain(&mut write);
            let is_hopeless = || self.awaits_only_silent_nodes(&write);
            if write.machine.has_pending_replies() && !write.deadline.has_passed(now, is_hopeless) {
                unfinished.push_back(write);
            } else {
                self.finish(&write);
            }
        }

        let mut queue = self.queue.lock();
        queue.bytes += unfinished.iter().map(|w| w.record.content_bytes()).sum::<usize>();
        // Writes that were queued in the meantime are newer, so they go to the back.
        unfinished.append(&mut queue.writes);
        queue.writes = unfinished;
    }

    fn awaits_only_silent_nodes(&self, write: &ActiveWrite) -> bool {
        // No driver times these requests, so their nodes may not be probed often yet.
        for node in write.machine.awaited_nodes() {
            self.parts.health.request_probes(node);
        }
        write.machine.awaited_nodes().all(|node| self.parts.health.is_silent(node))
    }

    /// Passes all replies that have arrived to the state machine. No further requests are sent,
    /// because the client's result is already decided.
    pub(super) fn drain(&self, write: &mut ActiveWrite) {
        while let Some((tag, reply)) = write.inbox.try_next() {
            let tag = RequestTag::unpack(tag);
            if reply.is_ok() {
                self.parts.health.on_untimed_reply(tag.replying_node());
            }
            write.on_reply(tag, &reply, &self.parts.clock, &|_| Reachability::Disconnected);
        }
    }

    /// Sends hints for the home replicas that still lack the record.
    fn finish(&self, write: &ActiveWrite) {
        let reachability = |n| self.parts.health.reachability(n);
        for outgoing in write.machine.uncounted_hints(self.parts.me, &reachability) {
            // Send without a deadline, because the client's has usually passed. The mesh applies
            // its default timeout instead.
            write.send(&*self.parts.peers, outgoing, None);
        }
    }
}
