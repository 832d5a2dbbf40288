//! Each test covers one rule of `protocol::repair::purge`. Without that rule, the scenario would
//! lose a write or resurrect a deleted value.

use a3_ports::HintStore;
use a3_types::{Accepted, Ballot, Condition, EntityTags, IdempotencyHistory, IdempotencyId, OpId};

use super::*;
use crate::kv::request::{ConditionalPut, Edit, Failure, FailureKind, NewContent, Receipt};

/// How far in the past a seal lies.
const SEAL_AGE_MS: u64 = 120_000 + 2_000;
const ALL: [NodeNum; 3] = [ONE, TWO, THREE];

fn plain(name: &str, at_ms: u64, content: Content) -> Record {
    let hlc = Hlc::from_ms(at_ms);
    Record::new(&key(name), Version::plain(hlc, WriterId(1)), hlc, content)
}

fn value(name: &str, at_ms: u64) -> Record {
    plain(name, at_ms, Content::value(b"old".to_vec()))
}

fn tombstone(name: &str, at_ms: u64) -> Record {
    plain(name, at_ms, Content::Tombstone)
}

/// Returns the record that a conditional write on top of `version` would store.
fn conditional_write(version: Version, name: &str, written: Hlc) -> Record {
    Record::new(
        &key(name),
        version.next_conditional().unwrap(),
        written,
        Content::value(b"new".to_vec()),
    )
}

fn if_match(version: Version) -> Condition {
    Condition { if_match: Some(EntityTags::Of(vec![version])), ..Condition::default() }
}

impl Cluster {
    /// Applies a request to a replica, as if it had arrived over the network.
    fn send(&self, node: NodeNum, request: ReplicaRequest) -> ReplicaReply {
        self.wire.stores[&node].apply(request)
    }

    fn write(&self, node: NodeNum, name: &str, record: &Record) -> ReplicaReply {
        self.send(node, ReplicaRequest::Write { key: key(name), record: record.clone() })
    }

    fn write_all(&self, name: &str, record: &Record) {
        for node in self.wire.stores.keys() {
            self.write(*node, name, record);
        }
    }

    fn accept(&self, node: NodeNum, name: &str, ballot: Ballot, record: &Record) {
        let op = OpId(uuid::Uuid::from_u128(7));
        let record = Some(record.clone());
        let accepted = Box::new(Accepted { ballot, op, record, recent: IdempotencyHistory::NONE });
        assert_eq!(
            self.send(node, ReplicaRequest::Accept { key: key(name), accepted, next: ballot }),
            ReplicaReply::Accepted
        );
    }

    fn stored(&self, node: NodeNum, name: &str) -> Option<Record> {
        self.wire.stores[&node].record(&key(name))
    }

    /// Delivers the hints for a node. Returns its replies.
    async fn hand_off(&self, to: NodeNum) -> Vec<ReplicaReply> {
        let mut replies = Vec::new();
        for store in self.wire.stores.values() {
            for Hint { target, slot, key, record, .. } in store.hints(to, None, 16).await.unwrap() {
                let delivered = (target, slot, key.clone(), record.version);
                replies.push(self.send(to, ReplicaRequest::Write { key, record }));
                store.delete_delivered_hints(vec![delivered]).await.unwrap();
            }
        }
        replies
    }

    /// Returns another key in the slot of "k".
    fn neighbor_key(&self) -> String {
        (0..).map(|n| format!("beside-{n}")).find(|name| self.slot(name) == self.slot("k")).unwrap()
    }

    async fn put(&self, condition: Condition, text: &str) -> Result<Receipt, Failure> {
        let edit = Edit::Write(NewContent::value(text.to_owned()));
        let deadline = Instant::now() + STEP_TIMEOUT;
        let put = ConditionalPut {
            key: key("k"),
            condition,
            edit,
            idempotency: None,
            deadline: deadline.into(),
        };
        self.driver(ONE).conditional_writes.put_if(put).await
    }

