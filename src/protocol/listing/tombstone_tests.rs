//! Tests for listings that run into so many tombstones that replicas start to omit them.

use a3_types::limits::SCAN_ROWS_MAX;
use a3_types::{KeyRange, NodeNum};
use bytes::Bytes;
use proptest::prelude::*;

use super::tests::{Keys, World, key, keys, list_request, outline, request, world};
use super::*;

/// Adds `count` deleted keys that sort before all others. No replica has a live copy of them.
fn with_leading_tombstones(mut keys: Keys, count: usize, (members, rf): (u16, u8)) -> World {
    keys.extend((0..count).map(|n| (format!("!{n:05}"), vec![(false, n as u8, 9)])));
    world(members, rf, keys, Vec::new())
}

#[test]
fn first_page_finds_a_key_after_a_long_run_of_tombstones() {
    let live = Keys::from([("a".to_owned(), vec![(true, 0, 9)])]);
    let mut world = with_leading_tombstones(live, 30_000, (3, 2));
    let page = world.page(request("", "", 1)).unwrap();
    assert_eq!(page.items.iter().map(|item| &item.key).collect::<Vec<_>>(), [&key("a")]);
}

#[test]
fn keys_that_a_lagging_replica_still_has_are_not_listed() {
    let mut world = with_leading_tombstones(Keys::new(), 6 * SCAN_ROWS_MAX, (2, 2));
    let lagging = world.replicas.get_mut(&NodeNum(2)).unwrap();
    let late = lagging.rows.values_mut().skip(2 * SCAN_ROWS_MAX).step_by(50);
    for copy in late {
        *copy = Some(outline(0, true));
    }

    assert_eq!(world.all(&request("", "", 1)).unwrap().0, []);
}

/// One replica has missed the last three deletes, and the other omits their tombstones.
#[test]
fn deleted_key_is_not_listed_if_its_tombstone_was_omitted() {
    let live = Keys::from([("a".to_owned(), vec![(true, 0, 9)])]);
    let mut world = with_leading_tombstones(live, SCAN_ROWS_MAX + 3, (2, 2));
    let lagging = world.replicas.get_mut(&NodeNum(2)).unwrap();
    for copy in lagging.rows.values_mut().skip(SCAN_ROWS_MAX).take(3) {
        *copy = Some(outline(0, true));
    }

    let page = world.page(request("", "", 10)).unwrap();

    assert_eq!(page.items.iter().map(|item| &item.key).collect::<Vec<_>>(), [&key("a")]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn omitting_tombstones_does_not_change_the_listing(keys in keys(), request in list_request()) {
        let mut keys = keys;
        keys.extend((0..2 * SCAN_ROWS_MAX).map(|n| (format!("~{n:05}"), vec![(false, 0, 9)])));
        let mut world = with_leading_tombstones(keys, 2 * SCAN_ROWS_MAX, (3, 3));
        let range = KeyRange { direction: request.range.direction, ..KeyRange::default() };
        let request = ListRequest { prefix: Bytes::new(), range, ..request };
        let (found, prefixes, _) = world.all(&request).unwrap();
        prop_assert_eq!((found, prefixes), world.model(&request));
    }
}
