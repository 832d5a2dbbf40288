//! The list of keys: its migration, and how damage to it or to the records is noticed and mended.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;

use a3_ports::HashTreeStore;
use a3_types::{Direction, KeyRange, ScanRequest, Slot, SlotSet};
use futures_util::{FutureExt, TryStreamExt};
use rusqlite::Connection;

use super::damage::wait_for;
use super::scan::every_slot;
use super::*;

const KEYS: usize = 600;
const DOWNGRADE: &str = "DROP TABLE live_keys; DROP TABLE deleted_keys; \
                         DROP TABLE unlisted_slots; PRAGMA user_version = 10";

fn name(number: usize) -> String {
    format!("key-{number:04}")
}

/// Makes a closed directory without peers, in which every tenth key is deleted.
fn filled_directory() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let request = |number| {
        let key = key(&name(number));
        let content = if number % 10 == 0 { Content::Tombstone } else { Content::value("value") };
        ReplicaRequest::Write { record: record(&key, 1, content), key }
    };
    call_all(&*store, (0..KEYS).map(request).collect());
    store.close();
    dir
}

fn execute(dir: &Path, sql: &str) {
    Connection::open(dir.join("a3.db")).unwrap().execute_batch(sql).unwrap();
}

/// Returns how many entries the check has mended.
pub(super) fn mend(store: &SqliteStore) -> Result<u64, StoreError> {
    mend_with(store, SlotSet::NONE)
}

fn mend_with(store: &SqliteStore, sole_slots: SlotSet) -> Result<u64, StoreError> {
    let mended: Vec<u64> = wait_for(store.check_key_list(sole_slots).try_collect().boxed())?;
    wait_for(store.rebuild_key_list_if_damaged())?;
    Ok(mended.iter().sum())
}

/// Scans page by page, and returns the keys and the doubtful slots.
fn scan(store: &SqliteStore, mut range: KeyRange) -> Result<(BTreeSet<Key>, SlotSet), StoreError> {
    let mut keys = BTreeSet::new();
    let mut doubtful = BTreeSet::new();
    loop {
        let request = ScanRequest { range: range.clone(), limit: 97, ..every_slot() };
        let page = wait_for(store.scan(request))?;
        keys.extend(page.entries.into_iter().map(|entry| entry.key));
        doubtful.extend(page.doubtful.iter());

        let Some(next) = page.next else { return Ok((keys, doubtful.into_iter().collect())) };
        range = range.rest_at(next);
    }
}

fn assert_complete(store: &SqliteStore) {
    let all = (0..KEYS).map(|number| key(&name(number))).collect();
    assert_eq!(scan(store, KeyRange::default()), Ok((all, SlotSet::NONE)));
}

/// Checks that each key of several ranges is returned, unless the scan fails or doubts its slot.
fn assert_no_key_is_hidden(store: &SqliteStore, damage: &str) {
    for (from, before) in [(0, KEYS), (290, 301), (301, 302), (302, 330)] {
        for direction in [Direction::Forward, Direction::Reverse] {
            let range =
                KeyRange { from: name(from).into(), before: Some(name(before).into()), direction };
            let Ok((keys, doubtful)) = scan(store, range) else { continue };

            for key in (from..before).map(|number| key(&name(number))) {
                let is_doubtful = doubtful.contains(key.token(seed()).slot());
                assert!(keys.contains(&key) || is_doubtful, "{damage} hides {key}, {direction:?}");
            }
        }
    }
}

/// Returns where the database has the bytes of this key: in its row and in its entry.
fn offsets_of(dir: &Path, key: &str) -> Vec<usize> {
    let bytes = std::fs::read(dir.join("a3.db")).unwrap();
    (0..bytes.len()).filter(|at| bytes[*at..].starts_with(key.as_bytes())).collect()
}

fn flip(dir: &Path, bit: usize) {
    let file = std::fs::File::options().read(true).write(true).open(dir.join("a3.db")).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, bit as u64 / 8).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << (bit % 8)], bit as u64 / 8).unwrap();
}

fn copy_of(origin: &Path) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in ["identity", "a3.db"] {
        std::fs::copy(origin.join(file), dir.path().join(file)).unwrap();
    }
    dir
}

