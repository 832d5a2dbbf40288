//! Tests of listings, and a comparison with a simple model: one ordered map of the newest copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use a3_types::{
    Direction, Hlc, KeyRange, Level, NodeNum, PeerError, PendingChange, RecordInfo, ReplyError,
    ScanPage, ScanRequest, Slot, SlotSet, TopologyChange, Version, WriterId,
};
use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::Reachability;
use crate::topology::ring::Ring;
use crate::topology::testing::topology;

const NOW: u64 = 1_000;
const GONE: ReplyError = ReplyError::Peer(PeerError::Lost);

pub(super) fn key(text: &str) -> Key {
    Key::new(text.to_owned()).unwrap()
}

fn ring(members: u16, rf: u8) -> Arc<Ring> {
    Arc::new(Ring::new(topology(1, members, rf)))
}

/// Returns a ring in which every slot moves to the next member.
fn moving(members: u16, rf: u8) -> Arc<Ring> {
    let mut topology = Arc::unwrap_or_clone(topology(1, members, rf));
    let change = TopologyChange::ReplicationFactor;
    topology.moving =
        Some(PendingChange { since: topology.epoch, change, rf, ring: topology.ring.clone() });
    topology.ring.rotate_left(1);
    Arc::new(Ring::new(Arc::new(topology)))
}

pub(super) fn outline(hlc: u64, live: bool) -> RecordInfo {
    RecordInfo {
        version: Version::plain(Hlc(hlc), WriterId(1)),
        written: Hlc(hlc),
        tombstone: !live,
        checksum: hlc,
        bytes: 1,
        content_type: None,
        expires_at_ms: None,
        value: None,
    }
}

fn scan(from: &str, delimiter: &str, limit: u32) -> ScanRequest {
    ScanRequest {
        slots: Slot::all().collect(),
        prefix: Bytes::new(),
        range: KeyRange::default().rest_at(Bytes::copy_from_slice(from.as_bytes())),
        delimiter: Bytes::copy_from_slice(delimiter.as_bytes()),
        samples: 1,
        limit,
        values: false,
        now: Hlc::from_ms(NOW),
        omits_tombstones: false,
        omits_huge: false,
    }
}

pub(super) fn request(prefix: &str, delimiter: &str, limit: usize) -> ListRequest {
    ListRequest {
        prefix: Bytes::copy_from_slice(prefix.as_bytes()),
        delimiter: Bytes::copy_from_slice(delimiter.as_bytes()),
        range: KeyRange::default(),
        limit,
        values: false,
        partial: false,
        level: Level::Quorum,
    }
}

#[test]
fn replica_returns_one_live_key_per_common_prefix() {
    let rows = [
        ("a", true),
        ("b/1", false),
        ("b/2", true),
        ("b/3", true),
        ("b/4", true),
        ("c", true),
        ("d/1", true),
    ];
    let rows = || rows.map(|(name, live)| (key(name), Some(outline(1, live)))).into_iter();
    let page_of = |scan: &ScanRequest| {
        let page = scan_rows(rows(), scan);
        let names: Vec<String> = page
            .entries
            .iter()
            .map(|entry| format!("{}{}", entry.key, if entry.skips { "..." } else { "" }))
            .collect();
        (names.join(" "), page.next.map(|next| String::from_utf8_lossy(&next).into_owned()))
    };

    assert_eq!(page_of(&scan("", "/", 10)), ("a b/1 b/2... c d/1...".into(), None));
    assert_eq!(
        page_of(&scan("", "/", 2)),
        ("a b/1 b/2...".into(), Some("b0".into())),
        "a common prefix counts toward the limit"
    );
    assert_eq!(page_of(&scan("", "/", 1)), ("a".into(), Some("a\0".into())));
    assert_eq!(page_of(&scan("b/3", "/", 10)), ("b/3... c d/1...".into(), None));
    assert_eq!(
        page_of(&scan("", "", 2)),
        ("a b/1 b/2".into(), Some("b/2\0".into())),
        "tombstones do not count"
    );

    let more = ScanRequest { samples: 2, ..scan("", "/", 10) };
    assert_eq!(page_of(&more), ("a b/1 b/2 b/3... c d/1".into(), None));

    let within = ScanRequest { prefix: Bytes::from_static(b"b/"), ..scan("", "/", 10) };
    assert_eq!(page_of(&within), ("b/1 b/2 b/3 b/4".into(), None));
}

