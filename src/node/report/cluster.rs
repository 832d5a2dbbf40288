//! Views of the cluster from this node's memory. Only [`Node::confirmed_health`] sends requests.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::NodeState;
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::service::{Ability, takes_conditions, takes_writes};
use a3_protocol::topology::bootstrap::list;
use a3_protocol::topology::recovery;
use a3_protocol::topology::ring::{Ring, SlotHealth};
use a3_types::{Degradation, Hlc, Key, Member, NodeNum, Slot};

use crate::Node;
use crate::member_states::MemberStates;
use crate::report::{
    Check, ClusterHealth, ClusterView, HealthView, HintsView, MemberView, PlacementView, Readiness,
    RingView,
};
use crate::shared::directory::Liveness;
use crate::shared::event_log::{Event, EventKind};

/// The name of the check that the wall clock is right.
const CLOCK: &str = "clock";
/// How long a member has to confirm its state. This is well within the timeout of `a3 health`.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

impl Node {
    /// Returns the members, as this node sees them. `None` before there is a topology.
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
            members: topology.members.iter().map(|m| self.member(&ring, m)).collect(),
        })
    }

    fn member(&self, ring: &Ring, member: &Member) -> MemberView {
        let node = member.node;
        let gossiped = self.parts.directory.info(node);
        // The last published info of this node may be seconds old.
        let info = if node == self.identity.node {
            gossiped.map(|i| Arc::new(self.self_report.info(i.stamp)))
        } else {
            gossiped
        };
        let slots =
            Slot::all().filter(|s| ring.topology().home_replicas(*s).contains(&node)).count();
        let hints_for = |kept: &[(NodeNum, u64, u64)]| {
            kept.iter().filter(|(n, ..)| *n == node).map(|(_, c, _)| c).sum::<u64>()
        };
        let others = ring.topology().members.iter().filter(|m| m.node != self.identity.node);
        let elsewhere: u64 = others
            .filter_map(|m| self.parts.directory.info(m.node))
            .map(|i| hints_for(&i.hints))
            .sum();
        let here: u64 = self
            .parts
            .store
            .hint_totals()
            .iter()
            .filter(|(n, _)| *n == node)
            .map(|(_, t)| t.count)
            .sum();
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
                .map_or_else(|| member.mesh_address.clone(), |i| i.mesh_address.clone()),
            http_address: info
                .as_ref()
                .map_or_else(|| member.http_address.clone(), |i| i.http_address.clone()),
            zone: member.zone.clone(),
            weight: member.weight,
            info: info.as_deref().cloned(),
            hints_owed: elsewhere + here,
        }
    }

    /// Like [`Self::health`], but first asks the reachable peers that are not known to be serving.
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
    /// that this node can reach. `None` before there is a topology.
    pub fn health(&self) -> Option<HealthView> {
        let ring = self.parts.routing.ring()?;
        let members = &ring.topology().members;
        let MemberStates { down, not_ready } =
            self.parts.member_states(members, |node| !self.parts.health.is_reachable(node));
        let serves = |node: NodeNum| !down.contains(&node) && !not_ready.contains(&node);

        let of = |slot: Slot| ring.placement(slot).health(serves);
        let (mut full, mut quorum, mut lost) = (0, 0, 0);
        for slot in Slot::all() {
            match of(slot) {
                SlotHealth::Full => (full, quorum) = (full + 1, quorum + 1),
                SlotHealth::Quorum => quorum += 1,
                SlotHealth::StoodIn => {}
                SlotHealth::Lost => lost += 1,
            }
        }

        let health_view = self.parts.health.view();
        let of_reachable = |ability: fn(NodeNum, &ClusterHealthView) -> Ability| {
            let health_view = &health_view;
            let ring = &ring;
            move |node| {
                if serves(node) {
                    ability(node, health_view).min(Ability::allowed(node, ring))
                } else {
                    Ability::Nothing
                }
            }
        };
        let (at_all, in_time) = (of_reachable(Ability::of), of_reachable(Ability::in_time));
        let placements = || Slot::all().map(|slot| ring.placement(slot));
        let slots_without_writes = placements().filter(|p| !takes_writes(p, in_time)).count();
        let slots_without_conditions =
            placements().filter(|p| !takes_conditions(p, in_time)).count();
        let health = if full == Slot::COUNT && health_view.degraded().is_empty() {
            ClusterHealth::Healthy
        } else if placements().all(|placement| takes_writes(placement, at_all)) {
            ClusterHealth::Degraded
        } else {
            ClusterHealth::Unavailable
        };

        let copies = usize::from(ring.topology().rf);
        Some(HealthView {
            health,
            slots_full: full,
            slots_at_quorum: quorum,
            slots_unavailable: lost,
            slots_total: Slot::COUNT,
            slots_uncovered: placements().filter(|p| !p.is_covered_by(serves)).count(),
            needs_recovery: recovery::is_needed_without(ring.topology(), &down, &not_ready),
            can_shrink: copies > 1
                && ring.topology().slot_owners().filter(|m| !down.contains(&m.node)).count()
                    >= copies,
            members_down: down,
            members_not_ready: not_ready,
            hints_pending: self.hints_pending(members),
            slots_without_writes,
            slots_without_conditions,
            picture: health_view,
        })
    }

    /// Returns the number of undelivered hints on this node and, as far as reported, on the others.
    fn hints_pending(&self, members: &[Member]) -> u64 {
        let here: u64 = self.parts.store.hint_totals().iter().map(|(_, totals)| totals.count).sum();
        let others = members.iter().map(|m| m.node).filter(|n| *n != self.identity.node);
        let reported = |node| {
            self.parts
                .directory
                .info(node)
                .map_or(0, |i| i.hints.iter().map(|(_, count, _)| count).sum())
        };
        here + others.map(reported).sum::<u64>()
    }

    /// Returns the ring. `None` before there is a topology.
    pub fn ring(&self) -> Option<RingView> {
        Some(RingView { topology: Arc::clone(self.parts.routing.ring()?.topology()) })
    }

    /// Returns the replicas of a key. `None` before there is a topology.
    pub fn placement(&self, key: &Key) -> Option<PlacementView> {
        let ring = self.parts.routing.ring()?;
        let token = ring.token(key);
        let placement = ring.placement(token.slot());
        let home_replicas = placement.home_replicas().to_vec();
        let listed = home_replicas.iter().chain(&placement.fallbacks);
        Some(PlacementView {
            key: key.clone(),
            token,
            slot: token.slot(),
            reachable: listed.copied().filter(|n| self.parts.health.is_reachable(*n)).collect(),
            fallbacks: placement.fallbacks.clone(),
            home_replicas,
        })
    }

    pub fn hints(&self) -> HintsView {
        HintsView { asked: self.identity.node, targets: self.parts.store.hint_totals() }
    }

    /// Returns this node's events after that number, oldest first. 0: all that are still kept.
    pub fn events(&self, after: u64) -> Vec<Event> {
        self.parts.events.after(after)
    }

    /// Logs an event about this node.
    pub(crate) fn note(&self, text: &str) {
        self.parts.events.note(self.identity.node, EventKind::Membership, text);
    }

    /// Returns this node's wall clock, in Unix milliseconds.
    pub fn wall_ms(&self) -> u64 {
        self.parts.clock.wall_ms()
    }

    /// Returns the median of the members' clocks, in Unix milliseconds.
    pub fn cluster_time_ms(&self) -> u64 {
        self.parts.clock.median_time().later.ms()
    }

    /// Returns a time that has surely come, in Unix milliseconds.
    pub fn present_ms(&self) -> u64 {
        self.parts.clock.present_ms()
    }

    /// Returns a timestamp that the hybrid clock had reached in that second since 1970.
    pub fn timestamp_at(&self, second: u64) -> Hlc {
        self.parts.clock.timestamp_at(second)
    }

    pub fn state(&self) -> NodeState {
        self.self_report.state()
    }

    /// Whether the node has started to stop, for whatever reason.
    pub fn is_stopping(&self) -> bool {
        self.self_report.is_stopping()
    }

    /// Whether the node still serves, but clients should turn to other nodes: it stops or leaves
    /// after its drain time.
    pub fn is_draining(&self) -> bool {
        self.self_report.is_draining()
    }

    /// Fetches new infos from the members, because a person views them now.
    pub fn refresh_members(&self) {
        self.gossip.refresh_members();
    }

    /// Returns whether the node serves clients, and what it waits for.
    pub fn readiness(&self) -> Readiness {
        let is_draining = self.self_report.state() == NodeState::Draining || self.is_draining();
        let totals = self.parts.store.totals();
        let has_topology = self.parts.routing.ring().is_some();
        let joined = has_topology && self.self_report.has_joined();
        let check = |name, ok, detail: String| Check { name, ok, detail };
        let mut checks = vec![
            match (totals.writable, self.parts.health.is_frozen()) {
                (true, false) => check("storage", true, "accepts writes".into()),
                (true, true) => {
                    check("storage", false, Degradation::DiskFrozen.describe(self.parts.me))
                }
                (false, _) => check("storage", false, "accepts no writes".into()),
            },
            check(
                "cluster",
                joined,
                match (has_topology, joined) {
                    (_, true) => format!("epoch {}", self.parts.routing.epoch()),
                    (true, false) => self.transfer.waiting().unwrap_or_else(|| {
                        "compares its clock with the clocks of the other members".into()
                    }),
                    (false, false) => {
                        self.rollback.waiting().unwrap_or_else(|| self.bootstrap.waiting())
                    }
                },
            ),
            match self.parts.clock.skewed_by_ms() {
                None => check(CLOCK, true, "agrees with the clocks of the other members".into()),
                Some(by_ms) => {
                    let side = if by_ms > 0 { "ahead of" } else { "behind" };
                    let off_s = by_ms.unsigned_abs() / 1000;
                    check(
                        CLOCK,
                        false,
                        format!(
                            "{off_s} s {side} the clocks of the other members: the node rejects writes until you correct its clock"
                        ),
                    )
                }
            },
            check("draining", !is_draining, if is_draining { "finishing" } else { "no" }.into()),
        ];
        checks.extend(joined.then(|| self.check_reached()).flatten());
        if self.parts.options.needs_tokens {
            let is_complete = self.access.is_complete();
            let detail = match is_complete {
                true => "has the list of revoked access tokens",
                false => {
                    "needs half of the members to learn which access tokens are revoked; until then only commands with CLUSTER_CA work"
                }
            };
            checks.push(check("tokens", is_complete, detail.into()));
        }
        // While it is unknown which clock is wrong, all nodes reject writes and serve reads.
        let ready = checks.iter().all(|c| c.ok || c.name == CLOCK && !self.parts.clock.is_wrong());
        // This check only explains. One member with a wrong CA must not make the others unready.
        checks.extend(self.gossip.untrusted_members().map(|detail| check("trust", false, detail)));
        Readiness { ready, checks }
    }

    /// Returns a check that fails, until the members reach this node after its start.
    fn check_reached(&self) -> Option<Check> {
        let awaited = self.callers.awaited(&self.parts);
        let (members, address) = (list(&awaited), &self.parts.options.mesh_address);
        let detail = format!(
            "waits for a connection from {members}. If this lasts, check the firewall, and that \
             {address} leads to this node (ADVERTISE_ADDR)"
        );
        (!awaited.is_empty()).then_some(Check { name: "reached", ok: false, detail })
    }
}
