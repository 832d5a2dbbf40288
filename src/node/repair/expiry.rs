//! Replaces expired values with tombstones, on each node in its own rows.
//!
//! Reads do not depend on it: they compare the expiry time with the median clock. It frees space
//! and keeps copies in sync. Every replica writes the same tombstone by itself, so nothing has to
//! be sent. To write the same ones, replicas expire values up to the last full second of the median
//! clock. Anti-entropy runs this step before it lists differences.
//!
//! A member that receives no replies from other members writes no expiry tombstones: its own clock
//! may be wrong, and a tombstone cannot be undone.

use std::time::Duration;

use a3_ports::{StoreError, log, metrics};
use a3_types::Hlc;
use tokio::time::{Instant, sleep};

use crate::parts::NodeParts;

/// The interval between two runs, in milliseconds.
const LOOK_EVERY_MS: u64 = 1_000;
/// How many values one transaction expires, so that writes get in between.
const STEP: usize = 500;

metrics::table! {
    EXPIRED: Counter = "a3_expired_total",
        "Expired values that this node replaced with a tombstone.";
}

/// Expires values every second. Runs for the node's life.
pub(crate) async fn run(parts: NodeParts, has_joined: impl Fn() -> bool) {
    let mut failing = false;
    loop {
        sleep(Duration::from_millis(
            LOOK_EVERY_MS - parts.clock.median_time().earlier.ms() % LOOK_EVERY_MS,
        ))
        .await;
        // Before the node has joined, its clock was not compared with others.
        if !has_joined() {
            continue;
        }
        let reaped = reap(&parts).await.and(expire_results(&parts).await);
        if let Err(error) = &reaped
            && !failing
        {
            log::warn!(%error, "cannot replace expired values with tombstones; reads do not return these values");
        }
        failing = reaped.is_err();
    }
}

/// Deletes the stored results whose time has passed.
async fn expire_results(parts: &NodeParts) -> Result<(), StoreError> {
    let NodeParts { store, clock, .. } = parts;
    while clock.is_compared() && store.expire_results(clock.median_time().earlier, STEP).await? > 0
    {
    }
    Ok(())
}

/// Replaces all expired values. Pauses after each step for as long as the step took.
pub(super) async fn reap(parts: &NodeParts) -> Result<(), StoreError> {
    let NodeParts { store, clock, .. } = parts;
    // No floor would cover the expiry tombstone of a value that was purged elsewhere.
    let has_missed =
        parts.routing.topology().is_some_and(|now| !parts.missed_slots(&now).is_empty());
    if !clock.is_compared() || has_missed {
        return Ok(());
    }
    loop {
        let began = Instant::now();
        let now_ms = clock.median_time().earlier.ms();
        let expired = store.expire_due(Hlc::from_ms(now_ms - now_ms % LOOK_EVERY_MS), STEP).await?;
        if !expired.is_empty() {
            metrics::counter(EXPIRED, &[]).increment(expired.len() as u64);
            expired.iter().for_each(|(_, end)| clock.observe(end.written));
        }
        if expired.len() < STEP {
            return Ok(());
        }
        sleep(began.elapsed()).await;
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, Key, NodeNum, Record, ReplicaRequest, Version, Writer};

    use std::sync::Arc;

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
        Record::seal(
            &key(n),
            Version::plain(Hlc::from_ms(WALL), Writer(1)),
            Hlc::from_ms(WALL),
            content,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn only_expired_values_become_tombstones() {
        let (wall, store) = (FakeClock::at(WALL), FakeStore::new());
        let parts = new_parts(FakePeers::new(), &store, &wall, &Arc::default());
        parts.routing.install(topology(1, 3, 2));
        let clock = &parts.clock;
        let due = 2 * LOOK_EVERY_MS;
        assert!(due > STEP as u64);
        for n in 1..=due + 5 {
            store.apply(ReplicaRequest::Write { key: key(n), record: value(n) });
        }
        wall.advance(due + 4);
        reap(&parts).await.unwrap();
        assert_eq!(
            store.record(&key(1)),
            Some(value(1)),
            "the clock may be wrong while no other member replies"
        );
        clock.observe_wall(NodeNum(2), WALL + due + 4, Duration::ZERO);
        reap(&parts).await.unwrap();
        for n in 1..=due + 5 {
            let wanted =
                if n <= due { value(n).expiry_tombstone(&key(n)).unwrap() } else { value(n) };
            assert_eq!(store.record(&key(n)), Some(wanted), "{n}");
        }
        wall.set(WALL);
        assert_eq!(
            clock.now(),
            Hlc::from_ms(WALL + due),
            "the clock is not behind a stored expiry"
        );
    }
}
