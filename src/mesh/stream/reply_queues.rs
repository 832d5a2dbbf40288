//! Queues a link's replies until its streams can send them.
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
    limits: BufferLimits,
}

/// Limits on the requests and replies that this node buffers for one link.
#[derive(Clone, Copy, Debug)]
pub(in crate::mesh) struct BufferLimits {
    /// Maximum number of requests that have been passed to the node but not yet answered.
    pub(in crate::mesh) in_flight_max: usize,
    /// Maximum total size of the queued replies, in bytes.
    pub(in crate::mesh) bytes_max: usize,
}

#[derive(Debug, Default)]
struct ReplyQueuesState {
    lanes: [LaneState; 2],
    /// The number of requests that have been passed to the node but not yet answered.
    in_flight: usize,
}

#[derive(Debug, Default)]
struct LaneState {
    /// Whether there is an open stream that sends this lane's replies.
    has_stream: bool,
    /// Whether the stream has stopped reading requests and is only waiting to send its remaining
    /// replies.
    is_draining: bool,
    queue: Batcher<(u64, ReplicaResult)>,
    waker: Option<Waker>,
}

impl ReplyQueues {
    pub(super) fn new(limits: BufferLimits) -> Self {
        Self { state: Mutex::default(), limits }
    }

    /// Registers a stream to send the replies for `lane`. Returns false if one is already
    /// registered.
    pub(super) fn attach(&self, lane: Lane) -> bool {
        let lane = &mut self.state.lock().lanes[lane.index()];
        !std::mem::replace(&mut lane.has_stream, true)
    }

    /// Detaches a lane's stream and drops its queued replies. Returns whether it was the link's
    /// last stream.
    pub(super) fn detach(&self, lane: Lane) -> bool {
        let mut state = self.state.lock();
        let removed = std::mem::take(&mut state.lanes[lane.index()]);
        let is_last = state.lanes.iter().all(|lane| !lane.has_stream);
        drop(state);
        drop(removed);
        is_last
    }

    pub(super) fn add_in_flight(&self, requests: usize) {
        self.state.lock().in_flight += requests;
    }

    /// Returns what a lane's stream should do next. If no batch is ready, the stream is woken when
    /// it should poll again.
    pub(super) fn poll_batch(
        &self,
        lane: Lane,
        is_draining: bool,
        idle_yield: &mut IdleYield,
        context: &Context<'_>,
    ) -> StreamAction {
        let mut state = self.state.lock();
        let idle = state.in_flight == 0;
        let was_full = state.is_full(&self.limits);
        let lane_state = &mut state.lanes[lane.index()];
        lane_state.is_draining = is_draining;

        if lane_state.queue.is_empty() {
            idle_yield.on_idle();
            lane_state.waker = Some(context.waker().clone());
            return if was_full {
                StreamAction::PauseReading
            } else {
                StreamAction::Empty { idle }
            };
        }
        if idle_yield.should_yield() {
            context.waker().wake_by_ref();
            return StreamAction::Yield;
        }

        let batch = lane_state.queue.drain_batch().map(|(_, item)| item).collect();
        if was_full && !state.is_full(&self.limits) {
            // Wake the link's other stream, which may now be able to resume reading.
            let waker = state.lanes[lane.other().index()].waker.take();
            drop(state);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
        StreamAction::SendBatch(batch)
    }
}

impl ReplyQueuesState {
    fn is_full(&self, bounds: &BufferLimits) -> bool {
        let bytes: usize = self.lanes.iter().map(|lane| lane.queue.bytes()).sum();
        self.in_flight >= bounds.in_flight_max || bytes >= bounds.bytes_max
    }
}

#[derive(Debug)]
pub(super) enum StreamAction {
    SendBatch(Vec<(u64, ReplicaResult)>),
    /// Replies are queued, but the stream should yield to other tasks first, so that the batch can
    /// grow.
    Yield,
    /// No reply is queued. If `idle` is set, no request is in flight either.
    Empty {
        idle: bool,
    },
    /// Too many requests or replies are buffered, so the stream must stop reading requests.
    PauseReading,
}

impl Inbox for ReplyQueues {
    fn deliver(&self, tag: u64, result: ReplicaResult) {
        let MessageSize { content_bytes, bytes } = message_size::reply_size(&result);
        let mut state = self.state.lock();
        let was_full = state.is_full(&self.limits);
        state.in_flight -= 1;

        let mut lane = Lane::for_size(content_bytes);
        if !state.lanes[lane.index()].has_stream {
            lane = lane.other();
        }

        let mut wakers = [None, None];
        let target = &mut state.lanes[lane.index()];
        if target.has_stream {
            target.queue.push(bytes, (tag, result));
            wakers[lane.index()] = target.waker.take();
        }

        // Also wake streams that may be able to resume reading, or that were only waiting for the
        // last reply before closing.
        let is_last = state.in_flight == 0;
        for (waker, lane) in wakers.iter_mut().zip(&mut state.lanes) {
            if was_full || (is_last && lane.is_draining) {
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

    const BOUNDS: BufferLimits = BufferLimits { in_flight_max: 2, bytes_max: 1_000_000 };

    fn value(bytes: usize) -> ReplicaResult {
        let ReplicaRequest::Write { record, .. } = write("k", vec![0; bytes]).request else {
            panic!("not a write")
        };
        Ok(ReplicaReply::Record { record: Some(record), floor: Floor::default() })
    }

    fn next(replies: &ReplyQueues, lane: Lane) -> StreamAction {
        let context = Context::from_waker(Waker::noop());
        let mut idle_yield = IdleYield::default();
        match replies.poll_batch(lane, false, &mut idle_yield, &context) {
            StreamAction::Yield => replies.poll_batch(lane, false, &mut idle_yield, &context),
            other => other,
        }
    }

    fn batch(replies: &ReplyQueues, lane: Lane) -> Vec<u64> {
        match next(replies, lane) {
            StreamAction::SendBatch(batch) => batch.into_iter().map(|(id, _)| id).collect(),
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
        assert!(matches!(next(&replies, Lane::Small), StreamAction::Empty { idle: true }));
    }

    #[test]
    fn large_reply_wakes_both_streams_of_a_full_link() {
        let replies = ReplyQueues::new(BOUNDS);
        replies.add_in_flight(BOUNDS.in_flight_max);
        for lane in Lane::BOTH {
            replies.attach(lane);
            assert!(matches!(next(&replies, lane), StreamAction::PauseReading));
        }

        replies.deliver(1, value(SMALL_VALUE_BYTES_MAX + 1));

        let is_asleep = replies.state.lock().lanes.each_ref().map(|lane| lane.waker.is_some());
        assert_eq!(is_asleep, [false, false]);
    }

    #[test]
    fn stream_is_full_at_request_or_byte_limit() {
        let replies = ReplyQueues::new(BOUNDS);
        assert!(Lane::BOTH.into_iter().all(|lane| replies.attach(lane)));
        replies.add_in_flight(2);
        assert!(matches!(next(&replies, Lane::Small), StreamAction::PauseReading));

        replies.deliver(1, value(BOUNDS.bytes_max));
        assert!(matches!(next(&replies, Lane::Small), StreamAction::PauseReading), "by bytes");
        assert_eq!(batch(&replies, Lane::Large), [1]);
        assert!(matches!(next(&replies, Lane::Small), StreamAction::Empty { idle: false }));

        assert!(!replies.detach(Lane::Large));
        assert!(replies.detach(Lane::Small));
        replies.deliver(2, value(1));
        assert!(
            matches!(next(&replies, Lane::Small), StreamAction::Empty { idle: true }),
            "no stream takes the reply"
        );
    }
}
