//! A simulated disk. [`Disk`] holds the data and survives crashes, while [`SimStore`] gives one
//! process access to it.
//!
//! A batch is applied when its simulated sync completes, and acknowledged a moment later. A crash
//! can therefore happen either before the sync or between the sync and the acknowledgement. A disk
//! may also be temporarily full or frozen. Wiping it turns its node into a new instance.

mod backups;
mod inspect;
mod logging;
mod purged;
mod recording;
mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use a3_ports::{
    ChangeLog, Clock, DiskChangeReason, Entropy, Refusal, ReplicaReply, ReplicaRequest, SlotEntry,
    Spawn, StoreError, Submission, Submissions,
};
use a3_protocol::fallback::HandoffFloors;
use a3_storage::{Engine, SyncMode};
use a3_timeline::recording::Recorder;
use a3_types::{
    Floor, Hlc, Identity, InstanceId, Key, NodeNum, Record, Slot, StorageHealth, Token, Topology,
    Version,
};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::network::socket::Socket;
use crate::record_log::RecordLog;
use crate::runtime::{Process, SimClock, SimRng};
use crate::trace::Trace;
use crate::violation::Violation;

use a3_ports::testing::{
    DiskAccess, DiskState, MapRows, ModelStore, Rows, StoreFuture, apply_handoff_floor,
};
use a3_storage::testing::SqlRows;
pub(crate) use rollback::DiskSnapshot;

use rollback::{MarkHistory, RollbackRows};

type Content = DiskState<dyn RollbackRows>;

fn blank(node: NodeNum, sql: bool, random: &SimRng) -> Content {
    let engine = || Engine::open(Path::new(":memory:"), node, SyncMode::Normal, 1 << 30).unwrap();
    let rows: Box<dyn RollbackRows> = if sql {
        // The log is small, so that a run also overflows into the sorted table.
        Box::new(SqlRows::new(engine().with_cache(1 << 20).with_result_log(8)))
    } else {
        Box::new(MapRows::default())
    };
    Content::new(Identity::fresh(node, InstanceId(random.uuid())), rows)
}

#[derive(Clone, Copy, Default)]
struct Freeze {
    /// Syncs hang until this time.
    thaws_at: Option<Instant>,
    /// When the oldest hanging sync began to wait.
    blocked_since: Option<Instant>,
}

pub(crate) struct Disk {
    /// The machine's address, which identifies the disk in the trace.
    socket: Socket,
    sql: bool,
    content: Mutex<Content>,
    /// The running process's floors, which a crash resets.
    handoff_floors: Mutex<HandoffFloors>,
    full: AtomicBool,
    /// Whether only the reserved space is left, which is kept for promises and tombstones.
    rejects_values: AtomicBool,
    /// Whether the node also knows that, and tells its peers. Its slot transfers then fail too.
    is_at_watermark: AtomicBool,
    frozen: Mutex<Freeze>,
    /// Notified when a batch is on disk and not yet acknowledged.
    pub(crate) synced: Notify,
    /// The maximum duration of most syncs, in milliseconds. With `None`, every sync takes 1 ms.
    sync_ms: Option<u64>,
    random: Arc<SimRng>,
    record_log: Arc<RecordLog>,
    trace: Arc<Trace>,
    /// The slots that contain the clients' keys. Purge floors are only traced for these slots.
    pub(crate) watched: Mutex<BTreeSet<Slot>>,
    batches: Mutex<u64>,
    /// The records of each backup of this disk, oldest first.
    backups: Mutex<Vec<Vec<(Token, SlotEntry)>>>,
    mark_history: Mutex<MarkHistory>,
    older_than_purged: Mutex<Option<Violation>>,
    /// The machine's recorder, if the run is being recorded for a timeline.
    pub(crate) recorder: OnceLock<Arc<Recorder>>,
    /// The hints that the timeline knows about, by target and key.
    recorded_hints: Mutex<BTreeMap<(NodeNum, Key), Record>>,
}

impl Disk {
    pub(crate) fn new(
        node: NodeNum,
        socket: Socket,
        sql: bool,
        sync_ms: Option<u64>,
        random: Arc<SimRng>,
        record_log: Arc<RecordLog>,
        trace: Arc<Trace>,
    ) -> Arc<Self> {
        let content = Mutex::new(blank(node, sql, &random));

        Arc::new(Self {
            socket,
            sql,
            content,
            handoff_floors: Mutex::new(HandoffFloors::starting_at(Hlc::ZERO)),
            full: AtomicBool::default(),
            rejects_values: AtomicBool::default(),
            is_at_watermark: AtomicBool::default(),
            frozen: Mutex::default(),
            synced: Notify::default(),
            sync_ms,
            random,
            record_log,
            trace,
            watched: Mutex::default(),
            batches: Mutex::default(),
            backups: Mutex::default(),
            mark_history: Mutex::default(),
            older_than_purged: Mutex::default(),
            recorder: OnceLock::new(),
            recorded_hints: Mutex::default(),
        })
    }

