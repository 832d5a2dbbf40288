//! The engine behaves exactly like the in-memory model that the other crates test against, even
//! across restarts.

use std::collections::BTreeSet;

use a3_ports::SlotEntry;
use a3_ports::testing::{MapRows, apply_handoff_floor};
use a3_protocol::fallback::HandoffFloors;
use a3_protocol::repair::purge::RegisterRetention;
use a3_types::{
    Accepted, Ballot, Direction, DropRequest, Floor, KeyRange, Leaf, Register, ScanRequest, Slot,
    SlotFloor, Span, Token,
};
use proptest::prelude::*;

use super::register::{accepted, ballot};
use super::*;
use crate::tables::row::INLINE_BYTES_MAX;
use crate::testing::SqlRows;

const HINT_BYTES_MAX: u64 = 3000;

#[derive(Clone, Debug)]
enum Step {
    /// Changes that share one transaction.
    Batch(Vec<Change>),
    Purge(DropRequest),
    Reopen,
}

#[derive(Clone, Debug)]
enum Change {
    Request(Token, ReplicaRequest),
    Maintenance(Mutation),
}

/// Returns two keys in one slot and one key in another. Using few keys and versions makes conflicts
/// likely.
fn keys() -> [Key; 3] {
    let name = |n: u32| key(&format!("k{n}"));
    let in_same_slot = |n: &u32| slot_of(&name(*n)) == slot_of(&name(0));
    [0, (1..).find(in_same_slot).unwrap(), (1..).find(|n| !in_same_slot(n)).unwrap()].map(name)
}

fn slot_of(key: &Key) -> Slot {
    key.token(seed()).slot()
}

fn any_key() -> impl Strategy<Value = Key> {
    prop::sample::select(keys().to_vec())
}

fn any_slot() -> impl Strategy<Value = Slot> {
    any_key().prop_map(|key| slot_of(&key))
}

fn any_version() -> impl Strategy<Value = Version> {
    (0u64..4, 0u32..2).prop_map(|(hlc, rmw)| Version { rmw: rmw * 2, ..version(hlc) })
}

fn any_record(key: Key) -> impl Strategy<Value = Record> {
    // Cover both sides of the limit for inline values.
    let sizes = prop_oneof![
        Just(None),
        Just(Some(0)),
        Just(Some(20)),
        (495usize..515).prop_map(Some),
        Just(Some(1500))
    ];
    (any_version(), sizes, prop::option::of(0u64..3)).prop_map(
        move |(version, size, expires_in_ms)| {
            let content = size.map_or(Content::Tombstone, |size| Content::Value {
                bytes: vec![version.hlc.0 as u8; size].into(),
                content_type: None,
                expires_at_ms: expires_in_ms.map(|ms| version.hlc.0 + ms),
            });
            Record::new(&key, version, version.hlc, content)
        },
    )
}

fn any_accepted(key: Key) -> impl Strategy<Value = Accepted> {
    let record = prop::option::weighted(0.8, any_record(key));
    (0u64..8, record, 0usize..=10)
        .prop_map(|(at, record, remembered)| accepted(at, record, remembered))
}

fn any_request() -> impl Strategy<Value = Change> {
    let request = any_key().prop_flat_map(|key| {
        let [written, hinted, prepared, remembering, accepting] = [(); 5].map(|()| key.clone());
        prop_oneof![
            any_record(key.clone())
                .prop_map(move |record| ReplicaRequest::Write { key: written.clone(), record }),
            (2u16..4, any_record(key.clone()), any::<bool>()).prop_map(
                move |(target, record, counted)| {
                    ReplicaRequest::Hint {
                        target: NodeNum(target),
                        key: hinted.clone(),
                        record,
                        counted,
                    }
                }
            ),
            (0u64..8).prop_map(move |at| ReplicaRequest::Prepare {
                key: prepared.clone(),
                ballot: ballot(at),
                results_of: vec![0, at.into()]
            }),
            any_accepted(key.clone()).prop_map(move |accepted| ReplicaRequest::Remember {
                key: remembering.clone(),
                results: accepted.recent.overflow_entries().to_vec(),
            }),
            (any_accepted(key), 0u64..9).prop_map(move |(accepted, next)| ReplicaRequest::Accept {
                key: accepting.clone(),
                accepted: Box::new(accepted),
                next: ballot(next)
            }),
        ]
    });
    request.prop_map(|request| Change::Request(request.key().token(seed()), request))
}

/// Generates another replica's record and register for a key.
fn any_entry() -> impl Strategy<Value = (Token, SlotEntry)> {
    let register = |key| {
        (0u64..8, prop::option::of(any_accepted(key))).prop_map(|(promised, accepted)| {
            let least = accepted.as_ref().map_or(Ballot::default(), |a| a.ballot);
            Register { promised: ballot(promised).max(least), accepted }
        })
    };
    let entry = move |key: Key| {
        let rows =
            (prop::option::of(any_record(key.clone())), prop::option::of(register(key.clone())));
        rows.prop_map(move |(record, register)| {
            (key.token(seed()), (key.clone(), record, register))
        })
    };
    any_key().prop_flat_map(entry)
}

