//! Rollback marks, and how a node with a rolled-back disk is renewed at startup.

use a3_ports::{HintStore, NodeStateStore};
use a3_types::{Ballot, Renewal, Slot};

use super::damage::wait_for;
use super::rare::topology;
use super::*;
use crate::database::connection::{self, Role};
use crate::startup::renewal::forget_promises;

#[test]
fn unconfirmed_mark_stays_until_a_member_has_compared_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    assert_eq!((store.disk_mark(), store.identity().unconfirmed_mark), (0, Some(0)));

    call(&*store, write("k", 1, "v"));
    call(&*store, write("k", 2, "v"));
    assert_eq!(store.disk_mark(), 1, "at most one mark a second");

    store.close();
    let store = open(dir.path());
    assert_eq!(
        (store.disk_mark(), store.identity().unconfirmed_mark),
        (1, Some(0)),
        "the last start may have failed"
    );

    let first = store.update_identity(Box::new(|identity| identity.unconfirmed_mark = None));
    let second = store.update_identity(Box::new(|identity| {
        identity.known_addresses = vec!["127.0.0.1:1".into()]
    }));
    assert_eq!((wait_for(first), wait_for(second)), (Ok(()), Ok(())));
    let identity = store.identity();
    assert_eq!(
        (identity.unconfirmed_mark, identity.known_addresses.len()),
        (None, 1),
        "both updates apply"
    );

    store.close();
    assert_eq!(open(dir.path()).identity().unconfirmed_mark, Some(1));
}

/// Creates a stopped member with a record, a hint, a promise and this renewal pending.
fn stopped_member(dir: &Path, renewal: Renewal) -> Identity {
    let store = open(dir);
    call(&*store, write("k", 1, "v"));
    call(&*store, prepare(9));
    call(&*store, hint(7, "hinted", 1, "v", true));
    assert_eq!(wait_for(store.save_topology(topology(1))), Ok(()));

    let known_addresses = vec!["127.0.0.1:1".to_owned()];
    let member =
        Identity { cluster: Some(topology(1).cluster_id), known_addresses, ..store.identity() };
    assert_eq!(
        wait_for(save(&*store, &Identity { renewal: Some(renewal), ..member.clone() })),
        Ok(())
    );
    store.close();
    member
}

/// Like [`stopped_member`], but then restarts the member, which carries out the renewal.
fn renewed_member(dir: &Path, renewal: Renewal) -> (Identity, Arc<SqliteStore>) {
    let member = stopped_member(dir, renewal);
    let store = open(dir);
    assert_eq!(store.identity().renewal, None);
    assert_eq!(value_of(call(&*store, read("k"))), Some("v".into()), "records stay");
    assert_eq!(store.hint_totals().len(), 1, "the hint may be the only copy");
    (member, store)
}

fn prepare(hlc: u64) -> ReplicaRequest {
    ReplicaRequest::Prepare {
        key: key("k"),
        ballot: Ballot { hlc: Hlc(hlc), writer: WriterId(1) },
        results_of: Vec::new(),
    }
}

const FORGET: Renewal = Renewal::Forget { keeps_instance_above: None, only_copies: Vec::new() };

#[test]
fn rolled_back_disk_becomes_a_new_instance_without_promises() {
    let dir = tempfile::tempdir().unwrap();
    let (old, store) = renewed_member(dir.path(), FORGET);

    let new = store.identity();
    assert_eq!(
        (new.succeeds.as_slice(), new.rebuilding, new.cluster),
        (&[old.instance][..], true, old.cluster)
    );
    assert_eq!((wait_for(store.topology()), store.disk_mark()), (Ok(None), 0));
    assert!(matches!(call(&*store, prepare(5)), ReplicaReply::Promised(_)));
}

#[test]
fn one_of_two_members_keeps_its_instance_after_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let renewal =
        Renewal::Forget { keeps_instance_above: Some(70), only_copies: Slot::all().collect() };
    let (old, store) = renewed_member(dir.path(), renewal);

    let same = store.identity();
    assert_eq!(
        (same.instance, same.rebuilding, same.unconfirmed_mark),
        (old.instance, true, Some(70))
    );
    assert!(wait_for(store.topology()).unwrap().is_some());
    assert!(
        matches!(call(&*store, prepare(5)), ReplicaReply::Preempted { .. }),
        "no other node has its registers"
    );
    assert_eq!(store.disk_mark(), 71);
    assert!(store.identity().generation > 1_000, "gossip may know of starts that the disk lost");
}

#[test]
fn loss_found_while_serving_is_compared_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let (old, store) = renewed_member(dir.path(), Renewal::Compare { mark: 3 });

    let same = store.identity();
    assert_eq!(
        (same.instance, same.unconfirmed_mark, same.awaits_member),
        (old.instance, Some(3), true)
    );
    assert!(matches!(call(&*store, prepare(5)), ReplicaReply::Preempted { .. }));
}

#[test]
fn damage_found_during_a_renewal_sets_the_database_aside() {
    let dir = tempfile::tempdir().unwrap();
    let renewal = Renewal::Forget { keeps_instance_above: Some(70), only_copies: Vec::new() };
    let old = stopped_member(dir.path(), renewal);

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    assert_eq!(conn.execute("UPDATE facts SET checksum = 0 WHERE name = 'topology'", []), Ok(1));
    drop(conn);

    let new = open(dir.path()).identity();
    assert_eq!((new.succeeds, new.rebuilding, new.renewal), (vec![old.instance], true, None));
}

#[test]
fn log_is_not_empty_after_an_interrupted_renewal() {
    let dir = tempfile::tempdir().unwrap();
    stopped_member(dir.path(), FORGET);

    let database = dir.path().join("a3.db");
    let conn = connection::open(&database, Role::Writer(SyncMode::Full)).unwrap();
    forget_promises(&database, &conn, None, &[]).unwrap();
    drop(conn);

    assert!(std::fs::metadata(dir.path().join("a3.db-wal")).unwrap().len() > 0);
}
