//! Tracks whether each peer is reachable, based on gossip, connection state and recent replies.
//!
//! A single lock covers all peers. It is held for only a few nanoseconds, so per-peer locks would
//! cost more than they save.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::Peers;
use a3_protocol::peers::health::{PeerHealth, Reachability};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::patience::{Silence, SilenceDetector};
use a3_protocol::peers::round_trip::RoundTrip;
use a3_types::{Degradation, NodeNum};
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep};

use crate::shared::directory::Liveness;
use crate::shared::event_log::{EventKind, EventLog};
use crate::shared::latest::{Follower, Latest};

/// How often [`PeerHealthTable::wait_until_reachable`] polls.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The health of all peers, shared by all drivers and views. This node itself is always reachable.
pub struct PeerHealthTable {
    me: NodeNum,
    peers: Arc<dyn Peers>,
    events: Arc<EventLog>,
    started_at: Instant,
    entries: Mutex<BTreeMap<NodeNum, PeerEntry>>,
    /// How many times each peer has become reachable again.
    recovery_counts: Latest<BTreeMap<NodeNum, u64>>,
    health_view: RwLock<Arc<ClusterHealthView>>,
    /// Whether this node's disk is frozen. Copied out of the health view, because every write
    /// checks it.
    is_disk_frozen: AtomicBool,
    /// The shortest request timeout among the reachable peers, in microseconds.
    shortest_timeout_us: AtomicU64,
    /// When another node last called this one, in microseconds since `started_at`.
    last_call_us: AtomicU64,
}

#[derive(Default)]
struct PeerEntry {
    health: PeerHealth,
    silence: SilenceDetector,
    /// `None` until gossip reports the peer.
    liveness: Option<Liveness>,
    /// When gossip stopped reporting the peer as alive.
    missing_since: Option<Instant>,
    /// Why the peer's release cannot exchange data with this node, if that is so.
    why_outdated: Option<String>,
}

impl PeerHealthTable {
    pub fn new(peers: Arc<dyn Peers>, me: NodeNum, events: Arc<EventLog>) -> Arc<Self> {
        Arc::new(Self {
            me,
            peers,
            events,
            started_at: Instant::now(),
            entries: Mutex::default(),
            recovery_counts: Latest::default(),
            health_view: RwLock::new(Arc::new(ClusterHealthView::new(me))),
            is_disk_frozen: AtomicBool::new(false),
            shortest_timeout_us: AtomicU64::new(PeerHealth::default().timeout().as_micros() as u64),
            last_call_us: AtomicU64::new(0),
        })
    }

    /// Returns whether it is currently worth sending requests to `node`.
    pub fn reachability(&self, node: NodeNum) -> Reachability {
        if node == self.me {
            return Reachability::Reachable;
        }
        if !self.peers.is_connected(node) {
            return Reachability::Disconnected;
        }

        match self.entries.lock().get(&node) {
            Some(entry) if entry.why_outdated.is_some() => Reachability::Disconnected,
            Some(entry) => entry.health.reachability(),
            None => PeerHealth::default().reachability(),
        }
    }

    pub(crate) fn why_outdated(&self, node: NodeNum) -> Option<String> {
        self.entries.lock().get(&node)?.why_outdated.clone()
    }

    /// Notes why the peer is outdated, or that it is not. Returns whether that has changed.
    pub(crate) fn set_outdated(&self, node: NodeNum, reason: Option<String>) -> bool {
        let mut entries = self.entries.lock();
        let entry = entries.entry(node).or_default();
        let has_changed = entry.why_outdated != reason;
        entry.why_outdated = reason;
        has_changed
    }

    fn with_peer<T>(&self, node: NodeNum, read: impl FnOnce(&PeerHealth) -> T) -> T {
        match self.entries.lock().get(&node) {
            Some(entry) => read(&entry.health),
            None => read(&PeerHealth::default()),
        }
    }

    /// Whether the node replies, however slowly.
    pub fn is_reachable(&self, node: NodeNum) -> bool {
        matches!(self.reachability(node), Reachability::Reachable | Reachability::Slow)
    }

