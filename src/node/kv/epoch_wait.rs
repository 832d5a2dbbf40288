//! Requests that wait for a newer topology. Their coordinator already uses that topology, and the
//! current one of this replica would reject them. The replica fetches the newer topology from the
//! sender and then checks the requests again.
//!
//! Otherwise, at each topology change, the first requests to a new home replica of a slot would
//! fail.
//!
//! Invariant: a request waits here at most once. If it is then rejected, that is its reply.

use a3_ports::{Delivery, Refusal, ReplicaReply};
use a3_types::NodeNum;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Number of requests that may wait; further ones are rejected.
const WAITING_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct EpochWait {
    waiting: Mutex<Vec<(NodeNum, Delivery)>>,
    arrived: Notify,
}

impl EpochWait {
    /// Queues a request, or replies with `refusal` if the queue is full.
    pub(super) fn enqueue(&self, from: NodeNum, delivery: Delivery, refusal: Refusal) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            delivery.reply_to.send(Ok(ReplicaReply::Refused(refusal)));
            return;
        }
        waiting.push((from, delivery));
        self.arrived.notify_one();
    }

    /// Waits for requests and returns them, each with its sender.
    pub(super) async fn next(&self) -> Vec<(NodeNum, Delivery)> {
        self.arrived.notified().await;
        std::mem::take(&mut *self.waiting.lock())
    }
}
