//! Remembers the results of requests with an `Idempotency-Key`, so that a retry gets the same one.
//!
//! A result is chosen together with its write, as part of the register's state. The state keeps
//! the last [`RECENT_RESULTS_MAX`]. Older ones, its *overflow*, move into a table on each replica:
//!
//! 1. When a state is chosen, its proposer sends the overflow to the replicas. It does not wait.
//! 2. Each promise says whether the replica has stored the overflow of its accepted state.
//! 3. If a majority has, the next state omits those results. Otherwise it carries them forward.
//!
//! Keys with few such requests thus never touch the table, and no request needs another round.
//!
//! Invariants:
//! - Until it expires, a result is either in the chosen state or in the tables of a majority, and a
//!   prepare looks in both. The purge keeps the register for just as long.
//! - The tables contain only results from chosen states.
//! - When a limit is reached, new requests are rejected, so no result is forgotten early.

use a3_types::limits::{RECENT_RESULTS_MAX, REGISTER_RESULTS_MAX, STORED_RESULTS_MAX};
use a3_types::{Accepted, FoundResults, Hlc, IdempotencyHistory, IdempotencyRecord, Promise};

use super::promised_state::PromisedState;

/// Looks up the results of earlier requests, which a replica includes in its Paxos promise so that
/// the proposer can recognize retries. `rows` is the number of results that the replica stores, and
/// `find` fetches the result for one `Idempotency-Key`.
///
/// # Errors
/// Propagates any error from `find`.
pub fn look_up_results<E>(
    idempotency_keys: &[u128],
    accepted: Option<&Accepted>,
    rows: u64,
    mut find: impl FnMut(u128) -> Result<Option<IdempotencyRecord>, E>,
) -> Result<FoundResults, E> {
    let overflow = accepted.map_or(&[][..], |accepted| accepted.recent.overflow_entries());
    let mut has_overflow = !overflow.is_empty();
    for result in overflow {
        has_overflow = has_overflow && find(result.request.key)? == Some(*result);
    }

    let matches = idempotency_keys.iter().filter_map(|key| find(*key).transpose());
    let matches = matches.collect::<Result<_, E>>()?;
    Ok(FoundResults { matches, has_overflow, is_full: rows >= STORED_RESULTS_MAX })
}

/// Builds the list of request results that the next Paxos state will keep for idempotent retries.
pub(super) struct ResultHistoryBuilder<'s, 'a> {
    state: &'s PromisedState<'a>,
    now: Hlc,
    new_results: Vec<IdempotencyRecord>,
}

impl<'s, 'a> ResultHistoryBuilder<'s, 'a> {
    pub(super) fn new(state: &'s PromisedState<'a>, now: Hlc) -> Self {
        Self { state, now, new_results: Vec::new() }
    }

    /// Returns the latest result under this `Idempotency-Key`.
    pub(super) fn find(&self, key: u128) -> Option<IdempotencyRecord> {
        let stored = self.promises().flat_map(|promise| &promise.results.matches);
        let all = stored.chain(self.state.recent_results().entries()).chain(&self.new_results);
        all.filter(|result| result.request.key == key).max_by_key(|result| result.until_ms).copied()
    }

    /// Returns how many more request results fit into the register's state.
    pub(super) fn capacity_left(&self) -> usize {
        let is_full = self.promises().any(|promise| promise.results.is_full);
        let limit =
            if is_full { RECENT_RESULTS_MAX } else { REGISTER_RESULTS_MAX - RECENT_RESULTS_MAX };
        let entries = self.state.recent_results().entries().iter();
        limit.saturating_sub(entries.filter(|result| !self.can_evict(result)).count())
    }

    pub(super) fn add(&mut self, result: IdempotencyRecord) {
        self.new_results.push(result);
    }

    pub(super) fn finish(self) -> IdempotencyHistory {
        let mut entries = self.state.recent_results().entries().to_vec();
        let surplus = (entries.len() + self.new_results.len()).saturating_sub(RECENT_RESULTS_MAX);

        // Always keep the newest results. Keep older ones until they have expired or a majority of
        // the replicas have stored them outside the register.
        let newest = entries.split_off(surplus.min(entries.len()));
        entries.retain(|result| !self.can_evict(result));
        IdempotencyHistory::new([entries, newest, self.new_results].concat())
    }

    /// Whether the result can be removed from the register, because it has expired or a majority of
    /// the replicas have stored it separately.
    fn can_evict(&self, result: &IdempotencyRecord) -> bool {
        let has_stored = |promise: &Promise| {
            promise.results.has_overflow
                && promise
                    .accepted
                    .as_ref()
                    .is_some_and(|a| a.recent.overflow_entries().contains(result))
        };
        result.until_ms <= self.now.ms() || self.promises().all(has_stored)
    }

    fn promises(&self) -> impl Iterator<Item = &Promise> {
        self.state.promises.iter().map(|(_, promise)| *promise)
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Ballot, Floor, IdempotencyId, IdempotentResult, NodeNum, OpId, Version};

    use super::*;
    use crate::quorum::testing::{all_up, placement};
    use crate::quorum::{Replies, Reply};

    #[test]
    fn result_is_evicted_only_if_every_replica_of_the_quorum_has_stored_it() {
        let result = |key| IdempotencyRecord {
            request: IdempotencyId { key, request: key },
            answer: IdempotentResult::Replaced,
            version: Version::default(),
            until_ms: 1000,
        };
        let recent =
            IdempotencyHistory::new((0..=RECENT_RESULTS_MAX as u128).map(result).collect());
        let op = OpId(uuid::Uuid::nil());
        let accepted = Some(Accepted { ballot: Ballot::default(), op, record: None, recent });

        let kept = |has_stored: [bool; 2]| {
            let mut replies = Replies::new(placement(&[&[1, 2, 3]], &[]));
            replies.start(&all_up);
            for (has_overflow, node) in has_stored.into_iter().zip(1..) {
                let results = FoundResults { has_overflow, ..FoundResults::default() };
                let accepted = accepted.clone();
                let floor = Floor::default();
                let promise = Promise { accepted, record: None, floor, results };
                replies.on_reply(NodeNum(node), Reply::Given(Box::new(promise)));
            }
            ResultHistoryBuilder::new(&PromisedState::from_replies(&replies, Hlc::ZERO), Hlc::ZERO)
                .finish()
                .entries()
                .len()
        };

        assert_eq!(
            [[true, false], [true, true]].map(kept),
            [RECENT_RESULTS_MAX + 1, RECENT_RESULTS_MAX]
        );
    }
}
