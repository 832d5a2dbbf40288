//! Worlds with wrong wall clocks. Clients take locks while clocks step by up to ten years, nodes
//! start with wrong clocks, also after a full stop, and processes are suspended. `checks::locks`
//! judges the locks, and `hybrid_clocks` the timestamps. These worlds have no other faults, so a
//! clock is the cause of every lock that expires too early or too late.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Entropy, Spawn};
use a3_protocol::faults::FaultName;
use a3_types::{Level, Ttl};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::clients::operation;
use crate::history::{Ask, Request, Terms, Told, Wish};
use crate::machine::Seeded;
use crate::world::{Place, World};

/// The maximum difference between correct clocks, in milliseconds.
pub(crate) const RIGHT_WITHIN_MS: u64 = 40;
/// `CLOCK_SKEW_MAX` of these worlds.
pub(crate) const SKEW_MAX: Duration = Duration::from_secs(300);
/// The errors of wrong clocks, in milliseconds.
const STEPS_MS: [i64; 4] = [90_000, 90_000, 3_600_000, 10 * 365 * 24 * 3_600_000];
/// The lifetimes of locks, in milliseconds.
const TTLS_MS: [u64; 3] = [800, 2_000, 5_000];
/// The client numbers of these worlds.
const CLIENTS: Range<usize> = 60..63;

/// Whether this world has wrong clocks.
pub(crate) fn is_in(seed: u64) -> bool {
    Seeded::new(seed, 40).below(8) == 0
}

/// Returns the length of the storm in virtual seconds. One world in thirty-two runs longer than a
/// process is suspended.
pub(crate) fn storm(seed: u64) -> Range<u64> {
    if Seeded::new(seed, 43).below(32) == 0 { 650..700 } else { 20..60 }
}

/// A request for a lock, or a read of one, with the virtual times of request and reply.
pub(crate) struct Attempt {
    pub(crate) asked: Instant,
    pub(crate) answered: Instant,
    pub(crate) at: usize,
    pub(crate) request: Request,
    pub(crate) told: Told,
}

/// A period in which something was wrong.
pub(crate) struct Trouble {
    pub(crate) from: Instant,
    /// `None` while it lasts.
    pub(crate) until: Option<Instant>,
    /// The places whose clocks were wrong.
    pub(crate) clocks: BTreeSet<usize>,
    /// How far these clocks were ahead.
    pub(crate) by_ms: i64,
}

/// The records of a world with wrong clocks, for `checks::locks`.
#[derive(Default)]
pub(crate) struct Clocks {
    pub(crate) attempts: Mutex<Vec<Attempt>>,
    pub(crate) troubles: Mutex<Vec<Trouble>>,
}

impl Clocks {
    fn begin(&self, clocks: BTreeSet<usize>, by_ms: i64) -> usize {
        let mut troubles = self.troubles.lock();
        troubles.push(Trouble { from: Instant::now(), until: None, clocks, by_ms });
        troubles.len() - 1
    }

    fn end(&self, trouble: usize) {
        self.troubles.lock()[trouble].until = Some(Instant::now());
    }
}

/// Sets the clocks of none, one or all nodes wrong before they start.
pub(crate) fn before_the_start(world: &World) {
    if let Some(clocks) = &world.clocks {
        let random = Seeded::new(world.seed, 41);
        let count = *random.pick(&[0, 0, 1, 1, world.places.len()]);
        set_wrong(world, clocks, &random, count, any_step_ms(&random));
    }
}

fn any_step_ms(random: &Seeded) -> i64 {
    *random.pick(&STEPS_MS) * if random.below(2) == 0 { 1 } else { -1 }
}

/// Starts the faults and clients of a world with wrong clocks.
pub(crate) fn live(world: &Arc<World>, until: Instant) {
    world.life.spawn(troubles(world.clone(), until).boxed());
    for number in CLIENTS {
        world.life.spawn(client(world.clone(), number, until).boxed());
    }
}

/// Steps `count` clocks by the same amount, and returns the index of this trouble.
fn set_wrong(world: &World, clocks: &Clocks, random: &Seeded, count: usize, by_ms: i64) -> usize {
    let first = random.below(world.places.len() as u64) as usize;
    let wrong: BTreeSet<usize> = (first..first + count).map(|at| at % world.places.len()).collect();
    for place in wrong.iter().map(|at| &world.places[*at]) {
        world
            .trace
            .note(format_args!("{}, from where it was", FaultName::Clock(place.socket, by_ms)));
        place.clock.step(by_ms);
    }
    clocks.begin(wrong, by_ms)
}

fn set_right(world: &World, clocks: &Clocks, trouble: usize) {
    world.trace.note("all clocks are right");
    world.places.iter().for_each(|place| place.clock.set_right());
    clocks.end(trouble);
}

/// Waits that long, or until the storm ends.
async fn rest(ms: u64, until: Instant) {
    sleep_until(until.min(Instant::now() + Duration::from_millis(ms))).await;
}

