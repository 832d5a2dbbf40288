//! A crowd that adds to one counter, and merges members into one object.
//!
//! These clients have two keys and a history of their own, because an update does not name the
//! value that it writes. Each addition is of 1 and each member is new, so the results alone show
//! the order of the updates. `checks::counters` has the rules. In some worlds, the clients also
//! send batches, whose updates reach the proposer as a sequence.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::batch::{BatchOperation, BatchResult, NotExecuted};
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

use crate::clients::{SLACK, TIMEOUT};
use crate::healing::is_serving;
use crate::history::Told;
use crate::machine::Seeded;
use crate::world::{Place, World};
use crate::{imports, operator};

/// With this stream, no seed that a planted bug named had counters when they were added.
const STREAM: u64 = 26_606;
/// Selects the worlds with batches.
const BATCH_STREAM: u64 = STREAM + 100;
const ADDERS: u64 = 6;
const MERGERS: u64 = 3;
/// The most requests of one client. The checks compare each request with each other one.
const REQUESTS_MAX: u64 = 60;

/// The keys of the crowd, and all that it has sent.
pub(crate) struct Counters {
    pub(crate) counter: Key,
    pub(crate) object: Key,
    /// The bound of every addition.
    pub(crate) max: i64,
    /// The bound of every merge.
    bytes_max: usize,
    pub(crate) attempts: Mutex<Vec<Attempt>>,
}

/// One sending of a request.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) key: Key,
    /// The name of the request. A merge adds the member with this name.
    pub(crate) name: String,
    pub(crate) began: u64,
    pub(crate) ended: u64,
    pub(crate) answer: Answer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// A repeated merge has no value.
    Applied {
        version: Version,
        value: Option<String>,
    },
    Unfit(UpdateError),
    /// This attempt had no effect. Another one of its request may have one.
    Rejected,
    Unknown,
}

impl Answer {
    fn of(result: Result<Receipt, Failure>) -> Self {
        match result {
            Ok(Receipt { version, value, .. }) => {
                let value = value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
                Answer::Applied { version, value }
            }
            Err(Failure { kind: FailureKind::Unfit { error, .. }, .. }) => Answer::Unfit(error),
            Err(Failure { outcome: Some(Outcome::NotApplied), .. }) => Answer::Rejected,
            Err(_) => Answer::Unknown,
        }
    }

    fn of_batch(result: Result<BatchResult, NotExecuted>) -> Self {
        match result {
            Ok(BatchResult::Wrote(receipt)) => Answer::of(Ok(receipt)),
            Ok(BatchResult::Found(_)) => unreachable!("the batch contains only writes"),
            Err(NotExecuted::Failed(failure)) => Answer::of(Err(failure)),
            Err(NotExecuted::Late | NotExecuted::Full) => Answer::Rejected,
        }
    }

    /// Whether every retry must get this answer.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self, Answer::Applied { .. } | Answer::Unfit(_))
    }
}

/// Whether this world has the crowd. Imports would write older values over its keys, and worlds
/// with wrong clocks or an operator have only clients of their own.
pub(crate) fn is_in(world: &World) -> bool {
    let others =
        world.clocks.is_some() || operator::is_in(world.seed) || imports::is_in(world.seed);
    !others && Seeded::new(world.seed, STREAM).below(9) < 2
}

/// Whether the crowd of this world also sends batches.
pub(crate) fn has_batches(world: &World) -> bool {
    is_in(world) && Seeded::new(world.seed, BATCH_STREAM).below(4) == 0
}

/// Starts the crowd, if the world has one.
pub(crate) fn live(world: &Arc<World>, until: Instant) -> Option<Arc<Counters>> {
    let seed = TokenSeed::of(world.topology().filter(|_| is_in(world))?.cluster_id);
    // The faults and the changes of the topology aim at the slots of the world's keys.
    let slot = world.keys().first()?.token(seed).slot();
    let in_slot = |name: &str| {
        let mut keys = (0..).filter_map(|n| Key::new(format!("{name}{n}")).ok());
        keys.find(|key| key.token(seed).slot() == slot)
    };
    let random = Seeded::new(world.seed, STREAM + 1);
    let counters = Arc::new(Counters {
        counter: in_slot("counter")?,
        object: in_slot("object")?,
        max: *random.pick(&[20, 60, 150, i64::MAX]),
        bytes_max: *random.pick(&[200, 4_000]),
        attempts: Mutex::default(),
    });
    for number in 0..ADDERS + MERGERS {
        let random = Seeded::new(world.seed, STREAM + 2 + number);
        let client = Client { world: world.clone(), counters: counters.clone(), number, random };
        world.life.spawn(client.run(until).boxed());
    }
    Some(counters)
}

struct Client {
    world: Arc<World>,
    counters: Arc<Counters>,
    number: u64,
    random: Arc<Seeded>,
}

impl Client {
    async fn run(self, until: Instant) {
        // The requests are spread over the storm, and come in bursts so that they share ballots.
        let beat = (until - Instant::now()) / REQUESTS_MAX as u32;
        for count in (0..REQUESTS_MAX).rev() {
            tokio::time::sleep_until(until - beat * (count as u32 + 1)).await;
            let (name, is_named) = (format!("c{}-{count}", self.number), self.random.below(4) > 0);
            let made = Instant::now();

            let is_active = made < until && !self.world.shared.is_quiet();
            if is_active && has_batches(&self.world) && self.random.below(4) == 0 {
                self.send_batch(&name, is_named).await;
                // With an idempotency key, the last update is then retried on its own.
                if !is_named {
                    continue;
                }
            }

            while Instant::now() < until
                && !self.world.shared.is_quiet()
                && self.world.is_result_kept(made)
            {
                let answer = self.send(&name, is_named).await;
                // An answer may also be lost on its way to the client.
                if !is_named || answer.is_final() && self.random.below(5) > 0 {
                    break;
                }
                sleep(Duration::from_millis(self.random.between(1, 300))).await;
            }
        }
    }

