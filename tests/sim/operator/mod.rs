//! Runs in which an operator follows the procedures in `docs/operations/`, interleaved with purges
//! and imports.
//!
//! Each round starts by taking snapshots of the disks. A storm follows, after which keys are
//! deleted and purged. Finally, the operator performs one of the [`procedures`], which may roll a
//! disk back to its snapshot. Clients are active during storms and procedures, and one of them
//! imports old records.

mod procedures;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_ports::{Entropy, Spawn};
use a3_types::{InstanceId, Key, Level};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::clients::{Client, send_recorded};
use crate::healing::is_serving;
use crate::history::{Action, Request};
use crate::imports::{ExportLine, import_with_version};
use crate::runtime::SimRng;
use crate::violation::Verdict;
use crate::world::{Machine, World};
use crate::{changes, checks, faults};
pub(crate) use procedures::{accept_loss_of, force_recovery};

/// Identifies the operator's requests in the history.
const OPERATOR: usize = 94;
const CLIENTS: usize = 3;

pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 60).below(16) == 0
}

/// What the checks need to know about the operator's actions.
#[derive(Default)]
pub(crate) struct Operator {
    has_lost_data: AtomicBool,
    rolled_back: Mutex<BTreeSet<InstanceId>>,
}

impl Operator {
    /// Whether the operator knowingly risked losing acknowledged writes or stored results.
    pub(crate) fn has_lost_data(&self) -> bool {
        self.has_lost_data.load(Ordering::SeqCst)
    }

    /// Whether this instance was started from an older copy of its disk.
    pub(crate) fn has_rolled_back(&self, instance: InstanceId) -> bool {
        self.rolled_back.lock().contains(&instance)
    }
}

/// Runs one to three rounds on a bootstrapped cluster, followed by the checks.
pub(crate) async fn run(world: &Arc<World>) -> Verdict {
    let random = SimRng::new(world.seed, 61);
    // No client uses this key, so no read repairs it. Later purges raise the floor above it.
    let idle_key = world
        .keys()
        .first()
        .and_then(|key| world.unused_key_in_slot(key))
        .ok_or("the run has no keys")?;
    send(world, &idle_key, Action::Put("bystander".into())).await;

    for number in 0..CLIENTS {
        world.harness.spawn(client(world.clone(), number).boxed());
    }
    world.harness.spawn(importer(world.clone()).boxed());

    for _ in 0..random.between(1, 3) {
        let snapshots = world.machines.iter().map(|machine| machine.disk.copy()).collect();
        storm(world, &random).await;
        for key in world.keys().iter().filter(|_| random.below(3) > 0) {
            send(world, key, Action::Delete).await;
        }
        converge_and_purge(world, &idle_key).await?;

        world.clients.set_paused(false);
        procedures::run_one(world, &random, snapshots).await?;
        sleep(Duration::from_secs(2)).await;
        pause_clients(world).await;
        converge(world, &idle_key, async || world.recover_without_purge().await).await?;
    }

    converge_and_purge(world, &idle_key).await?;
    checks::for_operator_run(world).await
}

/// Runs clients and faults for a few seconds. One storm in three also changes the topology.
async fn storm(world: &Arc<World>, random: &SimRng) {
    let deadline = Instant::now() + Duration::from_millis(random.between(2_000, 4_000));
    world.network.set_profile(world.profile);
    world.clients.allow_more_operations();
    world.clients.set_paused(false);

    world.harness.spawn(faults::run(world.clone(), deadline).boxed());
    if random.below(3) == 0 {
        world.harness.spawn(changes::run(world.clone(), deadline).boxed());
    }

    sleep_until(deadline).await;
    pause_clients(world).await;
}

/// Stops the clients, and waits for their requests.
async fn pause_clients(world: &World) {
    world.clients.set_paused(true);
    sleep(Duration::from_secs(2)).await;
}

/// Waits until all copies are in sync, and all tombstones are purged.
async fn converge_and_purge(world: &World, idle_key: &Key) -> Result<(), String> {
    converge(world, idle_key, async || world.heal().await).await
}

async fn converge(
    world: &World,
    idle_key: &Key,
    recover: impl AsyncFn() -> Result<(), String>,
) -> Result<(), String> {
    let attempt = async || {
        recover().await?;
        world
            .wait_until("the replicas of an idle key converge", || world.has_converged(idle_key))
            .await
    };

    // A delayed message from before a restart can reveal a rollback at any time. The node then
    // exits, and a second attempt is needed to restart it, even if the first one succeeded.
    let exited_after_rollback = |machine: &Machine| {
        machine.node().is_none() && world.operator.has_rolled_back(machine.disk.instance())
    };
    let result = attempt().await;
    if world.member_machines().into_iter().any(exited_after_rollback) {
        return attempt().await;
    }
    result
}

async fn send(world: &World, key: &Key, action: Action) {
    if let Some(index) = world.machines.iter().position(is_serving) {
        send_recorded(world, OPERATOR, index, Request::plain(key.clone(), Level::Quorum, action))
            .await;
    }
}

async fn client(world: Arc<World>, number: usize) {
    let random = SimRng::new(world.seed, 10 + number as u64);
    let mut client = Client::new(&world, number, random.clone());
    loop {
        sleep(Duration::from_millis(random.between(1, 400))).await;
        if !world.clients.are_paused() {
            client.send_random_request().await;
        }
    }
}

/// Imports records that were once on some disk. As in a backup, these include tombstones.
async fn importer(world: Arc<World>) {
    let random = SimRng::new(world.seed, 62);
    loop {
        sleep(Duration::from_millis(random.between(1, 600))).await;
        if world.clients.are_paused() {
            continue;
        }

        let mut records: Vec<_> = world.record_log.records().into_iter().collect();
        records.retain(|((key, _), _)| world.keys().contains(key));
        if records.is_empty() {
            continue;
        }

        let ((key, version), record) = random.pick(&records).clone();
        if world.record_log.purged_tombstone(&key).is_some_and(|(purged, _)| version < purged) {
            world.history.count("operator: a record from before a purge was imported");
        }
        let line = ExportLine { key, version, written: record.written, content: record.content };
        import_with_version(&world, random.below(world.machines.len() as u64) as usize, &line)
            .await;
    }
}