fn any_floor() -> impl Strategy<Value = Floor> {
    let floor =
        |(written, version, at)| Floor { written: Hlc(written), version, ballot: ballot(at) };
    (0u64..4, any_version(), 0u64..8).prop_map(floor)
}

fn any_change() -> impl Strategy<Value = Change> {
    let maintenance = prop_oneof![
        2 => prop::collection::vec(any_entry(), 1..4).prop_map(|entries| {
            Mutation::MergeEntries(entries, MergeLogging::Logged)
        }),
        2 => (2u16..4, any_key(), any_version()).prop_map(|(target, key, version)| {
            Mutation::ForgetHints(vec![(NodeNum(target), slot_of(&key), key, version)])
        }),
        1 => (0u64..20)
            .prop_map(|kept_before_ms| Mutation::DropHints { kept_before_ms, limit: 100 }),
        2 => (any_slot(), any_floor(), 0u64..4).prop_map(|(slot, floor, sealed)| {
            Mutation::Raise(vec![(slot, SlotFloor { floor, sealed: Hlc(sealed) })])
        }),
        1 => any_floor().prop_map(|floor| {
            let keys = keys().map(|key| (key.token(seed()), key)).to_vec();
            Mutation::DropCovered { floor, keys }
        }),
        1 => any_slot().prop_map(|slot| Mutation::DropSlot { seed: seed(), slot }),
        1 => (0u64..8).prop_map(|ms| Mutation::ExpireResults { now: Hlc::from_ms(ms), limit: 100 }),
        2 => (0u64..8).prop_map(|ms| Mutation::ExpireDue { now: Hlc::from_ms(ms), limit: 2 }),
    ];
    prop_oneof![3 => any_request(), 1 => maintenance.prop_map(Change::Maintenance)]
}

fn any_step() -> impl Strategy<Value = Step> {
    let purge = |(slot, floor, up_to)| Step::Purge(DropRequest { slot, floor, up_to: Hlc(up_to) });
    prop_oneof![
        12 => prop::collection::vec(any_change(), 1..6).prop_map(Step::Batch),
        2 => (any_slot(), any_floor(), 0u64..4).prop_map(purge),
        1 => Just(Step::Reopen),
    ]
}

/// Applies a change to the model, and returns the outcome that the engine must produce.
fn expected(
    map: &mut MapRows,
    floors: &mut HandoffFloors,
    wall_ms: u64,
    change: &Change,
) -> MutationOutcome {
    match change {
        Change::Request(token, request) => {
            let reply = map.apply(wall_ms, &[(*token, request.clone())]).remove(0);
            MutationOutcome::Reply(apply_handoff_floor(request, reply, floors.of(token.slot())))
        }
        Change::Maintenance(mutation) => match mutation.clone() {
            Mutation::ForgetHints(delivered) => {
                for (_, slot, _, version) in &delivered {
                    floors.on_hint_delivered(*slot, *version);
                }
                map.forget_hints(delivered);
                MutationOutcome::Done
            }
            Mutation::MergeEntries(entries, _) => {
                map.merge_entries(&entries);
                MutationOutcome::Done
            }
            Mutation::Raise(floors) => {
                map.raise_floors(&floors);
                MutationOutcome::Done
            }
            Mutation::DropHints { kept_before_ms, .. } => {
                MutationOutcome::Dropped(map.drop_hints_before(kept_before_ms))
            }
            Mutation::DropCovered { floor, keys } => {
                MutationOutcome::Dropped(map.drop_covered(&floor, &keys))
            }
            Mutation::DropSlot { seed, slot } => {
                MutationOutcome::DroppedPart(map.drop_slot(seed, slot), false)
            }
            Mutation::ExpireDue { now, limit } => {
                MutationOutcome::Ended(map.expire_due(seed(), now, limit))
            }
            Mutation::ExpireResults { now, .. } => {
                MutationOutcome::Dropped(map.expire_results(now))
            }
            other => panic!("{other:?}"),
        },
    }
}