    /// Returns the last topology that was saved here.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.content.lock().topology.clone()
    }

    pub(crate) fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::SeqCst);
    }

    pub(crate) fn set_rejects_values(&self, rejects: bool) {
        self.rejects_values.store(rejects, Ordering::SeqCst);
    }

    /// Fills the disk up to its reserve, as clients do, or frees the space again.
    pub(crate) fn set_at_watermark(&self, is_reached: bool) {
        self.set_rejects_values(is_reached);
        self.is_at_watermark.store(is_reached, Ordering::SeqCst);
    }

    fn is_at_watermark(&self) -> bool {
        self.is_at_watermark.load(Ordering::SeqCst)
    }

    fn has_space_for(&self, request: &ReplicaRequest) -> bool {
        let record = match request {
            ReplicaRequest::Write { record, .. } | ReplicaRequest::Hint { record, .. } => {
                Some(record)
            }
            ReplicaRequest::Accept { accepted, .. } => accepted.record.as_ref(),
            _ => None,
        };
        !self.rejects_values.load(Ordering::SeqCst) || record.is_none_or(Record::is_tombstone)
    }

    fn is_full(&self) -> bool {
        self.full.load(Ordering::SeqCst)
    }

    pub(crate) fn freeze(&self, deadline: Instant) {
        self.frozen.lock().thaws_at = Some(deadline);
    }

    async fn sync(&self) {
        sleep(self.sync_time()).await;

        let Some(deadline) =
            self.frozen.lock().thaws_at.filter(|deadline| *deadline > Instant::now())
        else {
            return;
        };
        self.frozen.lock().blocked_since.get_or_insert_with(Instant::now);
        sleep_until(deadline).await;
        self.frozen.lock().blocked_since = None;
    }

    /// Returns the duration of the next sync.
    fn sync_time(&self) -> Duration {
        let Some(sync_ms) = self.sync_ms else { return Duration::from_millis(1) };

        let slow = self.random.per_mille(10);
        Duration::from_millis(if slow {
            20 + self.random.below(200)
        } else {
            1 + self.random.below(sync_ms)
        })
    }

    /// Applies a batch at the end of its sync.
    fn apply(
        &self,
        wall_ms: u64,
        batch: &[(Token, ReplicaRequest)],
        changes: &ChangeLog,
    ) -> Vec<ReplicaReply> {
        if self.is_full() {
            self.trace
                .log(format_args!("{} rejects a batch because its disk is full", self.socket));
            return vec![ReplicaReply::Refused(Refusal::DiskFull); batch.len()];
        }

        self.back_up();
        let mut replies = {
            let mut content = self.content.lock();
            self.advance_mark(&mut content);
            content.apply(wall_ms, batch, changes)
        };

        for ((token, request), reply) in batch.iter().zip(&mut replies) {
            let handoff_floor = self.handoff_floors.lock().of(token.slot());
            *reply = apply_handoff_floor(request, reply.clone(), handoff_floor);
            self.log(request, reply);
        }
        replies
    }
}

/// One process's handle to its disk.
pub(crate) struct SimStore {
    disk: Arc<Disk>,
    process: Arc<Process>,
    queue: Queue,
    changes: Arc<ChangeLog>,
}

/// Work queued for the writer task.
enum Job {
    Request(Submission),
    Change(Change),
}

/// A change to apply once a sync completes. It is passed `None` if the disk is full, and returns a
/// callback that reports the result to the caller.
type Change = Box<dyn FnOnce(Option<&mut Content>) -> Completion + Send>;
type Completion = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    writes: Mutex<Vec<Job>>,
    reads: Mutex<Vec<Submission>>,
    write_queued: Notify,
    read_queued: Notify,
}

impl SimStore {
    pub(crate) fn open(
        disk: Arc<Disk>,
        clock: Arc<SimClock>,
        process: Arc<Process>,
    ) -> Arc<ModelStore<Self>> {
        let changes = Arc::new(ChangeLog::new(disk.start()));
        let writer = Arc::new(SimStore { disk, process, queue: Queue::default(), changes });
        writer.process.spawn(write_batches(writer.clone(), clock).boxed());
        writer.process.spawn(read_batches(writer.clone()).boxed());
        Arc::new(ModelStore(writer))
    }
}

impl DiskAccess for SimStore {
    type Rows = dyn RollbackRows;

    fn disk(&self) -> &Mutex<Content> {
        &self.disk.content
    }

    fn change_log(&self) -> &Arc<ChangeLog> {
        &self.changes
    }

