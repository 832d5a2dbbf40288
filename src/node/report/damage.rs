//! Finds the replicas whose copy of a key is damaged.

use std::time::Duration;

use a3_ports::{CallKind, ReadPart, Refusal, ReplicaCall, ReplicaReply, ReplicaRequest};
use a3_types::{Key, NodeNum};
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use crate::Node;
use crate::shared::reply_inbox::ReplyInbox;

const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

impl Node {
    /// Has each reachable home replica read the key from its disk, and returns those that report
    /// damage. If a row has vanished, the read also removes its record from the replica's cache.
    pub async fn damaged_replicas(&self, key: &Key) -> Vec<NodeNum> {
        let Some(placement) = self.placement(key) else { return Vec::new() };
        let mut homes = placement.home_replicas;
        homes.retain(|node| placement.reachable.contains(node));

        let results = join_all(homes.iter().map(|node| self.is_damaged_on(*node, key))).await;
        let damaged = homes.into_iter().zip(results).filter(|(_, is_damaged)| *is_damaged);
        damaged.map(|(node, _)| node).collect()
    }

    async fn is_damaged_on(&self, node: NodeNum, key: &Key) -> bool {
        // A read that includes hints bypasses the record cache, which would mask the damage.
        let request =
            ReplicaRequest::Read { key: key.clone(), part: ReadPart::Version, hints: true };
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let call = ReplicaCall {
            epoch: self.parts.routing.epoch(),
            request,
            deadline: Some(deadline),
            kind: CallKind::Background,
            trace: None,
        };

        let inbox = ReplyInbox::new();
        self.parts.peers.send(node, call, inbox.reply_to(0));
        let reply = timeout_at(deadline, inbox.next()).await;
        matches!(reply, Ok((_, Ok(ReplicaReply::Refused(Refusal::Damaged)))))
    }
}
