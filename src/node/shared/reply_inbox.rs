//! The inbox in which a driver waits for the replies to its requests. All replies of an operation
//! share one allocation.
//!
//! Invariants:
//! - Each reply is returned exactly once, in arrival order.
//! - Only one task waits at a time: a second waiter would replace the first one's waker.
//! - A reply may arrive after the driver is gone, because every [`ReplyTo`] keeps the inbox alive.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use a3_ports::{Inbox, ReplicaRequest, ReplicaResult, ReplyTo};
use a3_types::NodeNum;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::trace::{self, RoundRecorder};

#[derive(Default)]
pub(crate) struct ReplyInbox {
    state: Mutex<InboxState>,
    /// Records the requests and replies. `None` unless the client asked for a trace.
    round_recorder: Option<Box<RoundRecorder>>,
}

#[derive(Default)]
struct InboxState {
    /// Taking a reply leaves `None` behind. The list is cleared once every reply has been taken.
    replies: SmallVec<[Option<(u64, ReplicaResult)>; 4]>,
    next_index: usize,
    waker: Option<Waker>,
}

impl InboxState {
    fn take_reply(&mut self) -> Option<(u64, ReplicaResult)> {
        let reply = self.replies.get_mut(self.next_index)?.take();
        self.next_index += 1;
        if self.next_index == self.replies.len() {
            self.replies.clear();
            self.next_index = 0;
        }
        reply
    }
}

impl ReplyInbox {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Creates an inbox that records its replies if the current client request is being traced.
    pub(crate) fn for_current_request() -> Arc<Self> {
        let round_recorder =
            trace::current_recorder().map(|recorder| Box::new(RoundRecorder::new(recorder)));
        Arc::new(Self { state: Mutex::default(), round_recorder })
    }

    /// Returns the trace recorder for this inbox, if the client request is being traced.
    pub(crate) fn round_recorder(&self) -> Option<&RoundRecorder> {
        self.round_recorder.as_deref()
    }

    /// Like [`Self::reply_to`], but also adds the request to the trace, if there is one.
    pub(crate) fn reply_to_request(
        self: &Arc<Self>,
        tag: u64,
        to: NodeNum,
        request: &ReplicaRequest,
    ) -> ReplyTo {
        if let Some(round) = &self.round_recorder {
            round.on_request(tag, to, request);
        }
        self.reply_to(tag)
    }

    /// Returns the reply handle for one request. Its reply will be delivered with `tag`.
    pub(crate) fn reply_to(self: &Arc<Self>, tag: u64) -> ReplyTo {
        ReplyTo::new(Arc::clone(self) as Arc<dyn Inbox>, tag)
    }

    /// Waits for the next reply. It waits forever if no request is outstanding, so the caller must
    /// keep track of them. This method is cancel safe.
    pub(crate) async fn next(&self) -> (u64, ReplicaResult) {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<(u64, ReplicaResult)> {
        let mut state = self.state.lock();
        if let Some(reply) = state.take_reply() {
            return Poll::Ready(reply);
        }

        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            None => state.waker = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Returns the next reply if it has already arrived.
    pub(crate) fn try_next(&self) -> Option<(u64, ReplicaResult)> {
        self.state.lock().take_reply()
    }
}

impl Inbox for ReplyInbox {
    fn deliver(&self, tag: u64, reply: ReplicaResult) {
        let waker = {
            let mut state = self.state.lock();
            // Record under the lock, so that the trace lists replies in the order they are counted.
            if let Some(round) = &self.round_recorder {
                round.on_reply(tag, &reply);
            }
            state.replies.push(Some((tag, reply)));
            state.waker.take()
        };

        // Release the lock before waking the task, which may immediately run on another thread and
        // try to take the lock.
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use a3_ports::{PeerError, ReplicaReply};

    use super::*;

    #[test]
    fn replies_are_returned_once_and_in_order() {
        let inbox = ReplyInbox::new();
        for tag in 0..3 {
            inbox.reply_to(tag).send(Ok(ReplicaReply::Hinted));
        }
        assert_eq!(inbox.try_next().map(|a| a.0), Some(0));

        drop(inbox.reply_to(3));
        let rest: Vec<_> = std::iter::from_fn(|| inbox.try_next()).collect();
        assert_eq!(rest.iter().map(|a| a.0).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(rest[2].1, Err(PeerError::Lost));

        inbox.reply_to(4).send(Ok(ReplicaReply::Hinted));
        assert_eq!(inbox.try_next().map(|a| a.0), Some(4));
        assert!(inbox.try_next().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_task_wakes_when_a_reply_arrives() {
        let inbox = ReplyInbox::new();
        let waiter_inbox = Arc::clone(&inbox);
        #[expect(clippy::disallowed_methods, reason = "needs a task that nothing else wakes")]
        let waiter = tokio::spawn(async move { waiter_inbox.next().await });
        tokio::task::yield_now().await;

        inbox.reply_to(7).send(Ok(ReplicaReply::Hinted));
        let reply = tokio::time::timeout(Duration::from_secs(1), waiter).await.unwrap().unwrap();
        assert_eq!(reply, (7, Ok(ReplicaReply::Hinted)));
    }
}
