//! Batches of changes. A reader publishes them, and each watch takes the changes that match its
//! prefix, a few at a time.

use std::sync::{Arc, OnceLock};

use a3_types::KeyChange;

use super::Cursor;

/// The target size of one serialized update. It limits how much is buffered for a slow client.
const UPDATE_TARGET_BYTES: usize = 8 * 1024;
/// The size of a serialized change, not counting its key.
const TEXT_OVERHEAD_BYTES: usize = 128;
/// The allocator's overhead for an entry's two allocations: its key and its serialized change.
const ALLOCATOR_OVERHEAD_BYTES: usize = 48;

#[derive(Debug)]
pub(super) struct ChangeEntry {
    pub(super) change: KeyChange,
    /// Set if this change was published before, to the sequence number that it had then. Watches
    /// that were already subscribed at that time skip the duplicate.
    pub(super) first_reported_sequence: Option<u64>,
    text_bytes_max: usize,
    text: OnceLock<Box<[u8]>>,
}

impl ChangeEntry {
    pub(super) fn new(change: &KeyChange, earlier_report: Option<u64>) -> Self {
        // JSON escapes can take six bytes per input byte, and binary keys are also sent in base64.
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        let key = change.key.as_bytes();
        let expansion = if key.iter().all(is_plain) { 1 } else { 8 };
        let text_bytes_max = TEXT_OVERHEAD_BYTES + key.len() * expansion;

        // Copy the key, which would otherwise keep its whole network message in memory.
        let change = KeyChange { key: change.key.deep_copy(), ..*change };
        Self {
            change,
            first_reported_sequence: earlier_report,
            text_bytes_max,
            text: OnceLock::new(),
        }
    }

    fn bytes(&self) -> usize {
        let key_bytes = self.change.key.as_bytes().len();
        size_of::<Self>() + ALLOCATOR_OVERHEAD_BYTES + key_bytes + self.text_bytes_max
    }
}

#[derive(Debug)]
pub(super) struct Batch {
    pub(super) entries: Box<[ChangeEntry]>,
    /// The cursor after the last entry.
    pub(super) cursor: Arc<Cursor>,
    /// Whether several watches may read the batch. If so, it caches each serialized change.
    pub(super) is_shared: bool,
}

impl Batch {
    /// Returns the batch's memory usage once all of its changes have been serialized.
    pub(super) fn bytes(&self) -> usize {
        let cursor = size_of::<Cursor>() + size_of_val(&self.cursor.places[..]);
        let entries: usize = self.entries.iter().map(ChangeEntry::bytes).sum();
        size_of::<Self>() + 2 * ALLOCATOR_OVERHEAD_BYTES + cursor + entries
    }

    /// Collects the changes that match `is_wanted`, starting at index `from`, until they fill one
    /// update. Also returns the index of the next matching change, if there is one.
    pub(super) fn select_changes(
        self: &Arc<Self>,
        from: usize,
        is_wanted: impl Fn(&ChangeEntry) -> bool,
    ) -> (Changes, Option<usize>) {
        let mut wanted =
            (from..self.entries.len()).filter(|index| is_wanted(&self.entries[*index]));
        let mut indexes = Vec::new();
        let mut bytes = 0;
        while bytes < UPDATE_TARGET_BYTES
            && let Some(index) = wanted.next()
        {
            bytes += self.entries[index].text_bytes_max;
            indexes.push(index);
        }

        (Changes { batch: Some(Arc::clone(self)), indexes }, wanted.next())
    }
}

/// An ordered selection of changes. It keeps its whole batch in memory, so drop it before waiting
/// for a client.
#[derive(Debug, Default)]
pub struct Changes {
    batch: Option<Arc<Batch>>,
    indexes: Vec<usize>,
}

impl Changes {
    pub fn len(&self) -> usize {
        self.indexes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &KeyChange> {
        self.entries().map(|entry| &entry.change)
    }

    /// Appends the serialized changes to `text`. A change that several watches share is serialized
    /// only once.
    pub fn write(&self, text: &mut Vec<u8>, serialize: impl Fn(&KeyChange) -> Vec<u8>) {
        let is_shared = self.batch.as_ref().is_some_and(|batch| batch.is_shared);
        for entry in self.entries() {
            if is_shared {
                let cached = entry.text.get_or_init(|| serialize(&entry.change)[..].into());
                text.extend_from_slice(cached);
            } else {
                text.extend(serialize(&entry.change));
            }
        }
    }

    fn entries(&self) -> impl Iterator<Item = &ChangeEntry> {
        self.batch.iter().flat_map(|batch| self.indexes.iter().map(|index| &batch.entries[*index]))
    }
}