/// Returns the offset of the live section's first leaf.
fn first_leaf_of_list(dir: &Path) -> usize {
    let bytes = std::fs::read(dir.join("a3.db")).unwrap();
    let is_leaf = |page: &[u8]| {
        let has = |text: &[u8]| page.windows(text.len()).any(|window| window == text);
        page[0] == 0x0a && has(b"key-0001") && has(b"key-0002") && !has(b"value")
    };
    bytes.chunks(4096).position(is_leaf).unwrap() * 4096
}

#[test]
fn flipped_bit_in_a_row_or_an_entry_hides_no_key_from_a_single_node() {
    let dir = filled_directory();
    execute(dir.path(), "VACUUM");
    let offsets = offsets_of(dir.path(), &name(301));
    assert!(offsets.len() >= 2);
    let store = open(dir.path());

    // The cell's header and the slot come before the key, and the checksum or version after it.
    for bit in offsets.into_iter().flat_map(|at| (at - 5) * 8..(at + 10) * 8) {
        flip(dir.path(), bit);
        assert_no_key_is_hidden(&store, &format!("bit {bit}"));
        flip(dir.path(), bit);
    }
}

#[test]
fn changed_or_deleted_entry_makes_every_slot_doubtful_until_the_list_is_rebuilt() {
    let origin = filled_directory();
    for damage in [
        "UPDATE live_keys SET link = 1 WHERE key = CAST('key-0301' AS BLOB)",
        "DELETE FROM live_keys WHERE key = CAST('key-0301' AS BLOB)",
        "DELETE FROM live_keys WHERE key = CAST('key-0599' AS BLOB)",
        "DELETE FROM deleted_keys",
    ] {
        let dir = copy_of(origin.path());
        execute(dir.path(), damage);
        let store = open(dir.path());
        assert_eq!(wait_for(store.rebuild_key_list_if_damaged()), Ok(false));

        assert_no_key_is_hidden(&store, damage);
        assert_eq!(scan(&store, KeyRange::default()).unwrap().1, SlotSet::ALL);

        assert_eq!(wait_for(store.rebuild_key_list_if_damaged()), Ok(true));
        assert_complete(&store);
        assert_eq!(wait_for(store.rebuild_key_list_if_damaged()), Ok(false));
    }
}

/// The damaged entry misleads the searches of later writes, or passes for another key's entry.
#[test]
fn writes_after_a_flipped_bit_hide_no_key() {
    let origin = filled_directory();
    execute(origin.path(), "VACUUM");
    let bytes = std::fs::read(origin.path().join("a3.db")).unwrap();
    let root = (root_page(origin.path(), "live_keys") as usize - 1) * 4096;
    let at = root + bytes[root..].windows(4).position(|window| window == b"key-").unwrap();

    for bit in (at + 4) * 8..(at + 8) * 8 {
        let dir = copy_of(origin.path());
        let store = open(dir.path());
        flip(dir.path(), bit);

        let delete =
            |key: Key| ReplicaRequest::Write { record: record(&key, 2, Content::Tombstone), key };
        let added = (0..KEYS).step_by(41).map(|n| write(&format!("{}x", name(n)), 1, "value"));
        let deleted = (1..KEYS).step_by(3).map(|n| delete(key(&name(n))));
        call_all(&*store, added.chain(deleted).collect());

        assert_no_key_is_hidden(&store, &format!("bit {bit}"));
        mend(&store).unwrap();
        let (keys, doubtful) = scan(&store, KeyRange::default()).unwrap();
        assert_eq!((keys.len(), doubtful), (KEYS + KEYS.div_ceil(41), SlotSet::NONE));
    }
}

#[test]
fn list_with_a_damaged_page_header_is_rebuilt_at_startup_or_while_serving() {
    let origin = filled_directory();
    execute(origin.path(), "VACUUM");
    let leaf = first_leaf_of_list(origin.path());

    // The page's type, its first free block and its number of cells.
    for bit in (leaf * 8..(leaf + 5) * 8).step_by(3) {
        let stopped = copy_of(origin.path());
        flip(stopped.path(), bit);
        assert_complete(&open(stopped.path()));

        let running = copy_of(origin.path());
        let store = open(running.path());
        flip(running.path(), bit);
        assert_no_key_is_hidden(&store, &format!("bit {bit}"));
        mend(&store).unwrap();
        assert_complete(&store);
    }
}

