//! Changes that a reader passes on together, and the parts of them that watches take.

use std::sync::{Arc, OnceLock};

use a3_types::KeyChange;

use super::Cursor;

/// An update ends at about this many bytes of text. They wait in the connection of a slow client.
const UPDATE_BYTES: usize = 8 * 1024;
/// The text of a change besides its key, and the allocations of both, in bytes.
const TEXT_BYTES: usize = 128;
const ALLOCATION_BYTES: usize = 48;

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) change: KeyChange,
    /// The number of an earlier report of this change. Watches that got it leave this one out.
    pub(super) repeats: Option<u64>,
    text_bytes_max: usize,
    text: OnceLock<Box<[u8]>>,
}

impl Entry {
    pub(super) fn new(change: &KeyChange, repeats: Option<u64>) -> Self {
        // JSON may need six bytes for one, and a key that is no text comes in base64, too.
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        let key = change.key.as_bytes();
        let text_bytes_max = TEXT_BYTES + key.len() * if key.iter().all(is_plain) { 1 } else { 8 };
        // The key is a part of a message, which it would keep in memory.
        let change = KeyChange { key: change.key.detached(), ..*change };
        Self { change, repeats, text_bytes_max, text: OnceLock::new() }
    }

    fn bytes(&self) -> usize {
        let key_bytes = self.change.key.as_bytes().len();
        size_of::<Self>() + ALLOCATION_BYTES + key_bytes + self.text_bytes_max
    }
}

#[derive(Debug)]
pub(super) struct Batch {
    pub(super) entries: Box<[Entry]>,
    /// The cursor after the last entry.
    pub(super) cursor: Arc<Cursor>,
    /// Whether several watches may read it. It then keeps the texts of its changes.
    pub(super) is_shared: bool,
}

impl Batch {
    /// Returns its memory with all texts.
    pub(super) fn bytes(&self) -> usize {
        let cursor = size_of::<Cursor>() + size_of_val(&self.cursor.places[..]);
        let entries: usize = self.entries.iter().map(Entry::bytes).sum();
        size_of::<Self>() + 2 * ALLOCATION_BYTES + cursor + entries
    }

    /// Returns the wanted changes from an index on, as many as one update has. If more are left,
    /// also returns the index of the next one.
    pub(super) fn take(
        self: &Arc<Self>,
        from: usize,
        is_wanted: impl Fn(&Entry) -> bool,
    ) -> (Changes, Option<usize>) {
        let mut wanted = (from..self.entries.len()).filter(|at| is_wanted(&self.entries[*at]));
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while bytes < UPDATE_BYTES
            && let Some(at) = wanted.next()
        {
            bytes += self.entries[at].text_bytes_max;
            taken.push(at);
        }
        (Changes { batch: Some(Arc::clone(self)), taken }, wanted.next())
    }
}

/// Changes in their order. They keep their whole batch in memory, so drop them before you wait for
/// a client.
#[derive(Debug, Default)]
pub struct Changes {
    batch: Option<Arc<Batch>>,
    taken: Vec<usize>,
}

impl Changes {
    pub fn len(&self) -> usize {
        self.taken.len()
    }

    pub fn is_empty(&self) -> bool {
        self.taken.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &KeyChange> {
        self.entries().map(|entry| &entry.change)
    }

    /// Appends the text of each change. Of the watches that share a change, only the first one
    /// calls `text_of`.
    pub fn write(&self, text: &mut Vec<u8>, text_of: impl Fn(&KeyChange) -> Vec<u8>) {
        let is_shared = self.batch.as_ref().is_some_and(|batch| batch.is_shared);
        for entry in self.entries() {
            let new = || text_of(&entry.change);
            match is_shared {
                true => text.extend_from_slice(entry.text.get_or_init(|| new()[..].into())),
                false => text.extend(new()),
            }
        }
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.batch.iter().flat_map(|batch| self.taken.iter().map(|at| &batch.entries[*at]))
    }
}