    /// Waits until the node is reachable or the deadline passes. After a node comes back, it takes
    /// a second or two to be considered reachable.
    pub(crate) async fn wait_until_reachable(&self, node: NodeNum, deadline: Instant) {
        while !self.is_reachable(node) && Instant::now() < deadline {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the longest that any request waits for `node`: four times its typical p99 latency,
    /// clamped to between 50 ms and 1 s.
    pub fn timeout(&self, node: NodeNum) -> Duration {
        self.with_peer(node, PeerHealth::timeout)
    }

    /// Returns how long a request with this deadline waits for `node` before also asking another.
    pub(crate) fn timeout_before(&self, node: NodeNum, deadline: Instant) -> Duration {
        let time_left = deadline.saturating_duration_since(Instant::now());
        self.with_peer(node, |peer| peer.timeout_within(time_left))
    }

    /// Returns how long a read waits for `node` before also asking another home replica.
    pub fn hedged_read_timeout(&self, node: NodeNum) -> Duration {
        let shortest = Duration::from_micros(self.shortest_timeout_us.load(Ordering::Relaxed));
        self.with_peer(node, |peer| peer.hedged_read_timeout(shortest))
    }

    /// Returns the health of all members, as of the monitor's last check.
    pub fn view(&self) -> Arc<ClusterHealthView> {
        Arc::clone(&self.health_view.read())
    }

    /// Whether a member reports that it has no space for values.
    pub(crate) fn has_full_disk(&self, node: NodeNum) -> bool {
        self.health_view.read().has_degradation(node, Degradation::DiskFull)
    }

    /// Whether writes to this node's disk are hanging.
    pub(crate) fn is_own_disk_frozen(&self) -> bool {
        self.is_disk_frozen.load(Ordering::Relaxed)
    }

    /// Replaces the health view. `peers` are the other members that are reachable.
    pub(crate) fn set_view(&self, view: ClusterHealthView, peers: &[NodeNum]) {
        for (node, entry) in self.entries.lock().iter_mut() {
            entry.health.set_slow(view.has_degradation(*node, Degradation::Slow));
        }
        if let Some(shortest) = peers.iter().map(|node| self.timeout(*node)).min() {
            self.shortest_timeout_us.store(shortest.as_micros() as u64, Ordering::Relaxed);
        }

        self.is_disk_frozen
            .store(view.has_degradation(self.me, Degradation::DiskFrozen), Ordering::Relaxed);
        *self.health_view.write() = Arc::new(view);
    }

    pub fn round_trip(&self, node: NodeNum) -> RoundTrip {
        self.with_peer(node, |peer| *peer.round_trip())
    }

    /// Whether the node's health is uncertain, so that it should be probed more often.
    pub fn needs_more_probes(&self, node: NodeNum) -> bool {
        self.with_peer(node, PeerHealth::needs_more_probes)
    }

    /// Whether a request that has outlasted its timeout should stop waiting for the node's disk.
    pub(crate) fn is_silent(&self, node: NodeNum) -> bool {
        self.silence_of(node).is_some()
    }

    /// Returns why the node is silent, or `None` if it is not.
    pub(crate) fn silence_of(&self, node: NodeNum) -> Option<Silence> {
        let now = self.started_at.elapsed();
        let detector = self.with_silence(node, |detector| *detector);
        // Only the view knows about this node's own disk.
        let is_known_as_frozen = self.view().has_degradation(node, Degradation::DiskFrozen);

        if detector.ignores_probes(now) {
            Some(Silence::IgnoredProbes)
        } else if !self.peers.is_connected(node) {
            Some(Silence::Disconnected)
        } else if is_known_as_frozen || detector.is_silent(now) {
            Some(Silence::FrozenDisk)
        } else {
            None
        }
    }

    /// Returns the silent ones among these nodes, in order and once each.
    pub(crate) fn silent_among(
        &self,
        nodes: impl Iterator<Item = NodeNum>,
    ) -> Vec<(NodeNum, Silence)> {
        let nodes = BTreeSet::from_iter(nodes);
        nodes.into_iter().filter_map(|node| Some((node, self.silence_of(node)?))).collect()
    }

    /// Like [`Self::is_silent`], but for a reply that the node can send without its disk.
    pub(crate) fn ignores_probes(&self, node: NodeNum) -> bool {
        self.with_silence(node, |silence| silence.ignores_probes(self.started_at.elapsed()))
    }

    fn with_silence<T>(&self, node: NodeNum, use_it: impl FnOnce(&mut SilenceDetector) -> T) -> T {
        use_it(&mut self.entries.lock().entry(node).or_default().silence)
    }

    /// Has the node probed often for a while, to learn quickly whether it is silent.
    pub(crate) fn request_probes(&self, node: NodeNum) {
        self.entries.lock().entry(node).or_default().health.request_probes();
    }

    pub(crate) fn on_probe_sent(&self, node: NodeNum) {
        self.with_silence(node, |silence| silence.on_probe_sent(self.started_at.elapsed()));
    }

    /// Records what a probe's reply says about the node's disk.
    pub(crate) fn set_disk_frozen(&self, node: NodeNum, is_frozen: bool) {
        self.with_silence(node, |silence| silence.set_disk_frozen(is_frozen));
    }

    /// Records a probe's round-trip time, or `None` if there was no reply.
    pub fn on_probe(&self, node: NodeNum, latency: Option<Duration>) {
        self.update(node, |entry| {
            entry.silence.on_probe(latency);
            entry.health.on_probe(latency.map(|latency| latency.as_millis() as u32))
        });
    }

    /// Records that another node has called this one.
    pub(crate) fn on_call(&self) {
        self.last_call_us.store(self.now_us(), Ordering::Relaxed);
    }

    pub(crate) fn since_last_call(&self) -> Duration {
        let last_us = self.last_call_us.load(Ordering::Relaxed);
        Duration::from_micros(self.now_us().saturating_sub(last_us))
    }

    /// Records a reply's latency. Late replies and refusals count too.
    pub fn on_reply(&self, node: NodeNum, latency: Duration) {
        self.update(node, |entry| {
            entry.silence.on_reply();
            entry.health.on_reply(latency.as_micros() as u64)
        });
    }

    /// Records a reply whose latency was not measured.
    pub fn on_untimed_reply(&self, node: NodeNum) {
        self.update(node, |entry| entry.health.on_untimed_reply());
    }

    /// Applies `update` to the health entry of `node`. The closure returns whether `node` has
    /// become reachable again. The local node has an entry too, which tracks the latency of its
    /// disk.
    fn update(&self, node: NodeNum, update: impl FnOnce(&mut PeerEntry) -> bool) {
        let has_recovered = update(self.entries.lock().entry(node).or_default());
        if has_recovered {
            tracing::info!(%node, "a member is replying to requests again");
            self.events.record(node, EventKind::Membership, "is replying to requests again");
            self.record_recovery(node);
        }
    }

    /// Records that the node did not reply within its timeout.
    pub fn on_timeout(&self, node: NodeNum) {
        if node == self.me {
            return;
        }

        let now_us = self.now_us();
        if self.entries.lock().entry(node).or_default().health.on_timeout(now_us) {
            tracing::warn!(
                %node,
                "a member is not replying to requests; using fallbacks instead"
            );
            self.events.record(
                node,
                EventKind::Membership,
                "is not replying to requests, so fallbacks are used instead",
            );
        }
    }

    /// Sets the liveness that gossip reports.
    pub(crate) fn set_liveness(&self, node: NodeNum, liveness: Liveness) {
        // If no peer can reach this node, it receives no gossip and would consider everyone down.
        // In that case, rely on replies alone.
        let is_down = liveness == Liveness::Down
            && !self.view().has_degradation(self.me, Degradation::UnreachableFromPeers);

        let mut entries = self.entries.lock();
        let entry = entries.entry(node).or_default();
        entry.liveness = Some(liveness);
        if liveness == Liveness::Alive {
            entry.missing_since = None;
        } else {
            entry.missing_since.get_or_insert_with(Instant::now);
        }
        let has_recovered = entry.health.set_down(is_down);
        drop(entries);

        if has_recovered {
            self.record_recovery(node);
        }
    }

    /// Returns the liveness that gossip reports, or `Suspect` if it never reported the node.
    pub fn liveness(&self, node: NodeNum) -> Liveness {
        if node == self.me {
            return Liveness::Alive;
        }
        self.entries.lock().get(&node).and_then(|entry| entry.liveness).unwrap_or(Liveness::Suspect)
    }

    /// Returns how long the node has been missing, if gossip reports it as down.
    pub fn downtime(&self, node: NodeNum) -> Option<Duration> {
        let entries = self.entries.lock();
        let entry = entries.get(&node).filter(|entry| entry.liveness == Some(Liveness::Down))?;
        entry.missing_since.map(|since| since.elapsed())
    }

    /// Subscribes to the number of times that each node has become reachable again.
    pub(crate) fn follow_recoveries(&self) -> Follower<BTreeMap<NodeNum, u64>> {
        self.recovery_counts.follow()
    }

    fn record_recovery(&self, node: NodeNum) {
        self.recovery_counts.modify(|returns| *returns.entry(node).or_default() += 1);
    }

    fn now_us(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }
}

#[cfg(test)]
mod tests {
    use a3_ports::PeerError;
    use futures_util::FutureExt as _;

    use super::*;
    use crate::testing::fakes::{FakePeers, events};

    const ME: NodeNum = NodeNum(1);
    const OTHER: NodeNum = NodeNum(2);

    fn world() -> (Arc<FakePeers>, Arc<PeerHealthTable>) {
        let peers = FakePeers::new();
        peers.set(OTHER, |_| Err(PeerError::TimedOut));
        (Arc::clone(&peers), PeerHealthTable::new(peers, ME, events()))
    }

    #[tokio::test(start_paused = true)]
    async fn peer_is_unreachable_when_disconnected_down_or_timing_out() {
        let (peers, health) = world();
        let mut returns = health.follow_recoveries();
        assert_eq!(health.reachability(OTHER), Reachability::Reachable);
        assert_eq!(health.liveness(OTHER), Liveness::Suspect);

        peers.remove(OTHER);
        assert_eq!(health.reachability(OTHER), Reachability::Disconnected);
        assert!(!health.is_reachable(OTHER));
        peers.set(OTHER, |_| Err(PeerError::TimedOut));

        health.set_liveness(OTHER, Liveness::Down);
        assert_eq!(health.reachability(OTHER), Reachability::LastResort);
        assert!(!health.is_reachable(OTHER));
        assert!(returns.changed().now_or_never().is_none());
        health.set_liveness(OTHER, Liveness::Alive);
        assert!(returns.changed().now_or_never().is_some());

        for _ in 0..3 {
            assert_eq!(health.reachability(OTHER), Reachability::Reachable);
            sleep(health.timeout(OTHER)).await;
            health.on_timeout(OTHER);
        }
        assert_eq!(health.reachability(OTHER), Reachability::LastResort);
        health.on_reply(OTHER, Duration::from_millis(1));
        assert_eq!(health.reachability(OTHER), Reachability::Reachable);
        assert!(returns.changed().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_when_the_node_returns_or_at_the_deadline() {
        let (peers, health) = world();
        peers.remove(OTHER);
        let started_at = Instant::now();
        let deadline = started_at + Duration::from_secs(5);

        let returning = async {
            sleep(Duration::from_secs(1)).await;
            peers.set(OTHER, |_| Err(PeerError::TimedOut));
        };
        tokio::join!(health.wait_until_reachable(OTHER, deadline), returning);
        assert!(health.is_reachable(OTHER));
        assert!(started_at.elapsed() < Duration::from_secs(2));

        peers.remove(OTHER);
        health.wait_until_reachable(OTHER, deadline).await;
        assert!(Instant::now() >= deadline);
    }

    #[tokio::test(start_paused = true)]
    async fn own_node_is_always_reachable() {
        let (_, health) = world();
        for _ in 0..5 {
            health.on_timeout(ME);
            sleep(Duration::from_secs(1)).await;
        }
        health.set_liveness(ME, Liveness::Down);

        assert_eq!(health.reachability(ME), Reachability::Reachable);
        assert_eq!(health.liveness(ME), Liveness::Alive);
        assert!(health.is_reachable(ME));
    }

    #[tokio::test(start_paused = true)]
    async fn own_timeout_grows_with_a_slow_disk() {
        let (_, health) = world();
        for _ in 0..1_000 {
            health.on_reply(ME, Duration::from_millis(100));
        }
        assert!(health.timeout(ME) >= Duration::from_millis(300));
    }
}
