//! A flipped bit anywhere in a member's database never produces a wrong value or a missing key.
//! Eventually, either the replica is back in sync or its database is set aside.
//!
//! The test imitates a node: it opens the directory, reads, runs anti-entropy against a peer, and
//! scrubs each slot. When run with `--ignored`, it skips the first `A3_FLIPS_AFTER` bits of its
//! random sequence and tries the next `A3_FLIPS`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, SeekFrom, Write as _};

use a3_ports::{
    HashTreeStore, HintStore, LeafContents, NodeStateStore, RecordStore, Refusal, StoreError,
    TransferStore,
};
use a3_types::{
    Accepted, Ballot, HashSum, IdempotencyHistory, InstanceId, Leaf, OpId, RecordInfo, Slot,
    SlotSet, Span,
};
use futures_util::FutureExt;

use super::{value, wait_for};
use crate::tests::key_list;
use crate::tests::rare::{eventually, topology, wait};
use crate::tests::scan::every_slot;
use crate::tests::*;

const KEYS: usize = 300;
const FLIPS: usize = 40;

/// The records that every copy should have.
fn truth() -> Vec<(Key, Record)> {
    (0..KEYS)
        .map(|n| (key(&format!("k{n}")), record(&key(&format!("k{n}")), 1, content(n))))
        .collect()
}

fn content(n: usize) -> Content {
    match n % 20 {
        7 => Content::Tombstone,
        // Large enough for a row of its own.
        11 => Content::value(vec![n as u8; 600 + 40 * (n % 80)]),
        _ => Content::value(value(n)),
    }
}

/// Makes a directory with all kinds of data, closed cleanly.
fn member(dir: &Path) -> Identity {
    let store = open(dir);
    for (key, record) in truth() {
        call(&*store, ReplicaRequest::Write { key, record });
    }
    for n in 0..20 {
        call(&*store, hint(2 + n % 2, &format!("k{n}"), 1, value(n.into()), n % 3 == 0));
    }

    let ballot = Ballot { hlc: Hlc(1), writer: WriterId(1) };
    for n in 0..10 {
        let key = key(&format!("k{n}"));
        let record = Some(record(&key, 1, content(n)));
        let accepted = Accepted {
            ballot,
            op: OpId(Uuid::from_u128(5)),
            record,
            recent: IdempotencyHistory::default(),
        };
        call(
            &*store,
            ReplicaRequest::Accept { key, accepted: Box::new(accepted), next: Ballot::default() },
        );
    }

    wait(store.save_topology(topology(1)));
    wait(store.reserve_clock(Hlc(77)));
    let known_addresses = vec!["127.0.0.1:1".into()];
    let identity = Identity { cluster: Some(cluster()), known_addresses, ..store.identity() };
    assert_eq!(wait_for(save(&*store, &identity)), Ok(()));
    store.close();

    // Otherwise nearly all flips would hit the saved sums, which take most of the file.
    let conn = rusqlite::Connection::open(dir.join("a3.db")).unwrap();
    conn.execute_batch("DELETE FROM facts WHERE name = 'sums'; DELETE FROM sums; VACUUM").unwrap();
    identity
}

/// The result of one flip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    NoDifference,
    Repaired,
    MovedAside,
}

struct Node {
    store: Arc<SqliteStore>,
    original: InstanceId,
    damaged: usize,
}

/// The store has stopped, and its next start sets the database aside.
struct Stopped;

impl Node {
    fn is_new(&self) -> bool {
        self.store.identity().instance != self.original
    }

    fn check(&self) -> Result<(), Stopped> {
        match self.store.wait_for_failure().now_or_never() {
            Some(StoreError::Failed(reason)) => {
                assert!(reason.contains("moved aside"), "{reason}");
                Err(Stopped)
            }
            Some(other) => panic!("{other}"),
            None => Ok(()),
        }
    }

    /// Reads every key at the level `one`: the result is the value, or an error about damage.
    fn read_all(&mut self, truth: &[(Key, Record)]) -> Result<(), Stopped> {
        for (key, record) in truth {
            let request =
                ReplicaRequest::Read { key: key.clone(), part: ReadPart::Record, hints: false };
            match call(&*self.store, request) {
                ReplicaReply::Refused(Refusal::Damaged) => self.damaged += 1,
                ReplicaReply::Record { record: found, .. } => {
                    assert_eq!(found.as_ref(), Some(record), "{key}")
                }
                other => panic!("{other:?}"),
            }
        }
        self.check()
    }

