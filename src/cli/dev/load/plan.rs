//! Fits the load to a cluster: its keys to the ring, and its pace to the disks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use a3_types::units::show_duration;
use a3_types::{Slot, TokenSeed};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue, USER_AGENT};
use tokio::time::{Instant, timeout};

use crate::cli::CliError;
use crate::cli::client::{Client, Host, fetch, key_path};
use crate::cli::dev_control::load_report::CountingWay;
use crate::http::DEV_USER_AGENT;
use crate::rest::NodeName;
use crate::rest::cluster::RingBody;

/// Maximum number of counters of one way.
const COUNTERS_MAX: usize = 9;
/// The range of the interval and the timeout. A shorter interval would need too much memory for
/// the additions.
const TIMES: RangeInclusive<Duration> = Duration::from_millis(200)..=Duration::from_secs(10);
/// The interval, in plain writes. A condition needs several syncs, and waits for other clients.
const INTERVAL_WRITES: u32 = 10;
/// The timeout, in such intervals.
const TIMEOUT_INTERVALS: u32 = 5;
/// The number of writes that are timed. The fastest counts, as the first also opens connections.
const TIMED_WRITES: usize = 3;
/// The timeout of each request for the plan.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The times that the user has given.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::cli::dev) struct GivenPace {
    interval: Option<Duration>,
    timeout: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LoadPace {
    /// The time between two additions of a client.
    pub(super) interval: Duration,
    /// The timeout that a node gets with each request.
    pub(super) timeout: Duration,
}

impl GivenPace {
    /// # Errors
    /// If a time is too short or too long.
    pub(in crate::cli::dev) fn new(
        interval_ms: Option<u64>,
        timeout_ms: Option<u64>,
    ) -> Result<Self, CliError> {
        let [interval, timeout] = [interval_ms, timeout_ms].map(|ms| ms.map(Duration::from_millis));
        if interval.iter().chain(&timeout).all(|time| TIMES.contains(time)) {
            return Ok(Self { interval, timeout });
        }
        let [least, most] = [*TIMES.start(), *TIMES.end()].map(show_duration);
        Err(CliError::Usage(format!(
            "the interval and the timeout must be between {least} and {most}"
        )))
    }

    /// Derives the times that are not given from the duration of a plain write.
    fn completed(self, write: Duration) -> LoadPace {
        let allowed = |time: Duration| time.clamp(*TIMES.start(), *TIMES.end());
        let interval = allowed(write * INTERVAL_WRITES);
        LoadPace {
            interval: self.interval.unwrap_or(interval),
            timeout: self.timeout.unwrap_or(allowed(interval * TIMEOUT_INTERVALS)),
        }
    }
}

pub(super) struct LoadPlan {
    pub(super) pace: LoadPace,
    run: u32,
    seed: TokenSeed,
    /// At least one. Each way has a counter in each, so a fault affects all ways alike.
    slots: Vec<Slot>,
}

impl LoadPlan {
    /// Asks the first node that responds. If none does, the plan has one slot and the fastest pace.
    pub(super) async fn new(hosts: &[Host], given: GivenPace, run: u32) -> Self {
        let (client, pace) = (Client::new(), given.completed(Duration::ZERO));
        let mut plan = Self { pace, run, seed: TokenSeed::default(), slots: vec![Slot(0)] };
        let mut rings = FuturesUnordered::new();
        for host in hosts {
            let ring = timeout(TIMEOUT, fetch::<RingBody>(&client, host, "/cluster/ring"));
            rings.push(async move { (host, ring.await) });
        }
        while let Some((host, response)) = rings.next().await {
            let Ok(Ok(ring)) = response else { continue };
            let (Ok(cluster), false) = (ring.cluster_id.parse(), ring.slots.is_empty()) else {
                continue;
            };
            (plan.seed, plan.slots) = (TokenSeed::of(cluster), spread(&ring));
            let key = plan.key(CountingWay::One, plan.slots[0]);
            plan.pace = given.completed(write_time(&client, host, &key).await.unwrap_or_default());
            break;
        }
        plan
    }

    pub(super) fn keys(&self, way: CountingWay) -> Vec<String> {
        self.slots.iter().map(|slot| self.key(way, *slot)).collect()
    }

    fn key(&self, way: CountingWay, slot: Slot) -> String {
        let mut keys = (0..u32::MAX).map(|n| format!("load/{:08x}/{}-{n}", self.run, way.name()));
        keys.find(|key| self.seed.token(key.as_bytes()).slot() == slot).unwrap_or_default()
    }
}

/// Returns slots with different sets of home replicas, which use the nodes evenly.
fn spread(ring: &RingBody) -> Vec<Slot> {
    let sets = ring.slots.iter().map(|slot| slot.replicas.iter().collect());
    let mut sets: BTreeMap<BTreeSet<&NodeName>, u8> = sets.zip(0..=u8::MAX).collect();
    let mut used: Vec<&NodeName> = Vec::new();
    let least_used = || {
        let uses = |set: &BTreeSet<&NodeName>| used.iter().filter(|n| set.contains(**n)).count();
        let set = sets.keys().min_by_key(|set| uses(set))?.clone();
        used.extend(set.iter().copied());
        sets.remove(&set).map(Slot)
    };
    std::iter::from_fn(least_used).take(COUNTERS_MAX).collect()
}

/// Sets a counter to zero, and returns how long that takes. The level is `one`, so that a node with
/// a fault does not set the pace.
async fn write_time(client: &Client, host: &Host, key: &str) -> Option<Duration> {
    let (path, mut times) = (format!("{}?consistency=one", key_path(key.as_bytes())), Vec::new());
    let headers = HeaderMap::from_iter([(USER_AGENT, HeaderValue::from_static(DEV_USER_AGENT))]);
    for _ in 0..TIMED_WRITES {
        let began = Instant::now();
        let sent = Box::pin(client.send(Method::PUT, host, &path, headers.clone(), "0".into()));
        if matches!(timeout(TIMEOUT, sent).await, Ok(Ok(response)) if response.status < 300) {
            times.push(began.elapsed());
        }
    }
    times.into_iter().min()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn slow_writes_lengthen_the_times_that_are_not_given() {
        let times = |interval_ms, write_ms| {
            let given = GivenPace::new(interval_ms, None).unwrap();
            let pace = given.completed(Duration::from_millis(write_ms));
            [pace.interval, pace.timeout].map(|time| time.as_millis())
        };
        assert_eq!(times(None, 2), [200, 1000]);
        assert_eq!(times(None, 60), [600, 3000]);
        assert_eq!(times(Some(300), 900), [300, 10_000]);
    }

    #[test]
    fn each_way_has_one_key_on_each_set_of_replicas() {
        let slots = [["n1", "n2"], ["n2", "n1"], ["n3", "n1"], ["n2", "n3"]];
        let ring = json!({ "slots": slots.map(|replicas| json!({ "replicas": replicas })) });
        let slots = spread(&serde_json::from_value(ring).unwrap());
        let plan =
            LoadPlan { pace: LoadPace::default(), run: 7, seed: TokenSeed::default(), slots };
        for way in CountingWay::ALL {
            let slots =
                plan.keys(way).into_iter().map(|key| plan.seed.token(key.as_bytes()).slot());
            assert_eq!(Vec::from_iter(slots), [1, 2, 3].map(Slot));
        }
    }
}
