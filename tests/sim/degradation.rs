//! Degrades one member of an otherwise healthy cluster. Within a few seconds:
//!
//! - Every other member must report the problem, and whatever its status claims to work must work.
//! - The other members must perform as well as if that member were dead. Requests that do not need
//!   its replica succeed without waiting for it.

use std::sync::Arc;
use std::time::Duration;

use a3_node::report::HealthView;
use a3_ports::{Entropy, Spawn};
use a3_types::{Degradation, Level};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::availability::CLOCK_CORRECTION_DELAY;
use crate::clients::send_recorded;
use crate::history::{Action, Conditional, Precondition, Request, Response};
use crate::runtime::SimRng;
use crate::world::{Machine, World};

/// How long the members may take to detect the degradation.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);
const FAULT_DURATION: Duration = Duration::from_secs(30);
/// The delay added to a slow node's messages. Requests that avoid that node only take this long if
/// a sync happens to be slow.
const MESSAGE_DELAY: Duration = Duration::from_millis(300);
const CLIENT: usize = 93;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Full,
    Frozen,
    Slow,
    /// The process is unresponsive 80% of the time.
    Stalls,
    Firewall,
}

type Verdict = Result<(), String>;

pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 80).below(4) == 0
}

pub(crate) async fn run(world: &Arc<World>, clocks_corrected_at: Instant) -> Verdict {
    sleep_until(clocks_corrected_at + CLOCK_CORRECTION_DELAY).await;
    let random = SimRng::new(world.seed, 81);
    let members = world.member_indexes();
    if members.len() < 3 {
        return Ok(());
    }

    // Pick a home replica, because a full or frozen disk goes unnoticed until it receives a write.
    let homes = world.homes(&world.keys()[0]);
    let is_home = |index: &usize| homes.contains(&world.machines[*index].number);
    let victim = *random.pick(&members.iter().copied().filter(is_home).collect::<Vec<_>>());
    let fault =
        *random.pick(&[Fault::Full, Fault::Frozen, Fault::Slow, Fault::Stalls, Fault::Firewall]);
    let machine = &world.machines[victim];
    let started_at = Instant::now();
    world.trace.log(format_args!("{} becomes degraded: {fault:?}", machine.socket));
    world.history.count(&format!("degradation: {fault:?}"));
    inject(world, machine, fault, started_at + FAULT_DURATION);

    let mut client = Client { world, count: 0, timed_count: 0, slow_requests: Vec::new() };
    while started_at.elapsed() < DETECTION_TIMEOUT {
        let index = if client.count == 0 { victim } else { *random.pick(&members) };
        let request = client.put(0, None);
        send_recorded(world, CLIENT, index, request).await;
        sleep(Duration::from_millis(200 + random.below(100))).await;
    }

    for index in members.iter().copied().filter(|index| *index != victim) {
        let check_status = || check_diagnosis(&health_at(world, index)?, machine, fault);
        // Some faults take longer to detect. Several probes in a row may slip between two stalls. A
        // firewalled node accuses its peers in gossip until probes refute that. And with more than
        // three nodes, a slow one is probed less often.
        let may_be_late = matches!(fault, Fault::Stalls | Fault::Firewall)
            || fault == Fault::Slow && members.len() > 3;
        while may_be_late
            && check_status().is_err()
            && started_at.elapsed() < FAULT_DURATION * 2 / 3
        {
            sleep(MESSAGE_DELAY).await;
        }
        check_status().map_err(|reason| format!("{}: {reason}", world.machines[index].socket))?;

        let health = health_at(world, index)?;
        client
            .try_all_requests(index, &health)
            .await
            .map_err(|reason| format!("with {fault:?}, {reason}"))?;
    }
    if client.slow_requests.len() > 2.max(client.timed_count / 10) {
        return Err(format!(
            "requests waited for a member that is {fault:?}: {:?}",
            client.slow_requests
        ));
    }

    if fault == Fault::Firewall {
        sleep_until(started_at + 2 * DETECTION_TIMEOUT).await;
        let health = health_at(world, victim)?;
        if !health.picture.has_degradation(machine.number, Degradation::UnreachableFromPeers)
            || !health.members_down.is_empty()
        {
            return Err(format!("a node behind a firewall blames the others: {health:?}"));
        }
    }

    clear(world, machine, fault, started_at + FAULT_DURATION).await;
    let is_healthy = |index: &usize| {
        health_at(world, *index)
            .is_ok_and(|h| h.picture.degraded().is_empty() && h.members_down.is_empty())
    };
    world.wait_until("every member is healthy again", || members.iter().all(is_healthy)).await
}

