//! What people and their tools do to the write-ahead log of a crashed node.

use std::fs;

use rusqlite::Connection;

use super::*;
use crate::database::connection::{PAGE_BYTES, keep_log_on_close};
use crate::database::schema::SCHEMA_VERSION;

/// Leaves a crashed member in `dir`, whose key `last` exists only in the log. Its identity file
/// from before that run is kept as `identity.old`.
pub(super) fn crash_before_checkpoint(dir: &Path) -> Identity {
    let live = tempfile::tempdir().unwrap();
    let original = member(live.path());
    let copy = |from: &str, to: &str| fs::copy(live.path().join(from), dir.join(to)).unwrap();
    copy("a3.db", "a3.db");
    copy("identity", "identity.old");

    // An open snapshot keeps the log from restarting.
    let reader = Connection::open(live.path().join("a3.db")).unwrap();
    reader.execute_batch("BEGIN; SELECT count(*) FROM records").unwrap();
    let store = open(live.path());
    call(&*store, write("last", 1, "v"));

    copy("identity", "identity");
    copy("a3.db-wal.link", "a3.db-wal");
    fs::hard_link(dir.join("a3.db-wal"), dir.join("a3.db-wal.link")).unwrap();
    original
}

/// Runs SQL as the `sqlite3` shell would. Dropping the connection merges and deletes the log.
fn shell(dir: &Path, sql: &str) -> Connection {
    let conn = Connection::open(dir.join("a3.db")).unwrap();
    conn.execute_batch(sql).unwrap();
    conn
}

pub(super) fn assert_intact(dir: &Path, original: &Identity) {
    let store = open(dir);
    assert_eq!(store.identity().instance, original.instance);
    assert_eq!(value_of(call(&*store, read("last"))), Some("v".into()));
}

#[test]
fn log_that_a_shell_merged_is_not_lost() {
    for sql in ["SELECT count(*) FROM records", "DELETE FROM records WHERE key < x'6c'; VACUUM"] {
        let dir = tempfile::tempdir().unwrap();
        let original = crash_before_checkpoint(dir.path());

        shell(dir.path(), sql);

        assert!(!dir.path().join("a3.db-wal").exists());
        assert_intact(dir.path(), &original);
    }
}

#[test]
fn deleted_log_is_lost_even_if_a_shell_has_started_another() {
    for sql in ["", "SELECT count(*) FROM records", "PRAGMA user_version = 10"] {
        let dir = tempfile::tempdir().unwrap();
        let original = crash_before_checkpoint(dir.path());

        fs::remove_file(dir.path().join("a3.db-wal")).unwrap();
        let _open_shell = shell(dir.path(), sql);

        assert_ne!(open(dir.path()).identity().instance, original.instance, "{sql}");
    }
}

#[test]
fn log_without_commits_does_not_count_as_merged() {
    for length in [0, 32, 100] {
        let dir = tempfile::tempdir().unwrap();
        let original = crash_before_checkpoint(dir.path());

        let log = fs::File::options().write(true).open(dir.path().join("a3.db-wal")).unwrap();
        log.set_len(length).unwrap();
        shell(dir.path(), "SELECT count(*) FROM records");

        assert_ne!(open(dir.path()).identity().instance, original.instance, "{length}");
    }
}

#[test]
fn new_log_is_not_empty_after_a_merge() {
    let dir = tempfile::tempdir().unwrap();
    crash_before_checkpoint(dir.path());
    shell(dir.path(), "SELECT count(*) FROM records");

    let _store = open(dir.path());

    assert!(fs::metadata(dir.path().join("a3.db-wal")).unwrap().len() > 0);
}

#[test]
fn log_is_not_applied_to_older_files() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());

    fs::rename(dir.path().join("identity.old"), dir.path().join("identity")).unwrap();

    assert_replaced(dir.path(), &original, "git checkout");
}

#[test]
fn log_is_not_applied_to_an_older_database_file() {
    let live = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let copy = |name: &str| fs::copy(live.path().join(name), dir.path().join(name)).unwrap();
    let original = member(live.path());
    copy("a3.db");

    // This write is in neither the older file nor the last log.
    let store = open(live.path());
    call(&*store, write("k1", 2, value(1)));
    store.close();
    let store = open(live.path());
    call(&*store, write("k2", 2, value(2)));
    copy("identity");
    copy("file-mark");
    copy("a3.db-wal");

    assert_eq!(find_problem(dir.path()).unwrap(), Some(DatabaseProblem::LogOfOtherRun));
    assert_replaced(dir.path(), &original, "an older a3.db");
}

