//! Random faults that are injected while the clients are active. Several may overlap.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Entropy, Spawn};
use a3_protocol::faults::FaultDescription;
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::network::socket::Socket;
use crate::rollback;
use crate::runtime::SimRng;
use crate::world::{Machine, World};

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The process dies, and starts again when the fault ends.
    Crash,
    /// All processes die at the same moment.
    PowerLoss,
    /// The process restarts almost immediately, with its clock set back.
    Restart,
    /// The process dies after its next batch is on disk, and before it acknowledges the batch.
    CrashBeforeReply,
    /// No message passes between two groups of nodes.
    Cut,
    /// No message passes from one group of nodes to the other.
    CutOneWay,
    /// Messages to and from a node are held back.
    Hang,
    /// A node's clock jumps forward or backward.
    ClockStep,
    /// A node's clock runs too fast or too slow.
    ClockDrift,
    /// A node's disk rejects writes.
    DiskFull,
    /// Syncs on a node's disk hang.
    Freeze,
    /// Messages to and from a node are delayed.
    Slow,
    /// The process dies, and its disk loses everything.
    Wipe,
}

impl Fault {
    /// Whether the fault kills a process, which then forgets what it knew about its peers' disks.
    fn kills_process(self) -> bool {
        matches!(
            self,
            Fault::Crash
                | Fault::PowerLoss
                | Fault::Restart
                | Fault::CrashBeforeReply
                | Fault::Wipe
        )
    }
}

/// The relative frequency of each fault.
const FAULTS: [(Fault, u64); 13] = [
    (Fault::Crash, 8),
    (Fault::PowerLoss, 2),
    (Fault::Restart, 3),
    (Fault::CrashBeforeReply, 4),
    (Fault::Cut, 6),
    (Fault::CutOneWay, 3),
    (Fault::Hang, 6),
    (Fault::ClockStep, 2),
    (Fault::ClockDrift, 1),
    (Fault::DiskFull, 2),
    (Fault::Freeze, 2),
    (Fault::Slow, 2),
    (Fault::Wipe, 1),
];

fn draw(random: &SimRng) -> Fault {
    let mut roll = random.below(FAULTS.iter().map(|(_, weight)| weight).sum());
    for (fault, weight) in FAULTS {
        if roll < weight {
            return fault;
        }
        roll -= weight;
    }
    Fault::Crash
}

/// Injects random faults until the storm is over.
pub(crate) async fn run(world: Arc<World>, deadline: Instant) {
    let random = SimRng::new(world.seed, 2);
    // Some seeds have almost no faults.
    let pause_ms = *random.pick(&[100, 300, 600, 1_000, 2_000, 1_000_000]);

    loop {
        sleep(Duration::from_millis(random.between(1, pause_ms))).await;
        if Instant::now() >= deadline {
            return;
        }
        if world.predecessor.is_some() && world.clients.are_paused() {
            // A replacement requires the members to have seen the old instance down for a minute,
            // and a restart would reset that timer.
            continue;
        }

        let duration = Duration::from_millis(*random.pick(&[30, 100, 300, 1_000, 3_000]))
            .mul_f64(random.between(50, 150) as f64 / 100.0);
        let ends_at = (Instant::now() + duration).min(deadline);
        let index = random.below(world.machines.len() as u64) as usize;
        let kind = draw(&random);
        let random_bits = random.u64();
        if rollback::is_enabled(&world) && kind.kills_process() {
            continue;
        }

        let fault = inject(world.clone(), kind, index, ends_at, random_bits);
        world.harness.spawn(fault.boxed());
    }
}

