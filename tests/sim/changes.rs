//! Topology changes while clients and faults are active. Nodes join, members leave, and weights,
//! zones and the replication factor change. Some changes are aborted.
//!
//! A member that left comes back with an empty disk, or not at all.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_ports::Entropy;
use a3_protocol::topology::change::{TopologyRequest, begin};
use a3_types::{Announcement, FeatureLevel, InstanceId, NodeNum, Slot, Topology};
use tokio::time::{Instant, sleep, timeout};

use crate::healing::is_serving;
use crate::operator;
use crate::runtime::SimRng;
use crate::world::{Machine, World};

/// How long a member may take to report that a change has started.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns how many spare machines can join the cluster. It is zero if the topology never changes.
pub(crate) fn spare_count(seed: u64) -> u16 {
    let random = SimRng::new(seed, 8);
    let changes = random.below(4) == 0 || operator::is_enabled(seed);
    if changes { random.between(1, 2) as u16 } else { 0 }
}

/// Returns the initial replication factor of a run with topology changes. Low ones are preferred,
/// because additional copies hide most faults.
pub(crate) fn initial_rf(seed: u64) -> Option<u8> {
    let choices: &[u8] =
        if operator::is_enabled(seed) { &[1, 2, 2, 3, 3] } else { &[1, 1, 1, 2, 2, 3, 3, 5] };
    (spare_count(seed) > 0).then(|| *SimRng::new(seed, 22).pick(choices))
}

/// Returns the slots that the first joining node would get. The keys are chosen from them, so that
/// they move.
pub(crate) fn moving_slots(seed: u64, topology: &Topology) -> BTreeSet<Slot> {
    let newcomer = announcement(seed, topology.members.len() as u16 + 1, topology.rf);
    let after = (spare_count(seed) > 0)
        .then(|| begin(topology, &TopologyRequest::Join(newcomer)))
        .and_then(Result::ok);
    after.iter().flat_map(Topology::moving_slots).collect()
}

/// Returns a request to join that gets the same slots as the one that this machine would send.
pub(crate) fn announcement(seed: u64, number: u16, rf: u8) -> Announcement {
    Announcement {
        node: NodeNum(number),
        instance: InstanceId(SimRng::new(seed, 8).uuid()),
        zone: zone(seed, number),
        weight: 1,
        mesh_address: String::new(),
        http_address: String::new(),
        cluster_size: 1,
        rf,
        features: FeatureLevel::SUPPORTED,
    }
}

/// Returns the initial zone of a node. Some runs have no zones.
pub(crate) fn zone(seed: u64, number: u16) -> Option<String> {
    let zones = SimRng::new(seed, 20).below(4) as u16;
    (spare_count(seed) > 0 && zones > 1).then(|| format!("z{}", number % zones))
}

impl World {
    /// Returns the newest topology on any disk.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.machines
            .iter()
            .filter_map(|machine| machine.disk.topology())
            .max_by_key(|topology| topology.epoch)
    }

    /// Whether the topology changes during this run.
    pub(crate) fn changes_topology(&self) -> bool {
        spare_count(self.seed) > 0
    }

    /// Returns the members of the newest topology on any disk.
    pub(crate) fn members(&self) -> Vec<NodeNum> {
        self.topology()
            .map(|topology| topology.members.iter().map(|m| m.node).collect())
            .unwrap_or_default()
    }

    pub(crate) fn member_machines(&self) -> Vec<&Machine> {
        self.machines.iter().filter(|machine| self.is_member(machine)).collect()
    }

    /// Returns the indexes of the members that are running.
    pub(crate) fn members_up(&self) -> Vec<usize> {
        let is_up = |machine: &Machine| self.is_member(machine) && machine.node().is_some();
        (0..self.machines.len()).filter(|index| is_up(&self.machines[*index])).collect()
    }

    /// Returns the machines that could join: those that are down and are not members.
    pub(crate) fn idle_spares(&self) -> Vec<&Machine> {
        let members = self.members();
        self.machines
            .iter()
            .filter(|p| !members.contains(&p.number) && p.node().is_none())
            .collect()
    }

    /// Wipes the disk of a node that is down and not a member. The node comes back as a new
    /// instance.
    pub(crate) fn reset_disk(&self, machine: &Machine) {
        self.trace.log(format_args!("{}'s disk is reset", machine.number));
        machine.disk.wipe(true, None);
    }

    /// Whether no topology change is in progress or may still start, every live node is a member,
    /// and all have the same current topology.
    pub(crate) fn is_topology_stable(&self) -> bool {
        let Some(last) = self.topology().filter(|topology| topology.moving.is_none()) else {
            return false;
        };

        let is_up_to_date = |machine: &Machine| match machine.node() {
            Some((node, _)) => node.ring().is_some_and(|ring| ring.topology.epoch == last.epoch),
            None => !self.is_member(machine),
        };
        let has_pending_vote = self
            .member_machines()
            .iter()
            .any(|machine| machine.disk.has_pending_proposal(last.epoch));
        !has_pending_vote && self.machines.iter().all(is_up_to_date)
    }
}