#[test]
fn database_file_from_before_a_busy_run_is_noticed() {
    let live = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let copy = |name: &str| fs::copy(live.path().join(name), dir.path().join(name)).unwrap();
    member(live.path());
    copy("a3.db");

    // Each log holds only a few of these values.
    let store = open_with(Options { wal_bytes_max: 1 << 20, ..options(live.path()) });
    for number in 0..50 {
        call(&*store, write(&format!("large{number}"), 1, vec![0; 100_000]));
    }
    for name in ["identity", "file-mark", "a3.db-wal"] {
        copy(name);
    }

    assert_eq!(find_problem(dir.path()).unwrap(), Some(DatabaseProblem::LogOfOtherRun));
    assert_eq!(find_problem(live.path()).unwrap(), None);
}

#[test]
fn merged_log_is_not_lost_if_a_view_is_added_later() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());

    // The pragma puts page 1 into the log, as any commit does that grows the database.
    shell(dir.path(), &format!("PRAGMA user_version = {SCHEMA_VERSION}"));
    shell(dir.path(), "CREATE VIEW one AS SELECT 1");

    assert_intact(dir.path(), &original);
}

/// A crash in the middle of a commit leaves valid frames, followed by one with a wrong checksum.
#[test]
fn merged_log_is_not_lost_if_its_last_commit_was_torn() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());
    keep_log_on_close(&shell(dir.path(), "DELETE FROM records"));
    let log = dir.path().join("a3.db-wal");
    let mut bytes = fs::read(&log).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&log, bytes).unwrap();

    shell(dir.path(), "SELECT count(*) FROM records");

    assert_intact(dir.path(), &original);
}

#[test]
fn log_is_lost_if_it_has_pages_beyond_the_end_of_the_database() {
    let dir = tempfile::tempdir().unwrap();
    crash_before_checkpoint(dir.path());

    fs::remove_file(dir.path().join("a3.db-wal")).unwrap();
    let database = fs::File::options().write(true).open(dir.path().join("a3.db")).unwrap();
    database.set_len(PAGE_BYTES).unwrap();

    assert_eq!(find_problem(dir.path()).unwrap(), Some(DatabaseProblem::LogLost));
}

#[test]
fn log_that_a_shell_leaves_after_a_clean_shutdown_is_no_problem() {
    let dir = tempfile::tempdir().unwrap();
    member(dir.path());

    keep_log_on_close(&shell(dir.path(), "CREATE VIEW one AS SELECT 1"));

    assert_eq!(find_problem(dir.path()).unwrap(), None);
}

#[test]
fn log_with_an_overwritten_header_is_lost() {
    let overwrites: [fn(&mut Vec<u8>); 4] = [
        |log| *log = b"garbage\n".to_vec(),
        |log| log.fill(0),
        |log| log[0] ^= 1,
        |log| log[20] ^= 1,
    ];

    for (case, overwrite) in overwrites.iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        crash_before_checkpoint(dir.path());
        let log = dir.path().join("a3.db-wal");

        let mut bytes = fs::read(&log).unwrap();
        overwrite(&mut bytes);
        fs::write(&log, bytes).unwrap();

        assert_eq!(find_problem(dir.path()).unwrap(), Some(DatabaseProblem::LogLost), "{case}");
    }
}

#[test]
fn torn_header_of_an_unused_log_is_replaced_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let original = member(dir.path());
    fs::write(dir.path().join("a3.db-wal"), [0x37, 0x7f]).unwrap();

    let store = open(dir.path());

    assert_eq!(store.identity().instance, original.instance);
    assert_eq!(find_problem(dir.path()).unwrap(), None, "a crash now would lose nothing");
}

#[test]
fn log_that_is_merged_after_a_refused_start_is_not_lost() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());
    keep_log_on_close(&shell(dir.path(), "ALTER TABLE records RENAME COLUMN value TO other"));
    assert!(open(dir.path()).database_problem().is_some());

    shell(dir.path(), "ALTER TABLE records RENAME COLUMN other TO value");

    assert_intact(dir.path(), &original);
}
