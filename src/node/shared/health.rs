//! The reachability of each peer, from gossip, the mesh's connections and the peers' replies.
//!
//! One lock covers all peers. Each use takes a few nanoseconds, less than a lock for each peer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::Peers;
use a3_protocol::peers::health::{PeerHealth, Reachability};
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep};

use crate::shared::directory::Liveness;
use crate::shared::event_log::{EventKind, EventLog};
use crate::shared::latest::{Follower, Latest};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::round_trip::RoundTrip;
use a3_types::{Degradation, NodeNum};

/// Users select these lines by this name, which releases have had.
const LOG_TARGET: &str = "a3::node::peers::health";

/// How often a wait checks whether a node is reachable.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The health of all peers, shared by all drivers and views. This node itself is always reachable.
pub struct PeerHealthTable {
    me: NodeNum,
    peers: Arc<dyn Peers>,
    events: Arc<EventLog>,
    started: Instant,
    known: Mutex<BTreeMap<NodeNum, PeerEntry>>,
    returned: Latest<BTreeMap<NodeNum, u64>>,
    view: RwLock<Arc<ClusterHealthView>>,
    /// Whether the disk of this node is frozen. Every write looks at this part of the health view.
    is_frozen: AtomicBool,
    /// The shortest timeout of all other members, in microseconds.
    least_timeout_us: AtomicU64,
    /// When another node last called this one, in microseconds since `started`.
    last_call_us: AtomicU64,
}

#[derive(Default)]
struct PeerEntry {
    health: PeerHealth,
    /// `None` until gossip reports the peer.
    liveness: Option<Liveness>,
    /// When gossip stopped reporting the peer as alive.
    missing_since: Option<Instant>,
}

impl PeerHealthTable {
    pub fn new(peers: Arc<dyn Peers>, me: NodeNum, events: Arc<EventLog>) -> Arc<Self> {
        let (started, returned) = (Instant::now(), Latest::default());
        Arc::new(Self {
            me,
            peers,
            events,
            started,
            known: Mutex::default(),
            returned,
            view: RwLock::new(Arc::new(ClusterHealthView::new(me))),
            is_frozen: AtomicBool::new(false),
            least_timeout_us: AtomicU64::new(PeerHealth::default().timeout().as_micros() as u64),
            last_call_us: AtomicU64::new(0),
        })
    }

    /// Returns whether to send a request to that node now.
    pub fn reachability(&self, node: NodeNum) -> Reachability {
        if node == self.me {
            return Reachability::Reachable;
        }
        if !self.peers.is_connected(node) {
            return Reachability::Disconnected;
        }
        self.look(node, PeerHealth::reachability)
    }

    fn look<T>(&self, node: NodeNum, at: impl FnOnce(&PeerHealth) -> T) -> T {
        match self.known.lock().get(&node) {
            Some(entry) => at(&entry.health),
            None => at(&PeerHealth::default()),
        }
    }

    /// Whether the node replies, however slowly.
    pub fn is_reachable(&self, node: NodeNum) -> bool {
        matches!(self.reachability(node), Reachability::Reachable | Reachability::Slow)
    }

