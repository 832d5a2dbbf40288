//! A listing runs while fallbacks hand their hints to the home replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use a3_types::{Hlc, Key, NodeNum, ScanPage, ScanRequest};
use proptest::prelude::*;

use super::tests::{key, outline, request};
use super::{KeyPage, ListingMachine, ListingState, ScanToSend, scan_rows};
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::testing::all_up;
use crate::topology::change::{self, TopologyRequest};
use crate::topology::ring::Ring;
use crate::topology::testing::{initial_topology, newcomer};

const STEPS_MAX: usize = 5_000;

/// An endless supply of random choices.
struct Choices(std::iter::Cycle<std::vec::IntoIter<u16>>);

impl Choices {
    fn below(&mut self, count: usize) -> usize {
        usize::from(self.0.next().unwrap()) % count
    }
}

struct Hint {
    holder: NodeNum,
    target: NodeNum,
    key: Key,
}

#[derive(Default)]
struct Disks {
    rows: BTreeSet<(NodeNum, Key)>,
    hints: Vec<Hint>,
}

impl Disks {
    /// Stores the key on a bare majority of one group, which includes its fallback if it has one.
    /// During a change, a write from before it is only in the old group, and one from after it only
    /// in the new group.
    fn write(&mut self, ring: &Ring, key: &Key, choices: &mut Choices) {
        let groups: Vec<_> = ring.placement(ring.token(key).slot()).groups().collect();
        let group = groups[choices.below(groups.len())];
        let mut homes = group.homes.to_vec();
        homes.rotate_left(choices.below(group.homes.len()));
        homes.truncate(group.homes.len() / 2 + 1);

        if let Some(holder) = group.fallback {
            self.hints.push(Hint { holder, target: homes.remove(0), key: key.clone() });
        }
        self.rows.extend(homes.into_iter().map(|home| (home, key.clone())));
    }

    fn hand_off_some(&mut self, choices: &mut Choices) {
        for _ in 0..choices.below(4).min(self.hints.len()) {
            let hint = self.hints.swap_remove(choices.below(self.hints.len()));
            self.rows.insert((hint.target, hint.key));
        }
    }

    fn scan(&self, ring: &Ring, node: NodeNum, scan: &ScanRequest) -> ScanPage {
        let rows = self.rows.iter().map(|(holder, key)| (*holder, key));
        let hints = self.hints.iter().map(|hint| (hint.holder, &hint.key));
        let keys: BTreeSet<&Key> = rows
            .chain(hints)
            .filter(|(holder, key)| *holder == node && scan.slots.contains(ring.token(key).slot()))
            .map(|(_, key)| key)
            .collect();
        scan_rows(keys.into_iter().map(|key| (key.clone(), Some(outline(1, true)))), scan)
    }
}

struct ScanInFlight {
    request: ScanToSend,
    /// What the node found, once it has executed the scan.
    page: Option<ScanPage>,
    has_timed_out: bool,
}

/// Lists half of the keys, while scans, replies, timeouts and handoffs happen in random order.
fn list_while_hints_move(ring: &Arc<Ring>, keys: &[Key], choices: &mut Choices) -> KeyPage {
    let mut disks = Disks::default();
    for key in keys {
        disks.write(ring, key, choices);
    }

    let health_view = ClusterHealthView::new(NodeNum(1)).into();
    let request = request("", "", keys.len() / 2);
    let mut machine = ListingMachine::new(request, health_view, Arc::clone(ring), Hlc::ZERO);
    let mut to_send = machine.start(&all_up);
    let mut in_flight = Vec::new();

    for step in 0.. {
        if machine.state() != ListingState::Waiting {
            break;
        }
        assert!(step < STEPS_MAX, "the listing makes no progress");

        let sent = |request| ScanInFlight { request, page: None, has_timed_out: false };
        in_flight.extend(to_send.drain(..).map(sent));
        assert!(!in_flight.is_empty(), "the listing waits, but no scan is in progress");
        disks.hand_off_some(choices);

        let mut scan = in_flight.swap_remove(choices.below(in_flight.len()));
        if !scan.has_timed_out && choices.below(4) == 0 {
            to_send = machine.on_source_timeout(scan.request.number, &all_up);
            in_flight.push(ScanInFlight { has_timed_out: true, ..scan });
        } else if let Some(page) = scan.page {
            to_send = machine.on_reply(scan.request.number, Ok(page), &all_up);
        } else {
            // Short replies cause many refills.
            let short =
                ScanRequest { limit: 1 + choices.below(20) as u32, ..scan.request.scan.clone() };
            scan.page = Some(disks.scan(ring, scan.request.to, &short));
            in_flight.push(scan);
        }
    }

    assert_eq!(machine.state(), ListingState::Complete);
    machine.into_page()
}

fn pending_change() -> impl Strategy<Value = Option<TopologyRequest>> {
    prop::option::of(prop_oneof![
        Just(TopologyRequest::Join(newcomer(9, 9))),
        Just(TopologyRequest::Leave(NodeNum(2))),
        Just(TopologyRequest::Weight(NodeNum(1), 3)),
        Just(TopologyRequest::ReplicationFactor(3)),
    ])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn listing_misses_no_key_while_its_hint_moves(
        (members, copies) in prop_oneof![(3u16..6, Just(2)), (5u16..7, Just(4))],
        change in pending_change(),
        choices in prop::collection::vec(any::<u16>(), 997),
    ) {
        let stable = initial_topology(members, copies);
        let pending = change.map(|request| change::begin(&stable, &request).unwrap());
        let ring = Arc::new(Ring::new(pending.unwrap_or(stable).into()));
        let keys: Vec<Key> = (0..60).map(|number| key(&format!("{number:02}"))).collect();

        let page = list_while_hints_move(&ring, &keys, &mut Choices(choices.into_iter().cycle()));

        let listed: Vec<Key> = page.items.into_iter().map(|item| item.key).collect();
        prop_assert_eq!(listed, &keys[..30]);
    }
}
