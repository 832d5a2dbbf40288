//! The faults of a world while its clients are active. The seed draws them. Several may overlap.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Entropy, Spawn};
use a3_protocol::faults::FaultName;
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::aging;
use crate::machine::Seeded;
use crate::network::socket::Socket;
use crate::world::{Place, World};

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The process dies, and starts again when the fault ends.
    Crash,
    /// All processes die at once.
    PowerLoss,
    /// The process dies and starts again at once, with its clock set back.
    Restart,
    /// The process dies after its next batch is on disk, and before it acknowledges the batch.
    CrashBeforeAnswer,
    /// No message passes between two groups of nodes.
    Cut,
    /// No message passes from one group of nodes to the other.
    CutOneWay,
    /// The messages of a node are held back, in both directions.
    Hang,
    /// The clock of a node steps.
    Step,
    /// The clock of a node runs faster or slower.
    Drift,
    /// The disk of a node rejects writes.
    Full,
    /// No sync of a node's disk returns.
    Freeze,
    /// The messages of a node are late.
    Slow,
    /// The process dies, and its disk loses everything.
    Wipe,
}

impl Fault {
    /// Whether a process ends, and with it its memory of the other nodes' disks.
    fn ends_lives(self) -> bool {
        matches!(
            self,
            Fault::Crash
                | Fault::PowerLoss
                | Fault::Restart
                | Fault::CrashBeforeAnswer
                | Fault::Wipe
        )
    }
}

/// The relative frequency of each fault.
const FAULTS: [(Fault, u64); 13] = [
    (Fault::Crash, 8),
    (Fault::PowerLoss, 2),
    (Fault::Restart, 3),
    (Fault::CrashBeforeAnswer, 4),
    (Fault::Cut, 6),
    (Fault::CutOneWay, 3),
    (Fault::Hang, 6),
    (Fault::Step, 2),
    (Fault::Drift, 1),
    (Fault::Full, 2),
    (Fault::Freeze, 2),
    (Fault::Slow, 2),
    (Fault::Wipe, 1),
];

fn draw(random: &Seeded) -> Fault {
    let mut at = random.below(FAULTS.iter().map(|(_, weight)| weight).sum());
    for (fault, weight) in FAULTS {
        if at < weight {
            return fault;
        }
        at -= weight;
    }
    Fault::Crash
}

/// Starts faults until the storm ends. All of them end with it.
pub(crate) async fn faults(world: Arc<World>, until: Instant) {
    let random = Seeded::new(world.seed, 2);
    // Some seeds have almost no faults.
    let pause_ms = *random.pick(&[100, 300, 600, 1_000, 2_000, 1_000_000]);
    loop {
        sleep(Duration::from_millis(random.between(1, pause_ms))).await;
        if Instant::now() >= until {
            return;
        }
        if world.predecessor.is_some() && world.shared.is_quiet() {
            // A replacement needs members that have seen the old instance down for a minute. A
            // restarted member has not.
            continue;
        }
        let lasts = Duration::from_millis(*random.pick(&[30, 100, 300, 1_000, 3_000]))
            .mul_f64(random.between(50, 150) as f64 / 100.0);
        let ends = (Instant::now() + lasts).min(until);
        let at = random.below(world.places.len() as u64) as usize;
        let (drawn, chance) = (draw(&random), random.u64());
        if aging::is_in(&world) && drawn.ends_lives() {
            continue;
        }
        let fault = befall(world.clone(), drawn, at, ends, chance);
        world.life.spawn(fault.boxed());
    }
}