    /// Makes two attempts: one learns that the last floor is complete, and one raises the next.
    async fn next_floor(&self) -> Vec<(NodeNum, String)> {
        self.attempt_after(HOUR_MS / 8).await;
        self.attempt_after(HOUR_MS / 8).await
    }
}

/// The write's condition was evaluated before the tombstone arrived, against a value that expired
/// just after the ballot started. Its timestamp is therefore above both its ballot and the first
/// seal, so only the next floor covers it.
#[tokio::test(start_paused = true)]
async fn delayed_conditional_write_does_not_outlive_tombstone() {
    let cluster = cluster(3);
    cluster.write(ONE, "k", &tombstone("k", NOW_MS));
    cluster.pass_grace_period().await;

    let sealed_ms = NOW_MS + HOUR_MS - SEAL_AGE_MS;
    let expired = Version::plain(Hlc::from_ms(NOW_MS - 1), WriterId(1)).expiry();
    let late = conditional_write(expired, "k", Hlc::from_ms(sealed_ms + 1));
    for node in [TWO, THREE] {
        cluster.accept(
            node,
            "k",
            Ballot { hlc: Hlc::from_ms(sealed_ms), writer: WriterId(2) },
            &late,
        );
        cluster.write(node, "k", &late);
    }

    assert_eq!(cluster.attempt_after(0).await, []);
    assert_eq!(cluster.floors()[0].floor.written.ms(), sealed_ms);

    // A hint for the write is delivered now.
    cluster.write(ONE, "k", &late);
    assert_eq!(
        ALL.map(|node| cluster.stored(node, "k")),
        [(); 3].map(|()| Some(tombstone("k", NOW_MS)))
    );

    assert_eq!(cluster.next_floor().await, []);
    assert_eq!(cluster.tombstones_left(), [0, 0, 0]);
    assert!(matches!(cluster.write(ONE, "k", &late), ReplicaReply::BelowFloor { .. }));
}

/// A floor rejects everything older than the tombstones of its slot, even an acknowledged write of
/// another key.
#[tokio::test(start_paused = true)]
async fn acknowledged_write_is_not_lost_while_it_is_a_hint() {
    let cluster = cluster(3);
    let record = value("k", NOW_MS - 1);
    cluster.write_all(&cluster.neighbor_key(), &tombstone(&cluster.neighbor_key(), NOW_MS));
    let hint = Hint {
        target: THREE,
        slot: cluster.slot("k"),
        key: key("k"),
        record: record.clone(),
        counted: true,
        kept_at_ms: NOW_MS,
    };
    cluster.wire.stores[&TWO].put_hint(hint);

    cluster.pass_grace_period().await;
    cluster.attempt_after(0).await;
    cluster.next_floor().await;
    assert_eq!(cluster.hand_off(THREE).await, [ReplicaReply::Stored { replaced: None }]);

    assert_eq!(cluster.attempt_after(0).await, []);
    assert_eq!(cluster.next_floor().await, []);
    assert_eq!(cluster.tombstones_left(), [0, 0, 0]);
    assert_eq!(ALL.map(|node| cluster.stored(node, "k")), [(); 3].map(|()| Some(record.clone())));
}

