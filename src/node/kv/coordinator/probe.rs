//! Probes: small reads that measure the round trip to each peer, and bring its clock.
//!
//! Peers take turns, so a quiet cluster sends two probes a second from each node, whatever its
//! size. A peer whose state is in doubt gets four a second. Clients' requests thus never have to
//! find out whether a peer is back.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{ReadPart, ReplicaRequest};
use a3_types::{Key, NodeNum};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::Coordinator;

const EVERY: Duration = Duration::from_millis(250);
/// A later reply measures a pause of the peer, and not its round trip.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long the start waits for the first replies.
const FIRST_WAIT: Duration = Duration::from_millis(500);

impl Coordinator {
    pub(super) async fn probe_peers(self: Arc<Self>) {
        let mut probes = FuturesUnordered::new();
        for tick in 0usize.. {
            let peers = self.other_members();
            let unheard = self.parts.clock.unheard();
            let turn = peers.get(tick / 2 % peers.len().max(1)).filter(|_| tick % 2 == 0);
            for node in &peers {
                if !self.parts.peers.is_connected(*node) {
                    self.parts.health.on_probe(*node, None);
                } else if Some(node) == turn
                    || self.parts.health.is_in_doubt(*node)
                    || unheard.contains(node)
                {
                    probes.push(self.probe(*node));
                }
            }
            // A peer that stalls at regular times must not always be probed between its stalls.
            let next = Instant::now() + self.parts.jittered(EVERY);
            loop {
                tokio::select! {
                    biased;
                    Some(()) = probes.next() => {}
                    () = sleep_until(next) => break,
                }
            }
        }
    }

    /// Probes every peer once, so that the first requests of clients give far peers enough time.
    pub(crate) async fn measure_peers(&self) {
        let probes = self.other_members().into_iter().map(|node| self.probe(node));
        timeout(FIRST_WAIT, join_all(probes)).await.ok();
    }

    fn other_members(&self) -> Vec<NodeNum> {
        let topology = self.parts.routing.topology();
        let members = topology.iter().flat_map(|topology| &topology.members);
        members.map(|member| member.node).filter(|node| *node != self.parts.me).collect()
    }

    async fn probe(&self, node: NodeNum) {
        let sent = Instant::now();
        let has_replied = self.count_replies(&[node], 1, sent + TIMEOUT).await == 1;
        self.parts.health.on_probe(node, has_replied.then(|| sent.elapsed()));
    }

    /// Probes these peers, and counts their replies until there are enough.
    pub(crate) async fn count_replies(
        &self,
        peers: &[NodeNum],
        enough: usize,
        deadline: Instant,
    ) -> usize {
        // Every reply counts, even that the peer is no home replica of this key.
        let Ok(key) = Key::new("probe") else { return 0 };
        let request = ReplicaRequest::Read { key, part: ReadPart::Version, hints: false };
        let mut replies = self.ask(peers, self.parts.routing.epoch(), &request, deadline);
        let mut count = 0;
        for _ in peers {
            if count == enough {
                break;
            }
            let Some((_, reply)) = replies.next().await else { break };
            count += usize::from(reply.is_ok());
        }
        count
    }
}
