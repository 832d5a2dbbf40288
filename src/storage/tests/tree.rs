//! The hash tree and the listed contents of a slot always match the rows.

use std::collections::BTreeSet;

use a3_ports::{HashTreeStore, LeafContents};
use a3_types::{HashSum, Leaf, LeafEntry, Slot, Span, Token};
use proptest::prelude::*;

use super::rare::{eventually, wait};
use super::*;
use crate::index::counters::SlotRecount;

fn engine(dir: &Path, durability: SyncMode) -> Engine {
    Engine::open(&dir.join("a3.db"), NodeNum(1), durability, 1 << 30).unwrap()
}

fn put(engine: &mut Engine, key: &Key, record: &Record) {
    let change =
        Mutation::Write { token: key.token(seed()), key: key.clone(), record: record.clone() };
    engine.apply(BatchTime::default(), &[change]).unwrap();
}

fn sum_of(key: &Key, record: &Record) -> HashSum {
    HashSum::for_record(key.token(seed()), &record.version, record.checksum)
}

fn leaves_of(slot: Slot) -> Vec<Leaf> {
    Span::from_slot(slot).leaves().collect()
}

/// Compares the engine's sums and lists with these records.
fn check(engine: &Engine, records: &BTreeMap<Key, Record>) {
    let mut leaves = vec![HashSum::default(); Leaf::COUNT];
    for (key, record) in records {
        leaves[Leaf::from_token(key.token(seed())).index()].add(sum_of(key, record));
    }
    let slots: Vec<Option<HashSum>> =
        leaves.chunks(Leaf::PER_SLOT).map(|slot| Some(slot.iter().copied().sum())).collect();
    assert_eq!(engine.slot_sums(), slots);

    let used: BTreeSet<Slot> =
        records.keys().map(|key| key.token(seed()).slot()).chain([Slot(0)]).collect();
    for slot in used {
        let first = slot.index() * Leaf::PER_SLOT;
        assert_eq!(engine.leaf_sums(slot).unwrap(), leaves[first..first + Leaf::PER_SLOT]);

        let of_slot = records
            .iter()
            .map(|(key, record)| (LeafEntry::from_record(key.token(seed()), record), key.clone()));
        let mut intact: Vec<_> = of_slot.filter(|(entry, _)| entry.token.slot() == slot).collect();
        intact.sort();

        let mut contents = engine.leaf_contents(seed(), slot, &leaves_of(slot)).unwrap();
        let found = leaves_of(slot)
            .iter()
            .map(|leaf| contents.leaves.remove(leaf).unwrap_or_default())
            .collect::<Vec<_>>();
        assert_eq!(found, leaves[first..first + Leaf::PER_SLOT]);
        assert_eq!(contents, LeafContents { intact, ..LeafContents::default() });
    }

    let totals = engine.counters.totals(true);
    let tombstones = records.values().filter(|record| record.is_tombstone()).count() as u64;
    assert_eq!((totals.keys, totals.tombstones), (records.len() as u64 - tombstones, tombstones));
    assert!(totals.counted);
}

#[derive(Clone, Debug)]
enum Step {
    Batch(Vec<(u8, u64, Option<usize>)>),
    /// Recounts the slots that need it.
    Recount,
    CleanStop,
    Kill,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let size =
        prop_oneof![Just(None), (0usize..20).prop_map(Some), (500usize..2000).prop_map(Some)];
    let step = prop_oneof![
        6 => prop::collection::vec((0u8..12, 1u64..9, size), 1..8).prop_map(Step::Batch),
        2 => Just(Step::Recount),
        2 => Just(Step::CleanStop),
        1 => Just(Step::Kill),
    ];
    prop::collection::vec(step, 1..20)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn hash_tree_matches_the_rows(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        let open = || engine(dir.path(), SyncMode::Normal);
        let mut engine = open();
        let mut records: BTreeMap<Key, Record> = BTreeMap::new();

        for step in steps {
            match step {
                Step::Batch(writes) => for (name, hlc, size) in writes {
                    let key = key(&format!("key {name}"));
                    let content = size
                        .map_or(Content::Tombstone, |size| Content::value(vec![name; size]));
                    let record = record(&key, hlc, content);
                    put(&mut engine, &key, &record);
                    let newer = records.get(&key).is_none_or(|stored| record.supersedes(stored));
                    if newer {
                        records.insert(key, record);
                    }
                },
                Step::Recount => {
                    engine.recount_due(seed());
                    check(&engine, &records);
                }
                Step::CleanStop => {
                    engine.save_counters().unwrap();
                    engine = open();
                }
                Step::Kill => {
                    drop(engine);
                    engine = open();
                }
            }
        }

        engine.recount_due(seed());
        check(&engine, &records);
    }
}

/// An engine with ten keys, all of them counted.
fn filled_engine(dir: &Path) -> (Engine, BTreeMap<Key, Record>) {
    let mut engine = engine(dir, SyncMode::Full);
    let records: BTreeMap<Key, Record> = (0..10)
        .map(|n| {
            let key = key(&format!("k{n}"));
            let record = record(&key, n + 1, Content::value(vec![n as u8; 20]));
            put(&mut engine, &key, &record);
            (key, record)
        })
        .collect();
    engine.recount_due(seed());
    (engine, records)
}