    /// Scans every key. Each is intact or damaged, or its slot is doubtful. The row of a large
    /// value is not verified by a scan, so it is not compared here.
    fn scan_all(&mut self, truth: &[(Key, Record)]) -> Result<(), Stopped> {
        let mut scan = every_slot();
        let mut scanned = BTreeMap::new();
        let mut doubtful = SlotSet::NONE;
        loop {
            let page = match wait_for(self.store.scan(scan.clone())) {
                Ok(page) => page,
                Err(StoreError::Damaged(_)) => {
                    self.damaged += 1;
                    return self.check();
                }
                Err(other) => panic!("{other}"),
            };
            for slot in page.doubtful.iter() {
                doubtful.insert(slot);
            }
            scanned.extend(page.entries.into_iter().map(|entry| (entry.key, entry.copy)));
            let Some(next) = page.next else { break };
            scan.range.from = next;
        }

        self.damaged += doubtful.count();
        for (key, record) in truth {
            let is_large = record.content_bytes() > 500;
            match scanned.remove(key) {
                Some(None) => self.damaged += 1,
                Some(Some(copy)) => {
                    assert!(is_large || copy == RecordInfo::from_record(record, false), "{key}")
                }
                None => {
                    assert!(doubtful.contains(key.token(seed()).slot()), "the scan skipped {key}")
                }
            }
        }

        let known = |(key, copy): &(&Key, &Option<RecordInfo>)| {
            copy.is_none() || doubtful.contains(key.token(seed()).slot())
        };
        let invented: Vec<_> = scanned.iter().filter(|entry| !known(entry)).collect();
        assert!(invented.is_empty(), "{invented:?}");
        self.check()
    }

    fn leaf_contents(&self, slot: Slot) -> Result<LeafContents, Stopped> {
        match wait_for(self.store.leaf_contents(slot, Span::from_slot(slot).leaves().collect())) {
            Ok(contents) => Ok(contents),
            Err(error) => {
                eventually("the reader reports the damage", || self.check().is_err());
                assert!(matches!(error, StoreError::Damaged(_)));
                Err(Stopped)
            }
        }
    }

    fn sums(&self) -> Result<Vec<HashSum>, Stopped> {
        eventually("counted", || {
            self.store.slot_sums().iter().all(Option::is_some) || self.check().is_err()
        });
        self.check()?;
        Ok(self.store.slot_sums().into_iter().flatten().collect())
    }

    /// One anti-entropy round with a peer, for the slots whose sums differ.
    fn round(&mut self, truth: &[(Key, Record)]) -> Result<(), Stopped> {
        let ours = self.sums()?;
        let theirs = sums_of(truth);
        for slot in Slot::all()
            .filter(|slot| ours[slot.index()] != theirs[slot.index()].values().copied().sum())
        {
            self.exchange(slot, truth)?;
        }
        self.check()
    }

    /// Writes the records that differ from the peer's. This side has nothing that the peer lacks.
    fn exchange(&mut self, slot: Slot, truth: &[(Key, Record)]) -> Result<(), Stopped> {
        let contents = self.leaf_contents(slot)?;
        let ours: BTreeSet<&Key> = contents.intact.iter().map(|(_, key)| key).collect();
        assert_eq!(ours.len(), contents.intact.len(), "a duplicate key");

        let theirs: Vec<_> =
            truth.iter().filter(|(key, _)| key.token(seed()).slot() == slot).collect();
        assert!(ours.iter().all(|key| theirs.iter().any(|(their, _)| their == *key)));

        for (key, record) in theirs.into_iter().filter(|(key, _)| !ours.contains(key)) {
            self.damaged += 1;
            call(&*self.store, ReplicaRequest::Write { key: key.clone(), record: record.clone() });
        }
        self.check()
    }

    /// Does what `node/repair/anti_entropy/scrub.rs` does.
    fn scrub(&mut self, truth: &[(Key, Record)]) -> Result<(), Stopped> {
        for slot in Slot::all() {
            let contents = self.leaf_contents(slot)?;
            let sums = self.store.leaf_sums(slot).unwrap_or_default();
            let found = |leaf: Leaf| contents.leaves.get(&leaf).copied().unwrap_or_default();
            let sums_differ =
                Span::from_slot(slot).leaves().zip(sums).any(|(leaf, sum)| sum != found(leaf));
            let damaged =
                contents.damaged.iter().map(|key| (i64::from(slot.0), key.as_bytes().to_vec()));
            if !contents.lost.is_empty() {
                self.store.quarantine_database("a register");
                return self.check();
            }

            let rows: Vec<_> = damaged.chain(contents.strays.iter().cloned()).collect();
            if sums_differ || !rows.is_empty() {
                self.damaged += 1;
                self.exchange(slot, truth)?;
                for key in contents.damaged_keys() {
                    self.exchange(key.token(seed()).slot(), truth)?;
                }
                wait(self.store.delete_damaged(slot, rows));
                self.store.recompute_hashes(slot);
            }
        }
        self.damaged += key_list::mend(&self.store).unwrap_or(1) as usize;
        self.check()
    }

