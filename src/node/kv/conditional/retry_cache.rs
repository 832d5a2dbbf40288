//! The verdicts of recent slow batches, with which a proposer answers retries without a ballot.
//!
//! If a ballot takes longer than a client waits for one attempt, a second ballot would be too slow
//! for the retry as well. The client would never learn that its write has succeeded.
//!
//! Invariant: the cache returns only what a ballot would return. Its verdicts are final, and a
//! retry must match in key, idempotency key and fingerprint. A miss merely costs a ballot.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_types::{IdempotencyId, Key, Verdict};
use tokio::time::Instant;

/// Long enough for a client's retries, and far shorter than the replicas retain a result.
const VERDICT_LIFETIME: Duration = Duration::from_secs(5);
const VERDICTS_PER_GENERATION: usize = 1024;

type Generation = BTreeMap<(IdempotencyId, Key), (Verdict, Instant)>;

/// When the newer generation is full, it replaces the older one.
#[derive(Debug, Default)]
pub(super) struct RetryCache {
    newer: Generation,
    older: Generation,
}

impl RetryCache {
    pub(super) fn insert(&mut self, key: &Key, request: IdempotencyId, verdict: Verdict) {
        if self.newer.len() >= VERDICTS_PER_GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }

        // Copy the key, because it may share its buffer with a large message.
        let Ok(key) = Key::new(key.as_bytes().to_vec()) else { return };
        self.newer.insert((request, key), (verdict, Instant::now()));
    }

    pub(super) fn get(&self, key: &Key, request: IdempotencyId) -> Option<Verdict> {
        let id = (request, key.clone());
        let (verdict, decided_at) = self.newer.get(&id).or_else(|| self.older.get(&id))?;
        (decided_at.elapsed() < VERDICT_LIFETIME).then(|| verdict.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERDICT: Verdict = Verdict::FailedBefore { version: None };

    fn request(number: usize) -> IdempotencyId {
        IdempotencyId { key: number as u128, request: 0 }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_prompt_retry_of_the_same_request_gets_the_verdict() {
        let key = Key::new("k").unwrap();
        let mut cache = RetryCache::default();
        cache.insert(&key, request(1), VERDICT);

        assert_eq!(cache.get(&key, request(1)), Some(VERDICT));
        assert_eq!(cache.get(&key, request(2)), None);
        assert_eq!(cache.get(&key, IdempotencyId { request: 1, ..request(1) }), None);
        assert_eq!(cache.get(&Key::new("other").unwrap(), request(1)), None);

        tokio::time::advance(VERDICT_LIFETIME).await;
        assert_eq!(cache.get(&key, request(1)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn full_cache_forgets_its_older_half() {
        let key = Key::new("k").unwrap();
        let mut cache = RetryCache::default();
        for number in 0..=2 * VERDICTS_PER_GENERATION {
            cache.insert(&key, request(number), VERDICT);
        }

        assert_eq!(cache.get(&key, request(VERDICTS_PER_GENERATION - 1)), None);
        assert_eq!(cache.get(&key, request(VERDICTS_PER_GENERATION)), Some(VERDICT));
    }
}
