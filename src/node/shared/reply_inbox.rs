//! The inbox in which a driver waits for the replies to its requests. All replies of an operation
//! share one allocation.
//!
//! Invariants:
//! - Replies come out once each, in the order in which they arrived.
//! - Only one task waits at a time: a second waiter would replace the first one's waker.
//! - A late reply needs no reader. The last [`ReplyTo`] keeps the inbox alive until then.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use a3_ports::{Inbox, ReplicaRequest, ReplicaResult, ReplyTo};
use a3_types::NodeNum;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::trace::{self, RoundRecorder};

#[derive(Default)]
pub struct ReplyInbox {
    state: Mutex<InboxState>,
    /// `None` unless the client asked for the steps of its request.
    round: Option<Box<RoundRecorder>>,
}

#[derive(Default)]
struct InboxState {
    /// A taken reply leaves an empty entry. All entries are cleared when the last one is taken.
    arrived: SmallVec<[Option<(u64, ReplicaResult)>; 4]>,
    taken: usize,
    waiting: Option<Waker>,
}

impl InboxState {
    fn take(&mut self) -> Option<(u64, ReplicaResult)> {
        let reply = self.arrived.get_mut(self.taken)?.take();
        self.taken += 1;
        if self.taken == self.arrived.len() {
            self.arrived.clear();
            self.taken = 0;
        }
        reply
    }
}

impl ReplyInbox {
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Returns an inbox for a round of the client's request that this task works on.
    pub(crate) fn of_request() -> Arc<Self> {
        let round = trace::recorder().map(|recorder| Box::new(RoundRecorder::new(recorder)));
        Arc::new(Self { state: Mutex::default(), round })
    }

    /// Returns the recorder of this round, if the request has one.
    pub(crate) fn round(&self) -> Option<&RoundRecorder> {
        self.round.as_deref()
    }

    /// Like [`Self::reply_to`], and records the request if the round is recorded.
    pub(crate) fn reply_to_request(
        self: &Arc<Self>,
        tag: u64,
        to: NodeNum,
        request: &ReplicaRequest,
    ) -> ReplyTo {
        if let Some(round) = &self.round {
            round.sent(tag, to, request);
        }
        self.reply_to(tag)
    }

    /// Returns the address for the reply to one request. The reply comes out with this tag.
    pub fn reply_to(self: &Arc<Self>, tag: u64) -> ReplyTo {
        ReplyTo::new(Arc::clone(self) as Arc<dyn Inbox>, tag)
    }

    /// Returns the next reply, as soon as there is one. Waits forever if no request is open, so the
    /// caller must count them. Dropping the future loses no reply.
    pub async fn next(&self) -> (u64, ReplicaResult) {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    pub fn poll_next(&self, cx: &mut Context<'_>) -> Poll<(u64, ReplicaResult)> {
        let mut state = self.state.lock();
        match state.take() {
            Some(reply) => Poll::Ready(reply),
            None => {
                match &mut state.waiting {
                    Some(waker) => waker.clone_from(cx.waker()),
                    none => *none = Some(cx.waker().clone()),
                }
                Poll::Pending
            }
        }
    }

    /// Returns the next reply if it has already arrived.
    pub fn try_next(&self) -> Option<(u64, ReplicaResult)> {
        self.state.lock().take()
    }
}

impl Inbox for ReplyInbox {
    fn deliver(&self, tag: u64, reply: ReplicaResult) {
        let waiting = {
            let mut state = self.state.lock();
            // Under the lock, so that the trace has the replies in the order of their counting.
            if let Some(round) = &self.round {
                round.replied(tag, &reply);
            }
            state.arrived.push(Some((tag, reply)));
            state.waiting.take()
        };
        // Wake outside the lock: the woken task may run at once on another thread and lock the
        // inbox.
        if let Some(waker) = waiting {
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
        let waiting = Arc::clone(&inbox);
        #[expect(clippy::disallowed_methods, reason = "a task of its own, woken by nothing else")]
        let waiter = tokio::spawn(async move { waiting.next().await });
        tokio::task::yield_now().await;
        inbox.reply_to(7).send(Ok(ReplicaReply::Hinted));
        let reply = tokio::time::timeout(Duration::from_secs(1), waiter).await.unwrap().unwrap();
        assert_eq!(reply, (7, Ok(ReplicaReply::Hinted)));
    }
}