fn inject(world: &Arc<World>, machine: &Machine, fault: Fault, deadline: Instant) {
    let network = world.network.clone();
    let socket = machine.socket;

    match fault {
        Fault::Full => machine.disk.set_full(true),
        Fault::Frozen => machine.disk.freeze(deadline),
        Fault::Slow => network.slow(socket, MESSAGE_DELAY),
        Fault::Firewall => network.set_firewall(Some(socket)),
        Fault::Stalls => {
            let stalls = async move {
                while Instant::now() < deadline {
                    network.hang(socket, Instant::now() + 2 * MESSAGE_DELAY);
                    sleep(MESSAGE_DELAY * 5 / 2).await;
                }
            };
            world.harness.spawn(stalls.boxed());
        }
    }
}

/// Clears the fault, or waits for it to expire if it cannot be cleared early.
async fn clear(world: &World, machine: &Machine, fault: Fault, deadline: Instant) {
    world.network.slow(machine.socket, Duration::ZERO);
    world.network.set_firewall(None);
    machine.disk.set_full(false);

    if matches!(fault, Fault::Frozen | Fault::Stalls) {
        sleep_until(deadline).await;
    }
}

fn health_at(world: &World, index: usize) -> Result<HealthView, String> {
    world.machines[index]
        .node()
        .and_then(|(node, _)| node.health())
        .ok_or_else(|| "a member is down".into())
}

/// Checks that the status reports the degraded member with the right cause, and blames nobody else.
fn check_diagnosis(health: &HealthView, victim: &Machine, fault: Fault) -> Verdict {
    let cause = match fault {
        Fault::Full => Some(Degradation::DiskFull),
        Fault::Frozen => Some(Degradation::DiskFrozen),
        Fault::Slow | Fault::Stalls => Some(Degradation::Slow),
        Fault::Firewall => None,
    };

    let is_reported = cause
        .is_some_and(|cause| health.picture.has_degradation(victim.number, cause))
        || matches!(fault, Fault::Firewall | Fault::Stalls)
            && health.members_down == [victim.number];
    let blames_other = health.picture.degraded().iter().any(|(node, _)| *node != victim.number);
    if is_reported && !blames_other {
        return Ok(());
    }
    Err(format!("the status does not say that {} is {fault:?}: {health:?}", victim.number))
}

struct Client<'a> {
    world: &'a Arc<World>,
    count: u64,
    /// How many requests should not have waited for the degraded member.
    timed_count: usize,
    /// The requests that waited anyway.
    slow_requests: Vec<String>,
}

impl Client<'_> {
    fn put(&mut self, key: usize, precondition: Option<Precondition>) -> Request {
        self.count += 1;
        let key = self.world.keys()[key].clone();
        let action = Action::Put(format!("s{}", self.count));
        let level = precondition.map_or(Level::Quorum, |_| Level::Linearizable);
        Request {
            key,
            level,
            action,
            conditional: precondition
                .map(|precondition| Conditional { precondition, idempotency: None }),
        }
    }

    /// Sends every kind of request that should work, according to the status or the replica count.
    async fn try_all_requests(&mut self, index: usize, health: &HealthView) -> Verdict {
        for (key_index, key) in self.world.keys().iter().enumerate() {
            let copies = self.world.replicas(key);
            let get = |level| Request::plain(key.clone(), level, Action::Get);
            let plain = [self.put(key_index, None), get(Level::Quorum)];
            let strict =
                [self.put(key_index, Some(Precondition::Exists)), get(Level::Linearizable)];

            for (requests, is_reported_available, can_avoid_victim) in [
                (plain, health.slots_without_writes == 0, copies >= 2),
                (strict, health.slots_without_conditions == 0, copies >= 3),
            ] {
                if !can_avoid_victim && !is_reported_available {
                    continue;
                }
                for request in requests {
                    self.expect_success(index, request, can_avoid_victim).await?;
                }
            }
        }
        Ok(())
    }

    async fn expect_success(&mut self, index: usize, request: Request, is_timed: bool) -> Verdict {
        let sent = Instant::now();
        let response = send_recorded(self.world, CLIENT, index, request.clone()).await;
        self.timed_count += usize::from(is_timed);
        if is_timed && sent.elapsed() >= MESSAGE_DELAY {
            self.slow_requests.push(format!("{request} took {:?}", sent.elapsed()));
        }

        match response.label() {
            "condition failed" => Ok(()),
            _ if matches!(response, Response::Wrote(_) | Response::Found { .. }) => Ok(()),
            _ => Err(format!(
                "{request} failed at {}: {response:?}",
                self.world.machines[index].socket
            )),
        }
    }
}
