//! Clients that concurrently increment one counter and merge fields into one object.
//!
//! These clients use their own keys and history, because an update does not specify the value that
//! it writes. Every increment adds 1 and every merged field is new, so the results alone reveal the
//! order of the updates, which `checks::counters` verifies. In some runs the clients also send
//! batches, whose updates reach the proposer as a sequence.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::batch::{BatchError, BatchOperation, BatchResult};
use a3_node::kv::request::{
    ConditionalPut, Failure, FailureKind, Get, Outcome, ReadPurpose, Receipt, Write,
};
use a3_ports::{Entropy, Spawn};
use a3_types::{
    Addition, Condition, Edit, IdempotencyId, Key, Level, MergePatch, TokenSeed, Update,
    UpdateError, Version,
};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{RESPONSE_MARGIN, TIMEOUT};
use crate::healing::is_serving;
use crate::history::Response;
use crate::runtime::SimRng;
use crate::world::{Machine, World};
use crate::{imports, operator, sites};

/// Chosen so that enabling counters did not disturb the seeds known to expose planted bugs.
const STREAM: u64 = 26_606;
/// The random stream that decides whether a run sends batches.
const BATCH_STREAM: u64 = STREAM + 100;
const ADDERS: u64 = 6;
const MERGERS: u64 = 3;
/// The request limit per client, which is low because the checks compare every pair of requests.
const REQUESTS_MAX: u64 = 60;

/// The workload's keys and limits, and every attempt made so far.
pub(crate) struct Counters {
    pub(crate) counter: Key,
    pub(crate) object: Key,
    /// The value that the counter must not exceed.
    pub(crate) max: i64,
    /// The size that the object must not exceed.
    bytes_max: usize,
    pub(crate) attempts: Mutex<Vec<Attempt>>,
}

/// A single try of a request, which may be a retry.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) key: Key,
    /// Identifies the request. A merge adds a field with this name.
    pub(crate) name: String,
    pub(crate) started_at: u64,
    pub(crate) finished_at: u64,
    pub(crate) result: UpdateResult,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UpdateResult {
    /// The update took effect. A retried merge returns no value.
    Applied {
        version: Version,
        value: Option<String>,
    },
    Unfit(UpdateError),
    /// This attempt had no effect, although another attempt of the same request might.
    Rejected,
    Unknown,
}

impl UpdateResult {
    fn of(result: Result<Receipt, Failure>) -> Self {
        match result {
            Ok(Receipt { version, value, .. }) => {
                let value = value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
                UpdateResult::Applied { version, value }
            }
            Err(Failure { kind: FailureKind::Unfit { error, .. }, .. }) => {
                UpdateResult::Unfit(error)
            }
            Err(Failure { outcome: Some(Outcome::NotApplied), .. }) => UpdateResult::Rejected,
            Err(_) => UpdateResult::Unknown,
        }
    }

    fn of_batch(result: Result<BatchResult, BatchError>) -> Self {
        match result {
            Ok(BatchResult::Wrote(receipt)) => UpdateResult::of(Ok(receipt)),
            Ok(BatchResult::Found(_)) => unreachable!("the batch contains only writes"),
            Err(BatchError::Failed(failure)) => UpdateResult::of(Err(failure)),
            Err(BatchError::DeadlinePassed | BatchError::ResponseFull) => UpdateResult::Rejected,
        }
    }

    /// Whether every retry must return this same result.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self, UpdateResult::Applied { .. } | UpdateResult::Unfit(_))
    }
}

/// Whether this run includes the workload. Imports would overwrite its keys with older values, and
/// clock and operator runs use only their own clients.
pub(crate) fn is_enabled(world: &World) -> bool {
    let others = world.clocks.is_some()
        || operator::is_enabled(world.seed)
        || imports::is_enabled(world.seed);
    !others && SimRng::new(world.seed, STREAM).below(9) < 2
}

pub(crate) fn has_batches(world: &World) -> bool {
    is_enabled(world) && SimRng::new(world.seed, BATCH_STREAM).below(4) == 0
}

