//! `a3 bench`: a load generator that uses keep-alive HTTP/1.1. To compare stores, use the generator
//! in `benches/stores/` instead.
//!
//! Unless `--rate` is given, the load is closed-loop: each connection sends its next request once
//! it has a response. The generator shares the CPU with the servers, so its results are only
//! comparable on the same machine.

mod connection;
mod load;
mod report;
mod requests;

use std::time::Duration;

use a3_ports::Entropy as _;
use a3_types::Level;
use a3_types::limits::VALUE_BYTES_CEILING;
use a3_types::text::pluralize;
use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::time::Instant;

use crate::cli::data::prefix::{DeletionCounts, PrefixDeletion};
use crate::system::SystemEntropy;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, credentials};
use crate::toolkit::output::{self, Output};
use load::{Phase, Workload};
use report::{BenchTally, Report};
use requests::{RequestSpec, TargetApi};

/// The number of file descriptors that the process needs in addition to its connections.
const RESERVED_FILE_DESCRIPTORS: u64 = 16;

/// Measure a cluster's throughput and latency.
#[derive(Debug, Args)]
pub(super) struct Bench {
    /// Nodes to spread the connections across [default: same as `a3 get`].
    #[arg(
        long,
        visible_alias = "host",
        env = "A3_HOST",
        value_delimiter = ',',
        value_name = "HOST,..."
    )]
    hosts: Vec<Host>,
    /// Operation to benchmark.
    #[arg(long, value_enum, default_value_t)]
    op: BenchOperation,
    /// Number of connections, each with one request in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = parse_seconds)]
    seconds: f64,
    /// Warm-up time in seconds, excluded from the results.
    #[arg(long, default_value_t = 1.0, value_parser = parse_seconds)]
    warmup: f64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100,
        value_parser = RangedU64ValueParser::<usize>::new().range(0..=VALUE_BYTES_CEILING as u64))]
    value_bytes: usize,
    /// Number of keys to choose from at random. With --op cas, each connection uses up to 16 keys
    /// of its own.
    #[arg(long, default_value_t = 100_000,
        value_parser = clap::value_parser!(u64).range(1..10_000_000_000))]
    keys: u64,
    /// Write every key before the benchmark, and keep the keys afterward. By default, they are
    /// deleted at the end unless the prefix was already in use.
    #[arg(long)]
    load: bool,
    /// Key prefix.
    #[arg(long, default_value = "bench-")]
    prefix: String,
    /// Consistency level: one, quorum, all or linearizable [default: quorum]. With --etcd, `one`
    /// means a serializable read.
    #[arg(long)]
    consistency: Option<Level>,
    /// Total requests per second [default: as many as possible].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Number of threads to spread the connections across.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Benchmark etcd through its JSON gateway. The gateway is much slower than etcd's gRPC API, so
    /// the result is not representative.
    #[arg(long)]
    etcd: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum BenchOperation {
    #[default]
    Put,
    Get,
    /// Half puts and half gets.
    Mix,
    /// Conditional writes without conflicts. Each connection updates its own keys, sending the last
    /// known ETag in If-Match.
    Cas,
    /// Conditional writes with conflicts. All connections read the same key and update it with
    /// If-Match. Writes that lose the race count as 412 or 409 errors.
    CasHot,
}

impl Bench {
    pub(super) fn run(mut self) -> Result<(), CliError> {
        self.validate()?;
        if self.hosts.is_empty() {
            self.hosts.push(Host::default());
        }

        let runtime = self.build_runtime()?;
        let client = Client::new();
        let should_keep_keys = runtime.block_on(self.should_keep_keys(&client));
        let report = runtime.block_on(self.measure(&client))?;

        if self.output.is_json() {
            output::print_json(&report)?;
        } else {
            output::print_line(&report.render())?;
        }

        if !should_keep_keys {
            runtime.block_on(self.delete_keys(&client));
        }
        if report.operations == 0 {
            return Err(CliError::Unavailable("all requests failed".into()));
        }
        Ok(())
    }

    fn build_runtime(&self) -> Result<tokio::runtime::Runtime, CliError> {
        let mut builder = match self.threads {
            1 => tokio::runtime::Builder::new_current_thread(),
            _ => tokio::runtime::Builder::new_multi_thread(),
        };
        let runtime = builder.worker_threads(usize::from(self.threads)).enable_all().build();
        runtime.map_err(|e| CliError::Failed(format!("cannot start the async runtime: {e}")))
    }

    /// Checks the combinations of options that clap cannot check.
    fn validate(&self) -> Result<(), CliError> {
        let connections = self.connections;
        let files = crate::system::raise_open_file_limit();
        if u64::from(connections) + RESERVED_FILE_DESCRIPTORS > files {
            return Err(CliError::Usage(format!(
                "{connections} connections need more than {files} open files; use fewer \
                 --connections, or raise the limit (ulimit -n)"
            )));
        }

        let is_conditional = matches!(self.op, BenchOperation::Cas | BenchOperation::CasHot);
        if is_conditional && self.etcd {
            return Err(CliError::Usage(
                "--etcd supports neither --op cas nor --op cas-hot".into(),
            ));
        }
        if is_conditional
            && self.consistency.is_some_and(|level| !level.supports_conditional_writes())
        {
            return Err(CliError::Usage(
                "conditional writes are linearizable: use --consistency quorum or linearizable"
                    .into(),
            ));
        }
        Ok(())
    }