fn known_slots(engine: &Engine) -> usize {
    engine.slot_sums().into_iter().flatten().filter(|sum| sum.records > 0).count()
}

#[test]
fn saved_sums_are_used_once_and_only_if_complete() {
    let dir = tempfile::tempdir().unwrap();
    let open = || engine(dir.path(), SyncMode::Normal);
    let (engine, records) = filled_engine(dir.path());
    let slots = known_slots(&engine);

    engine.save_counters().unwrap();
    let engine = open();
    assert_eq!(known_slots(&engine), slots, "the saved sums are used");

    drop(engine);
    let engine = open();
    assert_eq!(known_slots(&engine), 0, "the stop was not clean");
    engine.recount_due(seed());
    check(&engine, &records);
    engine.save_counters().unwrap();

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    for damage in [
        "UPDATE sums SET keys = keys + 1 WHERE slot = (SELECT max(slot) FROM sums)",
        "UPDATE sums SET leaves = x'00' WHERE slot = (SELECT max(slot) FROM sums)",
        "DELETE FROM sums WHERE slot = (SELECT max(slot) FROM sums)",
        "UPDATE facts SET body = x'00' WHERE name = 'sums'",
    ] {
        assert_eq!(conn.execute(damage, []).unwrap(), 1, "{damage}");
        let engine = open();
        assert_eq!(known_slots(&engine), 0, "{damage}");
        engine.recount_due(seed());
        check(&engine, &records);
        engine.save_counters().unwrap();
    }
}

#[test]
fn overwriting_a_damaged_row_recounts_its_slot() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, mut records) = filled_engine(dir.path());
    let damaged_key = key("k3");
    let slot = damaged_key.token(seed()).slot();

    for damage in ["hlc = hlc + 64", "value = x'00'", "checksum = checksum + 1", "writer = 1 << 40"]
    {
        let sums = engine.slot_sums();
        let rows = engine
            .conn
            .execute(&format!("UPDATE records SET {damage} WHERE key = 'k3' OR key = x'6b33'"), []);
        assert_eq!(rows.unwrap(), 1);
        assert_eq!(engine.slot_sums(), sums, "damage on disk changes no sum");

        let contents = engine.leaf_contents(seed(), slot, &leaves_of(slot)).unwrap();
        assert_eq!(contents.damaged, std::slice::from_ref(&damaged_key), "{damage}");
        assert!(contents.intact.iter().all(|(_, key)| *key != damaged_key));
        let (found, looked_up) =
            engine.records(&[(slot, damaged_key.clone()), (slot, key("none"))]).unwrap();
        assert_eq!((found.len(), looked_up), (0, 2));

        let newer =
            record(&damaged_key, records[&damaged_key].version.hlc.0 + 65, Content::value("new"));
        put(&mut engine, &damaged_key, &newer);
        records.insert(damaged_key.clone(), newer);
        assert_eq!(
            (engine.slot_sums()[slot.index()], engine.leaf_sums(slot)),
            (None, None),
            "the sums are uncertain"
        );

        engine.recount_due(seed());
        check(&engine, &records);
    }
}

#[test]
fn slot_stays_uncertain_if_damage_appears_during_a_recount() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, mut records) = filled_engine(dir.path());
    let damaged_key = key("k3");
    let slot = damaged_key.token(seed()).slot();
    engine.counters.invalidate_hashes(slot);
    assert_eq!(engine.counters.take_slot_to_recount(), Some(slot));
    let snapshot = engine.counters.snapshot(slot);

    // The recount reads the intact row. Then the row is damaged and overwritten.
    let mut leaves = vec![HashSum::default(); Leaf::PER_SLOT];
    leaves[Leaf::from_token(damaged_key.token(seed())).index_in_slot()] =
        sum_of(&damaged_key, &records[&damaged_key]);
    engine.conn.execute("UPDATE records SET hlc = hlc + 64 WHERE key = x'6b33'", []).unwrap();
    let newer = record(&damaged_key, 100, Content::value("new"));
    put(&mut engine, &damaged_key, &newer);
    records.insert(damaged_key, newer);

    let found = SlotRecount { count: Default::default(), leaf_hashes: Some(leaves) };
    engine.counters.apply_recount(slot, &found, &snapshot);
    assert_eq!(engine.leaf_sums(slot), None);

    engine.recount_due(seed());
    check(&engine, &records);
}

