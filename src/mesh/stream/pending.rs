//! The requests to one peer that have no reply yet. This state machine is synchronous and does no
//! I/O.
//!
//! A request starts out *queued*, and becomes *sent* when it is added to an outgoing message. It
//! stays in that state until its reply arrives, its deadline passes or the link is lost.
//!
//! Invariants:
//! - Every pushed request is returned exactly once: by [`PendingRequests::take_by_id`],
//!   [`PendingRequests::take_overdue`], [`PendingRequests::take_sent`] or
//!   [`PendingRequests::take_queued`].
//! - IDs are never reused, so a late reply cannot be matched to the wrong request.
//! - The total size of a lane's requests stays within the limit, except that an empty lane accepts
//!   one request of any size.

use std::collections::VecDeque;
use std::time::Duration;

use a3_ports::{ReplicaCall, ReplyTo};
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use tokio::time::Instant;

use super::batcher::Batcher;
use crate::mesh::message_size::{self, MessageSize};

/// The minimum bandwidth to assume when computing deadlines for background requests.
const BYTES_PER_SECOND_MIN: usize = 64 * 1024;

/// One of the two streams to a peer. Small and large values are sent on separate streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::mesh) enum Lane {
    Small,
    /// For values over [`SMALL_VALUE_BYTES_MAX`], so that they do not delay small messages.
    Large,
}

impl Lane {
    pub(in crate::mesh) const BOTH: [Lane; 2] = [Lane::Small, Lane::Large];

    /// Chooses the lane for a request or reply, given the size of the values that it carries.
    pub(in crate::mesh) fn for_size(content_bytes: usize) -> Self {
        if content_bytes > SMALL_VALUE_BYTES_MAX { Lane::Large } else { Lane::Small }
    }

    pub(super) fn other(self) -> Self {
        match self {
            Lane::Small => Lane::Large,
            Lane::Large => Lane::Small,
        }
    }

    pub(super) fn index(self) -> usize {
        self as usize
    }
}

/// A request that is waiting for a reply.
#[derive(Debug)]
pub(in crate::mesh) struct PendingRequest {
    pub reply_to: ReplyTo,
    pub queued_at: Instant,
    deadline: Instant,
    lane: Lane,
    bytes: usize,
}

/// Requests whose deadline has passed.
#[derive(Debug, Default)]
pub(in crate::mesh) struct OverdueRequests {
    /// Requests that were sent, and so may have been executed.
    pub sent: Vec<ReplyTo>,
    /// Requests that never left the queue.
    pub queued: Vec<ReplyTo>,
}

/// All pending requests to one peer.
#[derive(Debug)]
pub(in crate::mesh) struct PendingRequests {
    queues: [Batcher<(ReplicaCall, PendingRequest)>; 2],
    /// The total size of the queued and in-flight requests on each of the two streams.
    bytes: [usize; 2],
    bytes_max: usize,
    request_timeout: Duration,
    sent_requests: SentRequests,
}

impl PendingRequests {
    /// `bytes_max` limits the total size of the pending requests in each lane. `request_timeout`
    /// applies to requests that have no deadline.
    pub(in crate::mesh) fn new(bytes_max: usize, request_timeout: Duration) -> Self {
        Self {
            queues: Default::default(),
            bytes: [0; 2],
            bytes_max,
            request_timeout,
            sent_requests: SentRequests::default(),
        }
    }

    /// Queues a request. Returns its lane, and whether it is the first in that queue.
    ///
    /// # Errors
    /// Returns `reply_to` if the lane is full. Nothing was queued.
    pub(in crate::mesh) fn push(
        &mut self,
        call: ReplicaCall,
        reply_to: ReplyTo,
        now: Instant,
    ) -> Result<(Lane, bool), ReplyTo> {
        let MessageSize { content_bytes, bytes } = message_size::call_size(&call);
        let lane = Lane::for_size(content_bytes);
        let used_bytes = self.bytes[lane.index()];
        if used_bytes > 0 && used_bytes + bytes > self.bytes_max {
            return Err(reply_to);
        }
        self.bytes[lane.index()] += bytes;

        let mut deadline = call.deadline.unwrap_or_else(|| now + self.request_timeout);
        if call.kind.is_background() {
            // Extend the deadline by the time needed to send the backlog, because a background
            // request that timed out would just be resent. Keep-alive pings still detect a dead
            // connection.
            let backlog_seconds = self.bytes.iter().sum::<usize>() / BYTES_PER_SECOND_MIN;
            deadline += Duration::from_secs(backlog_seconds as u64);
        }

        let queue = &mut self.queues[lane.index()];
        let is_first = queue.is_empty();
        queue.push(
            bytes,
            (call, PendingRequest { reply_to, queued_at: now, deadline, lane, bytes }),
        );
        Ok((lane, is_first))
    }

