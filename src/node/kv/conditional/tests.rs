//! Tests three proposers in virtual time, against fake replicas that reply or fail as configured.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_ports::testing::ModelStore;
use a3_ports::{Header, PeerRequest, ReplicaCall, ReplicaReply, ReplicaRequest, ReplyTo, Spawn};
use a3_protocol::peers::patience::Deadline;
use a3_protocol::topology::ring::Ring;
use a3_types::{
    Ballot, Condition, Content, EntityTags, Epoch, Hlc, IdempotencyId, InstanceId, Key, NodeNum,
    ProposalTimeout, Record, Refusal, Topology, Version, WriterId,
};
use futures_util::future::join_all;
use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::*;
use crate::kv::request::{Edit, Get, NewContent, Put, ReadPurpose};
use crate::testing::fakes::{CallResult, FakeClock, FakeStore, Wiring, topology};
use crate::testing::parts::node_parts;
use crate::testing::world::Tasks;

const NOW_MS: u64 = 1_700_000_000_000;

/// How a node treats its requests.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Up,
    Down,
    /// Never replies.
    Silent,
    /// Works as a replica, but rejects proposals.
    NoProposer,
    /// Accepts proposals, but refuses replica requests for lack of memory.
    Overloaded,
}

struct Net {
    ring: Ring,
    disks: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    modes: Mutex<BTreeMap<NodeNum, Mode>>,
    proposers: Mutex<BTreeMap<NodeNum, Arc<ConditionalWrites>>>,
    forwarded: Mutex<Vec<NodeNum>>,
    unanswered: Mutex<Vec<ReplyTo>>,
    /// A topology that the replicas know but the proposers do not.
    newer: Mutex<Option<Arc<Topology>>>,
}

impl Net {
    fn mode(&self, node: NodeNum) -> Mode {
        self.modes.lock().get(&node).copied().unwrap_or(Mode::Up)
    }
}

impl Wiring for Net {
    fn send(&self, _: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if let Some(topology) = self.newer.lock().clone().filter(|newer| newer.epoch > call.epoch) {
            return reply_to.send(Ok(ReplicaReply::WrongEpoch { topology }));
        }
        match self.mode(to) {
            Mode::Up | Mode::NoProposer => {
                reply_to.send(Ok(self.disks[&to].apply(call.request)));
            }
            Mode::Overloaded => reply_to.send(Ok(ReplicaReply::Refused(Refusal::Overloaded))),
            Mode::Down => reply_to.send(Err(PeerError::Unreachable)),
            Mode::Silent => self.unanswered.lock().push(reply_to),
        }
    }

    async fn call(&self, _: NodeNum, to: NodeNum, request: PeerRequest, _: Instant) -> CallResult {
        let PeerRequest::Propose { proposal, timeout, .. } = request else {
            return Err(PeerError::Unreachable);
        };
        self.forwarded.lock().push(to);
        let proposer = Arc::clone(&self.proposers.lock()[&to]);
        match self.mode(to) {
            Mode::Up | Mode::Overloaded => {
                let deadline = Deadline::for_proposal(timeout, Duration::ZERO, Instant::now());
                let timing = proposer.local_timing(deadline);
                proposer.serve_proposal(*proposal, Vec::new(), timing).await
            }
            Mode::Down => Err(PeerError::Unreachable),
            Mode::NoProposer => Err(PeerError::Refused("not now".into())),
            Mode::Silent => {
                sleep(Duration::from_secs(1)).await;
                Err(PeerError::TimedOut)
            }
        }
    }

    fn is_connected(&self, _: NodeNum, to: NodeNum) -> bool {
        self.mode(to) != Mode::Down
    }
}

struct World {
    net: Arc<Net>,
    nodes: Vec<(Arc<Coordinator>, Arc<ConditionalWrites>)>,
    key: Key,
    /// Keeps the nodes' tasks alive.
    _tasks: Arc<Tasks>,
}

fn world(rf: u8) -> World {
    world_with(rf, |_| NOW_MS)
}

