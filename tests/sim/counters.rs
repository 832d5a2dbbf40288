//! A crowd that adds to one counter, and merges members into one object.
//!
//! These clients have two keys and a history of their own, because an update does not name the
//! value that it writes. Each addition is of 1 and each member is new, so the results alone show
//! the order of the updates. `checks::counters` has the rules.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::request::{
    ConditionalPut, Failure, FailureKind, Get, Outcome, ReadPurpose, Receipt,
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