    /// Whether the lane has a message to send.
    pub(in crate::mesh) fn has_queued(&self, lane: Lane) -> bool {
        !self.queues[lane.index()].is_empty()
    }

    /// Dequeues a lane's next batch, which may be empty, and marks its requests as sent. `encode`
    /// converts each request to its wire format.
    pub(in crate::mesh) fn take_batch<T>(
        &mut self,
        lane: Lane,
        mut encode: impl FnMut(u64, ReplicaCall) -> T,
    ) -> Vec<T> {
        let message = self.queues[lane.index()].drain_batch();
        let mut out = Vec::with_capacity(message.len());
        for (_, (call, request)) in message {
            out.push(encode(self.sent_requests.insert(request), call));
        }
        out
    }

    /// Removes and returns the sent request with this ID, or `None` if it is no longer pending.
    pub(in crate::mesh) fn take_by_id(&mut self, id: u64) -> Option<PendingRequest> {
        let request = self.sent_requests.remove(id)?;
        self.bytes[request.lane.index()] -= request.bytes;
        Some(request)
    }

    /// Removes and returns all requests whose deadline has passed.
    pub(in crate::mesh) fn take_overdue(&mut self, now: Instant) -> OverdueRequests {
        let mut overdue = OverdueRequests::default();
        for lane in Lane::BOTH {
            let expired = self.queues[lane.index()].remove(|(_, request)| request.deadline <= now);
            for (_, (_, request)) in expired {
                self.bytes[lane.index()] -= request.bytes;
                overdue.queued.push(request.reply_to);
            }
        }

        for request in self.sent_requests.remove_matching(|request| request.deadline <= now) {
            self.bytes[request.lane.index()] -= request.bytes;
            overdue.sent.push(request.reply_to);
        }
        overdue
    }

    /// Removes and returns all sent requests. Called when the link is lost.
    pub(in crate::mesh) fn take_sent(&mut self) -> Vec<ReplyTo> {
        let mut out = Vec::new();
        for request in self.sent_requests.remove_matching(|_| true) {
            self.bytes[request.lane.index()] -= request.bytes;
            out.push(request.reply_to);
        }
        out
    }

    /// Removes and returns all queued requests. Called when there is no link to send them on.
    pub(in crate::mesh) fn take_queued(&mut self) -> Vec<ReplyTo> {
        let mut out = Vec::new();
        for lane in Lane::BOTH {
            for (_, (_, request)) in self.queues[lane.index()].remove(|_| true) {
                self.bytes[lane.index()] -= request.bytes;
                out.push(request.reply_to);
            }
        }
        out
    }
}

/// The requests that were sent and are awaiting a reply. IDs are sequential, so they can index into
/// a `VecDeque`, which avoids hashing and per-request allocation. The queue cannot grow forever,
/// because its oldest request eventually times out.
#[derive(Debug, Default)]
struct SentRequests {
    first_id: u64,
    slots: VecDeque<Option<PendingRequest>>,
}

impl SentRequests {
    fn insert(&mut self, request: PendingRequest) -> u64 {
        self.slots.push_back(Some(request));
        self.first_id + self.slots.len() as u64 - 1
    }

    fn remove(&mut self, id: u64) -> Option<PendingRequest> {
        let index = usize::try_from(id.checked_sub(self.first_id)?).ok()?;
        let request = self.slots.get_mut(index)?.take();
        self.trim_completed();
        request
    }