/// Starts the clients, or returns `None` if the workload is not enabled.
pub(crate) fn spawn(world: &Arc<World>, deadline: Instant) -> Option<Arc<Counters>> {
    if !is_enabled(world) {
        return None;
    }

    // Share a slot with the main keys, because faults and topology changes target those slots.
    let seed = TokenSeed::for_cluster(world.topology()?.cluster_id);
    let slot = world.keys().first()?.token(seed).slot();
    let in_slot = |name: &str| {
        let mut keys = (0..).filter_map(|n| Key::new(format!("{name}{n}")).ok());
        keys.find(|key| key.token(seed).slot() == slot)
    };

    let random = SimRng::new(world.seed, STREAM + 1);
    let counters = Arc::new(Counters {
        counter: in_slot("counter")?,
        object: in_slot("object")?,
        max: *random.pick(&[20, 60, 150, i64::MAX]),
        bytes_max: *random.pick(&[200, 4_000]),
        attempts: Mutex::default(),
    });

    for number in 0..ADDERS + MERGERS {
        let random = SimRng::new(world.seed, STREAM + 2 + number);
        let client = Client { world: world.clone(), counters: counters.clone(), number, random };
        world.harness.spawn(client.run(deadline).boxed());
    }
    Some(counters)
}

struct Client {
    world: Arc<World>,
    counters: Arc<Counters>,
    number: u64,
    random: Arc<SimRng>,
}

impl Client {
    async fn run(self, deadline: Instant) {
        // The requests are spread over the storm, and come in bursts so that they share ballots.
        let burst_interval = (deadline - Instant::now()) / REQUESTS_MAX as u32;
        for count in (0..REQUESTS_MAX).rev() {
            tokio::time::sleep_until(deadline - burst_interval * (count as u32 + 1)).await;
            let name = format!("c{}-{count}", self.number);
            let is_idempotent = self.random.below(4) > 0;
            let created_at = Instant::now();

            let is_active = created_at < deadline && !self.world.clients.are_paused();
            if is_active && has_batches(&self.world) && self.random.below(4) == 0 {
                self.send_batch(&name, is_idempotent).await;
                // With an idempotency key, the last update is then retried on its own.
                if !is_idempotent {
                    continue;
                }
            }

            while Instant::now() < deadline
                && !self.world.clients.are_paused()
                && self.world.is_result_kept(created_at)
            {
                let result = self.send(&name, is_idempotent).await;
                // Occasionally retry even after a final result, as if the response had been lost.
                if !is_idempotent || result.is_final() && self.random.below(5) > 0 {
                    break;
                }
                sleep(Duration::from_millis(self.random.between(1, 300))).await;
            }
        }
    }

