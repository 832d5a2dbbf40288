//! Tests importing records with their versions, including retries and replicas whose floors differ.

use a3_ports::PurgeStore as _;
use a3_protocol::quorum::ImportVerdict;
use a3_types::{Ballot, Floor, Slot};

use super::*;
use crate::kv::coordinator::{ActiveImport, ImportOutcome};
use crate::kv::request::{Failure, FailureKind};

const OLDER: ImportOutcome = ImportOutcome::Done(ImportVerdict::Older { take_back: false });
const RETRACTED: ImportOutcome = ImportOutcome::Done(ImportVerdict::Older { take_back: true });
const STORED: ImportOutcome = ImportOutcome::Done(ImportVerdict::Stored);
const UNCHANGED: ImportOutcome = ImportOutcome::Done(ImportVerdict::Unchanged);

fn at(ms: u64) -> Version {
    Version::plain(Hlc::from_ms(ms), WriterId(7))
}

fn value(key: &Key, version: Version) -> Record {
    Record::new(key, version, version.hlc, Content::value("v"))
}

fn tombstone(key: &Key, version: Version) -> Record {
    Record::new(key, version, version.hlc, Content::Tombstone)
}

fn new_import(key: &Key, record: Record) -> ActiveImport {
    let written = record.written;
    ActiveImport::new(key.clone(), record, written)
}

impl World {
    async fn import(&self, key: &Key, record: Record) -> Result<ImportOutcome, Failure> {
        self.attempt(&mut new_import(key, record)).await
    }

    async fn attempt(&self, import: &mut ActiveImport) -> Result<ImportOutcome, Failure> {
        let deadline = Instant::now() + Duration::from_secs(1);
        self.coordinator.import_until_deadline(import, deadline.into()).await
    }

