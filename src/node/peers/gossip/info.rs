//! Spreads each node's status report, its *info*.
//!
//! Gossip packets carry only the version of an info, and a node that sees a newer version fetches
//! the info immediately. Every ten seconds, each node also compares versions with a random peer, so
//! that no update is missed.

use std::time::Duration;

use a3_ports::{InfoVersion, NodeInfo, PeerError, PeerReply, PeerRequest};
use a3_types::NodeNum;
use tokio::time::{Instant, sleep_until};

use super::Gossip;
use crate::shared::directory::Liveness;

/// How often to compare status report versions with a random peer.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between two status reports that differ only in their counters.
const COUNTER_PUBLISH_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces `COUNTER_PUBLISH_INTERVAL` when a peer requests our status report. It is shorter
/// because an operator may be watching the numbers.
const ON_DEMAND_COUNTER_INTERVAL: Duration = Duration::from_secs(1);
/// How often to fetch every member's status report while an operator is watching the member list.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The status report that this node last published.
pub(super) struct PublishedInfo {
    info: NodeInfo,
    published_at: Instant,
}

impl Gossip {
    /// Publishes this node's status report if it has changed. Important changes are published
    /// immediately, and counter updates every few seconds. This runs once per gossip interval, but
    /// can also be called directly after an urgent change.
    pub(crate) fn refresh_own_info(&self) {
        self.publish_own_info(COUNTER_PUBLISH_INTERVAL);
    }

    /// Publishes this node's status report if it has changed. Changes that affect only counters are
    /// published at most once per `counter_interval`.
    fn publish_own_info(&self, counter_interval: Duration) {
        let mut published = self.published_info.lock();
        let mut stamp = InfoVersion {
            node: self.identity.node,
            instance: self.identity.instance,
            generation: self.identity.generation,
            info: 0,
        };
        let now = Instant::now();
        let mut info = (self.build_own_info)(stamp);

        // For an important change, raise the version to the next multiple of
        // `STATE_CHANGE_INCREMENT`. That tells peers to fetch the report immediately.
        stamp.info = match &*published {
            None => InfoVersion::STATE_CHANGE_INCREMENT,
            Some(last) if info.differs_significantly(&last.info) => {
                (last.info.stamp.info / InfoVersion::STATE_CHANGE_INCREMENT + 1)
                    * InfoVersion::STATE_CHANGE_INCREMENT
            }
            Some(last) => {
                info.stamp = last.info.stamp;
                if info == last.info || now.duration_since(last.published_at) < counter_interval {
                    return;
                }
                last.info.stamp.info + 1
            }
        };
        info.stamp = stamp;

        let old_degradations = published.as_ref().map(|last| &last.info.health.sicknesses[..]);
        let health_changed = old_degradations.unwrap_or_default() != info.health.sicknesses;

        *published = Some(PublishedInfo { info: info.clone(), published_at: now });
        let address = self.parts.options.mesh_address.as_str().into();
        self.parts.directory.set(stamp.node, stamp.instance, address, Liveness::Alive);
        self.parts.directory.update_info(info);
        drop(published);

        self.machine.lock().membership.set_info_version(stamp.info);
        if health_changed {
            // Gossip can take many seconds to reach everyone, so contact the peers directly. Our
            // request shows them the new version, which they then fetch.
            self.queue_pull_from_all();
        }
    }

    /// Returns our own status report and any others that the peer lacks. If the peer has newer
    /// reports, we fetch those in turn.
    pub(crate) fn handle_node_info(&self, from: NodeNum, digest: &[InfoVersion]) -> PeerReply {
        self.publish_own_info(ON_DEMAND_COUNTER_INTERVAL);
        let mut infos = self.parts.directory.infos_newer_than(digest);
        if !infos.iter().any(|info| info.stamp.node == self.identity.node) {
            infos.extend(self.parts.directory.info(self.identity.node).map(|info| (*info).clone()));
        }

        if digest.iter().any(|stamp| self.lacks_version(stamp)) {
            self.pull_queue.lock().insert(from, None);
            self.pull_queued.notify_one();
        }
        PeerReply::NodeInfo { infos, digest: self.parts.directory.digest() }
    }

    /// Whether `stamp` refers to another member's status report that is newer than our copy.
    fn lacks_version(&self, stamp: &InfoVersion) -> bool {
        if stamp.node == self.identity.node || !self.is_from_member(stamp) {
            return false;
        }
        self.parts.directory.info(stamp.node).is_none_or(|known| stamp.newer_than(&known.stamp))
    }

