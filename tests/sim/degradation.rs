//! One member of a recovered cluster becomes degraded, and nothing else goes wrong. Some seconds
//! later:
//!
//! - Every other member names it, and what its status says works, works.
//! - Requests at the others do as well as if it were dead: those that need no copy of it succeed,
//!   and do not wait for it.

use std::sync::Arc;
use std::time::Duration;

use a3_node::report::HealthView;
use a3_ports::{Entropy, Spawn};
use a3_types::{Degradation, Level};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::availability::CLOCK_CORRECTED_FOR;
use crate::clients::operation;
use crate::history::{Ask, Request, Terms, Told, Wish};
use crate::machine::Seeded;
use crate::world::{Place, World};

/// How soon the members know of a degradation.
const KNOWN_WITHIN: Duration = Duration::from_secs(5);
const LASTS: Duration = Duration::from_secs(30);
/// The delay of each message of a slow node. No request among the others takes this long, unless a
/// sync is slow by chance.
const DELAY: Duration = Duration::from_millis(300);
const CLIENT: usize = 93;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Full,
    Frozen,
    Slow,
    /// The process stands still for four fifths of the time.
    Stalls,
    Firewall,
}

type Verdict = Result<(), String>;

pub(crate) fn is_in(seed: u64) -> bool {
    Seeded::new(seed, 80).below(4) == 0
}

/// Runs the whole phase. `corrected` is when the clocks were corrected.
pub(crate) async fn costs_no_more_than_death(world: &Arc<World>, corrected: Instant) -> Verdict {
    sleep_until(corrected + CLOCK_CORRECTED_FOR).await;
    let random = Seeded::new(world.seed, 81);
    let members: Vec<usize> =
        (0..world.places.len()).filter(|at| world.is_member(&world.places[*at])).collect();
    if members.len() < 3 {
        return Ok(());
    }
    // A disk shows that it is full or frozen only if it gets a write.
    let homes = world.homes(&world.keys()[0]);
    let is_home = |at: &usize| homes.contains(&world.places[*at].number);
    let sick = *random.pick(&members.iter().copied().filter(is_home).collect::<Vec<_>>());
    let fault =
        *random.pick(&[Fault::Full, Fault::Frozen, Fault::Slow, Fault::Stalls, Fault::Firewall]);
    let (place, began) = (&world.places[sick], Instant::now());
    world.trace.note(format_args!("{} gets sick: {fault:?}", place.socket));
    world.history.count(&format!("sickness: {fault:?}"));
    begin(world, place, fault, began + LASTS);
    let mut client = Client { world, count: 0, timed: 0, late: Vec::new() };
    while began.elapsed() < KNOWN_WITHIN {
        let at = if client.count == 0 { sick } else { *random.pick(&members) };
        let request = client.put(0, None);
        operation(world, CLIENT, at, request).await;
        sleep(Duration::from_millis(200 + random.below(100))).await;
    }
    for at in members.iter().copied().filter(|at| *at != sick) {
        let is_named = || names(&health_at(world, at)?, place, fault);
        // By chance, several probes in a row may pass between two stalls. And a node behind a
        // firewall accuses others in its gossip, until probes overrule that. Among more than three
        // nodes, a slow one waits longer for its turn to be probed.
        let may_be_late = matches!(fault, Fault::Stalls | Fault::Firewall)
            || fault == Fault::Slow && members.len() > 3;
        while may_be_late && is_named().is_err() && began.elapsed() < LASTS * 2 / 3 {
            sleep(DELAY).await;
        }
        is_named().map_err(|why| format!("{}: {why}", world.places[at].socket))?;
        let health = health_at(world, at)?;
        client.tries_all(at, &health).await.map_err(|why| format!("with {fault:?}, {why}"))?;
    }
    if client.late.len() > 2.max(client.timed / 10) {
        return Err(format!("requests waited for a member that is {fault:?}: {:?}", client.late));
    }
    if fault == Fault::Firewall {
        sleep_until(began + 2 * KNOWN_WITHIN).await;
        let health = health_at(world, sick)?;
        if !health.picture.has(place.number, Degradation::Unreached)
            || !health.members_down.is_empty()
        {
            return Err(format!("a node behind a firewall blames the others: {health:?}"));
        }
    }
    world.network.slow(place.socket, Duration::ZERO);
    world.network.set_firewall(None);
    place.disk.set_full(false);
    if matches!(fault, Fault::Frozen | Fault::Stalls) {
        sleep_until(began + LASTS).await;
    }
    let is_well = |at: &usize| {
        health_at(world, *at)
            .is_ok_and(|h| h.picture.degraded().is_empty() && h.members_down.is_empty())
    };
    world.until("every member is well again", || members.iter().all(is_well)).await
}

