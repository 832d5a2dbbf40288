//! The order in which the writer thread commits what is queued.

use a3_ports::ValuePool;
use a3_types::{PrefixRules, Token};

use super::failures::engine;
use super::*;
use crate::checkpoint::Checkpointer;
use crate::engine::BATCH_BYTES_MAX;
use crate::startup::data_dir::FileMarkNote;
use crate::status::StoreStatus;
use crate::write_queue::{MutationJob, MutationReplyTo, WriteQueue};
use crate::writer::WriterThread;

const RESERVATION_TAG: u64 = 100;

/// Requests a clock reservation as soon as the first write is answered, and closes the queue.
struct ReservingInbox {
    queue: Arc<WriteQueue>,
    replies: Arc<ChannelInbox>,
}

impl Inbox for ReservingInbox {
    fn deliver(&self, tag: u64, reply: ReplicaResult) {
        self.replies.deliver(tag, reply);
        if tag == 1 {
            let mutation = Mutation::ReserveClock(Hlc(7));
            self.queue.push([job(mutation, self.replies.clone(), RESERVATION_TAG)].into_iter());
            self.queue.close();
        }
    }
}

fn job(mutation: Mutation, inbox: Arc<dyn Inbox>, tag: u64) -> MutationJob {
    let reply_to = MutationReplyTo::Replica(ReplyTo::new(inbox, tag));
    MutationJob { mutation, reply_to, kind: CallKind::Client }
}

/// Runs the writer until the queue is closed and empty.
fn run_writer(dir: &Path, queue: Arc<WriteQueue>) {
    let engine = engine(dir);
    let status = Arc::new(StoreStatus::new(Arc::new(SystemClock), 0));
    let disk = disk_space::Disk::new(dir.join("a3.db"), dir.join("a3.db-wal"), 1 << 28);
    let checkpointer = Arc::new(Checkpointer::new(
        status.clone(),
        engine.counters.clone(),
        disk,
        FileMarkNote::default(),
    ));
    let watermarks = PrefixRules::default();
    WriterThread { engine, queue, value_pool: ValuePool::new(0), status, checkpointer, watermarks }
        .run();
}

#[test]
fn clock_reservation_overtakes_large_values_that_the_writer_has_already_taken() {
    let dir = tempfile::tempdir().unwrap();
    let queue = Arc::new(WriteQueue::new(usize::MAX));
    let (sender, replies) = mpsc::channel();
    let inbox =
        Arc::new(ReservingInbox { queue: queue.clone(), replies: Arc::new(ChannelInbox(sender)) });

    // Each of these values fills a transaction.
    for tag in 1..=3 {
        let key = key("k");
        let record = record(&key, tag, Content::value(vec![7; BATCH_BYTES_MAX as usize]));
        let mutation = Mutation::Write { token: Token(0), key, record };
        queue.push([job(mutation, inbox.clone(), tag)].into_iter());
    }

    run_writer(dir.path(), queue);

    let order: Vec<u64> = replies.try_iter().map(|(tag, _)| tag).collect();
    assert_eq!(order, [1, RESERVATION_TAG, 2, 3]);
}

#[test]
fn small_deletes_and_writes_overtake_the_deletes_of_large_values() {
    let dir = tempfile::tempdir().unwrap();
    let queue = Arc::new(WriteQueue::new(usize::MAX));
    let (sender, replies) = mpsc::channel();
    let inbox = Arc::new(ChannelInbox(sender));

    // Storing one of these values fills a transaction, and so does deleting it.
    let large = || Content::value(vec![7; BATCH_BYTES_MAX as usize]);
    let writes = [
        ("small", Content::value("1")),
        ("first", large()),
        ("second", large()),
        ("first", Content::Tombstone),
        ("second", Content::Tombstone),
        ("small", Content::Tombstone),
        ("new", Content::value("2")),
    ];
    for (tag, (name, content)) in (1..).zip(writes) {
        let key = key(name);
        let record = record(&key, tag, content);
        let mutation = Mutation::Write { token: key.token(seed()), key, record };
        queue.push([job(mutation, inbox.clone(), tag)].into_iter());
    }
    queue.close();

    run_writer(dir.path(), queue);

    let order: Vec<u64> = replies.try_iter().map(|(tag, _)| tag).collect();
    assert_eq!(order, [1, 2, 3, 4, 6, 7, 5]);
}