    /// Whether the status report with version `stamp` contains a change that we have not seen yet.
    /// Counter updates do not count as changes.
    pub(super) fn has_unseen_change(&self, stamp: &InfoVersion) -> bool {
        self.parts
            .directory
            .info(stamp.node)
            .is_none_or(|known| stamp.state_changed_since(&known.stamp))
    }

    fn is_from_member(&self, stamp: &InfoVersion) -> bool {
        let ring = self.parts.routing.ring();
        ring.is_some_and(|ring| {
            ring.topology().member(stamp.node).is_some_and(|m| m.instance == stamp.instance)
        })
    }

    /// Schedules a fetch from each member whose status report has changed, ignoring counter
    /// updates.
    pub(super) fn queue_pull(&self, stamps: impl Iterator<Item = InfoVersion>) {
        let mut pull_queue = self.pull_queue.lock();
        let len_before = pull_queue.len();
        for stamp in stamps.filter(|stamp| stamp.node != self.identity.node) {
            if self.has_unseen_change(&stamp) && self.is_from_member(&stamp) {
                pull_queue.entry(stamp.node).or_insert(Some(stamp));
            }
        }

        if pull_queue.len() > len_before {
            self.pull_queued.notify_one();
        }
    }

    pub(super) async fn pull_loop(&self) {
        let mut next_exchange = Instant::now() + self.parts.with_jitter(EXCHANGE_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = self.pull_queued.notified() => self.drain_pull_queue().await,
                () = sleep_until(next_exchange) => {
                    self.pull_from_random_peer().await;
                    next_exchange = Instant::now() + self.parts.with_jitter(EXCHANGE_INTERVAL);
                }
            }
        }
    }

    /// Fetches status reports from the queued nodes one at a time. A reply often includes the
    /// reports of other queued nodes, which can then be skipped.
    async fn drain_pull_queue(&self) {
        loop {
            let next = self.pull_queue.lock().pop_first();
            let Some((node, stamp)) = next else { return };
            if stamp.is_none_or(|stamp| self.has_unseen_change(&stamp)) {
                self.pull_reports(node).await;
            }
        }
    }

    /// Fetches the status reports of all live members, unless they were fetched very recently.
    pub(crate) fn refresh_members(&self) {
        let now = Instant::now();
        let mut last_refresh = self.last_refresh.lock();
        if last_refresh.is_some_and(|at| now.duration_since(at) < REFRESH_INTERVAL) {
            return;
        }

        *last_refresh = Some(now);
        self.queue_pull_from_all();
    }

    fn queue_pull_from_all(&self) {
        let mut pull_queue = self.pull_queue.lock();
        for node in self.live_peers() {
            pull_queue.entry(node).or_insert(None);
        }
        self.pull_queued.notify_one();
    }

    fn live_peers(&self) -> Vec<NodeNum> {
        let entries = self.parts.directory.entries().into_iter();
        entries
            .filter(|(node, entry)| {
                *node != self.identity.node && entry.liveness == Liveness::Alive
            })
            .map(|(node, _)| node)
            .collect()
    }

    async fn pull_from_random_peer(&self) {
        let peers = self.live_peers();
        let index = self.parts.entropy.below(peers.len() as u64) as usize;
        if let Some(node) = peers.get(index) {
            self.pull_reports(*node).await;
        }
    }

    /// Sends `node` the versions of our status reports, and stores the newer reports that it
    /// returns.
    async fn pull_reports(&self, node: NodeNum) {
        let Some(address) = self.parts.directory.get(node).and_then(|e| e.mesh_address) else {
            return;
        };

        let request = PeerRequest::NodeInfo { digest: self.parts.directory.digest() };
        match self.parts.call_address(&address, request, CALL_TIMEOUT).await {
            Ok(PeerReply::NodeInfo { infos, digest }) => {
                for info in infos {
                    self.store_info(info);
                }
                self.queue_pull(digest.into_iter());
            }
            Ok(_) => tracing::debug!(%node, "a member sent an unexpected reply"),
            Err(PeerError::Unreachable | PeerError::TimedOut) => {}
            Err(error) => tracing::debug!(%node, %error, "cannot fetch a member's status"),
        }
    }

    fn store_info(&self, info: NodeInfo) {
        if info.stamp.node != self.identity.node && self.is_from_member(&info.stamp) {
            self.parts.directory.update_info(info);
        }
    }
}
