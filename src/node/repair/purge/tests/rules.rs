//! Each test shows a loss, or a deleted value that comes back, without one rule of
//! `protocol::repair::purge`.

use a3_ports::HintStore;
use a3_types::{Accepted, Ballot, Condition, EntityTags, IdempotencyHistory, IdempotencyId, OpId};

use super::*;
use crate::kv::request::{ConditionalPut, Edit, Failure, FailureKind, NewContent, Receipt};

/// How far in the past a seal lies.
const SEAL_AGE_MS: u64 = 120_000 + 2_000;
const ALL: [NodeNum; 3] = [ONE, TWO, THREE];

fn plain(name: &str, at_ms: u64, content: Content) -> Record {
    let hlc = Hlc::from_ms(at_ms);
    Record::seal(&key(name), Version::plain(hlc, Writer(1)), hlc, content)
}

fn value(name: &str, at_ms: u64) -> Record {
    plain(name, at_ms, Content::value(b"old".to_vec()))
}

fn tombstone(name: &str, at_ms: u64) -> Record {
    plain(name, at_ms, Content::Tombstone)
}

/// Returns a conditional write on top of that version.
fn upon(version: Version, name: &str, written: Hlc) -> Record {
    Record::seal(
        &key(name),
        version.conditional().unwrap(),
        written,
        Content::value(b"new".to_vec()),
    )
}

fn is(version: Version) -> Condition {
    Condition { if_match: Some(EntityTags::Of(vec![version])), ..Condition::default() }
}

impl Cluster {
    /// Delivers a request to a replica, like a message.
    fn send(&self, node: NodeNum, request: ReplicaRequest) -> ReplicaReply {
        self.wire.stores[&node].apply(request)
    }

    fn write(&self, node: NodeNum, name: &str, record: &Record) -> ReplicaReply {
        self.send(node, ReplicaRequest::Write { key: key(name), record: record.clone() })
    }

    fn write_all(&self, name: &str, record: &Record) {
        self.wire.stores.keys().for_each(|node| drop(self.write(*node, name, record)));
    }

    fn accept(&self, node: NodeNum, name: &str, ballot: Ballot, record: &Record) {
        let (op, record) = (OpId(uuid::Uuid::from_u128(7)), Some(record.clone()));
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
                store.forget_hints(vec![delivered]).await.unwrap();
            }
        }
        replies
    }

    /// Returns another key in the slot of "k".
    fn beside(&self) -> String {
        (0..).map(|n| format!("beside-{n}")).find(|name| self.slot(name) == self.slot("k")).unwrap()
    }

    async fn put(&self, condition: Condition, text: &str) -> Result<Receipt, Failure> {
        let (edit, deadline) =
            (Edit::Write(NewContent::value(text.to_owned())), Instant::now() + ASK_DEADLINE);
        let put = ConditionalPut { key: key("k"), condition, edit, idempotency: None, deadline };
        self.driver(ONE).conditional.put(put).await
    }

    /// Makes two attempts: one learns that the last floor is complete, and one raises the next.
    async fn next_floor(&self) -> Vec<(NodeNum, String)> {
        self.attempt_after(HOUR_MS / 8).await;
        self.attempt_after(HOUR_MS / 8).await
    }
}

/// The write was judged before the tombstone arrived, on a value that expired just after the ballot
/// started. Its time is therefore later than its ballot and than this seal, so only the next floor
/// covers it.
#[tokio::test(start_paused = true)]
async fn delayed_conditional_write_does_not_outlive_tombstone() {
    let three = three();
    three.write(ONE, "k", &tombstone("k", NOW_MS));
    three.pass_grace_period().await;
    let sealed_ms = NOW_MS + HOUR_MS - SEAL_AGE_MS;
    let expired = Version::plain(Hlc::from_ms(NOW_MS - 1), Writer(1)).expiry();
    let late = upon(expired, "k", Hlc::from_ms(sealed_ms + 1));
    for node in [TWO, THREE] {
        three.accept(node, "k", Ballot { hlc: Hlc::from_ms(sealed_ms), writer: Writer(2) }, &late);
        three.write(node, "k", &late);
    }
    assert_eq!(three.attempt_after(0).await, []);
    assert_eq!(three.kept()[0].floor.written.ms(), sealed_ms);
    // A hint for the write is delivered now.
    three.write(ONE, "k", &late);
    assert_eq!(
        ALL.map(|node| three.stored(node, "k")),
        [(); 3].map(|()| Some(tombstone("k", NOW_MS)))
    );
    assert_eq!(three.next_floor().await, []);
    assert_eq!(three.tombstones_left(), [0, 0, 0]);
    assert!(matches!(three.write(ONE, "k", &late), ReplicaReply::BelowFloor { .. }));
}