    fn submit(&self, batch: Submissions) {
        if !self.process.is_alive() {
            return;
        }

        let (writes, reads): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|s| s.request.is_write());
        let (writes, rejected): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|s| self.disk.has_space_for(&s.request));
        for submission in rejected {
            submission.reply_to.send(Ok(ReplicaReply::Refused(Refusal::DiskFull)));
        }

        if !writes.is_empty() {
            self.queue.writes.lock().extend(writes.into_iter().map(Job::Request));
            self.queue.write_queued.notify_one();
        }
        if !reads.is_empty() {
            self.queue.reads.lock().extend(reads);
            self.queue.read_queued.notify_one();
        }
    }

    /// Applies a change outside the write queue. It is durable once the future returns `Ok`.
    fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Content) -> T + Send + 'static,
    ) -> StoreFuture<T> {
        let (disk, process) = (self.disk.clone(), self.process.clone());
        async move {
            disk.sync().await;
            if !process.is_alive() {
                return Err(StoreError::Closing);
            }
            if disk.is_full() {
                return Err(StoreError::DiskFull);
            }

            let changed = {
                let mut content = disk.content.lock();
                disk.advance_mark(&mut content);
                change(&mut content)
            };
            disk.record_hints();
            sleep(Duration::from_millis(1)).await;
            Ok(changed)
        }
        .boxed()
    }

    fn change_in_order<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Content) -> T + Send + 'static,
    ) -> StoreFuture<T> {
        let (sender, receiver) = oneshot::channel();
        if self.process.is_alive() {
            let change: Change = Box::new(move |content| {
                let changed = content.map(change).ok_or(StoreError::DiskFull);
                Box::new(move || drop(sender.send(changed)))
            });
            self.queue.writes.lock().push(Job::Change(change));
            self.queue.write_queued.notify_one();
        }

        async move { receiver.await.unwrap_or(Err(StoreError::Closing)) }.boxed()
    }

    fn vitals(&self) -> StorageHealth {
        let Freeze { thaws_at, blocked_since } = *self.disk.frozen.lock();
        let commit_delay = match blocked_since {
            Some(since) if thaws_at > Some(Instant::now()) => since.elapsed(),
            _ => Duration::ZERO,
        };
        let is_full = self.disk.is_full() || self.disk.is_at_watermark();
        StorageHealth { is_full, commit_delay, ..StorageHealth::default() }
    }

    fn accepts_transferred_values(&self) -> bool {
        !self.disk.is_at_watermark()
    }

    fn on_stored(&self, key: &Key, record: &Record) {
        self.disk.record_log.stored(key, record);

        let is_expiry = record.version.is_expiry();
        let reason = if is_expiry { DiskChangeReason::Expiry } else { DiskChangeReason::Transfer };
        self.disk.record_row(key, record, reason);
    }

    fn on_hint_delivered(&self, slot: Slot, version: Version) {
        self.disk.handoff_floors.lock().on_hint_delivered(slot, version);
    }

    fn on_purged(&self, (key, record, register): &SlotEntry) {
        let version = record.as_ref().map(|r| r.version);
        self.trace(format_args!("purges {key:?} {version:?}, {register:?}"));
        if let Some(tombstone) = record {
            self.disk.record_log.purged(key, tombstone);
            self.disk.record_purge(key);
        }
    }

    fn on_floor_raised(&self, slot: Slot, floor: &Floor) {
        if self.disk.watched.lock().contains(&slot) {
            self.trace(format_args!("raises the floor of {slot} to {floor:?}"));
        }
    }

    fn trace(&self, what: fmt::Arguments<'_>) {
        self.disk.trace.log(format_args!("{} {what}", self.disk.socket));
    }
}

/// Runs the writer. Requests that arrive during a sync form the next batch.
async fn write_batches(writer: Arc<SimStore>, clock: Arc<SimClock>) {
    let SimStore { disk, process, queue, changes } = &*writer;
    loop {
        let batch = std::mem::take(&mut *queue.writes.lock());
        if batch.is_empty() {
            queue.write_queued.notified().await;
            continue;
        }

        disk.sync().await;
        let mut completions: Vec<Completion> = Vec::new();
        let mut jobs = batch.into_iter().peekable();
        while let Some(job) = jobs.next() {
            match job {
                Job::Change(change) => {
                    let has_space = !disk.is_full();
                    completions.push(change(has_space.then_some(&mut *disk.content.lock())));
                }
                Job::Request(first) => {
                    let mut submissions = vec![first];
                    while let Some(Job::Request(next)) =
                        jobs.next_if(|job| matches!(job, Job::Request(_)))
                    {
                        submissions.push(next);
                    }
                    let (requests, callers): (Vec<_>, Vec<_>) =
                        submissions.into_iter().map(|s| ((s.token, s.request), s.reply_to)).unzip();
                    let replies = disk.apply(clock.wall_ms(), &requests, changes);
                    for (caller, reply) in callers.into_iter().zip(replies) {
                        completions.push(Box::new(move || caller.send(Ok(reply))));
                    }
                }
            }
        }

        disk.synced.notify_waiters();
        sleep(Duration::from_millis(1)).await;
        if !process.is_alive() {
            return;
        }
        for complete in completions {
            complete();
        }
    }
}

async fn read_batches(writer: Arc<SimStore>) {
    let SimStore { disk, queue, .. } = &*writer;
    loop {
        let batch = std::mem::take(&mut *queue.reads.lock());
        if batch.is_empty() {
            queue.read_queued.notified().await;
            continue;
        }

        for Submission { token, request, reply_to, .. } in batch {
            if let ReplicaRequest::Read { key, part, hints } = &request {
                let reply = disk.content.lock().rows.read(token.slot(), key, *part, *hints);
                disk.check_against_purge(&request, &reply);
                reply_to.send(Ok(reply));
            }
        }
    }
}
