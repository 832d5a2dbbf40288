//! Ballots that replicas have promised already, by key. An operation that begins with such a ballot
//! needs no disk for its prepare. Without one, it begins with a new ballot.

use std::collections::BTreeMap;

use a3_types::{Ballot, Token};
use parking_lot::Mutex;

/// The memory of one ballot, in a tree whose nodes are half full.
const ENTRY_BYTES: usize = 2 * size_of::<(Token, Ballot)>();

/// Two keys with the same token may get each other's ballot. That is safe, as neither has used it.
#[derive(Debug)]
pub(super) struct UnusedBallots {
    ballots: Mutex<BTreeMap<Token, Ballot>>,
    count_max: usize,
}

impl UnusedBallots {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { ballots: Mutex::default(), count_max: bytes_max / ENTRY_BYTES }
    }

    /// Removes the ballot, because each may be used once.
    pub(super) fn take(&self, key: Token) -> Option<Ballot> {
        self.ballots.lock().remove(&key)
    }

    /// At the limit, forgets the oldest ballot of a few keys. That costs its key one sync.
    pub(super) fn keep(&self, key: Token, ballot: Ballot) {
        let mut ballots = self.ballots.lock();
        if ballots.len() >= self.count_max {
            // Tokens are hashes, so the next ones are a random sample.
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
            ballots.keep(Token(key), Ballot { hlc: Hlc(time), ..Ballot::default() });
        }
        let taken = [7, 2, 9, 8, 8].map(|key| ballots.take(Token(key)).map(|ballot| ballot.hlc.0));
        assert_eq!(taken, [None, Some(2), Some(3), Some(4), None]);
    }
}
