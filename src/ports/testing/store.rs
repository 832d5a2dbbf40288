//! Implements `Store` on top of a modeled disk.

use std::ops::Deref;
use std::sync::Arc;

use a3_protocol::access::{AccessList, ListedToken};
use a3_protocol::repair::purge::RegisterRetention;
use a3_types::{
    AccessTokenId, DropRequest, DropResult, Floor, HashSum, Hlc, IdempotencyHistory, Identity, Key,
    KeyChange, Leaf, LeafSet, NodeNum, Record, ResultId, ScanPage, ScanRequest, SealResult, Slot,
    SlotFloor, SlotSet, SlotSurvey, StorageHealth, StoredResult, Token, TokenSeed, Topology,
    Version, Vote,
};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{self, BoxStream};

use super::{DiskAccess, DiskState, Rows, StoreFuture};
use crate::{
    Backup, BackupError, ChangeLog, HashTreeStore, Hint, HintStore, HintTotals, IdentityUpdate,
    LeafContents, MergeLogging, NodeStateStore, PurgeStore, RecordPage, RecordStore, SlotEntry,
    SlotPage, StoreError, StoreTotals, Submissions, TransferStore,
};

#[derive(Debug)]
pub struct ModelStore<A>(pub Arc<A>);

impl<A> Deref for ModelStore<A> {
    type Target = Arc<A>;

    fn deref(&self) -> &Arc<A> {
        &self.0
    }
}

impl<A: DiskAccess> ModelStore<A> {
    fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&DiskState<A::Rows>) -> T,
    ) -> StoreFuture<T> {
        let read = read(&self.disk().lock());
        self.reply(read)
    }

    /// Runs a read that needs the token seed. Returns an empty result if the node has no cluster
    /// yet.
    fn read_rows<T: Default + Send + 'static>(
        &self,
        read: impl FnOnce(&A::Rows, TokenSeed) -> T,
    ) -> StoreFuture<T> {
        self.read(|disk| disk.seed().map(|seed| read(&disk.rows, seed)).unwrap_or_default())
    }
}

impl<A: DiskAccess> RecordStore for ModelStore<A> {
    fn submit(&self, batch: Submissions) {
        self.0.submit(batch);
    }

    fn set_time(&self, now: Hlc) {
        self.disk().lock().rows.set_time(now);
    }

    fn totals(&self) -> StoreTotals {
        self.disk().lock().rows.totals()
    }

    fn vitals(&self) -> StorageHealth {
        self.0.vitals()
    }

    fn scan(&self, scan: ScanRequest) -> StoreFuture<ScanPage> {
        self.read_rows(|rows, seed| rows.scan(seed, &scan))
    }

    fn changes(&self) -> Arc<ChangeLog> {
        Arc::clone(self.change_log())
    }

    fn recent_results(&self, slot: Slot, key: Key) -> StoreFuture<IdempotencyHistory> {
        self.read(|disk| disk.rows.recent_results(slot, &key))
    }

    fn expire_results(&self, now: Hlc, _: usize) -> StoreFuture<u64> {
        if !self.disk().lock().rows.any_result_due(now) {
            return std::future::ready(Ok(0)).boxed();
        }
        self.change(move |disk| disk.rows.expire_results(now))
    }

    fn expire_values(&self, now: Hlc, limit: usize) -> StoreFuture<Vec<(Key, Record)>> {
        let due_seed =
            |disk: &DiskState<A::Rows>| disk.seed().filter(|seed| disk.rows.any_due(*seed, now));
        let Some(seed) = due_seed(&self.disk().lock()) else { return self.reply(Vec::new()) };

        let access = self.0.clone();
        self.change(move |disk| {
            let expired = disk.rows.expire_due(seed, now, limit);
            access
                .change_log()
                .add(expired.iter().map(|(key, tombstone)| KeyChange::from_record(key, tombstone)));
            for (key, tombstone) in &expired {
                access.on_stored(key, tombstone);
                access.trace(format_args!(
                    "stores {key:?} {:?} because the value expired",
                    tombstone.version
                ));
            }
            expired
        })
    }

