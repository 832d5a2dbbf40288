//! The history of comparisons: whether each chunk is in sync with each peer, and since when.

use std::collections::BTreeMap;

use a3_types::{Agreement, ChunkState, Epoch, NodeNum, PairConvergence};
use parking_lot::Mutex;

/// The state of each peer's chunks, in memory. A restart clears it. So does a new epoch, in which
/// the peer may be another instance or share other slots.
#[derive(Debug, Default)]
pub(super) struct AgreementHistory(Mutex<BTreeMap<(NodeNum, u8), AgreementEntry>>);

#[derive(Clone, Copy, Debug)]
struct AgreementEntry {
    epoch: Epoch,
    agreement: Agreement,
    since_ms: u64,
    equal_up_to_ms: u64,
}

impl AgreementHistory {
    /// Stores the result of a comparison, and returns the chunk's state. `renewed`: the chunk
    /// became equal only now, because records were copied. `up_to_ms`: when the comparison started,
    /// minus the time in flight.
    pub(super) fn note(
        &self,
        epoch: Epoch,
        (peer, chunk): (NodeNum, u8),
        agreement: Agreement,
        renewed: bool,
        [now_ms, up_to_ms]: [u64; 2],
    ) -> ChunkState {
        let mut memory = self.0.lock();
        let blank = AgreementEntry { epoch, agreement, since_ms: now_ms, equal_up_to_ms: 0 };
        let noted = memory.entry((peer, chunk)).or_insert(blank);
        if noted.epoch != epoch {
            *noted = blank;
        }
        if renewed || noted.agreement != agreement {
            *noted = AgreementEntry { agreement, since_ms: now_ms, ..*noted };
        }
        if agreement == Agreement::Equal {
            noted.equal_up_to_ms = noted.equal_up_to_ms.max(up_to_ms);
        }
        ChunkState {
            chunk,
            agreement,
            since_ms: noted.since_ms,
            equal_up_to_ms: noted.equal_up_to_ms,
        }
    }
}

/// Whether the copies on each pair of members are in sync.
#[derive(Clone, Debug)]
pub struct ConvergenceView {
    pub asked: NodeNum,
    /// Pairs that share slots, ordered by number. `Err`: why neither of the two could compare.
    pub pairs: Vec<(NodeNum, NodeNum, Result<PairConvergence, String>)>,
    /// Slots that are moving to other members, and are not compared meanwhile.
    pub moving: usize,
    /// When each member last completed a scrub, in Unix milliseconds. `None`: not since its start,
    /// or the member did not answer.
    pub scrubs: Vec<(NodeNum, Option<u64>)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_state_is_dated_from_its_last_change() {
        let memory = AgreementHistory::default();
        let note = |agreement, now| {
            memory.note(Epoch(1), (NodeNum(2), 3), agreement, false, [now, now - 5])
        };
        note(Agreement::Equal, 10);
        let state = note(Agreement::Equal, 20);
        assert_eq!((state.chunk, state.since_ms, state.equal_up_to_ms), (3, 10, 15));
        let state = note(Agreement::Differs, 30);
        assert_eq!((state.since_ms, state.equal_up_to_ms), (30, 15));
        let other = memory.note(Epoch(1), (NodeNum(3), 3), Agreement::Equal, false, [40, 35]);
        assert_eq!((other.since_ms, other.equal_up_to_ms), (40, 35));
        let repaired = memory.note(Epoch(1), (NodeNum(3), 3), Agreement::Equal, true, [50, 45]);
        assert_eq!((repaired.since_ms, repaired.equal_up_to_ms), (50, 45));
        let next = memory.note(Epoch(2), (NodeNum(3), 3), Agreement::Unknown, false, [60, 55]);
        assert_eq!(
            (next.since_ms, next.equal_up_to_ms),
            (60, 0),
            "the chunk may have other slots now"
        );
    }
}
