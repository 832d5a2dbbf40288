//! The operator's procedures. Each starts from a cluster whose replicas are in sync, and does
//! nothing if the cluster does not meet its prerequisites.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_node::topology::consensus::DEAD_MEMBER_TIMEOUT;
use a3_node::topology::consensus::recover::RecoveryFailure;
use a3_ports::{Entropy, PeerHandler};
use a3_types::{InstanceId, NodeNum, Slot, majority};
use tokio::time::{Instant, sleep};

use super::pause_clients;
use crate::disk::DiskSnapshot;
use crate::faults::cut;
use crate::healing::{WAIT_TIMEOUT, is_serving};
use crate::runtime::SimRng;
use crate::world::{Machine, World};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

type Outcome = Result<(), String>;

/// Runs a random procedure. `snapshots` holds an earlier snapshot of each disk that supports them.
pub(super) async fn run_one(
    world: &Arc<World>,
    random: &SimRng,
    snapshots: Vec<Option<DiskSnapshot>>,
) -> Outcome {
    let member = *random.pick(&world.member_machines());
    let is_of_member = |snapshot: &DiskSnapshot| snapshot.instance() == member.disk.instance();
    let snapshot =
        snapshots.into_iter().flatten().find(is_of_member).filter(|_| has_two_copies(world));

    match (random.below(6), snapshot) {
        (0, Some(snapshot)) => rollback_after_rolling_restart(world, member, snapshot).await,
        (1, Some(snapshot)) => rollback_during_join(world, random, member, snapshot).await,
        (2, Some(snapshot)) => rollback_after_full_stop(world, random, member, snapshot).await,
        (0..=3, _) if world.members().len() > 2 => restore(world, random, member).await,
        _ => recover(world, random).await,
    }
}

fn has_two_copies(world: &World) -> bool {
    let topology = world.topology();
    topology.is_some_and(|topology| Slot::all().all(|slot| topology.home_replicas(slot).len() > 1))
}

/// Restarts all other members while one is down, so that its rollback can only be detected from the
/// marks that they pass on to each other.
async fn rollback_after_rolling_restart(
    world: &World,
    victim: &Machine,
    snapshot: DiskSnapshot,
) -> Outcome {
    let mut others = world.member_machines();
    others.retain(|other| other.number != victim.number);
    if others.len() < 2 || !is_rollback_detectable(world, victim, &snapshot) {
        return Ok(());
    }

    world.crash(victim);
    for other in others {
        world.crash(other);
        world.start(other).await;
        world.wait_until("a restarted member is serving", || is_serving(other)).await?;
    }

    world.history.count("operator: a disk rollback after a rolling restart");
    start_and_renew(world, victim, snapshot).await
}

async fn rollback_during_join(
    world: &World,
    random: &SimRng,
    victim: &Machine,
    snapshot: DiskSnapshot,
) -> Outcome {
    if !is_rollback_detectable(world, victim, &snapshot) || !start_join(world, random).await {
        return Ok(());
    }

    world.crash(victim);
    world.history.count("operator: a disk rollback during a join");
    start_and_renew(world, victim, snapshot).await
}

/// Whether a running member has seen a higher mark from this machine than the snapshot contains.
fn is_rollback_detectable(world: &World, machine: &Machine, snapshot: &DiskSnapshot) -> bool {
    let others = world.member_machines().into_iter().filter(|other| other.number != machine.number);
    let mut nodes = others.filter_map(Machine::node);
    nodes.any(|(node, _)| node.header(Some(snapshot.instance())).known_mark > Some(snapshot.mark()))
}

/// Starts a node from the snapshot. It must detect the rollback and restart before it serves.
async fn start_and_renew(world: &World, victim: &Machine, snapshot: DiskSnapshot) -> Outcome {
    restore_snapshot(world, victim, snapshot);
    world.start(victim).await;

    world
        .wait_until("the rollback is detected", || victim.node().is_none() || is_serving(victim))
        .await?;
    if is_serving(victim) {
        return Err(format!("{} is serving from a rolled-back disk", victim.number));
    }
    world.start(victim).await;
    Ok(())
}

