//! Topologies for tests.

use std::sync::Arc;

use a3_types::{
    Announcement, ClusterId, Epoch, FeatureLevel, InstanceId, Member, NodeNum, Slot, Topology,
    WriterId,
};
use uuid::Uuid;

use super::bootstrap::first_topology;

/// The cluster ID that [`topology`] uses.
pub const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(7));

/// Returns a topology of nodes 1 to `nodes`. Slot s is on `rf` of them, starting with node s mod
/// `nodes` + 1.
pub fn topology(epoch: u64, nodes: u16, rf: u8) -> Arc<Topology> {
    let member = |n: u16| Member {
        node: NodeNum(n),
        instance: InstanceId(Uuid::from_u128(n.into())),
        writer: WriterId(n.into()),
        zone: None,
        weight: 1,
        mesh_address: format!("127.0.0.1:{}", 50050 + n),
        http_address: format!("127.0.0.1:{}", 8000 + n),
    };
    let homes = |slot: Slot| {
        (0..u16::from(rf)).map(|i| NodeNum((u16::from(slot.0) + i) % nodes + 1)).collect()
    };
    Arc::new(Topology {
        epoch: Epoch(epoch),
        cluster_id: CLUSTER,
        rf,
        members: (1..=nodes).map(member).collect(),
        ring: Slot::all().map(homes).collect(),
        next_writer: WriterId(u32::from(nodes) + 1),
        moving: None,
        features: FeatureLevel::SUPPORTED,
        data_losses: Vec::new(),
    })
}

pub fn newcomer(node: u16, instance: u128) -> Announcement {
    Announcement {
        node: NodeNum(node),
        instance: InstanceId(Uuid::from_u128(instance)),
        zone: None,
        weight: 1,
        mesh_address: format!("10.0.0.{node}:{instance}"),
        http_address: "h:1".into(),
        cluster_size: 3,
        rf: 2,
        features: FeatureLevel::SUPPORTED,
    }
}

/// Returns the first topology of nodes 1 to `nodes`.
pub fn initial_topology(nodes: u16, rf: u8) -> Topology {
    let founders: Vec<_> =
        (1..=nodes).map(|n| Announcement { rf, ..newcomer(n, n.into()) }).collect();
    first_topology(&founders, ClusterId(Uuid::from_u128(9)))
}
