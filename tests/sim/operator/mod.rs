//! Worlds with an operator, in which the procedures of `docs/operations/` meet purges and
//! imports.
//!
//! Each round has three steps. The disks are copied. A storm follows, and then keys are deleted and
//! purged. At last the operator runs one of the [`procedures`], which may put such a copy back.
//! Clients are active during storms and procedures, and one of them imports old records.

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

use crate::clients::{Client, operation};
use crate::healing::is_serving;
use crate::history::{Ask, Request};
use crate::imports::{Exported, import_as_it_was};
use crate::machine::Seeded;
use crate::world::{Place, World};
use crate::{changes, checks, faults};

/// The client number of the operator in the history.
const OPERATOR: usize = 94;
const CLIENTS: usize = 3;

/// Whether this world has an operator.
pub(crate) fn is_in(seed: u64) -> bool {
    Seeded::new(seed, 60).below(16) == 0
}

/// The actions of the operator that the checks must know.
#[derive(Default)]
pub(crate) struct Operator {
    has_lost_data: AtomicBool,
    went_back: Mutex<BTreeSet<InstanceId>>,
}

impl Operator {
    /// Whether acknowledged writes or results may be gone, as the operator knew.
    pub(crate) fn has_lost_data(&self) -> bool {
        self.has_lost_data.load(Ordering::SeqCst)
    }

    /// Whether this instance was started from an older copy of its disk.
    pub(crate) fn has_put_back(&self, instance: InstanceId) -> bool {
        self.went_back.lock().contains(&instance)
    }
}

/// Runs the rounds of a world that has been bootstrapped, and checks it.
pub(crate) async fn live(world: &Arc<World>) -> Result<(), String> {
    let random = Seeded::new(world.seed, 61);
    // No client uses this key, so no read repairs it. Later purges raise the floor above it.
    let bystander = world.keys().first().and_then(|key| world.neighbour(key)).ok_or("no key")?;
    send(world, &bystander, Ask::Put("bystander".into())).await;
    for number in 0..CLIENTS {
        world.life.spawn(client(world.clone(), number).boxed());
    }
    world.life.spawn(importer(world.clone()).boxed());
    for _ in 0..random.between(1, 3) {
        let copies = world.places.iter().map(|place| place.disk.copy()).collect();
        storm(world, &random).await;
        for key in world.keys().iter().filter(|_| random.below(3) > 0) {
            send(world, key, Ask::Delete).await;
        }
        settle(world, &bystander).await?;
        world.shared.set_quiet(false);
        procedures::run_one(world, &random, copies).await?;
        sleep(Duration::from_secs(2)).await;
        pause_clients(world).await;
        reach_equal_copies(world, &bystander, async || world.recover_without_purge().await).await?;
    }
    settle(world, &bystander).await?;
    checks::of_operator(world).await
}

/// Runs clients and faults for some seconds, and in every third storm topology changes.
async fn storm(world: &Arc<World>, random: &Seeded) {
    let until = Instant::now() + Duration::from_millis(random.between(2_000, 4_000));
    world.network.set_weather(world.weather);
    world.shared.allow_more_operations();
    world.shared.set_quiet(false);
    world.life.spawn(faults::faults(world.clone(), until).boxed());
    if random.below(3) == 0 {
        world.life.spawn(changes::changes(world.clone(), until).boxed());
    }
    sleep_until(until).await;
    pause_clients(world).await;
}

/// Stops the clients, and waits for their requests.
async fn pause_clients(world: &World) {
    world.shared.set_quiet(true);
    sleep(Duration::from_secs(2)).await;
}

/// Waits until all copies are in sync, and all tombstones are purged.
async fn settle(world: &World, bystander: &Key) -> Result<(), String> {
    reach_equal_copies(world, bystander, async || world.heal().await).await
}

async fn reach_equal_copies(
    world: &World,
    bystander: &Key,
    recover: impl AsyncFn() -> Result<(), String>,
) -> Result<(), String> {
    let attempt = async || {
        recover().await?;
        world.until("the copies of an unused key are equal", || world.are_equal(bystander)).await
    };
    // A late message of an earlier life may show the loss of an older disk at any time. The node
    // then ends, and the next attempt starts it again.
    let has_ended = |place: &Place| {
        place.node().is_none() && world.operator.has_put_back(place.disk.instance())
    };
    match attempt().await {
        Err(_) if world.member_places().into_iter().any(has_ended) => attempt().await,
        result => result,
    }
}

async fn send(world: &World, key: &Key, ask: Ask) {
    if let Some(at) = world.places.iter().position(is_serving) {
        operation(world, OPERATOR, at, Request::plain(key.clone(), Level::Quorum, ask)).await;
    }
}

async fn client(world: Arc<World>, number: usize) {
    let random = Seeded::new(world.seed, 10 + number as u64);
    let mut client = Client::new(&world, number, random.clone());
    loop {
        sleep(Duration::from_millis(random.between(1, 400))).await;
        if !world.shared.is_quiet() {
            client.act().await;
        }
    }
}

/// Imports records that some disk once had, as the export of a backup has them: with tombstones.
async fn importer(world: Arc<World>) {
    let random = Seeded::new(world.seed, 62);
    loop {
        sleep(Duration::from_millis(random.between(1, 600))).await;
        if world.shared.is_quiet() {
            continue;
        }
        let mut records: Vec<_> = world.witness.records().into_iter().collect();
        records.retain(|((key, _), _)| world.keys().contains(key));
        if records.is_empty() {
            continue;
        }
        let ((key, version), record) = random.pick(&records).clone();
        if world.witness.buried(&key).is_some_and(|(purged, _)| version < purged) {
            world.history.count("operator: a record from before a purge was imported");
        }
        let line = Exported { key, version, written: record.written, content: record.content };
        import_as_it_was(&world, random.below(world.places.len() as u64) as usize, &line).await;
    }
}
