//! The replies of a link that wait for their streams.
//!
//! The size of a reply decides its lane, so a large value does not delay the small replies behind
//! it. A link with only one stream uses that stream for all replies.

use std::task::{Context, Waker};

use a3_ports::{Inbox, ReplicaResult};
use parking_lot::Mutex;

use super::batcher::Batcher;
use super::peer::IdleYield;
use super::pending::Lane;
use crate::mesh::message_size::{self, MessageSize};

#[derive(Debug)]
pub(super) struct ReplyQueues {
    state: Mutex<ReplyQueuesState>,
    bounds: Bounds,
}

/// Limits for the requests and replies that a link can make this node keep.
#[derive(Clone, Copy, Debug)]
pub(in crate::mesh) struct Bounds {
    /// Maximum number of requests that were delivered and have no reply yet.
    pub(in crate::mesh) in_flight_max: usize,
    /// Maximum bytes of replies that wait for their streams.
    pub(in crate::mesh) bytes_max: usize,
}

#[derive(Debug, Default)]
struct ReplyQueuesState {
    lanes: [LaneState; 2],
    /// Requests that were delivered and have no reply yet.
    in_flight: usize,
}

#[derive(Debug, Default)]
struct LaneState {
    /// Whether a stream takes replies from this lane.
    attached: bool,
    /// The stream reads no more requests and only waits for the last replies.
    ended: bool,
    queue: Batcher<(u64, ReplicaResult)>,
    waker: Option<Waker>,
}

impl ReplyQueues {
    pub(super) fn new(bounds: Bounds) -> Self {
        Self { state: Mutex::default(), bounds }
    }

    /// Claims a lane for a stream. Returns false if another stream has it.
    pub(super) fn attach(&self, lane: Lane) -> bool {
        let lane = &mut self.state.lock().lanes[lane.index()];
        !std::mem::replace(&mut lane.attached, true)
    }

    /// Removes a stream and drops the replies that waited for it. Returns whether it was the last
    /// one.
    pub(super) fn detach(&self, lane: Lane) -> bool {
        let mut state = self.state.lock();
        let removed = std::mem::take(&mut state.lanes[lane.index()]);
        let last = state.lanes.iter().all(|l| !l.attached);
        drop(state);
        drop(removed);
        last
    }

    pub(super) fn add_in_flight(&self, requests: usize) {
        self.state.lock().in_flight += requests;
    }

    /// Returns what a lane's stream should do now. Unless it returns a batch, it calls the waker
    /// when that changes.
    pub(super) fn poll_batch(
        &self,
        lane: Lane,
        ended: bool,
        idle_yield: &mut IdleYield,
        context: &Context<'_>,
    ) -> Outgoing {
        let mut state = self.state.lock();
        let (idle, full) = (state.in_flight == 0, state.is_full(&self.bounds));
        let lane_state = &mut state.lanes[lane.index()];
        lane_state.ended = ended;
        if lane_state.queue.is_empty() {
            idle_yield.on_idle();
            lane_state.waker = Some(context.waker().clone());
            return if full { Outgoing::Full } else { Outgoing::Empty { idle } };
        }
        if idle_yield.should_yield() {
            context.waker().wake_by_ref();
            return Outgoing::Soon;
        }
        let batch = lane_state.queue.message().map(|(_, item)| item).collect();
        if full && !state.is_full(&self.bounds) {
            // The other stream may read again.
            let waker = state.lanes[lane.other().index()].waker.take();
            drop(state);
            waker.into_iter().for_each(Waker::wake);
        }
        Outgoing::Batch(batch)
    }
}

impl ReplyQueuesState {
    fn is_full(&self, bounds: &Bounds) -> bool {
        let bytes: usize = self.lanes.iter().map(|lane| lane.queue.bytes()).sum();
        self.in_flight >= bounds.in_flight_max || bytes >= bounds.bytes_max
    }
}

#[derive(Debug)]
pub(super) enum Outgoing {
    Batch(Vec<(u64, ReplicaResult)>),
    /// Replies are queued. The stream yields first, so that more replies can join them.
    Soon,
    Empty {
        idle: bool,
    },
    Full,
}

