//! Writes whose client got its result, or disconnected, before every replica replied.
//!
//! Such writes are completed and never cancelled. One task polls all of them regularly, so that a
//! write needs no task and no wake-up of its own. By then most replies have arrived. If a home
//! replica lacks the record at the deadline, another node stores an uncounted hint, which may be
//! dropped.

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

/// Interval at which the writes are polled.
const EVERY: Duration = Duration::from_millis(50);
/// Number of tracked writes. Beyond it the oldest one is finished as if its deadline had passed.
const WRITES_MAX: usize = 20_000;

#[derive(Default)]
struct LateReplyQueue {
    writes: VecDeque<ActiveWrite>,
    bytes: usize,
}

/// A write that continues after its driver has ended, whether it succeeded, failed or its client
/// disconnected. It ends at once if no replica can have stored it.
pub(super) struct TrackedWrite<'a> {
    writing: Option<ActiveWrite>,
    late_replies: &'a LateReplies,
}

impl Deref for TrackedWrite<'_> {
    type Target = ActiveWrite;

    #[expect(clippy::expect_used, reason = "taken only by drop")]
    fn deref(&self) -> &ActiveWrite {
        self.writing.as_ref().expect("a write is attended until it is dropped")
    }
}

impl DerefMut for TrackedWrite<'_> {
    #[expect(clippy::expect_used, reason = "taken only by drop")]
    fn deref_mut(&mut self) -> &mut ActiveWrite {
        self.writing.as_mut().expect("a write is attended until it is dropped")
    }
}

impl Drop for TrackedWrite<'_> {
    fn drop(&mut self) {
        if let Some(writing) = self.writing.take().filter(|w| w.machine.maybe_stored()) {
            self.late_replies.take(writing);
        }
    }
}

/// The writes that still wait for replies after their drivers have ended.
pub(super) struct LateReplies {
    parts: NodeParts,
    queue: Mutex<LateReplyQueue>,
}

impl LateReplies {
    pub(super) fn new(parts: &NodeParts) -> Self {
        Self { parts: parts.clone(), queue: Mutex::default() }
    }

    /// Tracks a write, so that it is completed even if its driver is dropped.
    pub(super) fn track(&self, writing: ActiveWrite) -> TrackedWrite<'_> {
        TrackedWrite { writing: Some(writing), late_replies: self }
    }

    /// Takes over a write from its driver. A write with all its replies is finished at once.
    fn take(&self, mut writing: ActiveWrite) {
        self.drain(&mut writing);
        if !writing.machine.is_open() {
            return self.finish(&writing);
        }
        let mut dropped: SmallVec<[ActiveWrite; 1]> = SmallVec::new();
        {
            let mut queue = self.queue.lock();
            queue.bytes += writing.record.content_bytes();
            queue.writes.push_back(writing);
            let bytes_max = self.parts.options.memory.sending_bytes;
            // The oldest write does not count, so that any single one fits.
            let first = |queue: &LateReplyQueue| {
                queue.writes.front().map_or(0, |w| w.record.content_bytes())
            };
            while queue.writes.len() > WRITES_MAX || queue.bytes > bytes_max + first(&queue) {
                let Some(oldest) = queue.writes.pop_front() else { break };
                queue.bytes -= oldest.record.content_bytes();
                dropped.push(oldest);
            }
        }
        dropped.iter().for_each(|writing| self.finish(writing));
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut tick = tokio::time::interval(EVERY);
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
        let mut open = VecDeque::new();
        for mut writing in writes {
            self.drain(&mut writing);
            if writing.machine.is_open() && now < writing.deadline {
                open.push_back(writing);
            } else {
                self.finish(&writing);
            }
        }
        let mut queue = self.queue.lock();
        queue.bytes += open.iter().map(|w| w.record.content_bytes()).sum::<usize>();
        // Writes that arrived meanwhile are younger.
        open.append(&mut queue.writes);
        queue.writes = open;
    }

    /// Passes all replies that have arrived to the state machine. No further request is sent, as
    /// the client has its result or is about to get it.
    pub(super) fn drain(&self, writing: &mut ActiveWrite) {
        while let Some((tag, reply)) = writing.inbox.try_next() {
            let tag = RequestTag::unpack(tag);
            if reply.is_ok() {
                self.parts.health.on_untimed_reply(tag.from());
            }
            writing.on_answer(tag, &reply, &|_| Reachability::Disconnected);
        }
    }

    fn finish(&self, writing: &ActiveWrite) {
        let reachability = |n| self.parts.health.reachability(n);
        for ask in writing.machine.uncounted_hints(self.parts.me, &reachability) {
            // The client's deadline has usually passed, so the mesh's own timeout applies.
            writing.send(&*self.parts.peers, ask, None);
        }
    }
}
