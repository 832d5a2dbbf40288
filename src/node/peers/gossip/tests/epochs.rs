//! Gossip spreads only the epoch of a new topology. Members with an older epoch fetch the topology.

use a3_ports::Spawn;
use a3_types::FeatureLevel;

use super::*;
use crate::topology::consensus::TopologyConsensus;

/// Starts a node with its own copy of the topology, and a task that fetches newer epochs.
fn start(world: &World, node: u16, topology: &Arc<Topology>) -> Node {
    let routing = Arc::new(Routing::default());
    routing.install(topology.clone());
    let node = world.start_at(&routing, &world.disks[usize::from(node) - 1], &address_of(node));
    let consensus = TopologyConsensus::new(&node.gossip.parts);
    node.tasks.spawn(Box::pin(consensus.run()));
    node
}

#[tokio::test(start_paused = true)]
#[ignore = "long: .ci/run --all runs it"]
async fn hundred_members_learn_new_epoch_from_one_member() {
    let world = World::new(100, 100);
    let announced = |m: &Member| Announcement {
        node: m.node,
        instance: m.instance,
        zone: None,
        weight: 1,
        mesh_address: m.mesh_address.clone(),
        http_address: m.http_address.clone(),
        cluster_size: 99,
        rf: 2,
        features: FeatureLevel::SUPPORTED,
    };
    let founders: Vec<Announcement> = world.topology.members[..99].iter().map(announced).collect();
    let founded = Arc::new(first_topology(&founders, world.topology.cluster_id));
    let grown = Arc::new(Topology { epoch: Epoch(2), ..(*world.topology).clone() });
    let everyone: Vec<u16> = (1..=99).collect();
    let seconds = |s| Duration::from_secs(s);

    let mut nodes: Vec<Node> = everyone.iter().map(|n| start(&world, *n, &founded)).collect();
    within(seconds(10), "the first meet", || all_see(&nodes, &everyone, Liveness::Alive)).await;
    let absent = nodes.pop().unwrap();
    drop(absent);

    // The other members get no message, as if the proposer had crashed right after the decision.
    let fifty = &nodes[49];
    fifty.gossip.parts.adopt(grown.clone()).await.unwrap();
    nodes.push(start(&world, 100, &grown));
    let all_updated =
        |nodes: &[Node]| nodes.iter().all(|n| n.gossip.parts.routing.epoch() == grown.epoch);
    within(seconds(5), "the epoch", || all_updated(&nodes)).await;
    within(seconds(2), "the newcomer", || all_see(&nodes, &[100], Liveness::Alive)).await;
    let stored = |n: &Node| n.disk.lock().topology.as_ref().map(|t| t.epoch);
    assert!(
        nodes[..98].iter().all(|n| stored(n) == Some(grown.epoch)),
        "the current topology is on disk"
    );

    nodes.push(start(&world, 99, &founded));
    within(seconds(5), "the absent node catches up", || all_updated(&nodes)).await;
}
