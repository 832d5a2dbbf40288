//! Replaces expired values with tombstones.
//!
//! This frees disk space and keeps the replicas in sync. Reads do not depend on it, because they
//! check the expiry time against the median clock themselves. Every replica derives the same
//! tombstone independently, so no messages are needed. To stay in step, all replicas round the
//! median clock down to a whole second, and anti-entropy expires values before it compares them.
//!
//! A member that is cut off from all others expires nothing, because its own clock may be wrong
//! and a tombstone cannot be undone.

use std::time::Duration;

use a3_ports::{StoreError, metrics};
use a3_types::Hlc;
use tokio::time::{Instant, sleep};

use crate::parts::NodeParts;

const EXPIRY_INTERVAL_MS: u64 = 1_000;
/// Keeps transactions short, so that client writes can run between them. The store splits the work
/// further if the values are large.
const ROWS_PER_CALL: usize = 500;

metrics::table! {
    EXPIRED_VALUES: Counter = "a3_expired_total",
        "Expired values that this node replaced with a tombstone.";
}

/// Expires values once per second, until the node shuts down.
pub(crate) async fn run(parts: NodeParts, has_joined: impl Fn() -> bool) {
    let mut was_failing = false;
    loop {
        let now_ms = parts.clock.median_time().earlier.ms();
        sleep(Duration::from_millis(EXPIRY_INTERVAL_MS - now_ms % EXPIRY_INTERVAL_MS)).await;

        // Until the node has joined, its clock has not been checked against any other.
        if !has_joined() {
            continue;
        }

        let result = expire_values(&parts).await.and(expire_idempotency_results(&parts).await);
        if let Err(error) = &result
            && !was_failing
        {
            tracing::warn!(
                %error,
                "cannot replace expired values with tombstones; they remain hidden from reads"
            );
        }
        was_failing = result.is_err();
    }
}

/// Deletes the results stored under idempotency keys once their retention period is over.
async fn expire_idempotency_results(parts: &NodeParts) -> Result<(), StoreError> {
    let NodeParts { store, clock, .. } = parts;
    while clock.has_peer_sample() {
        let deleted = store.expire_results(clock.median_time().earlier, ROWS_PER_CALL).await?;
        if deleted == 0 {
            break;
        }
    }
    Ok(())
}

/// Replaces all expired values with tombstones. To leave time for client writes, each call to the
/// store is followed by an equally long pause.
pub(super) async fn expire_values(parts: &NodeParts) -> Result<(), StoreError> {
    let NodeParts { store, clock, .. } = parts;

    // If this node missed a purge, it may hold values that were deleted everywhere else. Expiring
    // such a value would create a tombstone above the purge floor, which the other replicas would
    // accept as a new write.
    let topology = parts.routing.topology();
    let has_missed_purge =
        topology.is_some_and(|topology| !parts.slots_with_missed_purge(&topology).is_empty());
    if !clock.has_peer_sample() || has_missed_purge {
        return Ok(());
    }

    loop {
        let started_at = Instant::now();
        let now_ms = clock.median_time().earlier.ms();
        let cutoff = Hlc::from_ms(now_ms - now_ms % EXPIRY_INTERVAL_MS);
        let expired = store.expire_values(cutoff, ROWS_PER_CALL).await?;
        if !expired.is_empty() {
            metrics::counter(EXPIRED_VALUES, &[]).increment(expired.len() as u64);
            for (_, tombstone) in &expired {
                clock.observe(tombstone.written);
            }
        }

        if expired.len() < ROWS_PER_CALL {
            return Ok(());
        }
        sleep(started_at.elapsed()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use a3_types::{Content, Key, NodeNum, Record, ReplicaRequest, Version, WriterId};

    use super::*;
    use crate::testing::fakes::{FakeClock, FakePeers, FakeStore, topology};
    use crate::testing::parts::new_parts;

    const WALL: u64 = 1_700_000_000_000;

    fn key(n: u64) -> Key {
        Key::new(format!("k{n}")).unwrap()
    }

    /// Returns a value that expires `n` milliseconds after [`WALL`].
    fn value(n: u64) -> Record {
        let content =
            Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(WALL + n) };
        Record::new(
            &key(n),
            Version::plain(Hlc::from_ms(WALL), WriterId(1)),
            Hlc::from_ms(WALL),
            content,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn only_expired_values_become_tombstones() {
        let wall = FakeClock::at(WALL);
        let store = FakeStore::new();
        let parts = new_parts(FakePeers::new(), &store, &wall, &Arc::default());
        parts.routing.install(topology(1, 3, 2));
        let clock = &parts.clock;

        let due = 2 * EXPIRY_INTERVAL_MS;
        assert!(due > ROWS_PER_CALL as u64);
        for n in 1..=due + 5 {
            store.apply(ReplicaRequest::Write { key: key(n), record: value(n) });
        }

        wall.advance(due + 4);
        expire_values(&parts).await.unwrap();
        assert_eq!(
            store.record(&key(1)),
            Some(value(1)),
            "the clock may be wrong while no other member replies"
        );

        clock.observe_wall(NodeNum(2), WALL + due + 4, Duration::ZERO);
        expire_values(&parts).await.unwrap();
        for n in 1..=due + 5 {
            let expected =
                if n <= due { value(n).expiry_tombstone(&key(n)).unwrap() } else { value(n) };
            assert_eq!(store.record(&key(n)), Some(expected), "{n}");
        }

        wall.set(WALL);
        assert_eq!(
            clock.now(),
            Hlc::from_ms(WALL + due),
            "the clock is not behind a stored expiry"
        );
    }
}
