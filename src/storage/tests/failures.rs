//! How the store handles problems with its directory, its disk or individual rows.

use a3_ports::{CallKind, NodeStateStore, PeerError, RecordStore, Refusal, StoreError};
use a3_types::{Identity, Token};
use futures_util::FutureExt;

use super::*;
use crate::checkpoint::Checkpointer;
use crate::database::schema;
use crate::startup::data_dir::FileMarkNote;
use crate::status::StoreStatus;
use crate::write_queue::{MutationJob, MutationReplyTo, WriteQueue};
use crate::writer::WriterThread;

#[test]
fn directory_opens_only_once_and_only_for_its_own_node() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let reopen = |options| SqliteStore::open(options, Arc::new(SystemClock), &TestEntropy);
    assert!(matches!(reopen(options(dir.path())), Err(OpenError::Locked { .. })));

    store.close();
    let other = Options { node: NodeNum(2), ..options(dir.path()) };
    assert!(matches!(
        reopen(other),
        Err(OpenError::OtherNode { found: NodeNum(1), wanted: NodeNum(2), .. })
    ));

    reopen(options(dir.path())).unwrap();
}

#[test]
fn member_without_its_database_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 1, "v"));
    let cluster = Some(ClusterId(Uuid::from_u128(1)));
    let member = Identity { cluster, ..store.identity() };
    save(&*store, &member).now_or_never();
    store.close();
    drop(store);

    let database = dir.path().join("a3.db");
    let aside = dir.path().join("aside.db");
    std::fs::rename(&database, &aside).unwrap();
    for _ in 0..2 {
        let result = SqliteStore::open(options(dir.path()), Arc::new(SystemClock), &TestEntropy);
        let text = result.unwrap_err().to_string();
        assert!(text.contains("a3.db: the database is missing"), "{text}");
        assert!(text.contains("put the database back"), "{text}");
        assert!(!database.exists(), "no new file blocks the restored database");
    }

    std::fs::rename(&aside, &database).unwrap();
    let store = open(dir.path());
    assert_eq!(value_of(call(&*store, read("k"))), Some("v".into()));
    assert_eq!(store.identity(), Identity { generation: 2, ..member });
}

#[test]
fn shutdown_saves_the_commits_of_a_deleted_or_replaced_log() {
    for is_replaced in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a3.db-wal");
        let store = open(dir.path());
        call(&*store, write("k", 1, "old"));
        let stale_log = std::fs::read(&log).unwrap();
        call(&*store, write("k", 2, "new"));

        std::fs::remove_file(&log).unwrap();
        if is_replaced {
            std::fs::write(&log, stale_log).unwrap();
        }
        damage::wait_for(store.wait_for_failure());
        assert_eq!(
            call(&*store, write("k", 3, "late")),
            ReplicaReply::Refused(Refusal::WritesStopped)
        );
        store.close();

        assert_eq!(value_of(call(&*open(dir.path()), read("k"))), Some("new".into()));
    }
}

#[test]
fn shutdown_is_unclean_when_the_database_is_replaced_after_the_log_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let database = dir.path().join("a3.db");
    open(dir.path()).close();
    let stale_database = std::fs::read(&database).unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 1, "v"));

    std::fs::remove_file(dir.path().join("a3.db-wal")).unwrap();
    damage::wait_for(store.wait_for_failure());
    std::fs::remove_file(&database).unwrap();
    std::fs::write(&database, stale_database).unwrap();
    store.close();

    let opened = SqliteStore::open(options(dir.path()), Arc::new(SystemClock), &TestEntropy);
    assert!(matches!(opened, Err(OpenError::Damaged { .. })), "{opened:?}");
}

#[test]
fn newer_schema_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).close();
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.pragma_update(None, "user_version", 999).unwrap();
    drop(conn);

    // A newer release also records its schema here. Otherwise, the mismatch would count as damage.
    let identity = dir.path().join("identity");
    let text = std::fs::read_to_string(&identity).unwrap();
    let newer = text.replace(&format!("\"schema\": {}", schema::SCHEMA_VERSION), "\"schema\": 999");
    assert_ne!(text, newer);
    std::fs::write(&identity, newer).unwrap();

    let opened = SqliteStore::open(options(dir.path()), Arc::new(SystemClock), &TestEntropy);
    assert!(matches!(opened, Err(OpenError::NewerSchema { found: 999, .. })));
}

#[test]
fn closed_store_rejects_requests_and_can_be_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.close();
    store.close();

    assert_eq!(call(&*store, write("k", 1, "v")), ReplicaReply::Refused(Refusal::NotReady));
    assert_eq!(call(&*store, read("k")), ReplicaReply::Refused(Refusal::NotReady));
    assert_eq!(store.topology().now_or_never(), Some(Err(StoreError::Closing)));

    drop(store);
    drop(open(dir.path()));
    open(dir.path());
}

