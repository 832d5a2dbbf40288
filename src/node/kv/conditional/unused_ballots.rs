//! A cache of ballots that the replicas have already promised. Starting from such a ballot lets the
//! prepare phase skip its disk write. On a cache miss, the proposer simply uses a new ballot.

use std::collections::BTreeMap;

use a3_types::{Ballot, Token};
use parking_lot::Mutex;

/// The memory used per entry, assuming that the B-tree's nodes are half full.
const ENTRY_BYTES: usize = 2 * size_of::<(Token, Ballot)>();

/// The cached ballots, indexed by key hash. If two hashes collide, one key may get the other's
/// ballot. That is safe, because nothing has been proposed under that ballot.
#[derive(Debug)]
pub(super) struct UnusedBallots {
    ballots: Mutex<BTreeMap<Token, Ballot>>,
    capacity: usize,
}

impl UnusedBallots {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { ballots: Mutex::default(), capacity: bytes_max / ENTRY_BYTES }
    }

    /// Removes and returns the key's ballot, which may only be used once.
    pub(super) fn take(&self, key: Token) -> Option<Ballot> {
        self.ballots.lock().remove(&key)
    }

    /// Stores a ballot. If the cache is full, it samples a few entries and evicts the oldest. The
    /// evicted key's next conditional write then needs one extra disk sync.
    pub(super) fn insert(&self, key: Token, ballot: Ballot) {
        let mut ballots = self.ballots.lock();
        if ballots.len() >= self.capacity {
            // Tokens are hashes, so neighboring entries are a random sample.
            let sample = ballots.range(key..).chain(ballots.iter()).take(8);
            let oldest = sample.min_by_key(|(_, ballot)| **ballot).map(|(key, _)| *key);
            ballots.remove(&oldest.unwrap_or(key));
        }
        ballots.insert(key, ballot);
    }
}

#[cfg(test)]
mod tests {
    use a3_types::Hlc;

    use super::*;

    #[test]
    fn only_the_oldest_ballot_is_forgotten_at_the_limit() {
        let ballots = UnusedBallots::new(3 * ENTRY_BYTES);
        for (key, time) in [7, 2, 9, 8].into_iter().zip(1..) {
            ballots.insert(Token(key), Ballot { hlc: Hlc(time), ..Ballot::default() });
        }
        let taken = [7, 2, 9, 8, 8].map(|key| ballots.take(Token(key)).map(|ballot| ballot.hlc.0));
        assert_eq!(taken, [None, Some(2), Some(3), Some(4), None]);
    }
}
