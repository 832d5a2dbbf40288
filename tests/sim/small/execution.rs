//! Carries out the rounds of a plan on a simulated cluster.

use std::cell::RefCell;
use std::time::Duration;

use a3_protocol::faults::FaultDescription;
use a3_timeline::recording::{ActiveFault, MemoryRecording, Moment};
use a3_types::{DiskFault, Key, Level, NodeNum, TokenSeed};
use futures_util::future::{join, join_all};
use tokio::time::sleep;

use super::plan::{Fault, Plan, PlannedRequest, Round, TTL_MS, VALUES, Verb};
use crate::clients::{send_recorded, ttl};
use crate::healing::is_serving;
use crate::history::{Action, Conditional, Operation, Precondition, Request, Response};
use crate::network::script::NetworkScript;
use crate::network::socket::Socket;
use crate::world::{Machine, World};

/// The pause after each round, in which the messages that are on time arrive.
const ROUND_PAUSE: Duration = Duration::from_millis(5);

/// Starts the cluster, runs all rounds, and clears the faults.
pub(super) async fn execute(
    world: &World,
    plan: &Plan,
    recording: &MemoryRecording,
) -> Result<(), String> {
    world.network.set_script(NetworkScript::default());
    world.start_founders().await?;
    choose_key(world)?;

    let execution =
        Execution { world, recording, sent: RefCell::default(), active: RefCell::default() };
    for round in &plan.rounds {
        execution.run_round(round).await?;
    }
    execution.set_faults(&[]);
    Ok(())
}

/// Chooses a key whose home replicas are n1, n2 and so on, in this order.
fn choose_key(world: &World) -> Result<(), String> {
    let topology = world.topology().ok_or("the cluster has no topology")?;
    let token_seed = TokenSeed::for_cluster(topology.cluster_id);
    let has_replicas_in_order = |key: &Key| {
        let replicas = topology.home_replicas(key.token(token_seed).slot());
        replicas.iter().zip(1..).all(|(node, number)| node.0 == number)
    };

    let mut keys = (0..1_000).filter_map(|number| Key::new(format!("key{number}")).ok());
    let key =
        keys.find(has_replicas_in_order).ok_or("the ring places no key on the first nodes")?;
    world.set_keys(vec![key], token_seed)
}

struct Execution<'a> {
    world: &'a World,
    recording: &'a MemoryRecording,
    /// The requests so far, not counting retries.
    sent: RefCell<Vec<Request>>,
    /// The faults that the timeline currently shows, each with its ID there.
    active: RefCell<Vec<(Fault, ActiveFault, Moment)>>,
}

