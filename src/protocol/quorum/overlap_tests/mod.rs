//! An exhaustive test of the promise, on three to five nodes: no read returns a version below an
//! acknowledged one, and no later write is acknowledged with such a version.
//!
//! Two writes and then a read run on the real state machines. The search tries every order of their
//! requests, replies, timeouts and errors, of hinted handoff, and of restarts of the fallback.
//! Whatever a round has sent may also land anywhere after that round. Each operation must
//! succeed, too, unless two nodes fail it.
//!
//! A write is executed and answered in one step, because one whose reply is lost can land afterward
//! instead. The home replicas are interchangeable, so the read prefers n1.
//!
//! A change of the fallback may begin and end between any two operations. Changes that move replicas,
//! requests that span epochs, and four copies make the search too large, and are left to the simulator.
//!
//! Reads and writes each have a search of their own, which keeps both small. A read sees only which disks a write
//! has reached, so its search needs no restarts, and its writes suspect no node.

mod disks;
mod world;

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::Arc;

use a3_types::NodeNum;
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use self::disks::Entry;
use self::world::World;
use super::Reachability;
use super::testing::{n, placement, with_groups};
use crate::topology::ring::Placement;

const NODES: [NodeNum; 5] = [NodeNum(1), NodeNum(2), NodeNum(3), NodeNum(4), NodeNum(5)];
/// The size of a group with two or three copies.
const GROUP_SIZE: usize = 3;

/// The home replicas of a group, and its fallback.
type Group = (&'static [u16], Option<u16>);

/// The groups before and after a change that replaces only the fallback.
const NEW_FALLBACK: [Group; 2] = [(&[1, 2], Some(3)), (&[1, 2], Some(4))];

/// What the failure detector of a coordinator says. It suspects at most one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Suspicion {
    None,
    Slow(NodeNum),
    LastResort(NodeNum),
    Disconnected(NodeNum),
}

impl Suspicion {
    /// Returns each of these suspicions of each node, and the absence of any.
    fn of_any_node(members: usize, kinds: &[fn(NodeNum) -> Self]) -> Vec<Self> {
        let suspicions = kinds.iter().flat_map(|kind| NODES[..members].iter().copied().map(kind));
        suspicions.chain([Self::None]).collect()
    }

    fn reachability(self) -> impl Fn(NodeNum) -> Reachability {
        move |node| match self {
            Self::Slow(slow) if slow == node => Reachability::Slow,
            Self::LastResort(late) if late == node => Reachability::LastResort,
            Self::Disconnected(down) if down == node => Reachability::Disconnected,
            _ => Reachability::Reachable,
        }
    }
}

/// A tempting simplification of the rules. Each one loses a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shortcut {
    /// The fallback forgets a hint once it is delivered.
    NoFloor,
    FloorInMemory,
    /// The floor is saved in a transaction after the one that deletes the hint.
    FloorSavedLater,
    /// The fallback looks only at the hint for the same home replica.
    SameTargetOnly,
    /// Only a timestamp below the floor is restamped.
    EqualTimestampPasses,
    /// In place of a floor, home replicas wait for the fallback's reply, as they do in a read.
    FallbackFirst,
    /// One reply with a newer version is enough, once the other nodes have timed out.
    RestampBeforeQuorum,
    /// The home replicas do not catch up if only the fallback changes.
    NoCatchUp,
}

#[derive(Clone)]
struct Search {
    /// The key's placement in each epoch.
    placements: Vec<Arc<Placement>>,
    write_suspicions: Vec<Suspicion>,
    /// Without any, no read follows the writes.
    read_suspicions: Vec<Suspicion>,
    includes_failed_writes: bool,
    /// The clock reservations with which the fallback may restart, besides its saved floor.
    reservations_at_restart: Vec<u8>,
    shortcut: Option<Shortcut>,
}

impl Search {
    fn for_reads(placements: Vec<Arc<Placement>>, read_suspicions: Vec<Suspicion>) -> Self {
        Self {
            placements,
            write_suspicions: vec![Suspicion::None],
            read_suspicions,
            includes_failed_writes: false,
            reservations_at_restart: Vec::new(),
            shortcut: None,
        }
    }

    fn for_writes(placements: Vec<Arc<Placement>>) -> Self {
        Self { reservations_at_restart: vec![0], ..Self::for_reads(placements, Vec::new()) }
    }

    /// Visits every world. Returns the number of finished reads, or one that breaks the promise.
    fn run(&self, start: World) -> Result<usize, Box<World>> {
        let mut visited = BTreeSet::new();
        let mut unexplored = vec![start];
        let mut finished_reads = 0;

        while let Some(world) = unexplored.pop() {
            if world.breaks_promise() {
                return Err(Box::new(world));
            }
            if world.check_read() {
                finished_reads += 1;
                continue;
            }

            for successor in world.successors(self) {
                let is_wanted = self.includes_failed_writes || !successor.has_failed_write;
                if is_wanted && visited.insert(Xxh3DefaultBuilder.hash_one(&successor)) {
                    unexplored.push(successor);
                }
            }
        }
        Ok(finished_reads)
    }
}

