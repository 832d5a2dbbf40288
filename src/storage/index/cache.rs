//! An in-memory cache of recently read records. A hit is answered without a reader thread.
//!
//! Invariants:
//! - The cache always agrees with a fresh snapshot. The writer hides an entry before committing a
//!   change to its row, and refills it before replying. In between, reads go to the database.
//! - A reader caches a row only if no write to that row has overlapped with the reader's snapshot.
//! - Only reads add keys, so that writes and repairs do not evict what clients are reading.
//! - Entries own their bytes: a slice of a message would keep the whole message in memory.

use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Key, Record};
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use xxhash_rust::xxh3::xxh3_64;

/// The memory that an entry uses in addition to its key and content.
const ENTRY_OVERHEAD_BYTES: usize = 320;
/// The number of groups into which keys are hashed to track writes. While a key is being written,
/// readers cannot cache any key in its group.
const KEY_GROUPS: usize = 4096;

pub(crate) struct RecordCache(Mutex<CacheState>);

struct CacheState {
    entries: Cache<Key, CacheEntry, EntryWeighter>,
    last_commit: CommitNumber,
    /// For each key group, the latest commit that changed one of its keys. That commit may still be
    /// in progress.
    last_commit_by_group: Box<[CommitNumber]>,
}

/// Counts the commits since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommitNumber(u64);

enum CacheEntry {
    /// The key's record, or `None` if the key is known to have none.
    Row(Option<Record>),
    /// The entry must not be served, because a write to the row is in progress or has failed.
    Invalidated,
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<Key, CacheEntry> for EntryWeighter {
    fn weight(&self, key: &Key, entry: &CacheEntry) -> u64 {
        let content =
            if let CacheEntry::Row(Some(record)) = entry { record.content_bytes() } else { 0 };
        (ENTRY_OVERHEAD_BYTES + key.as_bytes().len() + content) as u64
    }
}

impl RecordCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self(Mutex::new(CacheState {
            entries: Cache::with_weighter(bytes_max, EntryWeighter),
            last_commit: CommitNumber::default(),
            last_commit_by_group: vec![CommitNumber::default(); KEY_GROUPS].into(),
        }))
    }

    /// Returns `None` on a miss, and `Some(None)` if the key is known to have no row.
    pub(crate) fn get(&self, key: &Key) -> Option<Option<Record>> {
        match self.0.lock().entries.get(key)? {
            CacheEntry::Row(row) => Some(row.clone()),
            CacheEntry::Invalidated => None,
        }
    }

    /// Returns the latest commit, which is visible to any snapshot opened after this call.
    pub(crate) fn last_commit(&self) -> CommitNumber {
        self.0.lock().last_commit
    }

    /// Caches a row, unless it may have changed since commit `as_of`.
    pub(crate) fn add(&self, as_of: CommitNumber, key: &Key, row: Option<&Record>) {
        if !is_cacheable(row) {
            return;
        }

        let key = key.deep_copy();
        let entry = CacheEntry::Row(row.cloned());
        let mut state = self.0.lock();
        if state.last_commit_by_group[group_of(&key)] <= as_of {
            state.entries.insert(key, entry);
        }
    }

    /// Invalidates the entry for a key that the open transaction is changing. Returns whether the
    /// key was cached.
    pub(crate) fn invalidate(&self, key: &Key) -> bool {
        let mut state = self.0.lock();
        state.last_commit_by_group[group_of(key)] = state.next_commit();

        let Some(mut entry) = state.entries.peek_mut(key) else { return false };
        *entry = CacheEntry::Invalidated;
        true
    }

    /// Removes all entries, and keeps readers from adding any until the next commit.
    pub(crate) fn clear(&self) {
        let mut state = self.0.lock();
        let next_commit = state.next_commit();
        state.last_commit_by_group.fill(next_commit);
        state.entries.clear();
    }

    /// Advances the commit number, and stores the committed records in the cache entries that the
    /// transaction had invalidated.
    pub(crate) fn on_commit(&self, rows: &[(Key, Option<Record>)]) {
        let entry_of = |row: Option<&Record>| {
            if is_cacheable(row) {
                CacheEntry::Row(row.map(Record::deep_copy))
            } else {
                CacheEntry::Invalidated
            }
        };
        let entries: Vec<_> =
            rows.iter().map(|(key, row)| (key.deep_copy(), entry_of(row.as_ref()))).collect();

        // Hold the lock throughout: if a key was written twice, no read may see the first version.
        let mut state = self.0.lock();
        for (key, entry) in entries {
            // This fails harmlessly if the key has been evicted in the meantime.
            let _ = state.entries.replace(key, entry, true);
        }
        state.last_commit = state.next_commit();
    }
}

impl CacheState {
    fn next_commit(&self) -> CommitNumber {
        CommitNumber(self.last_commit.0 + 1)
    }
}

/// Large values are not cached, because they must count against the readers' memory budget.
fn is_cacheable(row: Option<&Record>) -> bool {
    row.is_none_or(|record| record.content_bytes() <= SMALL_VALUE_BYTES_MAX)
}

fn group_of(key: &Key) -> usize {
    xxh3_64(key.as_bytes()) as usize % KEY_GROUPS
}
