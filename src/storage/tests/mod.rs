//! Tests of the store through its port, on a real directory.

mod additions;
mod backup;
mod changes;
mod commit_time;
mod damage;
mod dropping;
mod durability;
mod failures;
mod key_list;
mod large_values;
mod model;
mod purge;
pub(crate) mod rare;
mod reads;
mod register;
mod renewal;
mod restore;
mod result_log;
mod scan;
mod space;
mod suspect_slots;
pub(crate) mod system;
mod transfer;
mod tree;
mod write_order;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use a3_ports::testing::Rows;
use a3_ports::{
    CallKind, Clock, Inbox, MergeLogging, NodeStateStore, ReadPart, RecordStore, RecordSummary,
    ReplicaReply, ReplicaRequest, ReplicaResult, ReplyTo, Store, StoreError, Submission,
};
use a3_types::{
    ClusterId, Content, Hlc, Identity, Key, NodeNum, Record, TokenSeed, Version, WriterId,
};
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use uuid::Uuid;

use super::engine::{BatchTime, Mutation, MutationOutcome, to_mutation};
use super::*;
use system::{SystemClock, TestEntropy};

fn options(dir: &Path) -> Options {
    Options {
        data_dir: dir.to_owned(),
        node: NodeNum(1),
        durability: SyncMode::Full,
        hint_bytes_max: 1 << 20,
        cache_bytes_max: 1 << 20,
        memory: a3_types::memory::MemoryPlan::LARGEST,
        wal_bytes_max: 256 << 20,
        watermarks: a3_types::PrefixRules::default(),
    }
}

fn open(dir: &Path) -> Arc<SqliteStore> {
    open_with(options(dir))
}

/// Opens a store that belongs to a cluster, as every node's store does before it has records.
fn open_with(options: Options) -> Arc<SqliteStore> {
    let store = SqliteStore::open(options, Arc::new(SystemClock), &TestEntropy).unwrap();
    let identity = store.identity();
    if identity.cluster.is_none() {
        let update = store.update_identity(Box::new(|identity| identity.cluster = Some(cluster())));
        futures_util::FutureExt::now_or_never(update);
        // The writer thread runs the update.
        while store.identity().cluster.is_none() {
            std::thread::yield_now();
        }
    }
    store
}

/// Saves this identity, except for the parts that never change.
fn save(store: &dyn Store, identity: &Identity) -> BoxFuture<'static, Result<(), StoreError>> {
    let identity = identity.clone();
    store.update_identity(Box::new(|now| *now = identity))
}

fn cluster() -> ClusterId {
    ClusterId(Uuid::from_u128(1))
}

fn key(text: &str) -> Key {
    Key::new(text.to_owned()).unwrap()
}

fn seed() -> TokenSeed {
    TokenSeed::for_cluster(cluster())
}

fn version(hlc: u64) -> Version {
    Version::plain(Hlc(hlc), WriterId(1))
}

fn record(key: &Key, hlc: u64, content: Content) -> Record {
    Record::new(key, version(hlc), Hlc(hlc), content)
}

fn write(text: &str, hlc: u64, value: impl Into<bytes::Bytes>) -> ReplicaRequest {
    let key = key(text);
    let record = record(&key, hlc, Content::value(value));
    ReplicaRequest::Write { key, record }
}

fn hint(
    target: u16,
    text: &str,
    hlc: u64,
    value: impl Into<bytes::Bytes>,
    counted: bool,
) -> ReplicaRequest {
    let key = key(text);
    let record = record(&key, hlc, Content::value(value));
    ReplicaRequest::Hint { target: NodeNum(target), key, record, counted }
}

fn read(text: &str) -> ReplicaRequest {
    ReplicaRequest::Read { key: key(text), part: ReadPart::Record, hints: false }
}

pub(crate) struct ChannelInbox(pub(crate) mpsc::Sender<(u64, ReplicaResult)>);

impl Inbox for ChannelInbox {
    fn deliver(&self, tag: u64, reply: ReplicaResult) {
        let _ = self.0.send((tag, reply));
    }
}

/// Submits all requests in one batch. Returns the replies in the order of the requests.
fn call_all(store: &dyn Store, requests: Vec<ReplicaRequest>) -> Vec<ReplicaResult> {
    let (sender, receiver) = mpsc::channel();
    let inbox: Arc<dyn Inbox> = Arc::new(ChannelInbox(sender));
    let count = requests.len();

    let batch = requests.into_iter().zip(0..).map(|(request, tag)| {
        let token = request.key().token(seed());
        Submission {
            token,
            request,
            reply_to: ReplyTo::new(inbox.clone(), tag),
            kind: CallKind::Client,
        }
    });
    store.submit(batch.collect::<SmallVec<_>>());
    drop(inbox);

    let mut replies = BTreeMap::new();
    while replies.len() < count {
        let (tag, reply) = receiver.recv_timeout(Duration::from_secs(120)).expect("an answer");
        assert!(replies.insert(tag, reply).is_none(), "two replies to one request");
    }
    replies.into_values().collect()
}

fn call(store: &dyn Store, request: ReplicaRequest) -> ReplicaReply {
    call_all(store, vec![request]).remove(0).unwrap()
}