impl Inbox for ReplyQueues {
    fn deliver(&self, tag: u64, result: ReplicaResult) {
        let MessageSize { content, bytes } = message_size::of_reply(&result);
        let mut state = self.state.lock();
        let was_full = state.is_full(&self.bounds);
        state.in_flight -= 1;
        let mut lane = Lane::of(content);
        if !state.lanes[lane.index()].attached {
            lane = lane.other();
        }
        let mut wakers = [None, None];
        let target = &mut state.lanes[lane.index()];
        if target.attached {
            target.queue.push(bytes, (tag, result));
            wakers[0] = target.waker.take();
        }
        // A stream may read again, or was only waiting for the last reply.
        let last = state.in_flight == 0;
        for (waker, lane) in wakers.iter_mut().zip(&mut state.lanes) {
            if was_full || (last && lane.ended) {
                *waker = waker.take().or_else(|| lane.waker.take());
            }
        }
        drop(state);
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use a3_ports::{ReplicaReply, ReplicaRequest};
    use a3_types::Floor;
    use a3_types::limits::SMALL_VALUE_BYTES_MAX;

    use super::*;
    use crate::mesh::tests::write;

    const BOUNDS: Bounds = Bounds { in_flight_max: 2, bytes_max: 1_000_000 };

    fn value(bytes: usize) -> ReplicaResult {
        let ReplicaRequest::Write { record, .. } = write("k", vec![0; bytes]).request else {
            panic!("not a write")
        };
        Ok(ReplicaReply::Record { record: Some(record), floor: Floor::default() })
    }

    fn next(replies: &ReplyQueues, lane: Lane) -> Outgoing {
        let context = Context::from_waker(Waker::noop());
        let mut idle_yield = IdleYield::default();
        match replies.poll_batch(lane, false, &mut idle_yield, &context) {
            Outgoing::Soon => replies.poll_batch(lane, false, &mut idle_yield, &context),
            other => other,
        }
    }

    fn batch(replies: &ReplyQueues, lane: Lane) -> Vec<u64> {
        match next(replies, lane) {
            Outgoing::Batch(batch) => batch.into_iter().map(|(id, _)| id).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn replies_use_lane_of_their_size_or_only_lane() {
        let replies = ReplyQueues::new(BOUNDS);
        replies.attach(Lane::Small);
        replies.add_in_flight(2);
        replies.deliver(1, value(SMALL_VALUE_BYTES_MAX + 1));
        assert_eq!(batch(&replies, Lane::Small), [1]);
        replies.attach(Lane::Large);
        replies.add_in_flight(1);
        replies.deliver(2, value(SMALL_VALUE_BYTES_MAX + 1));
        replies.deliver(3, value(SMALL_VALUE_BYTES_MAX));
        assert_eq!(batch(&replies, Lane::Small), [3]);
        assert_eq!(batch(&replies, Lane::Large), [2]);
        assert!(matches!(next(&replies, Lane::Small), Outgoing::Empty { idle: true }));
    }

    #[test]
    fn stream_is_full_at_request_or_byte_limit() {
        let replies = ReplyQueues::new(BOUNDS);
        assert!(Lane::BOTH.into_iter().all(|lane| replies.attach(lane)));
        replies.add_in_flight(2);
        assert!(matches!(next(&replies, Lane::Small), Outgoing::Full));
        replies.deliver(1, value(BOUNDS.bytes_max));
        assert!(matches!(next(&replies, Lane::Small), Outgoing::Full), "by bytes");
        assert_eq!(batch(&replies, Lane::Large), [1]);
        assert!(matches!(next(&replies, Lane::Small), Outgoing::Empty { idle: false }));
        assert!(!replies.detach(Lane::Large) && replies.detach(Lane::Small));
        replies.deliver(2, value(1));
        assert!(
            matches!(next(&replies, Lane::Small), Outgoing::Empty { idle: true }),
            "no stream takes the reply"
        );
    }
}
