//! The record cache. In addition, `model` compares it with the database after every change.

use std::sync::atomic::{AtomicU64, Ordering};

use a3_ports::Refusal;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;

use crate::index::cache::RecordCache;
use crate::tests::*;

fn row(key: &Key, hlc: u64) -> Option<Record> {
    Some(record(key, hlc, Content::value("v")))
}

#[test]
fn row_from_a_stale_snapshot_is_not_cached() {
    let cache = RecordCache::new(1 << 20);
    let k = key("k");
    let before = cache.last_commit();

    assert!(!cache.invalidate(&k));
    let during = cache.last_commit();
    cache.add(during, &k, row(&k, 1).as_ref());
    assert_eq!(cache.get(&k), None);

    cache.on_commit(&[]);
    for seen in [before, during] {
        cache.add(seen, &k, row(&k, 1).as_ref());
        assert_eq!(cache.get(&k), None);
    }

    cache.add(cache.last_commit(), &k, row(&k, 2).as_ref());
    assert_eq!(cache.get(&k), Some(row(&k, 2)));
}

#[test]
fn key_is_hidden_from_its_change_to_its_commit() {
    let cache = RecordCache::new(1 << 20);
    let k = key("k");
    cache.add(cache.last_commit(), &k, None);
    assert_eq!(cache.get(&k), Some(None));

    assert!(cache.invalidate(&k));
    assert_eq!(cache.get(&k), None);
    cache.on_commit(&[(k.clone(), row(&k, 1)), (k.clone(), row(&k, 2))]);
    assert_eq!(cache.get(&k), Some(row(&k, 2)));

    // This transaction fails, and the next one commits.
    assert!(cache.invalidate(&k));
    cache.on_commit(&[]);
    assert_eq!(cache.get(&k), None);
}

#[test]
fn cache_keeps_its_limit_when_keys_are_added_and_when_they_grow() {
    let keys: Vec<Key> = (0..1000).map(|n| key(&format!("k{n}"))).collect();
    let sized = |key, bytes| Some(record(key, 1, Content::value(vec![0; bytes])));
    for limit in [0, 100_000] {
        let cache = RecordCache::new(limit as u64);
        let cached_bytes = || -> usize {
            keys.iter().filter_map(|key| cache.get(key)?).map(|row| row.content_bytes()).sum()
        };

        for key in &keys {
            cache.add(cache.last_commit(), key, sized(key, 1000).as_ref());
        }
        assert!((limit / 2..=limit).contains(&cached_bytes()), "{}", cached_bytes());

        let hidden = keys.iter().filter(|key| cache.invalidate(key));
        cache.on_commit(&hidden.map(|key| (key.clone(), sized(key, 9000))).collect::<Vec<_>>());
        assert!(cached_bytes() <= limit, "{}", cached_bytes());
    }
}

#[test]
fn store_caches_small_values_that_were_read() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let cached = || store.cache.get(&key("k")).flatten().map(|record| record.version);

    call(&*store, write("k", 1, "v"));
    assert_eq!(cached(), None);
    call(&*store, read("k"));
    assert_eq!(cached(), Some(version(1)));
    call(&*store, write("k", 2, "w"));
    assert_eq!(cached(), Some(version(2)));

    let large = vec![7; SMALL_VALUE_BYTES_MAX + 1];
    call(&*store, write("k", 3, large.clone()));
    assert_eq!(value_of(call(&*store, read("k"))), Some(large.into()));
    assert_eq!(cached(), None);

    call(&*store, read("absent"));
    store.close();
    assert_eq!(call(&*store, read("absent")), ReplicaReply::Refused(Refusal::NotReady));
}

#[test]
fn scrub_finds_the_damage_of_a_cached_row_and_removes_it_from_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a3.db");
    let engine = Engine::open(&path, NodeNum(1), SyncMode::Normal, 0).unwrap();
    let mut rows = testing::SqlRows::new(engine.with_cache(1 << 20));
    let k = key("k");
    let token = k.token(seed());
    let value = |rows: &dyn Rows| value_of(rows.read(token.slot(), &k, ReadPart::Record, false));
    rows.apply(0, &[(token, write("k", 1, "v"))]);
    assert_eq!(value(&rows), Some("v".into()));

    assert_eq!(rows.engine.conn.execute("UPDATE records SET value = x'77'", []), Ok(1));
    assert_eq!(value(&rows), Some("v".into()));
    let leaf = a3_types::Leaf::from_token(token);
    assert_eq!(rows.leaf_contents(seed(), token.slot(), &[leaf]).damaged, [key("k")]);

    let damaged = vec![(token.slot().0.into(), b"k".to_vec())];
    rows.change(0, &[Mutation::Discard { seed: seed(), slot: token.slot(), rows: damaged }]);
    assert_eq!(value(&rows), None);
}

/// The cache has space for two of the keys, so readers add rows all the time.
#[test]
fn concurrent_reads_see_acknowledged_writes_and_are_monotonic() {
    const WRITES: u64 = 2000;
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(Options {
        cache_bytes_max: 700,
        durability: SyncMode::Normal,
        ..options(dir.path())
    });
    let names = ["a", "b", "c"];
    let newest = [const { AtomicU64::new(0) }; 3];

    let check = |n: usize, hints| {
        let known = newest[n].load(Ordering::SeqCst);
        let request = ReplicaRequest::Read { key: key(names[n]), part: ReadPart::Version, hints };
        let ReplicaReply::Version { seen, .. } = call(&*store, request) else { panic!() };
        let found = seen.map_or(0, |seen| seen.version.hlc.0);
        assert!(found >= known, "{} went back from {known} to {found}", names[n]);
        newest[n].fetch_max(found, Ordering::SeqCst);
    };

    std::thread::scope(|threads| {
        let writer = threads.spawn(|| {
            for hlc in 1..=WRITES {
                let n = hlc as usize % 3;
                call(&*store, write(names[n], hlc, "v"));
                newest[n].fetch_max(hlc, Ordering::SeqCst);
                check(n, false);
            }
        });
        // A read with hints goes to the database.
        for round in (0..).take_while(|_| !writer.is_finished()) {
            check(round % 3, round % 4 == 0);
        }
    });
}
