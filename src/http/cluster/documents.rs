//! Converts the node's views of the cluster into REST documents.

use a3_node::report::{
    ClusterHealth, ClusterView, HealthView, HintsView, MemberView, PlacementView, RingView,
};
use a3_protocol::topology::bootstrap::format_nodes;
use a3_protocol::topology::spread::MemberShare;
use a3_types::{Degradation, NodeNum, Slot, Topology, Warning};

use super::change::change_kind;
use crate::rest::cluster::{
    ClusterBody, DegradationBody, HealthBody, HintTargetBody, HintsBody, MemberBody, PlacementBody,
    RingBody, RingChangeBody, ShareBody, SlotBody, WarningBody,
};
use crate::rest::states::HealthStatus;
use crate::rest::{encode_key, node_names};

impl From<ClusterView> for ClusterBody {
    fn from(view: ClusterView) -> Self {
        Self {
            node: view.asked.into(),
            cluster_id: view.cluster_id.to_string(),
            epoch: view.epoch.0,
            rf: view.rf,
            features: view.features.0,
            features_supported: view.features_supported.0,
            features_max: view.features_max.map(|level| level.0),
            members: view.members.into_iter().map(MemberBody::from).collect(),
        }
    }
}

impl From<MemberView> for MemberBody {
    fn from(view: MemberView) -> Self {
        let member = Self {
            id: view.node.into(),
            instance: view.instance.to_string(),
            liveness: view.liveness.as_str().into(),
            reachable: view.reachable,
            round_trip_ms: view.round_trip_ms,
            sick: view
                .sicknesses
                .iter()
                .map(|degradation| degradation.as_str().to_owned())
                .collect(),
            slots: view.slots,
            hints_owed: view.hints_owed,
            mesh_address: view.mesh_address,
            http_address: view.http_address,
            zone: view.zone,
            weight: view.weight,
            ..Self::default()
        };

        match &view.info {
            Some(info) => member.with_info(info),
            None => member,
        }
    }
}

impl From<HealthView> for HealthBody {
    fn from(view: HealthView) -> Self {
        let status = match view.health {
            ClusterHealth::Healthy => HealthStatus::Healthy,
            ClusterHealth::Degraded => HealthStatus::Degraded,
            ClusterHealth::Unavailable => HealthStatus::Unavailable,
        };

        // Choose the command that the operator should run if the members that are down turn out to
        // have lost their disks.
        let if_lost = match view.members_down.len() {
            0 => None,
            _ if view.needs_recovery => Some("recover"),
            1 if view.can_shrink => Some("leave"),
            _ => Some("replace"),
        };

        let degradations = view.picture.degraded();
        Self {
            sick: degradations
                .iter()
                .map(|&(node, degradation)| degradation_body(&view, node, degradation))
                .collect(),
            slots_without_writes: view.slots_without_writes,
            slots_uncovered: view.slots_uncovered,
            if_lost: if_lost.map(str::to_owned),
            slots_without_conditions: view.slots_without_conditions,
            status,
            slots_full: view.slots_full,
            slots_at_quorum: view.slots_at_quorum,
            slots_unavailable: view.slots_unavailable,
            slots_without_replicas: view.slots_without_replicas,
            slots_total: view.slots_total,
            members_down: node_names(&view.members_down),
            members_not_ready: node_names(&view.members_not_ready),
            hints_pending: view.hints_pending,
            warnings: Vec::new(),
        }
    }
}

pub(super) fn warning_body(warning: &Warning, nodes: &[NodeNum]) -> WarningBody {
    WarningBody {
        cause: warning.cause.as_str().to_owned(),
        nodes: node_names(nodes),
        text: warning.describe(&format_nodes(nodes)),
        runbook: warning.cause.runbook().to_owned(),
    }
}

fn degradation_body(view: &HealthView, node: NodeNum, degradation: Degradation) -> DegradationBody {
    let description = degradation.describe(node);
    let text = match degradation {
        Degradation::Slow => {
            format!(
                "{description}: a round trip takes {} ms",
                view.picture.slow_round_trip_ms(node)
            )
        }
        _ => description,
    };

    DegradationBody {
        node: node.into(),
        cause: degradation.as_str().to_owned(),
        text,
        advice: degradation.advice(node),
    }
}

impl From<MemberShare> for ShareBody {
    fn from(share: MemberShare) -> Self {
        Self {
            node: share.node.into(),
            zone: share.zone,
            weight: share.weight,
            slots: share.slots,
            share: share.part,
            slots_by_weight: share.by_weight,
        }
    }
}

fn current_change(topology: &Topology) -> Option<RingChangeBody> {
    let moving = topology.moving.as_ref()?;
    Some(RingChangeBody {
        since: moving.since.0,
        change: change_kind(&moving.change).to_owned(),
        text: topology.describe_pending_change().unwrap_or_default(),
        rf_before: moving.rf,
        slots: topology.moving_slots().count(),
    })
}

impl From<RingView> for RingBody {
    fn from(view: RingView) -> Self {
        let spread = view.slot_distribution();
        let topology = view.topology;
        let slot = |slot: Slot| SlotBody {
            slot: slot.to_string(),
            replicas: node_names(topology.home_replicas(slot)),
            before: topology.previous_replicas(slot).map(node_names),
        };

        Self {
            cluster_id: topology.cluster_id.to_string(),
            epoch: topology.epoch.0,
            rf: topology.rf,
            slots: Slot::all().map(slot).collect(),
            members: spread.shares.into_iter().map(ShareBody::from).collect(),
            even: spread.even,
            slots_in_fewer_zones: spread.narrow,
            warnings: spread.warnings,
            moving: current_change(&topology),
        }
    }
}

impl From<PlacementView> for PlacementBody {
    fn from(view: PlacementView) -> Self {
        let (key, key_base64) = encode_key(view.key.as_bytes());
        Self {
            key: key.into_owned(),
            key_base64,
            token: view.token.to_string(),
            slot: view.slot.to_string(),
            home_replicas: node_names(&view.home_replicas),
            fallbacks: node_names(&view.fallbacks),
            group_fallbacks: node_names(&view.group_fallbacks),
            reachable: node_names(&view.reachable),
            copies: None,
            damaged: Vec::new(),
        }
    }
}

impl From<HintsView> for HintsBody {
    fn from(view: HintsView) -> Self {
        Self {
            node: view.asked.into(),
            pending: view.targets.iter().map(|(_, totals)| totals.count).sum(),
            targets: view
                .targets
                .into_iter()
                .map(|(node, totals)| HintTargetBody {
                    node: node.into(),
                    count: totals.count,
                    bytes: totals.bytes,
                    oldest_ms: (totals.oldest_ms > 0).then_some(totals.oldest_ms),
                    dropped: totals.dropped,
                })
                .collect(),
        }
    }
}
