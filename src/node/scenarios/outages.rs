//! The promise of failover, at any distance and on any disk: when one of three nodes is lost, the other two go on
//! without an error. It holds for plain writes with two or three copies, and for conditional writes
//! with three copies and an idempotency key.

use std::time::Duration;

use a3_types::{IdempotencyId, Level, NodeNum, read_counter};
use futures_util::future::join_all;
use proptest::array::uniform3;
use proptest::prelude::*;
use proptest::sample::select;
use tokio::time::sleep;

use super::network::Cluster;
use super::requests::{MEASUREMENT_TIME, NODES, add, put};
use crate::kv::request::{Failure, Receipt};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const WRITES_BEFORE_LOSS: u32 = 20;
const WRITES_PER_OUTAGE: u32 = 50;
/// Long enough for the others to notice that a node is back.
const RECOVERY_TIME: Duration = Duration::from_secs(9);
/// This many slow replies lift a peer's timeout to its maximum.
const SLOW_REPLIES_MAX: u32 = 60;

#[derive(Clone, Copy, Debug)]
enum Loss {
    /// Its connections are closed, as after a crash.
    Killed,
    /// Its messages vanish.
    CutOff,
    /// Its messages arrive when it is back.
    Frozen,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Workload {
    Puts { copies: u8 },
    KeyedIncrements,
}

#[derive(Debug)]
struct Scenario {
    round_trips_ms: [u64; 3],
    commit_ms: u64,
    workload: Workload,
    /// How many slow replies each node has had from each peer, as after an earlier stall.
    slow_replies: u32,
    outages: [(NodeNum, Loss); 3],
}

fn scenarios() -> impl Strategy<Value = Scenario> {
    // Prefer short distances, where the timeouts are tightest.
    let round_trips_ms = select(vec![0, 19, 30, 55, 100, 300])
        .prop_flat_map(|farthest: u64| uniform3(prop_oneof![Just(farthest), 0..=farthest]));
    let commit_ms = prop_oneof![Just(2), 2..=250_u64, Just(250)];
    let workload = prop_oneof![
        1 => (2..=3_u8).prop_map(|copies| Workload::Puts { copies }),
        2 => Just(Workload::KeyedIncrements),
    ];
    let slow_replies = prop_oneof![0..=SLOW_REPLIES_MAX, Just(SLOW_REPLIES_MAX)];
    let outage = (select(NODES.to_vec()), select(vec![Loss::Killed, Loss::CutOff, Loss::Frozen]));
    let outages = uniform3(outage);

    (round_trips_ms, commit_ms, workload, slow_replies, outages).prop_map(
        |(round_trips_ms, commit_ms, workload, slow_replies, outages)| Scenario {
            round_trips_ms,
            commit_ms,
            workload,
            slow_replies,
            outages,
        },
    )
}

impl Scenario {
    async fn run(&self) {
        let copies = match self.workload {
            Workload::Puts { copies } => copies,
            Workload::KeyedIncrements => 3,
        };
        let cluster = Cluster::start_at_sites(copies, self.round_trips_ms).await;
        cluster.set_commit_time(Duration::from_millis(self.commit_ms));
        sleep(MEASUREMENT_TIME).await;
        self.teach_timeouts(&cluster);

        let mut receipts = Vec::new();
        for (outage, (lost, loss)) in (0..).zip(self.outages) {
            for result in self.write_during_outage(&cluster, outage, lost, loss).await {
                receipts.push(result.unwrap_or_else(|error| panic!("outage {outage}: {error:?}")));
            }
            cluster.heal();
            sleep(RECOVERY_TIME).await;
        }
        cluster.stop();

        if self.workload == Workload::KeyedIncrements {
            let sum_of = |receipt: &Receipt| read_counter(receipt.value.as_ref().unwrap()).unwrap();
            let mut sums: Vec<i64> = receipts.iter().map(sum_of).collect();
            sums.sort_unstable();
            assert_eq!(sums, Vec::from_iter(1..=receipts.len() as i64));
        }
    }

    fn teach_timeouts(&self, cluster: &Cluster) {
        for node in NODES {
            for peer in NODES.into_iter().filter(|peer| *peer != node) {
                for _ in 0..self.slow_replies {
                    cluster.node(node).parts.health.on_reply(peer, Duration::from_millis(400));
                }
            }
        }
    }

    /// Lets the other two nodes take turns to write, before and after `lost` is lost.
    async fn write_during_outage(
        &self,
        cluster: &Cluster,
        outage: u32,
        lost: NodeNum,
        loss: Loss,
    ) -> Vec<Result<Receipt, Failure>> {
        let survivors = NODES.into_iter().filter(|node| *node != lost).cycle();
        let clients = (0..WRITES_PER_OUTAGE).zip(survivors).map(async |(number, at)| {
            sleep(WRITE_INTERVAL * number).await;
            if number == WRITES_BEFORE_LOSS {
                match loss {
                    Loss::Killed => cluster.cut_off(Some(lost)),
                    Loss::CutOff => cluster.silence(lost),
                    Loss::Frozen => cluster.freeze(lost),
                }
            }
            self.write(cluster, at, outage * WRITES_PER_OUTAGE + number).await
        });
        join_all(clients).await
    }

    async fn write(&self, cluster: &Cluster, at: NodeNum, number: u32) -> Result<Receipt, Failure> {
        if self.workload == Workload::KeyedIncrements {
            return add(cluster, at, Some(IdempotencyId { key: number.into(), request: 1 })).await;
        }

        put(cluster, at, Level::Quorum).await
    }
}

fn check_scenarios(cases: u32) {
    // Shrinking would repeat a slow scenario many times, and gain little.
    let config = ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(cases) };
    proptest!(config, |(scenario in scenarios())| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(scenario.run());
    });
}

#[test]
fn two_nodes_go_on_without_an_error() {
    check_scenarios(32);
}

/// Few random scenarios have timeouts as tight as these.
#[tokio::test(start_paused = true)]
async fn two_nodes_go_on_without_an_error_after_a_stall_at_short_distances() {
    let [n1, n2, n3] = NODES;
    let on_one_machine = Scenario {
        round_trips_ms: [0, 0, 0],
        commit_ms: 0,
        workload: Workload::KeyedIncrements,
        slow_replies: SLOW_REPLIES_MAX,
        outages: NODES.map(|node| (node, Loss::CutOff)),
    };
    let between_cities = Scenario {
        round_trips_ms: [55, 55, 7],
        commit_ms: 0,
        workload: Workload::KeyedIncrements,
        slow_replies: 19,
        outages: [(n1, Loss::Killed), (n2, Loss::Frozen), (n3, Loss::CutOff)],
    };

    on_one_machine.run().await;
    between_cities.run().await;
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn two_nodes_go_on_without_an_error_in_many_scenarios() {
    check_scenarios(1_000);
}
