//! Installs the Prometheus recorder, registers every metric, and samples the node-wide gauges.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_node::Node;
use a3_ports::RecordStore;
use a3_ports::metrics::{self, Gauge, Metric};
use a3_storage::SqliteStore;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use rustix::fs::statvfs;

use super::ServeError;
use super::warning_gauges::WarningGauges;
use crate::{http, mesh};

/// The interval at which gauges are read and the metrics recorder does its upkeep.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const VERSION: &str = env!("CARGO_PKG_VERSION");
const SLOT_HEALTH_LABELS: [&str; 4] = ["full", "quorum", "stood_in", "lost"];

/// The number of dropped log lines. This is a static because logging starts before the metrics
/// recorder is installed.
pub(super) static LOG_LINES_DROPPED: AtomicU64 = AtomicU64::new(0);

metrics::table! {
    READY: Gauge = "a3_node_ready", "Whether the node is ready for clients (1) or not (0).";
    EPOCH: Gauge = "a3_topology_epoch",
        "Epoch of this node's current topology; 0 before it has one.";
    SLOTS: Gauge = "a3_ring_slots",
        "Number of slots, by how many of their home replicas are reachable: all (`full`), \
         a majority (`quorum`), enough for a quorum only with the slot's fallback (`stood_in`), \
         or too few for a quorum (`lost`), although the level `one` may still work.",
        health: &SLOT_HEALTH_LABELS;
    SLOTS_OWNED: Gauge = "a3_ring_slots_owned",
        "Number of slots for which this node is a home replica.";
    STORE_KEYS: Gauge = "a3_store_keys", "Number of live keys on this node.";
    STORE_TOMBSTONES: Gauge = "a3_store_tombstones", "Number of tombstones on this node.";
    STORE_BYTES: Gauge = "a3_store_bytes", "Size of the keys and values on this node, in bytes.";
    STORE_FILE: Gauge = "a3_store_file_bytes", "Disk space used by the database file, in bytes.";
    STORE_WAL: Gauge = "a3_store_wal_bytes", "Size of the write-ahead log, in bytes.";
    STORE_DISK_FREE: Gauge = "a3_store_disk_free_bytes",
        "Free disk space in the data directory, in bytes.";
    CLOCK: Gauge = "a3_clock_time_seconds",
        "Unix time on this node's clock. Subtract a timestamp of the node from it to get an age.";
    LOG_DROPPED: Counter = "a3_log_lines_dropped_total",
        "Number of log lines dropped because stderr was blocked or not writable.";
    BUILD: Gauge = "a3_build_info",
        "Always 1. The label contains the binary's version.", version: &[VERSION];
}

/// The metric definitions from every layer.
const METRIC_DEFINITIONS: [&[&[Metric]]; 5] = [
    &[METRICS, super::security::METRICS, super::warning_gauges::METRICS],
    http::METRIC_TABLES,
    a3_node::METRIC_TABLES,
    mesh::METRIC_TABLES,
    a3_storage::METRIC_TABLES,
];

pub(super) fn all_metrics() -> impl Iterator<Item = Metric> {
    METRIC_DEFINITIONS.into_iter().flatten().copied().flatten().copied()
}

pub(super) fn install() -> Result<PrometheusHandle, ServeError> {
    let install_error =
        |e: &dyn std::fmt::Display| ServeError::Install(format!("the metrics recorder: {e}"));

    let mut builder = PrometheusBuilder::new();
    for (suffix, buckets) in metrics::HISTOGRAM_BUCKETS {
        let names = Matcher::Suffix(suffix.to_owned());
        builder = builder.set_buckets_for_metric(names, buckets).map_err(|e| install_error(&e))?;
    }
    let handle = builder.install_recorder().map_err(|e| install_error(&e))?;

    for metric in all_metrics() {
        metrics::register(metric);
    }
    metrics::gauge(BUILD, &[("version", VERSION)]).set(1.0);
    Ok(handle)
}

pub(super) fn metrics_renderer(recorder: PrometheusHandle, node: Arc<Node>) -> http::RenderMetrics {
    Arc::new(move || {
        metrics::gauge(CLOCK, &[]).set(node.wall_ms() as f64 / 1000.0);
        let text = recorder.render();
        let Some(cluster) = node.cluster() else { return text };
        let members: Vec<String> = cluster.members.iter().map(|m| m.node.to_string()).collect();
        metrics::remove_departed_nodes(&text, |name| members.iter().any(|member| member == name))
    })
}

/// Periodically samples the gauges and runs the recorder's upkeep. Without the upkeep, histograms
/// would grow without bound on a node that is never scraped.
pub(super) async fn run_upkeep(
    recorder: PrometheusHandle,
    node: Arc<Node>,
    store: Arc<SqliteStore>,
    data_dir: PathBuf,
) {
    let gauges = NodeGauges::new();
    let warnings = WarningGauges::new();
    let process = metrics_process::Collector::default();
    process.describe();

    let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        gauges.sample(&node, &store);
        warnings.sample(&node);
        if let Ok(disk) = statvfs(&data_dir) {
            gauges.disk_free.set(disk.f_bavail as f64 * disk.f_frsize as f64);
        }

        metrics::counter(LOG_DROPPED, &[]).absolute(LOG_LINES_DROPPED.load(Ordering::Relaxed));
        process.collect();
        recorder.run_upkeep();
    }
}

/// Gauges that describe the store and the ring.
struct NodeGauges {
    keys: Gauge,
    tombstones: Gauge,
    bytes: Gauge,
    file_bytes: Gauge,
    wal_bytes: Gauge,
    disk_free: Gauge,
    epoch: Gauge,
    slots: [Gauge; SLOT_HEALTH_LABELS.len()],
    owned_slots: Gauge,
    ready: Gauge,
}

impl NodeGauges {
    fn new() -> Self {
        let unlabeled = |metric| metrics::gauge(metric, &[]);
        Self {
            keys: unlabeled(STORE_KEYS),
            tombstones: unlabeled(STORE_TOMBSTONES),
            bytes: unlabeled(STORE_BYTES),
            file_bytes: unlabeled(STORE_FILE),
            wal_bytes: unlabeled(STORE_WAL),
            disk_free: unlabeled(STORE_DISK_FREE),
            epoch: unlabeled(EPOCH),
            slots: SLOT_HEALTH_LABELS.map(|health| metrics::gauge(SLOTS, &[("health", health)])),
            owned_slots: unlabeled(SLOTS_OWNED),
            ready: unlabeled(READY),
        }
    }

    fn sample(&self, node: &Node, store: &SqliteStore) {
        let totals = store.totals();
        self.keys.set(totals.keys as f64);
        self.tombstones.set(totals.tombstones as f64);
        self.bytes.set(totals.bytes as f64);
        self.file_bytes.set(totals.file_bytes as f64);
        self.wal_bytes.set(totals.wal_bytes as f64);
        self.ready.set(f64::from(u8::from(node.readiness().ready)));

        let Some((cluster, health)) = node.cluster().zip(node.health()) else { return };
        self.epoch.set(cluster.epoch.0 as f64);

        let quorum = health.slots_at_quorum - health.slots_full;
        let sloppy_quorum = health.slots_total - health.slots_at_quorum - health.slots_unavailable;
        let counts = [health.slots_full, quorum, sloppy_quorum, health.slots_unavailable];
        for (gauge, slots) in self.slots.iter().zip(counts) {
            gauge.set(slots as f64);
        }

        let me = cluster.members.iter().find(|m| m.node == cluster.asked);
        self.owned_slots.set(me.map_or(0, |m| m.slots) as f64);
    }
}