/// Requests random topology changes until the storm is over, and then waits for the last one to
/// complete.
pub(crate) async fn run(world: Arc<World>, deadline: Instant) {
    let random = SimRng::new(world.seed, 9);
    let pause_ms = *random.pick(&[100, 500, 2_000]);
    let mut last_rf = world.rf;
    let initial_epoch = world.topology().map(|topology| topology.epoch);

    while Instant::now() < deadline {
        sleep(Duration::from_millis(random.between(1, pause_ms))).await;
        tally_rf_change(&world, &mut last_rf);

        let index = random.below(world.machines.len() as u64) as usize;
        let roll = random.below(12);
        if !is_serving(&world.machines[index]) {
            continue;
        }
        let Some((node, process)) = world.machines[index].node() else { continue };

        let label = match roll {
            0..3 if !world.idle_spares().is_empty() => join_spare(&world, &random).await,
            3 => abort(&node).await,
            _ => request_change(&world, &node, roll, &random).await,
        };
        if process.is_alive() {
            world
                .trace
                .log(format_args!("topology change on {}: {label}", world.machines[index].number));
            world.history.count(&format!("change: {label}"));
        }
    }

    while !world.is_topology_stable() {
        sleep(Duration::from_millis(50)).await;
    }
    tally_rf_change(&world, &mut last_rf);
    if world.topology().map(|topology| topology.epoch) > initial_epoch {
        world.history.count("change: the epoch advanced");
    }
}

/// Asks the machine with this index to start a change. Returns whether it began.
pub(crate) async fn try_begin(world: &World, index: usize, change: TopologyRequest) -> bool {
    let Some((node, _)) = world.machines[index].node() else { return false };
    let result = timeout(CHANGE_TIMEOUT, node.begin_change(change.clone())).await;
    world.trace.log(format_args!("{change:?} begins: {}", matches!(result, Ok(Ok(_)))));
    matches!(result, Ok(Ok(_)))
}

/// Tallies a change of the replication factor if one has completed since the last call.
fn tally_rf_change(world: &World, before: &mut u8) {
    let Some(current) =
        world.topology().filter(|topology| topology.moving.is_none() && topology.rf != *before)
    else {
        return;
    };
    world.history.count(&format!("change: replication factor {before} to {}", current.rf));
    *before = current.rf;
}

/// Starts a spare machine with an empty disk, which makes it join the cluster.
async fn join_spare(world: &World, random: &SimRng) -> &'static str {
    let idle_spares = world.idle_spares();
    let machine = idle_spares[random.below(idle_spares.len() as u64) as usize];
    world.reset_disk(machine);
    world.start(machine).await;
    "join"
}

async fn abort(node: &Node) -> &'static str {
    match timeout(CHANGE_TIMEOUT, node.abort_change()).await {
        Ok(Ok(_)) => "aborted",
        Ok(Err(_)) => "abort rejected",
        Err(_) => "died",
    }
}

async fn request_change(world: &World, node: &Node, roll: u64, random: &SimRng) -> &'static str {
    let members: Vec<NodeNum> = world.members();
    let Some(member) = members.get(random.below(members.len() as u64) as usize).copied() else {
        return "no members";
    };

    let (request, label) = match roll {
        4..7 => (TopologyRequest::Leave(member), "leave"),
        7 => (TopologyRequest::Weight(member, random.between(0, 3) as u32), "new weight"),
        8 => (TopologyRequest::Zone(member, Some(format!("z{}", random.below(3)))), "new zone"),
        _ => {
            let choices: &[u8] = match world.topology().map(|topology| topology.rf) {
                Some(5) => &[3, 3, 3, 1],
                Some(3) => &[1, 1, 2, 5],
                _ => &[3, 3, 5, 2, 1],
            };
            (TopologyRequest::ReplicationFactor(*random.pick(choices)), "new replication factor")
        }
    };

    match timeout(CHANGE_TIMEOUT, node.begin_change(request)).await {
        Ok(Ok(_)) => label,
        Ok(Err(_)) => "refused",
        Err(_) => "died",
    }
}
