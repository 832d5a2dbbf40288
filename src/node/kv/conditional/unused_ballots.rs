//! Ballots that replicas have promised already, by key. An operation that begins with such a ballot
//! needs no disk for its prepare. Without one, it begins with a new ballot.

use std::collections::BTreeMap;

use a3_types::{Ballot, Key};
use parking_lot::Mutex;

/// Limit of the keys. Keys that many clients want are few.
const KEYS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct UnusedBallots(Mutex<BTreeMap<Key, Ballot>>);

impl UnusedBallots {
    /// Removes the ballot, because each may be used once.
    pub(super) fn take(&self, key: &Key) -> Option<Ballot> {
        self.0.lock().remove(key)
    }

    /// Forgets all ballots at the limit. That costs the next operation on each key one sync.
    pub(super) fn keep(&self, key: &Key, ballot: Ballot) {
        let mut ballots = self.0.lock();
        if ballots.len() >= KEYS_MAX {
            ballots.clear();
        }
        ballots.insert(key.detached(), ballot);
    }
}
