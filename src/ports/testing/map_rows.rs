//! An in-memory implementation of [`Rows`] that follows the rules in `a3_protocol`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use a3_protocol::fallback;
use a3_protocol::listing::scan_rows;
use a3_protocol::repair::purge::{self, RegisterRetention};
use a3_protocol::replica::{self, HintDecision, WriteRule};
use a3_types::{
    DropRequest, DropResult, Floor, HashSum, Hlc, IdempotencyHistory, IdempotencyRecord, Key, Leaf,
    NodeNum, Record, RecordInfo, Register, ResultId, ScanPage, ScanRequest, SealResult, Slot,
    SlotFloor, SlotSet, SlotSurvey, StoredResult, Token, TokenSeed, Version,
};

use super::Rows;
use crate::{
    Hint, HintTotals, LeafContents, ReadPart, RecordPage, RecordSummary, Refusal, ReplicaReply,
    ReplicaRequest, SlotEntry, StoreTotals,
};

/// A page of records is full once its contents reach this size.
const PAGE_BYTES: usize = 1024 * 1024;

fn hint_bytes(hint: &Hint) -> u64 {
    (hint.key.as_bytes().len() + hint.record.content_bytes()) as u64
}

/// Rows stored in ordered maps. The fields are public so that tests can inject damage.
#[derive(Clone, Debug, Default)]
pub struct MapRows {
    pub records: BTreeMap<Key, Record>,
    pub registers: BTreeMap<Key, Register>,
    pub hints: BTreeMap<(NodeNum, Slot, Key), Hint>,
    pub results: BTreeMap<(Slot, ResultId), IdempotencyRecord>,
    pub floors: BTreeMap<Slot, SlotFloor>,
    /// The time by which replies say whether a value is live.
    pub now: Hlc,
    /// Maximum total size of all hints, counting keys and contents.
    pub hint_bytes_max: Option<u64>,
    /// A register keeps its own copy of a record only if the key and content fit in this many
    /// bytes.
    pub copy_bytes_max: usize,
    /// Keys whose records are damaged.
    pub damaged: BTreeSet<Key>,
    /// Keys whose registers are damaged.
    pub damaged_registers: BTreeSet<Key>,
    /// Rows with a damaged key.
    pub strays: Vec<(Slot, Vec<u8>)>,
    /// Slots whose Merkle hashes are unknown and must be recomputed, as they would be after a
    /// crash.
    pub uncounted: SlotSet,
    /// Slots in which a write was rejected because of a damaged row.
    pub rejecting: SlotSet,
    /// The number of records that were read for `leaf_contents`.
    pub records_listed: Cell<u64>,
}

impl MapRows {
    fn sums(&self, seed: TokenSeed) -> impl Iterator<Item = (Token, HashSum)> {
        self.records.iter().map(move |(key, record)| {
            let token = key.token(seed);
            (token, HashSum::for_record(token, &record.version, record.checksum))
        })
    }

    /// Stores a record if the write rules allow it. A slot transfer passes no `floor`, because it
    /// carries the other replicas' newest records, which cannot have been purged.
    fn write(
        &mut self,
        slot: Slot,
        key: &Key,
        record: &Record,
        floor: Option<Floor>,
    ) -> ReplicaReply {
        let row = self.records.get(key);
        let damaged = self.damaged.contains(key);
        if damaged
            && floor.is_some()
            && !replica::may_replace_damaged(row.map(|r| r.version), record)
        {
            self.rejecting.insert(slot);
            return ReplicaReply::Refused(Refusal::Damaged);
        }

        let stored = if damaged { None } else { row };
        let floor = if damaged { Floor::default() } else { floor.unwrap_or_default() };
        let seen = stored.map(|r| RecordSummary::from_record(r, self.now));
        match (replica::decide_write(stored, &floor, record), seen) {
            (WriteRule::BelowFloor, _) => ReplicaReply::BelowFloor { floor },
            (WriteRule::Superseded | WriteRule::Conflict { replace: false }, Some(by)) => {
                ReplicaReply::Superseded { by }
            }
            (_, replaced) => {
                self.damaged.remove(key);
                self.records.insert(key.clone(), record.clone());
                self.release_copy(key);
                ReplicaReply::Stored { replaced }
            }
        }
    }

