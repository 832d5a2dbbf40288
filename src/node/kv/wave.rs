//! Sends the requests of a window's operations together, as a *wave*.
//!
//! Each key of a batch or an import runs in the ordinary driver. If each driver sent its requests
//! at once, the store's writer would wake for the first and commit it almost alone. So the requests
//! are collected while the drivers run, and each node gets its share when they all have to wait.
//!
//! Invariant: no request is held across an `await`, so none waits for a reply, a timer or more
//! input, and none is lost if the client disconnects.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Context, Poll};

use a3_ports::{Deliveries, Delivery, Peers, ReplicaCall, ReplyTo};
use a3_types::NodeNum;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::task::coop::unconstrained;

tokio::task_local! {
    static WAVE: RefCell<BTreeMap<NodeNum, Deliveries>>;
}

/// Adds a request to the wave that is forming, or sends it if the operation is not in a window.
pub(super) fn send(peers: &dyn Peers, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
    if WAVE.try_with(|_| ()).is_err() {
        return peers.send(to, call, reply_to);
    }
    WAVE.with(|wave| wave.borrow_mut().entry(to).or_default().push(Delivery { call, reply_to }));
}

/// Runs the operations until at least one has finished, and returns the results of all that have.
/// Returns `None` if there are no operations. This function is cancel safe.
pub(super) async fn next_results<F: Future>(
    peers: &dyn Peers,
    operations: &mut FuturesUnordered<F>,
) -> Option<Vec<F::Output>> {
    let results = poll_fn(|context| {
        let (results, wave) = WAVE.sync_scope(RefCell::default(), || {
            (poll_all(operations, context), WAVE.with(RefCell::take))
        });
        for (to, deliveries) in wave {
            peers.send_many(to, deliveries);
        }
        results
    });

    // Tokio's budget would cut a wave after 128 operations. The window already bounds the work.
    unconstrained(results).await
}

fn poll_all<F: Future>(
    operations: &mut FuturesUnordered<F>,
    context: &mut Context<'_>,
) -> Poll<Option<Vec<F::Output>>> {
    if operations.is_empty() {
        return Poll::Ready(None);
    }

    let mut results = Vec::new();
    while let Poll::Ready(Some(result)) = operations.poll_next_unpin(context) {
        results.push(result);
    }
    if results.is_empty() { Poll::Pending } else { Poll::Ready(Some(results)) }
}

#[cfg(test)]
mod tests {
    use a3_ports::{CallKind, ReadPart, ReplicaRequest};
    use a3_types::{Epoch, Key};
    use futures_util::FutureExt;

    use super::*;
    use crate::shared::reply_inbox::ReplyInbox;
    use crate::testing::fakes::FakePeers;

    /// Sends a request, and waits for its reply.
    async fn ask(peers: &FakePeers, node: u16) {
        let key = Key::new("k").unwrap();
        let request = ReplicaRequest::Read { key, part: ReadPart::Record, hints: false };
        let kind = CallKind::Client;
        let call = ReplicaCall { epoch: Epoch(1), request, deadline: None, kind, trace: None };

        let inbox = ReplyInbox::new();
        send(peers, NodeNum(node), call, inbox.reply_to(0));
        let _ = inbox.next().await;
    }

    #[tokio::test]
    async fn each_node_gets_the_requests_of_each_step_together() {
        let peers = FakePeers::default();
        let operation = async |number: u16| {
            tokio::task::coop::consume_budget().await;
            ask(&peers, 1 + number % 2).await;
            ask(&peers, 3).await;
        };
        let mut operations: FuturesUnordered<_> = (0..300).map(operation).collect();

        let results = next_results(&peers, &mut operations).await;

        assert_eq!(*peers.waves.lock(), [(NodeNum(1), 150), (NodeNum(2), 150), (NodeNum(3), 300)]);
        assert_eq!(results.unwrap().len(), 300);
        assert!(next_results(&peers, &mut operations).await.is_none());
    }

    #[tokio::test]
    async fn requests_are_sent_before_the_caller_can_give_up() {
        let peers = FakePeers::default();
        let mut operations = FuturesUnordered::from_iter([ask(&peers, 1)]);

        assert!(next_results(&peers, &mut operations).now_or_never().is_none());

        assert_eq!(*peers.waves.lock(), [(NodeNum(1), 1)]);
    }
}
