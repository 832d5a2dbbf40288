//! Adapts the workload to a cluster, by spreading its keys across the ring and choosing a pace that
//! the disks can sustain.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use a3_types::units::format_duration;
use a3_types::{Slot, TokenSeed};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue, USER_AGENT};
use tokio::time::{Instant, timeout};

use crate::http::DEV_USER_AGENT;
use crate::rest::NodeName;
use crate::rest::cluster::RingBody;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, fetch, key_path};
use crate::toolkit::dev_control::load_report::IncrementStrategy;

/// The maximum number of counters per strategy.
const COUNTERS_MAX: usize = 9;
/// The allowed range for both the interval and the timeout. With a shorter interval, the history of
/// increments would use too much memory.
const PACE_LIMITS: RangeInclusive<Duration> = Duration::from_millis(200)..=Duration::from_secs(10);
/// The default interval, as a multiple of a plain write's latency. A conditional write takes much
/// longer, because it needs several disk syncs and contends with other clients.
const INTERVAL_TO_LATENCY_RATIO: u32 = 10;
/// The default timeout, as a multiple of the default interval.
const TIMEOUT_TO_INTERVAL_RATIO: u32 = 5;
/// How many writes are sent to measure latency. The fastest one is used, because the first write
/// also has to open connections.
const CALIBRATION_WRITES: usize = 3;
/// The timeout for each request that is sent while planning.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval and timeout, if the user specified them.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::lab) struct PaceOverrides {
    interval: Option<Duration>,
    timeout: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LoadPace {
    /// The time between a client's increments.
    pub(super) interval: Duration,
    /// The timeout that is sent with each request.
    pub(super) timeout: Duration,
}

impl PaceOverrides {
    /// # Errors
    /// Fails if the interval or the timeout is out of range.
    pub(in crate::lab) fn new(
        interval_ms: Option<u64>,
        timeout_ms: Option<u64>,
    ) -> Result<Self, CliError> {
        let interval = interval_ms.map(Duration::from_millis);
        let timeout = timeout_ms.map(Duration::from_millis);
        if interval.iter().chain(&timeout).all(|time| PACE_LIMITS.contains(time)) {
            return Ok(Self { interval, timeout });
        }

        let min = format_duration(*PACE_LIMITS.start());
        let max = format_duration(*PACE_LIMITS.end());
        Err(CliError::Usage(format!(
            "the interval and the timeout must be between {min} and {max}"
        )))
    }

    /// Fills in the unspecified settings, based on the latency of a plain write.
    fn resolve(self, write_latency: Duration) -> LoadPace {
        let clamp = |time: Duration| time.clamp(*PACE_LIMITS.start(), *PACE_LIMITS.end());
        let interval = clamp(write_latency * INTERVAL_TO_LATENCY_RATIO);
        LoadPace {
            interval: self.interval.unwrap_or(interval),
            timeout: self.timeout.unwrap_or(clamp(interval * TIMEOUT_TO_INTERVAL_RATIO)),
        }
    }
}

pub(super) struct LoadPlan {
    pub(super) pace: LoadPace,
    run_id: u32,
    seed: TokenSeed,
    /// The slots that hold the counters. Never empty. Every strategy has one counter in each of
    /// these slots, so a fault affects all strategies equally.
    slots: Vec<Slot>,
}

impl LoadPlan {
    /// Plans the workload using the first node that responds. If none does, all counters go in one
    /// slot and the interval defaults to its minimum.
    pub(super) async fn new(hosts: &[Host], overrides: PaceOverrides, run_id: u32) -> Self {
        let client = Client::new();
        let pace = overrides.resolve(Duration::ZERO);
        let mut plan = Self { pace, run_id, seed: TokenSeed::default(), slots: vec![Slot(0)] };

        let mut rings = FuturesUnordered::new();
        for host in hosts {
            let ring = timeout(PROBE_TIMEOUT, fetch::<RingBody>(&client, host, "/cluster/ring"));
            rings.push(async move { (host, ring.await) });
        }

        while let Some((host, response)) = rings.next().await {
            let Ok(Ok(ring)) = response else { continue };
            let Ok(cluster) = ring.cluster_id.parse() else { continue };
            if ring.slots.is_empty() {
                continue;
            }

            plan.seed = TokenSeed::for_cluster(cluster);
            plan.slots = pick_slots(&ring);
            let key = plan.find_key_in_slot(IncrementStrategy::One, plan.slots[0]);
            plan.pace =
                overrides.resolve(measure_write(&client, host, &key).await.unwrap_or_default());
            break;
        }
        plan
    }