fn begin(world: &Arc<World>, place: &Place, fault: Fault, until: Instant) {
    let (network, at) = (world.network.clone(), place.socket);
    match fault {
        Fault::Full => place.disk.set_full(true),
        Fault::Frozen => place.disk.freeze(until),
        Fault::Slow => network.slow(at, DELAY),
        Fault::Firewall => network.set_firewall(Some(at)),
        Fault::Stalls => {
            let stalls = async move {
                while Instant::now() < until {
                    network.hang(at, Instant::now() + 2 * DELAY);
                    sleep(DELAY * 5 / 2).await;
                }
            };
            world.life.spawn(stalls.boxed());
        }
    }
}

fn health_at(world: &World, at: usize) -> Result<HealthView, String> {
    world.places[at]
        .node()
        .and_then(|(node, _)| node.health())
        .ok_or_else(|| "a member is down".into())
}

/// Checks that the status names the degraded member with its cause, and no other one.
fn names(health: &HealthView, sick: &Place, fault: Fault) -> Verdict {
    let cause = match fault {
        Fault::Full => Some(Degradation::DiskFull),
        Fault::Frozen => Some(Degradation::DiskFrozen),
        Fault::Slow | Fault::Stalls => Some(Degradation::Slow),
        Fault::Firewall => None,
    };
    let is_named = cause.is_some_and(|cause| health.picture.has(sick.number, cause))
        || matches!(fault, Fault::Firewall | Fault::Stalls) && health.members_down == [sick.number];
    let blames_other = health.picture.degraded().iter().any(|(node, _)| *node != sick.number);
    if is_named && !blames_other {
        return Ok(());
    }
    Err(format!("the status does not say that {} is {fault:?}: {health:?}", sick.number))
}

struct Client<'a> {
    world: &'a Arc<World>,
    count: u64,
    /// The number of requests that must not wait, and those of them that did.
    timed: usize,
    late: Vec<String>,
}

impl Client<'_> {
    fn put(&mut self, key: usize, wish: Option<Wish>) -> Request {
        self.count += 1;
        let (key, ask) = (self.world.keys()[key].clone(), Ask::Put(format!("s{}", self.count)));
        let level = wish.map_or(Level::Quorum, |_| Level::Linearizable);
        Request { key, level, ask, terms: wish.map(|wish| Terms { wish, idempotency: None }) }
    }

    /// Sends each kind of request that must work, by the status or by the number of copies.
    async fn tries_all(&mut self, at: usize, health: &HealthView) -> Verdict {
        for (index, key) in self.world.keys().iter().enumerate() {
            let copies = self.world.replicas(key);
            let get = |level| Request::plain(key.clone(), level, Ask::Get);
            let plain = [self.put(index, None), get(Level::Quorum)];
            let strict = [self.put(index, Some(Wish::Some)), get(Level::Linearizable)];
            for (requests, says_works, needs_no_copy) in [
                (plain, health.slots_without_writes == 0, copies >= 2),
                (strict, health.slots_without_conditions == 0, copies >= 3),
            ] {
                for request in requests.into_iter().filter(|_| needs_no_copy || says_works) {
                    self.succeeds(at, request, needs_no_copy).await?;
                }
            }
        }
        Ok(())
    }

    async fn succeeds(&mut self, at: usize, request: Request, is_timed: bool) -> Verdict {
        let sent = Instant::now();
        let told = operation(self.world, CLIENT, at, request.clone()).await;
        self.timed += usize::from(is_timed);
        if is_timed && sent.elapsed() >= DELAY {
            self.late.push(format!("{request} took {:?}", sent.elapsed()));
        }
        match told.word() {
            "condition failed" => Ok(()),
            _ if matches!(told, Told::Wrote(_) | Told::Found { .. }) => Ok(()),
            _ => Err(format!("{request} failed at {}: {told:?}", self.world.places[at].socket)),
        }
    }
}