/// Three of five replicas have an acknowledged write, and read repair brings it to n1 after n1 has
/// compared itself with n2. If the floor were raised now, n2 would reject the write forever.
#[tokio::test(start_paused = true)]
async fn write_repaired_during_comparison_reaches_all_before_floor() {
    let cluster = cluster(5);
    let all = [ONE, TWO, THREE, NodeNum(4), NodeNum(5)];
    cluster.write_all(&cluster.neighbor_key(), &tombstone(&cluster.neighbor_key(), NOW_MS));
    cluster.pass_grace_period().await;
    assert_eq!(cluster.attempt_after(0).await, []);

    let created = conditional_write(Version::default(), "k", Hlc::from_ms(NOW_MS + HOUR_MS));
    for node in &all[2..] {
        cluster.write(*node, "k", &created);
    }
    let store = Arc::clone(&cluster.wire.stores[&ONE]);
    let repair = ReplicaRequest::Write { key: key("k"), record: created.clone() };
    cluster.attempt_after(HOUR_MS / 8).await;
    *cluster.wire.when_compared.lock() = Some((THREE, Box::new(move || drop(store.apply(repair)))));

    assert_eq!(cluster.attempt_after(HOUR_MS / 8).await, []);
    assert_eq!(cluster.tombstones_left(), [0, 0, 0], "the next floor was raised");
    for node in all {
        cluster.write(node, "k", &created);
        assert_eq!(cluster.stored(node, "k").as_ref(), Some(&created), "{node}");
    }
}

/// Like the previous test, except that n1 receives the write during the comparison itself, from the
/// peers that come after n2.
#[tokio::test(start_paused = true)]
async fn write_received_from_last_peer_reaches_first_before_floor() {
    let cluster = cluster(5);
    let all = [ONE, TWO, THREE, NodeNum(4), NodeNum(5)];
    cluster.write_all(&cluster.neighbor_key(), &tombstone(&cluster.neighbor_key(), NOW_MS));
    cluster.pass_grace_period().await;
    assert_eq!(cluster.attempt_after(0).await, []);

    let created = conditional_write(Version::default(), "k", Hlc::from_ms(NOW_MS + HOUR_MS));
    for node in &all[2..] {
        cluster.write(*node, "k", &created);
    }

    assert_eq!(cluster.next_floor().await, []);
    assert_eq!(cluster.tombstones_left(), [0, 0, 0], "the next floor was raised");
    for node in all {
        cluster.write(node, "k", &created);
        assert_eq!(cluster.stored(node, "k").as_ref(), Some(&created), "{node}");
    }
}

/// A majority accepted the write, but its proposer stopped before writing it. Its messages may
/// arrive at any time.
#[tokio::test(start_paused = true)]
async fn chosen_write_stays_chosen_after_a_seal() {
    let cluster = cluster(3);
    let first = value("k", NOW_MS);
    cluster.write_all("k", &first);
    cluster.write_all(&cluster.neighbor_key(), &tombstone(&cluster.neighbor_key(), NOW_MS));
    let decided = conditional_write(first.version, "k", Hlc::from_ms(NOW_MS + 1));
    let ballot = Ballot { hlc: decided.written, writer: WriterId(2) };
    cluster.accept(TWO, "k", ballot, &decided);
    cluster.accept(THREE, "k", ballot, &decided);

    cluster.pass_grace_period().await;
    assert_eq!(cluster.attempt_after(0).await, []);
    assert!(cluster.floors()[0].floor.written.ms() > NOW_MS);

    let result = cluster.put(if_match(first.version), "otherwise").await;
    cluster.write(THREE, "k", &decided);
    let result = result.map(|receipt| (receipt.version, ALL.map(|node| cluster.stored(node, "k"))));
    assert_eq!(
        result.unwrap_err().kind,
        FailureKind::ConditionFailed,
        "the chosen write has another version"
    );
    assert_eq!(ALL.map(|node| cluster.stored(node, "k")), [(); 3].map(|()| Some(decided.clone())));
}

/// Only the slowest replica has accepted the write, so the first majority to reply lacks it.
#[tokio::test(start_paused = true)]
async fn write_accepted_by_the_slowest_replica_blocks_no_floor() {
    let cluster = cluster(3);
    let first = value("k", NOW_MS);
    cluster.write_all("k", &first);
    cluster.write_all(&cluster.neighbor_key(), &tombstone(&cluster.neighbor_key(), NOW_MS));
    let unchosen = conditional_write(first.version, "k", Hlc::from_ms(NOW_MS + 1));
    let slowest = cluster.wire.ring.get().unwrap().placement(cluster.slot("k")).home_replicas()[2];
    cluster.accept(slowest, "k", Ballot { hlc: unchosen.written, writer: WriterId(2) }, &unchosen);

    cluster.pass_grace_period().await;
    assert_eq!(cluster.attempt_after(0).await, []);
    assert_eq!(cluster.next_floor().await, []);
    assert_eq!(cluster.tombstones_left(), [0, 0, 0]);
    assert_eq!(ALL.map(|node| cluster.stored(node, "k")), [(); 3].map(|()| Some(unchosen.clone())));
}

