//! Default timeouts wait for slow nodes, and give up on silent ones, in virtual time.

use a3_protocol::peers::patience::PATIENCE;
use a3_types::{Level, NewContent, NodeNum};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use tokio::time::{Instant, sleep};

use super::network::Cluster;
use super::requests::{
    ACCEPTOR, FALLBACK, MEASUREMENT_TIME, NODES, PROPOSER, REQUEST_TIMEOUT, add,
    assert_all_increments_count, blames, cluster_on_disks, default_deadline, import_if_absent,
    increment, ms, put,
};
use crate::kv::import::{self, ImportEntry, ImportLine, LineResult, SkipReason, WriteMode};
use crate::kv::request::{ConditionalPut, FailureKind, Write};
use crate::listing::ListRequest;
use crate::trace::{self, Recorder};

#[tokio::test(start_paused = true)]
async fn contended_increments_succeed_on_slow_disks() {
    for copies in [2, 3] {
        for commit_ms in [25, 100, 250] {
            assert_all_increments_count(&*cluster_on_disks(copies, commit_ms).await).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn contended_increments_succeed_on_links_that_have_become_slow() {
    for one_way_ms in [100, 200, 300] {
        let cluster = cluster_on_disks(2, 0).await;
        cluster.set_latency(ACCEPTOR, ms(one_way_ms));
        sleep(MEASUREMENT_TIME).await;

        assert_all_increments_count(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn equally_slow_replicas_get_no_hints() {
    let cluster = cluster_on_disks(2, 450).await;
    let write_steadily = async || {
        let writes = (0..100).map(async |number| {
            sleep(ms(100) * number).await;
            put(&cluster, FALLBACK, Level::Quorum).await.unwrap()
        });
        join_all(writes).await;
        cluster.take_notes().iter().filter(|note| note.contains("hinted")).count()
    };

    // The peers' timeouts adapt during the first run.
    write_steadily().await;

    assert_eq!(write_steadily().await, 0);
}

#[tokio::test(start_paused = true)]
async fn patience_ends_although_the_nodes_are_alive() {
    let cluster = cluster_on_disks(2, 60_000).await;
    let started_at = Instant::now();

    let failure = put(&cluster, FALLBACK, Level::Quorum).await.unwrap_err();

    assert_eq!(failure.kind, FailureKind::TimedOut);
    assert_eq!(started_at.elapsed(), REQUEST_TIMEOUT + PATIENCE);
}

#[tokio::test(start_paused = true)]
async fn trace_names_the_nodes_whose_silence_ended_patience() {
    let cluster = cluster_on_disks(3, 0).await;
    let recorder = Recorder::new(PROPOSER);
    let recording = recorder.recording();
    cluster.silence(PROPOSER);

    let write = put(&cluster, PROPOSER, Level::Quorum);
    trace::with_recorder(None, Some(recorder), write).await.unwrap_err();

    let steps = recording.read().steps;
    let note = &steps.iter().find(|step| step.label == "deadline").unwrap().detail;
    assert!(note.ends_with("because n2 and n3 ignored probes"), "{note}");
}

#[tokio::test(start_paused = true)]
async fn patience_does_not_extend_the_time_limit_of_an_import_line() {
    let cluster = cluster_on_disks(2, 60_000).await;
    let entry = ImportEntry::New { content: NewContent::value("v"), expires_at_ms: None };
    let line = ImportLine { number: 1, key: cluster.key.clone(), entry };
    let options = import::Options {
        restamp: false,
        new_writes: WriteMode::Quorum,
        is_admin: false,
        attempt: ms(3_000),
    };
    let started_at = Instant::now();

    let lines = stream::iter([Ok::<_, ()>(line)]);
    let result = cluster.node(FALLBACK).import(lines, options, |_, _| {}).await;

    assert!(result.is_err());
    assert_eq!(started_at.elapsed().as_secs(), import::LINE_TIMEOUT.as_secs());
}

/// The released client packages abandon an attempt after 1.6 s, or after 3 s with one address.
#[tokio::test(start_paused = true)]
async fn increments_give_up_on_a_silent_replica_before_their_clients_do() {
    type Fault = fn(&Cluster, NodeNum);
    let faults: [(Fault, _); 3] = [
        (Cluster::silence, ms(1_300)),
        (Cluster::freeze, ms(1_300)),
        (Cluster::freeze_disk, ms(3_000)),
    ];

    for (inject, limit) in faults {
        for (lost, commit_ms) in [(PROPOSER, 0), (ACCEPTOR, 0), (PROPOSER, 100), (ACCEPTOR, 100)] {
            let cluster = cluster_on_disks(2, commit_ms).await;
            assert_all_increments_count(&cluster).await;
            inject(&cluster, lost);
            let started_at = Instant::now();

            // The later increments queue behind the first one.
            let survivors = NODES.into_iter().filter(|node| *node != lost).cycle();
            let clients = (0..4).zip(survivors).map(async |(number, at)| {
                sleep(ms(10) * number).await;
                add(&cluster, at, None).await.unwrap_err()
            });
            let failures = join_all(clients).await;

            assert!(started_at.elapsed() < limit, "{lost}: {:?}", started_at.elapsed());
            assert!(failures.iter().all(|failure| blames(failure, lost)), "{failures:#?}");
            cluster.stop();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn exact_deadline_outlasts_a_pause_that_the_default_beside_it_does_not() {
    for paused in [PROPOSER, ACCEPTOR] {
        let cluster = cluster_on_disks(2, 0).await;
        let deadline = Instant::now() + ms(5_000);
        let exact = ConditionalPut { deadline: deadline.into(), ..increment(&cluster, FALLBACK) };
        let node = cluster.node(FALLBACK);
        cluster.freeze(paused);

        let resume = async {
            sleep(ms(3_000)).await;
            cluster.heal();
        };
        let (with_deadline, by_default, ()) = tokio::join!(
            node.write(Write::Conditional(exact)),
            add(&cluster, FALLBACK, None),
            resume
        );

        assert!(with_deadline.is_ok(), "{paused}: {with_deadline:?}");
        assert!(blames(&by_default.unwrap_err(), paused));
    }
}

#[tokio::test(start_paused = true)]
async fn empty_page_waits_for_slow_nodes_but_not_for_silent_ones() {
    let cluster = cluster_on_disks(3, 0).await;
    put(&cluster, FALLBACK, Level::All).await.unwrap();
    let list = async || {
        let request = ListRequest {
            prefix: Bytes::new(),
            delimiter: Bytes::new(),
            range: a3_types::KeyRange::default(),
            limit: 10,
            values: false,
            partial: false,
            level: Level::Quorum,
        };
        let deadline = default_deadline(&cluster, FALLBACK);
        cluster.node(FALLBACK).list(request, deadline).await
    };

    cluster.set_latency(FALLBACK, ms(600));
    sleep(MEASUREMENT_TIME).await;
    assert_eq!(list().await.unwrap().items.len(), 1);

    cluster.set_latency(FALLBACK, ms(1));
    sleep(MEASUREMENT_TIME).await;
    cluster.silence(FALLBACK);
    let started_at = Instant::now();
    assert!(list().await.is_err());
    assert!(started_at.elapsed() < ms(2_000), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn retried_import_recognizes_its_own_write_but_not_that_of_an_earlier_import() {
    for pause_after_ms in [0, 50, 150, 250] {
        let cluster = cluster_on_disks(2, 100).await;
        let pause = async {
            sleep(ms(pause_after_ms)).await;
            cluster.freeze(ACCEPTOR);
            sleep(ms(2_500)).await;
            cluster.heal();
        };

        let (results, ()) = tokio::join!(import_if_absent(&cluster), pause);

        assert_eq!(results, [LineResult::Stored], "{pause_after_ms} ms");
        let skipped = LineResult::Older(Some(SkipReason::ValueChanged));
        assert_eq!(import_if_absent(&cluster).await, [skipped]);
    }
}