    fn request(&self, name: &str, is_named: bool) -> ConditionalPut {
        let Counters { counter, object, max, bytes_max, .. } = &*self.counters;
        let (key, update) = if self.number < ADDERS {
            (counter, Update::Add(Addition { max: *max, ..Addition::of(1) }))
        } else {
            let patch = MergePatch::new(format!(r#"{{"{name}":1}}"#).into()).unwrap();
            (object, Update::Merge { patch, bytes_max: *bytes_max })
        };
        ConditionalPut {
            key: key.clone(),
            condition: Condition::default(),
            edit: Edit::Update { update, ttl: None },
            idempotency: is_named.then(|| IdempotencyId::of(name.as_bytes(), &[])),
            deadline: Instant::now() + TIMEOUT,
        }
    }

    /// Sends a request to any node, and records its answer.
    async fn send(&self, name: &str, is_named: bool) -> Answer {
        let (world, put) = (&self.world, self.request(name, is_named));
        let (place, key) = (self.random.pick(&world.places), put.key.clone());
        if place.node().is_none() {
            return Answer::Rejected;
        }
        let began = world.tick();
        world.trace.note(format_args!("{name} updates {key:?} at {}", place.socket));
        let result = at(world, place, async move |node| node.put_if(put).await).await;
        if let Some(Err(Failure { kind: FailureKind::NotUpgraded, .. })) = result {
            world.history.count("counters: not upgraded");
        }
        let answer = result.map_or(Answer::Unknown, Answer::of);
        world.trace.note(format_args!("{name} of {key:?} at {}: {answer:?}", place.socket));
        let (name, ended) = (name.to_owned(), world.tick());
        let attempt = Attempt { key, name, began, ended, answer: answer.clone() };
        self.counters.attempts.lock().push(attempt);
        answer
    }

    /// Sends a batch of new updates to any node, records their answers, and checks their order.
    async fn send_batch(&self, last_name: &str, is_named: bool) {
        let world = &self.world;
        let place = self.random.pick(&world.places);
        if place.node().is_none() {
            return;
        }

        let others = (0..self.random.between(2, 5)).map(|index| format!("{last_name}.{index}"));
        let names: Vec<_> = others.chain([last_name.to_owned()]).collect();
        let puts: Vec<_> = names.iter().map(|name| self.request(name, is_named)).collect();
        let key = puts[0].key.clone();
        let deadline = puts[0].deadline;
        let batch = puts.into_iter().map(Write::Conditional).map(BatchOperation::Write).collect();

        let began = world.tick();
        world.trace.note(format_args!("{names:?} update {key:?} at {}", place.socket));
        let request = async move |node: Arc<Node>| node.batch(batch, deadline, |_| true).await;
        let answers = match at(world, place, request).await {
            Some(results) => results.into_iter().map(Answer::of_batch).collect(),
            None => vec![Answer::Unknown; names.len()],
        };
        let ended = world.tick();
        world.trace.note(format_args!("{names:?} of {key:?} at {}: {answers:?}", place.socket));

        let versions = answers.iter().filter_map(|answer| match answer {
            Answer::Applied { version, .. } => Some(version),
            _ => None,
        });
        if !versions.is_sorted() {
            world.broken.lock().push(format!("{key:?}: a batch ran out of order: {answers:?}"));
        }

        for (name, answer) in names.into_iter().zip(answers) {
            let attempt = Attempt { key: key.clone(), name, began, ended, answer };
            self.counters.attempts.lock().push(attempt);
        }
    }
}

/// Runs a request in the process of a node. It has no result if the node is down or dies.
async fn at<T, F>(world: &World, place: &Place, request: impl FnOnce(Arc<Node>) -> F) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (node, life) = place.node()?;
    let (tell, told) = oneshot::channel();
    life.spawn(request(node).map(|result| drop(tell.send(result))).boxed());
    let told = timeout(TIMEOUT + SLACK, told).await;
    if told.is_err() && !life.was_suspended() {
        world.broken.lock().push(format!("a request of the crowd at {} never ended", place.socket));
    }
    told.ok()?.ok().filter(|_| life.is_alive())
}

/// Reads a key of a recovered world. An absent key has the empty text.
pub(crate) async fn last_value(world: &World, key: &Key) -> Result<String, String> {
    for place in
        world.member_places().into_iter().filter(|place| is_serving(place)).cycle().take(30)
    {
        let (level, deadline) = (Level::Linearizable, Instant::now() + TIMEOUT);
        let get = Get { key: key.clone(), level, deadline, purpose: ReadPurpose::Value };
        if let Some(Ok(found)) = at(world, place, async move |node| node.get(get).await).await
            && let Told::Found { text, .. } = Told::found(&found)
        {
            return Ok(text.unwrap_or_default());
        }
        sleep(TIMEOUT).await;
    }
    Err(format!("{key:?} cannot be read after the recovery"))
}
