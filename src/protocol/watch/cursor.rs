//! Watch cursors, which let a client resume a watch on any member.
//!
//! Each position includes a random ID that changes at every restart, since a counter would repeat
//! after a disk rollback.

use a3_types::{Epoch, LogPosition, NodeNum};
use bytes::Buf;

/// The version of the encoding. Cursors in any other format are rejected.
const FORMAT_VERSION: u8 = 1;
/// The header consists of the format, the cluster digest and the epoch.
const HEADER_BYTES: usize = 1 + 4 + 8;
/// Each entry consists of a node number and a position in that node's log.
const ENTRY_BYTES: usize = 2 + 8 + 8;
/// Encodes a member of [`Cursor::gaps`]. No log ever reaches this position.
const GAP: LogPosition = LogPosition { boot: 0, seq: u64::MAX };

/// The point up to which a watch has reported all changes. It holds a position in each log that the
/// watch has followed without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// Identifies the cluster: [`ClusterId::digest`](a3_types::ClusterId::digest).
    pub cluster: u32,
    pub epoch: Epoch,
    /// Log positions, sorted by node.
    pub places: Vec<(NodeNum, LogPosition)>,
    /// The fallbacks that own no slot and whose logs have a gap, sorted. Leaving them out would be
    /// ambiguous, because 0.13.0 does not follow such members at all.
    pub gaps: Vec<NodeNum>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a valid watch cursor")]
pub struct CursorError;

impl Cursor {
    pub fn position(&self, node: NodeNum) -> Option<LogPosition> {
        self.places.iter().find(|(member, _)| *member == node).map(|(_, position)| *position)
    }

    /// Whether this cursor has reached or passed every log position in `other`.
    pub fn has_passed(&self, other: &Self) -> bool {
        other.places.iter().all(|(node, theirs)| {
            self.position(*node)
                .is_some_and(|ours| ours.boot == theirs.boot && ours.seq >= theirs.seq)
        })
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut entries = self.places.clone();
        entries.extend(self.gaps.iter().map(|node| (*node, GAP)));
        entries.sort_unstable();

        let mut bytes = Vec::with_capacity(HEADER_BYTES + entries.len() * ENTRY_BYTES);
        bytes.push(FORMAT_VERSION);
        bytes.extend(self.cluster.to_be_bytes());
        bytes.extend(self.epoch.0.to_be_bytes());

        for (node, position) in entries {
            bytes.extend(node.0.to_be_bytes());
            bytes.extend(position.boot.to_be_bytes());
            bytes.extend(position.seq.to_be_bytes());
        }
        bytes
    }

    /// Parses the output of [`Self::to_bytes`].
    ///
    /// # Errors
    /// Fails if the cursor is malformed or uses a different format.
    pub fn from_bytes(mut bytes: &[u8]) -> Result<Self, CursorError> {
        // Check the length up front, so that none of the reads below can run out of input.
        let body_bytes = bytes.len().checked_sub(HEADER_BYTES).ok_or(CursorError)?;
        if !body_bytes.is_multiple_of(ENTRY_BYTES) || bytes.get_u8() != FORMAT_VERSION {
            return Err(CursorError);
        }
        let cluster = bytes.get_u32();
        let epoch = Epoch(bytes.get_u64());

        let mut places = Vec::with_capacity(body_bytes / ENTRY_BYTES);
        while bytes.has_remaining() {
            let node = NodeNum(bytes.get_u16());
            let boot = bytes.get_u64();
            let seq = bytes.get_u64();
            places.push((node, LogPosition { boot, seq }));
        }
        if !places.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(CursorError);
        }

        let gaps = places.extract_if(.., |(_, at)| *at == GAP).map(|(node, _)| node).collect();
        Ok(Self { cluster, epoch, places, gaps })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn cursor_round_trips(
            cluster: u32,
            epoch: u64,
            places in prop::collection::btree_map(any::<u16>(), any::<(u64, u64)>(), 0..5),
            gap: u16,
        ) {
            let places = places
                .into_iter()
                .filter(|(node, _)| *node != gap)
                .map(|(node, (boot, seq))| (NodeNum(node), LogPosition { boot, seq }))
                .collect();
            let cursor = Cursor { cluster, epoch: Epoch(epoch), places, gaps: vec![NodeNum(gap)] };
            let bytes = cursor.to_bytes();

            prop_assert_eq!(Cursor::from_bytes(&bytes[..bytes.len() - 1]), Err(CursorError));
            prop_assert_eq!(Cursor::from_bytes(&[&bytes[..], &[0]].concat()), Err(CursorError));
            prop_assert_eq!(Cursor::from_bytes(&bytes), Ok(cursor));
        }

        #[test]
        fn damaged_cursor_is_rejected_or_round_trips(
            members in 0..5_u16,
            damage in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
            kept_bytes in 0..200_usize,
        ) {
            let position = LogPosition { boot: 1, seq: 2 };
            let places = (1..=members).map(|node| (NodeNum(node), position)).collect();
            let cursor = Cursor { cluster: 3, epoch: Epoch(4), places, gaps: Vec::new() };
            let mut bytes = cursor.to_bytes();
            for (index, byte) in damage {
                *index.get_mut(&mut bytes) = byte;
            }
            bytes.truncate(kept_bytes);

            if let Ok(cursor) = Cursor::from_bytes(&bytes) {
                prop_assert_eq!(cursor.to_bytes(), bytes);
            }
        }
    }
}
