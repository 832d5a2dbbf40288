//! The parts of a node over fake ports, for the tests of its drivers.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::testing::ModelStore;
use a3_ports::{NodeStateStore, Peers};
use a3_types::{Features, Hlc, Topology};

use super::fakes::{FakeClock, FakeStore};
use super::world::{Seeded, Tasks};
use crate::clock::NodeClock;
use crate::parts::NodeParts;
use crate::{Options, Ports};

/// Returns the options of node 1, which bootstraps a cluster alone.
pub(crate) fn options() -> Options {
    Options {
        seeds: Vec::new(),
        cluster_size: 1,
        rf: 2,
        zone: None,
        weight: 1,
        mesh_address: "127.0.0.1:50051".into(),
        http_address: "127.0.0.1:8001".into(),
        gossip_interval: Duration::from_secs(1),
        clock_skew_max: Duration::from_secs(300),
        hint_window: Duration::from_secs(3 * 3600),
        anti_entropy_interval: Duration::from_secs(30),
        needs_tokens: false,
        gc_grace: Duration::from_secs(86_400),
        features: Features::SUPPORTED,
        results_kept: Duration::from_secs(600),
        drain_time: Duration::ZERO,
        features_max: None,
        prefix_rules: 0,
        memory: a3_types::memory::MemoryPlan::AMPLE,
    }
}

/// Returns the parts of the store's node, which has no topology yet.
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
        entropy: Seeded::new(store.identity().node.0.into()),
        spawn: tasks.clone(),
    };
    NodeParts::new(options(), ports, Hlc::ZERO)
}

/// Returns the parts of the store's node in that topology. Its clock knows no other members.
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
