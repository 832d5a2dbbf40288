//! Drives the benchmark's connections, each of which has one request in flight at a time.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::Entropy as _;
use hyper::header::HeaderValue;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::connection::{Connection, Response};
use super::report::BenchTally;
use super::requests::{Operation, RequestSpec};
use crate::system::SystemEntropy;

/// How long to wait before reopening a failed connection.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for outstanding responses at the end of a phase. Later ones count as errors.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many keys each connection owns with `--op cas`. The limit is low, so that the connection
/// quickly learns all of their ETags.
const CAS_KEYS_PER_CONNECTION_MAX: u64 = 16;

/// The kind of requests that a phase sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    /// Writes every key once, in order. A connection stops at its first failed write.
    Preload,
    Put,
    Get,
    /// Half puts and half gets, at random.
    MixedPutGet,
    /// Conditionally updates keys that no other connection uses, sending each key's last known ETag
    /// in `If-Match`.
    Cas,
    /// Reads one key that all connections share, and then conditionally updates it.
    CasOnSharedKey,
}

#[derive(Debug)]
pub(super) struct Phase {
    pub(super) workload: Workload,
    pub(super) request_spec: RequestSpec,
    /// The servers' URLs, which are assigned to the connections in round-robin order.
    pub(super) urls: Vec<String>,
    pub(super) connection_count: usize,
    /// The number of keys that requests choose from.
    pub(super) keys: u64,
    /// With a fixed rate, the interval between one connection's requests. Latency is then measured
    /// from when a request was due rather than when it was sent, so that it includes the time spent
    /// waiting behind a stalled request. This avoids coordinated omission.
    pub(super) request_interval: Option<Duration>,
    /// The end of the warm-up. Earlier responses are not counted.
    pub(super) measure_from: Instant,
    /// No request starts after this time. `None` for the `--load` phase, which runs until every key
    /// has been written.
    pub(super) ends_at: Option<Instant>,
}

/// Runs a phase to completion and returns its measurements.
pub(super) async fn run(phase: Phase, tally: BenchTally) -> Arc<Mutex<BenchTally>> {
    let tally = Arc::new(Mutex::new(tally));
    let phase = Arc::new(phase);
    let next_key = Arc::new(AtomicU64::new(0));

    let mut connections = JoinSet::new();
    for number in 0..phase.connection_count {
        let mut connection = BenchConnection::new(
            Arc::clone(&phase),
            Arc::clone(&tally),
            Arc::clone(&next_key),
            number,
        );
        connections.spawn(async move { connection.run().await });
    }

    while connections.join_next().await.is_some() {}
    tally
}

struct BenchConnection {
    phase: Arc<Phase>,
    tally: Arc<Mutex<BenchTally>>,
    next_key: Arc<AtomicU64>,
    url: String,
    connection: Option<Connection>,
    connection_number: u64,
    /// The last known ETag of each key that this connection updates with `--op cas`.
    etags: Vec<Option<HeaderValue>>,
    rng: SmallRng,
    /// When the next request is due. Used only with `--rate`.
    next_due_at: Instant,
}

impl BenchConnection {
    fn new(
        phase: Arc<Phase>,
        tally: Arc<Mutex<BenchTally>>,
        next_key: Arc<AtomicU64>,
        number: usize,
    ) -> Self {
        let url = phase.urls.get(number % phase.urls.len().max(1)).cloned().unwrap_or_default();

        // Seed each run differently. Otherwise, repeated runs would hit the same keys and find them
        // all in a cache.
        let rng = SmallRng::seed_from_u64(SystemEntropy::default().u64());
        let stagger = phase
            .request_interval
            .map(|interval| interval.mul_f64(number as f64 / phase.connection_count as f64));
        let key_count =
            (phase.keys / phase.connection_count as u64).clamp(1, CAS_KEYS_PER_CONNECTION_MAX);

        Self {
            connection_number: number as u64,
            etags: vec![None; key_count as usize],
            next_due_at: Instant::now() + stagger.unwrap_or_default(),
            phase,
            tally,
            next_key,
            url,
            connection: None,
            rng,
        }
    }

    async fn run(&mut self) {
        let end = self.phase.ends_at;
        let deadline = end.map(|end| end + RESPONSE_TIMEOUT);
        let mut now = Instant::now();

        while end.is_none_or(|end| now < end) {
            let Some((key, workload)) = self.next_operation() else { return };
            let mut started_at = now;
            if let Some(interval) = self.phase.request_interval {
                started_at = self.next_due_at;
                if end.is_some_and(|end| started_at >= end) {
                    return;
                }
                sleep_until(started_at).await;
                self.next_due_at += interval;
            }

            let exchange = self.run_operation(key, workload);
            let result = match deadline {
                Some(deadline) => timeout_at(deadline, exchange)
                    .await
                    .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())),
                None => exchange.await,
            };

