//! Which reads of a damaged row request an early scrub.

use a3_ports::{HashTreeStore, TransferStore};
use a3_types::SlotSet;

use super::damage::wait_for;
use super::*;

#[test]
fn reads_and_transfers_make_a_damaged_slot_suspect_but_scrubs_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let identity = Identity { cluster: Some(cluster()), ..store.identity() };
    wait_for(save(&*store, &identity)).unwrap();
    call(&*store, write("k", 1, "v"));
    let token = key("k").token(seed());
    let slot = token.slot();

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    assert_eq!(conn.execute("UPDATE records SET value = x'77'", []), Ok(1));

    call(&*store, read("k"));
    assert_eq!(store.take_suspect_slots(), SlotSet::from_iter([slot]));

    assert!(wait_for(store.slot_page(slot, None)).is_err());
    assert_eq!(store.take_suspect_slots(), SlotSet::from_iter([slot]));

    let contents = wait_for(store.leaf_contents(slot, vec![a3_types::Leaf::from_token(token)]));
    assert_eq!(contents.unwrap().damaged, [key("k")]);
    assert_eq!(store.take_suspect_slots(), SlotSet::NONE);
}