fn value_of(reply: ReplicaReply) -> Option<bytes::Bytes> {
    match reply {
        ReplicaReply::Record { record, .. } => record.map(|r| match r.content {
            Content::Value { bytes, .. } => bytes,
            Content::Tombstone => panic!("a tombstone"),
        }),
        other => panic!("{other:?}"),
    }
}

#[test]
fn writes_are_readable_immediately_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let large = vec![7u8; 1 << 20];
    {
        let store = open(dir.path());
        let stored = ReplicaReply::Stored { replaced: None };
        assert_eq!(call(&*store, write("small", 1, "v")), stored);
        assert_eq!(call(&*store, write("large", 1, large.clone())), stored);
        assert_eq!(call(&*store, write("empty", 1, "")), stored);

        assert_eq!(value_of(call(&*store, read("small"))), Some("v".into()));
        assert_eq!(value_of(call(&*store, read("large"))), Some(large.clone().into()));
        store.close();
        assert!(!dir.path().join("a3.db-wal").exists(), "a clean stop leaves no log");
    }

    let store = open(dir.path());
    assert_eq!(value_of(call(&*store, read("small"))), Some("v".into()));
    assert_eq!(value_of(call(&*store, read("large"))), Some(large.into()));
    assert_eq!(value_of(call(&*store, read("empty"))), Some("".into()));
    assert_eq!(value_of(call(&*store, read("absent"))), None);
    assert_eq!(store.identity().generation, 2);
}

#[test]
fn new_directory_is_accessible_only_to_its_owner() {
    use std::os::unix::fs::PermissionsExt as _;
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("new");
    let store = open(&dir);

    let non_owner_bits = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o077;
    assert_eq!(non_owner_bits(&dir), 0);
    let files: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path()).collect();
    assert!(files.contains(&dir.join("a3.db")), "{files:?}");
    assert!(files.contains(&dir.join("a3.db-wal")), "{files:?}");
    assert!(files.iter().all(|file| non_owner_bits(file) == 0), "{files:?}");
    store.close();
}

#[test]
fn only_a_newer_version_replaces_the_stored_record() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 5, "five"));
    let five = RecordSummary {
        version: version(5),
        written: Hlc(5),
        live: true,
        tombstone: false,
        checksum: record(&key("k"), 5, Content::value("five")).checksum,
    };

    assert_eq!(call(&*store, write("k", 4, "four")), ReplicaReply::Superseded { by: five });
    assert_eq!(call(&*store, write("k", 5, "five")), ReplicaReply::Superseded { by: five });
    assert_eq!(call(&*store, write("k", 6, "six")), ReplicaReply::Stored { replaced: Some(five) });
}

#[test]
fn expiry_follows_the_clock_of_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let at = SystemClock.wall_ms() + 3_600_000;
    let key = key("k");
    let content = Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(at) };
    let record = record(&key, 1, content);
    call(&*store, ReplicaRequest::Write { key: key.clone(), record });

    let live = || {
        let version =
            ReplicaRequest::Read { key: key.clone(), part: ReadPart::Version, hints: false };
        match call(&*store, version) {
            ReplicaReply::Version { seen: Some(seen), .. } => seen.live,
            other => panic!("{other:?}"),
        }
    };

    assert!(live());
    store.set_time(Hlc::from_ms(at));
    assert!(!live());
    store.set_time(Hlc::from_ms(at - 1));
    assert!(live(), "the clock was corrected");
}

#[test]
fn acknowledged_write_is_visible_to_another_connection() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();

    for n in 1..50 {
        call(&*store, write("k", n, "v"));
        let stored: i64 = conn.query_row("SELECT hlc FROM records", [], |row| row.get(0)).unwrap();
        assert_eq!(stored as u64, n);
    }
}

#[test]
fn reads_see_earlier_acknowledged_writes_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());

    std::thread::scope(|scope| {
        for worker in 0..8 {
            let store = &store;
            scope.spawn(move || {
                let name = format!("k{worker}");
                for n in 1..=200u64 {
                    assert!(matches!(
                        call(&**store, write(&name, n, n.to_string())),
                        ReplicaReply::Stored { .. }
                    ));
                    assert_eq!(value_of(call(&**store, read(&name))), Some(n.to_string().into()));
                }
            });
        }
    });

    assert_eq!(store.totals().keys, 8);
}

#[test]
fn writes_to_one_key_keep_their_order_in_a_batch() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let replies = call_all(&*store, (1..=3000).map(|n| write("k", n, "v")).collect());

    for (n, reply) in replies.into_iter().enumerate() {
        match reply.unwrap() {
            ReplicaReply::Stored { replaced } => {
                assert_eq!(replaced.map_or(0, |s| s.version.hlc.0), n as u64)
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn replaced_large_value_leaves_no_row_behind() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    let large = || {
        conn.query_row("SELECT count(*) FROM large_values", [], |row| row.get::<_, u32>(0)).unwrap()
    };

    call(&*store, write("k", 1, vec![1; 5000]));
    call(&*store, write("k", 2, vec![2; 70000]));
    assert_eq!(large(), 1);
    assert_eq!(value_of(call(&*store, read("k"))), Some(vec![2; 70000].into()));

    call(&*store, write("k", 3, "small"));
    assert_eq!(large(), 0);
}
