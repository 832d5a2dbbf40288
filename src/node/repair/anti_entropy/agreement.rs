//! The history of comparisons: whether each chunk is in sync with each peer, and since when.

use std::collections::BTreeMap;

use a3_types::{ChunkState, Epoch, NodeNum, PairConvergence, SyncStatus};
use parking_lot::Mutex;

/// The latest result for each peer and chunk, kept in memory only. A new epoch invalidates it,
/// because the peer may then be a different instance or share different slots with us.
#[derive(Debug, Default)]
pub(super) struct AgreementHistory(Mutex<BTreeMap<(NodeNum, u8), AgreementEntry>>);

#[derive(Clone, Copy, Debug)]
struct AgreementEntry {
    epoch: Epoch,
    agreement: SyncStatus,
    since_ms: u64,
    equal_up_to_ms: u64,
}

/// The result of comparing one chunk with a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChunkComparison {
    pub(super) epoch: Epoch,
    pub(super) agreement: SyncStatus,
    /// Whether this comparison found differences in the chunk and copied records to repair them.
    pub(super) was_repaired: bool,
    pub(super) now_ms: u64,
    /// The comparison covers writes up to this time. Later ones may still have been in flight.
    pub(super) up_to_ms: u64,
}

impl AgreementHistory {
    /// Stores the result of a comparison, and returns the chunk's new state.
    pub(super) fn record(
        &self,
        peer: NodeNum,
        chunk: u8,
        comparison: ChunkComparison,
    ) -> ChunkState {
        let ChunkComparison { epoch, agreement, was_repaired, now_ms, up_to_ms } = comparison;

        let mut history = self.0.lock();
        let new_entry = AgreementEntry { epoch, agreement, since_ms: now_ms, equal_up_to_ms: 0 };
        let entry = history.entry((peer, chunk)).or_insert(new_entry);
        if entry.epoch != epoch {
            *entry = new_entry;
        }

        if was_repaired || entry.agreement != agreement {
            *entry = AgreementEntry { agreement, since_ms: now_ms, ..*entry };
        }
        if agreement == SyncStatus::Equal {
            entry.equal_up_to_ms = entry.equal_up_to_ms.max(up_to_ms);
        }

        ChunkState {
            chunk,
            agreement,
            since_ms: entry.since_ms,
            equal_up_to_ms: entry.equal_up_to_ms,
        }
    }
}

/// Whether the copies on each pair of members are in sync.
#[derive(Clone, Debug)]
pub struct ConvergenceView {
    /// The node that produced this report.
    pub asked: NodeNum,
    /// The comparison result for each pair of members that share slots, sorted by node number.
    pub pairs: Vec<(NodeNum, NodeNum, Result<PairConvergence, String>)>,
    /// How many slots were skipped because they are moving to other members.
    pub moving: usize,
    /// When each member last completed a scrub, in Unix milliseconds. `None` if it has not
    /// completed one since startup, or did not reply.
    pub scrubs: Vec<(NodeNum, Option<u64>)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison(agreement: SyncStatus, now_ms: u64) -> ChunkComparison {
        ChunkComparison {
            epoch: Epoch(1),
            agreement,
            was_repaired: false,
            now_ms,
            up_to_ms: now_ms - 5,
        }
    }

    #[test]
    fn chunk_state_is_dated_from_its_last_change() {
        let history = AgreementHistory::default();
        let record = |peer, comparison| history.record(NodeNum(peer), 3, comparison);

        record(2, comparison(SyncStatus::Equal, 10));
        let state = record(2, comparison(SyncStatus::Equal, 20));
        assert_eq!((state.chunk, state.since_ms, state.equal_up_to_ms), (3, 10, 15));

        let state = record(2, comparison(SyncStatus::Differs, 30));
        assert_eq!((state.since_ms, state.equal_up_to_ms), (30, 15));

        let other = record(3, comparison(SyncStatus::Equal, 40));
        assert_eq!((other.since_ms, other.equal_up_to_ms), (40, 35));

        let repaired =
            record(3, ChunkComparison { was_repaired: true, ..comparison(SyncStatus::Equal, 50) });
        assert_eq!((repaired.since_ms, repaired.equal_up_to_ms), (50, 45));

        let next =
            record(3, ChunkComparison { epoch: Epoch(2), ..comparison(SyncStatus::Unknown, 60) });
        assert_eq!(
            (next.since_ms, next.equal_up_to_ms),
            (60, 0),
            "the chunk may have other slots now"
        );
    }
}