    /// Stores a hint. The reply ignores delivered hints: see [`super::apply_handoff_floor`].
    fn hint(&mut self, hint: Hint) -> ReplicaReply {
        let of_key = self.hints.values().filter(|other| other.key == hint.key);
        let stored_hints: Vec<Version> = of_key.map(|other| other.record.version).collect();
        let reply = if hint.counted {
            fallback::reply_to_hint(hint.record.version, &stored_hints, Hlc::ZERO)
        } else {
            ReplicaReply::Hinted
        };

        let hint_id = (hint.target, hint.slot, hint.key.clone());
        let kept = self.hints.get(&hint_id);
        let used = || self.hints.values().map(hint_bytes).sum::<u64>() - kept.map_or(0, hint_bytes);
        let space_left = self.hint_bytes_max.map_or(u64::MAX, |max| max - used());

        let kept = kept.map(|hint| (hint.record.version, hint.counted));
        match replica::decide_hint(
            kept,
            hint.record.version,
            hint.counted,
            hint_bytes(&hint),
            space_left,
        ) {
            HintDecision::Keep { counted } => {
                self.hints.insert(hint_id, Hint { counted, ..hint });
            }
            HintDecision::Promote => {
                if let Some(existing) = self.hints.get_mut(&hint_id) {
                    existing.counted = true;
                }
            }
            HintDecision::AlreadyStored => {}
            HintDecision::Full => return ReplicaReply::Refused(Refusal::HintsFull),
        }
        reply
    }
}

impl Rows for MapRows {
    fn set_time(&mut self, now: Hlc) {
        self.now = now;
    }

    fn scan(&self, seed: TokenSeed, scan: &ScanRequest) -> ScanPage {
        let mut newest: BTreeMap<&Key, &Record> = self.records.iter().collect();
        for hint in self.hints.values() {
            let best = newest.entry(&hint.key).or_insert(&hint.record);
            if hint.record.supersedes(best) {
                *best = &hint.record;
            }
        }

        let in_slots =
            newest.into_iter().filter(|(key, _)| scan.slots.contains(key.token(seed).slot()));
        let info = |key, record| {
            (!self.damaged.contains(key)).then(|| RecordInfo::from_record(record, scan.values))
        };
        scan_rows(in_slots.map(|(key, record)| (key.clone(), info(key, record))), scan)
    }

    fn apply(&mut self, wall_ms: u64, batch: &[(Token, ReplicaRequest)]) -> Vec<ReplicaReply> {
        let mut apply_request = |(token, request): &(Token, ReplicaRequest)| match request {
            ReplicaRequest::Write { key, record } => {
                self.write(token.slot(), key, record, Some(self.slot_floor(token.slot()).floor))
            }
            ReplicaRequest::Hint { target, key, record, counted } => self.hint(Hint {
                target: *target,
                slot: token.slot(),
                key: key.clone(),
                record: record.clone(),
                counted: *counted,
                kept_at_ms: wall_ms,
            }),
            ReplicaRequest::Prepare { key, ballot, results_of } => {
                self.prepare(token.slot(), key, *ballot, results_of)
            }
            ReplicaRequest::Remember { key, results } => {
                let stored = results.iter().map(|r| (ResultId::from_keys(key, r.request.key), *r));
                self.merge_results(token.slot(), stored.collect());
                ReplicaReply::Accepted
            }
            ReplicaRequest::Accept { key, accepted, next } => {
                self.accept(token.slot(), key, accepted, *next)
            }
            ReplicaRequest::Read { key, part, hints } => {
                self.read(token.slot(), key, *part, *hints)
            }
        };
        batch.iter().map(&mut apply_request).collect()
    }

    fn read(&self, slot: Slot, key: &Key, part: ReadPart, hints: bool) -> ReplicaReply {
        if self.damaged.contains(key) {
            return ReplicaReply::Refused(Refusal::Damaged);
        }

        let kept =
            self.hints.values().filter(|hint| hints && hint.key == *key).map(|hint| &hint.record);
        let copies = self.records.get(key).into_iter().chain(kept);
        let newest = copies.max_by_key(|record| record.copy_order());
        let floor = self.slot_floor(slot).floor;

        if part.includes_value() {
            return ReplicaReply::Record { record: newest.cloned(), floor };
        }
        let seen = newest.map(|record| RecordSummary::from_record(record, self.now));
        ReplicaReply::Version { seen, floor }
    }