#[test]
fn damaged_key_of_which_no_replica_has_a_record_is_listed_as_damaged() {
    let mut world = world(1, 1, Keys::new(), Vec::new());
    world.replicas.get_mut(&NodeNum(1)).unwrap().rows.insert(key("lost"), None);

    let page = world.page(request("", "", 10)).unwrap();

    assert_eq!(page.items, [ListedKey { key: key("lost"), outline: None }]);
}

/// A replica in memory, with its faults.
#[derive(Clone, Debug, Default)]
pub(super) struct Replica {
    /// `None` if the copy is damaged.
    pub(super) rows: BTreeMap<Key, Option<RecordInfo>>,
    down: bool,
    /// The replica replies to this many scans, and then fails.
    dies_after: Option<usize>,
    /// Every scan times out before the replica replies.
    is_slow: bool,
    /// Every scan times out, and the replica never replies.
    is_paused: bool,
    doubtful: SlotSet,
    /// The replica ignores upper bounds, as one of 0.13.0 does.
    ignores_before: bool,
}

/// Each key with its versions, the newest last. A version has three parts: whether it is a value,
/// the home replica that lacks it, and its expiry.
pub(super) type Keys = BTreeMap<String, Vec<(bool, u8, u8)>>;

pub(super) struct World {
    ring: Arc<Ring>,
    pub(super) replicas: BTreeMap<NodeNum, Replica>,
    truth: BTreeMap<Key, RecordInfo>,
    /// Random numbers that decide which reply arrives next.
    order: Vec<u8>,
    scans: usize,
}

impl World {
    fn reply(&mut self, to_send: &ScanToSend) -> Result<ScanPage, ReplyError> {
        let ring = Arc::clone(&self.ring);
        let replica = self.replicas.get_mut(&to_send.to).unwrap();
        if replica.down || replica.dies_after == Some(0) {
            return Err(GONE);
        }
        replica.dies_after = replica.dies_after.map(|left| left - 1);

        let here = |key: &Key| to_send.scan.slots.contains(ring.token(key).slot());
        let rows = replica
            .rows
            .iter()
            .filter(|(key, _)| here(key))
            .map(|(key, copy)| (key.clone(), copy.clone()));
        let mut scan = to_send.scan.clone();
        if replica.ignores_before {
            scan.range.before = None;
        }
        let page = scan_rows(rows, &scan);
        Ok(ScanPage { doubtful: replica.doubtful, ..page })
    }

    pub(super) fn page(&mut self, request: ListRequest) -> Result<KeyPage, Vec<Slot>> {
        let down: BTreeSet<NodeNum> =
            self.replicas.iter().filter(|(_, r)| r.down).map(|(n, _)| *n).collect();
        let reachability = |node| {
            if down.contains(&node) { Reachability::Disconnected } else { Reachability::Reachable }
        };
        let mut machine = ListingMachine::new(
            request,
            ClusterHealthView::new(NodeNum(1)).into(),
            Arc::clone(&self.ring),
            Hlc::from_ms(NOW),
        );

        let mut in_flight = machine.start(&reachability);
        let mut timed_out = Vec::new();
        loop {
            let more = match machine.state() {
                ListingState::Complete => return Ok(machine.into_page()),
                ListingState::Failed => return Err(machine.missing_slots().iter().collect()),
                ListingState::Unsure(key) => {
                    machine.on_read(Ok((self.truth.get(&key).cloned(), true)))
                }
                ListingState::Waiting => {
                    assert!(!in_flight.is_empty(), "the listing waits, but no scan is in progress");
                    let pick = self.order.pop().unwrap_or(0);
                    let to_send = in_flight.remove(usize::from(pick) % in_flight.len());
                    self.scans += 1;

                    let Replica { is_slow, is_paused, .. } = self.replicas[&to_send.to];
                    let is_due = is_slow && !timed_out.contains(&to_send.number);
                    if is_paused {
                        machine.on_source_timeout(to_send.number, &reachability)
                    } else if is_due || pick % 16 == 15 {
                        // The source times out first. Its reply may still arrive later.
                        let more = machine.on_source_timeout(to_send.number, &reachability);
                        timed_out.push(to_send.number);
                        in_flight.push(to_send);
                        more
                    } else {
                        timed_out.retain(|number| *number != to_send.number);
                        let reply = self.reply(&to_send);
                        machine.on_reply(to_send.number, reply, &reachability)
                    }
                }
            };
            in_flight.extend(more);
        }
    }

