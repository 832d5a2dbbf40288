//! A restore always creates a new instance, and never touches a directory that contains data.

use a3_ports::{HintStore, NodeStateStore, PurgeStore as _, RecordStore};
use a3_protocol::access::{AccessEntries, ListedToken};
use a3_types::{AccessTokenId, Epoch, Floor, SlotSet};

use super::backup::{BackupFile, backup_of, files, floor, slot, store};
use super::rare::{eventually, wait};
use super::register::ballot;
use super::*;

#[test]
fn restored_single_node_keeps_its_data_in_the_next_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    let backup_file = BackupFile::new(&backup_of(&store));

    let restored = backup_file.restore().unwrap();
    assert!(!restored.rebuilding);
    assert_eq!(restored.members, 1);
    assert_eq!(files(&backup_file.options.data_dir), ["a3.db", "identity", "lock"]);

    let copy = open(&backup_file.options.data_dir);
    let identity = copy.identity();
    let topology = wait(copy.topology()).unwrap();
    let member = topology.member(NodeNum(1)).unwrap();
    assert_eq!(
        (identity.instance, identity.rebuilding, identity.generation),
        (member.instance, false, 1)
    );
    assert_ne!(identity.instance, store.identity().instance);
    assert_eq!((topology.epoch, topology.next_writer), (Epoch(2), WriterId(member.writer.0 + 1)));
    assert!(member.writer > WriterId(1));
    assert_eq!(member.mesh_address, "127.0.0.1:50059");

    assert_eq!(
        wait(copy.clock_reservation()),
        Hlc::from_ms(77),
        "new timestamps exceed those in the backup"
    );
    assert!(
        matches!(call(&*copy, prepare("large", 6)), ReplicaReply::Preempted { .. }),
        "registers are restored"
    );
    assert_eq!(call(&*copy, write("k0", 2, "old")), call(&*store, write("k0", 2, "old")));
    let survey = wait(copy.survey(SlotSet::from_iter([slot("k0")])));
    assert_eq!(survey[0].floor, floor(3));
    assert!(wait(copy.hints(NodeNum(2), None, 10)).is_empty());
}

#[test]
fn restore_keeps_the_revocations_of_both_releases() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 3, 2);
    let revoked = |id: &str| (AccessTokenId(id.into()), ListedToken { token: None, revoked: true });
    let saved = ["dropped", "new"].map(revoked).map(|(id, listed)| (id, Some(listed)));
    wait(store.save_tokens(saved.into()));
    wait(store.save_tokens(vec![(AccessTokenId("dropped".into()), None)]));
    let backup_file = BackupFile::new(&backup_of(&store));

    let conn = rusqlite::Connection::open(&backup_file.options.file);
    let old = br#"{"old":{"revoked":true}}"#;
    let row = rusqlite::params![&old[..], xxhash_rust::xxh3::xxh3_64(old) as i64];
    conn.unwrap().execute("INSERT INTO facts VALUES ('access', ?1, ?2)", row).unwrap();

    backup_file.restore().unwrap();
    let list = wait(open(&backup_file.options.data_dir).access_list());
    assert_eq!(*list.entries(), AccessEntries(["new", "old"].map(revoked).into()));
}

/// Both restored nodes may serve, so they must never issue the same version.
#[test]
fn two_restores_of_one_backup_have_different_writers() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = backup_of(&store(dir.path(), 1, 1));
    let writer = || {
        let backup_file = BackupFile::new(&bytes);
        backup_file.restore().unwrap();
        let topology = wait(open(&backup_file.options.data_dir).topology()).unwrap();
        topology.member(NodeNum(1)).unwrap().writer
    };

    assert_ne!(writer(), writer());
}

/// Returns all rows of the expiry and tombstone lists.
fn lists(database: &Path) -> Vec<(i64, i64, Vec<u8>)> {
    let conn = rusqlite::Connection::open(database).unwrap();
    let mut select = conn.prepare("SELECT * FROM ends UNION ALL SELECT * FROM tombstones").unwrap();
    let rows = select.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).unwrap();
    rows.map(Result::unwrap).collect()
}

#[test]
fn restore_rebuilds_the_expiry_and_tombstone_lists() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    for (name, bytes) in [("ends", vec![1; 9]), ("ends large", vec![1; 3000])] {
        let content =
            Content::Value { bytes: bytes.into(), content_type: None, expires_at_ms: Some(99) };
        let record = record(&key(name), 5, content);
        call(&*store, ReplicaRequest::Write { key: key(name), record });
    }

    let backup_file = BackupFile::new(&backup_of(&store));
    let original = lists(&backup_file.options.file);
    assert_eq!(original.len(), 3);

    // Neither list has a checksum.
    let conn = rusqlite::Connection::open(&backup_file.options.file).unwrap();
    conn.execute_batch(
        "DELETE FROM ends; UPDATE tombstones SET written = 1; \
         INSERT INTO ends VALUES (7, 7, x'77')",
    )
    .unwrap();
    conn.close().unwrap();

    backup_file.restore().unwrap();
    assert_eq!(lists(&backup_file.options.data_dir.join("a3.db")), original);
}

