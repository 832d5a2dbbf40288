//! Listings behind so many tombstones that replicas leave them out.

use a3_types::NodeNum;
use a3_types::limits::SCAN_ROWS_MAX;
use proptest::prelude::*;

use super::tests::{Keys, World, key, keys, list_request, outline, question, world};
use super::*;

/// Adds deleted keys before all others, of which no replica has a live copy.
fn behind_tombstones(mut keys: Keys, count: usize, (members, rf): (u16, u8)) -> World {
    keys.extend((0..count).map(|n| (format!("!{n:05}"), vec![(false, n as u8, 9)])));
    world(members, rf, keys, Vec::new())
}

#[test]
fn first_key_behind_more_tombstones_than_a_page_examines_is_on_the_first_page() {
    let live = Keys::from([("a".to_owned(), vec![(true, 0, 9)])]);
    let mut world = behind_tombstones(live, 30_000, (3, 2));
    let page = world.page(question("", "", 1)).unwrap();
    assert_eq!(page.items.iter().map(|item| &item.key).collect::<Vec<_>>(), [&key("a")]);
}

#[test]
fn keys_that_a_lagging_replica_still_has_are_not_listed() {
    let mut world = behind_tombstones(Keys::new(), 6 * SCAN_ROWS_MAX, (2, 2));
    let lagging = world.replicas.get_mut(&NodeNum(2)).unwrap();
    let late = lagging.held.values_mut().skip(2 * SCAN_ROWS_MAX).step_by(50);
    late.for_each(|copy| *copy = Some(outline(0, true)));
    assert_eq!(world.all(&question("", "", 1)).unwrap().0, []);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn omitted_tombstones_change_no_listing(keys in keys(), question in list_request()) {
        let mut world = behind_tombstones(keys, 2 * SCAN_ROWS_MAX, (3, 3));
        let question = ListRequest { prefix: Bytes::new(), from: Bytes::new(), ..question };
        let (found, prefixes, _) = world.all(&question).unwrap();
        prop_assert_eq!((found, prefixes), world.model(&question));
    }
}