            now = Instant::now();
            let is_success = self.record(result, started_at, now).await;
            if !is_success && self.phase.workload == Workload::Preload {
                return;
            }
        }
    }

    /// Returns the next key and operation, or `None` if all keys are loaded.
    fn next_operation(&mut self) -> Option<(u64, Workload)> {
        let keys = self.phase.keys.max(1);
        if self.phase.workload == Workload::Preload {
            let key = self.next_key.fetch_add(1, Ordering::Relaxed);
            return (key < keys).then_some((key, Workload::Put));
        }

        let random = self.rng.next_u64();
        // The high bits choose the key, and the lowest bit chooses the operation.
        let random_below = |bound: u64| ((u128::from(random) * u128::from(bound)) >> 64) as u64;
        Some(match self.phase.workload {
            Workload::MixedPutGet => {
                (random_below(keys), if random & 1 == 0 { Workload::Put } else { Workload::Get })
            }
            Workload::Cas => (random_below(self.etags.len() as u64), Workload::Cas),
            Workload::CasOnSharedKey => (0, Workload::CasOnSharedKey),
            workload => (random_below(keys), workload),
        })
    }

    /// Runs an operation and returns its HTTP status. Returns `None` if a conditional put failed
    /// only because the key's ETag was not known yet, which should not count as an error.
    async fn run_operation(&mut self, key: u64, workload: Workload) -> io::Result<Option<u16>> {
        match workload {
            Workload::Get => Ok(Some(self.send(Operation::Get, key).await?.status)),
            Workload::Cas => self.update_own_key(key as usize).await,
            Workload::CasOnSharedKey => self.update_shared_key(key).await.map(Some),
            Workload::Preload | Workload::Put | Workload::MixedPutGet => {
                Ok(Some(self.send(Operation::Put, key).await?.status))
            }
        }
    }

    /// Conditionally updates one of this connection's own keys.
    async fn update_own_key(&mut self, index: usize) -> io::Result<Option<u16>> {
        let known_etag = self.etags[index].clone();
        let is_etag_known = known_etag.is_some();
        let key = self.connection_number + index as u64 * self.phase.connection_count as u64;
        let response = self.send(Operation::PutIf(known_etag), key).await?;

        let is_definite = matches!(response.status, 200 | 201 | 412);
        if is_definite {
            self.etags[index] = response.etag;
        }

        // If the key existed before the run, the first conditional put fails and returns the ETag.
        let only_learned_etag = !is_etag_known && response.status == 412;
        Ok(if only_learned_etag { None } else { Some(response.status) })
    }

    /// Reads a key and updates it, unless another connection has changed it in the meantime.
    async fn update_shared_key(&mut self, key: u64) -> io::Result<u16> {
        let read = self.send(Operation::Get, key).await?;
        match read.status {
            200 | 404 => Ok(self.send(Operation::PutIf(read.etag), key).await?.status),
            status => Ok(status),
        }
    }

    async fn send(&mut self, operation: Operation, key: u64) -> io::Result<Response> {
        let salt = self.rng.next_u64();
        let request = self.phase.request_spec.build(&self.url, operation, key, salt);
        let request = request.map_err(io::Error::other)?;

        if let Some(connection) = &mut self.connection
            && connection.is_ready().await
        {
            return connection.send(request).await;
        }
        let connection = Connection::open(&self.url).await?;
        self.connection.insert(connection).send(request).await
    }

    /// Records a request's result and returns whether it succeeded. Backs off after an I/O error.
    async fn record(
        &mut self,
        result: io::Result<Option<u16>>,
        started_at: Instant,
        now: Instant,
    ) -> bool {
        let is_measuring = now >= self.phase.measure_from;
        let error_kind = match result {
            Ok(None) => return true,
            Ok(Some(200..300)) => {
                if is_measuring {
                    self.tally.lock().record_success(now - started_at);
                }
                return true;
            }
            Ok(Some(status)) => status.to_string(),
            Err(error) => {
                self.connection = None;
                sleep(RECONNECT_DELAY).await;
                error.kind().to_string()
            }
        };

        if is_measuring {
            self.tally.lock().record_error(error_kind);
        }
        false
    }
}
