//! Runs with extreme clock skew. Clients take locks while clocks jump by up to ten years, nodes
//! start with wrong clocks (even after a full stop), and processes are suspended. `checks::locks`
//! verifies the locks, and `hybrid_clocks` verifies the timestamps. No other faults are injected,
//! so a lock that expires early or late can always be blamed on a clock.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Entropy, Spawn};
use a3_protocol::faults::FaultDescription;
use a3_types::{Level, Ttl};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::clients::{send_recorded, send_waiting};
use crate::history::{Action, Conditional, Precondition, Request, Response};
use crate::runtime::SimRng;
use crate::world::{Machine, World};

/// The maximum difference between correct clocks, in milliseconds.
pub(crate) const NORMAL_SKEW_MS: u64 = 40;
/// The nodes' `CLOCK_SKEW_MAX` setting in these runs.
pub(crate) const SKEW_MAX: Duration = Duration::from_secs(300);
/// The amounts by which a clock may jump.
const STEPS_MS: [i64; 4] = [90_000, 90_000, 3_600_000, 10 * 365 * 24 * 3_600_000];
const TTLS_MS: [u64; 3] = [800, 2_000, 5_000];
/// How long every other attempt to take a lock waits in line.
const WAIT: Duration = Duration::from_secs(2);
/// The longest time between two faults. `checks::locks` can only find a lock that expires late if
/// the clocks stay correct for at least nine seconds.
const CALM_MS_MAX: u64 = 14_000;
/// Identifies the lock clients in the history.
const CLIENTS: Range<usize> = 60..63;

pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 40).below(8) == 0
}

/// Returns the length of the storm in virtual seconds. One run in 32 outlasts the longest
/// suspension.
pub(crate) fn storm(seed: u64) -> Range<u64> {
    if SimRng::new(seed, 43).below(32) == 0 { 650..700 } else { 20..60 }
}

/// A request for a lock, or a read of one, with the virtual times of request and reply.
pub(crate) struct Attempt {
    pub(crate) sent_at: Instant,
    pub(crate) received_at: Instant,
    pub(crate) index: usize,
    pub(crate) request: Request,
    pub(crate) response: Response,
}

/// A period during which clocks were wrong or a process was suspended.
pub(crate) struct ClockFault {
    pub(crate) from: Instant,
    /// `None` while the fault is active.
    pub(crate) to: Option<Instant>,
    /// The indexes of the machines whose clocks were wrong.
    pub(crate) clocks: BTreeSet<usize>,
    /// How far these clocks were ahead.
    pub(crate) by_ms: i64,
}

/// The lock attempts and clock faults that `checks::locks` verifies.
#[derive(Default)]
pub(crate) struct ClockLog {
    pub(crate) attempts: Mutex<Vec<Attempt>>,
    pub(crate) faults: Mutex<Vec<ClockFault>>,
}

impl ClockLog {
    fn begin(&self, clocks: BTreeSet<usize>, by_ms: i64) -> usize {
        let mut faults = self.faults.lock();
        faults.push(ClockFault { from: Instant::now(), to: None, clocks, by_ms });
        faults.len() - 1
    }

    fn end(&self, fault: usize) {
        self.faults.lock()[fault].to = Some(Instant::now());
    }
}

/// Skews the clocks of zero, one or all nodes before they first start.
pub(crate) fn skew_before_start(world: &World) {
    if let Some(clocks) = &world.clocks {
        let random = SimRng::new(world.seed, 41);
        let count = *random.pick(&[0, 0, 1, 1, world.machines.len()]);
        skew_clocks(world, clocks, &random, count, any_step_ms(&random));
    }
}

fn any_step_ms(random: &SimRng) -> i64 {
    *random.pick(&STEPS_MS) * if random.below(2) == 0 { 1 } else { -1 }
}

