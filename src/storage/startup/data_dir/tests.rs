//! Starting from each state that a crash or a lost file can leave a data directory in.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use a3_types::ClusterId;
use uuid::Uuid;

use super::*;
use crate::tests::system::TestEntropy;

#[test]
fn second_open_is_rejected_with_path_and_process_id() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();

    let error = DataDir::open(dir.path()).unwrap_err().to_string();
    assert!(error.contains(&dir.path().display().to_string()), "{error}");
    assert!(error.contains(&std::process::id().to_string()), "{error}");

    drop(data_dir);
    DataDir::open(dir.path()).unwrap();
}

#[test]
fn readable_database_files_become_private_on_open() {
    let dir = tempfile::tempdir().unwrap();
    let names = [DATABASE_FILE, WAL_FILE, "a3.db.damaged-5"];
    for name in names {
        fs::write(dir.path().join(name), "rows").unwrap();
        fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o664)).unwrap();
    }

    let _data_dir = DataDir::open(dir.path()).unwrap();
    let mode = |name| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(names.map(mode), [0o600; 3]);
}

#[test]
fn empty_log_is_damage_only_if_it_was_not_empty_before() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let killed = member(&data_dir);
    File::create(data_dir.wal_path()).unwrap();
    let (data_dir, new) = replace(data_dir, 0);
    assert_ne!(new.instance, killed.instance, "the log had bytes");
    fs::write(data_dir.database_path(), "rows").unwrap();

    let stopped = member(&data_dir);
    data_dir.record_close(&stopped, true, None).unwrap();
    assert_eq!(
        data_dir.start_next_generation(NodeNum(3), 0, &TestEntropy).unwrap().instance,
        stopped.instance
    );

    // The first release does not record whether the log was empty, and an idle node's log is.
    let idle = member(&data_dir);
    *data_dir.last_run.lock() =
        LastRun { running: true, schema_version: Some(2), ..LastRun::default() };
    data_dir.save_identity(&idle).unwrap();
    File::create(data_dir.wal_path()).unwrap();
    assert_eq!(
        data_dir.start_next_generation(NodeNum(3), 0, &TestEntropy).unwrap().instance,
        idle.instance
    );
}

#[test]
fn node_that_leaves_twice_keeps_both_databases() {
    let dir = tempfile::tempdir().unwrap();
    let kept = ["first", "second"].map(|rows| {
        DataDir::open(dir.path())
            .unwrap()
            .start_next_generation(NodeNum(3), 0, &TestEntropy)
            .unwrap();
        fs::write(dir.path().join(DATABASE_FILE), rows).unwrap();
        forget_cluster(dir.path(), &TestEntropy).unwrap()
    });
    assert_eq!(kept.map(|path| fs::read_to_string(path).unwrap()), ["first", "second"]);
}

#[test]
fn identity_survives_restarts_and_counts_them() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let entropy = TestEntropy;
    let mut first = data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap();
    fs::write(data_dir.database_path(), "rows").unwrap();
    assert_eq!((first.node, first.cluster, first.generation), (NodeNum(3), None, 1));

    first.cluster = Some(ClusterId(Uuid::from_u128(7)));
    data_dir.save_identity(&first).unwrap();
    let second = data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap();
    assert_eq!(second, Identity { generation: 2, ..first });
}

#[test]
fn start_fails_with_another_node_number_or_without_identity() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let entropy = TestEntropy;
    let identity = data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap();
    fs::write(data_dir.database_path(), "rows").unwrap();

    assert!(matches!(
        data_dir.start_next_generation(NodeNum(4), 0, &entropy),
        Err(OpenError::OtherNode { found: NodeNum(3), .. })
    ));
    assert_eq!(
        data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap().instance,
        identity.instance
    );

    fs::remove_file(data_dir.identity_path()).unwrap();
    assert!(matches!(
        data_dir.start_next_generation(NodeNum(3), 0, &entropy),
        Err(OpenError::Identity { .. })
    ));
}

#[test]
fn instance_never_starts_without_its_database() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let entropy = TestEntropy;
    let first = data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap();

    // The first instance may have accepted a proposal, so the other members must see a new one.
    let second = data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap();
    assert_ne!(first.instance, second.instance);
    assert_eq!((second.generation, second.rebuilding), (1, false));

    let cluster = ClusterId(Uuid::from_u128(7));
    let alone = Identity { cluster: Some(cluster), ..second };
    data_dir.save_identity(&alone).unwrap();
    for _ in 0..2 {
        let error = data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap_err();
        assert!(
            matches!(&error, OpenError::DatabaseLost { cluster: c, .. } if *c == cluster),
            "{error}"
        );
        // A power failure may leave an empty file.
        File::create(data_dir.database_path()).unwrap();
    }

    fs::write(data_dir.database_path(), "rows").unwrap();
    assert_eq!(
        data_dir.start_next_generation(NodeNum(3), 0, &entropy).unwrap(),
        Identity { generation: 2, ..alone }
    );
}