    fn backup(&self) -> BoxFuture<'static, Result<Backup, BackupError>> {
        ready(Err(BackupError::Failed("this store is not backed by a file".into()))).boxed()
    }

    fn wait_for_failure(&self) -> BoxFuture<'static, StoreError> {
        std::future::pending().boxed()
    }
}

impl<A: DiskAccess> HintStore for ModelStore<A> {
    fn hints(
        &self,
        target: NodeNum,
        after: Option<(Slot, Key)>,
        limit: usize,
    ) -> StoreFuture<Vec<Hint>> {
        self.read(|disk| disk.rows.hints(target, after.as_ref(), limit))
    }

    fn delete_delivered_hints(
        &self,
        delivered: Vec<(NodeNum, Slot, Key, Version)>,
    ) -> StoreFuture<()> {
        let access = self.0.clone();
        self.change(move |disk| {
            for (_, slot, _, version) in &delivered {
                disk.clock_reservation = disk.clock_reservation.max(version.hlc);
                access.on_hint_delivered(*slot, *version);
            }
            disk.rows.forget_hints(delivered);
        })
    }

    fn drop_hints_before(&self, kept_before_ms: u64) -> StoreFuture<u64> {
        self.change(move |disk| disk.rows.drop_hints_before(kept_before_ms))
    }

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        self.disk().lock().rows.hint_totals()
    }
}

impl<A: DiskAccess> HashTreeStore for ModelStore<A> {
    fn slot_sums(&self) -> Vec<Option<HashSum>> {
        let disk = self.disk().lock();
        match disk.seed() {
            Some(seed) => disk.rows.slot_sums(seed),
            None => vec![Some(HashSum::default()); Slot::COUNT],
        }
    }

    fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        let disk = self.disk().lock();
        match disk.seed() {
            Some(seed) => disk.rows.leaf_sums(seed, slot),
            None => Some(vec![HashSum::default(); Leaf::PER_SLOT]),
        }
    }

    fn wait_for_hashes(&self) -> StoreFuture<()> {
        ready(Ok(())).boxed()
    }

    fn take_suspect_slots(&self) -> SlotSet {
        SlotSet::NONE
    }

    fn check_key_list(&self, _: SlotSet) -> BoxStream<'static, Result<u64, StoreError>> {
        Box::pin(stream::empty())
    }

    fn rebuild_key_list_if_damaged(&self) -> StoreFuture<bool> {
        ready(Ok(false)).boxed()
    }

    fn recompute_hashes(&self, slot: Slot) {
        self.disk().lock().rows.recount(slot);
    }

    fn leaf_contents(&self, slot: Slot, leaves: Vec<Leaf>) -> StoreFuture<LeafContents> {
        self.read_rows(|rows, seed| rows.leaf_contents(seed, slot, &leaves))
    }

    fn delete_damaged(&self, slot: Slot, rows: Vec<(i64, Vec<u8>)>) -> StoreFuture<u64> {
        let names = rows.into_iter().map(|(_, name)| name).collect();
        self.change(move |disk| disk.rows.delete_damaged(slot, names))
    }

    fn quarantine_database(&self, _: &str) {
        self.0.set_aside();
    }

    fn records(&self, keys: Vec<(Slot, Key)>) -> StoreFuture<RecordPage> {
        self.read(|disk| disk.rows.records(&keys))
    }
}

impl<A: DiskAccess> TransferStore for ModelStore<A> {
    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage> {
        assert!(after.is_none(), "the model store returns each slot as a single page");
        self.read(|disk| {
            let entries = disk.seed().map(|seed| disk.rows.slot(seed, slot)).unwrap_or_default();
            SlotPage { entries, floor: disk.rows.slot_floor(slot).floor, next: None }
        })
    }

    fn slot_page_for_leaves(
        &self,
        slot: Slot,
        _: LeafSet,
        after: Option<Key>,
    ) -> StoreFuture<SlotPage> {
        self.slot_page(slot, after)
    }