    pub(super) fn keys(&self, strategy: IncrementStrategy) -> Vec<String> {
        self.slots.iter().map(|slot| self.find_key_in_slot(strategy, *slot)).collect()
    }

    /// Searches for a key that hashes to `slot`.
    fn find_key_in_slot(&self, strategy: IncrementStrategy, slot: Slot) -> String {
        let mut keys =
            (0..u32::MAX).map(|n| format!("load/{:08x}/{}-{n}", self.run_id, strategy.name()));
        keys.find(|key| self.seed.token(key.as_bytes()).slot() == slot).unwrap_or_default()
    }
}

/// Picks slots with distinct sets of home replicas, spreading the load evenly across the nodes.
fn pick_slots(ring: &RingBody) -> Vec<Slot> {
    let sets = ring.slots.iter().map(|slot| slot.replicas.iter().collect());
    let mut sets: BTreeMap<BTreeSet<&NodeName>, u8> = sets.zip(0..=u8::MAX).collect();

    let mut slots = Vec::new();
    let mut used: Vec<&NodeName> = Vec::new();
    while slots.len() < COUNTERS_MAX {
        let uses = |set: &BTreeSet<&NodeName>| used.iter().filter(|n| set.contains(**n)).count();
        let Some(least_used) = sets.keys().min_by_key(|set| uses(set)).cloned() else { break };
        slots.extend(sets.remove(&least_used).map(Slot));
        used.extend(least_used);
    }
    slots
}

/// Measures write latency by setting a counter to zero. The write uses consistency level `one`, so
/// that a slow or faulty replica does not distort the measurement.
async fn measure_write(client: &Client, host: &Host, key: &str) -> Option<Duration> {
    let path = format!("{}?consistency=one", key_path(key.as_bytes()));
    let headers = HeaderMap::from_iter([(USER_AGENT, HeaderValue::from_static(DEV_USER_AGENT))]);

    let mut times = Vec::new();
    for _ in 0..CALIBRATION_WRITES {
        let started_at = Instant::now();
        let request = Box::pin(client.send(Method::PUT, host, &path, headers.clone(), "0".into()));
        if let Ok(Ok(response)) = timeout(PROBE_TIMEOUT, request).await
            && response.status < 300
        {
            times.push(started_at.elapsed());
        }
    }
    times.into_iter().min()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn slow_writes_lengthen_the_default_interval_and_timeout() {
        let times = |interval_ms, write_ms| {
            let overrides = PaceOverrides::new(interval_ms, None).unwrap();
            let pace = overrides.resolve(Duration::from_millis(write_ms));
            [pace.interval, pace.timeout].map(|time| time.as_millis())
        };

        assert_eq!(times(None, 2), [200, 1000]);
        assert_eq!(times(None, 60), [600, 3000]);
        assert_eq!(times(Some(300), 900), [300, 10_000]);
    }

    #[test]
    fn each_strategy_has_one_key_on_each_set_of_replicas() {
        let slots = [["n1", "n2"], ["n2", "n1"], ["n3", "n1"], ["n2", "n3"]];
        let ring = json!({ "slots": slots.map(|replicas| json!({ "replicas": replicas })) });
        let slots = pick_slots(&serde_json::from_value(ring).unwrap());
        let plan =
            LoadPlan { pace: LoadPace::default(), run_id: 7, seed: TokenSeed::default(), slots };

        for strategy in IncrementStrategy::ALL {
            let slots =
                plan.keys(strategy).into_iter().map(|key| plan.seed.token(key.as_bytes()).slot());
            assert_eq!(Vec::from_iter(slots), [1, 2, 3].map(Slot));
        }
    }
}
