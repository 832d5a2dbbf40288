//! Until its successor is admitted, an instance can resume: either the mistake is undone, or an
//! operator accepts the loss.

use std::fs;

use super::logs::{assert_intact, crash_before_checkpoint};
use super::*;
use crate::{DatabaseProblem, accept_loss, pending_problem};

#[test]
fn instance_resumes_when_its_file_is_put_back() {
    for name in ["a3.db", "a3.db-wal"] {
        let dir = tempfile::tempdir().unwrap();
        let original = crash_before_checkpoint(dir.path());
        let [file, away] = [name, "away"].map(|name| dir.path().join(name));
        fs::rename(&file, &away).unwrap();

        assert!(open(dir.path()).database_problem().is_some());
        fs::rename(&away, &file).unwrap();

        assert_intact(dir.path(), &original);
        assert_eq!(pending_problem(dir.path()), None);
    }
}

#[test]
fn deleted_log_can_be_copied_back_from_its_link() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());
    let log = dir.path().join("a3.db-wal");
    fs::remove_file(&log).unwrap();

    assert!(open(dir.path()).database_problem().is_some());
    fs::copy(dir.path().join("a3.db-wal.link"), log).unwrap();

    assert_intact(dir.path(), &original);
}

#[test]
fn log_survives_a_start_with_a_damaged_database() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());
    let file = dir.path().join("a3.db");
    let intact = fs::read(&file).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.len() / 2..].fill(0);
    fs::write(&file, damaged).unwrap();

    assert!(open(dir.path()).database_problem().is_some());
    fs::write(&file, intact).unwrap();

    assert_intact(dir.path(), &original);
}

#[test]
fn waiting_successor_keeps_its_id_and_promises_nothing() {
    let dir = tempfile::tempdir().unwrap();
    member(dir.path());
    fs::remove_file(dir.path().join("a3.db")).unwrap();
    let successor = open(dir.path()).identity();

    let scratch = open(dir.path());
    call(&*scratch, write("k", 1, "v"));

    assert_eq!(scratch.identity(), successor);
    assert_eq!(scratch.disk_mark(), 0);
    assert!(wait_for(scratch.save_topology(rare::topology(1))).is_err());
}

#[test]
fn accepted_loss_is_remembered_until_the_topology_records_it() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());
    fs::remove_file(dir.path().join("a3.db-wal")).unwrap();

    accept_loss(dir.path()).unwrap();
    open(dir.path()).close();

    let store = open(dir.path());
    assert_eq!(store.identity().instance, original.instance);
    assert_eq!(value_of(call(&*store, read("k1"))), Some(value(1).into()));
    assert!(store.has_unrecorded_loss());

    wait_for(store.mark_loss_recorded()).unwrap();
    store.close();
    assert!(!open(dir.path()).has_unrecorded_loss(), "the consent counts only once");
}

#[test]
fn consent_does_not_replace_a_missing_database() {
    let dir = tempfile::tempdir().unwrap();
    member(dir.path());
    fs::remove_file(dir.path().join("a3.db")).unwrap();

    accept_loss(dir.path()).unwrap();
    open(dir.path()).close();

    assert_eq!(pending_problem(dir.path()), Some(DatabaseProblem::Missing));
}

#[test]
fn unused_consent_does_not_cover_a_later_loss() {
    let dir = tempfile::tempdir().unwrap();
    crash_before_checkpoint(dir.path());
    let [database, away] = ["a3.db", "away"].map(|name| dir.path().join(name));
    fs::rename(&database, &away).unwrap();
    accept_loss(dir.path()).unwrap();
    open(dir.path()).close();

    fs::rename(&away, &database).unwrap();
    fs::remove_file(dir.path().join("a3.db-wal")).unwrap();
    open(dir.path()).close();

    assert_eq!(pending_problem(dir.path()), Some(DatabaseProblem::LogLost));
}

#[test]
fn log_of_another_run_is_not_applied_when_the_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let original = crash_before_checkpoint(dir.path());
    fs::rename(dir.path().join("identity.old"), dir.path().join("identity")).unwrap();

    accept_loss(dir.path()).unwrap();
    let store = open(dir.path());

    assert_eq!(store.identity().instance, original.instance);
    assert_eq!(value_of(call(&*store, read("last"))), None);
}