    fn merge_slot(
        &self,
        entries: Vec<(Token, SlotEntry)>,
        logging: MergeLogging,
    ) -> StoreFuture<()> {
        let mut records = entries.iter().flat_map(|(_, (_, record, _))| record);
        if !self.accepts_transferred_values() && records.any(|record| !record.is_tombstone()) {
            return ready(Err(StoreError::DiskFull)).boxed();
        }

        let access = self.0.clone();
        self.change(move |disk| {
            for (_, (key, record, register)) in &entries {
                if let Some(record) = record {
                    access.on_stored(key, record);
                }
                if logging == MergeLogging::Logged {
                    access
                        .change_log()
                        .add(record.iter().map(|record| KeyChange::from_record(key, record)));
                }
                let version = record.as_ref().map(|r| r.version);
                access.trace(format_args!("merges {key:?}: {version:?}, {register:?}"));
            }
            disk.rows.merge_entries(&entries);
        })
    }

    fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> StoreFuture<Vec<StoredResult>> {
        self.read(|disk| disk.rows.results(slot, after, limit))
    }

    fn merge_results(&self, slot: Slot, results: Vec<StoredResult>) -> StoreFuture<()> {
        self.change(move |disk| disk.rows.merge_results(slot, results))
    }

    fn drop_records_below_floor(&self, floor: Floor, keys: Vec<(Token, Key)>) -> StoreFuture<u64> {
        let access = self.0.clone();
        self.change(move |disk| {
            access.trace(format_args!("drops the rows of {keys:?} covered by {floor:?}"));
            disk.rows.drop_covered(&floor, &keys)
        })
    }

    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64> {
        let access = self.0.clone();
        async move {
            let slots: Vec<Slot> = slots.iter().collect();
            let mut total = 0;

            // Use two transactions, so that a test can crash the node between them.
            for half in slots.chunks(slots.len().div_ceil(2).max(1)) {
                let half = half.to_vec();
                let tracer = access.clone();
                total += access
                    .change_in_order(move |disk| drop_and_trace(&*tracer, disk, &half))
                    .await?;
            }
            Ok(total)
        }
        .boxed()
    }
}

/// Drops the slots, and returns how many records and registers they contained.
fn drop_and_trace<A: DiskAccess>(access: &A, disk: &mut DiskState<A::Rows>, slots: &[Slot]) -> u64 {
    let Some(seed) = disk.seed() else { return 0 };

    let mut total = 0;
    for &slot in slots {
        let dropped = disk.rows.drop_slot(seed, slot);
        if dropped > 0 {
            access.trace(format_args!("drops {dropped} rows in slot {slot}"));
        }
        total += dropped;
    }
    total
}

impl<A: DiskAccess> NodeStateStore for ModelStore<A> {
    fn disk_mark(&self) -> u64 {
        self.disk().lock().mark
    }

    fn identity(&self) -> Identity {
        self.disk().lock().identity.clone()
    }

    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()> {
        self.change(|disk| update(&mut disk.identity))
    }

    fn database_problem(&self) -> Option<String> {
        None
    }

    fn record_admission(&self) -> StoreFuture<()> {
        ready(Ok(())).boxed()
    }

    fn has_unrecorded_loss(&self) -> bool {
        false
    }

    fn mark_loss_recorded(&self) -> StoreFuture<()> {
        ready(Ok(())).boxed()
    }

    fn topology(&self) -> StoreFuture<Option<Topology>> {
        self.read(|disk| disk.topology.as_deref().cloned())
    }

    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()> {
        self.change_in_order(|disk| {
            if disk.topology.as_ref().is_none_or(|t| t.epoch < topology.epoch) {
                disk.topology = Some(topology);
                disk.proposal = None;
            }
        })
    }

    fn bootstrap_proposal(&self) -> StoreFuture<Option<Topology>> {
        self.read(|disk| disk.proposal.as_deref().cloned())
    }

    fn save_bootstrap_proposal(&self, topology: Arc<Topology>) -> StoreFuture<()> {
        self.change(|disk| disk.proposal = Some(topology))
    }