fn observable_state(rows: &dyn Rows) -> impl PartialEq + std::fmt::Debug + use<> {
    let keys = keys().map(|key| (slot_of(&key), key));
    let read = |(slot, key): &(Slot, Key)| {
        [ReadPart::Record, ReadPart::Version]
            .map(|part| [true, false].map(|hints| rows.read(*slot, key, part, hints)))
    };
    let reads = keys.each_ref().map(read);

    let hints = [2, 3].map(|n| rows.hints(NodeNum(n), None, 10));
    let after = rows.hints(NodeNum(2), Some(&keys[0]), 1);
    let totals = rows
        .hint_totals()
        .into_iter()
        .map(|(n, t)| (n, t.count, t.bytes, t.oldest_ms))
        .collect::<Vec<_>>();

    let slots: BTreeSet<Slot> = keys.iter().map(|(slot, _)| *slot).collect();
    let of_slot = |slot: Slot| {
        let leaves: Vec<Leaf> = Span::from_slot(slot).leaves().collect();
        let purge_mutation =
            (rows.slot_floor(slot), rows.survey(seed(), slot), rows.unsettled(seed(), slot));
        let tombstones = rows.greatest_tombstone(seed(), slot, Hlc(2));
        let contents = rows.leaf_contents(seed(), slot, &leaves[1..]);
        let results = rows.results(slot, None, 100);
        let later = rows.results(slot, results.first().map(|(id, _)| *id), 1);
        let entries = (rows.slot(seed(), slot), results, later);
        (rows.leaf_sums(seed(), slot), contents, entries, purge_mutation, tombstones)
    };
    let of_slots = slots.into_iter().map(of_slot).collect::<Vec<_>>();

    let scan = |delimiter: &'static str, direction| ScanRequest {
        slots: Slot::all().collect(),
        prefix: "k".into(),
        range: KeyRange { from: "k0".into(), before: None, direction },
        delimiter: delimiter.into(),
        samples: 1,
        limit: 2,
        values: true,
        now: Hlc::from_ms(4),
        omits_tombstones: false,
        omits_huge: false,
    };
    let scans = [Direction::Forward, Direction::Reverse]
        .map(|direction| ["", "1"].map(|delimiter| rows.scan(seed(), &scan(delimiter, direction))));

    let sums = rows.slot_sums(seed());
    (
        reads,
        (hints, after, totals),
        of_slots,
        scans,
        (sums, rows.records(&keys), rows.slots_with_hints(Hlc(2))),
    )
}

/// Checks that no rows have leaked, and that the list of keys agrees with the records.
fn check_tables(map: &MapRows, engine: &Engine) {
    let rows = |table| -> i64 {
        engine
            .conn
            .query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0))
            .unwrap()
    };
    assert_eq!(engine.result_row_count.get() as usize, map.results.len());
    assert_eq!(rows("registers") as usize, map.registers.len());

    for (table, is_deleted) in [("live_keys", false), ("deleted_keys", true)] {
        let mut select =
            engine.conn.prepare(&format!("SELECT key FROM {table} WHERE key > x''")).unwrap();
        let listed = select.query_map([], |row| row.get::<_, Vec<u8>>(0)).unwrap();
        let records = map.records.iter().filter(|(_, record)| record.is_tombstone() == is_deleted);
        let stored: Vec<_> = records.map(|(key, _)| key.as_bytes()).collect();
        assert_eq!(listed.map(Result::unwrap).collect::<Vec<_>>(), stored, "{table}");
    }

    let hinted = map.hints.values().map(|hint| (&hint.key, &hint.record));
    let accepted = map
        .registers
        .iter()
        .filter_map(|(key, register)| Some((key, register.accepted.as_ref()?.record.as_ref()?)));
    let all = map.records.iter().chain(hinted).chain(accepted);
    let is_large = |(key, record): &(&Key, &Record)| {
        key.as_bytes().len() + record.content_bytes() > INLINE_BYTES_MAX
    };
    assert_eq!(rows("large_values") as usize, all.filter(is_large).count());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn engine_returns_the_same_results_as_the_model(
        steps in prop::collection::vec(any_step(), 1..20)
    ) {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let path = dir.path().join("a3.db");
            let engine = Engine::open(&path, NodeNum(1), SyncMode::Normal, HINT_BYTES_MAX).unwrap();
            SqlRows::new(engine.with_cache(1 << 20))
        };
        let hint_bytes_max = Some(HINT_BYTES_MAX);
        let mut map =
            MapRows { hint_bytes_max, copy_bytes_max: INLINE_BYTES_MAX, ..MapRows::default() };
        let mut floors = HandoffFloors::starting_at(Hlc::ZERO);
        let mut sql = open();

        for (wall_ms, step) in (1..).zip(steps) {
            match step {
                Step::Batch(changes) => {
                    let apply = |change| expected(&mut map, &mut floors, wall_ms, change);
                    let expected: Vec<_> = changes.iter().map(apply).collect();
                    let mutation = |change| match change {
                        Change::Request(token, request) => to_mutation(token, request).unwrap(),
                        Change::Maintenance(mutation) => mutation,
                    };
                    let mutations: Vec<_> = changes.into_iter().map(mutation).collect();
                    prop_assert_eq!(sql.change(wall_ms, &mutations), expected);
                }
                Step::Purge(drop) => {
                    let age =
                        RegisterRetention { now: Hlc::from_ms(wall_ms), promised_up_to: Hlc(4) };
                    prop_assert_eq!(sql.purge(seed(), &drop, age), map.purge(seed(), &drop, age));
                }
                Step::Reopen => {
                    sql = open();
                    floors = HandoffFloors::starting_at(floors.highest());
                }
            }

            prop_assert_eq!(observable_state(&sql), observable_state(&map));
            check_tables(&map, &sql.engine);
        }
    }
}
