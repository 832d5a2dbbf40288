//! The nodes' reports about themselves, their *infos*. A node that learns of a newer info fetches
//! it at once. Each node also compares versions with one random peer every ten seconds, so that no
//! info is missed.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_ports::{InfoVersion, NodeInfo, PeerError, PeerReply, PeerRequest, log};
use a3_types::NodeNum;
use tokio::time::{Instant, sleep_until};

use super::Gossip;
use crate::shared::directory::Liveness;

/// The time between two comparisons of info versions with a random peer.
const EXCHANGE_EVERY: Duration = Duration::from_secs(10);
/// The minimum time between two reports of changed counters.
const COUNTERS_EVERY: Duration = Duration::from_secs(5);
/// The same if a peer asks: a person may be waiting for the numbers.
const COUNTERS_WHEN_ASKED: Duration = Duration::from_secs(1);
/// While a person views the members, each member is asked for its info this often.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Timeout of a request for infos.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// This node's own info, as last published.
#[derive(Default)]
pub(super) struct PublishedInfo {
    published: Option<(Instant, NodeInfo)>,
}

impl Gossip {
    /// Publishes this node's info under a new version if it changed. Important changes are
    /// published at once, counters every few seconds. Runs at every interval; also call it after a
    /// change that should not wait.
    pub fn refresh(&self) {
        self.update_own(COUNTERS_EVERY);
    }

    /// Publishes the info if it changed. Small changes of counters wait for `counters_every`.
    fn update_own(&self, counters_every: Duration) {
        let mut own = self.published.lock();
        let mut stamp = InfoVersion {
            node: self.identity.node,
            instance: self.identity.instance,
            generation: self.identity.generation,
            info: 0,
        };
        let now = Instant::now();
        let mut info = (self.own_info)(stamp);
        match &own.published {
            None => stamp.info = InfoVersion::CHANGE,
            Some((_, published)) if info.differs_much(published) => {
                stamp.info = (published.stamp.info / InfoVersion::CHANGE + 1) * InfoVersion::CHANGE;
            }
            Some((at, published)) => {
                info.stamp = published.stamp;
                if info == *published || now.duration_since(*at) < counters_every {
                    return;
                }
                stamp.info = published.stamp.info + 1;
            }
        }
        let sicknesses = own.published.as_ref().map(|(_, info)| &info.health.sicknesses[..]);
        let is_urgent = sicknesses.unwrap_or_default() != info.health.sicknesses;
        info.stamp = stamp;
        own.published = Some((now, info.clone()));
        let address = self.parts.options.mesh_address.as_str().into();
        self.parts.directory.set(stamp.node, stamp.instance, address, Liveness::Alive);
        self.parts.directory.learn(info);
        drop(own);
        self.machine.lock().membership.set_info(stamp.info);
        if is_urgent {
            // Gossip may take many seconds to reach all. A member that is asked fetches the info.
            self.ask_all();
        }
    }

    /// Returns the infos that the peer lacks, and always this node's own. If the peer has newer
    /// ones, this node asks it in turn, so that both end up with the same infos.
    pub fn answer_node_info(&self, from: NodeNum, digest: &[InfoVersion]) -> PeerReply {
        self.update_own(COUNTERS_WHEN_ASKED);
        let mut infos = self.parts.directory.newer_than(digest);
        if !infos.iter().any(|info| info.stamp.node == self.identity.node) {
            infos.extend(self.parts.directory.info(self.identity.node).map(|info| (*info).clone()));
        }
        let others = digest.iter().filter(|stamp| stamp.node != self.identity.node);
        let newer = |stamp: &InfoVersion| {
            self.listed_info(stamp)
                && self
                    .parts
                    .directory
                    .info(stamp.node)
                    .is_none_or(|own| stamp.newer_than(&own.stamp))
        };
        if others.into_iter().any(newer) {
            self.wanted.lock().insert(from, None);
            self.wanting.notify_one();
        }
        PeerReply::NodeInfo { infos, digest: self.parts.directory.digest() }
    }