/// Starts as a successor, is admitted, and restarts.
fn replace(data_dir: DataDir, now_ms: u64) -> (DataDir, Identity) {
    let successor = data_dir.start_next_generation(NodeNum(3), 0, &TestEntropy).unwrap();
    data_dir.record_admission().unwrap();
    let path = data_dir.path.clone();
    drop(data_dir);

    let data_dir = DataDir::open(&path).unwrap();
    let restarted = data_dir.start_next_generation(NodeNum(3), now_ms, &TestEntropy).unwrap();
    assert_eq!(restarted, successor);
    (data_dir, successor)
}

fn log_written_by_sqlite() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let conn = rusqlite::Connection::open(dir.path().join(DATABASE_FILE)).unwrap();
    conn.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE rows (key)").unwrap();
    fs::read(dir.path().join(WAL_FILE)).unwrap()
}

/// Sets the directory up as a member of a larger cluster, with its database marked as open.
fn member(data_dir: &DataDir) -> Identity {
    let identity = data_dir.start_next_generation(NodeNum(3), 0, &TestEntropy).unwrap();
    let known_addresses = vec!["127.0.0.1:1".to_owned()];
    let member =
        Identity { cluster: Some(ClusterId(Uuid::from_u128(7))), known_addresses, ..identity };
    fs::write(data_dir.database_path(), "rows").unwrap();
    fs::write(data_dir.wal_path(), log_written_by_sqlite()).unwrap();
    data_dir.record_open(&member, 2).unwrap();
    member
}

#[test]
fn log_deleted_by_an_older_release_is_not_damage() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let member = member(&data_dir);
    let last_run = |had_wal_content| LastRun {
        running: true,
        had_wal_content,
        schema_version: Some(problem::FIRST_SCHEMA_WITH_WAL_FLAG),
        ..LastRun::default()
    };
    fs::remove_file(data_dir.wal_path()).unwrap();

    let is_lost = |last_run| {
        let file = IdentityFile { identity: member.clone(), last_run };
        problem::find(dir.path(), &file).unwrap().is_some()
    };
    assert_eq!([Some(true), Some(false), None].map(last_run).map(is_lost), [true, true, false]);

    let old = LastRun { schema_version: Some(6), ..last_run(None) };
    assert!(is_lost(old), "an older schema has no such exception");
}

#[test]
fn incomplete_database_is_set_aside_for_a_new_instance() {
    let losses: [(&str, &[&str]); 2] = [
        (DATABASE_FILE, &["a3.db.damaged-5-wal"]),
        (WAL_FILE, &["a3.db-wal.other-5", "a3.db.damaged-5"]),
    ];
    for (lost, kept) in losses {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        let member = member(&data_dir);
        fs::remove_file(dir.path().join(lost)).unwrap();

        let (data_dir, new) = replace(data_dir, 5);
        assert_ne!(new.instance, member.instance);
        assert_eq!(
            (new.succeeds.as_slice(), new.rebuilding, new.generation),
            (&[member.instance][..], true, 1)
        );
        assert_eq!((new.cluster, &new.known_addresses), (member.cluster, &member.known_addresses));

        let mut names: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        names.retain(|name| name != "lock" && name != "identity");
        names.sort();
        assert_eq!(names, kept, "{lost} was lost");

        // The new instance died before it had a database. The next one knows of both.
        let newer = data_dir.start_next_generation(NodeNum(3), 6, &TestEntropy).unwrap();
        assert_eq!(newer.succeeds, [member.instance, new.instance]);
    }
}

#[test]
fn missing_log_is_not_damage_after_a_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let member = member(&data_dir);
    data_dir.record_close(&member, true, None).unwrap();
    fs::remove_file(data_dir.wal_path()).unwrap();
    assert_eq!(
        data_dir.start_next_generation(NodeNum(3), 0, &TestEntropy).unwrap().instance,
        member.instance
    );

    fs::write(data_dir.wal_path(), log_written_by_sqlite()).unwrap();
    data_dir.record_close(&member, false, None).unwrap();
    fs::remove_file(data_dir.wal_path()).unwrap();
    let new = data_dir.start_next_generation(NodeNum(3), 0, &TestEntropy).unwrap();
    assert_ne!(new.instance, member.instance, "a log without a checkpoint belongs to the database");
}

#[test]
fn database_found_damaged_is_set_aside_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let member = member(&data_dir);
    data_dir.record_close(&member, true, Some("page 7".into())).unwrap();

    let (data_dir, new) = replace(data_dir, 9);
    assert_ne!(new.instance, member.instance);
    assert_eq!(data_dir.last_run(), LastRun::default());
    assert_eq!(fs::read_to_string(dir.path().join("a3.db.damaged-9")).unwrap(), "rows");
}

#[test]
fn unreadable_log_is_an_error_rather_than_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    member(&DataDir::open(dir.path()).unwrap());

    // Unlike a missing permission, a directory also stops root from reading.
    for name in [WAL_FILE, WAL_LINK_FILE] {
        fs::remove_file(dir.path().join(name)).unwrap();
        fs::create_dir(dir.path().join(name)).unwrap();
    }

    let result = find_problem(dir.path());
    assert!(matches!(result, Err(OpenError::Io { .. })), "{result:?}");
}

#[test]
fn header_torn_by_a_full_disk_is_no_loss() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let member = member(&data_dir);

    fs::write(data_dir.wal_path(), &log_written_by_sqlite()[..10]).unwrap();
    data_dir.record_open(&member, 2).unwrap();

    assert_eq!(find_problem(dir.path()).unwrap(), None);
}
