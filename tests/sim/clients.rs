//! The main workload. Each client sends one request at a time to a random node, and remembers the
//! versions it sees for use in later preconditions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::request::{
    ConditionalPut, Edit, Failure, FailureKind, Get, NewContent, Put, ReadPurpose, Write,
};
use a3_ports::{Entropy, Spawn};
use a3_protocol::peers::patience::{Timeout, patience_for};
use a3_types::{Condition, Key, Level, Place, Ttl, Version};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::healing::is_serving;
use crate::history::{Action, Conditional, HOUR_MS, Operation, Precondition, Request, Response};
use crate::runtime::SimRng;
use crate::sites;
use crate::world::World;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client waits beyond the request's deadline before it considers the node stuck.
pub(crate) const RESPONSE_MARGIN: Duration = Duration::from_millis(500);
/// The maximum number of operations per key. The linearizability check takes too long for longer
/// histories.
const OPERATIONS_MAX: usize = 300;

/// State that all clients share.
#[derive(Default)]
pub(crate) struct ClientState {
    request_counts: Mutex<BTreeMap<Key, usize>>,
    touches: Mutex<u64>,
    paused: AtomicBool,
}

impl ClientState {
    /// Whether the regular clients are paused so that a scenario can run undisturbed.
    pub(crate) fn are_paused(&self) -> bool {
        self.paused.load(Ordering::SeqCst)
    }

    pub(crate) fn allow_more_operations(&self) {
        self.request_counts.lock().clear();
    }

    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::SeqCst);
    }
}

/// Longer than any storm.
const LONG_TTL_MS: u64 = 600_000;

pub(crate) fn ttl(ms: u64) -> Ttl {
    Ttl::from_ms(ms).expect("the TTL is in range")
}

pub(crate) struct Client {
    world: Arc<World>,
    number: usize,
    random: Arc<SimRng>,
    count: u64,
    /// The last version that this client saw for each key.
    last: BTreeMap<Key, Version>,
}

/// Runs one client until the storm ends.
pub(crate) async fn client(world: Arc<World>, number: usize, deadline: Instant) {
    let random = SimRng::new(world.seed, 10 + number as u64);
    let pause_ms = *random.pick(&[15, 50, 200, 600]);
    let mut client = Client::new(&world, number, random);

    while Instant::now() < deadline {
        if !world.clients.are_paused() {
            client.send_random_request().await;
        }
        if client.world.grace.is_some() && client.random.per_mille(40) {
            // Stay idle long enough for tombstones to outlive the grace period.
            sleep(Duration::from_millis(client.random.between(1_000, 15_000))).await;
        }
        sleep(Duration::from_millis(client.random.between(1, pause_ms))).await;
    }
}

impl Client {
    pub(crate) fn new(world: &Arc<World>, number: usize, random: Arc<SimRng>) -> Self {
        Self { world: world.clone(), number, random, count: 0, last: BTreeMap::new() }
    }

    /// Writes the first key, with a plain or a linearizable write.
    pub(crate) async fn write(&mut self, index: usize) {
        let action = self.put();
        self.send_to_first_key(index, action).await;
    }

    pub(crate) async fn read(&self, index: usize) {
        self.send_to_first_key(index, Action::Get).await;
    }

    async fn send_to_first_key(&self, index: usize, action: Action) {
        let Some(key) = self.world.keys().first().cloned() else { return };
        let level = if self.random.per_mille(self.world.linearizable_per_mille) {
            Level::Linearizable
        } else {
            Level::Quorum
        };
        send_recorded(&self.world, self.number, index, Request::plain(key, level, action)).await;
    }

    /// Sends one random request, unless the chosen key has reached [`OPERATIONS_MAX`].
    pub(crate) async fn send_random_request(&mut self) {
        let keys = self.world.keys();
        let key =
            self.random.pick(if self.world.has_contention() { &keys[..1] } else { keys }).clone();
        {
            let mut request_counts = self.world.clients.request_counts.lock();
            let count = request_counts.entry(key.clone()).or_default();
            if *count >= OPERATIONS_MAX {
                return;
            }
            *count += 1;
        }

        let index = self.pick_node();
        let request = self.request(key.clone());
        let response = send_recorded(&self.world, self.number, index, request).await;

        let seen = match response {
            Response::Wrote(receipt) => Some(receipt.version),
            Response::Found { version, .. } => version,
            Response::Failed(failure) => {
                failure.failed_condition.and_then(|failed_on| failed_on.version)
            }
            Response::Imported | Response::Died | Response::Stuck => None,
        };
        if let Some(version) = seen {
            self.last.insert(key, version);
        }
    }