/// Returns the only placement of a cluster whose topology does not change.
fn cluster(members: usize, copies: usize) -> Vec<Arc<Placement>> {
    let (homes, fallbacks) = [1, 2, 3, 4, 5][..members].split_at(copies);
    vec![placement(&[homes], fallbacks)]
}

/// Returns the placements before, during and after a change that ends in the group `last`.
fn change([old, new]: [Group; 2], last: Group) -> Vec<Arc<Placement>> {
    [with_groups(&[old]), with_groups(&[old, new]), with_groups(&[last])].map(Arc::new).to_vec()
}

/// The first write. It wins a tie, because its writer number is higher than the second one's.
fn put(timestamp: u8) -> Entry {
    Entry { timestamp, writer: 2, is_tombstone: false }
}

fn delete(timestamp: u8) -> Entry {
    Entry { timestamp, writer: 1, is_tombstone: true }
}

/// The record of a failed write, whose timestamp lies between those of the other two.
const LEFTOVER: Entry = Entry { timestamp: 3, writer: 3, is_tombstone: false };

#[test]
fn read_of_two_copies_sees_a_put_and_then_a_delete() {
    let search = Search::for_reads(cluster(5, 2), vec![Suspicion::None, Suspicion::Slow(n(2))]);

    assert!(search.run(World::new(&[put(1), delete(2)], None)).unwrap() > 0);
}

#[test]
fn read_sees_a_write_on_four_and_five_nodes() {
    for (members, copies) in [(4, 2), (4, 3), (5, 3)] {
        let suspicions = Suspicion::of_any_node(members, &[Suspicion::Disconnected]);
        let search = Search::for_reads(cluster(members, copies), suspicions);

        assert!(search.run(World::new(&[put(1)], None)).unwrap() > 0);
    }
}

#[test]
fn later_write_wins_although_its_clock_is_behind() {
    let writes = [put(5), delete(1)];

    Search::for_writes(cluster(4, 2)).run(World::new(&writes, None)).unwrap();
    Search::for_writes(cluster(5, 3)).run(World::new(&writes, Some(LEFTOVER))).unwrap();
}

#[test]
fn each_shortcut_loses_a_write() {
    for (shortcut, copies, later_timestamp, leftover) in [
        (Shortcut::NoFloor, 2, 1, None),
        (Shortcut::FloorInMemory, 2, 1, None),
        (Shortcut::FloorSavedLater, 2, 1, None),
        (Shortcut::SameTargetOnly, 2, 1, None),
        (Shortcut::EqualTimestampPasses, 2, 5, None),
        (Shortcut::FallbackFirst, 2, 1, None),
        (Shortcut::RestampBeforeQuorum, 3, 1, Some(LEFTOVER)),
    ] {
        let search = Search { shortcut: Some(shortcut), ..Search::for_writes(cluster(3, copies)) };

        let result = search.run(World::new(&[put(5), delete(later_timestamp)], leftover));

        assert!(result.is_err(), "{shortcut:?} loses nothing");
    }
}

#[test]
fn new_fallback_loses_a_write_without_both_groups_and_a_catch_up() {
    let [old, new] = NEW_FALLBACK;
    let finds_write = |placements, shortcut| {
        let search = Search::for_reads(placements, vec![Suspicion::Disconnected(n(1))]);
        Search { shortcut, ..search }.run(World::new(&[put(1)], None)).is_ok()
    };
    let with_only = |group: Group| {
        let mut placements = change(NEW_FALLBACK, new);
        placements[1] = with_groups(&[group]).into();
        placements
    };

    assert!(!finds_write(change(NEW_FALLBACK, new), Some(Shortcut::NoCatchUp)));
    assert!(!finds_write(with_only(old), None));
    assert!(!finds_write(with_only(new), None));
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn later_write_wins_with_two_or_three_copies_and_any_clocks() {
    let kinds = [Suspicion::Slow, Suspicion::LastResort, Suspicion::Disconnected];

    for copies in [2, 3] {
        let search = Search {
            write_suspicions: Suspicion::of_any_node(GROUP_SIZE, &kinds),
            reservations_at_restart: vec![0, 20],
            ..Search::for_writes(cluster(5, copies))
        };
        for [first, second] in [[5, 1], [5, 5], [1, 5], [2, 1]] {
            search.run(World::new(&[put(first), delete(second)], Some(LEFTOVER))).unwrap();
        }
    }
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn read_of_two_or_three_copies_sees_any_two_writes() {
    for copies in [2, 3] {
        let suspicions =
            Suspicion::of_any_node(GROUP_SIZE, &[Suspicion::Slow, Suspicion::Disconnected]);
        let search = Search {
            includes_failed_writes: true,
            ..Search::for_reads(cluster(5, copies), suspicions)
        };
        // In the second case, the later write comes from a clock that is behind.
        for writes in [[put(1), delete(2)], [delete(2), put(1)]] {
            assert!(search.run(World::new(&writes, None)).unwrap() > 0);
        }
    }
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn read_sees_a_write_through_a_change_of_the_fallback_and_its_abort() {
    for last in NEW_FALLBACK {
        let suspicions = vec![Suspicion::Disconnected(n(1))];
        let search = Search::for_reads(change(NEW_FALLBACK, last), suspicions);

        assert!(search.run(World::new(&[put(1)], None)).unwrap() > 0);
    }
}
