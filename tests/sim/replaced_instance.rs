//! Replaces a member that is partitioned but still alive, and then lets it return.
//!
//! The successor runs on another machine, with an empty disk and its own address. It may join once
//! the members have considered the old instance down for a minute. Two instances then share a node
//! number until the old one learns that it was replaced and exits. Bugs surface during this
//! overlap, so the clients pause beforehand and then send half of their requests to those two.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::Entropy;
use a3_types::NodeNum;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::clients::Client;
use crate::faults::cut;
use crate::history::Operation;
use crate::runtime::SimRng;
use crate::world::{Machine, World};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a successor waits to restart after being rejected because the old instance is alive.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// How long a successor may take to fetch its slots.
const REBUILD_TIMEOUT_MS: u64 = 15_000;
/// Identifies this client in the history.
const CLIENT: usize = 91;
/// The maximum number of write-then-read pairs.
const PAIRS_MAX: usize = 30;
/// How long requests go to the old instance.
const PROBE_DURATION: Duration = Duration::from_secs(6);

/// Returns the founding member to replace, if this run replaces one.
pub(crate) fn predecessor(seed: u64, founders: u16) -> Option<NodeNum> {
    let random = SimRng::new(seed, 25);
    (random.below(12) == 0).then(|| NodeNum(random.between(1, founders.into()) as u16))
}

impl World {
    /// Whether the machine is a member. If two instances share a node number, only the one in the
    /// topology counts.
    pub(crate) fn is_member(&self, machine: &Machine) -> bool {
        let topology = self.topology();
        let member = topology.as_ref().and_then(|topology| topology.member(machine.number));
        member.is_some_and(|m| {
            self.predecessor != Some(machine.number) || m.instance == machine.disk.instance()
        })
    }

    pub(crate) fn member_indexes(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|index| self.is_member(&self.machines[*index])).collect()
    }

    /// Returns the indexes of the replaced instance and its successor, if they are running.
    pub(crate) fn overlapping_instances(&self) -> Vec<usize> {
        let is_running = |machine: &Machine| {
            self.predecessor == Some(machine.number) && machine.node().is_some()
        };
        (0..self.machines.len()).filter(|index| is_running(&self.machines[*index])).collect()
    }

    /// Returns how many copies of an acknowledged write may be missing because of a lost disk. None
    /// may be missing if the write finished before the loss, or began after the rebuild.
    pub(crate) fn missing_copies_allowed(&self, operation: &Operation) -> usize {
        let before_loss = self.lost_at.lock().is_none_or(|index| operation.finished_at < index);
        let after_rebuild =
            self.rebuilt_at.lock().is_some_and(|since| since < operation.started_at);
        usize::from(!before_loss && !after_rebuild)
    }

    /// Returns how long a replaced node keeps executing requests before it exits.
    pub(crate) fn exit_delay(&self, machine: &Machine) -> Option<Duration> {
        let duration = Duration::from_millis(SimRng::new(self.seed, 27).below(3_000));
        (self.predecessor == Some(machine.number)).then_some(duration)
    }
}

/// Cuts a member off, replaces it with a new instance, and then restores the links.
pub(crate) async fn run(world: Arc<World>, deadline: Instant) {
    let mut instances =
        world.machines.iter().filter(|machine| Some(machine.number) == world.predecessor);
    let (Some(old), Some(new)) = (instances.next(), instances.next()) else { return };
    let random = SimRng::new(world.seed, 26);
    sleep(Duration::from_millis(random.below(3_000))).await;

    let others: Vec<_> =
        world.machines.iter().map(|p| p.socket).filter(|socket| *socket != old.socket).collect();
    let pairs = others.iter().flat_map(|other| [(old.socket, *other), (*other, old.socket)]);
    let links: BTreeSet<_> = pairs.collect();
    // In half of the runs, one direction stays cut for a while after the replacement.
    let one_way: BTreeSet<_> = match random.below(4) {
        0 => links.iter().copied().filter(|(from, _)| *from == old.socket).collect(),
        1 => links.iter().copied().filter(|(_, to)| *to == old.socket).collect(),
        _ => BTreeSet::new(),
    };

    let healed = Notify::new();
    let one_way_for = Duration::from_millis(random.below(2_000));
    let cuts = cut(&world, &one_way, async {
        cut(&world, &links, start_successor(&world, new, &random, deadline)).await;
        healed.notify_one();
        sleep(one_way_for).await;
    });
    tokio::join!(cuts, async {
        healed.notified().await;
        probe_old_instance(&world, old, random.clone()).await;
    });
}

/// While the old instance is running, writes through another node and immediately reads through the
/// old instance, or vice versa.
async fn probe_old_instance(world: &Arc<World>, old: &Machine, random: Arc<SimRng>) {
    let machines = 0..world.machines.len();
    let Some(index) = machines.clone().find(|index| world.machines[*index].socket == old.socket)
    else {
        return;
    };
    let elsewhere: Vec<usize> = machines.filter(|other| *other != index).collect();
    let mut client = Client::new(world, CLIENT, random.clone());

    let ends_at = Instant::now() + PROBE_DURATION;
    let mut pairs = 0;
    while Instant::now() < ends_at && pairs < PAIRS_MAX && !world.is_member(old) {
        sleep(Duration::from_millis(random.between(10, 200))).await;
        if old.node().is_none() {
            // The node has exited, or it has crashed and will start again.
            continue;
        }

        pairs += 1;
        world.history.count("succession: the replaced instance received requests");
        let other = *random.pick(&elsewhere);
        let (writer, reader) = if random.below(3) > 0 { (other, index) } else { (index, other) };
        client.write(writer).await;
        client.read(reader).await;
    }
}

/// Starts the successor and waits until it has become a member.
async fn start_successor(world: &World, new: &Machine, random: &SimRng, deadline: Instant) {
    sleep(Duration::from_millis(random.below(4_000))).await;
    world.clients.set_paused(true);
    world.record_disk_loss(new.number);

    let mut started = None;
    while !world.is_member(new) && Instant::now() < deadline {
        if new.node().is_none()
            && started.is_none_or(|index: Instant| index.elapsed() > RESTART_DELAY)
        {
            world.start(new).await;
            started = Some(Instant::now());
        }
        sleep(POLL_INTERVAL).await;
    }
    world.clients.set_paused(false);

    if world.is_member(new) {
        world.trace.log(format_args!("{} has replaced its predecessor", new.socket));
        world.history.count("succession: a live member was replaced");
    }

    // Usually wait for the rebuild as well, because copies that are still being fetched do not
    // count.
    let rebuild_timeout =
        Duration::from_millis(*random.pick(&[0, 1_000, REBUILD_TIMEOUT_MS, REBUILD_TIMEOUT_MS]));
    let rebuild_deadline = deadline.min(Instant::now() + rebuild_timeout);
    while !new.disk.is_complete() && Instant::now() < rebuild_deadline {
        sleep(POLL_INTERVAL).await;
    }
    *world.rebuilt_at.lock() =
        (world.is_member(new) && new.disk.is_complete()).then(|| world.tick());
}
