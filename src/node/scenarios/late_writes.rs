//! Writes that their client has given up, and that must not undo what it does next.

use a3_types::{IdempotencyId, Level, NewContent};
use tokio::time::{Instant, sleep};

use super::network::Cluster;
use super::requests::{
    ACCEPTOR, FALLBACK, MEASUREMENT_TIME, NODES, PROPOSER, cluster_on_disks, default_deadline,
    final_count, increment, ms, plain_put, put, read,
};
use crate::kv::request::{Outcome, Put, Write};

async fn delete(cluster: &Cluster) {
    let delete = Put {
        key: cluster.key.clone(),
        content: NewContent::Tombstone,
        level: Level::Quorum,
        deadline: default_deadline(cluster, ACCEPTOR),
        first_attempt_ms: None,
    };
    cluster.node(ACCEPTOR).write(Write::Plain(delete)).await.unwrap();
}

/// No cancellation ever arrives, as behind a proxy that keeps its connection.
#[tokio::test(start_paused = true)]
async fn write_past_its_client_deadline_does_not_undo_a_later_delete() {
    for at in NODES {
        let cluster = cluster_on_disks(2, 0).await;
        cluster.stall_disk(PROPOSER, ms(600));
        let mut forgotten = increment(&cluster, at);
        forgotten.deadline.client_leaves_at = Some(Instant::now() + ms(100));

        let node = cluster.node(at);
        let leave_and_delete = async {
            sleep(ms(100)).await;
            delete(&cluster).await;
        };
        let _ = tokio::join!(node.write(Write::Conditional(forgotten)), leave_and_delete);

        assert_eq!(final_count(&cluster).await, None, "at {at}");
        cluster.stop();
    }
}

#[tokio::test(start_paused = true)]
async fn write_past_its_client_deadline_does_not_fail_over_to_another_proposer() {
    let cluster = cluster_on_disks(3, 0).await;
    cluster.silence(PROPOSER);
    let mut forgotten = increment(&cluster, FALLBACK);
    forgotten.idempotency = Some(IdempotencyId { key: 1, request: 1 });
    forgotten.deadline.client_leaves_at = Some(Instant::now() + ms(100));

    let node = cluster.node(FALLBACK);
    let leave_and_delete = async {
        sleep(ms(100)).await;
        delete(&cluster).await;
    };
    let (result, ()) = tokio::join!(node.write(Write::Conditional(forgotten)), leave_and_delete);

    assert_eq!(result.unwrap_err().outcome, Some(Outcome::Unknown));
    assert_eq!(final_count(&cluster).await, None);
}

#[tokio::test(start_paused = true)]
async fn failed_write_from_a_fast_clock_does_not_beat_a_later_delete() {
    for copies in [2, 3] {
        for lead_ms in [200, 3_000, 200_000] {
            let cluster = cluster_on_disks(copies, 0).await;
            cluster.advance_clock(PROPOSER, ms(lead_ms));
            sleep(MEASUREMENT_TIME).await;

            cluster.silence(PROPOSER);
            let mut attempt = plain_put(&cluster, PROPOSER, Level::Quorum);
            attempt.deadline.client_leaves_at = Some(attempt.deadline.end());
            cluster.node(PROPOSER).write(Write::Plain(attempt)).await.unwrap_err();
            put(&cluster, FALLBACK, Level::Quorum).await.unwrap();
            delete(&cluster).await;
            cluster.heal();
            sleep(MEASUREMENT_TIME).await;

            let found = read(&cluster, Level::All).await;
            assert!(!found.live, "{copies} copies, {lead_ms} ms ahead");
            cluster.stop();
        }
    }
}