/// A floor rejects everything older than the tombstones of its slot, even an acknowledged write of
/// another key.
#[tokio::test(start_paused = true)]
async fn acknowledged_write_is_not_lost_while_it_is_a_hint() {
    let (three, record) = (three(), value("k", NOW_MS - 1));
    three.write_all(&three.beside(), &tombstone(&three.beside(), NOW_MS));
    let (target, slot) = (THREE, three.slot("k"));
    let hint = Hint {
        target,
        slot,
        key: key("k"),
        record: record.clone(),
        counted: true,
        kept_at_ms: NOW_MS,
    };
    three.wire.stores[&TWO].put_hint(hint);
    three.pass_grace_period().await;
    three.attempt_after(0).await;
    three.next_floor().await;
    assert_eq!(three.hand_off(THREE).await, [ReplicaReply::Stored { replaced: None }]);
    assert_eq!(three.attempt_after(0).await, []);
    assert_eq!(three.next_floor().await, []);
    assert_eq!(three.tombstones_left(), [0, 0, 0]);
    assert_eq!(ALL.map(|node| three.stored(node, "k")), [(); 3].map(|()| Some(record.clone())));
}

/// Three of five replicas have an acknowledged write. It reaches the raising node after that node
/// compared itself with the second replica. The second replica would reject the write from then on,
/// and the copies would differ for ever.
#[tokio::test(start_paused = true)]
async fn write_repaired_during_comparison_reaches_all_before_floor() {
    let five = cluster(5);
    let all = [ONE, TWO, THREE, NodeNum(4), NodeNum(5)];
    five.write_all(&five.beside(), &tombstone(&five.beside(), NOW_MS));
    five.pass_grace_period().await;
    assert_eq!(five.attempt_after(0).await, []);
    // A new key is created.
    let created = upon(Version::default(), "k", Hlc::from_ms(NOW_MS + HOUR_MS));
    all[2..].iter().for_each(|node| drop(five.write(*node, "k", &created)));
    let store = Arc::clone(&five.wire.stores[&ONE]);
    let repair = ReplicaRequest::Write { key: key("k"), record: created.clone() };
    five.attempt_after(HOUR_MS / 8).await;
    *five.wire.when_compared.lock() = Some((THREE, Box::new(move || drop(store.apply(repair)))));
    assert_eq!(five.attempt_after(HOUR_MS / 8).await, []);
    assert_eq!(five.tombstones_left(), [0, 0, 0], "the next floor was raised");
    for node in all {
        five.write(node, "k", &created);
        assert_eq!(five.stored(node, "k").as_ref(), Some(&created), "{node}");
    }
}

/// As above, but without read repair: the raising node gets the write from the others after it has
/// compared itself with the second replica.
#[tokio::test(start_paused = true)]
async fn write_received_from_last_peer_reaches_first_before_floor() {
    let five = cluster(5);
    let all = [ONE, TWO, THREE, NodeNum(4), NodeNum(5)];
    five.write_all(&five.beside(), &tombstone(&five.beside(), NOW_MS));
    five.pass_grace_period().await;
    assert_eq!(five.attempt_after(0).await, []);
    let created = upon(Version::default(), "k", Hlc::from_ms(NOW_MS + HOUR_MS));
    all[2..].iter().for_each(|node| drop(five.write(*node, "k", &created)));
    assert_eq!(five.next_floor().await, []);
    assert_eq!(five.tombstones_left(), [0, 0, 0], "the next floor was raised");
    for node in all {
        five.write(node, "k", &created);
        assert_eq!(five.stored(node, "k").as_ref(), Some(&created), "{node}");
    }
}

/// A majority accepted the write, but its proposer stopped before writing it. Its messages may
/// arrive at any time.
#[tokio::test(start_paused = true)]
async fn chosen_write_stays_chosen_after_a_seal() {
    let (three, first) = (three(), value("k", NOW_MS));
    three.write_all("k", &first);
    three.write_all(&three.beside(), &tombstone(&three.beside(), NOW_MS));
    let decided = upon(first.version, "k", Hlc::from_ms(NOW_MS + 1));
    let ballot = Ballot { hlc: decided.written, writer: Writer(2) };
    [TWO, THREE].iter().for_each(|node| three.accept(*node, "k", ballot, &decided));
    three.pass_grace_period().await;
    assert_eq!(three.attempt_after(0).await, []);
    assert!(three.kept()[0].floor.written.ms() > NOW_MS);
    let result = three.put(is(first.version), "otherwise").await;
    three.write(THREE, "k", &decided);
    let result = result.map(|receipt| (receipt.version, ALL.map(|node| three.stored(node, "k"))));
    assert_eq!(
        result.unwrap_err().kind,
        FailureKind::ConditionFailed,
        "the chosen write has another version"
    );
    assert_eq!(ALL.map(|node| three.stored(node, "k")), [(); 3].map(|()| Some(decided.clone())));
}

