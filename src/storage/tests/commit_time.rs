//! A commit is given time for every large value that it writes, reads or frees, and for no other.

use a3_protocol::repair::purge::RegisterRetention;
use a3_types::limits::{VALUE_BYTES_CEILING, transfer_time};
use a3_types::{Ballot, DiskFault, DropRequest, Floor, Register, Slot, SlotFloor};

use super::rare::eventually;
use super::register::{accepted, ballot};
use super::*;

const VALUE_BYTES: usize = 1 << 20;
const EXPIRES_AT_MS: u64 = 1 << 40;

fn photo() -> Key {
    key("photo")
}

fn slot() -> Slot {
    photo().token(seed()).slot()
}

fn large(hlc: u64) -> Record {
    let bytes = vec![7; VALUE_BYTES].into();
    let content = Content::Value { bytes, content_type: None, expires_at_ms: Some(EXPIRES_AT_MS) };
    record(&photo(), hlc, content)
}

fn tombstone(hlc: u64) -> Record {
    record(&photo(), hlc, Content::Tombstone)
}

fn store(record: Record) -> Mutation {
    Mutation::Write { token: photo().token(seed()), key: photo(), record }
}

fn store_hint(record: Record) -> Mutation {
    Mutation::Hint { target: NodeNum(2), slot: slot(), key: photo(), record, counted: false }
}

fn prepare(hlc: u64) -> Mutation {
    Mutation::Prepare { slot: slot(), key: photo(), ballot: ballot(hlc), results_of: Vec::new() }
}

fn accept(record: Record) -> Mutation {
    let accepted = Box::new(accepted(record.written.0, Some(record), 0));
    Mutation::Accept { slot: slot(), key: photo(), accepted, next: Ballot::default() }
}

fn merge_register(record: Record) -> Mutation {
    let accepted = accepted(record.written.0, Some(record), 0);
    let register = Register { promised: accepted.ballot, accepted: Some(accepted) };
    let entry = (photo().token(seed()), (photo(), None, Some(register)));
    Mutation::MergeEntries(vec![entry], MergeLogging::Logged)
}

fn engine_after(earlier: &[Mutation]) -> Engine {
    let mut engine =
        Engine::open(Path::new(":memory:"), NodeNum(1), SyncMode::Full, 1 << 30).unwrap();
    engine.apply(BatchTime::default(), earlier).unwrap();
    engine
}

/// Applies `earlier`, and returns for how many large values the commit of `mutation` is given time.
async fn values_allowed_for(earlier: &[Mutation], mutation: Mutation) -> usize {
    time_commit(engine_after(earlier), 0, mutation).await
}

/// Returns for how many large values a commit is given time if it starts with `planned_values`.
async fn time_commit(mut engine: Engine, planned_values: usize, mutation: Mutation) -> usize {
    const ELAPSED: Duration = Duration::from_secs(60);

    engine.commit_timer.start((planned_values * VALUE_BYTES) as u64);
    engine.apply(BatchTime::default(), &[mutation]).unwrap();
    tokio::time::advance(ELAPSED).await;

    let allowed = ELAPSED - engine.commit_timer.delay();
    allowed.div_duration_f64(transfer_time(VALUE_BYTES)).round() as usize
}

#[tokio::test(start_paused = true)]
async fn commit_is_given_time_for_a_records_value() {
    let stored = [store(large(5))];
    let expire = Mutation::ExpireDue { now: Hlc::from_ms(EXPIRES_AT_MS), limit: 10 };
    let rows = vec![(slot().0.into(), photo().as_bytes().to_vec())];
    let discard = Mutation::Discard { seed: seed(), slot: slot(), rows };

    assert_eq!(values_allowed_for(&[], store(tombstone(6))).await, 0);
    assert_eq!(values_allowed_for(&[], store(large(6))).await, 1);
    assert_eq!(values_allowed_for(&stored, store(large(6))).await, 2);
    assert_eq!(values_allowed_for(&stored, store(tombstone(6))).await, 1);
    assert_eq!(values_allowed_for(&stored, expire).await, 1);
    assert_eq!(values_allowed_for(&stored, prepare(6)).await, 1);
    assert_eq!(values_allowed_for(&stored, discard).await, 1);
    assert_eq!(values_allowed_for(&stored, Mutation::Mark(1)).await, 0);
}

#[tokio::test(start_paused = true)]
async fn commit_is_given_time_for_a_hints_value() {
    let hinted = [store_hint(large(5))];
    let forget = Mutation::ForgetHints(vec![(NodeNum(2), slot(), photo(), version(5))]);

    assert_eq!(values_allowed_for(&hinted, store_hint(tombstone(6))).await, 1);
    assert_eq!(values_allowed_for(&hinted, forget).await, 1);
}

#[tokio::test(start_paused = true)]
async fn commit_is_given_time_for_a_registers_value() {
    let proposed = [accept(large(5))];

    assert_eq!(values_allowed_for(&proposed, prepare(6)).await, 1);
    assert_eq!(values_allowed_for(&proposed, prepare(4)).await, 0, "a preempted one reads nothing");
    assert_eq!(values_allowed_for(&proposed, accept(tombstone(6))).await, 1);
    assert_eq!(values_allowed_for(&proposed, store(tombstone(6))).await, 1);
    assert_eq!(values_allowed_for(&proposed, store(large(5))).await, 1, "the value is reused");
    assert_eq!(values_allowed_for(&proposed, merge_register(tombstone(6))).await, 1);
    assert_eq!(values_allowed_for(&[], merge_register(large(6))).await, 1);
}

#[tokio::test(start_paused = true)]
async fn commit_is_given_time_for_the_value_of_a_purged_register() {
    let floor = Floor { written: Hlc(9), version: version(9), ballot: ballot(9) };
    let raise = Mutation::Raise(vec![(slot(), SlotFloor { floor, ..SlotFloor::default() })]);
    let long_after = Hlc::from_ms(EXPIRES_AT_MS);
    let purge = Mutation::Purge {
        seed: seed(),
        drop: DropRequest { slot: slot(), floor, up_to: Hlc(9) },
        age: RegisterRetention { now: long_after, promised_up_to: long_after },
        keys: vec![(photo().as_bytes().to_vec(), None)],
    };

    assert_eq!(values_allowed_for(&[accept(large(5)), raise], purge).await, 1);
}

#[tokio::test(start_paused = true)]
async fn commit_keeps_the_time_that_it_started_with() {
    assert_eq!(time_commit(engine_after(&[]), 3, store(large(5))).await, 3);
}

#[tokio::test(start_paused = true)]
async fn damaged_length_gives_no_more_time_than_the_largest_value() {
    let engine = engine_after(&[store(large(5))]);
    engine.conn.execute("UPDATE records SET large_bytes = 1 << 40", []).unwrap();

    let values = time_commit(engine, 0, store(tombstone(6))).await;

    assert_eq!(values, VALUE_BYTES_CEILING / VALUE_BYTES);
}

#[test]
fn store_reports_a_stuck_commit_until_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let is_late = || !store.vitals().commit_delay.is_zero();
    store.set_fault(Some(DiskFault::Frozen));

    std::thread::scope(|scope| {
        scope.spawn(|| call(&*store, write("small", 1, "value")));
        eventually("the commit is late", is_late);
        store.set_fault(None);
    });

    eventually("no commit is late", || !is_late());
}
