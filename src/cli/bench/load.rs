//! The connections of a run. Each sends one request after the other and waits for the response.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::Entropy as _;
use bytes::{Buf as _, BytesMut};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tower::Service as _;

use super::report::BenchTally;
use super::requests::{Shape, Template};
use super::wire::{self, Etag, Response};
use crate::cli::client::connector::Connector;
use crate::system::SystemEntropy;

/// A connection with or without TLS.
type BenchStream = TokioIo<MaybeHttpsStream<TokioIo<TcpStream>>>;

/// The pause before a failed connection is opened again.
const RECONNECT: Duration = Duration::from_millis(50);
/// How long the last requests may take. After that they count as failed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial size of the buffer: a response head and a small value. It grows for larger values.
const BUFFER_BYTES: usize = 16 * 1024;
/// Maximum number of keys that belong to one connection. There are few, so that the connection soon
/// knows the ETag of each.
const OWN_KEYS_MAX: u64 = 16;

/// The operation of all requests in a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    /// Puts every key once, in order. A connection whose put fails stops.
    Load,
    Put,
    Get,
    /// Half puts and half gets, at random.
    Mix,
    /// Changes keys that belong to this connection alone, with the ETag of the last response.
    Cas,
    /// Reads one key that all connections share, and changes it with the ETag of that response.
    CasHot,
}

#[derive(Clone, Copy, Debug)]
enum BenchRequest {
    Get,
    Put,
    /// A conditional put. `None` means that the key must have no value.
    PutIf(Option<Etag>),
}

#[derive(Debug)]
pub(super) struct Phase {
    pub(super) work: Workload,
    pub(super) shape: Shape,
    /// Connection i uses URL i modulo their number.
    pub(super) urls: Vec<String>,
    pub(super) connections: usize,
    /// The number of keys that requests choose from.
    pub(super) keys: u64,
    /// The time between two requests of one connection, for a fixed rate. Latencies then count from
    /// when a request was due. Otherwise a stalled server would also delay the requests, and their
    /// waiting time would be missing.
    pub(super) pace: Option<Duration>,
    /// Responses count from this moment on.
    pub(super) measure_from: Instant,
    /// No request begins after this moment. Loading has no end except its last key.
    pub(super) until: Option<Instant>,
}

