//! Membership by gossip: the driver of [`protocol::peers::gossip`](a3_protocol::peers::gossip).
//!
//! The driver feeds packets and timers to the state machine, periodically announces this node to
//! its seeds and to one known address, and fetches the other nodes' status reports (`info`). It
//! passes the members' addresses on to the mesh, their liveness to the coordinator, and both to
//! `shared::directory`.
//!
//! Invariants:
//! - Only instances in the topology are passed on. Others may gossip, but are otherwise ignored.
//! - Changes are passed on in order, because this happens under the state machine's lock.
//! - Gossip never changes the ring. It only persists addresses to try after a restart.

mod announce;
mod foreign;
mod info;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_ports::metrics::{self, Counter, DIRECTIONS, Gauge};
use a3_ports::{InfoVersion, NodeInfo, PeerRequest};
use a3_protocol::peers::gossip::{Effects, GossipId, Membership, State, Timer};
use a3_types::limits::GOSSIP_PACKET_BYTES_MAX;
use a3_types::{Identity, Member, NodeNum};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::parts::NodeParts;
use crate::shared::directory::Liveness;
use crate::shared::event_log::EventKind;

/// A member that gossip has not reported after this many intervals counts as down.
const UNSEEN_INTERVALS_BEFORE_DOWN: u32 = 10;
/// How many packets may be in flight. Further packets are dropped: gossip tolerates loss.
const CONCURRENT_PACKETS: usize = 512;
/// How long a stopping node waits for its leave messages to be delivered.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

metrics::table! {
    GOSSIP_MEMBERS: Gauge = "a3_gossip_members",
        "Number of cluster members, by gossip state.", state: &["alive", "suspect", "down"];
    GOSSIP_PACKETS: Counter = "a3_gossip_packets_total",
        "Gossip packets sent or received, by direction.", direction: DIRECTIONS;
    GOSSIP_REJECTED: Counter = "a3_gossip_packets_rejected_total",
        "Gossip packets rejected because they were invalid or addressed to another node.";
    GOSSIP_RENEWALS: Counter = "a3_gossip_renewals_total",
        "Number of times that peers wrongly declared this node down.";
}

/// Builds this node's status report with the given version. Must not block or call into [`Gossip`].
pub(crate) type BuildOwnInfoFn = Box<dyn Fn(InfoVersion) -> NodeInfo + Send + Sync>;

struct GossipState {
    membership: Membership,
    timers: BTreeMap<(Instant, u64), Timer>,
    /// Breaks ties between timers that are due at the same instant.
    timer_sequence: u64,
    /// Set by [`Gossip::leave`] so that later packets are ignored. Handling one would make the
    /// state machine rejoin the cluster.
    has_left: bool,
    /// The members that gossip has not seen yet, and when we started waiting for each.
    unseen_members: BTreeMap<NodeNum, Instant>,
}

impl GossipState {
    fn schedule_timer(&mut self, deadline: Instant, timer: Timer) {
        self.timer_sequence += 1;
        self.timers.insert((deadline, self.timer_sequence), timer);
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.timers.keys().next().map(|(deadline, _)| *deadline)
    }

    fn pop_due_timer(&mut self) -> Option<Timer> {
        if self.next_deadline()? > Instant::now() {
            return None;
        }
        self.timers.pop_first().map(|(_, timer)| timer)
    }
}

pub(crate) struct Gossip {
    parts: NodeParts,
    identity: Identity,
    build_own_info: BuildOwnInfoFn,
    machine: Mutex<GossipState>,
    published_info: Mutex<Option<info::PublishedInfo>>,
    /// Whether any member's address has changed since we last saved the addresses.
    addresses_changed: AtomicBool,
    /// The nodes to fetch status reports from. If a version is given, the fetch is skipped once we
    /// have that version.
    pull_queue: Mutex<BTreeMap<NodeNum, Option<InfoVersion>>>,
    timer_added: Notify,
    pull_queued: Notify,
    last_refresh: Mutex<Option<Instant>>,
    /// Counts the packets in flight through its reference count: each packet holds a clone.
    packets_in_flight: Arc<()>,
    foreign_addresses: Arc<foreign::ForeignAddresses>,
    gauges: [(Liveness, Gauge); 3],
    packets_sent: Counter,
    packets_received: Counter,
    packets_rejected: Counter,
    identity_renewals: Counter,
}

