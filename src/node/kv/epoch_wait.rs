//! Holds requests whose coordinator has a newer topology than this replica. Instead of rejecting
//! them, the replica fetches the topology from the sender and validates them again.
//!
//! Without this queue, the first requests to a slot's new home replica would fail after every
//! topology change.
//!
//! Invariant: a request waits here at most once, so a second rejection is final.

use a3_ports::{Delivery, Refusal, ReplicaReply};
use a3_types::NodeNum;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The queue's capacity. Additional requests are rejected.
const WAITING_REQUESTS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct EpochWaitQueue {
    waiting_requests: Mutex<Vec<(NodeNum, Delivery)>>,
    request_arrived: Notify,
}

impl EpochWaitQueue {
    /// Queues a request, or replies with `refusal` if the queue is full.
    pub(super) fn enqueue(&self, from: NodeNum, delivery: Delivery, refusal: Refusal) {
        let mut waiting = self.waiting_requests.lock();
        if waiting.len() >= WAITING_REQUESTS_MAX {
            delivery.reply_to.send(Ok(ReplicaReply::Refused(refusal)));
            return;
        }

        waiting.push((from, delivery));
        self.request_arrived.notify_one();
    }

    /// Waits for requests and returns them, each with its sender.
    pub(super) async fn next_requests(&self) -> Vec<(NodeNum, Delivery)> {
        self.request_arrived.notified().await;
        std::mem::take(&mut *self.waiting_requests.lock())
    }
}
