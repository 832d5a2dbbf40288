//! A queue that is drained in batches, each of which fits into one message.
//!
//! Batches form naturally: whatever is queued while one message is being sent goes into the next.
//! No item ever waits for a batch to fill. The batcher is synchronous and does no I/O.

use std::collections::VecDeque;
use std::collections::vec_deque::Drain;

use a3_types::limits::MESH_MESSAGE_BYTES_MAX;

/// A first-in, first-out queue of items with their sizes in bytes.
#[derive(Debug)]
pub(super) struct Batcher<T> {
    queue: VecDeque<(usize, T)>,
    bytes: usize,
}

impl<T> Default for Batcher<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new(), bytes: 0 }
    }
}

impl<T> Batcher<T> {
    /// Queues an item whose encoded size is at most `bytes`.
    pub(super) fn push(&mut self, bytes: usize, item: T) {
        self.bytes += bytes;
        self.queue.push_back((bytes, item));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the size of all queued items.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Dequeues the items for the next message: as many as fit into [`MESH_MESSAGE_BYTES_MAX`], or
    /// a single item that exceeds that limit. Yields nothing if the queue is empty.
    pub(super) fn drain_batch(&mut self) -> Drain<'_, (usize, T)> {
        let mut items = 0;
        let mut bytes = 0;
        for (size, _) in &self.queue {
            if items > 0 && bytes + size > MESH_MESSAGE_BYTES_MAX {
                break;
            }
            items += 1;
            bytes += size;
        }

        self.bytes -= bytes;
        self.queue.drain(..items)
    }

    /// Removes and returns the items that match `predicate`. The others keep their order.
    pub(super) fn remove(&mut self, mut predicate: impl FnMut(&T) -> bool) -> Vec<(usize, T)> {
        if !self.queue.iter().any(|(_, item)| predicate(item)) {
            return Vec::new();
        }

        let (removed, kept): (Vec<_>, Vec<_>) =
            self.queue.drain(..).partition(|(_, item)| predicate(item));
        self.bytes = kept.iter().map(|(bytes, _)| bytes).sum();
        self.queue = kept.into();
        removed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn next(batcher: &mut Batcher<u32>) -> Vec<u32> {
        batcher.drain_batch().map(|(_, item)| item).collect()
    }

    #[test]
    fn large_item_gets_own_message_in_order() {
        let mut batcher = Batcher::default();
        for (item, bytes) in [(1, 10), (2, 3 * MESH_MESSAGE_BYTES_MAX), (3, 10), (4, 10)] {
            batcher.push(bytes, item);
        }

        assert_eq!(next(&mut batcher), [1]);
        assert_eq!(next(&mut batcher), [2]);
        assert_eq!(next(&mut batcher), [3, 4]);
        assert!(batcher.is_empty());
        assert!(next(&mut batcher).is_empty());
    }

    #[test]
    fn remove_keeps_order_and_byte_count() {
        let mut batcher = Batcher::default();
        (1..=5).for_each(|n| batcher.push(n as usize, n));
        assert_eq!(batcher.remove(|n| n % 2 == 0), [(2, 2), (4, 4)]);
        assert_eq!(batcher.bytes(), 9);
        assert_eq!(next(&mut batcher), [1, 3, 5]);
        assert_eq!(batcher.bytes(), 0);
    }

    proptest! {
        /// No item is lost or reordered. A message exceeds the limit only if it is one item, and no
        /// message ends earlier than necessary.
        #[test]
        fn messages_are_full_and_in_order(
            sizes in prop::collection::vec(0usize..2 * MESH_MESSAGE_BYTES_MAX, 0..40),
        ) {
            let mut batcher = Batcher::default();
            sizes.iter().enumerate().for_each(|(n, size)| batcher.push(*size, n));

            let mut seen = 0;
            while !batcher.is_empty() {
                let message: Vec<_> = batcher.drain_batch().collect();
                let bytes: usize = message.iter().map(|(size, _)| size).sum();
                prop_assert!(bytes <= MESH_MESSAGE_BYTES_MAX || message.len() == 1);
                for (_, n) in message {
                    prop_assert_eq!(n, seen);
                    seen += 1;
                }
                if let Some(next) = sizes.get(seen) {
                    prop_assert!(bytes + next > MESH_MESSAGE_BYTES_MAX);
                }
            }
            prop_assert_eq!((seen, batcher.bytes()), (sizes.len(), 0));
        }
    }
}
