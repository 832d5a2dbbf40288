//! The requests that tests send to a cluster of three nodes, with their default timeouts.

use std::sync::Arc;
use std::time::Duration;

use a3_protocol::peers::patience::{PATIENCE, Timeout};
use a3_types::{
    Addition, Condition, Content, Edit, IdempotencyId, Level, NewContent, NodeNum, ReplyError,
    Update, read_counter,
};
use futures_util::future::join_all;
use futures_util::stream;
use tokio::time::{Instant, sleep};

use super::network::Cluster;
use crate::kv::import::{self, ImportEntry, ImportLine, LineResult, WriteMode};
use crate::kv::request::{
    ConditionalPut, Failure, Get, Put, ReadPurpose, ReadResult, Receipt, Write,
};
use crate::shared::deadline::Deadline;

pub(super) const NODES: [NodeNum; 3] = [NodeNum(1), NodeNum(2), NodeNum(3)];
/// With two copies, these are the key's proposer, its other home replica, and its fallback.
pub(super) const PROPOSER: NodeNum = NODES[0];
pub(super) const ACCEPTOR: NodeNum = NODES[1];
pub(super) const FALLBACK: NodeNum = NODES[2];

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for all nodes to measure their round trips and hear each other's reports.
pub(super) const MEASUREMENT_TIME: Duration = Duration::from_secs(15);

pub(super) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(super) async fn cluster_on_disks(copies: u8, commit_ms: u64) -> Arc<Cluster> {
    let cluster = Cluster::start(3, copies).await;
    cluster.set_commit_time(ms(commit_ms));
    sleep(MEASUREMENT_TIME).await;
    cluster
}

pub(super) fn blames(failure: &Failure, node: NodeNum) -> bool {
    failure.failed.iter().any(|(failed, _): &(_, ReplyError)| *failed == node)
}

/// Returns the deadline of a request without a timeout of its own at the node `at`.
pub(super) fn default_deadline(cluster: &Cluster, at: NodeNum) -> Deadline {
    let timeout = REQUEST_TIMEOUT + cluster.node(at).site_allowance();
    Timeout { duration: timeout, patience: PATIENCE }.starting_at(Instant::now())
}

/// Returns a write with the default timeout of the node `at`.
pub(super) fn plain_put(cluster: &Cluster, at: NodeNum, level: Level) -> Put {
    Put {
        key: cluster.key.clone(),
        content: NewContent::value("v"),
        level,
        deadline: default_deadline(cluster, at),
        first_attempt_ms: None,
    }
}

pub(super) async fn put(cluster: &Cluster, at: NodeNum, level: Level) -> Result<Receipt, Failure> {
    cluster.node(at).write(Write::Plain(plain_put(cluster, at, level))).await
}

pub(super) async fn read(cluster: &Cluster, level: Level) -> ReadResult {
    let deadline = default_deadline(cluster, FALLBACK).end();
    let get = Get {
        key: cluster.key.clone(),
        level,
        deadline: deadline.into(),
        purpose: ReadPurpose::Value,
    };
    cluster.node(FALLBACK).get(get, || deadline).await.unwrap()
}

/// Returns the key's counter once all writes have ended, or `None` if it has no value.
pub(super) async fn final_count(cluster: &Cluster) -> Option<i64> {
    sleep(2 * PATIENCE).await;

    match read(cluster, Level::Linearizable).await.record?.content {
        Content::Value { bytes, .. } => read_counter(&bytes),
        Content::Tombstone => None,
    }
}

/// Returns an increment with the default timeout of the node `at`.
pub(super) fn increment(cluster: &Cluster, at: NodeNum) -> ConditionalPut {
    ConditionalPut {
        key: cluster.key.clone(),
        condition: Condition::default(),
        edit: Edit::Update { update: Update::Add(Addition::new(1)), ttl: None },
        idempotency: None,
        deadline: default_deadline(cluster, at),
    }
}

pub(super) async fn add(
    cluster: &Cluster,
    at: NodeNum,
    idempotency: Option<IdempotencyId>,
) -> Result<Receipt, Failure> {
    let put = ConditionalPut { idempotency, ..increment(cluster, at) };
    cluster.node(at).write(Write::Conditional(put)).await
}

/// Lets two clients at every node increment the key, and checks that each increment counts once.
pub(super) async fn assert_all_increments_count(cluster: &Cluster) {
    let clients = NODES.repeat(2).into_iter().map(async |at| {
        let mut sums = Vec::new();
        for _ in 0..5 {
            let receipt = add(cluster, at, None).await.unwrap();
            sums.push(read_counter(&receipt.value.unwrap()).unwrap());
        }
        sums
    });

    let mut sums = join_all(clients).await.concat();
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=30));
}

pub(super) async fn import_if_absent(cluster: &Cluster) -> Vec<LineResult> {
    let entry = ImportEntry::New { content: NewContent::value("v"), expires_at_ms: None };
    let line = ImportLine { number: 1, key: cluster.key.clone(), entry };
    let options = import::Options {
        restamp: false,
        new_writes: WriteMode::IfAbsent,
        is_admin: false,
        attempt: REQUEST_TIMEOUT,
    };

    let mut results = Vec::new();
    let lines = stream::iter([Ok::<_, ()>(line)]);
    cluster.node(FALLBACK).import(lines, options, |_, result| results.push(result)).await.unwrap();
    results
}
