//! `a3 bench`: a load generator over keep-alive HTTP/1.1. `benches/stores/` has the generator
//! that compares stores. `--etcd` stays here because it is released.
//!
//! It is closed-loop, which means that each connection waits for its response, unless `--rate` is
//! given. It shares the machine with the servers and is therefore built to cost little. Results are
//! only comparable on the same machine.

mod load;
mod report;
mod requests;
mod wire;

use std::time::Duration;

use a3_types::Level;
use a3_types::text::counted;
use clap::{Args, ValueEnum};
use tokio::time::Instant;

use super::CliError;
use super::client::{Client, Host, credentials};
use super::data::prefix::{DeletedKeys, PrefixDeletion};
use super::output::{self, Output};
use load::{Phase, Workload};
use report::{BenchTally, Report};
use requests::{Dialect, Shape};

/// The number of files that the process has open beside its connections.
const OTHER_FILES: u64 = 16;

/// Measure a cluster's throughput and latency.
#[derive(Debug, Args)]
pub(super) struct Bench {
    /// Nodes to test. The connections are spread over them [default: as for `a3 get`].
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
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    seconds: f64,
    /// Duration of the warm-up, in seconds. Its requests are not counted.
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    warmup: f64,
    /// Size of each value.
    #[arg(long, default_value_t = 100)]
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
    /// Number of threads. The connections are spread over them.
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
    /// Conditional writes without conflicts. Each connection changes its own keys, with the ETag of
    /// the last response in If-Match.
    Cas,
    /// Conditional writes with conflicts. All connections read the same key and update it with
    /// If-Match. Writes that lose the race count as 412 or 409 errors.
    CasHot,
}

impl Bench {
    pub(super) fn run(mut self) -> Result<(), CliError> {
        self.check()?;
        if self.hosts.is_empty() {
            self.hosts.push(Host::default());
        }
        let mut builder = match self.threads {
            1 => tokio::runtime::Builder::new_current_thread(),
            _ => tokio::runtime::Builder::new_multi_thread(),
        };
        let runtime = builder.worker_threads(usize::from(self.threads)).enable_all().build();
        let runtime =
            runtime.map_err(|e| CliError::Failed(format!("cannot start the runtime: {e}")))?;
        let client = Client::new();
        let keeps_keys = runtime.block_on(self.keeps_keys(&client));
        let report = runtime.block_on(self.measure(&client))?;
        if self.output.is_json() {
            output::json(&report)?;
        } else {
            output::line(&report.text())?;
        }
        if !keeps_keys {
            runtime.block_on(self.delete_keys(&client));
        }
        match report.operations {
            0 => Err(CliError::Unavailable("no request succeeded".into())),
            _ => Ok(()),
        }
    }

    /// Checks the combinations of options that clap cannot check.
    fn check(&self) -> Result<(), CliError> {
        let (connections, files) = (self.connections, crate::system::open_files_max());
        if u64::from(connections) + OTHER_FILES > files {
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
        if is_conditional && self.consistency.is_some_and(|level| !level.suits_register()) {
            return Err(CliError::Usage(
                "a conditional write is linearizable: use --consistency quorum or linearizable"
                    .into(),
            ));
        }
        Ok(())
    }

    /// Whether the keys stay after the run. Keys that existed before may belong to an application.
    async fn keeps_keys(&self, client: &Client) -> bool {
        if self.load || self.etcd || self.op == BenchOperation::Get {
            return true;
        }
        let Some(deletion) = self.deletion(client) else { return true };
        // A page without keys may have a next one, if many deleted keys come first.
        deletion.page(None).await.map_or(true, |page| !page.items.is_empty() || page.next.is_some())
    }

    /// Deletes the keys of the run. The measurement is valid, whether this succeeds or not.
    async fn delete_keys(&self, client: &Client) {
        let Some(deletion) = self.deletion(client) else { return };
        let mut result = DeletedKeys::default();
        let failure = deletion.run(&mut result).await.err().map(|error| error.to_string());
        if let Some(why) = failure.or(result.reason) {
            let prefix = &self.prefix;
            eprintln!(
                "cannot delete the keys of this run: {why}\n  to delete them: a3 delete --prefix {prefix}"
            );
        }
    }

    fn deletion<'a>(&'a self, client: &'a Client) -> Option<PrefixDeletion<'a>> {
        let (host, prefix) = (self.hosts.first()?, self.prefix.as_bytes());
        Some(PrefixDeletion { client, host, prefix, parameters: Vec::new() })
    }

    async fn measure(&self, client: &Client) -> Result<Report, CliError> {
        let mut hosts = Vec::new();
        for host in &self.hosts {
            hosts.push(client.address(host).await?);
        }
        if self.load {
            let began = Instant::now();
            let loaded =
                load::run(self.phase(Workload::Load, &hosts, began, None)?, tally()?).await;
            let loaded = loaded.lock().report(began.elapsed());
            eprintln!(
                "loaded {}, {:.0} a second",
                counted(loaded.operations, "key"),
                loaded.operations_per_second
            );
            if loaded.operations < self.keys {
                return Err(CliError::Failed(format!("cannot load all keys\n{}", loaded.text())));
            }
        }
        let work = match self.op {
            BenchOperation::Put => Workload::Put,
            BenchOperation::Get => Workload::Get,
            BenchOperation::Mix => Workload::Mix,
            BenchOperation::Cas => Workload::Cas,
            BenchOperation::CasHot => Workload::CasHot,
        };
        let measured = Duration::from_secs_f64(self.seconds);
        let from = Instant::now() + Duration::from_secs_f64(self.warmup);
        let tally =
            load::run(self.phase(work, &hosts, from, Some(from + measured))?, tally()?).await;
        let report = tally.lock().report(measured);
        Ok(report)
    }

    fn phase(
        &self,
        work: Workload,
        hosts: &[String],
        measure_from: Instant,
        until: Option<Instant>,
    ) -> Result<Phase, CliError> {
        let url = |host: &String| match self.etcd {
            true => Ok(format!("http://{host}")),
            false => credentials::url(host),
        };
        let urls: Vec<String> = hosts.iter().map(url).collect::<Result<_, _>>()?;
        let token = match urls.first().filter(|_| !self.etcd) {
            Some(url) => credentials::authorization(url)?,
            None => None,
        };
        let token = token.as_ref().and_then(|token| token.to_str().ok());
        let consistency = self.consistency.map(|level| level.to_string());
        let connections = usize::from(self.connections);
        let rate = self.rate.filter(|_| work != Workload::Load);
        Ok(Phase {
            work,
            shape: Shape {
                dialect: if self.etcd { Dialect::Etcd } else { Dialect::A3 },
                prefix: self.prefix.clone(),
                value_bytes: self.value_bytes,
                consistency: consistency.filter(|_| work != Workload::Load),
                authorization: token
                    .map_or_else(String::new, |token| format!("Authorization: {token}\r\n")),
            },
            urls,
            connections,
            keys: self.keys,
            pace: rate.map(|rate| Duration::from_secs_f64(connections as f64 / f64::from(rate))),
            measure_from,
            until,
        })
    }
}

fn tally() -> Result<BenchTally, CliError> {
    BenchTally::new().map_err(|e| CliError::Failed(format!("cannot measure: {e}")))
}

/// Parses a number of seconds, at most a day. Fractions are allowed.
fn seconds(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|n: &f64| (0.0..=86_400.0).contains(n));
    number.ok_or_else(|| "must be a number of seconds, at most 86400".into())
}