/// Like [`world`], with a wall clock for each node.
fn world_with(rf: u8, wall_ms: impl Fn(NodeNum) -> u64) -> World {
    let topology = topology(1, 3, rf);
    let disks =
        (1..=3).map(|n| (NodeNum(n), FakeStore::of(NodeNum(n)))).collect::<BTreeMap<_, _>>();
    let net = Arc::new(Net {
        ring: Ring::new(Arc::clone(&topology)),
        disks,
        modes: Mutex::default(),
        proposers: Mutex::default(),
        forwarded: Mutex::default(),
        unanswered: Mutex::default(),
        newer: Mutex::default(),
    });

    let mut nodes = Vec::new();
    let tasks = Arc::new(Tasks::default());
    for me in (1..=3).map(NodeNum) {
        let wall = FakeClock::at(wall_ms(me));
        let parts =
            node_parts(net.peers_of(me), &net.disks[&me], &wall, &tasks, Arc::clone(&topology));
        tasks.spawn(Box::pin(
            Arc::clone(&parts.clock).maintain_reservation(Arc::clone(&parts.store)),
        ));
        let coordinator = Coordinator::new(&parts);
        let conditional = ConditionalWrites::new(&parts, &coordinator);
        net.proposers.lock().insert(me, Arc::clone(&conditional));
        nodes.push((coordinator, conditional));
    }

    let first = |k: &Key| net.ring.placement(net.ring.token(k).slot()).home_replicas()[0];
    let key = (0..)
        .map(|i| Key::new(format!("key-{i}")).unwrap())
        .find(|k| first(k) == NodeNum(1))
        .unwrap();
    World { net, nodes, key, _tasks: tasks }
}

impl World {
    /// Stores a value with this expiry time on all disks.
    fn store_expiring_value(&self, expires_at_ms: u64) -> Record {
        let version = Version::plain(Hlc::from_ms(NOW_MS - 10), WriterId(1));
        let content = Content::Value {
            bytes: "v".into(),
            content_type: None,
            expires_at_ms: Some(expires_at_ms),
        };
        let value = Record::new(&self.key, version, version.hlc, content);
        for disk in self.net.disks.values() {
            disk.apply(ReplicaRequest::Write { key: self.key.clone(), record: value.clone() });
        }
        value
    }

    fn get(&self) -> Get {
        let deadline = Instant::now() + Duration::from_secs(1);
        Get {
            key: self.key.clone(),
            level: Level::Linearizable,
            deadline: deadline.into(),
            purpose: ReadPurpose::Value,
        }
    }
}

fn value(text: &str) -> NewContent {
    NewContent::value(text.to_owned())
}

fn absent() -> Condition {
    Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() }
}

fn if_match(version: Version) -> Condition {
    Condition { if_match: Some(EntityTags::Of(vec![version])), ..Condition::default() }
}

impl World {
    fn set(&self, node: u16, mode: Mode) {
        self.net.modes.lock().insert(NodeNum(node), mode);
    }

    async fn put_with(
        &self,
        at: usize,
        condition: Condition,
        text: &str,
        idempotency: Option<IdempotencyId>,
    ) -> Result<Receipt, Failure> {
        let deadline = Instant::now() + Duration::from_secs(1);
        let key = self.key.clone();
        let edit = Edit::Write(value(text));
        let (_, proposer) = &self.nodes[at - 1];
        proposer
            .put_if(ConditionalPut { key, condition, edit, idempotency, deadline: deadline.into() })
            .await
    }

    async fn put(&self, at: usize, condition: Condition, text: &str) -> Result<Receipt, Failure> {
        self.put_with(at, condition, text, None).await
    }

    async fn read(&self, at: usize) -> Option<String> {
        let (_, proposer) = &self.nodes[at - 1];
        let found = proposer.get(self.get()).await.unwrap();
        let Content::Value { bytes, .. } = found.record?.content else { return None };
        Some(String::from_utf8(bytes.to_vec()).unwrap())
    }
}