    fn run(&mut self, truth: &[(Key, Record)]) -> Result<Outcome, Stopped> {
        self.read_all(truth)?;
        self.scan_all(truth)?;
        self.round(truth)?;
        self.scrub(truth)?;
        self.round(truth)?;
        let outcome = if self.damaged == 0 { Outcome::NoDifference } else { Outcome::Repaired };

        // The replica must now agree with its peers on every row, sum and key.
        self.damaged = 0;
        self.read_all(truth)?;
        // Damaged hints are deleted when they are listed for delivery.
        for target in [2, 3] {
            wait(self.store.hints(NodeNum(target), None, 100));
        }
        self.scan_all(truth)?;
        assert_eq!(self.damaged, 0, "still refused");

        let theirs = sums_of(truth);
        for (slot, sum) in Slot::all().zip(self.sums()?) {
            let contents = self.leaf_contents(slot)?;
            assert_eq!(
                (&contents.leaves, &contents.damaged, &contents.strays),
                (&theirs[slot.index()], &vec![], &vec![]),
                "{slot}"
            );
            assert_eq!(sum, contents.leaves.values().copied().sum(), "{slot}");
            assert!(wait_for(self.store.slot_page(slot, None)).is_ok(), "{slot}");
        }
        Ok(outcome)
    }
}

fn sums_of(truth: &[(Key, Record)]) -> Vec<BTreeMap<Leaf, HashSum>> {
    let mut slots = vec![LeafContents::default(); Slot::COUNT];
    for (key, record) in truth {
        let token = key.token(seed());
        slots[token.slot().index()].add(token, key.clone(), record);
    }
    slots.into_iter().map(|contents| contents.leaves).collect()
}

/// Flips one bit in a copy of the directory, and runs a node on it.
fn flip(origin: &Path, original: &Identity, truth: &[(Key, Record)], bit: usize) -> Outcome {
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(origin.join("identity"), dir.path().join("identity")).unwrap();
    let mut bytes = std::fs::read(origin.join("a3.db")).unwrap();
    bytes[bit / 8] ^= 1 << (bit % 8);
    std::fs::write(dir.path().join("a3.db"), bytes).unwrap();

    let mut node = Node { store: open(dir.path()), original: original.instance, damaged: 0 };
    if node.is_new() {
        return Outcome::MovedAside;
    }

    match node.run(truth) {
        Ok(outcome) => outcome,
        Err(Stopped) => {
            node.store.close();
            drop(node);
            assert_ne!(open(dir.path()).identity().instance, original.instance);
            Outcome::MovedAside
        }
    }
}

/// The row keeps its position in the B-tree, but its slot column has changed. A scan of the
/// original slot would stop there, although lookups still find the rows after it. `quick_check`
/// does not detect this.
#[test]
fn misordered_row_sets_the_database_aside() {
    let origin = tempfile::tempdir().unwrap();
    let original = member(origin.path());
    let truth = truth();
    let clean = std::fs::read(origin.path().join("a3.db")).unwrap();

    // Slot and key are side by side in the row, before the version.
    let name = [b"k42".as_slice(), &1u64.to_be_bytes()[7..]].concat();
    let at = clean.windows(name.len()).position(|window| window == name).unwrap();
    assert_eq!(clean[at - 1], key("k42").token(seed()).slot().0);
    assert_eq!(flip(origin.path(), &original, &truth, (at - 1) * 8 + 6), Outcome::MovedAside);

    // Now only the scrub can find the damage, as in a database too large to check at startup.
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(origin.path().join("identity"), dir.path().join("identity")).unwrap();
    std::fs::write(dir.path().join("a3.db"), &clean).unwrap();
    let mut node = Node { store: open(dir.path()), original: original.instance, damaged: 0 };
    node.sums().ok().unwrap();

    let mut file = std::fs::OpenOptions::new().write(true).open(dir.path().join("a3.db")).unwrap();
    file.seek(SeekFrom::Start(at as u64 - 1)).unwrap();
    file.write_all(&[clean[at - 1] ^ 64]).unwrap();

    assert!(node.scrub(&truth).is_err());
    node.store.close();
    drop(node);
    assert_ne!(open(dir.path()).identity().instance, original.instance);
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn flipped_bits_are_repaired_or_set_the_database_aside() {
    let origin = tempfile::tempdir().unwrap();
    let original = member(origin.path());
    let truth = truth();
    let bits = std::fs::metadata(origin.path().join("a3.db")).unwrap().len() as usize * 8;
    let flips = std::env::var("A3_FLIPS").ok().and_then(|n| n.parse().ok()).unwrap_or(FLIPS);
    let skip = std::env::var("A3_FLIPS_AFTER").ok().and_then(|n| n.parse().ok()).unwrap_or(0);

    let mut random = 0x9e37_79b9_7f4a_7c15u64;
    let mut outcomes = BTreeMap::new();
    let mut failures = Vec::new();
    for number in 0..skip + flips {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let bit = (random >> 20) as usize % bits;
        if number < skip {
            continue;
        }

        let result = std::panic::catch_unwind(|| flip(origin.path(), &original, &truth, bit));
        match result {
            Ok(outcome) => *outcomes.entry(outcome).or_insert(0) += 1,
            Err(_) => failures.push(bit),
        }
    }

    assert!(failures.is_empty(), "{} of {flips}: bits {failures:?}; {outcomes:?}", failures.len());
    assert!(outcomes.len() == 3 || flips < FLIPS, "{outcomes:?}");
    println!("{outcomes:?}");
}
