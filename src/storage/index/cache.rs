//! The rows that were read lately, in memory. A read that finds its key here needs no reader
//! thread.
//!
//! Invariants:
//! - The cache returns what a new snapshot has. The writer hides an entry before it commits a
//!   change of its row, and fills it again before it replies. Meanwhile, reads go to the database.
//! - A reader adds a row only if no change of it was in progress since its snapshot began.
//! - Only reads add keys, so that writes and repairs push out nothing that clients read.
//! - Entries own their bytes: a slice of a message would keep the whole message in memory.

use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Key, Record};
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use xxhash_rust::xxh3::xxh3_64;

/// The memory of an entry besides its key and content, in bytes.
const ENTRY_BYTES: usize = 320;
/// Changes are noted for groups of keys. A change keeps readers from adding its whole group.
const GROUPS: usize = 4096;

pub(crate) struct RecordCache(Mutex<State>);

struct State {
    entries: Cache<Key, Entry, EntryBytes>,
    commits: CommitNumber,
    /// For each group, the commit that changes it now or has changed it last.
    changed_by: Box<[CommitNumber]>,
}

/// Counts the commits since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommitNumber(u64);

enum Entry {
    /// `None` if the key has no row.
    Row(Option<Record>),
    /// A transaction changes the row, or has failed to.
    Hidden,
}

#[derive(Clone)]
struct EntryBytes;

impl Weighter<Key, Entry> for EntryBytes {
    fn weight(&self, key: &Key, entry: &Entry) -> u64 {
        let content = if let Entry::Row(Some(record)) = entry { record.content_bytes() } else { 0 };
        (ENTRY_BYTES + key.as_bytes().len() + content) as u64
    }
}

impl RecordCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self(Mutex::new(State {
            entries: Cache::with_weighter(bytes_max, EntryBytes),
            commits: CommitNumber::default(),
            changed_by: vec![CommitNumber::default(); GROUPS].into(),
        }))
    }

    /// Returns the row of the key, which may be that it has none. `None` if it is not cached.
    pub(crate) fn get(&self, key: &Key) -> Option<Option<Record>> {
        match self.0.lock().entries.get(key)? {
            Entry::Row(row) => Some(row.clone()),
            Entry::Hidden => None,
        }
    }

    /// Returns the last commit. A snapshot that begins after this call has it.
    pub(crate) fn last_commit(&self) -> CommitNumber {
        self.0.lock().commits
    }

    /// Adds a row that was read from a snapshot with this commit, unless it may be outdated.
    pub(crate) fn add(&self, seen: CommitNumber, key: &Key, row: Option<&Record>) {
        if !fits(row) {
            return;
        }
        let (key, entry) = (key.detached(), Entry::Row(row.cloned()));
        let mut state = self.0.lock();
        if state.changed_by[group_of(&key)] <= seen {
            state.entries.insert(key, entry);
        }
    }

    /// Hides a key that the open transaction changes. Returns whether the cache has it.
    pub(crate) fn hide(&self, key: &Key) -> bool {
        let mut state = self.0.lock();
        state.changed_by[group_of(key)] = state.open_commit();
        state.entries.peek_mut(key).map(|mut entry| *entry = Entry::Hidden).is_some()
    }

    /// Removes all entries. Readers add none until the next commit.
    pub(crate) fn clear(&self) {
        let mut state = self.0.lock();
        let open = state.open_commit();
        state.changed_by.fill(open);
        state.entries.clear();
    }

    /// Counts a commit, and fills the entries that it has hidden with its rows, in their order.
    pub(crate) fn committed(&self, rows: &[(Key, Option<Record>)]) {
        let entry_of = |row: Option<&Record>| match fits(row) {
            true => Entry::Row(row.map(Record::detached)),
            false => Entry::Hidden,
        };
        let entries: Vec<_> =
            rows.iter().map(|(key, row)| (key.detached(), entry_of(row.as_ref()))).collect();
        // One lock for all, because a key may have two rows here. No read may see the first.
        let mut state = self.0.lock();
        for (key, entry) in entries {
            // Fails if the key has left the cache meanwhile.
            let _ = state.entries.replace(key, entry, true);
        }
        state.commits = state.open_commit();
    }
}

impl State {
    fn open_commit(&self) -> CommitNumber {
        CommitNumber(self.commits.0 + 1)
    }
}

/// Larger values count against the limit of the readers (`reader`).
fn fits(row: Option<&Record>) -> bool {
    row.is_none_or(|record| record.content_bytes() <= SMALL_VALUE_BYTES_MAX)
}

fn group_of(key: &Key) -> usize {
    xxh3_64(key.as_bytes()) as usize % GROUPS
}