impl Gossip {
    /// Creates the driver, which sends no announcements until [`Self::start`] is called.
    pub(crate) fn new(parts: &NodeParts, own_info: BuildOwnInfoFn) -> Arc<Self> {
        let identity = parts.store.identity();
        let options = &parts.options;
        let me = GossipId {
            node: identity.node,
            instance: identity.instance,
            generation: identity.generation,
            renewal: 0,
            address: options.mesh_address.as_str().into(),
        };
        let membership = Membership::new(me, options.gossip_interval, 1, parts.entropy.u64());

        let gauge = |liveness: Liveness| {
            (liveness, metrics::gauge(GOSSIP_MEMBERS, &[("state", liveness.as_str())]))
        };
        let packets = |direction| metrics::counter(GOSSIP_PACKETS, &[("direction", direction)]);
        Arc::new(Self {
            identity,
            parts: parts.clone(),
            build_own_info: own_info,
            machine: Mutex::new(GossipState {
                membership,
                timers: BTreeMap::new(),
                timer_sequence: 0,
                has_left: false,
                unseen_members: BTreeMap::new(),
            }),
            published_info: Mutex::default(),
            addresses_changed: AtomicBool::new(false),
            pull_queue: Mutex::default(),
            timer_added: Notify::new(),
            pull_queued: Notify::new(),
            last_refresh: Mutex::default(),
            packets_in_flight: Arc::new(()),
            foreign_addresses: Arc::default(),
            gauges: [gauge(Liveness::Alive), gauge(Liveness::Suspect), gauge(Liveness::Down)],
            packets_sent: packets("sent"),
            packets_received: packets("received"),
            packets_rejected: metrics::counter(GOSSIP_REJECTED, &[]),
            identity_renewals: metrics::counter(GOSSIP_RENEWALS, &[]),
        })
    }

    /// Starts gossip. Requires an active topology, because there are no members without one.
    pub(crate) fn start(self: &Arc<Self>) {
        self.refresh_own_info();

        let gossip = self.clone();
        self.parts.spawn.spawn(Box::pin(async move { gossip.run().await }));
        let gossip = self.clone();
        self.parts.spawn.spawn(Box::pin(async move { gossip.pull_loop().await }));
    }

    /// Handles a packet, and returns the address of its sender.
    pub(crate) fn handle(&self, packet: &Bytes) -> Option<Arc<str>> {
        self.packets_received.increment(1);
        if packet.len() > GOSSIP_PACKET_BYTES_MAX {
            self.packets_rejected.increment(1);
            return None;
        }

        let mut sender = None;
        self.step(|membership| {
            let effects = membership.on_packet(packet);
            sender = membership.last_sender();
            effects
        });
        sender
    }

    /// Stops gossiping and tells a few members that this node is leaving. Waits for their replies
    /// for up to one gossip interval, but no longer than a second.
    pub(crate) async fn leave(&self) {
        let packets = {
            let mut machine = self.machine.lock();
            if std::mem::replace(&mut machine.has_left, true) {
                return;
            }
            machine.timers.clear();
            machine.membership.leave().packets
        };

        let sends = packets.into_iter().map(|(to, packet)| self.send(&to, packet));
        timeout(self.parts.options.gossip_interval.min(LEAVE_TIMEOUT), join_all(sends)).await.ok();
    }

    /// Feeds one event to the state machine, and carries out the resulting effects.
    fn step(&self, event: impl FnOnce(&mut Membership) -> Effects) {
        let mut machine = self.machine.lock();
        if machine.has_left {
            return;
        }
        let effects = event(&mut machine.membership);

        let now = Instant::now();
        let has_new_timers = !effects.timers.is_empty();
        for (delay, timer) in effects.timers {
            machine.schedule_timer(now + delay, timer);
        }

        if !effects.changes.is_empty() {
            for (id, state) in &effects.changes {
                self.on_member_change(&mut machine.unseen_members, id, *state);
            }
            self.update_member_gauges();
        }
        self.queue_pull(effects.news.into_iter());

        if let Some(reason) = effects.rejected {
            self.packets_rejected.increment(1);
            tracing::debug!("rejected a gossip packet: {reason}");
        }
        if effects.renewed {
            self.identity_renewals.increment(1);
            tracing::info!(
                "{} was reported as down; announcing that it is alive",
                self.identity.node
            );
        }
        if has_new_timers {
            self.timer_added.notify_one();
        }
        drop(machine);

        for (to, packet) in effects.packets {
            self.send_in_background(&to, packet);
        }
    }