/// Starts the clock faults and the lock clients.
pub(crate) fn spawn(world: &Arc<World>, deadline: Instant) {
    world.harness.spawn(inject_faults(world.clone(), deadline).boxed());
    for number in CLIENTS {
        world.harness.spawn(client(world.clone(), number, deadline).boxed());
    }
}

/// Shifts `count` clocks by the same amount, and returns the index of the recorded fault.
fn skew_clocks(
    world: &World,
    clocks: &ClockLog,
    random: &SimRng,
    count: usize,
    by_ms: i64,
) -> usize {
    let first = random.below(world.machines.len() as u64) as usize;
    let skewed: BTreeSet<usize> =
        (first..first + count).map(|index| index % world.machines.len()).collect();
    for machine in skewed.iter().map(|index| &world.machines[*index]) {
        world.trace.log(format_args!(
            "{}, relative to its previous offset",
            FaultDescription::Clock(machine.socket, by_ms)
        ));
        machine.clock.step(by_ms);
    }
    clocks.begin(skewed, by_ms)
}

fn correct(world: &World, clocks: &ClockLog, fault: usize) {
    world.trace.log("all clocks are corrected");
    for machine in &world.machines {
        machine.clock.correct();
    }
    clocks.end(fault);
}

/// Sleeps for `ms`, but not past the deadline.
async fn sleep_capped(ms: u64, deadline: Instant) {
    sleep_until(deadline.min(Instant::now() + Duration::from_millis(ms))).await;
}

/// Injects one clock fault at a time until the storm is over.
async fn inject_faults(world: Arc<World>, deadline: Instant) {
    let Some(clocks) = &world.clocks else { return };
    let random = SimRng::new(world.seed, 42);
    let pause = || sleep_capped(random.between(300, 9_000), deadline);

    pause().await;
    correct(&world, clocks, 0);

    while Instant::now() < deadline {
        sleep_capped(random.between(300, CALM_MS_MAX), deadline).await;
        let count = world.machines.len();
        let minority_max = (count - 1) / 2;
        let index = random.below(count as u64) as usize;
        let machine = &world.machines[index];
        let minority = random.between(1, minority_max.max(1) as u64) as usize;

        match random.below(11) {
            0..3 if minority_max > 0 => {
                let fault = skew_clocks(&world, clocks, &random, minority, any_step_ms(&random));
                pause().await;
                correct(&world, clocks, fault);
            }
            0..4 => {
                let fault = skew_clocks(&world, clocks, &random, count, any_step_ms(&random));
                pause().await;
                correct(&world, clocks, fault);
            }
            4 => {
                // The node starts with a wrong clock, which is corrected while it runs.
                let by_ms = *random.pick(&STEPS_MS);
                let fault = clocks.begin([index].into(), by_ms);
                world.crash(machine);
                machine.clock.step(by_ms);
                pause().await;
                world.start(machine).await;
                pause().await;
                correct(&world, clocks, fault);
            }
            5..8 => full_stop(&world, clocks, &random, minority, deadline).await,
            _ => {
                let fault = suspend(&world, clocks, &random, index, deadline).await;
                pause().await;
                correct(&world, clocks, fault);
            }
        }
    }
}

/// Suspends a node for a while, and returns the index of the recorded fault. When the node resumes,
/// its own clock or its neighbor's may have jumped.
async fn suspend(
    world: &World,
    clocks: &ClockLog,
    random: &SimRng,
    index: usize,
    deadline: Instant,
) -> usize {
    let machine = &world.machines[index];
    let duration_ms = *random.pick(&[2_000, 35_000, 40_000, 600_000]);
    let step_ms = if random.below(2) == 0 { STEPS_MS[0] } else { -STEPS_MS[0] };
    let skewed = match random.below(3) {
        0 => Some(index),
        1 => Some((index + 1) % world.machines.len()),
        _ => None,
    };
    let fault = clocks.begin(skewed.into_iter().collect(), step_ms);

    world.trace.log(format_args!("{} is suspended for {duration_ms} ms", machine.socket));
    let resumes_at = deadline.min(Instant::now() + Duration::from_millis(duration_ms));
    world.network.hang(machine.socket, resumes_at);
    let process = machine.node().map(|(_, process)| process);
    if let Some(process) = &process {
        process.suspend();
    }
    if let Some(skewed) = skewed {
        world.machines[skewed].clock.step(step_ms);
    }

    sleep_capped(duration_ms, deadline).await;
    world.trace.log(format_args!("{} resumes", machine.socket));
    if let Some(process) = &process {
        process.resume();
    }
    fault
}