    /// Waits until the node is reachable, but not beyond the deadline. A node that returns is
    /// reachable a second or two later.
    pub async fn wait_until_reachable(&self, node: NodeNum, deadline: Instant) {
        while !self.is_reachable(node) && Instant::now() < deadline {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns how long to wait for that node before a fallback is asked as well: 4 times its usual
    /// p99, at least 50 ms and at most 1 s.
    pub fn timeout(&self, node: NodeNum) -> Duration {
        self.look(node, PeerHealth::timeout)
    }

    /// Returns how long a read waits for that node before it asks another home replica as well.
    pub fn timeout_with_spare(&self, node: NodeNum) -> Duration {
        let least = Duration::from_micros(self.least_timeout_us.load(Ordering::Relaxed));
        self.look(node, |peer| peer.timeout_with_spare(least))
    }

    /// Returns the health of all members, as of the last look of the monitor.
    pub fn view(&self) -> Arc<ClusterHealthView> {
        Arc::clone(&self.view.read())
    }

    /// Whether the disk of this node does not finish its writes.
    pub fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }

    /// Replaces the health view. `peers` are the other members that are reachable.
    pub(crate) fn set_view(&self, view: ClusterHealthView, peers: &[NodeNum]) {
        for (node, entry) in self.known.lock().iter_mut() {
            entry.health.set_slow(view.has(*node, Degradation::Slow));
        }
        if let Some(least) = peers.iter().map(|node| self.timeout(*node)).min() {
            self.least_timeout_us.store(least.as_micros() as u64, Ordering::Relaxed);
        }
        self.is_frozen.store(view.has(self.me, Degradation::DiskFrozen), Ordering::Relaxed);
        *self.view.write() = Arc::new(view);
    }

    pub fn round_trip(&self, node: NodeNum) -> RoundTrip {
        self.look(node, |peer| *peer.round_trip())
    }

    /// Whether the node needs probes in quick succession.
    pub fn is_in_doubt(&self, node: NodeNum) -> bool {
        self.look(node, PeerHealth::is_in_doubt)
    }

    /// Notes the time of a probe, or that it got no reply.
    pub fn on_probe(&self, node: NodeNum, took: Option<Duration>) {
        self.note(node, |peer| peer.on_probe(took.map(|took| took.as_millis() as u32)));
    }

    /// Notes that another node has called this one.
    pub fn on_call(&self) {
        self.last_call_us.store(self.now_us(), Ordering::Relaxed);
    }

    pub(crate) fn since_last_call(&self) -> Duration {
        let last_us = self.last_call_us.load(Ordering::Relaxed);
        Duration::from_micros(self.now_us().saturating_sub(last_us))
    }

    /// Notes a reply, even a late one or a refusal.
    pub fn answered(&self, node: NodeNum, took: Duration) {
        self.note(node, |health| health.on_reply(took.as_micros() as u64));
    }

    /// Notes a reply whose latency was not measured.
    pub fn on_untimed_reply(&self, node: NodeNum) {
        self.note(node, PeerHealth::on_untimed_reply);
    }

    /// Updates the health of a node. Includes this node: its timeout follows the p99 of its own
    /// disk, although it is always reachable.
    fn note(&self, node: NodeNum, update: impl FnOnce(&mut PeerHealth) -> bool) {
        let has_returned = update(&mut self.known.lock().entry(node).or_default().health);
        if has_returned {
            tracing::info!(target: LOG_TARGET, %node, "a member replies to requests again");
            self.events.note(node, EventKind::Membership, "replies to requests again");
            self.note_return(node);
        }
    }

    /// Notes that the node did not reply within its timeout.
    pub fn on_timeout(&self, node: NodeNum) {
        if node == self.me {
            return;
        }
        let now_us = self.now_us();
        if self.known.lock().entry(node).or_default().health.on_timeout(now_us) {
            tracing::warn!(target: LOG_TARGET, %node, "a member does not reply to requests: fallbacks take its place");
            self.events.note(
                node,
                EventKind::Membership,
                "does not reply to requests: fallbacks take its place",
            );
        }
    }

    /// Sets the liveness that gossip reports.
    pub fn gossip(&self, node: NodeNum, liveness: Liveness) {
        // A node that gets no calls receives no gossip. Only replies show which peers are down.
        let is_down =
            liveness == Liveness::Down && !self.view().has(self.me, Degradation::Unreached);
        let mut known = self.known.lock();
        let entry = known.entry(node).or_default();
        entry.liveness = Some(liveness);
        entry.missing_since =
            (liveness != Liveness::Alive).then(|| entry.missing_since.unwrap_or_else(Instant::now));
        let has_returned = entry.health.set_down(is_down);
        drop(known);
        if has_returned {
            self.note_return(node);
        }
    }

    /// Returns the liveness that gossip reports, or `Suspect` if it never reported the node.
    pub fn liveness(&self, node: NodeNum) -> Liveness {
        if node == self.me {
            return Liveness::Alive;
        }
        self.known.lock().get(&node).and_then(|k| k.liveness).unwrap_or(Liveness::Suspect)
    }

    /// Returns how long the node has been missing, if gossip reports it as down.
    pub fn down_for(&self, node: NodeNum) -> Option<Duration> {
        let known = self.known.lock();
        let entry = known.get(&node).filter(|entry| entry.liveness == Some(Liveness::Down))?;
        entry.missing_since.map(|since| since.elapsed())
    }

    /// Returns how often each node has become reachable again. The follower wakes at each return.
    pub fn returns(&self) -> Follower<BTreeMap<NodeNum, u64>> {
        self.returned.follow()
    }

    fn note_return(&self, node: NodeNum) {
        self.returned.change(|returns| *returns.entry(node).or_default() += 1);
    }

    fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
impl PeerHealthTable {
    pub fn picture(&self) -> Arc<ClusterHealthView> {
        self.view()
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
        let mut returns = health.returns();
        assert_eq!(
            (health.reachability(OTHER), health.liveness(OTHER)),
            (Reachability::Reachable, Liveness::Suspect)
        );
        peers.remove(OTHER);
        assert_eq!(
            (health.reachability(OTHER), health.is_reachable(OTHER)),
            (Reachability::Disconnected, false)
        );
        peers.set(OTHER, |_| Err(PeerError::TimedOut));

        health.gossip(OTHER, Liveness::Down);
        assert_eq!(
            (health.reachability(OTHER), health.is_reachable(OTHER)),
            (Reachability::LastResort, false)
        );
        assert!(returns.changed().now_or_never().is_none());
        health.gossip(OTHER, Liveness::Alive);
        assert!(returns.changed().now_or_never().is_some());

        for _ in 0..3 {
            assert_eq!(health.reachability(OTHER), Reachability::Reachable);
            sleep(health.timeout(OTHER)).await;
            health.on_timeout(OTHER);
        }
        assert_eq!(health.reachability(OTHER), Reachability::LastResort);
        health.answered(OTHER, Duration::from_millis(1));
        assert_eq!(health.reachability(OTHER), Reachability::Reachable);
        assert!(returns.changed().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_when_the_node_returns_or_at_the_deadline() {
        let (peers, health) = world();
        peers.remove(OTHER);
        let started = Instant::now();
        let deadline = started + Duration::from_secs(5);
        let returning = async {
            sleep(Duration::from_secs(1)).await;
            peers.set(OTHER, |_| Err(PeerError::TimedOut));
        };
        tokio::join!(health.wait_until_reachable(OTHER, deadline), returning);
        assert!(health.is_reachable(OTHER) && started.elapsed() < Duration::from_secs(2));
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
        health.gossip(ME, Liveness::Down);
        assert_eq!(
            (health.reachability(ME), health.liveness(ME)),
            (Reachability::Reachable, Liveness::Alive)
        );
        assert!(health.is_reachable(ME));
    }

    #[tokio::test(start_paused = true)]
    async fn own_timeout_grows_with_a_slow_disk() {
        let (_, health) = world();
        for _ in 0..1_000 {
            health.answered(ME, Duration::from_millis(100));
        }
        assert!(health.timeout(ME) >= Duration::from_millis(300));
    }
}
