//! Copies many small blobs into a few shared blocks.
//!
//! A scan reads thousands of keys and values, which another thread then frees. Allocating each of
//! them separately would take a seventh of a listing's time.

use bytes::{Bytes, BytesMut};

/// Blocks are small, because one blob that is still in use keeps its whole block in memory.
const BLOCK_BYTES: usize = 4096;

#[derive(Default)]
pub(super) struct BlobArena {
    /// The unused rest of the current block.
    block: BytesMut,
}

impl BlobArena {
    pub(super) fn copy(&mut self, blob: &[u8]) -> Bytes {
        if self.block.capacity() < blob.len() {
            self.block = BytesMut::with_capacity(BLOCK_BYTES.max(blob.len()));
        }

        self.block.extend_from_slice(blob);
        self.block.split().freeze()
    }
}
