//! Rolls a disk back while its node is down, as happens when the write-ahead log is lost or an old
//! snapshot is restored.
//!
//! The other members stay up, because the rollback can only be detected from what they remember. In
//! runs without a rollback, no node may ever report one.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_ports::{Entropy, PeerHandler};
use tokio::time::{Instant, sleep};

use crate::runtime::{Process, SimRng};
use crate::world::{Machine, World};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether a disk is rolled back in this run. That requires a second replica to recover the data
/// from, and rules out runs that restart nodes for other reasons.
pub(crate) fn is_enabled(world: &World) -> bool {
    let has_other_scenario = world.changes_topology()
        || world.predecessor.is_some()
        || world.grace.is_some()
        || world.clocks.is_some();
    !has_other_scenario && world.rf > 1 && SimRng::new(world.seed, 28).below(6) == 0
}

/// Kills a node, rolls its disk back further than any other member remembers, and keeps restarting
/// it until it serves requests again.
pub(crate) async fn roll_back(world: Arc<World>, deadline: Instant) {
    let random = SimRng::new(world.seed, 29);
    let machine = random.pick(&world.machines);
    machine.disk.keep_states();
    sleep(Duration::from_millis(random.between(2_000, 6_000))).await;
    world.crash(machine);

    let mark_known_to = |other: &Machine| {
        other.node().and_then(|(node, _)| node.header(Some(machine.disk.instance())).known_mark)
    };
    let others = world.machines.iter().filter(|other| other.number != machine.number);
    let lowest_mark =
        others.map(|other| mark_known_to(other).unwrap_or_default()).min().unwrap_or_default();
    let rolled_back = machine.disk.roll_back(lowest_mark, random.u64());
    if rolled_back {
        world.history.count("rollback: a disk was rolled back");
        world.record_disk_loss(machine.number);
    }

    sleep(Duration::from_millis(random.below(500))).await;
    while Instant::now() < deadline {
        if machine.node().is_none() {
            world.start(machine).await;
        }
        if rolled_back
            && machine.disk.is_complete()
            && machine.node().is_some_and(|(node, _)| node.readiness().ready)
        {
            world.history.count("rollback: the node recovered its data");
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl World {
    /// Waits until the node requests a restart, and then exits as the real binary would.
    pub(crate) fn exit_on_restart_request(
        &self,
        machine: &Machine,
        node: &Arc<Node>,
        process: &Arc<Process>,
    ) -> impl Future<Output = ()> + use<> {
        let node = node.clone();
        let process = process.clone();
        let network = self.network.clone();
        let trace = self.trace.clone();
        let socket = machine.socket;

        async move {
            node.wait_until_restart_required().await;
            trace.log(format_args!("{socket} exits in order to restart"));
            process.kill();
            network.disconnect(socket);
        }
    }

    /// Checks that a node does not report a rollback that never happened.
    pub(crate) fn check_no_false_rollback(&self, machine: &Machine, node: &Node) {
        let reports_rollback = |text: &str| text.contains("lost acknowledged data");
        let rolled_back =
            is_enabled(self) || self.operator.has_rolled_back(node.identity().instance);
        if !rolled_back && node.events(0).iter().any(|event| reports_rollback(&event.text)) {
            self.report(format!("{} reported a disk rollback that never happened", machine.number));
        }
    }
}