    /// Whether to keep the keys after the run. If the prefix is already in use, its keys may belong
    /// to an application and must not be deleted.
    async fn should_keep_keys(&self, client: &Client) -> bool {
        if self.load || self.etcd || self.op == BenchOperation::Get {
            return true;
        }

        let Some(deletion) = self.prefix_deletion(client) else { return true };
        let Ok(page) = deletion.next_page(None).await else { return true };
        // An empty page does not prove that the prefix is unused: the page may have covered only
        // tombstones, with live keys on later pages.
        !page.items.is_empty() || page.next.is_some()
    }

    /// Deletes the benchmark's keys. A failure is only a warning, since the results remain valid.
    async fn delete_keys(&self, client: &Client) {
        let Some(deletion) = self.prefix_deletion(client) else { return };
        let mut result = DeletionCounts::default();
        let failure = deletion.run(&mut result).await.err().map(|error| error.to_string());

        if let Some(reason) = failure.or(result.reason) {
            let prefix = &self.prefix;
            eprintln!(
                "cannot delete the benchmark's keys: {reason}\n  \
                 to delete them: a3 delete --prefix {prefix}"
            );
        }
    }

    fn prefix_deletion<'a>(&'a self, client: &'a Client) -> Option<PrefixDeletion<'a>> {
        let host = self.hosts.first()?;
        let prefix = self.prefix.as_bytes();
        Some(PrefixDeletion { client, host, prefix, query_parameters: Vec::new() })
    }

    async fn measure(&self, client: &Client) -> Result<Report, CliError> {
        let mut hosts = Vec::new();
        for host in &self.hosts {
            hosts.push(client.choose_address(host).await?);
        }
        if self.load {
            self.preload(&hosts).await?;
        }

        let workload = match self.op {
            BenchOperation::Put => Workload::Put,
            BenchOperation::Get => Workload::Get,
            BenchOperation::Mix => Workload::MixedPutGet,
            BenchOperation::Cas => Workload::Cas,
            BenchOperation::CasHot => Workload::CasOnSharedKey,
        };
        let duration = Duration::from_secs_f64(self.seconds);
        let measure_from = Instant::now() + Duration::from_secs_f64(self.warmup);
        let phase =
            self.new_phase(workload, &hosts, measure_from, Some(measure_from + duration))?;

        let tally = load::run(phase, new_tally()?).await;
        let report = tally.lock().report(duration);
        Ok(report)
    }

    /// Writes every key once, for `--load`.
    async fn preload(&self, hosts: &[String]) -> Result<(), CliError> {
        let started_at = Instant::now();
        let phase = self.new_phase(Workload::Preload, hosts, started_at, None)?;
        let tally = load::run(phase, new_tally()?).await;
        let report = tally.lock().report(started_at.elapsed());

        let keys = pluralize(report.operations, "key");
        eprintln!("loaded {keys}, {:.0} per second", report.operations_per_second);
        if report.operations < self.keys {
            return Err(CliError::Failed(format!(
                "failed to preload some of the keys\n{}",
                report.render()
            )));
        }
        Ok(())
    }

    fn new_phase(
        &self,
        workload: Workload,
        hosts: &[String],
        measure_from: Instant,
        ends_at: Option<Instant>,
    ) -> Result<Phase, CliError> {
        let urls: Vec<String> =
            hosts.iter().map(|host| self.url(host)).collect::<Result<_, _>>()?;
        let authorization = match urls.first() {
            Some(url) if !self.etcd => credentials::authorization_header(url)?,
            _ => None,
        };
        let mut value = vec![0; self.value_bytes];
        SmallRng::seed_from_u64(SystemEntropy::default().u64()).fill_bytes(&mut value);

        // Preloading runs at full speed and at the server's default consistency level.
        let is_preload = workload == Workload::Preload;
        let consistency = if is_preload { None } else { self.consistency };
        let rate = if is_preload { None } else { self.rate };

        let connection_count = usize::from(self.connections);
        Ok(Phase {
            workload,
            request_spec: RequestSpec {
                api: if self.etcd { TargetApi::Etcd } else { TargetApi::A3 },
                prefix: self.prefix.clone(),
                value,
                consistency,
                authorization,
            },
            urls,
            connection_count,
            keys: self.keys,
            request_interval: rate
                .map(|rate| Duration::from_secs_f64(connection_count as f64 / f64::from(rate))),
            measure_from,
            ends_at,
        })
    }

    fn url(&self, host: &str) -> Result<String, CliError> {
        if self.etcd { Ok(format!("http://{host}")) } else { credentials::base_url(host) }
    }
}

fn new_tally() -> Result<BenchTally, CliError> {
    BenchTally::new()
        .map_err(|e| CliError::Failed(format!("cannot create the latency histogram: {e}")))
}

/// Parses a number of seconds, at most a day. Fractions are allowed.
fn parse_seconds(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|n: &f64| (0.0..=86_400.0).contains(n));
    number.ok_or_else(|| "must be a number of seconds, at most 86400".into())
}
