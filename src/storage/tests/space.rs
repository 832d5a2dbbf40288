//! Disk space: the watermark, and reclaiming the space of deleted values.

use std::os::unix::fs::MetadataExt as _;

use a3_ports::{RecordStore, Refusal};
use a3_types::DiskFault;

use super::damage::wait_for;
use super::rare::eventually;
use super::*;

const VALUE_BYTES: usize = 100_000;
const VALUES: usize = 400;
const TOTAL_BYTES: u64 = (VALUES * VALUE_BYTES) as u64;

fn value(number: usize) -> Vec<u8> {
    vec![number as u8 | 1; VALUE_BYTES]
}

fn fill(store: &SqliteStore, hlc: u64) {
    call_all(store, (0..VALUES).map(|n| write(&format!("k{n}"), hlc, value(n))).collect());
}

fn remove(store: &SqliteStore, hlc: u64, is_chosen: impl Fn(&usize) -> bool) {
    let tombstone = |number| {
        let key = key(&format!("k{number}"));
        ReplicaRequest::Write { record: record(&key, hlc, Content::Tombstone), key }
    };
    call_all(store, (0..VALUES).filter(is_chosen).map(tombstone).collect());
}

fn is_stored(store: &SqliteStore, number: usize) -> bool {
    let reply = call(store, read(&format!("k{number}")));
    matches!(reply, ReplicaReply::Record { record: Some(record), .. }
        if record.content == Content::value(value(number)))
}

#[test]
#[cfg(target_os = "linux")]
fn space_of_deleted_values_is_reclaimed_and_reused() {
    let dir = tempfile::tempdir().unwrap();
    let file = || std::fs::metadata(dir.path().join("a3.db")).unwrap();
    let store = open(dir.path());
    fill(&store, 1);
    eventually("the file has all values", || file().blocks() * 512 > TOTAL_BYTES);

    remove(&store, 2, |number| number % 2 == 0);
    eventually("half of the file is reclaimed", || file().blocks() * 512 < TOTAL_BYTES * 6 / 10);
    assert!((0..VALUES).all(|number| is_stored(&store, number) == (number % 2 == 1)));

    fill(&store, 3);
    drop(store);
    let store = open(dir.path());
    assert!((0..VALUES).all(|number| is_stored(&store, number)));

    remove(&store, 4, |number| *number != 7);
    eventually("the file is vacuumed", || file().len() < TOTAL_BYTES / 10);
    assert!(is_stored(&store, 7));
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    assert_eq!(startup::page_check::check_integrity(&conn).unwrap(), None);
}

#[test]
#[cfg(target_os = "linux")]
fn deleted_values_stay_while_an_older_snapshot_may_read_them() {
    let dir = tempfile::tempdir().unwrap();
    let blocks = || std::fs::metadata(dir.path().join("a3.db")).unwrap().blocks();
    let store = open(dir.path());
    fill(&store, 1);
    eventually("the file has all values", || blocks() * 512 > TOTAL_BYTES);

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute_batch("BEGIN; SELECT 1 FROM records").unwrap();
    remove(&store, 2, |number| number % 2 == 0);

    let log = || store.totals().wal_bytes;
    // The checkpointer publishes the log's size, so a new size proves that it has run again.
    for hlc in 3..5 {
        let before = log();
        call(&*store, write("large", hlc, vec![1; before as usize + VALUE_BYTES]));
        eventually("the checkpointer has run", || log() > before);
    }

    let query = "SELECT count(*) FROM large_values WHERE instr(value, x'00') = 0";
    assert_eq!(conn.query_row(query, [], |row| row.get::<_, u32>(0)).unwrap(), VALUES as u32);
}

#[test]
fn full_disk_still_allows_deletes_and_backups() {
    let dir = tempfile::tempdir().unwrap();
    let store = backup::store(dir.path(), 1, 1);
    fill(&store, 5);

    store.set_fault(Some(DiskFault::Full));
    store.set_time(Hlc(6));
    assert_eq!(call(&*store, write("new", 6, "v")), ReplicaReply::Refused(Refusal::DiskFull));
    remove(&store, 6, |number| *number != 7);
    assert!(store.vitals().is_full);
    assert!(!is_stored(&store, 0));

    let taken = wait_for(RecordStore::backup(&*store)).unwrap();
    let about = taken.about.clone();
    // The backup must not see changes made after it started.
    remove(&store, 7, |_| true);
    let bytes = backup::bytes_of(taken);
    let has_value = |number| bytes.chunks(4096).any(|page| page[4..] == value(number)[..4092]);
    assert!(has_value(7));
    assert!(!has_value(9), "free pages are empty");

    let file = dir.path().join("backup.db");
    std::fs::write(&file, &bytes).unwrap();
    assert_eq!(export(&file, &mut std::io::sink()).unwrap().rows, about.rows);

    store.set_fault(None);
    assert!(matches!(call(&*store, write("new", 8, "v")), ReplicaReply::Stored { .. }));
}