    fn remove_matching(
        &mut self,
        mut predicate: impl FnMut(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let out = self
            .slots
            .iter_mut()
            .filter_map(|slot| slot.take_if(|request| predicate(request)))
            .collect();
        self.trim_completed();
        out
    }

    fn trim_completed(&mut self) {
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.first_id += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_ports::PeerError;

    use super::*;
    use crate::mesh::tests::{CollectedReplies, read, write};

    fn requests() -> PendingRequests {
        PendingRequests::new(100_000, Duration::from_secs(1))
    }

    fn ids(requests: &mut PendingRequests, lane: Lane) -> Vec<u64> {
        requests.take_batch(lane, |id, _| id)
    }

    #[tokio::test(start_paused = true)]
    async fn queued_requests_share_message_and_complete_once() {
        let mut requests = requests();
        let replies = CollectedReplies::new();
        let now = Instant::now();

        for tag in 0..3 {
            let (lane, is_first) = requests.push(read("k"), replies.reply_to(tag), now).unwrap();
            assert_eq!((lane, is_first), (Lane::Small, tag == 0));
        }
        assert_eq!(ids(&mut requests, Lane::Small), [0, 1, 2]);
        assert!(ids(&mut requests, Lane::Small).is_empty());

        assert!(requests.take_by_id(1).is_some());
        assert!(requests.take_by_id(1).is_none());
        assert!(requests.take_by_id(9).is_none());

        requests.push(read("k"), replies.reply_to(3), now).unwrap();
        assert_eq!(ids(&mut requests, Lane::Small), [3]);
        assert_eq!(requests.take_sent().len(), 3);
        assert!(requests.take_by_id(0).is_none());
        assert_eq!(requests.bytes, [0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_values_have_own_lane_and_limit() {
        let mut requests = requests();
        let replies = CollectedReplies::new();
        let now = Instant::now();

        let large = || write("k", vec![0; SMALL_VALUE_BYTES_MAX + 1]);
        assert_eq!(requests.push(large(), replies.reply_to(0), now).unwrap(), (Lane::Large, true));
        let refused = requests.push(large(), replies.reply_to(1), now).unwrap_err();
        refused.send(Err(PeerError::Overloaded));
        assert_eq!(
            requests.push(write("k", vec![0; 10]), replies.reply_to(2), now).unwrap(),
            (Lane::Small, true)
        );

        assert_eq!(ids(&mut requests, Lane::Large).len(), 1);
        assert!(
            requests.push(large(), replies.reply_to(3), now).is_err(),
            "sent requests count, too"
        );
        requests.take_by_id(0).unwrap();
        assert!(requests.push(large(), replies.reply_to(4), now).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_request_is_accepted_when_lane_is_empty() {
        let mut requests = PendingRequests::new(10, Duration::from_secs(1));
        let replies = CollectedReplies::new();
        let now = Instant::now();

        assert!(requests.push(write("k", vec![0; 100]), replies.reply_to(0), now).is_ok());
        assert!(requests.push(read("k"), replies.reply_to(1), now).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_separates_sent_from_queued_requests() {
        let mut requests = requests();
        let replies = CollectedReplies::new();
        let now = Instant::now();

        let due_in =
            |ms| ReplicaCall { deadline: Some(now + Duration::from_millis(ms)), ..read("k") };
        requests.push(due_in(10), replies.reply_to(0), now).unwrap();
        requests.push(due_in(90), replies.reply_to(1), now).unwrap();
        ids(&mut requests, Lane::Small);
        requests.push(due_in(10), replies.reply_to(2), now).unwrap();
        requests.push(read("k"), replies.reply_to(3), now).unwrap();

        let overdue = requests.take_overdue(now + Duration::from_millis(50));
        assert_eq!((overdue.sent.len(), overdue.queued.len()), (1, 1));

        let overdue = requests.take_overdue(now + Duration::from_millis(1000));
        assert_eq!(
            (overdue.sent.len(), overdue.queued.len()),
            (1, 1),
            "no deadline means the default one"
        );
        assert_eq!(requests.bytes, [0, 0]);
    }
}
