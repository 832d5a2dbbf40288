//! Tests of the disk space: the watermark, and space that returns.

use std::os::unix::fs::MetadataExt as _;

use a3_ports::{RecordStore, Refusal};
use a3_types::DiskFault;

use super::damage::wait_for;
use super::rare::eventually;
use super::*;

const VALUE_BYTES: usize = 100_000;
const VALUES: usize = 400;

fn value(number: usize) -> Vec<u8> {
    vec![number as u8 | 1; VALUE_BYTES]
}

fn fill(store: &SqliteStore, hlc: u64) {
    ask_all(store, (0..VALUES).map(|n| write(&format!("k{n}"), hlc, value(n))).collect());
}

fn remove(store: &SqliteStore, hlc: u64, is_chosen: impl Fn(&usize) -> bool) {
    let tombstone = |number| {
        let key = key(&format!("k{number}"));
        ReplicaRequest::Write { record: record(&key, hlc, Content::Tombstone), key }
    };
    ask_all(store, (0..VALUES).filter(is_chosen).map(tombstone).collect());
}

fn has(store: &SqliteStore, number: usize) -> bool {
    let reply = ask(store, read(&format!("k{number}")));
    matches!(reply, ReplicaReply::Record { record: Some(record), .. }
        if record.content == Content::value(value(number)))
}

#[test]
#[cfg(target_os = "linux")]
fn space_of_deleted_values_returns_and_is_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let file = || std::fs::metadata(dir.path().join("a3.db")).unwrap();
    let (store, all) = (open(dir.path()), (VALUES * VALUE_BYTES) as u64);
    fill(&store, 1);
    eventually("the file has all values", || file().blocks() * 512 > all);
    remove(&store, 2, |number| number % 2 == 0);
    eventually("half of the file are holes", || file().blocks() * 512 < all * 6 / 10);
    assert!((0..VALUES).all(|number| has(&store, number) == (number % 2 == 1)));

    fill(&store, 3);
    drop(store);
    let store = open(dir.path());
    assert!((0..VALUES).all(|number| has(&store, number)));
    remove(&store, 4, |number| *number != 7);
    eventually("the file is written anew", || file().len() < all / 10);
    assert!(has(&store, 7));
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    assert_eq!(startup::page_check::walk_pages(&conn).unwrap(), None);
}

#[test]
#[cfg(target_os = "linux")]
fn deleted_values_stay_while_an_older_snapshot_may_read_them() {
    let dir = tempfile::tempdir().unwrap();
    let blocks = || std::fs::metadata(dir.path().join("a3.db")).unwrap().blocks();
    let (store, all) = (open(dir.path()), (VALUES * VALUE_BYTES) as u64);
    fill(&store, 1);
    eventually("the file has all values", || blocks() * 512 > all);
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute_batch("BEGIN; SELECT 1 FROM records").unwrap();
    remove(&store, 2, |number| number % 2 == 0);
    let log = || store.totals().wal_bytes;
    // Each new size of the log shows one more turn of the checkpointer.
    for hlc in 3..5 {
        let before = log();
        ask(&*store, write("large", hlc, vec![1; before as usize + VALUE_BYTES]));
        eventually("the checkpointer has run", || log() > before);
    }
    let query = "SELECT count(*) FROM large_values WHERE instr(value, x'00') = 0";
    assert_eq!(conn.query_row(query, [], |row| row.get::<_, u32>(0)).unwrap(), VALUES as u32);
}

#[test]
fn full_disk_takes_deletes_and_gives_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let store = backup::store(dir.path(), 1, 1);
    fill(&store, 5);
    store.set_fault(Some(DiskFault::Full));
    store.set_time(Hlc(6));
    assert_eq!(ask(&*store, write("new", 6, "v")), ReplicaReply::Refused(Refusal::DiskFull));
    remove(&store, 6, |number| *number != 7);
    assert!(store.vitals().is_full && !has(&store, 0));

    let taken = wait_for(RecordStore::backup(&*store)).unwrap();
    let about = taken.about.clone();
    // The backup has the state of its start.
    remove(&store, 7, |_| true);
    let (bytes, file) = (backup::bytes_of(taken), dir.path().join("backup.db"));
    let has_value = |number| bytes.chunks(4096).any(|page| page[4..] == value(number)[..4092]);
    assert!(has_value(7) && !has_value(9), "free pages are empty");
    std::fs::write(&file, &bytes).unwrap();
    assert_eq!(export(&file, &mut std::io::sink()).unwrap().rows, about.rows);

    store.set_fault(None);
    assert!(matches!(ask(&*store, write("new", 8, "v")), ReplicaReply::Stored { .. }));
}