#[test]
fn restored_files_belong_to_the_owner_of_the_directory() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt, chown};
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    let backup_file = BackupFile::new(&backup_of(&store));
    std::fs::set_permissions(&backup_file.options.file, PermissionsExt::from_mode(0o444)).unwrap();
    let data = &backup_file.options.data_dir;
    std::fs::create_dir(data).unwrap();

    // Only root can change the owner, so only root tests that part.
    let owner_of = |path: &Path| path.metadata().unwrap().uid();
    let root = owner_of(data) == 0;
    if root {
        chown(data, Some(4321), Some(4321)).unwrap();
    }

    backup_file.restore().unwrap();
    assert_eq!(data.join("a3.db").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert!(files(data).iter().all(|name| owner_of(&data.join(name)) == owner_of(data)));
    assert_eq!(owner_of(data) == 4321, root);
}

#[test]
fn unusable_backup_paths_are_rejected_without_changes() {
    let dir = tempfile::tempdir().unwrap();
    let mut backup_file = BackupFile::new(&backup_of(&store(dir.path(), 1, 1)));

    for file in [backup_file.dir.path().to_owned(), "/dev/null".into()] {
        backup_file.options.file = file;
        let error = backup_file.restore().unwrap_err().to_string();
        assert!(error.starts_with(&*backup_file.options.file.to_string_lossy()), "{error}");
        assert!(error.contains("not a regular file"), "{error}");
        assert!(!backup_file.options.data_dir.exists());
    }

    // Leftovers from an unfinished restore are not deleted if the backup itself is among them.
    std::fs::create_dir(&backup_file.options.data_dir).unwrap();
    std::fs::write(backup_file.options.data_dir.join("restoring"), "").unwrap();
    backup_file.options.file = backup_file.options.data_dir.join("a3.db.kept");
    std::fs::rename(backup_file.dir.path().join("n1.db"), &backup_file.options.file).unwrap();
    assert!(matches!(backup_file.restore(), Err(RestoreError::Inside { .. })));
    assert_eq!(files(&backup_file.options.data_dir), ["a3.db.kept", "restoring"]);
}

fn prepare(text: &str, hlc: u64) -> ReplicaRequest {
    ReplicaRequest::Prepare { key: key(text), ballot: ballot(hlc), results_of: Vec::new() }
}

#[test]
fn restore_keeps_only_records_if_other_members_exist() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 3, 3);
    wait(store.save_vote(a3_types::Vote { epoch: Epoch(2), promised: ballot(9), accepted: None }));
    let backup_file = BackupFile::new(&backup_of(&store));

    let restored = backup_file.restore().unwrap();
    assert!(restored.rebuilding);
    assert_eq!(restored.members, 3);

    let copy = open(&backup_file.options.data_dir);
    let identity = copy.identity();
    assert!(identity.rebuilding);
    assert!(identity.succeeds.is_empty(), "the old instance may be alive");
    assert_eq!(identity.known_addresses, ["127.0.0.1:50052", "127.0.0.1:50053"]);

    assert_eq!((wait(copy.topology()), wait(copy.vote())), (None, None));
    assert!(wait(copy.hints(NodeNum(2), None, 10)).is_empty());
    let survey = wait(copy.survey(SlotSet::from_iter([slot("k0")])));
    assert_eq!(survey[0].floor, Floor::default());
    assert!(
        matches!(call(&*copy, prepare("large", 1)), ReplicaReply::Promised(_)),
        "no register is restored"
    );

    assert_eq!(
        value_of(call(&*copy, read("large"))),
        Some(vec![7; 5000].into()),
        "the value of the record is restored"
    );
    eventually("the records are counted", || copy.totals().counted);
    assert_eq!((copy.totals().keys, copy.totals().tombstones), (201, 1));

    copy.close();
    let large: u32 = rusqlite::Connection::open(backup_file.options.data_dir.join("a3.db"))
        .unwrap()
        .query_row("SELECT count(*) FROM large_values", [], |row| row.get(0))
        .unwrap();
    assert_eq!(large, 1, "large values of hints and registers are gone");
}

#[test]
fn restore_replaces_only_an_unfinished_restore() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    let backup_file = BackupFile::new(&backup_of(&store));
    backup_file.restore().unwrap();

    let before = std::fs::read(backup_file.options.data_dir.join("identity")).unwrap();
    assert!(matches!(backup_file.restore(), Err(RestoreError::NotEmpty { .. })));
    assert_eq!(std::fs::read(backup_file.options.data_dir.join("identity")).unwrap(), before);

    let mut locked = BackupFile::new(&[]);
    locked.options.file = backup_file.options.file.clone();
    locked.options.data_dir = dir.path().to_owned();
    assert!(matches!(locked.restore(), Err(RestoreError::Open(OpenError::Locked { .. }))));

    // After an unfinished restore no node starts, and the next restore starts over.
    std::fs::write(backup_file.options.data_dir.join("restoring"), "").unwrap();
    let start = || {
        SqliteStore::open(
            options(&backup_file.options.data_dir),
            Arc::new(SystemClock),
            &TestEntropy,
        )
    };
    let error = start().map(drop).unwrap_err().to_string();
    assert!(error.contains("a3 restore"), "{error}");

    backup_file.restore().unwrap();
    assert!(start().is_ok());
    assert!(backup_file.dir.path().exists());
}