/// Causes one trouble after the other until the storm ends.
async fn troubles(world: Arc<World>, until: Instant) {
    let Some(clocks) = &world.clocks else { return };
    let random = Seeded::new(world.seed, 42);
    let pause = || rest(random.between(300, 9_000), until);
    pause().await;
    set_right(&world, clocks, 0);
    while Instant::now() < until {
        pause().await;
        let (few, count) = ((world.places.len() - 1) / 2, world.places.len());
        let at = random.below(count as u64) as usize;
        let place = &world.places[at];
        let some = random.between(1, few.max(1) as u64) as usize;
        match random.below(11) {
            0..3 if few > 0 => {
                let wrong = set_wrong(&world, clocks, &random, some, any_step_ms(&random));
                pause().await;
                set_right(&world, clocks, wrong);
            }
            0..4 => {
                let wrong = set_wrong(&world, clocks, &random, count, any_step_ms(&random));
                pause().await;
                set_right(&world, clocks, wrong);
            }
            4 => {
                // The node starts with a wrong clock, which is corrected while it runs.
                let by_ms = *random.pick(&STEPS_MS);
                let wrong = clocks.begin([at].into(), by_ms);
                world.crash(place);
                place.clock.step(by_ms);
                pause().await;
                world.start(place).await;
                pause().await;
                set_right(&world, clocks, wrong);
            }
            5..8 => full_stop(&world, clocks, &random, some, until).await,
            _ => {
                let lasts_ms = *random.pick(&[2_000, 35_000, 40_000, 600_000]);
                // When the node resumes, its own clock is wrong, or another node's clock, or none.
                let step_ms = if random.below(2) == 0 { STEPS_MS[0] } else { -STEPS_MS[0] };
                let whose = Some(random.below(3) as usize)
                    .filter(|ahead| *ahead < 2)
                    .map(|ahead| (at + ahead) % count);
                let wrong = clocks.begin(whose.into_iter().collect(), step_ms);
                world.trace.note(format_args!("{} is suspended for {lasts_ms} ms", place.socket));
                world.network.hang(
                    place.socket,
                    until.min(Instant::now() + Duration::from_millis(lasts_ms)),
                );
                let life = place.node().map(|(_, life)| life);
                life.iter().for_each(|life| life.suspend());
                whose.iter().for_each(|at| world.places[*at].clock.step(step_ms));
                rest(lasts_ms, until).await;
                world.trace.note(format_args!("{} goes on", place.socket));
                life.iter().for_each(|life| life.resume());
                pause().await;
                set_right(&world, clocks, wrong);
            }
        }
    }
}

/// Stops all nodes. `count` of them start first, with clocks that are ahead. These clocks are
/// corrected before or after the other nodes start, with or without a restart.
async fn full_stop(world: &World, clocks: &Clocks, random: &Seeded, count: usize, until: Instant) {
    let pause = || rest(random.between(300, 9_000), until);
    world.places.iter().for_each(|place| world.crash(place));
    let trouble = set_wrong(world, clocks, random, count, *random.pick(&STEPS_MS[1..]));
    let wrong = clocks.troubles.lock()[trouble].clocks.clone();
    let first: Vec<&Place> = wrong.iter().map(|at| &world.places[*at]).collect();
    for place in &first {
        world.start(place).await;
    }
    world.history.count("clocks: a minority started first, with its clocks ahead");
    pause().await;
    for place in &world.places {
        if random.below(3) == 0 && place.node().is_none() {
            world.start(place).await;
            pause().await;
        }
    }
    if random.below(2) == 0 {
        first.iter().for_each(|place| world.crash(place));
    }
    first.iter().for_each(|place| place.clock.set_right());
    for place in world.places.iter().filter(|place| place.node().is_none()) {
        world.start(place).await;
    }
    set_right(world, clocks, trouble);
}

/// Takes locks, renews them and reads them.
async fn client(world: Arc<World>, number: usize, until: Instant) {
    let random = Seeded::new(world.seed, number as u64);
    let (mut count, mut mine) = (0, None);
    while Instant::now() < until {
        sleep(Duration::from_millis(random.between(20, 900))).await;
        let key = random.pick(world.keys()).clone();
        let at = random.below(world.places.len() as u64) as usize;
        count += 1;
        let ttl = Ttl::from_ms(*random.pick(&TTLS_MS)).expect("some milliseconds");
        let put = Ask::PutFor(format!("c{number}-{count}"), ttl);
        let terms = |wish| Some(Terms { wish, idempotency: None });
        let request = match (random.below(8), mine.take()) {
            (0, _) => Request::plain(key, Level::Quorum, Ask::Get),
            (1, _) => Request::plain(key, Level::Linearizable, Ask::Get),
            (2..4, Some((key, version))) => Request {
                key,
                level: Level::Linearizable,
                ask: put,
                terms: terms(Wish::Match(version)),
            },
            _ => Request { key, level: Level::Linearizable, ask: put, terms: terms(Wish::None) },
        };
        let asked = Instant::now();
        let told = operation(&world, number, at, request.clone()).await;
        if let Told::Wrote(receipt) = &told {
            mine = Some((request.key.clone(), receipt.version));
            if receipt.created && receipt.version.rmw > 2 {
                world.history.count("clocks: a lock was taken again");
            }
        }
        if let Some(clocks) = &world.clocks {
            clocks.attempts.lock().push(Attempt {
                asked,
                answered: Instant::now(),
                at,
                request,
                told,
            });
        }
    }
}
