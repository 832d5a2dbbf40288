//! The replacement of a member that is cut off and still alive, and its return.
//!
//! The new instance is another machine with an empty disk and its own address. It may join once the
//! members have considered the old instance down for a minute. Then two instances have one node
//! number, until the old one learns of its replacement and ends. Faults show while both live. So
//! the clients pause in the minute before, and then send half of their requests to the two.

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
use crate::machine::Seeded;
use crate::world::{Place, World};

const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The time after which a new instance starts again if it was rejected because the old one is
/// alive.
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// The time within which a new instance has fetched its slots.
const WHOLE_WITHIN_MS: u64 = 15_000;
/// The client number in the history.
const CLIENT: usize = 91;
/// The maximum number of pairs of a write and a read.
const PAIRS_MAX: usize = 30;
/// How long requests go to the old instance.
const TOGETHER: Duration = Duration::from_secs(6);

/// Returns the bootstrap member that is replaced, if this world has a replacement.
pub(crate) fn predecessor(seed: u64, founders: u16) -> Option<NodeNum> {
    let random = Seeded::new(seed, 25);
    (random.below(12) == 0).then(|| NodeNum(random.between(1, founders.into()) as u16))
}

impl World {
    /// Whether the place belongs to a member. If two instances have one node number, only the one
    /// in the topology counts.
    pub(crate) fn is_member(&self, place: &Place) -> bool {
        let topology = self.topology();
        let member = topology.as_ref().and_then(|topology| topology.member(place.number));
        member.is_some_and(|m| {
            self.predecessor != Some(place.number) || m.instance == place.disk.instance()
        })
    }

    /// Returns the places of the live instances of the replaced node number: two, while both live.
    pub(crate) fn rivals_for_a_place(&self) -> Vec<usize> {
        let lives =
            |place: &Place| self.predecessor == Some(place.number) && place.node().is_some();
        (0..self.places.len()).filter(|at| lives(&self.places[*at])).collect()
    }

    /// Returns how many copies an acknowledged write may lack. It is one, because the old disk is
    /// lost. It is zero for writes that were acknowledged before the loss, or began after the new
    /// instance was complete.
    pub(crate) fn forgiven(&self, operation: &Operation) -> usize {
        let owed = self.lost_at.lock().is_none_or(|at| operation.ended < at);
        let whole = self.whole_since.lock().is_some_and(|since| since < operation.began);
        usize::from(!owed && !whole)
    }

    /// Returns how long a replaced node continues to run, in worlds with two instances of one node
    /// number. It still executes the requests that it receives.
    pub(crate) fn lingers(&self, place: &Place) -> Option<Duration> {
        let lasts = Duration::from_millis(Seeded::new(self.seed, 27).below(3_000));
        (self.predecessor == Some(place.number)).then_some(lasts)
    }
}

/// Cuts a member off, replaces it with a new instance, and then restores the links.
pub(crate) async fn succeed(world: Arc<World>, until: Instant) {
    let mut of_number = world.places.iter().filter(|place| Some(place.number) == world.predecessor);
    let (Some(old), Some(new)) = (of_number.next(), of_number.next()) else { return };
    let random = Seeded::new(world.seed, 26);
    sleep(Duration::from_millis(random.below(3_000))).await;
    let others: Vec<_> =
        world.places.iter().map(|p| p.socket).filter(|socket| *socket != old.socket).collect();
    let pairs = others.iter().flat_map(|other| [(old.socket, *other), (*other, old.socket)]);
    let links: BTreeSet<_> = pairs.collect();
    // In half of the worlds, one direction stays cut for a while after the replacement.
    let one_way: BTreeSet<_> = match random.below(4) {
        0 => links.iter().copied().filter(|(from, _)| *from == old.socket).collect(),
        1 => links.iter().copied().filter(|(_, to)| *to == old.socket).collect(),
        _ => BTreeSet::new(),
    };
    let healed = Notify::new();
    let one_way_for = Duration::from_millis(random.below(2_000));
    let cuts = cut(&world, &one_way, async {
        cut(&world, &links, replaced(&world, new, &random, until)).await;
        healed.notify_one();
        sleep(one_way_for).await;
    });
    tokio::join!(cuts, async {
        healed.notified().await;
        both(&world, old, random.clone()).await;
    });
}

/// While the old instance runs, writes through another node and reads through the old one at once,
/// or the reverse.
async fn both(world: &Arc<World>, old: &Place, random: Arc<Seeded>) {
    let places = 0..world.places.len();
    let Some(at) = places.clone().find(|at| world.places[*at].socket == old.socket) else { return };
    let elsewhere: Vec<usize> = places.filter(|other| *other != at).collect();
    let mut client = Client::new(world, CLIENT, random.clone());
    let ends = Instant::now() + TOGETHER;
    let mut pairs = 0;
    while Instant::now() < ends && pairs < PAIRS_MAX && !world.is_member(old) {
        sleep(Duration::from_millis(random.between(10, 200))).await;
        if old.node().is_none() {
            // The node has exited, or it has crashed and will start again.
            continue;
        }
        pairs += 1;
        world.history.count("succession: both were asked");
        let other = *random.pick(&elsewhere);
        let (writes, reads) = if random.below(3) > 0 { (other, at) } else { (at, other) };
        client.write(writes).await;
        client.read(reads).await;
    }
}

/// Waits until the new instance is a member, and mostly until it has fetched its slots.
async fn replaced(world: &World, new: &Place, random: &Seeded, until: Instant) {
    sleep(Duration::from_millis(random.below(4_000))).await;
    world.shared.set_quiet(true);
    world.owe_one_copy_less(new.number);
    let mut started = None;
    while !world.is_member(new) && Instant::now() < until {
        if new.node().is_none() && started.is_none_or(|at: Instant| at.elapsed() > AGAIN_AFTER) {
            world.start(new).await;
            started = Some(Instant::now());
        }
        sleep(LOOK_EVERY).await;
    }
    world.shared.set_quiet(false);
    if world.is_member(new) {
        world.trace.note(format_args!("{} has the place", new.socket));
        world.history.count("succession: another instance had the place of one that lived");
    }
    // Mostly wait until the new instance is complete: a copy that it is still fetching does not
    // count.
    let waits = Duration::from_millis(*random.pick(&[0, 1_000, WHOLE_WITHIN_MS, WHOLE_WITHIN_MS]));
    let waits_until = until.min(Instant::now() + waits);
    while !new.disk.is_whole() && Instant::now() < waits_until {
        sleep(LOOK_EVERY).await;
    }
    *world.whole_since.lock() = (world.is_member(new) && new.disk.is_whole()).then(|| world.tick());
}
