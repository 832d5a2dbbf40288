//! The clients: each sends one request after the other, to any node, and remembers the version that
//! it received.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::request::{ConditionalPut, Edit, Get, NewContent, Put, ReadPurpose};
use a3_ports::{Entropy, Spawn};
use a3_types::{IdempotencyId, Key, Level, Ttl, Version};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::healing::is_serving;
use crate::history::{Ask, HOUR_MS, Operation, Request, Terms, Told, Wish};
use crate::machine::Seeded;
use crate::world::World;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);
/// A live node replies at its deadline. This margin is longer than one of its steps.
pub(crate) const SLACK: Duration = Duration::from_millis(500);
/// The maximum number of operations per key. The linearizability check takes too long for longer
/// histories.
const OPERATIONS_MAX: usize = 300;

/// State that all clients of a world share.
#[derive(Default)]
pub(crate) struct Shared {
    asked: Mutex<BTreeMap<Key, usize>>,
    touches: Mutex<u64>,
    quiet: AtomicBool,
}

impl Shared {
    /// Whether clients pause, except the one that requested the pause.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet.load(Ordering::SeqCst)
    }

    pub(crate) fn allow_more_operations(&self) {
        self.asked.lock().clear();
    }

    pub(crate) fn set_quiet(&self, quiet: bool) {
        self.quiet.store(quiet, Ordering::SeqCst);
    }
}

/// Longer than any storm.
const LONG_MS: u64 = 600_000;

fn ttl(ms: u64) -> Ttl {
    Ttl::from_ms(ms).expect("some milliseconds")
}

pub(crate) struct Client {
    world: Arc<World>,
    number: usize,
    random: Arc<Seeded>,
    count: u64,
    /// The last version that this client received of each key.
    last: BTreeMap<Key, Version>,
}

/// Runs one client until the storm ends.
pub(crate) async fn client(world: Arc<World>, number: usize, until: Instant) {
    let random = Seeded::new(world.seed, 10 + number as u64);
    let pause_ms = *random.pick(&[15, 50, 200, 600]);
    let mut client = Client::new(&world, number, random);
    while Instant::now() < until {
        if !world.shared.is_quiet() {
            client.act().await;
        }
        if client.world.grace.is_some() && client.random.per_mille(40) {
            // Tombstones grow older than the grace period.
            sleep(Duration::from_millis(client.random.between(1_000, 15_000))).await;
        }
        sleep(Duration::from_millis(client.random.between(1, pause_ms))).await;
    }
}

impl Client {
    pub(crate) fn new(world: &Arc<World>, number: usize, random: Arc<Seeded>) -> Self {
        Self { world: world.clone(), number, random, count: 0, last: BTreeMap::new() }
    }

    /// Writes the first key, with a plain or a linearizable write.
    pub(crate) async fn write(&mut self, at: usize) {
        let ask = self.put();
        self.ask_strictly(at, ask).await;
    }

    pub(crate) async fn read(&self, at: usize) {
        self.ask_strictly(at, Ask::Get).await;
    }

    async fn ask_strictly(&self, at: usize, ask: Ask) {
        let Some(key) = self.world.keys().first().cloned() else { return };
        let level = if self.random.per_mille(self.world.exact) {
            Level::Linearizable
        } else {
            Level::Quorum
        };
        operation(&self.world, self.number, at, Request::plain(key, level, ask)).await;
    }

    pub(crate) async fn act(&mut self) {
        let keys = self.world.keys();
        let key = self.random.pick(if self.world.has_crowd() { &keys[..1] } else { keys }).clone();
        {
            let mut asked = self.world.shared.asked.lock();
            let asked = asked.entry(key.clone()).or_default();
            if *asked >= OPERATIONS_MAX {
                return;
            }
            *asked += 1;
        }
        let at = self.whom();
        let request = self.request(key.clone());
        let told = operation(&self.world, self.number, at, request).await;
        let seen = match told {
            Told::Wrote(receipt) => Some(receipt.version),
            Told::Found { version, .. } => version,
            Told::Failed(failure) => failure.failed_condition.and_then(|met| met.version),
            Told::Imported | Told::Died | Told::Stuck => None,
        };
        if let Some(version) = seen {
            self.last.insert(key, version);
        }
    }