/// Applies one fault. Its details, such as the size of a clock jump, are derived from
/// `random_bits`.
async fn inject(world: Arc<World>, fault: Fault, index: usize, ends_at: Instant, random_bits: u64) {
    let machine = &world.machines[index];
    let socket = machine.socket;
    let trace = &world.trace;
    let victim = std::slice::from_ref(machine);

    match fault {
        Fault::Crash => crash(&world, victim, ends_at).await,
        Fault::PowerLoss => crash(&world, &world.machines, ends_at).await,
        Fault::Restart => {
            machine.clock.step(-((random_bits % 8_000) as i64));
            crash(&world, victim, Instant::now() + Duration::from_millis(random_bits % 50)).await;
        }
        Fault::CrashBeforeReply => {
            if timeout_at(ends_at, machine.disk.synced.notified()).await.is_ok() {
                crash(
                    &world,
                    victim,
                    ends_at.min(Instant::now() + Duration::from_millis(random_bits % 500)),
                )
                .await;
            }
        }
        Fault::Cut => {
            cut(&world, &partition_links(&world, random_bits, false), sleep_until(ends_at)).await
        }
        Fault::CutOneWay => {
            cut(&world, &partition_links(&world, random_bits, true), sleep_until(ends_at)).await
        }
        Fault::Hang => {
            trace.log(format_args!("{socket} hangs for {:?}", ends_at - Instant::now()));
            world.network.hang(socket, ends_at);
        }
        Fault::ClockStep => {
            let by_ms = (random_bits % 6_000) as i64 - 3_000;
            trace.log(format_args!(
                "{}, relative to its previous offset",
                FaultDescription::Clock(socket, by_ms)
            ));
            machine.clock.step(by_ms);
        }
        Fault::ClockDrift => {
            let drift_ms_per_sec = (random_bits % 400) as i64 - 200;
            trace.log(format_args!("{socket}'s clock drifts by {drift_ms_per_sec} ms per second"));
            machine.clock.drift(drift_ms_per_sec);
        }
        Fault::DiskFull => {
            trace.log(format_args!("{socket}'s disk is full"));
            machine.disk.set_full(true);
            sleep_until(ends_at).await;
            trace.log(format_args!("{socket}'s disk has free space again"));
            machine.disk.set_full(false);
        }
        Fault::Freeze => {
            trace.log(format_args!("{socket}'s disk is frozen for {:?}", ends_at - Instant::now()));
            machine.disk.freeze(ends_at);
        }
        Fault::Slow => {
            trace.log(FaultDescription::Slow(socket, random_bits % 400));
            world.network.slow(socket, Duration::from_millis(random_bits % 400));
            sleep_until(ends_at).await;
            world.network.slow(socket, Duration::ZERO);
        }
        Fault::Wipe if world.may_wipe(machine) => wipe(&world, machine, ends_at, random_bits).await,
        Fault::Wipe => {}
    }
}

/// Kills a node, wipes its disk, and restarts it when the fault ends.
async fn wipe(world: &World, machine: &Machine, ends_at: Instant, random_bits: u64) {
    world.crash(machine);
    // A wiped disk that keeps its identity is restored from a backup two times out of
    // three.
    let backup = (!random_bits.is_multiple_of(3)).then_some(random_bits / 6);
    world.wipe(machine, random_bits.is_multiple_of(2), backup);

    sleep_until(ends_at).await;
    if machine.node().is_none() {
        world.start(machine).await;
    }
}

/// Kills the nodes that are up, and starts them again when the fault ends.
async fn crash(world: &World, machines: &[Machine], ends_at: Instant) {
    let up: Vec<&Machine> = machines.iter().filter(|p| p.node().is_some()).collect();
    for machine in &up {
        world.crash(machine);
    }

    sleep_until(ends_at).await;
    for machine in up.into_iter().filter(|p| p.node().is_none()) {
        world.start(machine).await;
    }
}

/// Whether two replicas compete as Paxos proposers in this run.
pub(crate) fn has_rival_proposers(world: &World) -> bool {
    world.rf >= 3
        && !world.changes_topology()
        && world.predecessor.is_none()
        && world.clocks.is_none()
        && SimRng::new(world.seed, 24).below(8) == 0
}

/// Cuts the link between the first two home replicas of the first key. Both still reach the other
/// replicas. After some seconds each finds the other disconnected, and both propose for the key.
pub(crate) async fn separate_proposers(world: Arc<World>, deadline: Instant) {
    let set = world.keys().first().and_then(|key| world.write_sets(key).pop());
    if let Some([first, second, ..]) = set.as_deref() {
        let first = Socket::of(*first);
        let second = Socket::of(*second);
        cut(&world, &BTreeSet::from([(first, second), (second, first)]), sleep_until(deadline))
            .await;
    }
}

/// Splits the nodes into two groups by the bits of `random_bits`, and returns the links between
/// them.
fn partition_links(world: &World, random_bits: u64, one_way: bool) -> BTreeSet<(Socket, Socket)> {
    let side = |index: usize| random_bits >> (index + 1) & 1 == 1;
    let crosses = |a: usize, b: usize| side(a) && !side(b) || !one_way && !side(a) && side(b);
    let all = 0..world.machines.len();
    let pairs = all.clone().flat_map(|a| all.clone().map(move |b| (a, b)));
    pairs
        .filter(|(a, b)| crosses(*a, *b))
        .map(|(a, b)| (world.machines[a].socket, world.machines[b].socket))
        .collect()
}

/// Keeps the links cut while `meanwhile` runs.
pub(crate) async fn cut(
    world: &World,
    links: &BTreeSet<(Socket, Socket)>,
    meanwhile: impl Future<Output = ()>,
) {
    let names = FaultDescription::from_cuts(links);
    for name in &names {
        world.trace.log(name);
    }
    world.network.cut(links);

    meanwhile.await;

    for name in &names {
        world.trace.log(format_args!("healed: {name}"));
    }
    world.network.heal(links);
}