impl Execution<'_> {
    async fn run_round(&self, round: &Round) -> Result<(), String> {
        self.restart_crashed_nodes().await?;
        self.set_faults(&round.faults);

        let crashes = round.faults.iter().map(|fault| self.crash_when_due(*fault));
        let requests =
            round.requests.iter().enumerate().map(|(client, planned)| self.send(client, planned));
        join(join_all(crashes), join_all(requests)).await;

        sleep(ROUND_PAUSE).await;
        Ok(())
    }

    fn machine(&self, node: NodeNum) -> &Machine {
        &self.world.machines[usize::from(node.0) - 1]
    }

    // ------------------------------------------------------------------------------------ requests

    async fn send(&self, client: usize, planned: &PlannedRequest) {
        sleep(Duration::from_millis(planned.delay_ms)).await;

        let original = self.sent.borrow().iter().find(|sent| sent.idempotency().is_some()).cloned();
        let request = match original {
            Some(original) if planned.verb == Verb::Retry => original,
            _ => self.new_request(planned),
        };
        send_recorded(self.world, client, usize::from(planned.node.0) - 1, request).await;
    }

    fn new_request(&self, planned: &PlannedRequest) -> Request {
        let mut sent = self.sent.borrow_mut();
        let value = VALUES[sent.iter().filter_map(Request::text).count()];
        let action = match planned.verb {
            Verb::Get => Action::Get,
            Verb::Delete | Verb::DeleteIfUnchanged => Action::Delete,
            Verb::PutWithTtl => Action::PutWithTtl(value.into(), ttl(TTL_MS)),
            _ => Action::Put(value.into()),
        };

        let only_if = |precondition| Some(Conditional { precondition, idempotency: None });
        let conditional = match planned.verb {
            Verb::Get | Verb::Put | Verb::Delete | Verb::PutWithTtl => None,
            Verb::PutIfAbsent => only_if(Precondition::Absent),
            Verb::PutIfPresent => only_if(Precondition::Exists),
            Verb::PutIfUnchanged | Verb::DeleteIfUnchanged => {
                let last_seen =
                    self.world.history.operations().iter().rev().find_map(state_seen_by);
                only_if(last_seen.unwrap_or(Precondition::Absent))
            }
            Verb::PutOnce | Verb::Retry => Some(Conditional {
                precondition: Precondition::Unconditional,
                idempotency: Some(value.into()),
            }),
        };

        let level = if conditional.is_some() { Level::Linearizable } else { planned.level };
        let request = Request { key: self.world.keys()[0].clone(), level, action, conditional };
        sent.push(request.clone());
        request
    }

    // -------------------------------------------------------------------------------------- faults

    /// Replaces the faults of the network, the clocks and the disks.
    fn set_faults(&self, faults: &[Fault]) {
        self.show_healing(|fault| !faults.contains(fault));
        for machine in &self.world.machines {
            machine.clock.correct();
            machine.disk.set_full(false);
        }

        let mut script = NetworkScript::default();
        for &fault in faults {
            match fault {
                Fault::Message(message, fate) => script.rules.push((message, fate)),
                Fault::Cut(node, other) => {
                    script.cuts.push((Socket::of(node), Socket::of(other)));
                    let label = FaultDescription::Cut(node, vec![other]).to_string();
                    let text = format!("{node} is cut off from {other}");
                    self.show(fault, ActiveFault { node, label, text });
                }
                Fault::Clock { node, offset_ms } => {
                    self.machine(node).clock.step(offset_ms);
                    let label = FaultDescription::Clock(node, offset_ms).to_string();
                    let direction = if offset_ms < 0 { "behind" } else { "ahead" };
                    let text =
                        format!("{node}'s clock is {} s {direction}", offset_ms.abs() / 1_000);
                    self.show(fault, ActiveFault { node, label, text });
                }
                Fault::DiskFull(node) => {
                    self.machine(node).disk.set_full(true);
                    let label = FaultDescription::Disk(node, DiskFault::Full).to_string();
                    let text = format!("{node}'s disk is full");
                    self.show(fault, ActiveFault { node, label, text });
                }
                Fault::Crash { .. } => {}
            }
        }
        self.world.network.set_script(script);
    }

    async fn crash_when_due(&self, fault: Fault) {
        let Fault::Crash { node, delay_ms } = fault else { return };
        sleep(Duration::from_millis(delay_ms)).await;

        self.world.crash(self.machine(node));
        let label = format!("{node} down");
        self.show(fault, ActiveFault { node, label, text: format!("{node} is down") });
    }

    async fn restart_crashed_nodes(&self) -> Result<(), String> {
        self.show_healing(|fault| matches!(fault, Fault::Crash { .. }));
        for machine in self.world.machines.iter().filter(|machine| machine.node().is_none()) {
            self.world.start(machine).await;
            self.world.wait_until("a restarted node is serving", || is_serving(machine)).await?;
        }
        Ok(())
    }

    /// Adds a fault to the timeline, unless it continues from the previous round.
    fn show(&self, fault: Fault, description: ActiveFault) {
        let mut active = self.active.borrow_mut();
        if active.iter().all(|(other, ..)| *other != fault) {
            let id = self.recording.record_fault(&description);
            active.push((fault, description, id));
        }
    }

    fn show_healing(&self, has_ended: impl Fn(&Fault) -> bool) {
        let mut active = self.active.borrow_mut();
        for (_, description, id) in active.extract_if(.., |(fault, ..)| has_ended(fault)) {
            self.recording.record_healing(&description, id);
        }
    }
}

/// Returns the condition that holds for as long as the key stays as this operation saw or left it.
fn state_seen_by(operation: &Operation) -> Option<Precondition> {
    let live_version = match &operation.response {
        Response::Wrote(receipt) => operation.request.text().and(Some(receipt.version)),
        Response::Found { version, text, .. } => text.as_ref().and(*version),
        _ => operation.failed_on()?,
    };
    Some(live_version.map_or(Precondition::Absent, Precondition::Match))
}