    /// Sends a packet from a new task, or drops it if too many are in flight.
    fn send_in_background(&self, to: &str, packet: Bytes) {
        if Arc::strong_count(&self.packets_in_flight) > CONCURRENT_PACKETS {
            return;
        }

        let permit = self.packets_in_flight.clone();
        let send = self.send(to, packet);
        self.parts.spawn.spawn(Box::pin(async move {
            send.await;
            drop(permit);
        }));
    }

    /// Sends a packet. Losing it is not an error: the state machine notices the missing reply.
    fn send(&self, to: &str, packet: Bytes) -> impl Future<Output = ()> + Send + use<> {
        self.packets_sent.increment(1);
        let timeout = self.parts.options.gossip_interval;
        let reply = self.parts.call_address(to, PeerRequest::Gossip(packet), timeout);
        let foreign_addresses = self.foreign_addresses.clone();
        let to = to.to_owned();
        async move { foreign_addresses.record_reply(&to, &reply.await) }
    }

    /// Whether the topology lists this instance as another member.
    fn is_peer(&self, id: &GossipId) -> bool {
        id.node != self.identity.node
            && self.parts.routing.ring().is_some_and(|ring| {
                ring.topology().member(id.node).is_some_and(|member| member.instance == id.instance)
            })
    }

    /// Passes a member's new state and address on to the rest of the node.
    fn on_member_change(
        &self,
        unseen_members: &mut BTreeMap<NodeNum, Instant>,
        id: &GossipId,
        state: State,
    ) {
        if !self.is_peer(id) {
            return;
        }

        unseen_members.remove(&id.node);
        let liveness = match state {
            State::Alive => Liveness::Alive,
            State::Suspect => Liveness::Suspect,
            State::Down => Liveness::Down,
        };
        let old_entry =
            self.parts.directory.set(id.node, id.instance, id.address.clone(), liveness);

        let moved =
            old_entry.as_ref().and_then(|e| e.mesh_address.as_deref()) != Some(&*id.address);
        if moved && liveness != Liveness::Down {
            // This call rechecks the instance ID, in case the member has just been replaced.
            self.parts.routing.set_member_address(
                &*self.parts.peers,
                (id.node, id.instance),
                &id.address,
            );
        }
        if moved {
            self.addresses_changed.store(true, Ordering::Relaxed);
        }

        let previous = old_entry.as_ref().filter(|e| e.mesh_address.is_some()).map(|e| e.liveness);
        if previous != Some(liveness) {
            self.parts.health.set_liveness(id.node, liveness);
            self.log_liveness_change(id, previous, liveness, old_entry.and_then(|e| e.info));
        } else if moved {
            tracing::debug!(
                target: "a3::events",
                node = %id.node,
                address = %id.address,
                "a member's address changed"
            );
            self.parts.events.record(
                id.node,
                EventKind::Membership,
                format!("moved to {}", id.address),
            );
        }

        if liveness == Liveness::Alive {
            self.pull_if_restarted(id);
        }
    }

    /// Schedules a fetch of the member's status report if our copy is missing or predates the
    /// member's last restart.
    fn pull_if_restarted(&self, id: &GossipId) {
        let stamp = InfoVersion {
            node: id.node,
            instance: id.instance,
            generation: id.generation,
            info: 0,
        };
        if self.has_unseen_change(&stamp) {
            self.queue_pull(std::iter::once(stamp));
        }
    }

    fn log_liveness_change(
        &self,
        id: &GossipId,
        previous: Option<Liveness>,
        current: Liveness,
        info: Option<Arc<NodeInfo>>,
    ) {
        let node = id.node;
        let address = &id.address;
        let leaving = info.is_some_and(|info| info.state == a3_ports::NodeState::Draining);

        let text = match current {
            Liveness::Alive if previous == Some(Liveness::Suspect) => {
                tracing::debug!(target: "a3::events", %node, "member is responding again");
                "is responding again".to_owned()
            }
            Liveness::Alive => {
                tracing::debug!(target: "a3::events", %node, %address, "member discovered");
                format!("is up, at {address}")
            }
            Liveness::Suspect => {
                tracing::debug!(target: "a3::events", %node, "member suspected");
                "did not reply to a probe: it may be down".to_owned()
            }
            Liveness::Down if leaving => {
                tracing::debug!(target: "a3::events", %node, "member left");
                "has stopped".to_owned()
            }
            Liveness::Down => {
                tracing::debug!(target: "a3::events", %node, "member down");
                "is down".to_owned()
            }
        };
        self.parts.events.record(node, EventKind::Membership, text);
    }

