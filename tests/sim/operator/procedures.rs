//! The procedures of an operator. Each begins with a cluster whose copies are in sync, and does
//! nothing if it does not fit that cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_node::topology::consensus::DOWN_FOR;
use a3_node::topology::consensus::recover::RecoveryFailure;
use a3_ports::{Entropy, PeerHandler};
use a3_types::{InstanceId, NodeNum, Slot, majority};
use tokio::time::{Instant, sleep};

use super::pause_clients;
use crate::disk::DiskCopy;
use crate::faults::cut;
use crate::healing::{PATIENCE, is_serving};
use crate::machine::Seeded;
use crate::world::{Place, World};

const LOOK_EVERY: Duration = Duration::from_millis(20);

type Outcome = Result<(), String>;

/// `copies` has an older state of each place's disk, if its rows can be copied.
pub(super) async fn run_one(
    world: &Arc<World>,
    random: &Seeded,
    copies: Vec<Option<DiskCopy>>,
) -> Outcome {
    let member = *random.pick(&world.member_places());
    let is_of_member = |copy: &DiskCopy| copy.instance() == member.disk.instance();
    let copy = copies.into_iter().flatten().find(is_of_member).filter(|_| has_two_copies(world));
    match (random.below(6), copy) {
        (0, Some(copy)) => older_disk_after_rolling_restart(world, member, copy).await,
        (1, Some(copy)) => older_disk_during_join(world, random, member, copy).await,
        (2, Some(copy)) => older_disk_after_full_stop(world, random, member, copy).await,
        (0..=3, _) if world.members().len() > 2 => restore(world, random, member).await,
        _ => recover(world, random).await,
    }
}

fn has_two_copies(world: &World) -> bool {
    let topology = world.topology();
    topology.is_some_and(|topology| Slot::all().all(|slot| topology.home_replicas(slot).len() > 1))
}

/// Restarts all other members while one is down. Only marks that they passed on show its loss.
async fn older_disk_after_rolling_restart(world: &World, older: &Place, copy: DiskCopy) -> Outcome {
    let mut others = world.member_places();
    others.retain(|other| other.number != older.number);
    if others.len() < 2 || !is_remembered_later(world, older, &copy) {
        return Ok(());
    }
    world.crash(older);
    for other in others {
        world.crash(other);
        world.start(other).await;
        world.until("a restarted member serves", || is_serving(other)).await?;
    }
    world.history.count("operator: an older disk after a rolling restart");
    start_and_renew(world, older, copy).await
}

async fn older_disk_during_join(
    world: &World,
    random: &Seeded,
    older: &Place,
    copy: DiskCopy,
) -> Outcome {
    if !is_remembered_later(world, older, &copy) || !start_join(world, random).await {
        return Ok(());
    }
    world.crash(older);
    world.history.count("operator: an older disk during a join");
    start_and_renew(world, older, copy).await
}

/// Whether a running member has received a higher mark from this place than the copy has.
fn is_remembered_later(world: &World, place: &Place, copy: &DiskCopy) -> bool {
    let others = world.member_places().into_iter().filter(|other| other.number != place.number);
    let mut nodes = others.filter_map(Place::node);
    nodes.any(|(node, _)| node.header(Some(copy.instance())).known_mark > Some(copy.mark()))
}

/// Starts a node from the copy. It must notice the loss, and start again before it serves.
async fn start_and_renew(world: &World, older: &Place, copy: DiskCopy) -> Outcome {
    put_back(world, older, copy);
    world.start(older).await;
    world.until("an older disk is noticed", || older.node().is_none() || is_serving(older)).await?;
    if is_serving(older) {
        return Err(format!("{} serves from an older disk", older.number));
    }
    world.start(older).await;
    Ok(())
}

/// Starts all members after a full stop. No mark shows the loss, but the purge floors do.
async fn older_disk_after_full_stop(
    world: &World,
    random: &Seeded,
    older: &Place,
    copy: DiskCopy,
) -> Outcome {
    // A write that only this disk and one other have could be lost.
    pause_clients(world).await;
    world.recover_without_purge().await?;
    let mut members = world.member_places();
    members.iter().for_each(|member| world.crash(member));
    // Messages of the earlier lives arrive.
    sleep(Duration::from_secs(1)).await;
    put_back(world, older, copy);
    world.operator.has_lost_data.store(true, Ordering::SeqCst);
    let first = random.below(members.len() as u64) as usize;
    members.rotate_left(first);
    // Until it has met the other replicas, the node cannot know of its loss.
    let is_late = members.last().is_some_and(|last| last.number == older.number);
    world.shared.set_quiet(!is_late);
    for member in &members {
        world.start(member).await;
        sleep(Duration::from_millis(random.below(300))).await;
    }
    // A late message of an earlier life may show the loss after all. The node then ends.
    let has_started = |member: &&Place| is_serving(member) || member.node().is_none();
    world.until("all members have started", || members.iter().all(has_started)).await?;
    world.shared.set_quiet(false);
    world.history.count("operator: an older disk after a full stop");
    Ok(())
}

