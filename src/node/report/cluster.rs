//! Reports on the cluster from in-memory state. Only [`Node::confirmed_health`] sends requests.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::NodeState;
use a3_protocol::peers::service::{ServiceLevel, can_serve_conditional_writes, can_serve_writes};
use a3_protocol::topology::recovery;
use a3_protocol::topology::ring::{Ring, SlotHealth};
use a3_types::{Hlc, Key, Level, Member, NodeNum, Slot};

use crate::Node;
use crate::member_states::MemberStates;
use crate::report::{
    ClusterHealth, ClusterView, HealthView, HintsView, MemberView, PlacementView, RingView,
};
use crate::shared::directory::Liveness;
use crate::shared::event_log::{Event, EventKind};

/// How long a member has to confirm its state. This is well within the timeout of `a3 health`.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

impl Node {
    /// Returns the members as this node sees them, or `None` if it has no topology yet.
    pub fn cluster(&self) -> Option<ClusterView> {
        let ring = self.parts.routing.ring()?;
        let topology = ring.topology();
        Some(ClusterView {
            asked: self.identity.node,
            cluster_id: topology.cluster_id,
            epoch: topology.epoch,
            rf: topology.rf,
            features: topology.features,
            features_supported: self.parts.options.features,
            features_max: self.parts.options.features_max,
            members: topology.members.iter().map(|m| self.member_view(&ring, m)).collect(),
        })
    }

    fn member_view(&self, ring: &Ring, member: &Member) -> MemberView {
        let node = member.node;
        let gossiped = self.parts.directory.info(node);
        // The status report that we last published may be seconds old, so build a fresh one.
        let info = if node == self.identity.node {
            gossiped.map(|info| Arc::new(self.self_report.node_info(info.stamp)))
        } else {
            gossiped
        };

        let slots =
            Slot::all().filter(|s| ring.topology().home_replicas(*s).contains(&node)).count();
        let hints_owed = self.count_hints(&ring.topology().members, |target| target == node);

        MemberView {
            node,
            instance: member.instance,
            liveness: self.parts.health.liveness(node),
            reachable: self.parts.health.is_reachable(node),
            round_trip_ms: self.parts.health.round_trip(node).ms(),
            sicknesses: self.parts.health.view().degradations(node).collect(),
            slots,
            mesh_address: info
                .as_ref()
                .map_or_else(|| member.mesh_address.clone(), |info| info.mesh_address.clone()),
            http_address: info
                .as_ref()
                .map_or_else(|| member.http_address.clone(), |info| info.http_address.clone()),
            zone: member.zone.clone(),
            weight: member.weight,
            info: info.as_deref().cloned(),
            hints_owed,
        }
    }

    /// Like [`Self::health`], but first fetches the current state of each reachable peer that
    /// gossip reports as down or not ready, since that report may be outdated.
    pub async fn confirmed_health(&self) -> Option<HealthView> {
        let parts = &self.parts;
        let topology = parts.routing.topology()?;
        let in_doubt = topology
            .members
            .iter()
            .filter(|member| member.node != parts.me && parts.health.is_reachable(member.node))
            .filter(|member| {
                parts.reported_state(member) != Some(NodeState::Serving)
                    || parts.directory.liveness(member.node) == Liveness::Down
            })
            .collect();

        parts.refresh_states(in_doubt, CONFIRM_TIMEOUT).await;
        self.health()
    }

    /// Returns whether the cluster can serve requests, judged by the members that are ready and
    /// that this node can reach. Returns `None` if it has no topology yet.
    pub fn health(&self) -> Option<HealthView> {
        let ring = self.parts.routing.ring()?;
        let members = &ring.topology().members;
        let MemberStates { down, not_ready } =
            self.parts.member_states(members, |node| !self.parts.health.is_reachable(node));
        let serves = |node: NodeNum| !down.contains(&node) && !not_ready.contains(&node);

        let slots = SlotCounts::from_ring(&ring, serves);
        let health_view = self.parts.health.view();

        // Distinguish what each member can do eventually from what it can do within the request
        // timeout, because a slow member may reply too late.
        let limit = |node| {
            if serves(node) { ServiceLevel::StoresHints } else { ServiceLevel::Unavailable }
        };
        let eventual_ability = |node| ServiceLevel::for_node(node, &health_view).min(limit(node));
        let timely_ability =
            |node| ServiceLevel::for_node_unless_slow(node, &health_view).min(limit(node));

        let placements = || Slot::all().map(|slot| ring.placement(slot));
        let slots_without_writes =
            placements().filter(|p| !can_serve_writes(p, timely_ability)).count();
        let slots_without_conditions =
            placements().filter(|p| !can_serve_conditional_writes(p, timely_ability)).count();
        let slots_uncovered =
            placements().filter(|p| !p.established_group().overlaps_every_quorum(serves)).count();

        let health = if slots.fully_available == Slot::COUNT && health_view.degraded().is_empty() {
            ClusterHealth::Healthy
        } else if placements().all(|placement| can_serve_writes(placement, eventual_ability)) {
            ClusterHealth::Degraded
        } else {
            ClusterHealth::Unavailable
        };

        let rf = usize::from(ring.topology().rf);
        let live_owners = ring.topology().slot_owners().filter(|m| !down.contains(&m.node)).count();
        Some(HealthView {
            health,
            slots_full: slots.fully_available,
            slots_at_quorum: slots.fully_available + slots.quorum_only,
            slots_unavailable: slots.unavailable,
            slots_without_replicas: placements().filter(|p| !p.meets(Level::One, serves)).count(),
            slots_total: Slot::COUNT,
            slots_uncovered,
            needs_recovery: recovery::is_needed_if_members_lost(ring.topology(), &down, &not_ready),
            can_shrink: rf > 1 && live_owners >= rf,
            members_down: down,
            members_not_ready: not_ready,
            hints_pending: self.count_hints(members, |_| true),
            slots_without_writes,
            slots_without_conditions,
            picture: health_view,
        })
    }