/// Rolls a disk back while all members are stopped. Nobody remembers its mark, so only the purge
/// floors can reveal the rollback.
async fn rollback_after_full_stop(
    world: &World,
    random: &SimRng,
    victim: &Machine,
    snapshot: DiskSnapshot,
) -> Outcome {
    // Converge first, or a write stored only on this disk and one other could be lost.
    pause_clients(world).await;
    world.recover_without_purge().await?;

    let mut members = world.member_machines();
    for member in &members {
        world.crash(member);
    }
    // Let the messages that are still in flight drain.
    sleep(Duration::from_secs(1)).await;
    restore_snapshot(world, victim, snapshot);
    world.operator.has_lost_data.store(true, Ordering::SeqCst);

    let first = random.below(members.len() as u64) as usize;
    members.rotate_left(first);
    // The node cannot detect the rollback until it has contacted the other replicas.
    let starts_last = members.last().is_some_and(|last| last.number == victim.number);
    world.clients.set_paused(!starts_last);
    for member in &members {
        world.start(member).await;
        sleep(Duration::from_millis(random.below(300))).await;
    }

    // A delayed message from before the stop may still reveal the rollback, making the node exit.
    let has_started = |member: &&Machine| is_serving(member) || member.node().is_none();
    world.wait_until("all members have started", || members.iter().all(has_started)).await?;
    world.clients.set_paused(false);
    world.history.count("operator: a disk rollback after a full stop");
    Ok(())
}

fn restore_snapshot(world: &World, machine: &Machine, snapshot: DiskSnapshot) {
    world.operator.rolled_back.lock().insert(snapshot.instance());
    world.record_disk_loss(machine.number);
    machine.disk.restore_snapshot(snapshot);
}

/// Replaces a member with a new instance restored from a backup.
async fn restore(world: &World, random: &SimRng, machine: &Machine) -> Outcome {
    world.network.set_profile(world.profile);
    world.crash(machine);
    if !has_two_copies(world) {
        accept_loss_of(world, &[machine.number]);
    }

    world.wipe(machine, false, Some(random.u64()));
    world.start(machine).await;
    world.history.count("operator: a backup was restored");
    sleep(Duration::from_millis(random.below(8_000))).await;
    Ok(())
}

/// Destroys enough members to lose the quorum, half the time during a join, and then recovers the
/// cluster.
async fn recover(world: &World, random: &SimRng) -> Outcome {
    let mut lost = world.member_machines();
    let members = lost.len();
    if members < 2 {
        return Ok(());
    }

    let first = random.below(members as u64) as usize;
    lost.rotate_left(first);
    let survivor = lost.split_off(members - majority(members) + 1)[0];

    // Make the survivor miss the latest writes.
    let links = world.machines.iter().map(|other| (other.socket, survivor.socket));
    let links = links.filter(|(from, to)| from != to).collect();
    cut(world, &links, sleep(Duration::from_millis(random.below(2_000)))).await;
    if random.below(2) == 0 {
        start_join(world, random).await;
    }

    let lost_instances: BTreeSet<InstanceId> =
        lost.iter().map(|machine| machine.disk.instance()).collect();
    accept_loss_of(world, &lost.iter().map(|machine| machine.number).collect::<Vec<_>>());
    for machine in &lost {
        world.crash(machine);
        world.reset_disk(machine);
    }

    pause_clients(world).await;
    sleep(DEAD_MEMBER_TIMEOUT).await;
    world.clients.set_paused(false);
    force_recovery(world, survivor, &lost_instances).await?;

    for machine in lost.into_iter().filter(|_| random.below(2) == 0) {
        world.start(machine).await;
    }
    Ok(())
}

/// Retries the recovery until it succeeds or a join makes it unnecessary by restoring the quorum.
pub(crate) async fn force_recovery(
    world: &World,
    survivor: &Machine,
    lost: &BTreeSet<InstanceId>,
) -> Outcome {
    let (node, _) = survivor.node().ok_or("the surviving member has stopped")?;
    let deadline = Instant::now() + WAIT_TIMEOUT;

    loop {
        let epoch = node.ring().ok_or("the surviving member has no ring")?.topology.epoch;
        match node.recover(epoch, lost).await {
            Ok(_) => break,
            Err(RecoveryFailure::NotNeeded) => return Ok(()),
            Err(reason) if Instant::now() > deadline => {
                return Err(format!("recovery failed: {reason}"));
            }
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    }

    world.trace.log(format_args!("{} has recovered the cluster", survivor.number));
    world.history.count("operator: the cluster was recovered");
    Ok(())
}

/// Tells the checks that these disks are gone. If they held all replicas of a key, its purge floor
/// is gone too.
pub(crate) fn accept_loss_of(world: &World, lost: &[NodeNum]) {
    world.operator.has_lost_data.store(true, Ordering::SeqCst);
    for key in world.keys() {
        if world.write_sets(key).first().is_some_and(|set| set.iter().all(|n| lost.contains(n))) {
            world.record_log.forget_purge(key);
        }
    }
}

/// Starts a new node and waits briefly for its join to begin. Returns whether it began.
async fn start_join(world: &World, random: &SimRng) -> bool {
    let Some(machine) = world.idle_spares().first().copied() else { return false };
    world.reset_disk(machine);
    world.start(machine).await;

    let deadline = Instant::now() + Duration::from_secs(5);
    while machine.disk.topology().is_none() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    sleep(Duration::from_millis(random.below(300))).await;
    machine.disk.topology().is_some()
}
