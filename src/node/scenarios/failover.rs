//! One of three distant sites falls silent while the other two write, in virtual time.

use std::time::Duration;

use a3_types::{IdempotencyId, Level, NodeNum, read_counter};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::network::Cluster;
use super::requests::{MEASUREMENT_TIME, NODES, add, increment, put};
use crate::kv::request::{ConditionalPut, FailureKind, Write};

const WRITES: u32 = 160;
/// By then, each peer's timeout has adapted to its latency.
const WRITES_BEFORE_LOSS: u32 = 80;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Lets the other two sites take turns to write while `lost` falls silent. Returns the results and
/// the duration of the slowest write.
async fn write_during_loss<T>(
    cluster: &Cluster,
    lost: NodeNum,
    write: impl AsyncFn(u32, NodeNum) -> T,
) -> (Vec<T>, Duration) {
    sleep(MEASUREMENT_TIME).await;

    let survivors = NODES.into_iter().filter(|node| *node != lost).cycle();
    let clients = (0..WRITES).zip(survivors).map(async |(number, at)| {
        sleep(WRITE_INTERVAL * number).await;
        if number == WRITES_BEFORE_LOSS {
            cluster.silence(lost);
        }

        let started_at = Instant::now();
        (write(number, at).await, started_at.elapsed())
    });

    let (results, durations): (_, Vec<_>) = join_all(clients).await.into_iter().unzip();
    cluster.stop();
    (results, durations.into_iter().max().unwrap())
}

#[tokio::test(start_paused = true)]
async fn plain_writes_with_two_copies_survive_the_loss_of_any_site() {
    for lost in NODES {
        let cluster = Cluster::start_at_sites(2, [80, 150, 230]).await;
        let put = async |_, at| put(&cluster, at, Level::Quorum).await;

        let (results, _) = write_during_loss(&cluster, lost, put).await;

        assert_eq!(results.into_iter().find_map(Result::err), None, "{lost}");
    }
}

/// Checks that every increment of a shared counter succeeds and counts once. Returns the duration
/// of the slowest one.
async fn count_during_loss(round_trips_ms: [u64; 3], lost: NodeNum) -> Duration {
    let cluster = Cluster::start_at_sites(3, round_trips_ms).await;
    let increment = async |number: u32, at| {
        let request = IdempotencyId { key: number.into(), request: 1 };
        let receipt = add(&cluster, at, Some(request)).await.unwrap();
        read_counter(&receipt.value.unwrap()).unwrap()
    };

    let (mut sums, slowest) = write_during_loss(&cluster, lost, increment).await;

    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=i64::from(WRITES)));
    slowest
}

/// n3 is the second-best proposer only as long as n1 is there to complete its majority.
#[tokio::test(start_paused = true)]
async fn survivors_agree_on_the_next_proposer() {
    count_during_loss([150, 80, 230], NodeNum(1)).await;
}

#[tokio::test(start_paused = true)]
async fn lost_proposer_costs_little_more_than_one_peer_timeout() {
    let slowest = count_during_loss([300, 300, 300], NodeNum(1)).await;

    assert!(slowest < Duration::from_millis(4_600), "{slowest:?}");
}

/// The loss makes another survivor the best proposer. They notice it at different times, so both
/// propose for a while.
#[tokio::test(start_paused = true)]
async fn rival_proposers_take_turns_without_the_lost_site() {
    for round_trips_ms in [[150, 230, 80], [230, 150, 80], [150, 150, 2]] {
        count_during_loss(round_trips_ms, NodeNum(3)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn returning_proposer_is_skipped_until_it_has_reconnected() {
    let cluster = Cluster::start(3, 3).await;
    cluster.disconnect_outgoing_links(NodeNum(1));

    let receipt = add(&cluster, NodeNum(3), Some(IdempotencyId { key: 7, request: 1 })).await;

    assert_eq!(receipt.unwrap().value, Some("1".into()));
}

#[tokio::test(start_paused = true)]
async fn failure_just_before_the_deadline_stays_definite() {
    let cluster = Cluster::start_with_latency(3, 3, Duration::from_millis(20)).await;
    cluster.disconnect_outgoing_links(NodeNum(1));
    let put = ConditionalPut {
        idempotency: Some(IdempotencyId { key: 7, request: 1 }),
        deadline: (Instant::now() + Duration::from_millis(110)).into(),
        ..increment(&cluster, NodeNum(3))
    };

    let failure = cluster.node(NodeNum(3)).write(Write::Conditional(put)).await.unwrap_err();

    assert_eq!(failure.kind, FailureKind::Unavailable);
}