    pub(super) fn all(
        &mut self,
        request: &ListRequest,
    ) -> Result<(Vec<Key>, Vec<Bytes>, bool), Vec<Slot>> {
        let mut keys = Vec::new();
        let mut prefixes = Vec::new();
        let mut strict = true;
        let mut range = request.range.clone();

        loop {
            let page = self.page(ListRequest { range: range.clone(), ..request.clone() })?;
            assert!(page.items.len() + page.common_prefixes.len() <= request.limit);
            let is_covered = page.is_covered(request.level);
            for item in &page.items {
                let outline = item.outline.as_ref().unwrap();
                assert!(
                    !is_covered || Some(outline) == self.truth.get(&item.key),
                    "the newest copy"
                );
            }

            keys.extend(page.items.into_iter().map(|item| item.key));
            prefixes.extend(page.common_prefixes);
            strict &= page.strict;
            let Some(next) = page.next else { return Ok((keys, prefixes, strict)) };
            assert!(range.direction.order(&range.start(), &next).is_lt(), "no progress");
            range = range.rest_at(next);
        }
    }

    /// Returns what a listing must show.
    pub(super) fn model(&self, request: &ListRequest) -> (Vec<Key>, Vec<Bytes>) {
        let mut keys = Vec::new();
        let mut prefixes = BTreeSet::new();
        for (key, outline) in &self.truth {
            let bytes = key.as_bytes();
            if !outline.is_live(Hlc::from_ms(NOW))
                || !bytes.starts_with(&request.prefix)
                || bytes < &request.range.from[..]
                || request.range.before.as_ref().is_some_and(|before| bytes >= &before[..])
            {
                continue;
            }
            match common_prefix(&request.prefix, &request.delimiter, key) {
                Some(common) => drop(prefixes.insert(Bytes::copy_from_slice(common))),
                None => keys.push(key.clone()),
            }
        }

        let mut prefixes = Vec::from_iter(prefixes);
        if request.range.direction == Direction::Reverse {
            keys.reverse();
            prefixes.reverse();
        }
        (keys, prefixes)
    }
}

/// Creates replicas with these keys. With three or more copies, one home replica lacks each
/// version.
pub(super) fn world(members: u16, rf: u8, keys: Keys, order: Vec<u8>) -> World {
    let ring = ring(members, rf);
    let mut replicas: BTreeMap<NodeNum, Replica> =
        (1..=members).map(|n| (NodeNum(n), Replica::default())).collect();
    let mut truth = BTreeMap::new();

    for (name, versions) in keys {
        let key = key(&name);
        let homes = ring.placement(ring.token(&key).slot()).home_replicas();
        for (number, (live, lagging_index, expiry)) in versions.into_iter().enumerate() {
            let mut outline = outline(number as u64 + 1, live);
            outline.expires_at_ms = (live && expiry < 3).then(|| NOW - 1 + u64::from(expiry));
            let behind = homes[usize::from(lagging_index) % homes.len()];
            for home in homes.iter().filter(|home| homes.len() < 3 || **home != behind) {
                replicas.get_mut(home).unwrap().rows.insert(key.clone(), Some(outline.clone()));
            }
            truth.insert(key.clone(), outline);
        }
    }
    World { ring, replicas, truth, order, scans: 0 }
}

pub(super) fn keys() -> impl Strategy<Value = Keys> {
    let version = (prop::bool::weighted(0.7), any::<u8>(), 0u8..16);
    prop::collection::btree_map("[ab/]{1,4}", prop::collection::vec(version, 1..4), 0..60)
}