/// Stops all nodes. `count` of them start first, with clocks that are ahead. These clocks are
/// corrected before or after the other nodes start, with or without a restart.
async fn full_stop(
    world: &World,
    clocks: &ClockLog,
    random: &SimRng,
    count: usize,
    deadline: Instant,
) {
    let pause = || sleep_capped(random.between(300, 9_000), deadline);
    for machine in &world.machines {
        world.crash(machine);
    }

    let fault = skew_clocks(world, clocks, random, count, *random.pick(&STEPS_MS[1..]));
    let skewed = clocks.faults.lock()[fault].clocks.clone();
    let first: Vec<&Machine> = skewed.iter().map(|index| &world.machines[*index]).collect();
    for machine in &first {
        world.start(machine).await;
    }
    world.history.count("clocks: a minority started first, with its clocks ahead");
    pause().await;

    for machine in &world.machines {
        if random.below(3) == 0 && machine.node().is_none() {
            world.start(machine).await;
            pause().await;
        }
    }

    if random.below(2) == 0 {
        for machine in &first {
            world.crash(machine);
        }
    }
    for machine in &first {
        machine.clock.correct();
    }
    for machine in world.machines.iter().filter(|machine| machine.node().is_none()) {
        world.start(machine).await;
    }
    correct(world, clocks, fault);
}

/// Takes locks, with or without waiting in line, and renews and reads them.
async fn client(world: Arc<World>, number: usize, deadline: Instant) {
    let random = SimRng::new(world.seed, number as u64);
    let mut count = 0;
    let mut own_lock = None;

    while Instant::now() < deadline {
        sleep(Duration::from_millis(random.between(20, 900))).await;
        let key = random.pick(world.keys()).clone();
        let index = random.below(world.machines.len() as u64) as usize;

        count += 1;
        let ttl = Ttl::from_ms(*random.pick(&TTLS_MS)).expect("the TTL is in range");
        let put = Action::PutWithTtl(format!("c{number}-{count}"), ttl);
        let conditional = |precondition| Some(Conditional { precondition, idempotency: None });
        let request = match (random.below(8), own_lock.take()) {
            (0, _) => Request::plain(key, Level::Quorum, Action::Get),
            (1, _) => Request::plain(key, Level::Linearizable, Action::Get),
            (2..4, Some((key, version))) => Request {
                key,
                level: Level::Linearizable,
                action: put,
                conditional: conditional(Precondition::Match(version)),
            },
            _ => Request {
                key,
                level: Level::Linearizable,
                action: put,
                conditional: conditional(Precondition::Absent),
            },
        };

        let sent_at = Instant::now();
        let waits = count % 2 == 0 && request.conditional == conditional(Precondition::Absent);
        let response = if waits {
            send_waiting(&world, number, index, request.clone(), WAIT).await
        } else {
            send_recorded(&world, number, index, request.clone()).await
        };
        if let Response::Wrote(receipt) = &response {
            if waits && sent_at.elapsed() > WAIT / 4 {
                world.history.count("clocks: a lock was acquired after a wait");
            }
            own_lock = Some((request.key.clone(), receipt.version));
            if receipt.created && receipt.version.rmw > 2 {
                world.history.count("clocks: a lock was reacquired");
            }
        }

        if let Some(clocks) = &world.clocks {
            clocks.attempts.lock().push(Attempt {
                sent_at,
                received_at: Instant::now(),
                index,
                request,
                response,
            });
        }
    }
}
