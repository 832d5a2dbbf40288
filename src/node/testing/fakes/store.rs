//! An in-memory store that can be made to fail or to corrupt its rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::testing::{DiskAccess, DiskState, MapRows, ModelStore, Rows, StoreFuture};
use a3_ports::{ChangeLog, Hint, ReplicaReply, ReplicaRequest, StoreError, Submissions};
use a3_types::{
    Floor, Hlc, Identity, InstanceId, Key, NodeNum, Record, Slot, SlotFloor, StorageHealth,
};
use futures_util::FutureExt;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use super::CLUSTER;

const SYNC_LATENCY: Duration = Duration::from_millis(2);

/// A node's persistent state, which survives restarts.
pub(crate) type Disk = Mutex<DiskState>;

/// Returns the disk of a node that belongs to no cluster yet.
pub(crate) fn new_disk(node: u16, instance: u128) -> Arc<Disk> {
    let identity = Identity::fresh(NodeNum(node), InstanceId(Uuid::from_u128(instance)));
    Arc::new(Mutex::new(DiskState::new(Identity { generation: 1, ..identity }, Box::default())))
}

/// A running node's handle to its disk.
pub(crate) struct FakeStore {
    pub(crate) disk: Arc<Disk>,
    changes: Arc<ChangeLog>,
    injected_error: Mutex<Option<StoreError>>,
    writes: AtomicU64,
    batches: Mutex<Vec<usize>>,
    is_set_aside: AtomicBool,
    stuck_since: Mutex<Option<Instant>>,
    stalled_until: Mutex<Option<Instant>>,
}

impl FakeStore {
    /// Returns the store of node 1.
    pub(crate) fn new() -> Arc<ModelStore<Self>> {
        Self::of(NodeNum(1))
    }

    /// Returns the store of a member of [`CLUSTER`].
    pub(crate) fn of(node: NodeNum) -> Arc<ModelStore<Self>> {
        let disk = new_disk(node.0, node.0.into());
        disk.lock().identity.cluster = Some(CLUSTER);
        Self::on(&disk)
    }

    pub(crate) fn on(disk: &Arc<Disk>) -> Arc<ModelStore<Self>> {
        Arc::new(ModelStore(Arc::new(Self {
            disk: Arc::clone(disk),
            changes: Arc::default(),
            injected_error: Mutex::default(),
            writes: AtomicU64::default(),
            batches: Mutex::default(),
            is_set_aside: AtomicBool::default(),
            stuck_since: Mutex::default(),
            stalled_until: Mutex::default(),
        })))
    }

    /// Makes every operation except replica requests fail with `error`, until it is reset to
    /// `None`.
    pub(crate) fn fail_with(&self, error: Option<StoreError>) {
        *self.injected_error.lock() = error;
    }

    /// Makes the store report that a commit has been hanging since the first such call.
    pub(crate) fn report_stuck_commit(&self) {
        self.stuck_since.lock().get_or_insert_with(Instant::now);
    }

    /// Delays every write except replica requests until `duration` has passed.
    pub(crate) fn stall_for(&self, duration: Duration) {
        *self.stalled_until.lock() = Some(Instant::now() + duration);
    }

    pub(crate) async fn wait_while_stalled(&self) {
        let stalled_until = *self.stalled_until.lock();
        if let Some(end) = stalled_until.filter(|end| *end > Instant::now()) {
            sleep_until(end).await;
        }
    }

    /// Executes a replica request and returns its reply.
    pub(crate) fn apply(&self, request: ReplicaRequest) -> ReplicaReply {
        let mut disk = self.disk.lock();
        let token = request.key().token(disk.seed().unwrap());
        disk.apply(0, &[(token, request)], &self.changes).remove(0)
    }

    pub(crate) fn rows(&self) -> MappedMutexGuard<'_, MapRows> {
        MutexGuard::map(self.disk.lock(), |disk| &mut *disk.rows)
    }

    pub(crate) fn record(&self, key: &Key) -> Option<Record> {
        self.rows().records.get(key).cloned()
    }

    pub(crate) fn put(&self, key: &Key, record: Record) {
        self.rows().records.insert(key.clone(), record);
    }

    pub(crate) fn hint_count(&self) -> usize {
        self.rows().hints.len()
    }

    pub(crate) fn put_hint(&self, hint: Hint) {
        self.rows().hints.insert((hint.target, hint.slot, hint.key.clone()), hint);
    }

    pub(crate) fn slot_floor(&self, slot: Slot) -> SlotFloor {
        self.rows().slot_floor(slot)
    }

    /// Returns the keys whose records are damaged.
    pub(crate) fn damaged(&self) -> Vec<Key> {
        self.rows().damaged.iter().cloned().collect()
    }

    /// Raises the floor of all slots.
    pub(crate) fn raise_floor(&self, floor: Floor) {
        let raised = SlotFloor { floor, ..SlotFloor::default() };
        self.rows().raise_floors(&Slot::all().map(|slot| (slot, raised)).collect::<Vec<_>>());
    }

    /// Returns the number of disk writes, not counting replica requests.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::SeqCst)
    }

    /// Returns the number of requests in each submitted batch.
    pub(crate) fn batches(&self) -> Vec<usize> {
        self.batches.lock().clone()
    }

    /// Returns the value most recently passed to `set_time`.
    pub(crate) fn time(&self) -> Hlc {
        self.disk().lock().rows.now
    }

    pub(crate) fn is_set_aside(&self) -> bool {
        self.is_set_aside.load(Ordering::SeqCst)
    }
}

impl DiskAccess for FakeStore {
    type Rows = MapRows;

    fn disk(&self) -> &Disk {
        &self.disk
    }

    fn change_log(&self) -> &Arc<ChangeLog> {
        &self.changes
    }

    fn submit(&self, batch: Submissions) {
        self.batches.lock().push(batch.len());
        for submission in batch {
            submission.reply_to.send(Ok(self.apply(submission.request)));
        }
    }

    fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut DiskState) -> T + Send + 'static,
    ) -> StoreFuture<T> {
        let store = self.clone();
        async move {
            store.wait_while_stalled().await;
            sleep(SYNC_LATENCY).await;
            if let Some(error) = store.injected_error.lock().clone() {
                return Err(error);
            }
            store.writes.fetch_add(1, Ordering::SeqCst);
            Ok(change(&mut store.disk.lock()))
        }
        .boxed()
    }

    fn reply<T: Send + 'static>(&self, read: T) -> StoreFuture<T> {
        std::future::ready(self.injected_error.lock().clone().map_or(Ok(read), Err)).boxed()
    }

    fn vitals(&self) -> StorageHealth {
        let commit_delay = self.stuck_since.lock().map(|since| since.elapsed()).unwrap_or_default();
        StorageHealth { commit_delay, ..StorageHealth::default() }
    }

    fn set_aside(&self) {
        self.is_set_aside.store(true, Ordering::SeqCst);
    }
}
