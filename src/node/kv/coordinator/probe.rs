//! Probes: small reads that measure the round-trip time to each peer, sample its clock, and show
//! whether it is silent.
//!
//! Peers are probed round-robin, so each node of a healthy cluster sends two probes per second
//! regardless of the cluster's size. A peer whose health is in doubt is probed four times per
//! second, so that client requests never have to find out whether it has recovered.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Refusal, ReplicaReply, ReplicaRequest};
use a3_types::NodeNum;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::{Broadcast, Coordinator};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for a probe's reply. A later reply suggests that the peer was paused, so it
/// would not be a useful measure of the round-trip time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a starting node waits for its first probes to return.
const STARTUP_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

impl Coordinator {
    pub(super) async fn probe_peers(self: Arc<Self>) {
        let mut probes = FuturesUnordered::new();
        for tick in 0usize.. {
            let peers = self.other_members();
            let unsampled = self.parts.clock.unsampled_members();
            let scheduled_peer =
                if tick % 2 == 0 { peers.get(tick / 2 % peers.len().max(1)) } else { None };
            for node in &peers {
                if !self.parts.peers.is_connected(*node) {
                    self.parts.health.on_probe(*node, None);
                } else if Some(node) == scheduled_peer
                    || self.parts.health.needs_more_probes(*node)
                    || unsampled.contains(node)
                {
                    probes.push(self.probe(*node));
                }
            }

            // Add jitter, because probes at a fixed interval could always miss a peer's periodic
            // stalls.
            let next_tick = Instant::now() + self.parts.with_jitter(PROBE_INTERVAL);
            loop {
                tokio::select! {
                    biased;
                    Some(()) = probes.next() => {}
                    () = sleep_until(next_tick) => break,
                }
            }
        }
    }

    /// Probes every peer once, so that even the first client requests use realistic timeouts.
    pub(crate) async fn measure_peers(&self) {
        let probes = self.other_members().into_iter().map(|node| self.probe(node));
        timeout(STARTUP_PROBE_TIMEOUT, join_all(probes)).await.ok();
    }

    fn other_members(&self) -> Vec<NodeNum> {
        let topology = self.parts.routing.topology();
        let members = topology.iter().flat_map(|topology| &topology.members);
        members.map(|member| member.node).filter(|node| *node != self.parts.me).collect()
    }

    async fn probe(&self, node: NodeNum) {
        let health = &self.parts.health;
        let sent_at = Instant::now();
        let Some(mut replies) = self.send_probes(&[node], sent_at + PROBE_TIMEOUT) else { return };
        health.on_probe_sent(node);

        match replies.next_reply().await {
            Some((_, Ok(reply))) => {
                health.on_probe(node, Some(sent_at.elapsed()));
                health
                    .set_disk_frozen(node, reply == ReplicaReply::Refused(Refusal::WritesStopped));
            }
            _ => health.on_probe(node, None),
        }
    }

    fn send_probes(&self, peers: &[NodeNum], deadline: Instant) -> Option<Broadcast<'_>> {
        let request = ReplicaRequest::probe()?;
        Some(self.broadcast(peers, self.parts.routing.epoch(), &request, deadline.into()))
    }

    /// Probes `peers` and returns the number of replies. Stops waiting once it has `enough`.
    pub(crate) async fn count_responsive_peers(
        &self,
        peers: &[NodeNum],
        enough: usize,
        deadline: Instant,
    ) -> usize {
        let Some(mut replies) = self.send_probes(peers, deadline) else { return 0 };

        let mut count = 0;
        for _ in peers {
            if count == enough {
                break;
            }
            let Some((_, reply)) = replies.next_reply().await else { break };
            count += usize::from(reply.is_ok());
        }
        count
    }
}