#[tokio::test(start_paused = true)]
async fn conditions_give_the_same_result_on_every_node() {
    let world = world(3);
    let first = world.put(2, absent(), "a").await.unwrap();
    assert!(first.created);
    assert!(first.strict);
    assert_eq!(first.level, Level::Linearizable);
    assert_eq!((first.version.hlc, first.version.rmw), (Hlc::ZERO, 2));

    let again = world.put(3, absent(), "b").await.unwrap_err();
    assert_eq!(
        (again.kind, again.outcome),
        (FailureKind::ConditionFailed, Some(Outcome::NotApplied))
    );
    assert_eq!(again.failed_condition.unwrap().version, Some(first.version));

    let second = world.put(3, if_match(first.version), "c").await.unwrap();
    assert_eq!((second.version.rmw, second.created), (4, false));
    assert_eq!(
        world.put(1, if_match(first.version), "d").await.unwrap_err().kind,
        FailureKind::ConditionFailed
    );

    assert_eq!(world.read(1).await.as_deref(), Some("c"));
    assert_eq!(*world.net.forwarded.lock(), [NodeNum(1); 3]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_creates_have_one_winner() {
    let world = world(3);
    let texts: Vec<String> = (0..60).map(|n| n.to_string()).collect();
    let results =
        join_all(texts.iter().enumerate().map(|(n, text)| world.put(1 + n % 3, absent(), text)))
            .await;

    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1);
    for failure in results.into_iter().filter_map(Result::err) {
        assert_eq!(failure.kind, FailureKind::ConditionFailed);
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_proposal_goes_to_the_next_home_replica() {
    let world = world(3);
    let order = world.net.ring.placement(world.net.ring.token(&world.key).slot()).home_replicas();
    let [first, second, third] = order[..] else { panic!("not three replicas") };

    world.set(first.0, Mode::NoProposer);
    assert!(world.put(usize::from(third.0), absent(), "a").await.is_ok());
    assert_eq!(*world.net.forwarded.lock(), [first, second], "forwarded to the next replica");

    let failure = world.put(usize::from(second.0), absent(), "b").await.unwrap_err();
    assert_eq!(failure.kind, FailureKind::ConditionFailed);
    assert_eq!(
        world.net.forwarded.lock()[2..],
        [first],
        "the second replica then proposes by itself"
    );

    world.set(second.0, Mode::Down);
    let failure = world.put(usize::from(third.0), absent(), "c").await.unwrap_err();
    assert_eq!(failure.kind, FailureKind::ConditionFailed);
    assert_eq!(
        world.net.forwarded.lock()[3..],
        [first],
        "no request goes to the replica that is down"
    );
}

#[tokio::test(start_paused = true)]
async fn proposer_that_has_left_passes_the_write_to_the_next_replica() {
    let world = world(3);
    let mut without_first = Topology::clone(&topology(2, 3, 3));
    without_first.members.remove(0);
    for homes in &mut without_first.ring {
        homes.retain(|node| *node != NodeNum(1));
    }
    *world.net.newer.lock() = Some(Arc::new(without_first));

    let receipt = world.put(3, absent(), "a").await.unwrap();
    assert!(receipt.created);
    assert!(!receipt.acked.contains(&NodeNum(1)));
    assert_eq!(*world.net.forwarded.lock(), [NodeNum(1), NodeNum(2)]);
}

#[tokio::test(start_paused = true)]
async fn retiring_node_forwards_proposals_while_others_accept_them() {
    let world = world(3);
    let order = world.net.ring.placement(world.net.ring.token(&world.key).slot()).home_replicas();
    let [first, second, third] = order[..] else { panic!("not three replicas") };

    world.nodes[usize::from(first.0) - 1].1.stop_proposing();
    assert!(world.put(usize::from(first.0), absent(), "a").await.is_ok());
    assert_eq!(*world.net.forwarded.lock(), [second]);

    world.set(second.0, Mode::NoProposer);
    world.set(third.0, Mode::NoProposer);
    let failure = world.put(usize::from(first.0), absent(), "b").await.unwrap_err();
    assert_eq!(failure.kind, FailureKind::ConditionFailed, "no other node accepts proposals");
    assert_eq!(world.net.forwarded.lock()[1..], [second, third]);
}

#[tokio::test(start_paused = true)]
async fn silent_proposer_leaves_writes_unknown_until_it_is_avoided() {
    let world = world(3);
    world.set(1, Mode::Silent);
    for _ in 0..3 {
        let lost = world.put(2, absent(), "a").await.unwrap_err();
        assert_eq!((lost.kind, lost.outcome), (FailureKind::TimedOut, Some(Outcome::Unknown)));
    }

    assert!(world.put(2, absent(), "b").await.is_ok());
    assert_eq!(*world.net.forwarded.lock(), [NodeNum(1); 3]);
    assert_eq!(world.read(3).await.as_deref(), Some("b"));
}

#[tokio::test(start_paused = true)]
async fn idempotent_write_skips_a_silent_proposer_and_is_unknown_if_the_next_fails() {
    for (third, outcome) in [(Mode::Up, None), (Mode::Overloaded, Some(Outcome::Unknown))] {
        let world = world(3);
        world.set(1, Mode::Silent);
        world.set(3, third);
        let put = ConditionalPut {
            key: world.key.clone(),
            condition: absent(),
            edit: Edit::Write(NewContent::value("a")),
            idempotency: Some(IdempotencyId::from_request(b"name", &[])),
            deadline: (Instant::now() + Duration::from_millis(900)).into(),
        };

        let failure = world.nodes[1].1.put_if(put).await.err();
        assert_eq!(failure.map(|failure| failure.outcome.unwrap()), outcome);
    }
}

fn header_of_n2(wall_ms: u64, hlc_ms: u64) -> Header {
    Header {
        cluster: None,
        node: NodeNum(2),
        instance: InstanceId(uuid::Uuid::nil()),
        hlc: Hlc::from_ms(hlc_ms),
        wall_ms,
        mark: None,
        known_mark: None,
    }
}

/// Returns n1's timing of a proposal that n2 sent with these clock readings and a timeout of 1 s.
fn check_age(world: &World, wall_ms: u64, hlc_ms: u64) -> Result<Timing, PeerError> {
    let timeout = ProposalTimeout { timeout_ms: 1_000, ..ProposalTimeout::default() };
    world.nodes[0].1.forwarded_timing(&header_of_n2(wall_ms, hlc_ms), timeout)
}

#[tokio::test(start_paused = true)]
async fn time_in_transit_counts_toward_the_wait_of_the_client() {
    let world = world(3);
    let remaining_ms = |age_ms: u64| {
        let from = header_of_n2(NOW_MS - age_ms, NOW_MS - age_ms);
        let timeout = ProposalTimeout {
            timeout_ms: 10_000,
            patience_ms: 0,
            client_wait_ms: Some(300),
            sent: None,
        };
        let timing = world.nodes[0].1.forwarded_timing(&from, timeout).unwrap();
        (timing.deadline.client_leaves_at.unwrap() - Instant::now()).as_millis()
    };

    assert_eq!([0, 200, 2_000].map(remaining_ms), [300, 100, 0]);
}

#[tokio::test(start_paused = true)]
async fn proposal_with_only_patience_left_is_not_late_at_once() {
    let world = world(3);
    let is_late = |age_ms: u64| {
        let from = header_of_n2(NOW_MS - age_ms, NOW_MS - age_ms);
        let timeout =
            ProposalTimeout { timeout_ms: 0, patience_ms: 3_000, ..ProposalTimeout::default() };
        let timing = world.nodes[0].1.forwarded_timing(&from, timeout).unwrap();
        timing.deadline.has_client_left(Instant::now())
    };

    assert_eq!([0, 300, 600].map(is_late), [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn proposal_is_rejected_long_before_its_result_could_be_forgotten() {
    let world = world(3);
    let is_accepted = |minutes: u64| {
        let sent_ms = NOW_MS - minutes * 60_000;
        check_age(&world, sent_ms, sent_ms).is_ok()
    };
    assert_eq!([1, 6].map(is_accepted), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn proposal_is_late_by_the_wall_clock_of_its_sender() {
    for sender_now_ms in [NOW_MS - 5_000, NOW_MS, NOW_MS + 5_000] {
        let world = world(3);
        world.nodes[0].1.parts.clock.observe_wall(NodeNum(2), sender_now_ms, Duration::ZERO);

        // After a crash, a node's timestamps are ahead of its wall clock.
        for lead_ms in [0, 3_000] {
            let late_since = |age_ms: u64| {
                let sent_ms = sender_now_ms - age_ms;
                let timing = check_age(&world, sent_ms, sent_ms + lead_ms).unwrap();
                timing.deadline.has_client_left(Instant::now()).then_some(timing.sent_at)
            };

            assert_eq!(late_since(100), None);
            assert_eq!(late_since(1_500), Some(Hlc::from_ms(sender_now_ms - 1_500 + lead_ms)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_without_a_majority_is_not_applied() {
    let world = world(2);
    let second =
        world.net.ring.placement(world.net.ring.token(&world.key).slot()).home_replicas()[1];
    world.set(second.0, Mode::Down);

    let failure = world.put(1, absent(), "a").await.unwrap_err();
    assert_eq!(
        (failure.kind, failure.outcome),
        (FailureKind::Unavailable, Some(Outcome::NotApplied))
    );
    assert_eq!((failure.required, failure.failed.len()), (2, 2));

    world.set(second.0, Mode::Up);
    assert!(world.put(1, absent(), "b").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn writes_and_reads_wait_for_overloaded_replicas() {
    let world = world(3);
    let set_all = |mode| (1..=3).for_each(|node| world.set(node, mode));
    let first = world.put(2, absent(), "a").await.unwrap();

    set_all(Mode::Overloaded);
    let failure = world.put(2, if_match(first.version), "b").await.unwrap_err();
    assert_eq!(
        (failure.kind, failure.outcome),
        (FailureKind::Unavailable, Some(Outcome::NotApplied))
    );

    let coordinator = &world.nodes[2].0;
    let get = world.get();
    let read = coordinator.backpressure.read(
        |_| coordinator.get(get.clone()),
        get.deadline,
        || get.deadline.at,
    );
    let recovery = async {
        sleep(Duration::from_millis(250)).await;
        set_all(Mode::Up);
    };
    let (written, found, ()) =
        tokio::join!(world.put(2, if_match(first.version), "c"), read, recovery);
    assert!(written.is_ok());
    assert!(found.unwrap().live);
    assert_eq!(world.read(1).await.as_deref(), Some("c"));
}

#[tokio::test(start_paused = true)]
async fn repeated_idempotent_write_is_applied_once() {
    let world = world(3);
    let key = |request: &str| Some(IdempotencyId::from_request(b"once", &[request.as_bytes()]));
    let first = world.put_with(1, Condition::default(), "a", key("a")).await.unwrap();
    world.put(2, if_match(first.version), "b").await.unwrap();

    let again = world.put_with(3, Condition::default(), "a", key("a")).await.unwrap();
    assert_eq!((again.version, again.created), (first.version, true));
    assert_eq!(world.read(1).await.as_deref(), Some("b"));

    let other = world.put_with(2, Condition::default(), "c", key("c")).await.unwrap_err();
    assert_eq!(
        (other.kind, other.outcome),
        (FailureKind::IdempotencyKeyReused, Some(Outcome::NotApplied))
    );
}

#[tokio::test(start_paused = true)]
async fn linearizable_put_supersedes_the_newest_copy_of_a_majority() {
    let world = world(3);
    let created = world.put(1, absent(), "a").await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(1);
    let put = Put {
        key: world.key.clone(),
        content: value("b"),
        level: Level::Linearizable,
        deadline: deadline.into(),
        first_attempt_ms: None,
    };

    world.set(3, Mode::Down);
    let receipt = world.nodes[1].0.put(put.clone()).await.unwrap();
    assert!(receipt.version > created.version);
    assert!(receipt.strict);
    assert!(!receipt.created);

    world.set(2, Mode::Down);
    let failure =
        world.nodes[0].0.put(Put { content: value("c"), ..put }).await.unwrap_err().failure;
    assert_eq!(
        (failure.kind, failure.outcome),
        (FailureKind::Unavailable, Some(Outcome::NotApplied))
    );
    assert_eq!(world.net.ring.epoch(), Epoch(1));
}

#[tokio::test(start_paused = true)]
async fn sequences_leave_queue_capacity_for_single_writes() {
    let world = world(3);
    let proposer = &world.nodes[0].1;
    let deadline = Instant::now() + Duration::from_secs(1);
    let put = ConditionalPut {
        key: world.key.clone(),
        condition: Condition::default(),
        edit: Edit::Write(value("a")),
        idempotency: None,
        deadline: deadline.into(),
    };
    let puts = vec![put.clone(); 32];

    // Together, these sequences are longer than the queue.
    let sequences = join_all((0..200).map(|_| proposer.put_sequence(&puts, deadline.into())));
    let (sequences, single) = tokio::join!(sequences, proposer.put_if(put));

    single.unwrap();
    assert_eq!(sequences[0].len(), 32, "an idle proposer takes the whole sequence");
    assert_eq!(sequences[199].len(), 1, "a busy proposer takes its first write");
    assert!(sequences.iter().flatten().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn false_conditions_are_not_counted_as_failures() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let world = ::metrics::with_local_recorder(&recorder, || world(3));

    world.put(1, absent(), "a").await.unwrap();
    world.put(1, absent(), "b").await.unwrap_err();
    world.set(2, Mode::Down);
    world.set(3, Mode::Down);
    world.put(1, absent(), "c").await.unwrap_err();

    let text = recorder.handle().render();
    let metric =
        |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
    assert_eq!(
        metric("a3_conditional_verdicts_total{verdict=\"condition_failed\"} ").as_deref(),
        Some("1")
    );
    assert_eq!(metric("a3_write_failures_total{outcome=\"not_applied\"} ").as_deref(), Some("1"));
    let failures = "a3_operation_failures_total{operation=\"put\",consistency=\"linearizable\"} ";
    assert_eq!(metric(failures).as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn expiry_is_accepted_before_a_linearizable_read_returns_it() {
    let w = world(3);
    let value = w.store_expiring_value(NOW_MS - 1);

    let found = w.nodes[1].1.get(w.get()).await.unwrap();
    assert_eq!((found.live, &found.record), (false, &value.expiry_tombstone(&w.key)));

    let accepted_and_stored = |disk: &FakeStore| {
        let ballot = Ballot { hlc: Hlc::from_ms(NOW_MS + 1_000), writer: WriterId(9) };
        match disk.apply(ReplicaRequest::Prepare {
            key: w.key.clone(),
            ballot,
            results_of: Vec::new(),
        }) {
            ReplicaReply::Promised(promise) => {
                (promise.accepted.and_then(|a| a.record), promise.record)
            }
            other => panic!("{other:?}"),
        }
    };
    let settled =
        w.net.disks.values().filter(|disk| {
            accepted_and_stored(disk) == (found.record.clone(), found.record.clone())
        });
    assert!(settled.count() >= 2);
}

/// Otherwise the next condition at the proposer could still find the value live.
#[tokio::test(start_paused = true)]
async fn linearizable_read_uses_the_proposers_clock_for_expiry() {
    let w = world_with(3, |node| if node == NodeNum(2) { NOW_MS + 1_000 } else { NOW_MS });
    let value = w.store_expiring_value(NOW_MS + 500);

    let found = w.nodes[1].1.get(w.get()).await.unwrap();
    assert_eq!(*w.net.forwarded.lock(), [NodeNum(1)]);
    assert_eq!((found.live, found.record), (true, Some(value)));
}