#[test]
fn slot_with_a_damaged_key_is_recounted_after_a_listing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, mut records) = filled_engine(dir.path());
    let lost = key("k3");
    let slot = lost.token(seed()).slot();

    // Edit the file directly, like a failing disk. An SQL update would move the row.
    engine.conn.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    drop(engine);
    let file = dir.path().join("a3.db");
    let mut bytes = std::fs::read(&file).unwrap();
    let name = [b"k3".as_slice(), &4u64.to_be_bytes()[7..]].concat();
    let at = bytes.windows(name.len()).position(|window| window == name).unwrap();
    bytes[at + 1] ^= 0x40;
    std::fs::write(&file, bytes).unwrap();

    engine = tree::engine(dir.path(), SyncMode::Full);
    engine.recount_due(seed());
    records.remove(&lost);

    // The recount left the row out. A tree that was only updated by writes would still have it,
    // until the slot is listed.
    let mut stale = vec![HashSum::default(); Leaf::PER_SLOT];
    stale[7] = HashSum { hash: 1, records: 1 };
    engine.counters.restore(slot, Default::default(), &stale);

    let contents = engine.leaf_contents(seed(), slot, &leaves_of(slot)).unwrap();
    assert!(contents.damaged.is_empty(), "the original key is unknown");
    assert_eq!(contents.strays, [(slot.0.into(), b"k\x73".to_vec())]);
    assert_eq!(engine.leaf_sums(slot), None, "the slot needs a recount");

    engine.recount_due(seed());
    let left: Vec<_> = records.iter().filter(|(key, _)| key.token(seed()).slot() == slot).collect();
    let sum: HashSum = left.iter().map(|(key, record)| sum_of(key, record)).sum();
    assert_eq!(engine.slot_sums()[slot.index()], Some(sum));
}

#[test]
fn sums_are_counted_during_writes_and_saved_at_a_clean_stop() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call_all(&*store, (0..5000).map(|n| write(&format!("k{n}"), 1, "value")).collect());
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    let saved_checksums = || {
        conn.query_row("SELECT count(*) FROM facts WHERE name = 'sums'", [], |r| r.get::<_, u32>(0))
            .unwrap()
    };
    let exact_sums =
        |store: &SqliteStore| store.slot_sums().into_iter().collect::<Option<Vec<HashSum>>>();

    eventually("summed", || exact_sums(&store).is_some());
    let before = exact_sums(&store).unwrap();
    assert_eq!(before.iter().map(|sum| sum.records).sum::<u64>(), 5000);

    store.close();
    assert_eq!(saved_checksums(), 1);
    let store = open(dir.path());
    assert_eq!(saved_checksums(), 0, "the checksum is deleted before the first write");
    assert_eq!(exact_sums(&store), Some(before));
    store.close();

    // Imitate a crash by deleting the saved sums' checksum. The writes then race the recount.
    conn.execute("DELETE FROM facts WHERE name = 'sums'", []).unwrap();
    let store = open(dir.path());
    call_all(&*store, (4000..6000).map(|n| write(&format!("k{n}"), 2, "other")).collect());
    eventually("summed", || exact_sums(&store).is_some());
    let sums = exact_sums(&store).unwrap();

    let mut listed = 0;
    for slot in Slot::all() {
        let contents = wait(store.leaf_contents(slot, leaves_of(slot)));
        assert!(contents.intact.is_sorted());
        assert!(contents.damaged.is_empty());

        let keys: Vec<(Slot, Key)> =
            contents.intact.iter().map(|(_, key)| (slot, key.clone())).collect();
        let (records, looked_up) = wait(store.records(keys));
        assert_eq!(looked_up, contents.intact.len());
        assert_eq!(
            records.iter().map(|(key, record)| sum_of(key, record)).sum::<HashSum>(),
            sums[slot.index()]
        );

        let leaf = contents.intact.first().map(|(entry, _)| Leaf::from_token(entry.token));
        let some = wait(store.leaf_contents(slot, leaf.into_iter().collect()));
        assert!(some.intact.iter().all(|(entry, _)| Some(Leaf::from_token(entry.token)) == leaf));
        listed += contents.intact.len();
    }
    assert_eq!(listed, 6000);
}

#[test]
fn large_slot_is_listed_whole_and_its_records_in_pages() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    // Pick keys that all hash to the same slot.
    let names: Vec<String> = (0u32..)
        .map(|n| format!("k{n}"))
        .filter(|k| key(k).token(seed()).slot() == Slot(5))
        .take(5000)
        .collect();
    call_all(&*store, names.iter().map(|name| write(name, 1, vec![1; 600])).collect());

    let contents = wait(store.leaf_contents(Slot(5), leaves_of(Slot(5))));
    assert_eq!(contents.intact.len(), names.len());
    assert!(contents.intact.is_sorted());

    let keys: Vec<(Slot, Key)> =
        contents.intact.into_iter().map(|(_, key)| (Slot(5), key)).collect();
    let (records, looked_up) = wait(store.records(keys.clone()));
    assert_eq!(records.len(), looked_up);
    assert!((1600..2000).contains(&looked_up), "{looked_up}");
    assert!(records.iter().zip(&keys).all(|((found, _), (_, wanted))| found == wanted));

    assert_eq!(
        wait(store.leaf_contents(Slot(5), vec![Leaf::from_token(Token(0))])),
        LeafContents::default(),
        "a leaf of another slot"
    );
}