fn put_back(world: &World, place: &Place, copy: DiskCopy) {
    world.operator.went_back.lock().insert(copy.instance());
    world.owe_one_copy_less(place.number);
    place.disk.put_back(copy);
}

/// Replaces a member by a new instance with the records of a backup.
async fn restore(world: &World, random: &Seeded, place: &Place) -> Outcome {
    world.network.set_weather(world.weather);
    world.crash(place);
    if !has_two_copies(world) {
        accept_loss_of(world, &[place.number]);
    }
    world.wipe(place, false, Some(random.u64()));
    world.start(place).await;
    world.history.count("operator: a backup was restored");
    sleep(Duration::from_millis(random.below(8_000))).await;
    Ok(())
}

/// Loses a majority of the members, in half of the cases during a join, and recovers the cluster.
async fn recover(world: &World, random: &Seeded) -> Outcome {
    let mut lost = world.member_places();
    let members = lost.len();
    if members < 2 {
        return Ok(());
    }
    let first = random.below(members as u64) as usize;
    lost.rotate_left(first);
    let left = lost.split_off(members - majority(members) + 1)[0];
    // The member that is left misses the last writes.
    let links = world.places.iter().map(|other| (other.socket, left.socket));
    let links = links.filter(|(from, to)| from != to).collect();
    cut(world, &links, sleep(Duration::from_millis(random.below(2_000)))).await;
    if random.below(2) == 0 {
        start_join(world, random).await;
    }
    let given_up: BTreeSet<InstanceId> = lost.iter().map(|place| place.disk.instance()).collect();
    accept_loss_of(world, &lost.iter().map(|place| place.number).collect::<Vec<_>>());
    for place in &lost {
        world.crash(place);
        world.forget(place);
    }
    pause_clients(world).await;
    sleep(DOWN_FOR).await;
    world.shared.set_quiet(false);
    give_up(world, left, &given_up).await?;
    for place in lost.into_iter().filter(|_| random.below(2) == 0) {
        world.start(place).await;
    }
    Ok(())
}

/// Requests the recovery until it is done, or not needed: a join may have restored the majority.
async fn give_up(world: &World, at: &Place, lost: &BTreeSet<InstanceId>) -> Outcome {
    let (node, _) = at.node().ok_or("the member that is left has stopped")?;
    let deadline = Instant::now() + PATIENCE;
    loop {
        let epoch = node.ring().ok_or("the member that is left has no ring")?.topology.epoch;
        match node.recover(epoch, lost).await {
            Ok(_) => break,
            Err(RecoveryFailure::NotNeeded) => return Ok(()),
            Err(why) if Instant::now() > deadline => return Err(format!("no recovery: {why}")),
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    }
    world.trace.note(format_args!("{} has recovered the cluster", at.number));
    world.history.count("operator: the cluster was recovered");
    Ok(())
}

/// Records that these disks are lost with their data. A key that only they had loses its purge,
/// too.
fn accept_loss_of(world: &World, lost: &[NodeNum]) {
    world.operator.has_lost_data.store(true, Ordering::SeqCst);
    for key in world.keys() {
        if world.write_sets(key).first().is_some_and(|set| set.iter().all(|n| lost.contains(n))) {
            world.witness.forget_purge(key);
        }
    }
}

/// Starts a new node, and returns shortly after its join has begun. Returns whether it has.
async fn start_join(world: &World, random: &Seeded) -> bool {
    let Some(place) = world.outside().first().copied() else { return false };
    world.forget(place);
    world.start(place).await;
    let deadline = Instant::now() + Duration::from_secs(5);
    while place.disk.topology().is_none() && Instant::now() < deadline {
        sleep(LOOK_EVERY).await;
    }
    sleep(Duration::from_millis(random.below(300))).await;
    place.disk.topology().is_some()
}