/// Flips one bit of each byte of a value, in the file, between two runs.
#[test]
fn flipped_bit_is_never_served_and_a_write_repairs_it() {
    let value: &[u8] = b"0123456789abcdef-the-value";
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 1, value));
    call(&*store, write("other", 1, "fine"));
    store.close();
    drop(store);

    let file = dir.path().join("a3.db");
    let clean = std::fs::read(&file).unwrap();
    let at = clean.windows(value.len()).position(|window| window == value).unwrap();

    // The value is preceded by the cell's header (15 bytes), in which SQLite itself may detect
    // damage, and by the other columns.
    for offset in at - 24..at + value.len() {
        let mut bytes = clean.clone();
        bytes[offset] ^= 0x10;
        std::fs::write(&file, bytes).unwrap();

        let store = open(dir.path());
        match call(&*store, read("k")) {
            ReplicaReply::Refused(Refusal::Damaged) | ReplicaReply::Record { record: None, .. } => {
            }
            reply => panic!("served {reply:?} with byte {offset} flipped"),
        }

        match call(&*store, write("k", 1, value)) {
            ReplicaReply::Stored { replaced: None } => {
                assert_eq!(value_of(call(&*store, read("k"))), Some(value.into()));
            }
            ReplicaReply::Refused(Refusal::Damaged) if offset < at - 9 => {}
            reply => panic!("{reply:?} with byte {offset} flipped"),
        }

        // Neither the writer nor a reader is stuck in the transaction that hit the damage.
        call(&*store, write("elsewhere", 1, "v"));
        assert_eq!(value_of(call(&*store, read("elsewhere"))), Some("v".into()));
        store.close();
    }
}

#[test]
fn damaged_row_rejects_older_records_only() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    let mut apply = |version, value: &'static str| {
        let ReplicaRequest::Write { key, record } = write("k", version, value) else {
            unreachable!()
        };
        engine
            .apply(BatchTime::default(), &[Mutation::Write { token: Token(0), key, record }])
            .unwrap()
            .remove(0)
    };

    apply(2, "acknowledged");
    rusqlite::Connection::open(dir.path().join("a3.db"))
        .unwrap()
        .execute("UPDATE records SET value = x'78'", [])
        .unwrap();

    assert_eq!(apply(1, "older"), MutationOutcome::Reply(ReplicaReply::Refused(Refusal::Damaged)));
    assert!(matches!(
        apply(2, "acknowledged"),
        MutationOutcome::Reply(ReplicaReply::Stored { .. })
    ));
}

#[test]
fn full_disk_during_a_commit_leaves_the_outcome_unknown() {
    let no_space = rusqlite::Error::SqliteFailure(
        rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_IOERR_SHMSIZE),
        None,
    );
    assert_eq!(
        (BatchError::from_sqlite(&no_space), BatchError::from_commit_error(&no_space)),
        (BatchError::DiskFull, BatchError::DiskFullInCommit)
    );
}

#[test]
fn two_contents_of_one_version_converge() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let k = key("k");
    let tombstone = record(&k, 1, Content::Tombstone);
    call(&*store, write("k", 1, "v"));

    let reply = call(&*store, ReplicaRequest::Write { key: k.clone(), record: tombstone.clone() });
    assert!(matches!(reply, ReplicaReply::Stored { replaced: Some(_) }));

    let reply = call(&*store, write("k", 1, "v"));
    let checksum = tombstone.checksum;
    assert!(matches!(reply, ReplicaReply::Superseded { by } if by.checksum == checksum));
}

pub(super) fn engine(dir: &Path) -> Engine {
    Engine::open(&dir.join("a3.db"), NodeNum(1), SyncMode::Full, 1 << 30).unwrap()
}

fn fill(engine: &mut Engine, from: u64) -> (u64, BatchError) {
    for n in from.. {
        let key = key(&format!("k{n}"));
        let record = record(&key, 1, Content::value(vec![1; 3000]));
        let mutation = Mutation::Write { token: Token(0), key, record };
        if let Err(error) = engine.apply(BatchTime::default(), &[mutation]) {
            return (n, error);
        }
    }
    unreachable!("the disk never gets full")
}

#[test]
fn full_disk_rejects_whole_batches_until_space_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    engine.conn.pragma_update_and_check(None, "max_page_count", 64, |_| Ok(())).unwrap();

    let (stored, error) = fill(&mut engine, 0);
    assert_eq!(error, BatchError::DiskFull);
    assert!(stored > 10);
    let rows = |engine: &Engine| {
        engine.conn.query_row("SELECT count(*) FROM records", [], |r| r.get::<_, i64>(0))
    };
    assert_eq!(rows(&engine).unwrap() as u64, stored);
    assert_eq!(engine.counters.totals(true).keys, stored, "rolled back writes are not counted");

    engine.conn.pragma_update_and_check(None, "max_page_count", 128, |_| Ok(())).unwrap();
    assert!(fill(&mut engine, stored).0 > stored, "writes succeed again");
}