fn root_page(dir: &Path, table: &str) -> u32 {
    let sql = "SELECT rootpage FROM sqlite_schema WHERE name = ?1";
    Connection::open(dir.join("a3.db")).unwrap().query_row(sql, [table], |row| row.get(0)).unwrap()
}

#[test]
fn list_that_points_to_a_page_of_the_records_does_not_free_it() {
    let dir = filled_directory();
    execute(dir.path(), "VACUUM");
    let right_pointer = u64::from(root_page(dir.path(), "live_keys") - 1) * 4096 + 8;
    let foreign_page = root_page(dir.path(), "records").to_be_bytes();
    let file = std::fs::File::options().write(true).open(dir.path().join("a3.db")).unwrap();
    file.write_all_at(&foreign_page, right_pointer).unwrap();

    let store = open(dir.path());

    assert_complete(&store);
    for number in (1..KEYS).step_by(10) {
        assert_eq!(value_of(call(&*store, read(&name(number)))).unwrap(), "value");
    }
}

#[test]
fn check_mends_what_a_user_has_deleted() {
    let dir = filled_directory();
    let store = open(dir.path());
    call(&*store, write("orphan", 1, "value"));
    assert_eq!(mend(&store), Ok(0));

    execute(dir.path(), "DELETE FROM records WHERE key = CAST('orphan' AS BLOB)");
    assert_eq!(mend_with(&store, SlotSet::ALL), Ok(0));
    assert_eq!(mend(&store), Ok(1));
    assert_complete(&store);

    execute(dir.path(), "DELETE FROM live_keys WHERE key = CAST('key-0101' AS BLOB)");
    mend(&store).unwrap();
    assert_complete(&store);
}

#[test]
fn migration_lists_every_key_and_can_be_undone() {
    let dir = filled_directory();
    for _ in 0..2 {
        execute(dir.path(), DOWNGRADE);
        let store = open(dir.path());
        assert_complete(&store);
        assert_eq!(mend(&store), Ok(0));
        store.close();
    }
}

#[test]
fn row_that_was_damaged_before_the_migration_is_not_hidden() {
    let origin = filled_directory();
    execute(origin.path(), &format!("{DOWNGRADE}; VACUUM"));
    let at = offsets_of(origin.path(), &name(301))[0];
    let page = at / 4096 * 4096;

    // The page's type, the row's slot, and its key.
    for bit in [page * 8 + 2].into_iter().chain(((at - 1) * 8..(at + 8) * 8).step_by(3)) {
        let dir = copy_of(origin.path());
        flip(dir.path(), bit);
        let store = open(dir.path());

        assert_no_key_is_hidden(&store, &format!("bit {bit}"));
        let (keys, doubtful) = scan(&store, KeyRange::default()).unwrap_or_default();
        assert!(bit / 8 == page || keys.len() + doubtful.count() >= KEYS / 2);
        let _ = mend(&store);
        assert_no_key_is_hidden(&store, &format!("bit {bit}, after a check,"));
    }
}

#[test]
fn gap_covers_the_place_of_a_stray_row_until_that_row_is_gone() {
    let dir = filled_directory();
    let slot = key(&name(301)).token(seed()).slot();
    assert_ne!(key("key-0301?").token(seed()).slot(), slot);
    let rename =
        "UPDATE records SET key = CAST('key-0301?' AS BLOB) WHERE key = CAST('key-0301' AS BLOB)";
    execute(dir.path(), &format!("{DOWNGRADE}; {rename}"));
    let store = open(dir.path());

    mend(&store).unwrap();
    let doubtful = |prefix: &'static str| scan(&store, KeyRange::default().within(&prefix.into()));
    assert!(doubtful("key-0301").unwrap().1.contains(slot));
    assert!(["a", "z"].into_iter().any(|prefix| !doubtful(prefix).unwrap().1.contains(slot)));

    call(&*store, write(&name(301), 1, "value"));
    wait_for(store.delete_damaged(slot, vec![(slot.0.into(), b"key-0301?".to_vec())])).unwrap();
    mend(&store).unwrap();
    assert_complete(&store);
}