    /// Picks a coordinator, preferring nodes that are serving. While a replaced instance and its
    /// successor are both running, at least half of the requests go to one of those two.
    fn pick_node(&self) -> usize {
        let instances = self.world.overlapping_instances();
        if instances.len() == 2 && self.random.below(2) == 0 {
            return *self.random.pick(&instances);
        }
        let serves = |index: &usize| is_serving(&self.world.machines[*index]);
        let any = || self.random.below(self.world.machines.len() as u64) as usize;
        (0..3).map(|_| any()).find(serves).unwrap_or_else(any)
    }

    fn request(&mut self, key: Key) -> Request {
        if self.random.per_mille(self.world.linearizable_per_mille) {
            self.linearizable_request(key)
        } else {
            self.plain_request(key)
        }
    }

    fn plain_request(&mut self, key: Key) -> Request {
        let random = self.random.clone();
        let level =
            *random.pick(&[Level::One, Level::All, Level::Quorum, Level::Quorum, Level::Quorum]);
        let action = match random.below(10) {
            0..5 if self.world.grace.is_some() && random.below(2) == 0 => Action::Delete,
            0..5 => self.put(),
            5..9 => Action::Get,
            _ => Action::Delete,
        };

        Request::plain(key, level, action)
    }

    fn linearizable_request(&mut self, key: Key) -> Request {
        let random = self.random.clone();
        let conditional = match random.below(20) {
            0..6 => return Request::plain(key, Level::Linearizable, Action::Get),
            6..8 => return Request::plain(key, Level::Linearizable, self.put()),
            8 => return Request::plain(key, Level::Linearizable, Action::Delete),
            9..12 => match self.pick_retry(&key) {
                Some(request) => return request,
                None => self.random_conditional(&key),
            },
            _ => self.random_conditional(&key),
        };

        let action = match random.below(10) {
            0..2 => Action::Delete,
            2..5 if self.world.grace.is_some() => Action::Delete,
            2..5 if self.world.expiring_per_mille > 0 => self.touch(),
            5..6 if self.world.grace.is_some() && self.world.expiring_per_mille > 0 => self.touch(),
            _ => self.put(),
        };

        let request =
            Request { key, level: Level::Linearizable, action, conditional: Some(conditional) };
        if request.idempotency().is_some() {
            self.world.remember(request.clone());
        }
        request
    }

    fn put(&mut self) -> Action {
        self.count += 1;
        let text = format!("c{}-{}", self.number, self.count);
        if !self.random.per_mille(self.world.expiring_per_mille) {
            return Action::Put(text);
        }
        let about_ms = *self.random.pick(&[100, 300, 800, 2_000, LONG_TTL_MS]);
        Action::PutWithTtl(text, ttl(about_ms + self.random.below(100)))
    }

    /// Returns a touch with a TTL that is unique within the run.
    fn touch(&self) -> Action {
        let mut touches = self.world.clients.touches.lock();
        *touches += 1;
        Action::Touch(ttl(*touches * HOUR_MS))
    }

    /// Returns a retry of any client's earlier request, or occasionally a different request that
    /// reuses its `Idempotency-Key`.
    fn pick_retry(&mut self, key: &Key) -> Option<Request> {
        let for_key = self.world.retryable_requests(key);
        let last = for_key.len().checked_sub(1)?;

        // Prefer the latest ones, which may still be in progress.
        let back = self.random.below(self.random.below(for_key.len() as u64) + 1) as usize;
        let original = for_key[last - back].clone();
        let reuses_key = self.random.below(5) == 0;
        Some(if reuses_key { Request { action: self.put(), ..original } } else { original })
    }

    fn random_conditional(&self, key: &Key) -> Conditional {
        let random = &self.random;
        let is_idempotent = random.below(3) > 0 || self.world.has_contention();
        let idempotency = is_idempotent.then(|| self.world.new_idempotency_key(key));

        let precondition = match random.below(12) {
            0..7 => self
                .last
                .get(key)
                .map_or(Precondition::Absent, |version| Precondition::Match(*version)),
            7 => {
                // Use a version of another key, if one is known.
                let other = self.last.iter().find(|(k, _)| *k != key);
                other.map_or(Precondition::Match(Version::default()), |(_, version)| {
                    Precondition::Match(*version)
                })
            }
            8 => Precondition::Exists,
            9 if idempotency.is_some() => Precondition::Unconditional,
            _ => Precondition::Absent,
        };
        Conditional { precondition, idempotency }
    }
}

/// Sends a request to a node and records it in the history.
pub(crate) async fn send_recorded(
    world: &World,
    client: usize,
    index: usize,
    request: Request,
) -> Response {
    record_operation(world, client, index, request.clone(), send_unrecorded(world, index, request))
        .await
}

/// Sends a create that waits in line for up to `wait`, and records it in the history.
pub(crate) async fn send_waiting(
    world: &World,
    client: usize,
    index: usize,
    request: Request,
    wait: Duration,
) -> Response {
    record_operation(world, client, index, request.clone(), send(world, index, request, Some(wait)))
        .await
}