pub(super) fn list_request() -> impl Strategy<Value = ListRequest> {
    let delimiter = prop::sample::select(vec!["", "/", "b", "/a"]);
    let range = ("[ab/]{0,2}", prop::option::of("[ab/]{1,3}"), any::<bool>()).prop_map(
        |(from, before, is_reverse)| KeyRange {
            from: from.into(),
            before: before.map(Bytes::from),
            direction: Direction::from_reverse(is_reverse),
        },
    );
    ("[ab/]{0,2}", delimiter, 1usize..12, range).prop_map(|(prefix, delimiter, limit, range)| {
        ListRequest { range, ..request(&prefix, delimiter, limit) }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn all_pages_list_the_live_keys_of_a_majority(
        (members, rf) in prop::sample::select(vec![(1, 1), (3, 2), (3, 3), (5, 3)]),
        keys in keys(),
        request in list_request(),
        order in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let mut world = world(members, rf, keys, order);
        let (found, prefixes, strict) = world.all(&request).unwrap();
        // Fallbacks have no hints here, so a page that counts them may lack keys. Such a page is
        // not strict.
        if strict || u16::from(rf) == members {
            prop_assert_eq!((found, prefixes), world.model(&request));
        }
    }

    #[test]
    fn forward_listing_keeps_its_bounds_if_a_replica_ignores_them(
        keys in keys(),
        mut request in list_request(),
    ) {
        request.range.direction = Direction::Forward;
        let mut world = world(3, 2, keys, Vec::new());
        world.replicas.get_mut(&NodeNum(2)).unwrap().ignores_before = true;

        let (found, prefixes, _) = world.all(&request).unwrap();
        prop_assert_eq!((found, prefixes), world.model(&request));
    }

    /// One of three copies is down, fails later, has damaged rows, or reports doubtful slots.
    #[test]
    fn listing_is_complete_if_one_of_three_replicas_fails(
        keys in keys(),
        request in list_request(),
        order in prop::collection::vec(any::<u8>(), 0..40),
        (which, how, after) in (1u16..=4, 0u8..4, 0usize..4),
        members in prop::sample::select(vec![3u16, 4]),
    ) {
        let mut world = world(members, 3, keys, order.into_iter().map(|pick| pick & !8).collect());
        let replica = world.replicas.get_mut(&NodeNum(which.min(members))).unwrap();
        match how {
            0 => replica.down = true,
            1 => replica.dies_after = Some(after),
            2 => {
                for copy in replica.rows.values_mut().step_by(after + 1) {
                    *copy = None;
                }
            }
            _ => replica.doubtful = Slot::all().step_by(after + 2).collect(),
        }

        let (found, prefixes, strict) = world.all(&request).unwrap();
        prop_assert_eq!((found, prefixes), world.model(&request));
        prop_assert!(strict);
    }

    /// A slow replica may be replaced by the paused one, so the listing needs its late reply.
    #[test]
    fn listing_is_complete_if_one_replica_is_paused_and_others_are_slow(
        (members, rf) in prop::sample::select(vec![(3, 2), (3, 3), (5, 3), (5, 5)]),
        keys in keys(),
        request in list_request(),
        order in prop::collection::vec(any::<u8>(), 0..40),
        paused in 1u16..=3,
        slow in any::<[bool; 5]>(),
    ) {
        let mut world = world(members, rf, keys, order);
        for ((node, replica), is_slow) in world.replicas.iter_mut().zip(slow) {
            replica.is_slow = is_slow;
            replica.is_paused = *node == NodeNum(paused);
        }

        let (found, prefixes, strict) = world.all(&request).unwrap();
        if strict || u16::from(rf) == members {
            prop_assert_eq!((found, prefixes), world.model(&request));
        }
    }
}

fn one_key(name: &str, versions: &[(bool, u8, u8)]) -> Keys {
    [(name.to_owned(), versions.to_vec())].into()
}

#[test]
fn key_that_is_deleted_again_is_not_listed_despite_doubtful_slots() {
    let keys = one_key("ab", &[(false, 0, 0), (true, 0, 2), (false, 128, 0)]);
    let mut world = world(3, 3, keys, Vec::new());
    world.replicas.get_mut(&NodeNum(1)).unwrap().doubtful = Slot::all().step_by(2).collect();
    assert_eq!(world.all(&request("a", "", 1)), Ok((vec![], vec![], true)));
}

#[test]
fn key_that_is_deleted_again_is_not_listed_if_a_replica_has_its_value() {
    let keys = one_key("b//", &[(false, 0, 0), (true, 20, 2), (false, 21, 0)]);
    let mut world = world(3, 3, keys, Vec::new());
    assert_eq!(world.all(&request("b", "", 1)), Ok((vec![], vec![], true)));
}

#[test]
fn page_has_its_key_or_is_not_strict_when_two_sources_time_out() {
    let order = vec![47, 7, 1, 1, 110, 216, 3, 128, 255, 239];
    let mut world = world(5, 3, one_key("/aa", &[(true, 0, 2)]), order);
    let (found, _, strict) = world.all(&request("", "", 1)).unwrap();
    assert!(found == [key("/aa")] || !strict, "{found:?}");
}

fn names(count: usize) -> Keys {
    (0..count).map(|n| (format!("k{n:04}"), vec![(true, 0, 9)])).collect()
}

#[test]
fn page_sends_each_node_at_most_one_scan() {
    let mut world = world(3, 2, names(2000), Vec::new());

    let page = world.page(request("", "", 100)).unwrap();
    assert_eq!((page.items.len(), page.strict), (100, true));
    assert_eq!(world.scans, 3);
    world.scans = 0;

    // With three copies, two nodes have every slot.
    let mut three = self::world(3, 3, names(100), Vec::new());
    assert_eq!(three.page(request("", "", 100)).unwrap().next, None);
    assert_eq!(three.scans, 2);
}

#[test]
fn page_includes_hints_of_fallbacks_but_is_not_strict() {
    let mut world = world(3, 2, names(50), Vec::new());
    world.replicas.get_mut(&NodeNum(2)).unwrap().down = true;

    // The fallbacks have hints of the writes since the home replica went down.
    let ring = Arc::clone(&world.ring);
    let hinted: Vec<Key> = (0..200).map(|n| key(&format!("h{n:03}"))).collect();
    for key in &hinted {
        let placement = ring.placement(ring.token(key).slot());
        let holders = placement.home_replicas().into_iter().chain(placement.fallbacks.clone());
        for node in holders.filter(|node| *node != NodeNum(2)).take(2) {
            world.replicas.get_mut(&node).unwrap().rows.insert(key.clone(), Some(outline(5, true)));
        }
        world.truth.insert(key.clone(), outline(5, true));
    }

    let (found, _, strict) = world.all(&request("h", "", 30)).unwrap();
    assert_eq!((found, strict), (hinted, false));
}

#[test]
fn unreachable_slots_fail_the_page_or_are_listed_as_missing() {
    let mut world = world(3, 2, names(200), Vec::new());
    world.replicas.get_mut(&NodeNum(2)).unwrap().down = true;
    world.replicas.get_mut(&NodeNum(3)).unwrap().down = true;

    assert_eq!(world.page(request("", "", 10)).unwrap_err().len(), 256);
    let alone = ListRequest { partial: true, ..request("", "", 1000) };
    let page = world.page(alone).unwrap();
    assert_eq!((page.items.len(), page.missing.count(), page.next), (0, 256, None));

    // With one copy, only the slots of the reachable node are listed. No node can show that the
    // other slots are empty.
    let mut world = self::world(2, 1, names(200), Vec::new());
    world.replicas.get_mut(&NodeNum(2)).unwrap().dies_after = Some(0);
    let page = world.page(ListRequest { partial: true, ..request("", "", 1000) }).unwrap();
    assert_eq!((page.missing.count(), page.strict), (128, true));
    assert!((60..140).contains(&page.items.len()), "{}", page.items.len());
}

#[test]
fn failed_page_keeps_only_keys_listed_before_the_failure() {
    let mut world = world(2, 2, names(3000), Vec::new());
    // One source returns 100 of 1,000 keys and then fails. No other node is left.
    let ring = Arc::clone(&world.ring);
    let mut machine = ListingMachine::new(
        request("", "", 1000),
        ClusterHealthView::new(NodeNum(1)).into(),
        ring,
        Hlc::from_ms(NOW),
    );

    let scans = machine.start(&|_| Reachability::Reachable);
    let first = world.reply(&scans[0]).unwrap();
    machine.on_reply(scans[0].number, Ok(first), &|_| Reachability::Reachable);

    let mut short = scans[1].clone();
    short.scan.limit = 100;
    let short_page = world.reply(&short).unwrap();
    let more = machine.on_reply(scans[1].number, Ok(short_page), &|_| Reachability::Reachable);
    assert_eq!((machine.state(), more.len()), (ListingState::Waiting, 1));

    machine.on_reply(more[0].number, Err(GONE), &|_| Reachability::Reachable);
    assert_eq!(machine.state(), ListingState::Failed);
    assert!(machine.has_advanced());

    let page = machine.into_page();
    assert_eq!((page.items.len(), page.next.as_deref()), (100, Some(&b"k0099\0"[..])));
}

#[test]
fn node_that_a_spare_has_replaced_can_be_scanned_again() {
    let all_up = |_| Reachability::Reachable;
    let mut world = world(3, 3, names(10), Vec::new());
    let mut machine = ListingMachine::new(
        request("", "", 10),
        ClusterHealthView::new(NodeNum(1)).into(),
        Arc::clone(&world.ring),
        Hlc::from_ms(NOW),
    );
    let [mut slow, fast] = machine.start(&all_up).try_into().unwrap();
    machine.on_reply(fast.number, world.reply(&fast), &all_up);

    // The slow source's late reply has only half of the keys, so it needs a second scan.
    let [stand_in] = machine.on_source_timeout(slow.number, &all_up).try_into().unwrap();
    slow.scan.limit = 5;
    machine.on_reply(slow.number, world.reply(&slow), &all_up);
    let [second] = machine.on_source_timeout(stand_in.number, &all_up).try_into().unwrap();
    assert_eq!(second.to, slow.to);

    let [third] = machine.on_reply(second.number, Err(GONE), &all_up).try_into().unwrap();
    assert_eq!(third.to, stand_in.to);

    machine.on_reply(third.number, world.reply(&third), &all_up);
    assert_eq!(machine.into_page().items.len(), 10);
}

#[test]
fn deleted_keys_make_no_common_prefix_despite_a_stale_copy() {
    let mut keys = names(0);
    keys.extend((0..300).map(|n| (format!("a/{n:03}"), vec![(true, 0, 9), (false, 1, 9)])));
    keys.insert("b/1".to_owned(), vec![(true, 0, 9)]);
    let mut world = world(3, 3, keys, Vec::new());

    let page = world.page(request("", "/", 10)).unwrap();
    assert_eq!(page.common_prefixes, [Bytes::from_static(b"b/")]);
    assert!(page.items.is_empty());
    assert!(page.next.is_none());
    assert!(
        world.scans < 30,
        "{} scans, but each scan returns more of the doubtful keys",
        world.scans
    );
}

#[test]
fn page_stops_after_its_limit_of_examined_keys() {
    let expired = (0..12_000).map(|n| (format!("k{n:05}"), vec![(true, 0, 0)])).collect::<Keys>();
    let mut world = world(1, 1, expired, Vec::new());

    let page = world.page(request("", "", 10)).unwrap();
    assert!(page.items.is_empty());
    assert_eq!(page.next.as_deref(), Some(&b"k09999\0"[..]));
    assert_eq!(world.all(&request("", "", 10)).unwrap().0, Vec::new());
}

#[test]
fn page_after_the_prefix_is_empty_without_a_scan() {
    let mut world = world(3, 2, names(20), Vec::new());
    let page = world
        .page(ListRequest {
            range: KeyRange::default().rest_at("z".into()),
            ..request("k", "", 10)
        })
        .unwrap();
    assert_eq!((page.items.len(), page.next, world.scans), (0, None, 0));
}

#[test]
fn listing_of_moving_slots_needs_both_write_sets() {
    // With one copy, each slot has one previous and one new replica. The new one has no data yet.
    let mut world = world(3, 1, names(30), vec![]);
    world.ring = moving(3, 1);
    let (keys, _, strict) = world.all(&request("", "", 100)).unwrap();
    assert_eq!((keys.len(), strict), (30, true), "each key is on its previous replica");

    // The new replica may have a newer copy than the previous one.
    let deleted_key = key("k00");
    let token = world.ring.token(&deleted_key);
    let after = world.ring.topology().home_replicas(token.slot())[0];
    world
        .replicas
        .get_mut(&after)
        .unwrap()
        .rows
        .insert(deleted_key.clone(), Some(outline(9, false)));
    world.truth.insert(deleted_key.clone(), outline(9, false));
    assert!(
        !world.all(&request("", "", 100)).unwrap().0.contains(&deleted_key),
        "the newer copy of both replicas counts"
    );

    // One of the two replicas is not enough.
    world.replicas.get_mut(&after).unwrap().down = true;
    let lost = world.all(&request("", "", 100)).unwrap_err();
    assert!(lost.contains(&token.slot()));
}

#[test]
fn page_keeps_listed_keys_after_a_topology_change() {
    let mut world = world(3, 1, names(30), vec![]);
    let all_reachable = |_| Reachability::Reachable;
    let mut machine = ListingMachine::new(
        request("", "", 30),
        ClusterHealthView::new(NodeNum(1)).into(),
        Arc::clone(&world.ring),
        Hlc::from_ms(NOW),
    );

    for to_send in machine.start(&all_reachable) {
        // The limit is so small that no reply has all keys.
        let few = ScanToSend { scan: ScanRequest { limit: 6, ..to_send.scan.clone() }, ..to_send };
        machine.on_reply(few.number, world.reply(&few), &all_reachable);
    }
    assert!(machine.has_advanced());
    assert!(machine.state() == ListingState::Waiting);

    world.ring = moving(3, 1);
    let mut in_flight = machine.restart(Arc::clone(&world.ring), &all_reachable);
    assert!(
        in_flight.iter().all(|to_send| to_send.scan.range.from > Bytes::new()),
        "not from the beginning"
    );
    while machine.state() == ListingState::Waiting {
        let to_send = in_flight.pop().unwrap();
        in_flight.extend(machine.on_reply(to_send.number, world.reply(&to_send), &all_reachable));
    }

    let listed: Vec<Key> = machine.into_page().items.into_iter().map(|item| item.key).collect();
    assert_eq!(listed, world.truth.keys().cloned().collect::<Vec<_>>(), "each key once, in order");
}

#[test]
fn partial_page_names_the_slots_that_it_skipped_under_an_earlier_topology() {
    let keys = (0..200).map(|i| (format!("k{i:03}"), vec![(true, 0, 9)])).collect();
    let mut world = world(3, 1, keys, Vec::new());
    let all_reachable = |_| Reachability::Reachable;
    let without_n3 = |node| match node {
        NodeNum(3) => Reachability::Disconnected,
        _ => Reachability::Reachable,
    };
    let mut machine = ListingMachine::new(
        ListRequest { partial: true, ..request("", "", 1_000) },
        ClusterHealthView::new(NodeNum(1)).into(),
        Arc::clone(&world.ring),
        Hlc::from_ms(NOW),
    );

    for mut to_send in machine.start(&without_n3) {
        to_send.scan.limit = 20;
        machine.on_reply(to_send.number, world.reply(&to_send), &without_n3);
    }
    let mut in_flight = machine.restart(Arc::clone(&world.ring), &all_reachable);
    while machine.state() == ListingState::Waiting {
        let to_send = in_flight.pop().unwrap();
        in_flight.extend(machine.on_reply(to_send.number, world.reply(&to_send), &all_reachable));
    }

    let page = machine.into_page();
    assert!(page.items.len() < world.truth.len());
    for key in world.truth.keys() {
        let is_listed = page.items.iter().any(|item| item.key == *key);
        assert!(is_listed || page.missing.contains(world.ring.token(key).slot()), "{key}");
    }
}