/// Runs a phase to its end and returns its measurements.
pub(super) async fn run(phase: Phase, tally: BenchTally) -> Arc<Mutex<BenchTally>> {
    let tally = Arc::new(Mutex::new(tally));
    let phase = Arc::new(phase);
    let next_key = Arc::new(AtomicU64::new(0));
    let mut connections = JoinSet::new();
    for number in 0..phase.connections {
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
    stream: Option<BenchStream>,
    buffer: BytesMut,
    get: Template,
    put: Template,
    put_if: Template,
    number: u64,
    /// The known ETags of the connection's own keys.
    own: Vec<Option<Etag>>,
    rng: SmallRng,
    /// When the next request is due, for a fixed rate.
    due: Instant,
}

impl BenchConnection {
    fn new(
        phase: Arc<Phase>,
        tally: Arc<Mutex<BenchTally>>,
        next_key: Arc<AtomicU64>,
        number: usize,
    ) -> Self {
        let url = phase.urls.get(number % phase.urls.len().max(1)).cloned().unwrap_or_default();
        let host = url.split_once("://").map_or(url.as_str(), |(_, host)| host);
        // Each run chooses other keys. Otherwise, the keys of a large set that repeated runs use
        // would all be in a cache.
        let mut rng = SmallRng::seed_from_u64(SystemEntropy::default().u64());
        let stagger = phase.pace.map(|pace| pace.mul_f64(number as f64 / phase.connections as f64));
        Self {
            get: Template::get(&phase.shape, host),
            put: Template::put(&phase.shape, host, &mut rng),
            put_if: Template::put_if(&phase.shape, host, &mut rng),
            number: number as u64,
            own: vec![
                None;
                (phase.keys / phase.connections as u64).clamp(1, OWN_KEYS_MAX) as usize
            ],
            due: Instant::now() + stagger.unwrap_or_default(),
            phase,
            tally,
            next_key,
            url,
            stream: None,
            buffer: BytesMut::with_capacity(BUFFER_BYTES),
            rng,
        }
    }

    async fn run(&mut self) {
        let end = self.phase.until;
        let deadline = end.map(|end| end + RESPONSE_TIMEOUT);
        let mut now = Instant::now();
        while end.is_none_or(|end| now < end) {
            let Some((key, work)) = self.choose() else { return };
            let mut began = now;
            if let Some(pace) = self.phase.pace {
                began = self.due;
                if end.is_some_and(|end| began >= end) {
                    return;
                }
                sleep_until(began).await;
                self.due += pace;
            }
            let result = match deadline {
                Some(last) => timeout_at(last, self.exchange(key, work)).await,
                None => Ok(self.exchange(key, work).await),
            };
            now = Instant::now();
            let done = self
                .count(result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())), began, now)
                .await;
            if !done && self.phase.work == Workload::Load {
                return;
            }
        }
    }

    /// Returns the next key and operation, or `None` if all keys are loaded.
    fn choose(&mut self) -> Option<(u64, Workload)> {
        let keys = self.phase.keys.max(1);
        if self.phase.work == Workload::Load {
            let key = self.next_key.fetch_add(1, Ordering::Relaxed);
            return (key < keys).then_some((key, Workload::Put));
        }
        let random = self.rng.next_u64();
        // The high bits choose the key, and the lowest bit chooses the operation.
        let one_of = |many: u64| ((u128::from(random) * u128::from(many)) >> 64) as u64;
        Some(match self.phase.work {
            Workload::Mix => {
                (one_of(keys), if random & 1 == 0 { Workload::Put } else { Workload::Get })
            }
            Workload::Cas => (one_of(self.own.len() as u64), Workload::Cas),
            Workload::CasHot => (0, Workload::CasHot),
            work => (one_of(keys), work),
        })
    }

    /// Runs an operation and returns its status. `None` if the request only fetched an ETag.
    async fn exchange(&mut self, key: u64, work: Workload) -> io::Result<Option<u16>> {
        match work {
            Workload::Get => Ok(Some(self.ask(BenchRequest::Get, key).await?.status)),
            Workload::Cas => self.change_own(key as usize).await,
            Workload::CasHot => self.contend(key).await.map(Some),
            Workload::Load | Workload::Put | Workload::Mix => {
                Ok(Some(self.ask(BenchRequest::Put, key).await?.status))
            }
        }
    }

    /// Changes one of the connection's own keys.
    async fn change_own(&mut self, at: usize) -> io::Result<Option<u16>> {
        let known = self.own[at];
        let key = self.number + at as u64 * self.phase.connections as u64;
        let response = self.ask(BenchRequest::PutIf(known), key).await?;
        let is_definite = matches!(response.status, 200 | 201 | 412);
        if is_definite {
            self.own[at] = response.etag;
        }
        // If the key existed before the run, the first conditional put fails and returns the ETag.
        let is_met_first = known.is_none() && response.status == 412;
        Ok((!is_met_first).then_some(response.status))
    }

    /// Reads a key and changes it, unless another connection has changed it meanwhile.
    async fn contend(&mut self, key: u64) -> io::Result<u16> {
        let read = self.ask(BenchRequest::Get, key).await?;
        match read.status {
            200 | 404 => Ok(self.ask(BenchRequest::PutIf(read.etag), key).await?.status),
            status => Ok(status),
        }
    }

    async fn ask(&mut self, operation: BenchRequest, key: u64) -> io::Result<Response> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                self.buffer.clear();
                connect(&self.url).await?
            }
        };
        let salt = self.rng.next_u64();
        let request = match &operation {
            BenchRequest::Get => self.get.fill(key, salt),
            BenchRequest::Put => self.put.fill(key, salt),
            BenchRequest::PutIf(etag) => self.put_if.fill_if(key, salt, etag.as_ref()),
        };
        stream.write_all(request).await?;
        let response = read_response(&mut stream, &mut self.buffer).await?;
        if !response.close {
            self.stream = Some(stream);
        }
        Ok(response)
    }

    /// Counts the result of a request. Returns whether it was a success.
    async fn count(
        &mut self,
        result: io::Result<Option<u16>>,
        began: Instant,
        now: Instant,
    ) -> bool {
        let measured = now >= self.phase.measure_from;
        let what = match result {
            Ok(None) => return true,
            Ok(Some(200..300)) => {
                if measured {
                    self.tally.lock().success(now - began);
                }
                return true;
            }
            Ok(Some(status)) => status.to_string(),
            Err(error) => {
                self.stream = None;
                sleep(RECONNECT).await;
                error.kind().to_string()
            }
        };
        if measured {
            self.tally.lock().error(what);
        }
        false
    }
}

async fn connect(url: &str) -> io::Result<BenchStream> {
    let uri = url.parse().map_err(io::Error::other)?;
    let connected = Connector::new().call(uri).await;
    connected.map(TokioIo::new).map_err(|error| {
        // The report counts errors by their kind.
        let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        io::Error::new(cause.map_or(io::ErrorKind::Other, io::Error::kind), error)
    })
}

/// Reads until the buffer has a whole response, and removes it.
async fn read_response(stream: &mut BenchStream, buffer: &mut BytesMut) -> io::Result<Response> {
    loop {
        if let Some(response) = wire::parse(buffer).map_err(|_| io::ErrorKind::InvalidData)? {
            buffer.advance(response.length);
            return Ok(response);
        }
        buffer.reserve(BUFFER_BYTES);
        if stream.read_buf(buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