async fn befall(world: Arc<World>, fault: Fault, at: usize, ends: Instant, chance: u64) {
    let place = &world.places[at];
    let (me, trace) = (place.socket, &world.trace);
    let one = std::slice::from_ref(place);
    match fault {
        Fault::Crash => crash(&world, one, ends).await,
        Fault::PowerLoss => crash(&world, &world.places, ends).await,
        Fault::Restart => {
            place.clock.step(-((chance % 8_000) as i64));
            crash(&world, one, Instant::now() + Duration::from_millis(chance % 50)).await;
        }
        Fault::CrashBeforeAnswer => {
            if timeout_at(ends, place.disk.synced.notified()).await.is_ok() {
                crash(&world, one, ends.min(Instant::now() + Duration::from_millis(chance % 500)))
                    .await;
            }
        }
        Fault::Cut => cut(&world, &between_groups(&world, chance, false), sleep_until(ends)).await,
        Fault::CutOneWay => {
            cut(&world, &between_groups(&world, chance, true), sleep_until(ends)).await
        }
        Fault::Hang => {
            trace.note(format_args!("{me} hangs for {:?}", ends - Instant::now()));
            world.network.hang(me, ends);
        }
        Fault::Step => {
            let by_ms = (chance % 6_000) as i64 - 3_000;
            trace.note(format_args!("{}, from where it was", FaultName::Clock(me, by_ms)));
            place.clock.step(by_ms);
        }
        Fault::Drift => {
            let gains_ms = (chance % 400) as i64 - 200;
            trace.note(format_args!("the clock of {me} gains {gains_ms} ms a second"));
            place.clock.drift(gains_ms);
        }
        Fault::Full => {
            trace.note(format_args!("the disk of {me} is full"));
            place.disk.set_full(true);
            sleep_until(ends).await;
            trace.note(format_args!("the disk of {me} has room"));
            place.disk.set_full(false);
        }
        Fault::Freeze => {
            trace.note(format_args!("the disk of {me} is frozen for {:?}", ends - Instant::now()));
            place.disk.freeze(ends);
        }
        Fault::Slow => {
            trace.note(FaultName::Slow(me, chance % 400));
            world.network.slow(me, Duration::from_millis(chance % 400));
            sleep_until(ends).await;
            world.network.slow(me, Duration::ZERO);
        }
        Fault::Wipe if world.may_wipe(place) => {
            world.crash(place);
            // Two of three wiped disks that keep their identity get a restored backup.
            let backup = (!chance.is_multiple_of(3)).then_some(chance / 6);
            world.wipe(place, chance.is_multiple_of(2), backup);
            sleep_until(ends).await;
            if place.node().is_none() {
                world.start(place).await;
            }
        }
        Fault::Wipe => {}
    }
}

/// Kills the nodes that are up, and starts them again when the fault ends.
async fn crash(world: &World, places: &[Place], ends: Instant) {
    let up: Vec<&Place> = places.iter().filter(|p| p.node().is_some()).collect();
    up.iter().for_each(|p| world.crash(p));
    sleep_until(ends).await;
    for place in up.into_iter().filter(|p| p.node().is_none()) {
        world.start(place).await;
    }
}

/// Whether this world has two rival replicas.
pub(crate) fn are_rivals(world: &World) -> bool {
    world.rf >= 3
        && !world.changes()
        && world.predecessor.is_none()
        && world.clocks.is_none()
        && Seeded::new(world.seed, 24).below(8) == 0
}

/// Cuts the link between the first two home replicas of the first key. Both still reach the other
/// replicas. After some seconds each finds the other disconnected, and both propose for the key.
pub(crate) async fn rivals(world: Arc<World>, until: Instant) {
    let set = world.keys().first().and_then(|key| world.write_sets(key).pop());
    if let Some([one, other, ..]) = set.as_deref() {
        let (one, other) = (Socket::of(*one), Socket::of(*other));
        cut(&world, &BTreeSet::from([(one, other), (other, one)]), sleep_until(until)).await;
    }
}

fn between_groups(world: &World, chance: u64, one_way: bool) -> BTreeSet<(Socket, Socket)> {
    let side = |at: usize| chance >> (at + 1) & 1 == 1;
    let crosses = |a: usize, b: usize| side(a) && !side(b) || !one_way && !side(a) && side(b);
    let all = 0..world.places.len();
    let pairs = all.clone().flat_map(|a| all.clone().map(move |b| (a, b)));
    pairs
        .filter(|(a, b)| crosses(*a, *b))
        .map(|(a, b)| (world.places[a].socket, world.places[b].socket))
        .collect()
}

/// Cuts these links until `meanwhile` ends.
pub(crate) async fn cut(
    world: &World,
    links: &BTreeSet<(Socket, Socket)>,
    meanwhile: impl Future<Output = ()>,
) {
    let names = FaultName::of_cuts(links);
    names.iter().for_each(|name| world.trace.note(name));
    world.network.cut(links);
    meanwhile.await;
    names.iter().for_each(|name| world.trace.note(format_args!("healed: {name}")));
    world.network.heal(links);
}