/// A client's write arrives between the seal and the floor, when only n3 has stored the chosen one.
#[tokio::test(start_paused = true)]
async fn seal_hides_no_write_that_may_be_chosen() {
    let cluster = cluster(3);
    let first = value("k", NOW_MS);
    cluster.write_all("k", &first);
    let decided = conditional_write(first.version, "k", Hlc::from_ms(NOW_MS + 1));
    let ballot = Ballot { hlc: decided.written, writer: WriterId(2) };
    cluster.accept(TWO, "k", ballot, &decided);
    cluster.accept(THREE, "k", ballot, &decided);
    cluster.write(THREE, "k", &decided);

    cluster.wall.advance(HOUR_MS);
    let seal = PurgeStep::Seal {
        slots: [cluster.slot("k")].into_iter().collect(),
        up_to: Hlc::from_ms(NOW_MS + 2),
    };
    for node in ALL {
        assert!(cluster.driver(node).handle_step(ONE, Epoch(1), seal.clone()).await.is_ok());
    }

    cluster.cut(&[THREE]);
    let result =
        cluster.put(if_match(first.version), "otherwise").await.map(|receipt| receipt.version);
    assert_eq!(
        result.unwrap_err().kind,
        FailureKind::ConditionFailed,
        "the chosen write has another version"
    );
    assert_eq!(cluster.stored(ONE, "k"), Some(decided));
}

/// One replica keeps the tombstone because of a recent promise. A failed conditional write then
/// makes the others accept it again, although they have purged it and will not store it. Their
/// registers can never be settled, and must not block the purge.
#[tokio::test(start_paused = true)]
async fn tombstone_accepted_after_its_purge_blocks_no_floor() {
    let cluster = cluster(3);
    cluster.write_all("k", &tombstone("k", NOW_MS));
    cluster.pass_grace_period().await;
    assert_eq!(cluster.attempt_after(0).await, []);

    let ballot = Ballot { hlc: Hlc::from_ms(NOW_MS + HOUR_MS * 5 / 4), writer: WriterId(2) };
    cluster.attempt_after(HOUR_MS / 8).await;
    cluster.send(TWO, ReplicaRequest::Prepare { key: key("k"), ballot, results_of: Vec::new() });
    assert_eq!(cluster.attempt_after(HOUR_MS / 8).await, []);
    assert_eq!(cluster.tombstones_left(), [0, 1, 0]);

    cluster.cut(&[THREE]);
    let put = ConditionalPut {
        key: key("k"),
        condition: if_match(Version::default()),
        edit: Edit::Write(NewContent::value("x")),
        idempotency: Some(IdempotencyId { key: 1, request: 1 }),
        deadline: (Instant::now() + STEP_TIMEOUT).into(),
    };
    let result = cluster.driver(ONE).conditional_writes.put_if(put).await;
    assert_eq!(result.unwrap_err().kind, FailureKind::ConditionFailed);

    cluster.cut(&[]);
    cluster.hand_off(THREE).await;
    cluster.attempt_after(HOUR_MS).await;
    assert_eq!(cluster.next_floor().await, []);
    assert_eq!(cluster.next_floor().await, []);
    assert_eq!(cluster.tombstones_left(), [0, 0, 0]);
    assert!(
        cluster.wire.stores.values().all(|store| !store.rows().registers.contains_key(&key("k")))
    );
}