    /// Counts the undelivered hints for the matching targets, both on this node and, according to
    /// their latest reports, on the other members.
    fn count_hints(&self, members: &[Member], is_target: impl Fn(NodeNum) -> bool) -> u64 {
        let mut total = 0;
        for (target, totals) in self.parts.store.hint_totals() {
            if is_target(target) {
                total += totals.count;
            }
        }

        let peers = members.iter().filter(|member| member.node != self.identity.node);
        for info in peers.filter_map(|member| self.parts.directory.info(member.node)) {
            let hints = info.hints.iter().filter(|(target, ..)| is_target(*target));
            total += hints.map(|(_, count, _)| count).sum::<u64>();
        }
        total
    }

    /// Returns the ring, or `None` if this node has no topology yet.
    pub fn ring(&self) -> Option<RingView> {
        Some(RingView { topology: Arc::clone(self.parts.routing.ring()?.topology()) })
    }

    /// Returns a key's replicas, or `None` if this node has no topology yet.
    pub fn placement(&self, key: &Key) -> Option<PlacementView> {
        let ring = self.parts.routing.ring()?;
        let token = ring.token(key);
        let placement = ring.placement(token.slot());
        let home_replicas = placement.home_replicas().to_vec();
        let mut group_fallbacks: Vec<NodeNum> =
            placement.groups().filter_map(|group| group.fallback).collect();
        group_fallbacks.dedup();

        // A member that joins or leaves is a fallback only if it belongs to one of the groups.
        let mut fallbacks = placement.fallbacks.clone();
        for node in &group_fallbacks {
            if !fallbacks.contains(node) && !placement.is_home(*node) {
                fallbacks.push(*node);
            }
        }
        let preference_list = home_replicas.iter().chain(&fallbacks);

        Some(PlacementView {
            key: key.clone(),
            token,
            slot: token.slot(),
            reachable: preference_list
                .copied()
                .filter(|n| self.parts.health.is_reachable(*n))
                .collect(),
            fallbacks,
            group_fallbacks,
            home_replicas,
        })
    }

    pub fn hints(&self) -> HintsView {
        HintsView { asked: self.identity.node, targets: self.parts.store.hint_totals() }
    }

    /// Returns the events numbered above `after`, oldest first. Pass 0 for all retained events.
    pub fn events(&self, after: u64) -> Vec<Event> {
        self.parts.events.events_after(after)
    }

    /// Logs an event about this node.
    pub(crate) fn record_event(&self, text: &str) {
        self.parts.events.record(self.identity.node, EventKind::Membership, text);
    }

    /// Returns this node's wall clock, in Unix milliseconds.
    pub fn wall_ms(&self) -> u64 {
        self.parts.clock.wall_ms()
    }

    /// Returns the median of the members' clocks, in Unix milliseconds.
    pub fn cluster_time_ms(&self) -> u64 {
        self.parts.clock.median_time().later.ms()
    }

    /// Returns a lower bound on the current time, in Unix milliseconds.
    pub fn now_lower_bound_ms(&self) -> u64 {
        self.parts.clock.conservative_now_ms()
    }

    /// Returns a timestamp that the hybrid clock had reached at the given Unix second.
    pub fn timestamp_at(&self, second: u64) -> Hlc {
        self.parts.clock.timestamp_at(second)
    }

    pub fn state(&self) -> NodeState {
        self.self_report.state()
    }

    /// Whether the cluster has removed this node, or has replaced it with another instance.
    pub fn has_left(&self) -> bool {
        self.parts.routing.epoch_if_not_member(self.identity.node, self.identity.instance).is_some()
    }

    /// Whether the node is shutting down, for whatever reason.
    pub fn is_stopping(&self) -> bool {
        self.self_report.is_stopping()
    }

    /// Whether the node is still serving but wants its clients to switch to other nodes, because it
    /// will stop or leave the cluster after its drain time.
    pub fn is_draining(&self) -> bool {
        self.self_report.is_draining()
    }

    /// Fetches fresh status reports from the members. Call this while an operator is viewing the
    /// member list.
    pub fn refresh_members(&self) {
        self.gossip.refresh_members();
    }
}

/// The number of slots at each level of availability.
#[derive(Default)]
struct SlotCounts {
    fully_available: usize,
    quorum_only: usize,
    unavailable: usize,
}

impl SlotCounts {
    fn from_ring(ring: &Ring, serves: impl Fn(NodeNum) -> bool) -> Self {
        let mut counts = Self::default();
        for slot in Slot::all() {
            match ring.placement(slot).health(&serves) {
                SlotHealth::Full => counts.fully_available += 1,
                SlotHealth::Quorum => counts.quorum_only += 1,
                SlotHealth::SloppyQuorum => {}
                SlotHealth::Lost => counts.unavailable += 1,
            }
        }
        counts
    }
}