    /// Chooses the node to call, and prefers one that serves. While two instances of one node
    /// number live, half of the requests go to one of them.
    fn whom(&self) -> usize {
        let two = self.world.rivals_for_a_place();
        if two.len() == 2 && self.random.below(2) == 0 {
            return *self.random.pick(&two);
        }
        let serves = |at: &usize| is_serving(&self.world.places[*at]);
        let any = || self.random.below(self.world.places.len() as u64) as usize;
        (0..3).map(|_| any()).find(serves).unwrap_or_else(any)
    }

    fn request(&mut self, key: Key) -> Request {
        let random = self.random.clone();
        if !random.per_mille(self.world.exact) {
            let level = *random.pick(&[
                Level::One,
                Level::All,
                Level::Quorum,
                Level::Quorum,
                Level::Quorum,
            ]);
            let ask = match random.below(10) {
                0..5 if self.world.grace.is_some() && random.below(2) == 0 => Ask::Delete,
                0..5 => self.put(),
                5..9 => Ask::Get,
                _ => Ask::Delete,
            };
            return Request::plain(key, level, ask);
        }
        let (level, terms) = match random.below(20) {
            0..6 => return Request::plain(key, Level::Linearizable, Ask::Get),
            6..8 => return Request::plain(key, Level::Linearizable, self.put()),
            8 => return Request::plain(key, Level::Linearizable, Ask::Delete),
            9..12 => match self.again(&key) {
                Some(request) => return request,
                None => (Level::Linearizable, self.terms(&key)),
            },
            _ => (Level::Linearizable, self.terms(&key)),
        };
        let ask = match random.below(10) {
            0..2 => Ask::Delete,
            2..5 if self.world.grace.is_some() => Ask::Delete,
            2..5 if self.world.ending > 0 => self.touch(),
            5..6 if self.world.grace.is_some() && self.world.ending > 0 => self.touch(),
            _ => self.put(),
        };
        let request = Request { key, level, ask, terms: Some(terms) };
        if request.idempotency().is_some() {
            self.world.remember(request.clone());
        }
        request
    }

    fn put(&mut self) -> Ask {
        self.count += 1;
        let text = format!("c{}-{}", self.number, self.count);
        if !self.random.per_mille(self.world.ending) {
            return Ask::Put(text);
        }
        let about_ms = *self.random.pick(&[100, 300, 800, 2_000, LONG_MS]);
        Ask::PutFor(text, ttl(about_ms + self.random.below(100)))
    }

    /// Returns a touch with a lifetime that no other touch has.
    fn touch(&self) -> Ask {
        let mut touches = self.world.shared.touches.lock();
        *touches += 1;
        Ask::Touch(ttl(*touches * HOUR_MS))
    }

    /// Returns an earlier request of any client, or another request under its `Idempotency-Key`.
    fn again(&mut self, key: &Key) -> Option<Request> {
        let of_key = self.world.repeatable(key);
        let last = of_key.len().checked_sub(1)?;
        // Prefer the latest ones, which may still be in progress.
        let back = self.random.below(self.random.below(of_key.len() as u64) + 1) as usize;
        let before = of_key[last - back].clone();
        let other = self.random.below(5) == 0;
        Some(if other { Request { ask: self.put(), ..before } } else { before })
    }

    fn terms(&self, key: &Key) -> Terms {
        let random = &self.random;
        let is_named = random.below(3) > 0 || self.world.has_crowd();
        let idempotency = self.world.new_name(key).filter(|_| is_named);
        let wish = match random.below(12) {
            0..7 => self.last.get(key).map_or(Wish::None, |version| Wish::Match(*version)),
            7 => {
                // Use a version of another key, if one is known.
                let other = self.last.iter().find(|(k, _)| *k != key);
                other.map_or(Wish::Match(Version::default()), |(_, version)| Wish::Match(*version))
            }
            8 => Wish::Some,
            9 if idempotency.is_some() => Wish::Nothing,
            _ => Wish::None,
        };
        Terms { wish, idempotency }
    }
}

