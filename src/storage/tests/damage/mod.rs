//! A member's database that was truncated, changed or lost is set aside. The node
//! never serves what it lost.

mod flips;
mod logs;
mod undo;

use a3_ports::{NodeStateStore, RecordStore, Refusal, TransferStore};
use a3_types::Identity;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;
use crate::startup::data_dir::STORE_SET_ASIDE;

const KEYS: usize = 400;

pub(super) fn value(n: usize) -> String {
    format!("value {n} {}", "x".repeat(n % 90))
}

/// A member of a larger cluster with [`KEYS`] keys, closed cleanly.
fn member(dir: &Path) -> Identity {
    let store = open(dir);
    for n in 0..KEYS {
        call(&*store, write(&format!("k{n}"), 1, value(n)));
    }

    let known_addresses = vec!["127.0.0.1:1".into()];
    let identity = Identity {
        cluster: Some(ClusterId(Uuid::from_u128(1))),
        known_addresses,
        ..store.identity()
    };
    assert_eq!(wait_for(save(&*store, &identity)), Ok(()));
    store.close();
    identity
}

pub(super) fn wait_for<T>(future: BoxFuture<'static, T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// The same member as a crash leaves it: not closed, and with its log.
fn crashed(dir: &Path) -> Identity {
    let live = tempfile::tempdir().unwrap();
    let identity = member(live.path());
    let store = open(live.path());
    for n in 0..KEYS {
        call(&*store, write(&format!("k{n}"), 2, value(n)));
    }

    for name in ["identity", "a3.db", "a3.db-wal"] {
        std::fs::copy(live.path().join(name), dir.join(name)).unwrap();
    }
    identity
}

/// Checks that the node came back as a new instance without records, and did so only once.
fn assert_replaced(dir: &Path, original: &Identity, scenario: &str) {
    let scratch = open(dir);
    assert_eq!(value_of(call(&*scratch, read("k1"))), None, "{scenario}");
    assert!(set_aside_files(dir).is_empty(), "{scenario}: not before the admission");
    assert_eq!(wait_for(scratch.record_admission()), Ok(()));
    scratch.close();

    let store = open(dir);
    let now = store.identity();
    assert_ne!(now.instance, original.instance, "{scenario}");
    assert_eq!(
        (now.succeeds.as_slice(), now.rebuilding, now.cluster),
        (&[original.instance][..], true, original.cluster),
        "{scenario}"
    );

    for n in 0..KEYS {
        assert_eq!(value_of(call(&*store, read(&format!("k{n}")))), None, "{scenario}");
    }
    assert!(
        matches!(call(&*store, write("new", 1, "v")), ReplicaReply::Stored { .. }),
        "{scenario}"
    );

    store.close();
    let again = open(dir);
    assert_eq!(again.identity(), Identity { generation: 2, ..now }, "{scenario}: once");
}

fn set_aside_files(dir: &Path) -> Vec<String> {
    let names =
        std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap());
    let mut set_aside_files: Vec<_> = names.filter(|name| name.contains("damaged-")).collect();
    set_aside_files.sort();
    set_aside_files
}

#[test]
fn damaged_database_is_set_aside_and_counted() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let mut count = 0;

    ::metrics::with_local_recorder(&recorder, || {
        let mut case = |scenario: &str, files: usize, closed: bool, do_damage: &dyn Fn(&Path)| {
            let dir = tempfile::tempdir().unwrap();
            let original = if closed { member(dir.path()) } else { crashed(dir.path()) };
            do_damage(dir.path());
            assert_replaced(dir.path(), &original, scenario);
            assert_eq!(
                set_aside_files(dir.path()).len(),
                files,
                "{scenario}: {:?}",
                set_aside_files(dir.path())
            );
            count += 1;
        };

        let file = |dir: &Path| dir.join("a3.db");
        let truncate = |dir: &Path, to: u64| {
            std::fs::OpenOptions::new().write(true).open(file(dir)).unwrap().set_len(to).unwrap();
        };
        let flip = |dir: &Path, at: usize| {
            let mut bytes = std::fs::read(file(dir)).unwrap();
            bytes[at] ^= 4;
            std::fs::write(file(dir), bytes).unwrap();
        };

        case("cut to half", 1, true, &|dir| {
            truncate(dir, std::fs::metadata(file(dir)).unwrap().len() / 2 / 4096 * 4096)
        });
        case("cut within its header", 1, true, &|dir| truncate(dir, 60));
        case("cut to nothing", 1, true, &|dir| truncate(dir, 0));
        case("gone", 0, true, &|dir| std::fs::remove_file(file(dir)).unwrap());
        case("a flipped magic", 1, true, &|dir| flip(dir, 3));
        case("a flipped schema version", 1, true, &|dir| flip(dir, 63));
        case("the log gone after a crash", 1, false, &|dir| {
            std::fs::remove_file(dir.join("a3.db-wal")).unwrap()
        });
        case("gone after a crash", 1, false, &|dir| std::fs::remove_file(file(dir)).unwrap());

        let schema = |dir: &Path| {
            let bytes = std::fs::read(file(dir)).unwrap();
            // A page that was split keeps a stale copy in its free space.
            let copies = bytes.windows(11).enumerate().filter(|(_, w)| w == b"content_typ");
            for (at, _) in copies {
                flip(dir, at);
            }
        };
        case("a flipped name in the schema", 1, true, &schema);
    });

    let line = format!("{} {count}", STORE_SET_ASIDE.name);
    assert!(metrics.render().lines().any(|l| l == line), "{line} in {}", metrics.render());
}

#[test]
fn crash_alone_is_not_damage() {
    let dir = tempfile::tempdir().unwrap();
    let original = crashed(dir.path());

    let store = open(dir.path());
    assert_eq!(store.identity().instance, original.instance);
    for n in 0..KEYS {
        assert_eq!(value_of(call(&*store, read(&format!("k{n}")))), Some(value(n).into()));
    }
}

#[test]
fn damaged_database_of_a_single_node_stays_in_place() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let alone = Identity { cluster: Some(ClusterId(Uuid::from_u128(1))), ..store.identity() };
    assert_eq!(wait_for(save(&*store, &alone)), Ok(()));
    store.close();

    let file = dir.path().join("a3.db");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[0] ^= 1;
    std::fs::write(&file, &bytes).unwrap();

    let result = SqliteStore::open(options(dir.path()), Arc::new(SystemClock), &TestEntropy);
    assert!(matches!(result, Err(OpenError::Damaged { .. })));
    assert_eq!((std::fs::read(&file).unwrap(), set_aside_files(dir.path())), (bytes, vec![]));
}

#[test]
fn damaged_slot_rejects_writes_until_a_copy_replaces_the_row() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 1, "v"));
    store.close();

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    assert_eq!(conn.execute("UPDATE records SET hlc = hlc | (1 << 60)", []), Ok(1));
    drop(conn);

    let store = open(dir.path());
    assert_eq!(call(&*store, write("k", 2, "newer")), ReplicaReply::Refused(Refusal::Damaged));
    let key = key("k");
    let token = key.token(seed());
    assert_eq!(store.totals().rejecting.iter().collect::<Vec<_>>(), [token.slot()]);

    let copy = record(&key, 1, Content::value("v"));
    assert_eq!(
        wait_for(store.merge_slot(vec![(token, (key, Some(copy), None))], MergeLogging::Logged)),
        Ok(())
    );
    assert!(store.totals().rejecting.is_empty());
    assert!(matches!(call(&*store, write("k", 2, "newer")), ReplicaReply::Stored { .. }));
}