/// Sends a request without recording it, for keys that the checks should not know about.
pub(crate) async fn send_unrecorded(world: &World, index: usize, request: Request) -> Response {
    send(world, index, request, None).await
}

async fn send(world: &World, index: usize, request: Request, wait: Option<Duration>) -> Response {
    let Some((node, process)) = world.machines[index].node() else { return Response::Died };
    let request_timeout = world.request_timeout + sites::allowance(world, &node);
    let patience = patience_for(world.request_timeout);
    let attempt_timeout = Timeout { duration: request_timeout, patience };
    let work = match wait {
        Some(wait) => perform_in_turn(node, request, attempt_timeout, wait).boxed(),
        None => perform(node, request, attempt_timeout, None).boxed(),
    };
    let (sender, receiver) = oneshot::channel();
    process.spawn(async move { drop(sender.send(work.await)) }.boxed());

    let duration_max = wait.unwrap_or_default() + request_timeout + patience;
    match timeout(duration_max + RESPONSE_MARGIN, receiver).await {
        Ok(Ok(response)) if process.is_alive() => response,
        Err(_) if !process.was_suspended() => Response::Stuck,
        _ => Response::Died,
    }
}

/// Waits for the result of a request, and adds both to the history.
pub(crate) async fn record_operation(
    world: &World,
    client: usize,
    index: usize,
    request: Request,
    pending_response: impl Future<Output = Response>,
) -> Response {
    let machine = &world.machines[index];
    let Some((_, process)) = machine.node() else { return Response::Died };

    let started_at = world.tick();
    world.trace.log(format_args!("client {client} sends to {}: {request}", machine.socket));
    let request_id = machine.record_request(&request);
    let response = pending_response.await;
    // The client does not receive a reply that a dying node sent.
    let response = if process.is_alive() { response } else { Response::Died };
    let finished_at = world.tick();
    machine.record_response(request_id, &request, &response);

    let majority_version = world.majority_version(&request.key);
    let mut disks = 0;
    if let Response::Wrote(receipt) = &response {
        disks = world.disks_with(&request.key, receipt.version);
        world.record_acks(&receipt.acked, &request.key, receipt.version);
    }
    if let Response::Found { version: Some(version), .. } = &response
        && version.is_expiry()
    {
        disks = world.disks_with(&request.key, *version);
    }

    let operation = Operation {
        client,
        node: machine.socket,
        purged_tombstone: world
            .record_log
            .purged_tombstone(&request.key)
            .map(|(version, _)| version),
        floor: world.floor(&request.key),
        request,
        started_at,
        finished_at,
        response: response.clone(),
        majority_version,
        disks,
    };

    world.trace.log(&operation);
    world.history.record(operation);
    response
}

async fn perform_in_turn(
    node: Arc<Node>,
    request: Request,
    timeout: Timeout,
    wait: Duration,
) -> Response {
    let until = Instant::now() + wait;
    let place = node.place_in_line(None, request.idempotency_id());
    loop {
        let response = perform(node.clone(), request.clone(), timeout, Some(place)).await;
        let Response::Failed(Failure { kind: FailureKind::NoTurn { proposer }, .. }) = response
        else {
            return response;
        };
        if !node.wait_for_turn(&request.key, place, proposer, until).await {
            return response;
        }
    }
}

async fn perform(
    node: Arc<Node>,
    request: Request,
    timeout: Timeout,
    place: Option<Place>,
) -> Response {
    let deadline = timeout.starting_at(Instant::now());
    let Request { key, level, action, conditional } = request.clone();
    let edit = match action {
        Action::Get => {
            let get = Get { key, level, deadline, purpose: ReadPurpose::Value };
            let found = node.get(get, || deadline.at).await;
            return found.map_or_else(Response::Failed, |found| Response::found(&found));
        }
        Action::Put(text) => Edit::Write(NewContent::value(text)),
        Action::PutWithTtl(text, ttl) => Edit::Write(NewContent::Value {
            bytes: text.into(),
            content_type: None,
            ttl: Some(ttl),
        }),
        Action::Touch(ttl) => Edit::Touch { ttl: Some(ttl) },
        Action::Delete => Edit::Write(NewContent::Tombstone),
    };

    let write = match (conditional, edit) {
        (None, Edit::Touch { .. } | Edit::Update { .. }) => {
            unreachable!("touches and updates are always conditional")
        }
        (None, Edit::Write(content)) => {
            Write::Plain(Put { key, content, level, deadline, first_attempt_ms: None })
        }
        (Some(Conditional { precondition, .. }), edit) => {
            let idempotency = request.idempotency_id();
            let condition = Condition { place, ..precondition.condition() };
            Write::Conditional(ConditionalPut { key, condition, edit, idempotency, deadline })
        }
    };
    node.write(write).await.map_or_else(Response::Failed, Response::Wrote)
}