/// Sends one request, and returns its result.
pub(crate) async fn operation(world: &World, client: usize, at: usize, request: Request) -> Told {
    recorded(world, client, at, request.clone(), unrecorded(world, at, request)).await
}

/// Does the same for a key that the history does not have.
pub(crate) async fn unrecorded(world: &World, at: usize, request: Request) -> Told {
    let Some((node, life)) = world.places[at].node() else { return Told::Died };
    let (work, (tell, told)) = (perform(node, request).boxed(), oneshot::channel());
    life.spawn(async move { drop(tell.send(work.await)) }.boxed());
    match timeout(TIMEOUT + SLACK, told).await {
        Ok(Ok(told)) if life.is_alive() => told,
        Err(_) if !life.was_suspended() => Told::Stuck,
        _ => Told::Died,
    }
}

/// Waits for the result of a request, and adds both to the history.
pub(crate) async fn recorded(
    world: &World,
    client: usize,
    at: usize,
    request: Request,
    answer: impl Future<Output = Told>,
) -> Told {
    let place = &world.places[at];
    let Some((_, life)) = place.node() else { return Told::Died };
    let began = world.tick();
    world.trace.note(format_args!("client {client} asks {}: {request}", place.socket));
    let told = answer.await;
    // The client does not receive a reply that a dying node sent.
    let told = if life.is_alive() { told } else { Told::Died };
    let ended = world.tick();
    let settled = world.settled(&request.key);
    let mut disks = 0;
    if let Told::Wrote(receipt) = &told {
        disks = world.disks_with(&request.key, receipt.version);
        world.promise(&receipt.acked, &request.key, receipt.version);
    }
    if let Told::Found { version: Some(version), .. } = &told
        && version.is_expiry()
    {
        disks = world.disks_with(&request.key, *version);
    }
    let operation = Operation {
        client,
        at: place.socket,
        buried: world.witness.buried(&request.key).map(|(version, _)| version),
        floor: world.floor(&request.key),
        request,
        began,
        ended,
        told: told.clone(),
        settled,
        disks,
    };
    world.trace.note(&operation);
    world.history.ended(operation);
    told
}

async fn perform(node: Arc<Node>, request: Request) -> Told {
    let deadline = Instant::now() + TIMEOUT;
    let Request { key, level, ask, terms } = request.clone();
    let edit = match ask {
        Ask::Get => {
            let found = node.get(Get { key, level, deadline, purpose: ReadPurpose::Value }).await;
            return found.map_or_else(Told::Failed, |found| Told::found(&found));
        }
        Ask::Put(text) => Edit::Write(NewContent::value(text)),
        Ask::PutFor(text, ttl) => Edit::Write(NewContent::Value {
            bytes: text.into(),
            content_type: None,
            ttl: Some(ttl),
        }),
        Ask::Touch(ttl) => Edit::Touch { ttl: Some(ttl) },
        Ask::Delete => Edit::Write(NewContent::Tombstone),
    };
    let written = match (terms, edit) {
        (None, Edit::Touch { .. } | Edit::Update { .. }) => unreachable!("it has terms"),
        (None, Edit::Write(content)) => node.put(Put { key, content, level, deadline }).await,
        (Some(Terms { wish, idempotency }), edit) => {
            let parts = request.to_string();
            let idempotency =
                idempotency.map(|name| IdempotencyId::of(name.as_bytes(), &[parts.as_bytes()]));
            let condition = wish.condition();
            node.put_if(ConditionalPut { key, condition, edit, idempotency, deadline }).await
        }
    };
    written.map_or_else(Told::Failed, Told::Wrote)
}