    fn request(&self, machine: &Machine, name: &str, is_idempotent: bool) -> ConditionalPut {
        let Counters { counter, object, max, bytes_max, .. } = &*self.counters;
        let (key, update) = if self.number < ADDERS {
            (counter, Update::Add(Addition { max: *max, ..Addition::new(1) }))
        } else {
            let patch = MergePatch::new(format!(r#"{{"{name}":1}}"#).into()).unwrap();
            (object, Update::Merge { patch, bytes_max: *bytes_max })
        };

        ConditionalPut {
            key: key.clone(),
            condition: Condition::default(),
            edit: Edit::Update { update, ttl: None },
            idempotency: is_idempotent.then(|| IdempotencyId::from_request(name.as_bytes(), &[])),
            deadline: (Instant::now() + request_timeout(&self.world, machine)).into(),
        }
    }

    /// Sends a request to a random node and records the result.
    async fn send(&self, name: &str, is_idempotent: bool) -> UpdateResult {
        let world = &self.world;
        let machine = self.random.pick(&world.machines);
        let put = self.request(machine, name, is_idempotent);
        let key = put.key.clone();
        if machine.node().is_none() {
            return UpdateResult::Rejected;
        }

        let started_at = world.tick();
        world.trace.log(format_args!("{name} updates {key:?} at {}", machine.socket));
        let response = run_on_node(world, machine, async move |node| {
            node.write(Write::Conditional(put)).await
        })
        .await;

        let result = response.map_or(UpdateResult::Unknown, UpdateResult::of);
        world.trace.log(format_args!("{name} of {key:?} at {}: {result:?}", machine.socket));
        let finished_at = world.tick();
        let attempt =
            Attempt { key, name: name.to_owned(), started_at, finished_at, result: result.clone() };
        self.counters.attempts.lock().push(attempt);
        result
    }

    /// Sends a batch of new updates to a random node, records the results and checks their order.
    async fn send_batch(&self, last_name: &str, is_idempotent: bool) {
        let world = &self.world;
        let machine = self.random.pick(&world.machines);
        if machine.node().is_none() {
            return;
        }

        let others = (0..self.random.between(2, 5)).map(|index| format!("{last_name}.{index}"));
        let names: Vec<_> = others.chain([last_name.to_owned()]).collect();
        let puts: Vec<_> =
            names.iter().map(|name| self.request(machine, name, is_idempotent)).collect();
        let key = puts[0].key.clone();
        let deadline = puts[0].deadline.at;
        let batch = puts.into_iter().map(Write::Conditional).map(BatchOperation::Write).collect();

        let started_at = world.tick();
        world.trace.log(format_args!("{names:?} update {key:?} at {}", machine.socket));
        let request = async move |node: Arc<Node>| node.batch(batch, deadline, |_| true).await;
        let results = match run_on_node(world, machine, request).await {
            Some(results) => results.into_iter().map(UpdateResult::of_batch).collect(),
            None => vec![UpdateResult::Unknown; names.len()],
        };
        let finished_at = world.tick();
        world.trace.log(format_args!("{names:?} of {key:?} at {}: {results:?}", machine.socket));

        let versions = results.iter().filter_map(|result| match result {
            UpdateResult::Applied { version, .. } => Some(version),
            _ => None,
        });
        if !versions.is_sorted() {
            world.report(format!("{key:?}: a batch ran out of order: {results:?}"));
        }

        for (name, result) in names.into_iter().zip(results) {
            let attempt = Attempt { key: key.clone(), name, started_at, finished_at, result };
            self.counters.attempts.lock().push(attempt);
        }
    }
}

fn request_timeout(world: &World, machine: &Machine) -> Duration {
    TIMEOUT + machine.node().map_or(Duration::ZERO, |(node, _)| sites::allowance(world, &node))
}

/// Runs a request inside a node's process. Returns `None` if the node is down or dies.
async fn run_on_node<T, F>(
    world: &World,
    machine: &Machine,
    request: impl FnOnce(Arc<Node>) -> F,
) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (node, process) = machine.node()?;
    let (sender, receiver) = oneshot::channel();
    process.spawn(request(node).map(|result| drop(sender.send(result))).boxed());

    let response = timeout(request_timeout(world, machine) + RESPONSE_MARGIN, receiver).await;
    if response.is_err() && !process.was_suspended() {
        world.report(format!("a counter request on {} never finished", machine.socket));
    }
    if process.is_alive() { response.ok()?.ok() } else { None }
}

/// Reads a key's final value after recovery. Returns an empty string if the key is absent.
pub(crate) async fn last_value(world: &World, key: &Key) -> Result<String, String> {
    for machine in
        world.member_machines().into_iter().filter(|machine| is_serving(machine)).cycle().take(30)
    {
        let deadline = Instant::now() + TIMEOUT;
        let get = Get {
            key: key.clone(),
            level: Level::Linearizable,
            deadline: deadline.into(),
            purpose: ReadPurpose::Value,
        };
        if let Some(Ok(found)) =
            run_on_node(world, machine, async move |node| node.get(get, || deadline).await).await
            && let Response::Found { text, .. } = Response::found(&found)
        {
            return Ok(text.unwrap_or_default());
        }
        sleep(TIMEOUT).await;
    }
    Err(format!("{key:?} cannot be read after the recovery"))
}