#[test]
fn scan_of_one_slot_passes_a_bounded_number_of_other_keys() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let slot = key("z").token(seed()).slot();
    let names = (0..17_000).map(name).filter(|name| key(name).token(seed()).slot() != slot);
    call_all(&*store, names.map(|name| write(&name, 1, "")).collect());
    let request = ScanRequest { slots: [slot].into_iter().collect(), ..every_slot() };

    let as_fallback = wait_for(store.scan(request.clone())).unwrap();
    assert_eq!(as_fallback, a3_types::ScanPage::default());

    call(&*store, write("z", 1, ""));
    let first = wait_for(store.scan(request.clone())).unwrap();
    let range = request.range.rest_at(first.next.unwrap());
    let second = wait_for(store.scan(ScanRequest { range, ..request })).unwrap();
    assert_eq!((first.entries.len(), second.entries.len(), second.next), (0, 1, None));
}

#[test]
fn page_that_was_damaged_before_the_migration_leaves_a_gap_only_for_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let is_in_slot = |name: &String| key(name).token(seed()).slot() == Slot(7);
    let names: Vec<_> = (100_000..).map(name).filter(is_in_slot).take(60).collect();
    call_all(&*store, names.iter().map(|name| write(name, 1, vec![0; 400])).collect());
    store.close();
    execute(dir.path(), &format!("{DOWNGRADE}; VACUUM"));

    let bytes = std::fs::read(dir.path().join("a3.db")).unwrap();
    let pages = names[25..].iter().map(|name| offsets_of(dir.path(), name)[0] / 4096 * 4096);
    let leaf = pages.into_iter().find(|page| bytes[*page] == 0x0a).unwrap();
    flip(dir.path(), leaf * 8 + 2);
    let store = open(dir.path());

    let scan_for = |name: &String| scan(&store, KeyRange::default().within(&name.clone().into()));
    for name in [&names[0], &names[59]] {
        assert_eq!(scan_for(name), Ok(([key(name)].into(), SlotSet::NONE)));
    }
    for name in &names {
        let (keys, doubtful) = scan_for(name).unwrap_or((BTreeSet::new(), SlotSet::ALL));
        assert!(keys.contains(&key(name)) || doubtful.contains(Slot(7)), "{name}");
    }
}

#[test]
fn damaged_table_of_gaps_is_rebuilt_with_the_list() {
    let dir = filled_directory();
    let page = (root_page(dir.path(), "unlisted_slots") as usize - 1) * 4096;
    let store = open(dir.path());
    flip(dir.path(), page * 8 + 2);

    mend(&store).unwrap();

    assert_complete(&store);
}

#[test]
fn keys_are_reported_as_damaged_even_if_all_rows_are_lost() {
    let dir = filled_directory();
    execute(dir.path(), "DELETE FROM records");

    assert_complete(&open(dir.path()));
}

#[test]
fn member_rebuilds_a_list_that_sqlite_can_drop_and_otherwise_stops() {
    let origin = filled_directory();
    let store = open(origin.path());
    let member = Identity { known_addresses: vec!["127.0.0.1:1".into()], ..store.identity() };
    wait_for(save(&*store, &member)).unwrap();
    store.close();
    execute(origin.path(), "VACUUM");
    let leaf = first_leaf_of_list(origin.path());

    let fewer_cells = copy_of(origin.path());
    let file = std::fs::File::options().write(true).open(fewer_cells.path().join("a3.db")).unwrap();
    file.write_all_at(&[0, 1], leaf as u64 + 3).unwrap();
    for _ in 0..2 {
        let store = open(fewer_cells.path());
        assert_eq!(store.identity().instance, member.instance);
        assert_complete(&store);
    }

    let wrong_type = copy_of(origin.path());
    let store = open(wrong_type.path());
    flip(wrong_type.path(), leaf * 8 + 2);
    // A commit from elsewhere makes the writer forget its intact copy of the page.
    execute(wrong_type.path(), "PRAGMA user_version = 11");
    assert!(mend(&store).is_err());
    assert!(store.wait_for_failure().now_or_never().is_some());
}