    fn hints(&self, target: NodeNum, after: Option<&(Slot, Key)>, limit: usize) -> Vec<Hint> {
        let of_target = self.hints.values().filter(|hint| hint.target == target);
        let remaining = of_target
            .filter(|hint| after.is_none_or(|(slot, key)| (hint.slot, &hint.key) > (*slot, key)));
        remaining.take(limit).cloned().collect()
    }

    fn forget_hints(&mut self, delivered: Vec<(NodeNum, Slot, Key, Version)>) {
        for (target, slot, key, version) in delivered {
            let hint_id = (target, slot, key);
            if self.hints.get(&hint_id).is_some_and(|hint| hint.record.version == version) {
                self.hints.remove(&hint_id);
            }
        }
    }

    fn drop_hints_before(&mut self, kept_before_ms: u64) -> u64 {
        let before = self.hints.len();
        self.hints.retain(|_, hint| hint.counted || hint.kept_at_ms >= kept_before_ms);
        (before - self.hints.len()) as u64
    }

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        let mut totals: BTreeMap<NodeNum, HintTotals> = BTreeMap::new();
        for hint in self.hints.values() {
            let of_target = totals
                .entry(hint.target)
                .or_insert(HintTotals { oldest_ms: u64::MAX, ..Default::default() });
            of_target.count += 1;
            of_target.bytes += hint_bytes(hint);
            of_target.oldest_ms = of_target.oldest_ms.min(hint.kept_at_ms);
        }
        totals.into_iter().collect()
    }

    fn leaf_sums(&self, seed: TokenSeed, slot: Slot) -> Option<Vec<HashSum>> {
        let mut sums = vec![HashSum::default(); Leaf::PER_SLOT];
        for (token, sum) in self.sums(seed).filter(|(token, _)| token.slot() == slot) {
            sums[Leaf::from_token(token).index_in_slot()].add(sum);
        }
        (!self.uncounted.contains(slot)).then_some(sums)
    }

    fn slot_sums(&self, seed: TokenSeed) -> Vec<Option<HashSum>> {
        let mut sums = vec![HashSum::default(); Slot::COUNT];
        for (token, sum) in self.sums(seed) {
            sums[token.slot().index()].add(sum);
        }

        Slot::all()
            .zip(sums)
            .map(|(slot, sum)| (!self.uncounted.contains(slot)).then_some(sum))
            .collect()
    }

    fn leaf_contents(&self, seed: TokenSeed, slot: Slot, leaves: &[Leaf]) -> LeafContents {
        let mut contents = LeafContents::default();
        for (key, record) in &self.records {
            let token = key.token(seed);
            if token.slot() != slot || !leaves.contains(&Leaf::from_token(token)) {
                continue;
            }
            if self.damaged.contains(key) {
                contents.damaged.push(key.clone());
            } else {
                contents.add(token, key.clone(), record);
            }
        }
        contents.intact.sort_unstable();
        self.records_listed.set(self.records_listed.get() + contents.intact.len() as u64);

        let lost = self.damaged_registers.iter().filter(|key| key.token(seed).slot() == slot);
        contents.lost = lost.map(|key| key.as_bytes().to_vec()).collect();
        let strays = self.strays.iter().filter(|(of, _)| *of == slot);
        contents.strays = strays.map(|(_, name)| (slot.0.into(), name.clone())).collect();
        contents
    }

    fn slot(&self, seed: TokenSeed, slot: Slot) -> Vec<SlotEntry> {
        let all = self.records.keys().chain(self.registers.keys());
        let of_slot: BTreeSet<&Key> = all.filter(|key| key.token(seed).slot() == slot).collect();
        let register =
            |key: &Key| self.registers.get(key).filter(|r| **r != Register::default()).cloned();
        let entry = |key: &Key| (key.clone(), self.records.get(key).cloned(), register(key));
        of_slot.into_iter().map(entry).collect()
    }

    fn merge_entries(&mut self, entries: &[(Token, SlotEntry)]) {
        for (token, (key, record, register)) in entries {
            if let Some(record) = record {
                self.write(token.slot(), key, record, None);
            }

            if let Some(theirs) = register {
                let own = self.registers.entry(key.clone()).or_default();
                let ballot = |r: &Register| r.accepted.as_ref().map(|a| a.ballot);
                if ballot(own) < ballot(theirs) {
                    own.accepted = theirs.accepted.clone();
                }
                own.promised =
                    own.promised.max(theirs.promised).max(ballot(own).unwrap_or_default());
                self.release_copy(key);
            }
        }
    }

    fn drop_covered(&mut self, floor: &Floor, keys: &[(Token, Key)]) -> u64 {
        let mut dropped = 0;
        for (_, key) in keys {
            if let Some(record) = self.records.get(key)
                && floor.covers(&record.version, record.written)
            {
                self.records.remove(key);
                dropped += 1;
            }
        }
        dropped
    }

    fn drop_slot(&mut self, seed: TokenSeed, slot: Slot) -> u64 {
        let before = self.records.len() + self.registers.len();
        self.records.retain(|key, _| key.token(seed).slot() != slot);
        self.registers.retain(|key, _| key.token(seed).slot() != slot);
        self.floors.remove(&slot);
        self.damaged.retain(|key| key.token(seed).slot() != slot);
        self.damaged_registers.retain(|key| key.token(seed).slot() != slot);
        self.strays.retain(|(of, _)| *of != slot);
        (before - self.records.len() - self.registers.len()) as u64
    }

    fn any_due(&self, _: TokenSeed, now: Hlc) -> bool {
        self.records.values().any(|record| record.is_expired(now))
    }

    fn expire_due(&mut self, seed: TokenSeed, now: Hlc, limit: usize) -> Vec<(Key, Record)> {
        let due = self.records.iter().filter(|(_, record)| record.is_expired(now));
        // Sort tokens as signed numbers, to match the order of the SQLite engine.
        let mut due: Vec<(Option<u64>, i64, Key)> = due
            .map(|(key, record)| (record.expires_at_ms(), key.token(seed).0 as i64, key.clone()))
            .collect();
        due.sort_unstable();

        let mut expired = Vec::new();
        for (.., key) in due.into_iter().take(limit) {
            let Some(tombstone) = self.records[&key].expiry_tombstone(&key) else { continue };
            self.records.insert(key.clone(), tombstone.clone());
            self.release_copy(&key);
            expired.push((key, tombstone));
        }
        expired
    }

    fn records(&self, keys: &[(Slot, Key)]) -> RecordPage {
        let mut found = Vec::new();
        let mut bytes = 0;
        for (read, (_, key)) in keys.iter().enumerate() {
            if bytes >= PAGE_BYTES {
                return (found, read);
            }
            if let Some(record) = self.records.get(key) {
                bytes += record.content_bytes();
                found.push((key.clone(), record.clone()));
            }
        }
        (found, keys.len())
    }

    fn totals(&self) -> StoreTotals {
        let tombstones =
            self.records.values().filter(|record| record.is_tombstone()).count() as u64;
        StoreTotals {
            tombstones,
            rejecting: self.rejecting,
            writable: true,
            counted: true,
            ..StoreTotals::default()
        }
    }

    fn recount(&mut self, slot: Slot) {
        self.uncounted.remove(slot);
        self.rejecting.remove(slot);
    }

    fn delete_damaged(&mut self, slot: Slot, rows: Vec<Vec<u8>>) -> u64 {
        let before = self.records.len() + self.strays.len();
        let is_requested = |key: &Key| rows.iter().any(|row| row == key.as_bytes());

        self.records.retain(|key, _| !(self.damaged.contains(key) && is_requested(key)));
        self.damaged.retain(|key| !is_requested(key));
        self.strays.retain(|(of, _)| *of != slot);
        (before - self.records.len() - self.strays.len()) as u64
    }

    fn results(&self, slot: Slot, after: Option<ResultId>, limit: usize) -> Vec<StoredResult> {
        let of_slot = self.results.iter().filter(|((of, id), _)| *of == slot && Some(*id) > after);
        of_slot.map(|((_, id), result)| (*id, *result)).take(limit).collect()
    }

    fn merge_results(&mut self, slot: Slot, results: Vec<StoredResult>) {
        for (id, result) in results {
            let stored = self.results.entry((slot, id)).or_insert(result);
            if stored.until_ms < result.until_ms {
                *stored = result;
            }
        }
    }

    fn recent_results(&self, _: Slot, key: &Key) -> IdempotencyHistory {
        let accepted = self.registers.get(key).and_then(|register| register.accepted.as_ref());
        accepted.map(|accepted| accepted.recent.clone()).unwrap_or_default()
    }

    fn any_result_due(&self, now: Hlc) -> bool {
        self.results.values().any(|result| result.until_ms <= now.ms())
    }

    fn expire_results(&mut self, now: Hlc) -> u64 {
        self.results.extract_if(.., |_, result| result.until_ms <= now.ms()).count() as u64
    }

    fn slot_floor(&self, slot: Slot) -> SlotFloor {
        self.floors.get(&slot).copied().unwrap_or_default()
    }

    fn raise_floors(&mut self, floors: &[(Slot, SlotFloor)]) {
        for (slot, floor) in floors {
            let kept = self.floors.entry(*slot).or_default();
            *kept = kept.merge(floor);
        }
    }

    fn survey(&self, seed: TokenSeed, slot: Slot) -> SlotSurvey {
        let entries = self.slot(seed, slot);
        let tombstones = || {
            entries.iter().filter_map(|(_, record, _)| record.as_ref()).filter(|r| r.is_tombstone())
        };
        let registers = || {
            entries.iter().filter_map(|(_, r, register)| Some((r, register.as_ref()?.promised.hlc)))
        };
        let orphans = || registers().filter(|(record, _)| record.is_none());

        SlotSurvey {
            slot,
            floor: self.slot_floor(slot).floor,
            tombstones: tombstones().count() as u64,
            orphans: orphans().count() as u64,
            promised: registers().map(|(_, promised)| promised).max().unwrap_or_default(),
            oldest: tombstones().map(|r| r.written).min(),
            oldest_orphan: orphans().map(|(_, promised)| promised).min(),
        }
    }

    fn greatest_tombstone(&self, seed: TokenSeed, slot: Slot, up_to: Hlc) -> Version {
        let entries = self.slot(seed, slot);
        let all = entries
            .iter()
            .filter_map(|(_, record, _)| record.as_ref())
            .filter(|r| r.is_tombstone());
        all.filter(|r| r.written <= up_to).map(|r| r.version).max().unwrap_or_default()
    }

    fn slots_with_hints(&self, up_to: Hlc) -> SlotSet {
        self.hints
            .values()
            .filter(|hint| hint.record.written <= up_to)
            .map(|hint| hint.slot)
            .collect()
    }

    fn unsettled(&self, seed: TokenSeed, slot: Slot) -> SealResult {
        let kept = self.slot_floor(slot);
        let open = |register: &Register, record: Option<&Record>| {
            purge::has_unfinished_write(register, record.map(|r| &r.version), &kept)
        };
        let entries = self.slot(seed, slot).into_iter();
        let open = entries.filter(|(_, record, register)| {
            register.as_ref().is_some_and(|r| open(r, record.as_ref()))
        });

        let damaged = self.damaged_registers.iter().any(|key| key.token(seed).slot() == slot);
        SealResult {
            unsettled: open.map(|(key, ..)| key).collect(),
            damaged,
            ..SealResult::empty(slot)
        }
    }

    fn purge(&mut self, seed: TokenSeed, drop: &DropRequest, age: RegisterRetention) -> DropResult {
        let floor = self.slot_floor(drop.slot).floor;
        let mut dropped = DropResult::default();
        if floor.merge(&drop.floor) != floor {
            return dropped;
        }

        for (key, record, register) in self.slot(seed, drop.slot) {
            let keeps =
                |r: &Register| age.must_keep(r.promised, r.accepted.as_ref().map(|a| &a.recent));
            let keeps_register = register.as_ref().is_some_and(keeps);
            let promised = register.map(|r| r.promised);

            match &record {
                Some(r) if r.is_tombstone() => {
                    match purge::check_tombstone_droppable(
                        &floor,
                        drop.up_to,
                        (&r.version, r.written),
                        promised,
                    ) {
                        Ok(true) => dropped.tombstones += 1,
                        Ok(false) => continue,
                        Err(_) => {
                            dropped.kept += 1;
                            continue;
                        }
                    }
                }
                None if promised
                    .is_some_and(|p| purge::may_drop_orphan_register(&floor, drop.up_to, p)) => {}
                _ => continue,
            }

            self.records.remove(&key);
            if !keeps_register && self.registers.remove(&key).is_some() {
                dropped.registers += 1;
            }
        }
        dropped
    }
}
