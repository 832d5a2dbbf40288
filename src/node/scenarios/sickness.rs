//! One node's disk stalls or is full, in virtual time.

use std::time::Duration;

use a3_types::{IdempotencyId, Level, NewContent, NodeNum, Refusal, ReplyError};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::network::Cluster;
use super::requests::{
    ACCEPTOR, FALLBACK, NODES, PROPOSER, REQUEST_TIMEOUT, add, assert_all_increments_count,
    cluster_on_disks, default_deadline, final_count, increment, ms,
};
use crate::kv::request::{ConditionalPut, Outcome, Put, Write};

const STALL: Duration = Duration::from_millis(1_800);
const REQUEST: IdempotencyId = IdempotencyId { key: 1, request: 1 };

#[tokio::test(start_paused = true)]
async fn one_stall_fails_no_increment() {
    for copies in [2, 3] {
        for stalled in NODES {
            let cluster = cluster_on_disks(copies, 0).await;
            cluster.stall_disk(stalled, STALL);

            let results = join_all(NODES.map(|at| add(&cluster, at, None))).await;

            assert!(results.iter().all(Result::is_ok), "{stalled}: {results:#?}");
            assert_eq!(final_count(&cluster).await, Some(3));
            cluster.stop();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_during_a_stall_is_never_applied_after_it_was_reported_as_not_applied() {
    let attempt = async |cluster: &Cluster, at: NodeNum, start_ms: u64, timeout_ms: u64| {
        sleep(ms(start_ms)).await;
        let deadline = Instant::now() + ms(timeout_ms);
        let put = ConditionalPut {
            idempotency: Some(REQUEST),
            deadline: deadline.into(),
            ..increment(cluster, at)
        };
        let result = cluster.node(at).write(Write::Conditional(put)).await;
        result.is_err_and(|failure| failure.outcome == Some(Outcome::NotApplied))
    };

    let mut refused_count = 0;
    for (stalled, at) in [(PROPOSER, PROPOSER), (PROPOSER, FALLBACK), (ACCEPTOR, FALLBACK)] {
        for (first_ms, retry_ms) in [(1_000, 500), (500, 1_000), (1_000, 1_000), (2_000, 500)] {
            let cluster = cluster_on_disks(2, 0).await;
            cluster.stall_disk(stalled, STALL);

            let attempts =
                [attempt(&cluster, at, 0, first_ms), attempt(&cluster, at, 300, retry_ms)];
            let are_both_refused = join_all(attempts).await == [true, true];

            let expected = if are_both_refused { None } else { Some(1) };
            assert_eq!(final_count(&cluster).await, expected, "{stalled}, {first_ms}, {retry_ms}");
            refused_count += usize::from(are_both_refused);
            cluster.stop();
        }
    }
    assert!(refused_count > 0);
}

/// Sends an increment while the idle proposer's disk stalls, and leaves before the stall ends.
async fn abandon_increment(cluster: &Cluster, at: NodeNum) {
    cluster.stall_disk(PROPOSER, STALL);
    timeout(ms(1_200), add(cluster, at, Some(REQUEST))).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn abandoned_write_does_not_undo_a_later_delete() {
    for copies in [2, 3] {
        for at in NODES {
            let cluster = cluster_on_disks(copies, 0).await;
            abandon_increment(&cluster, at).await;

            let delete = Put {
                key: cluster.key.clone(),
                content: NewContent::Tombstone,
                level: Level::Quorum,
                deadline: default_deadline(&cluster, ACCEPTOR),
                first_attempt_ms: None,
            };
            cluster.node(ACCEPTOR).write(Write::Plain(delete)).await.unwrap();

            assert_eq!(final_count(&cluster).await, None, "{copies} copies, at {at}");
            cluster.stop();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_write_is_applied_once_if_nothing_overtakes_it() {
    let cluster = cluster_on_disks(2, 0).await;
    abandon_increment(&cluster, FALLBACK).await;
    assert_eq!(final_count(&cluster).await, Some(1));

    add(&cluster, FALLBACK, Some(REQUEST)).await.unwrap();

    assert_eq!(final_count(&cluster).await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn full_disk_of_two_copies_fails_an_increment_without_patience() {
    for full in [PROPOSER, ACCEPTOR] {
        let cluster = cluster_on_disks(2, 0).await;
        cluster.fill_disk(full);
        let started_at = Instant::now();

        let failure = add(&cluster, FALLBACK, Some(REQUEST)).await.unwrap_err();

        assert!(started_at.elapsed() <= REQUEST_TIMEOUT, "{:?}", started_at.elapsed());
        assert_eq!(failure.failed, [(full, ReplyError::Refused(Refusal::DiskFull))]);
        cluster.stop();
    }
}

#[tokio::test(start_paused = true)]
async fn full_disk_beside_a_dead_node_fails_an_increment_without_patience() {
    let cluster = cluster_on_disks(3, 0).await;
    cluster.fill_disk(NODES[1]);
    cluster.cut_off(Some(NODES[2]));
    let started_at = Instant::now();

    add(&cluster, PROPOSER, Some(REQUEST)).await.unwrap_err();

    assert!(started_at.elapsed() <= REQUEST_TIMEOUT, "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn full_disk_of_three_copies_leaves_patience_for_the_slow_majority() {
    for full in NODES {
        let cluster = cluster_on_disks(3, 250).await;
        cluster.fill_disk(full);

        assert_all_increments_count(&cluster).await;
        cluster.stop();
    }
}

#[tokio::test(start_paused = true)]
async fn increment_that_hangs_on_a_frozen_disk_names_it() {
    for frozen in [PROPOSER, ACCEPTOR] {
        let cluster = cluster_on_disks(2, 0).await;
        cluster.freeze_disk(frozen);

        let failure = add(&cluster, FALLBACK, None).await.unwrap_err();

        assert_eq!(failure.failed, [(frozen, ReplyError::Refused(Refusal::WritesStopped))]);
        cluster.stop();
    }
}