const DIRECTORY_ENV_VAR: &str = "A3_TEST_LIMITED_DIRECTORY";

/// Runs as a child of the next test, with a limit on file size.
#[test]
fn other_process_runs_out_of_its_quota() {
    let Some(path) = std::env::var_os(DIRECTORY_ENV_VAR) else { return };
    let mut engine = engine(Path::new(&path));
    let (stored, error) = fill(&mut engine, 0);
    assert_eq!(error, BatchError::DiskFull);
    let count = "SELECT count(*) FROM records";
    let rows: i64 = engine.conn.query_row(count, [], |row| row.get(0)).unwrap();
    assert_eq!(rows as u64, stored);
    println!("\nfull after {stored} writes");
}

/// A file size limit stands in for a quota, because SQLite reports both as a generic I/O error.
#[test]
fn exhausted_quota_rejects_writes_like_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (_, module) = module_path!().split_once("::").unwrap();

    let output = std::process::Command::new("sh")
        .args(["-c", "trap '' XFSZ; ulimit -f 1024; exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture", &format!("{module}::other_process_runs_out_of_its_quota")])
        .env(DIRECTORY_ENV_VAR, dir.path())
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(text.contains("full after"), "{output:?}");
}

#[test]
fn store_accepts_no_writes_after_a_failed_commit() {
    let dir = tempfile::tempdir().unwrap();
    let engine = engine(dir.path());
    // A commit hook that returns `true` makes COMMIT fail, as a failed sync would.
    engine.conn.commit_hook(Some(|| true)).unwrap();
    let status = Arc::new(StoreStatus::new(Arc::new(SystemClock), 0));
    let database = dir.path().join("a3.db");
    let wal = dir.path().join("a3.db-wal");
    let checkpointer = Arc::new(Checkpointer::new(
        status.clone(),
        engine.counters.clone(),
        disk_space::Disk::new(database, wal, 1 << 28),
        FileMarkNote::default(),
    ));

    let queue = Arc::new(WriteQueue::new(usize::MAX));
    let (sender, replies) = mpsc::channel();
    let inbox: Arc<dyn Inbox> = Arc::new(ChannelInbox(sender));
    let push = |tag| {
        let (key, record) = match write("k", tag, "v") {
            ReplicaRequest::Write { key, record } => (key, record),
            other => panic!("{other:?}"),
        };
        let mutation = Mutation::Write { token: Token(0), key, record };
        let job = MutationJob {
            mutation,
            reply_to: MutationReplyTo::Replica(ReplyTo::new(inbox.clone(), tag)),
            kind: CallKind::Client,
        };
        queue.push([job].into_iter());
    };
    // A batch ends at its limit of bytes or mutations. Here each run of the writer is one batch.
    let writer = |engine| WriterThread {
        watermarks: a3_types::PrefixRules::default(),
        value_pool: a3_ports::ValuePool::new(0),
        engine,
        queue: queue.clone(),
        status: status.clone(),
        checkpointer: checkpointer.clone(),
    };

    push(1);
    queue.close();
    writer(engine).run();

    assert_eq!(replies.try_recv().unwrap(), (1, Err(PeerError::Lost)), "it may be on disk");
    assert!(!status.is_writable());
    assert!(matches!(status.failure(), Some(StoreError::Failed(_))));

    let reopened_engine =
        Engine::open(&dir.path().join("a3.db"), NodeNum(1), SyncMode::Full, 1 << 30).unwrap();
    let queue = Arc::new(WriteQueue::new(usize::MAX));
    let (caller, result) = tokio::sync::oneshot::channel();
    let mutation = Mutation::ReserveClock(Hlc(5));
    queue.push(
        [MutationJob {
            mutation,
            reply_to: MutationReplyTo::Caller(caller),
            kind: CallKind::Client,
        }]
        .into_iter(),
    );
    queue.close();

    WriterThread {
        watermarks: a3_types::PrefixRules::default(),
        value_pool: a3_ports::ValuePool::new(0),
        engine: reopened_engine,
        queue,
        status,
        checkpointer,
    }
    .run();
    assert!(matches!(result.now_or_never(), Some(Ok(Err(StoreError::Failed(_))))));
}

#[test]
fn shutdown_that_cannot_be_recorded_keeps_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 1, "v"));

    // Like a full disk, this keeps the identity file from being replaced.
    let obstacle = dir.path().join("identity.new");
    std::fs::create_dir(&obstacle).unwrap();
    store.close();
    std::fs::remove_dir(&obstacle).unwrap();

    assert_eq!(value_of(call(&*open(dir.path()), read("k"))).unwrap(), "v");
}