/// Only the replica that always replies last has accepted the write, so the first majority lacks it.
#[tokio::test(start_paused = true)]
async fn write_accepted_by_the_slowest_replica_blocks_no_floor() {
    let (three, first) = (three(), value("k", NOW_MS));
    three.write_all("k", &first);
    three.write_all(&three.beside(), &tombstone(&three.beside(), NOW_MS));
    let unchosen = upon(first.version, "k", Hlc::from_ms(NOW_MS + 1));
    let slowest = three.wire.ring.get().unwrap().placement(three.slot("k")).home_replicas()[2];
    three.accept(slowest, "k", Ballot { hlc: unchosen.written, writer: Writer(2) }, &unchosen);
    three.pass_grace_period().await;
    assert_eq!(three.attempt_after(0).await, []);
    assert_eq!(three.next_floor().await, []);
    assert_eq!(three.tombstones_left(), [0, 0, 0]);
    assert_eq!(ALL.map(|node| three.stored(node, "k")), [(); 3].map(|()| Some(unchosen.clone())));
}

/// The request comes between the seal and the floor. One replica has the decided write in its row.
#[tokio::test(start_paused = true)]
async fn seal_hides_no_write_that_may_be_chosen() {
    let (three, first) = (three(), value("k", NOW_MS));
    three.write_all("k", &first);
    let decided = upon(first.version, "k", Hlc::from_ms(NOW_MS + 1));
    let ballot = Ballot { hlc: decided.written, writer: Writer(2) };
    [TWO, THREE].iter().for_each(|node| three.accept(*node, "k", ballot, &decided));
    three.write(THREE, "k", &decided);
    three.wall.advance(HOUR_MS);
    let seal = PurgeStep::Seal {
        slots: [three.slot("k")].into_iter().collect(),
        up_to: Hlc::from_ms(NOW_MS + 2),
    };
    for node in ALL {
        assert!(three.driver(node).answer(ONE, Epoch(1), seal.clone()).await.is_ok());
    }
    three.cut(&[THREE]);
    let result = three.put(is(first.version), "otherwise").await.map(|receipt| receipt.version);
    assert_eq!(
        result.unwrap_err().kind,
        FailureKind::ConditionFailed,
        "the chosen write has another version"
    );
    assert_eq!(three.stored(ONE, "k"), Some(decided));
}

/// One replica keeps the tombstone because of its register. A rejected retry gets the tombstone
/// accepted again, also at replicas that have purged it and do not store it again. Such a state
/// cannot be settled, and does not have to be.
#[tokio::test(start_paused = true)]
async fn tombstone_accepted_after_its_purge_blocks_no_floor() {
    let three = three();
    three.write_all("k", &tombstone("k", NOW_MS));
    three.pass_grace_period().await;
    assert_eq!(three.attempt_after(0).await, []);
    let ballot = Ballot { hlc: Hlc::from_ms(NOW_MS + HOUR_MS * 5 / 4), writer: Writer(2) };
    three.attempt_after(HOUR_MS / 8).await;
    three.send(TWO, ReplicaRequest::Prepare { key: key("k"), ballot, results_of: Vec::new() });
    assert_eq!(three.attempt_after(HOUR_MS / 8).await, []);
    assert_eq!(three.tombstones_left(), [0, 1, 0]);
    three.cut(&[THREE]);
    let (edit, deadline) = (Edit::Write(NewContent::value("x")), Instant::now() + ASK_DEADLINE);
    let (condition, idempotency) =
        (is(Version::default()), Some(IdempotencyId { key: 1, request: 1 }));
    let put = ConditionalPut { key: key("k"), condition, edit, idempotency, deadline };
    let result = three.driver(ONE).conditional.put(put).await;
    assert_eq!(result.unwrap_err().kind, FailureKind::ConditionFailed);
    three.cut(&[]);
    three.hand_off(THREE).await;
    three.attempt_after(HOUR_MS).await;
    assert_eq!(three.next_floor().await, []);
    assert_eq!(three.next_floor().await, []);
    assert_eq!(three.tombstones_left(), [0, 0, 0]);
    assert!(
        three.wire.stores.values().all(|store| !store.rows().registers.contains_key(&key("k")))
    );
}