    fn vote(&self) -> StoreFuture<Option<Vote>> {
        self.read(|disk| disk.vote.clone())
    }

    fn save_vote(&self, vote: Vote) -> StoreFuture<()> {
        self.change(|disk| disk.vote = Some(vote))
    }

    fn access_list(&self) -> StoreFuture<AccessList> {
        self.read(|disk| (*disk.access).clone())
    }

    fn save_tokens(&self, changes: Vec<(AccessTokenId, Option<ListedToken>)>) -> StoreFuture<()> {
        self.change(|disk| {
            let list = Arc::make_mut(&mut disk.access);
            for (id, token) in changes {
                list.set(id, token);
            }
        })
    }

    fn clock_reservation(&self) -> StoreFuture<Hlc> {
        self.read(|disk| disk.clock_reservation)
    }

    fn reserve_clock(&self, until: Hlc) -> StoreFuture<()> {
        self.change(move |disk| disk.clock_reservation = disk.clock_reservation.max(until))
    }

    fn shrink_clock_reservation(&self, last: Hlc) -> StoreFuture<()> {
        // Nothing is delivered here after the clock has closed, so `last` covers the handoff floors.
        self.change(move |disk| disk.clock_reservation = last)
    }
}

impl<A: DiskAccess> PurgeStore for ModelStore<A> {
    fn floor(&self, slot: Slot) -> SlotFloor {
        self.disk().lock().rows.slot_floor(slot)
    }

    fn survey(&self, slots: SlotSet) -> StoreFuture<Vec<SlotSurvey>> {
        self.read_rows(|rows, seed| slots.iter().map(|slot| rows.survey(seed, slot)).collect())
    }

    fn max_tombstone_version(&self, slot: Slot, up_to: Hlc) -> StoreFuture<Version> {
        self.read_rows(|rows, seed| rows.greatest_tombstone(seed, slot, up_to))
    }

    fn slots_with_hints(&self, up_to: Hlc) -> StoreFuture<SlotSet> {
        self.read(|disk| disk.rows.slots_with_hints(up_to))
    }

    fn seal(&self, slots: SlotSet, up_to: Hlc) -> StoreFuture<Vec<SealResult>> {
        let access = self.0.clone();
        self.change_in_order(move |disk| {
            let seal = |slot| (slot, SlotFloor { sealed: up_to, ..SlotFloor::default() });
            disk.rows.raise_floors(&slots.iter().map(seal).collect::<Vec<_>>());

            let Some(seed) = disk.seed() else { return Vec::new() };
            let sealed: Vec<SealResult> =
                slots.iter().map(|slot| disk.rows.unsettled(seed, slot)).collect();
            let open: Vec<&SealResult> =
                sealed.iter().filter(|s| !s.unsettled.is_empty()).collect();
            access.trace(format_args!("seals up to {up_to:?}; unsettled: {open:?}"));
            sealed
        })
    }

    fn raise_floors(&self, floors: Vec<(Slot, Floor)>) -> StoreFuture<()> {
        let access = self.0.clone();
        self.change_in_order(move |disk| {
            for (slot, floor) in &floors {
                access.on_floor_raised(*slot, floor);
            }

            let kept = |(slot, floor)| (slot, SlotFloor { floor, ..SlotFloor::default() });
            disk.rows.raise_floors(&floors.into_iter().map(kept).collect::<Vec<_>>());
        })
    }

    fn drop_tombstones(
        &self,
        drops: Vec<DropRequest>,
        age: RegisterRetention,
    ) -> StoreFuture<DropResult> {
        let access = self.0.clone();
        self.change_in_order(move |disk| {
            let Some(seed) = disk.seed() else { return DropResult::default() };

            let mut dropped = DropResult::default();
            for drop in drops {
                let before = disk.rows.slot(seed, drop.slot);
                dropped += disk.rows.purge(seed, &drop, age);
                let after = disk.rows.slot(seed, drop.slot);
                for entry in before.iter().filter(|entry| !after.contains(entry)) {
                    access.on_purged(entry);
                }
            }
            dropped
        })
    }
}
