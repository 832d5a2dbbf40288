//! Tests how a coordinator uses the clock samples that arrive with replies.

use std::sync::atomic::AtomicU64;

use a3_types::{Condition, EntityTags};

use super::*;
use crate::kv::conditional::ConditionalWrites;
use crate::kv::request::{ConditionalPut, Edit, FailureKind};

const HOUR_MS: u64 = 3_600_000;

/// Wraps the fake replicas so that every reply from a peer carries a clock sample of `NOW_MS`.
struct SamplingNet {
    net: Arc<Net>,
    clock: Arc<NodeClock>,
    /// How many more replies carry no sample, as if they had arrived while this process was
    /// suspended.
    late: AtomicU64,
}

impl Wiring for SamplingNet {
    fn send(&self, from: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        let decrement = |late: u64| late.checked_sub(1);
        if to != NodeNum(1)
            && self.late.fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_err()
        {
            self.clock.observe_wall(to, NOW_MS, Duration::ZERO);
        }
        self.net.send(from, to, call, reply_to);
    }
}

impl World {
    /// Makes the coordinator sample its peers' clocks, except in the first `late` replies.
    fn with_clock_samples(self, late: u64) -> Self {
        let parts = self.coordinator.parts.clone();
        let routing = Arc::clone(&parts.routing);
        let reserved = Hlc::from_ms(NOW_MS - 1);
        let clock = NodeClock::with_routing(
            routing,
            self.clock.clone(),
            Duration::from_secs(300),
            reserved,
        );
        parts
            .spawn
            .spawn(Arc::clone(&clock).maintain_reservation(Arc::clone(&parts.store)).boxed());

        let net = Arc::clone(&self.net);
        let late = AtomicU64::new(late);
        let wiring = Arc::new(SamplingNet { net, clock: Arc::clone(&clock), late });
        let coordinator = with_peers(&NodeParts { clock, ..parts }, wiring);
        World { coordinator, ..self }
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_a_wrong_clock_serves_reads_but_no_writes() {
    let w = world(3, 2).with_clock_samples(0);
    let key = w.key(2);
    w.put(&key, "v", Level::Quorum).await.unwrap();

    w.clock.advance(HOUR_MS);
    assert_eq!(w.get(&key, Level::Quorum).await.unwrap().unwrap(), "v");

    let failure = w.put(&key, "poison", Level::Quorum).await.unwrap_err();
    assert!(
        matches!(failure.kind, FailureKind::ClockSkew { by_ms } if by_ms > 3_000_000),
        "{failure:?}"
    );
    assert_eq!(failure.outcome, Some(Outcome::NotApplied));
    assert_eq!(w.get(&key, Level::Quorum).await.unwrap().unwrap(), "v");
}

#[tokio::test(start_paused = true)]
async fn write_that_needs_other_nodes_gets_no_timestamp_from_an_unconfirmed_clock() {
    let cases = [
        (Mode::Down, FailureKind::Unavailable),
        (Mode::Silent, FailureKind::TimedOut),
        (Mode::Up, FailureKind::ClockSkew { by_ms: HOUR_MS as i64 }),
    ];
    for (mode, kind) in cases {
        let w = world(3, 3).with_clock_samples(if mode == Mode::Up { 0 } else { u64::MAX });
        w.net.set(2, mode.clone());
        w.net.set(3, mode.clone());
        w.clock.advance(HOUR_MS);

        let failure = w.put(&w.key(1), "v", Level::Quorum).await.unwrap_err();
        assert_eq!((failure.kind, failure.outcome), (kind, Some(Outcome::NotApplied)));
        assert!(w.coordinator.parts.clock.last().ms() < NOW_MS, "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_without_other_clocks_still_writes_alone_or_with_slow_replicas() {
    let w = world(3, 3).with_clock_samples(u64::MAX);
    assert_eq!(w.put(&w.key(1), "v", Level::Quorum).await.unwrap().version.hlc.ms(), NOW_MS);

    w.net.set(2, Mode::Down);
    w.net.set(3, Mode::Down);
    w.clock.advance(HOUR_MS);
    let receipt = w.put(&w.key(1), "v", Level::One).await.unwrap();
    assert_eq!(receipt.version.hlc.ms(), NOW_MS + HOUR_MS);
}

#[tokio::test(start_paused = true)]
async fn two_wrong_clocks_of_five_do_not_outvote_a_replica_that_they_need() {
    let w = world(5, 5).with_clock_samples(u64::MAX);
    w.net.set(4, Mode::Down);
    w.net.set(5, Mode::Down);
    w.clock.advance(HOUR_MS);
    let clock = &w.coordinator.parts.clock;
    clock.observe_wall(NodeNum(2), NOW_MS + HOUR_MS, Duration::ZERO);
    clock.observe_wall(NodeNum(3), NOW_MS, Duration::ZERO);

    let failure = w.put(&w.key(1), "v", Level::Quorum).await.unwrap_err();
    assert_eq!(failure.kind, FailureKind::ClockSkew { by_ms: HOUR_MS as i64 });
}

#[tokio::test(start_paused = true)]
async fn probes_keep_the_median_clock_of_an_idle_node_current() {
    let w = world(5, 3).with_clock_samples(0);
    assert_eq!(w.coordinator.parts.clock.median_time().earlier, Hlc::ZERO);

    w.coordinator.parts.spawn.spawn(Arc::clone(&w.coordinator).probe_peers().boxed());
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(w.coordinator.parts.clock.median_time().earlier >= Hlc::from_ms(NOW_MS));
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_clock_does_not_expire_a_value_after_a_late_reply() {
    let w = world(2, 2).with_clock_samples(1);
    let key = w.key(2);
    let version = version_ahead(0);
    let content = Content::Value {
        bytes: "v".into(),
        content_type: None,
        expires_at_ms: Some(NOW_MS + 1_000),
    };
    let record = Record::new(&key, version, version.hlc, content);
    for disk in w.net.disks.values() {
        disk.apply(ReplicaRequest::Write { key: key.clone(), record: record.clone() });
    }

    w.clock.advance(HOUR_MS);
    assert_eq!(w.get(&key, Level::Quorum).await.unwrap().unwrap(), "v");
    assert_eq!(
        w.record_on(2, &key).map(|record| record.version),
        Some(version),
        "it has no tombstone"
    );
}

#[tokio::test(start_paused = true)]
async fn wrong_clock_does_not_shorten_a_ttl_after_a_late_promise() {
    let w = world(3, 3).with_clock_samples(2);
    w.clock.set(NOW_MS - 90_000);
    let conditional = ConditionalWrites::new(&w.coordinator.parts, &w.coordinator);
    let content =
        NewContent::Value { bytes: "v".into(), content_type: None, ttl: Ttl::from_ms(60_000) };
    let lock = ConditionalPut {
        key: w.key(1),
        condition: Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() },
        edit: Edit::Write(content),
        idempotency: None,
        deadline: (Instant::now() + Duration::from_secs(1)).into(),
    };

    assert_eq!(conditional.put_if(lock).await.unwrap().expires_at_ms, Some(NOW_MS + 60_000));
}
