//! A load generator that drives a3.store, etcd and Valkey over their native protocols.
//! `benches/run vs-etcd` starts the stores and runs it.
//!
//! Each client has one request in progress. All clients share one thread, and the generator shares
//! the CPUs with the stores, so each protocol uses the library with the least overhead. The run
//! stops as soon as a request fails or returns a value of the wrong length.

mod a3_store;
mod etcd;
mod valkey;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::seq::IndexedMutRandom as _;
use rand::{Rng as _, SeedableRng as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The token that a store checks in a compare-and-swap. Even a missing key has one.
type Version = Vec<u8>;

/// The number of keys for conditional writes. Each belongs to one client, which avoids retries.
const OWN_KEYS_MAX: u64 = 10_000;
/// The number of locks or busy counters. Each produces more results than its register can hold.
const BUSY_KEYS: u64 = 256;
const LOCK_TTL_SECONDS: i64 = 30;
/// Requests that finish during this initial period are not measured.
const WARMUP: Duration = Duration::from_millis(500);

#[derive(Parser)]
struct Options {
    store: Store,
    operation: Operation,
    /// The clients are spread over these addresses.
    #[arg(required = true)]
    addresses: Vec<SocketAddr>,
    #[arg(long)]
    clients: usize,
    #[arg(long)]
    keys: u64,
    #[arg(long)]
    value_bytes: usize,
    #[arg(long)]
    seconds: f64,
    #[arg(long)]
    seed: u64,
    /// Route a3.store requests with `A3-Route`. The addresses must be in order: n1, n2 and so on.
    #[arg(long)]
    routed: bool,
    /// Cargo passes this to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Store {
    A3,
    Etcd,
    Valkey,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Operation {
    /// Stores every key once.
    Load,
    Put,
    /// A PUT at consistency level `linearizable`. The other stores have only one kind of PUT.
    OrderedPut,
    /// A PUT with an `Idempotency-Key`.
    NamedPut,
    /// A compare-and-swap with the version from the client's last write of the key.
    Swap,
    /// A linearizable read. For Valkey, this is an ordinary read from the primary.
    SafeGet,
    /// The cheapest read that the store offers.
    CheapGet,
    /// Increments a counter, and checks each result against the previous one.
    Add,
    /// Increments a busy counter, sending an `Idempotency-Key` as the client packages do.
    BusyAdd,
    /// Acquires and releases a lock.
    Lock,
}

/// One client of a store.
trait Client {
    /// Returns when two disks have synced the value.
    async fn put(&mut self, key: &str, value: &[u8], kind: Operation) -> Result<()>;

    async fn version(&mut self, key: &str) -> Result<Version>;

    /// Like `put`, but fails unless the key has this version. Returns the new one.
    async fn swap(&mut self, key: &str, version: &[u8], value: &[u8]) -> Result<Version>;

    /// Returns the length of the value.
    async fn get(&mut self, key: &str, is_safe: bool) -> Result<usize>;

    /// Increments a counter, and returns its new value once two disks have synced it.
    async fn add(&mut self, key: &str, kind: Operation) -> Result<u64>;
    /// Creates a key that expires, and deletes it if it is still ours.
    async fn lock_cycle(&mut self, key: &str, holder: &[u8]) -> Result<()>;
}

async fn connect(address: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse();
    let addresses = &options.addresses;
    match options.store {
        Store::A3 => {
            let nodes = |n: usize| if options.routed { &addresses[..] } else { &addresses[n..=n] };
            run(&options, async |n| a3_store::Http::connect(nodes(n), options.seed).await).await
        }
        Store::Valkey => run(&options, async |n| valkey::Resp::connect(addresses[n]).await).await,
        Store::Etcd => {
            // etcd's own client shares one connection to each member, too.
            let mut members = Vec::new();
            for address in addresses {
                members.push(etcd::Grpc::connect(*address).await?);
            }
            run(&options, async |n| Ok(members[n].clone())).await
        }
    }
}

/// Runs all clients. Prints one line when they start, and the result as JSON when they finish.
/// `connect` is called with the index of an address.
async fn run<C: Client>(
    options: &Options,
    connect: impl AsyncFn(usize) -> Result<C>,
) -> Result<()> {
    let mut clients = Vec::new();
    for number in 0..options.clients {
        clients.push((number, connect(number % options.addresses.len()).await?));
    }
    let clients = clients.into_iter().map(async |(number, mut client)| {
        own_keys(&mut client, number as u64, options).await.map(|keys| (client, keys))
    });
    let clients = try_join_all(clients).await?;
    println!("started");
    let run = Run {
        options,
        measured_from: Instant::now() + WARMUP,
        requests: Cell::new(0),
        latencies_us: RefCell::new(Histogram::new(3)?),
    };
    let mut seeds = SmallRng::seed_from_u64(options.seed);
    let mut running: FuturesUnordered<_> = clients
        .into_iter()
        .map(|(client, keys)| run.drive(client, keys, SmallRng::from_rng(&mut seeds)))
        .collect();
    while let Some(result) = running.next().await {
        result?;
    }
    let latencies_us = run.latencies_us.borrow();
    let result = serde_json::json!({
        "requests": run.requests.get(),
        "rate": latencies_us.len() as f64 / options.seconds,
        "p99_ms": latencies_us.value_at_quantile(0.99) as f64 / 1000.0,
    });
    println!("{result}");
    Ok(())
}

/// A key that only one client changes.
struct OwnKey {
    name: String,
    version: Version,
    sum: Option<u64>,
}

async fn own_keys(client: &mut impl Client, number: u64, options: &Options) -> Result<Vec<OwnKey>> {
    let is_busy = matches!(options.operation, Operation::BusyAdd | Operation::Lock);
    let count = options
        .keys
        .min(if is_busy { BUSY_KEYS } else { OWN_KEYS_MAX })
        .max(options.clients as u64);
    let mut keys = Vec::new();
    for number in (number..count).step_by(options.clients) {
        let is_swapped = options.operation == Operation::Swap;
        let name = format!("op{}-{number:010}", options.operation as u8);
        let version = if is_swapped { client.version(&name).await? } else { Version::new() };
        keys.push(OwnKey { name, version, sum: None });
    }
    Ok(keys)
}

/// The state that the clients of a run share.
struct Run<'a> {
    options: &'a Options,
    measured_from: Instant,
    /// The number of requests started so far, including those during the warm-up.
    requests: Cell<u64>,
    latencies_us: RefCell<Histogram<u64>>,
}

impl Run<'_> {
    async fn drive(
        &self,
        mut client: impl Client,
        mut own_keys: Vec<OwnKey>,
        mut rng: SmallRng,
    ) -> Result<()> {
        let Options { operation, keys, value_bytes, seconds, .. } = *self.options;
        let end = self.measured_from + Duration::from_secs_f64(seconds);
        let mut value = vec![0; value_bytes];
        rng.fill(value.as_mut_slice());
        loop {
            let (began, number) = (Instant::now(), self.requests.get());
            let key = match operation {
                Operation::Load if number < keys => number,
                Operation::Load => return Ok(()),
                _ if began < end => rng.random_range(0..keys),
                _ => return Ok(()),
            };
            self.requests.set(number + 1);
            let key = format!("key-{key:010}");
            let own = own_keys.choose_mut(&mut rng).ok_or("a client has no keys")?;
            // Vary the value, so that no store can skip the write as redundant.
            rng.fill(&mut value[..value_bytes.min(8)]);
            match operation {
                Operation::Lock => {
                    client.lock_cycle(&own.name, &value[..value_bytes.min(8)]).await?
                }
                Operation::Add | Operation::BusyAdd => {
                    let sum = client.add(&own.name, operation).await?;
                    if own.sum.replace(sum).is_some_and(|before| sum != before + 1) {
                        return Err(format!("{} has the wrong sum {sum}", own.name).into());
                    }
                }
                Operation::Swap => {
                    own.version = client.swap(&own.name, &own.version, &value).await?
                }
                Operation::NamedPut => client.put(&own.name, &value, operation).await?,
                Operation::SafeGet | Operation::CheapGet => {
                    if client.get(&key, operation == Operation::SafeGet).await? != value_bytes {
                        return Err(format!("{key} does not have the value that was stored").into());
                    }
                }
                _ => client.put(&key, &value, operation).await?,
            }
            let now = Instant::now();
            if (self.measured_from..end).contains(&now) {
                self.latencies_us.borrow_mut().record((now - began).as_micros() as u64)?;
            }
        }
    }
}