    fn update_member_gauges(&self) {
        for (liveness, gauge) in &self.gauges {
            let count = self.parts.directory.count_with_liveness(self.identity.node, *liveness);
            gauge.set(count as f64);
        }
    }

    async fn run(&self) {
        let mut epoch = self.parts.routing.follow_epoch();
        self.apply_topology();
        let mut next_tick = Instant::now();
        let mut next_announcement = Instant::now();

        loop {
            self.fire_timers();

            let now = Instant::now();
            if now >= next_tick {
                next_tick = now + self.parts.options.gossip_interval;
                self.refresh_own_info();
                self.mark_unseen_as_down();
                if now >= next_announcement || self.is_isolated() {
                    self.announce();
                    self.check_unlisted_instance();
                    next_announcement = now + self.parts.with_jitter(self.announce_interval());
                }
                self.save_addresses().await;
            }

            let next_timer = self.machine.lock().next_deadline().unwrap_or(next_tick);
            tokio::select! {
                biased;
                () = epoch.changed() => self.apply_topology(),
                () = self.timer_added.notified() => {}
                () = sleep_until(next_timer.min(next_tick)) => {}
            }
        }
    }

    fn fire_timers(&self) {
        loop {
            // A `while let` would hold the lock throughout the loop body, and deadlock in `step`.
            let Some(timer) = self.machine.lock().pop_due_timer() else { return };
            self.step(|membership| membership.on_timer(timer));
        }
    }

    /// Updates the member states after a topology change, and starts a timeout for each member that
    /// gossip has not seen yet.
    fn apply_topology(&self) {
        let mut machine = self.machine.lock();
        let other_members = self.other_members();
        machine.membership.set_expected_member_count(other_members.len() + 1);

        let now = Instant::now();
        let previously_unseen = std::mem::take(&mut machine.unseen_members);
        for member in other_members.iter().filter(|member| self.gossiped_address(member).is_none())
        {
            let since = previously_unseen.get(&member.node).copied().unwrap_or(now);
            machine.unseen_members.insert(member.node, since);
        }

        // Apply every member's gossip state again, because updates about a new member were ignored
        // until the topology listed that member.
        let members: Vec<(GossipId, State)> = machine.membership.members().cloned().collect();
        for (id, state) in members {
            self.on_member_change(&mut machine.unseen_members, &id, state);
        }
        self.update_member_gauges();
        self.addresses_changed.store(true, Ordering::Relaxed);
    }

    /// Returns the address at which gossip last saw this instance.
    fn gossiped_address(&self, member: &Member) -> Option<Arc<str>> {
        let entry = self.parts.directory.get(member.node)?;
        if entry.instance == member.instance { entry.mesh_address } else { None }
    }

    fn other_members(&self) -> Vec<Member> {
        let ring = self.parts.routing.ring();
        let members = ring.iter().flat_map(|ring| ring.topology().members.iter());
        members.filter(|m| m.node != self.identity.node).cloned().collect()
    }

    /// Marks as down any member that gossip has not seen within [`UNSEEN_INTERVALS_BEFORE_DOWN`]
    /// intervals.
    fn mark_unseen_as_down(&self) {
        let limit = self.parts.options.gossip_interval * UNSEEN_INTERVALS_BEFORE_DOWN;
        let unseen_members = &mut self.machine.lock().unseen_members;
        unseen_members.retain(|node, since| {
            let is_waiting = since.elapsed() < limit;
            if !is_waiting {
                self.parts.health.set_liveness(*node, Liveness::Down);
                tracing::debug!(target: "a3::events", %node, "member not seen since startup");
                self.parts.events.record(
                    *node,
                    EventKind::Membership,
                    "has not been seen since this node started, and is considered down",
                );
            }
            is_waiting
        });
    }

    fn is_isolated(&self) -> bool {
        let count =
            |liveness| self.parts.directory.count_with_liveness(self.identity.node, liveness);
        count(Liveness::Alive) + count(Liveness::Suspect) == 0
    }
}