    /// Raises the purge floor of the key's slot on one node.
    async fn raise_floor(&self, node: u16, key: &Key, up_to: u64) {
        let slot: Slot = self.net.ring.token(key).slot();
        let floor =
            Floor { written: Hlc::from_ms(up_to), version: at(up_to), ballot: Ballot::default() };
        self.net.disks[&NodeNum(node)].raise_floors(vec![(slot, floor)]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn import_keeps_the_version_and_is_idempotent() {
    let world = world(3, 3);
    let key = world.key(1);
    let record = value(&key, at(5));

    assert_eq!(world.import(&key, record.clone()).await.unwrap(), STORED);
    for node in 1..=3 {
        assert_eq!(world.record_on(node, &key), Some(record.clone()));
    }

    assert_eq!(world.import(&key, record.clone()).await.unwrap(), UNCHANGED);
    assert_eq!(world.import(&key, value(&key, at(4))).await.unwrap(), OLDER);
    assert_eq!(world.import(&key, value(&key, at(6))).await.unwrap(), STORED);

    // A client's write supersedes the record, like any other.
    let receipt = world.put(&key, "new", Level::Quorum).await.unwrap();
    assert!(receipt.version > at(6));
    assert!(receipt.strict);
}

#[tokio::test(start_paused = true)]
async fn older_import_does_not_restore_a_deleted_key() {
    let world = world(3, 3);
    let key = world.key(1);
    world.put(&key, "x", Level::Quorum).await.unwrap();
    let content = NewContent::Tombstone;
    let deadline = Instant::now() + Duration::from_secs(1);
    world
        .coordinator
        .put(Put {
            key: key.clone(),
            content,
            level: Level::Quorum,
            deadline: deadline.into(),
            first_attempt_ms: None,
        })
        .await
        .unwrap();

    assert_eq!(world.import(&key, value(&key, at(5))).await.unwrap(), OLDER);
    assert_eq!(world.get(&key, Level::Quorum).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn import_below_the_purge_floor_stores_no_record_or_hint() {
    let world = world(4, 3);
    let key = world.key(1);
    let homes = world.net.ring.placement(world.net.ring.token(&key).slot()).home_replicas();
    for node in homes.iter() {
        world.raise_floor(node.0, &key, 10).await;
    }

    assert_eq!(world.import(&key, value(&key, at(5))).await.unwrap(), OLDER);
    world.net.set(homes[2].0, Mode::Down);
    assert_eq!(world.import(&key, value(&key, at(5))).await.unwrap(), OLDER);
    world.net.set(homes[1].0, Mode::Down);
    assert!(world.import(&key, value(&key, at(5))).await.is_err(), "the group has no majority");

    for node in 1..=4 {
        assert_eq!(
            (world.record_on(node, &key), world.net.disks[&NodeNum(node)].hint_count()),
            (None, 0)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn version_below_the_purge_floor_is_older_regardless_of_its_write_time() {
    let world = world(3, 3);
    let key = world.key(1);
    for node in 1..=3 {
        world.raise_floor(node, &key, 10).await;
    }

    let conditional = at(5).next_conditional().unwrap();
    let written_later = Record::new(&key, conditional, Hlc::from_ms(20), Content::value("v"));
    for record in [tombstone(&key, at(5)), tombstone(&key, at(10)), written_later] {
        assert_eq!(world.import(&key, record).await.unwrap(), OLDER);
        assert_eq!([1, 2, 3].map(|node| world.record_on(node, &key)), [None, None, None]);
    }
    assert_eq!(world.import(&key, tombstone(&key, at(11))).await.unwrap(), STORED);
}

#[tokio::test(start_paused = true)]
async fn import_is_removed_if_one_replica_rejects_it_by_its_floor() {
    let world = world(3, 3);
    let key = world.key(1);
    world.raise_floor(3, &key, 10).await;
    let record = value(&key, at(5));

    assert_eq!(world.import(&key, record.clone()).await.unwrap(), RETRACTED);
    let stored = world.record_on(1, &key).unwrap();
    assert!(stored.is_tombstone());
    assert_eq!(stored.version, record.version.expiry());
    assert_eq!(stored.written, Hlc::from_ms(NOW_MS));
    assert_eq!(
        (world.record_on(2, &key), world.record_on(3, &key)),
        (Some(stored.clone()), Some(stored)),
        "no floor covers the tombstone"
    );

    assert_eq!(world.import(&key, record).await.unwrap(), OLDER);
    assert!(world.put(&key, "new", Level::Quorum).await.unwrap().strict);
    assert_eq!(world.get(&key, Level::Quorum).await.unwrap(), Some("new".into()));
}

#[tokio::test(start_paused = true)]
async fn removal_is_retried_before_the_import_returns() {
    let world = world(3, 3);
    let key = world.key(1);
    world.raise_floor(3, &key, 10).await;
    let mut import = new_import(&key, value(&key, at(5)));

    // The other replicas fail after they have replied.
    import.pending_tombstone = Some(tombstone(&key, at(5).expiry()));
    world.store_value(1, &key, at(5), "v");
    world.net.set(2, Mode::Broken(PeerError::Lost));
    world.net.set(3, Mode::Broken(PeerError::Lost));
    assert!(world.attempt(&mut import).await.is_err());

    world.net.set(2, Mode::Up);
    assert_eq!(world.attempt(&mut import).await.unwrap(), RETRACTED);
    assert!(world.record_on(2, &key).unwrap().is_tombstone());
}

#[tokio::test(start_paused = true)]
async fn imported_tombstone_ages_from_now_and_is_stored_once() {
    let world = world(3, 2);
    let key = world.key(1);
    let record = tombstone(&key, at(5));

    assert_eq!(world.import(&key, record.clone()).await.unwrap(), STORED);
    let stored = world.record_on(1, &key).unwrap();
    assert_eq!((stored.version, stored.written), (at(5), Hlc::from_ms(NOW_MS)));

    world.clock.set(NOW_MS + 5_000);
    assert_eq!(world.import(&key, record).await.unwrap(), UNCHANGED);
    assert_eq!(world.record_on(1, &key), Some(stored));
    assert_eq!(world.import(&key, value(&key, at(4))).await.unwrap(), OLDER);

    // A tombstone supersedes an older value, but not a newer one.
    assert_eq!(world.import(&key, value(&key, at(9))).await.unwrap(), STORED);
    assert_eq!(world.import(&key, tombstone(&key, at(8))).await.unwrap(), OLDER);
    assert_eq!(world.import(&key, tombstone(&key, at(9).expiry())).await.unwrap(), STORED);
    assert_eq!(world.get(&key, Level::Quorum).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn retried_import_sends_the_same_tombstone() {
    let later = world(3, 3);
    let world = world(3, 3);
    let key = world.key(1);
    let mut import = new_import(&key, tombstone(&key, at(5)));
    world.attempt(&mut import).await.unwrap();

    // Retry against fresh replicas, as if those that stored the tombstone had never replied.
    later.clock.set(NOW_MS + 5_000);
    later.attempt(&mut import).await.unwrap();
    assert_eq!(later.record_on(1, &key).unwrap(), world.record_on(1, &key).unwrap());
}

#[tokio::test(start_paused = true)]
async fn only_recent_records_leave_hints_for_unreachable_replicas() {
    let world = world(3, 2);
    let key = world.key(1);
    let homes = world.net.ring.placement(world.net.ring.token(&key).slot()).home_replicas();
    let fallback = (1..=3).find(|n| !homes.contains(&NodeNum(*n))).unwrap();
    world.net.set(homes[1].0, Mode::Down);

    // An old record needs its home replicas, and no hint may replace them.
    let failure = world.import(&key, value(&key, at(5))).await.unwrap_err();
    assert_eq!(
        (failure.kind, failure.required, failure.acked.len()),
        (FailureKind::Unavailable, 2, 1)
    );
    assert_eq!(world.net.disks[&NodeNum(fallback)].hint_count(), 0);

    assert_eq!(world.import(&key, value(&key, at(NOW_MS - 9_000))).await.unwrap(), STORED);
    assert_eq!(world.net.disks[&NodeNum(fallback)].hint_count(), 1);

    world.net.set(fallback, Mode::Down);
    let failure = world.import(&key, value(&key, at(NOW_MS - 8_000))).await.unwrap_err();
    assert_eq!((failure.kind, failure.required), (FailureKind::Unavailable, 2));
}

#[tokio::test(start_paused = true)]
async fn retried_import_counts_its_first_attempt_as_stored() {
    let world = world(2, 2);
    let key = world.key(1);
    let mut import = new_import(&key, value(&key, at(5)));

    world.net.lose_writes(2, true);
    assert!(world.attempt(&mut import).await.is_err());
    assert!(world.record_on(1, &key).is_some());

    world.net.lose_writes(2, false);
    assert_eq!(
        world.attempt(&mut import).await.unwrap(),
        STORED,
        "the read has repaired the second copy"
    );
}

#[tokio::test(start_paused = true)]
async fn import_never_replaces_other_content_of_the_same_version() {
    let conditional = at(5).next_conditional().unwrap();
    for (mine, theirs) in [("a", "b"), ("b", "a"), ("c", "d"), ("d", "c")] {
        let world = world(3, 3);
        let key = world.key(1);
        let record = |text: &'static str| {
            Record::new(&key, conditional, Hlc::from_ms(8), Content::value(text))
        };

        // A majority has acknowledged a client's write.
        for node in [2, 3] {
            world.store_record(node, &key, record(mine));
        }
        assert_eq!(world.import(&key, record(theirs)).await.unwrap(), ImportOutcome::ValueConflict);

        // A tombstone with this version would delete the value as well.
        let deletion = Record::new(&key, conditional, Hlc::from_ms(8), Content::Tombstone);
        assert_eq!(world.import(&key, deletion).await.unwrap(), ImportOutcome::ValueConflict);
        for node in [2, 3] {
            assert_eq!(world.record_on(node, &key), Some(record(mine)));
        }

        // The same content counts as the same record, although it was written at another time.
        let again = Record::new(&key, conditional, Hlc::from_ms(9), Content::value(mine));
        assert_eq!(world.import(&key, again).await.unwrap(), UNCHANGED);
    }
}

/// A client took a lock in the new cluster before the lines of the old cluster were imported.
#[tokio::test(start_paused = true)]
async fn value_written_later_survives_an_import_of_a_higher_version() {
    let created = |rmw| Version { rmw, ..Version::default() };
    let deletion = Content::Tombstone;
    let their_value = Content::value("theirs");
    let lines = [
        ("expired", created(3), 60, deletion.clone()),
        ("released", created(4), 40, deletion.clone()),
        ("incremented", created(6), 40, their_value.clone()),
        ("deleted by a plain write", at(40), 40, deletion),
        ("a plain write", at(40), 40, their_value),
    ];

    for (line, version, written, content) in lines {
        let world = world(3, 3);
        let key = world.key(1);
        let lock = Record::new(&key, created(2), Hlc::from_ms(50), Content::value("mine"));
        for node in 1..=3 {
            world.store_record(node, &key, lock.clone());
        }
        let record = Record::new(&key, version, Hlc::from_ms(written), content);

        let mut import = ActiveImport::new(key.clone(), record.clone(), Hlc::from_ms(40));
        assert_eq!(world.attempt(&mut import).await.unwrap(), OLDER, "{line}");
        assert_eq!(
            [1, 2, 3].map(|node| world.record_on(node, &key)),
            [(); 3].map(|()| Some(lock.clone())),
            "{line}"
        );

        let mut import = ActiveImport::new(key.clone(), record, Hlc::from_ms(51));
        assert_eq!(world.attempt(&mut import).await.unwrap(), STORED, "{line}, but later");
    }
}

/// The clocks of the cluster that wrote the tombstone were ahead.
#[tokio::test(start_paused = true)]
async fn imported_expiry_tombstone_does_not_expire_a_live_value() {
    let world = world(3, 3);
    let key = world.key(1);
    let content = Content::Value {
        bytes: "mine".into(),
        content_type: None,
        expires_at_ms: Some(NOW_MS + 1000),
    };
    let lock = Record::new(&key, at(5), at(5).hlc, content);

    assert_eq!(world.import(&key, lock.clone()).await.unwrap(), STORED);
    assert_eq!(world.import(&key, lock.expiry_tombstone(&key).unwrap()).await.unwrap(), UNCHANGED);
    assert_eq!(world.get(&key, Level::Quorum).await.unwrap(), Some("mine".into()));
}

#[tokio::test(start_paused = true)]
async fn record_of_an_earlier_attempt_is_removed_below_a_floor() {
    let world = world(3, 3);
    let key = world.key(1);
    let mut import = new_import(&key, value(&key, at(5)));

    world.net.lose_writes(2, true);
    world.net.lose_writes(3, true);
    assert!(world.attempt(&mut import).await.is_err());
    assert!(world.record_on(1, &key).is_some_and(|stored| !stored.is_tombstone()));

    // Before the retry, n3 raises its floor above the record. The retry's read then copies the
    // record to n2.
    world.raise_floor(3, &key, 10).await;
    world.net.lose_writes(2, false);
    world.net.lose_writes(3, false);

    assert_eq!(world.attempt(&mut import).await.unwrap(), RETRACTED);
    for node in 1..=3 {
        assert!(world.record_on(node, &key).unwrap().is_tombstone(), "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn import_over_a_partly_purged_tombstone_is_removed() {
    let world = world(3, 3);
    let key = world.key(1);
    for node in [1, 2] {
        world.store_record(node, &key, tombstone(&key, at(3)));
    }
    world.raise_floor(3, &key, 10).await;

    // The read does not repair the tombstone on the replica that purged it.
    assert_eq!(world.import(&key, value(&key, at(5))).await.unwrap(), RETRACTED);
    assert_eq!(world.get(&key, Level::Quorum).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn import_runs_in_its_callers_task_so_that_it_can_join_a_wave() {
    let world = world(3, 3);
    let key = world.key(1);
    let import = Arc::new(tokio::sync::Mutex::new(new_import(&key, value(&key, at(5)))));
    let deadline = Instant::now() + Duration::from_secs(1);

    let outcome = world.coordinator.import(&import, deadline.into()).now_or_never();

    assert_eq!(outcome, Some(Ok(STORED)));
}

#[tokio::test(start_paused = true)]
async fn rejected_import_is_removed_after_the_client_disconnects() {
    let world = world(3, 3);
    let key = world.key(1);
    world.raise_floor(3, &key, 10).await;

    // The third replica has received the write, and has not replied yet when the client
    // disconnects.
    world.net.hold_writes(3, true);
    let import = Arc::new(tokio::sync::Mutex::new(new_import(&key, value(&key, at(5)))));
    {
        let deadline = Instant::now() + Duration::from_secs(1);
        let request = world.coordinator.import(&import, deadline.into());
        tokio::pin!(request);
        while world.record_on(1, &key).is_none() {
            assert!(futures_util::poll!(&mut request).is_pending());
            tokio::task::yield_now().await;
        }
    }

    world.net.hold_writes(3, false);
    let deadline = Instant::now() + Duration::from_secs(5);
    while !(1..=3)
        .all(|node| world.record_on(node, &key).is_some_and(|stored| stored.is_tombstone()))
    {
        assert!(Instant::now() < deadline, "the stored record is removed");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The first attempt times out although its writes arrive. A client replaces the value before the
/// last attempt.
#[tokio::test(start_paused = true)]
async fn all_attempts_of_a_new_write_have_one_version() {
    let world = world(3, 3);
    let key = world.key(1);
    let mut sent = None;
    let put = || {
        let deadline = Instant::now() + Duration::from_secs(1);
        Put {
            key: key.clone(),
            content: NewContent::value("line"),
            level: Level::Quorum,
            deadline: deadline.into(),
            first_attempt_ms: None,
        }
    };
    let set_others = |mode: Mode| {
        world.net.set(2, mode.clone());
        world.net.set(3, mode);
    };

    set_others(Mode::Down);
    assert!(world.coordinator.import_new(put(), &mut sent).await.is_err());
    assert!(sent.is_none(), "nothing was stored");

    set_others(Mode::Silent);
    let failure = world.coordinator.import_new(put(), &mut sent).await.unwrap_err();
    assert_eq!(failure.outcome, Some(Outcome::Unknown));
    let first = world.record_on(1, &key).unwrap();

    set_others(Mode::Up);
    assert_eq!(world.coordinator.import_new(put(), &mut sent).await.unwrap(), STORED);
    assert_eq!(
        [1, 2, 3].map(|node| world.record_on(node, &key)),
        [(); 3].map(|()| Some(first.clone()))
    );

    world.put(&key, "newer", Level::Quorum).await.unwrap();
    assert_eq!(world.coordinator.import_new(put(), &mut sent).await.unwrap(), OLDER);
    assert_eq!(world.get(&key, Level::Quorum).await.unwrap(), Some("newer".into()));
}

#[tokio::test(start_paused = true)]
async fn second_import_is_unchanged_only_once_two_disks_have_the_record() {
    let world = world(3, 2);
    let key = world.key(1);
    let placement = world.net.ring.placement(world.net.ring.token(&key).slot());
    let fallback = placement.fallbacks[0];
    let record = value(&key, at(5));
    world.net.set(placement.home_replicas()[1].0, Mode::Down);

    assert!(world.import(&key, record.clone()).await.is_err());
    assert_eq!(world.record_on(1, &key), Some(record.clone()));

    assert_eq!(world.import(&key, record).await.unwrap(), UNCHANGED);
    assert_eq!(world.net.disks[&fallback].hint_count(), 1);
}