    /// Whether the topology lists the instance of that info.
    fn listed_info(&self, stamp: &InfoVersion) -> bool {
        let ring = self.parts.routing.ring();
        ring.is_some_and(|r| {
            r.topology().member(stamp.node).is_some_and(|m| m.instance == stamp.instance)
        })
    }

    /// Queues requests for infos of members that are newer by more than counters.
    pub(super) fn queue_pull(&self, stamps: impl Iterator<Item = InfoVersion>) {
        let mut wanted = self.wanted.lock();
        let before = wanted.len();
        for stamp in stamps.filter(|stamp| stamp.node != self.identity.node) {
            let known = self.parts.directory.info(stamp.node);
            if known.is_none_or(|known| stamp.changed_since(&known.stamp))
                && self.listed_info(&stamp)
            {
                wanted.entry(stamp.node).or_insert(Some(stamp));
            }
        }
        if wanted.len() > before {
            self.wanting.notify_one();
        }
    }

    pub(super) async fn run_infos(&self) {
        let mut exchange = Instant::now() + self.parts.jittered(EXCHANGE_EVERY);
        loop {
            tokio::select! {
                biased;
                () = self.wanting.notified() => self.pull_wanted().await,
                () = sleep_until(exchange) => {
                    self.exchange().await;
                    exchange = Instant::now() + self.parts.jittered(EXCHANGE_EVERY);
                }
            }
        }
    }

    /// Asks the queued nodes one after the other: one reply often has the infos of others, too.
    async fn pull_wanted(&self) {
        loop {
            let next = self.wanted.lock().pop_first();
            let Some((node, stamp)) = next else { return };
            let known = self.parts.directory.info(node);
            if stamp.is_none_or(|stamp| known.is_none_or(|known| stamp.changed_since(&known.stamp)))
            {
                self.pull(node).await;
            }
        }
    }

    /// Asks all live members for their infos, unless it just did: a person views the members.
    pub fn refresh_members(&self) {
        let now = Instant::now();
        let mut last_refresh = self.last_refresh.lock();
        if last_refresh.is_some_and(|at| now.duration_since(at) < LOOK_EVERY) {
            return;
        }
        *last_refresh = Some(now);
        self.ask_all();
    }

    fn ask_all(&self) {
        let mut wanted = self.wanted.lock();
        let others =
            self.parts.directory.all().into_iter().filter(|(node, _)| *node != self.identity.node);
        for (node, _) in others.filter(|(_, entry)| entry.liveness == Liveness::Alive) {
            wanted.entry(node).or_insert(None);
        }
        self.wanting.notify_one();
    }

    /// Compares info versions with one random peer that is alive.
    async fn exchange(&self) {
        let alive: BTreeMap<NodeNum, _> = self
            .parts
            .directory
            .all()
            .into_iter()
            .filter(|(node, e)| *node != self.identity.node && e.liveness == Liveness::Alive)
            .collect();
        let chosen = self.parts.entropy.below(alive.len() as u64) as usize;
        if let Some(node) = alive.keys().nth(chosen) {
            self.pull(*node).await;
        }
    }

    async fn pull(&self, node: NodeNum) {
        let Some(address) = self.parts.directory.get(node).and_then(|e| e.mesh_address) else {
            return;
        };
        let request = PeerRequest::NodeInfo { digest: self.parts.directory.digest() };
        match self.parts.ask_at(&address, request, ANSWER_WITHIN).await {
            Ok(PeerReply::NodeInfo { infos, digest }) => {
                infos.into_iter().for_each(|info| self.store_info(info));
                self.queue_pull(digest.into_iter());
            }
            Ok(_) => log::debug!(%node, "a member sent a reply of the wrong kind"),
            Err(PeerError::Unreachable | PeerError::TimedOut) => {}
            Err(error) => log::debug!(%node, %error, "cannot get the information of a member"),
        }
    }

    fn store_info(&self, info: NodeInfo) {
        if info.stamp.node != self.identity.node && self.listed_info(&info.stamp) {
            self.parts.directory.learn(info);
        }
    }
}
