//! Builds `NodeParts` from fake ports, for testing drivers.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::testing::ModelStore;
use a3_ports::{NodeStateStore, Peers};
use a3_types::{Epoch, FeatureLevel, Hlc, InfoVersion, NodeInfo, NodeNum, NodeState, Topology};

use super::fakes::{FakeClock, FakeStore, topology};
use super::world::{SeededEntropy, Tasks};
use crate::clock::NodeClock;
use crate::parts::NodeParts;
use crate::{Options, Ports};

/// Returns the options of node 1, which bootstraps a cluster alone.
pub(crate) fn options() -> Options {
    Options::for_tests()
}

/// Returns the parts for a node that owns `store` and has no topology yet.
pub(crate) fn new_parts(
    peers: Arc<dyn Peers>,
    store: &Arc<ModelStore<FakeStore>>,
    wall: &Arc<FakeClock>,
    tasks: &Arc<Tasks>,
) -> NodeParts {
    let ports = Ports {
        peers,
        store: store.clone(),
        clock: wall.clone(),
        entropy: SeededEntropy::new(store.identity().node.0.into()),
        spawn: tasks.clone(),
    };
    NodeParts::new(options(), ports, Hlc::ZERO)
}

/// Like [`new_parts`], with `topology` installed. The node's clock ignores the other members.
pub(crate) fn node_parts(
    peers: Arc<dyn Peers>,
    store: &Arc<ModelStore<FakeStore>>,
    wall: &Arc<FakeClock>,
    tasks: &Arc<Tasks>,
    topology: Arc<Topology>,
) -> NodeParts {
    let parts = new_parts(peers, store, wall, tasks);
    parts.routing.install(topology);
    NodeParts { clock: NodeClock::new(wall.clone(), Duration::from_secs(300), Hlc::ZERO), ..parts }
}

/// Returns a member's info as gossip reports it.
pub(crate) fn node_info(me: NodeNum, epoch: Epoch) -> NodeInfo {
    let member = topology(1, 3, 2).member(me).unwrap().clone();
    NodeInfo {
        prefix_rules: Some(7),
        warnings: Default::default(),
        last_backup: None,
        stamp: InfoVersion { node: me, instance: member.instance, generation: 1, info: 1 },
        mesh_address: member.mesh_address,
        http_address: member.http_address,
        zone: None,
        weight: 1,
        state: NodeState::Serving,
        program: "0".into(),
        epoch,
        keys: 0,
        bytes: 0,
        hints: Vec::new(),
        requests_per_second: 0,
        p99_us: None,
        features: FeatureLevel::SUPPORTED,
        health: Default::default(),
    }
}
