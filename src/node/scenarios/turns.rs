//! Creates that wait in line for a lock, in virtual time.

use std::cell::RefCell;
use std::time::Duration;

use a3_types::{Condition, Edit, EntityTags, Level, NewContent, NodeNum, Ttl, Version};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::network::Cluster;
use super::requests::{
    FALLBACK, MEASUREMENT_TIME, NODES, PROPOSER, cluster_on_disks, increment, ms, plain_put,
};
use crate::kv::request::{ConditionalPut, Failure, FailureKind, Put, Write};

const LONG: Duration = Duration::from_secs(60);

/// Waits for the lock as a client that repeats failed attempts, and returns its version.
async fn acquire(cluster: &Cluster, at: NodeNum, ttl: Duration) -> Version {
    let node = cluster.node(at);
    let place = node.place_in_line(None, None);
    let until = Instant::now() + LONG;
    let ttl = Ttl::from_ms(ttl.as_millis() as u64);
    let edit = Edit::Write(NewContent::Value { bytes: "held".into(), content_type: None, ttl });
    let condition = Condition {
        if_none_match: Some(EntityTags::Any),
        place: Some(place),
        ..Condition::default()
    };

    loop {
        let (condition, edit) = (condition.clone(), edit.clone());
        let put = ConditionalPut { condition, edit, ..increment(cluster, at) };
        match node.write(Write::Conditional(put)).await {
            Ok(receipt) => return receipt.version,
            Err(Failure { kind: FailureKind::NoTurn { proposer }, .. }) => {
                assert!(node.wait_for_turn(&cluster.key, place, proposer, until).await);
            }
            Err(failure) => assert!(Instant::now() < until, "{failure:?}"),
        }
    }
}

async fn release(cluster: &Cluster, at: NodeNum, version: Version) {
    let condition =
        Condition { if_match: Some(EntityTags::Of(vec![version])), ..Condition::default() };
    let edit = Edit::Write(NewContent::Tombstone);
    let put = ConditionalPut { condition, edit, ..increment(cluster, at) };
    cluster.node(at).write(Write::Conditional(put)).await.unwrap();
}

/// Lets workers at all nodes retake the lock, and returns the most turns that passed a waiter.
async fn most_turns_missed(cluster: &Cluster, workers: usize) -> usize {
    let turns = RefCell::new(0);
    let work = NODES.into_iter().cycle().take(workers).map(async |at| {
        let mut most = 0;
        while *turns.borrow() < 4 * workers {
            let before = *turns.borrow();
            let version = acquire(cluster, at, LONG).await;
            most = most.max(turns.replace_with(|turns| *turns + 1) - before);
            release(cluster, at, version).await;
        }
        most
    });
    join_all(work).await.into_iter().max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn workers_at_all_nodes_take_turns() {
    for (copies, workers) in [(2, 10), (3, 10), (3, 100)] {
        let cluster = cluster_on_disks(copies, 1).await;

        let missed = most_turns_missed(&cluster, workers).await;

        assert!(missed <= workers, "{missed} turns with {workers} workers");
        cluster.stop();
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_at_a_distant_node_keeps_its_place() {
    let cluster = Cluster::start_at_sites(3, [2, 80, 80]).await;
    sleep(MEASUREMENT_TIME).await;

    let missed = most_turns_missed(&cluster, 10).await;

    assert!(missed <= 20, "{missed} turns");
    cluster.stop();
}

#[tokio::test(start_paused = true)]
async fn next_waiter_follows_the_expiry_although_the_proposer_falls_silent() {
    for (loses_proposer, delay_max) in [(false, ms(100)), (true, ms(3_000))] {
        let cluster = cluster_on_disks(3, 1).await;
        let expires_at = Instant::now() + ms(5_300);
        acquire(&cluster, PROPOSER, ms(5_300)).await;

        tokio::join!(acquire(&cluster, FALLBACK, LONG), async {
            sleep(ms(5_000)).await;
            if loses_proposer {
                cluster.silence(PROPOSER);
            }
        });

        let now = Instant::now();
        assert!((expires_at..expires_at + delay_max).contains(&now), "{:?}", now - expires_at);
        cluster.stop();
    }
}

#[tokio::test(start_paused = true)]
async fn plain_delete_wakes_the_line_and_a_waiter_that_has_left_is_skipped() {
    let cluster = cluster_on_disks(2, 1).await;
    acquire(&cluster, PROPOSER, LONG).await;
    assert!(timeout(ms(200), acquire(&cluster, FALLBACK, LONG)).await.is_err());

    let (_, deleted_at) = tokio::join!(acquire(&cluster, FALLBACK, LONG), async {
        sleep(ms(200)).await;
        let delete =
            Put { content: NewContent::Tombstone, ..plain_put(&cluster, FALLBACK, Level::Quorum) };
        cluster.node(FALLBACK).write(Write::Plain(delete)).await.unwrap();
        Instant::now()
    });

    assert!(deleted_at.elapsed() < ms(300), "{:?}", deleted_at.elapsed());
    cluster.stop();
}
