//! Defines [`Config`], which holds the validated settings, and reads each of its fields.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use a3_protocol::topology::bootstrap::JoinMode;
use a3_types::{FeatureLevel, NodeNum, PrefixRules, Ttl};

use super::reader::{SettingReader, narrow_integer};
use super::table;

/// Which failures an acknowledged write must survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// An acknowledged write is on disk.
    Full,
    /// An acknowledged write survives a crash of the process, but not a power failure.
    Normal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Uses text if stderr is a terminal, and JSON otherwise.
    Auto,
    Text,
    Json,
}

/// The validated settings. The [table](table::TABLE) describes each of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub node: NodeNum,
    pub http_port: u16,
    pub grpc_port: u16,
    /// The address that the mesh listens on.
    pub bind: IpAddr,
    /// The address that the REST API listens on.
    pub http_bind: IpAddr,
    /// The IP address or DNS name, without a port, at which clients and peers reach this node.
    pub advertise: String,
    /// The path to the cluster CA file. If unset, the mesh runs without TLS.
    pub cluster_ca: Option<PathBuf>,
    /// Whether the mesh may run without TLS on a non-loopback address.
    pub mesh_insecure: bool,
    /// Whether REST may listen on a non-loopback address without `cluster_ca`.
    pub http_open: bool,
    /// Whether clients may connect without TLS or a token even though `cluster_ca` is set.
    pub http_insecure: bool,
    /// The operator's HTTPS certificate. Requires both `tls_key` and `cluster_ca`.
    pub tls_cert: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    /// Mesh addresses as `host:port`. If empty, the node bootstraps a single-node cluster.
    pub seeds: Vec<String>,
    /// How this node joins the cluster if it is not a member yet. The mode is chosen by the
    /// subcommand (`a3 serve`, `a3 join` or `a3 replace`), or by `NODE_NUM=hostname`.
    pub place: JoinMode,
    /// If true, a node that has left the cluster stays idle instead of exiting, and rejoins the
    /// next time it starts.
    pub rejoin: bool,
    pub drain_time: Duration,
    /// The number of replicas per key in a new cluster, from 1 to
    /// [`REPLICATION_FACTOR_MAX`](a3_types::limits::REPLICATION_FACTOR_MAX).
    pub replication_factor: u8,
    /// The number of nodes that bootstrap the cluster together, from 1 to
    /// [`MEMBERS_MAX`](a3_types::limits::MEMBERS_MAX).
    pub cluster_size: u16,
    pub features_max: Option<FeatureLevel>,
    pub data_dir: PathBuf,
    pub debug_log: bool,
    pub durability: Durability,
    pub gossip_interval: Duration,
    pub hint_window: Duration,
    pub gc_grace: Duration,
    pub anti_entropy_interval: Duration,
    pub hint_bytes_max: u64,
    /// If `None`, the budget is derived from the available memory at startup.
    pub memory_bytes_max: Option<u64>,
    /// If `None`, the cache gets a fixed share of the memory budget.
    pub cache_bytes_max: Option<u64>,
    /// The size of the largest value that a client may write. It cannot exceed
    /// [`VALUE_BYTES_CEILING`](a3_types::limits::VALUE_BYTES_CEILING).
    pub value_bytes_max: usize,
    pub value_limits: PrefixRules<usize>,
    /// Per-prefix disk usage limits, as percentages from 1 to 100.
    pub watermarks: PrefixRules<u8>,
    pub default_ttls: PrefixRules<Option<Ttl>>,
    pub clock_skew_max: Duration,
    pub request_timeout: Duration,
    /// Empty if CORS is off.
    pub cors_origins: Vec<String>,
    /// Host names that clients may use for this node, in addition to the built-in ones.
    pub http_hosts: Vec<String>,
    pub zone: Option<String>,
    /// This node's initial share of the slots relative to the other members, from 0 to
    /// [`WEIGHT_MAX`](a3_types::limits::WEIGHT_MAX).
    pub weight: u32,
    /// Uses the syntax of `tracing_subscriber`'s `EnvFilter`.
    pub log_filter: String,
    pub log_format: LogFormat,
    /// Warnings to log at startup, about settings that are valid but probably a mistake.
    pub warnings: Vec<String>,
}

impl Config {
    /// Hashes the per-prefix settings, so that they can be compared across members. The hash does
    /// not depend on the order of the rules or on the units that they use.
    pub(crate) fn prefix_rules_hash(&self) -> u64 {
        let ttls = self.default_ttls.0.iter().map(|(prefix, ttl)| (prefix, ttl.map(Ttl::ms)));
        let rules = serde_json::json!([ttls.collect::<Vec<_>>(), self.value_limits.0]);

        // If `PREFIX_DISK_MAX` is not set, leave it out, so that the hash matches that of earlier
        // releases during an upgrade.
        let rules = if self.watermarks.0.is_empty() {
            rules
        } else {
            serde_json::json!([rules, self.watermarks.0])
        };
        xxhash_rust::xxh3::xxh3_64(rules.to_string().as_bytes())
    }

    /// Returns the address that the REST API listens on.
    pub(crate) fn http_listen(&self) -> SocketAddr {
        SocketAddr::new(self.http_bind, self.http_port)
    }

    /// Returns the address that the mesh listens on.
    pub(crate) fn mesh_listen(&self) -> SocketAddr {
        SocketAddr::new(self.bind, self.grpc_port)
    }

    /// Returns the `host:port` at which clients reach this node.
    pub fn http_address(&self) -> String {
        join_host_port(&self.advertise, self.http_port)
    }

    /// Returns the `host:port` at which peers reach this node.
    pub fn mesh_address(&self) -> String {
        join_host_port(&self.advertise, self.grpc_port)
    }
}

impl SettingReader<'_> {
    /// Reads all settings, without checking for conflicts between them.
    pub(super) fn read_config(&mut self) -> Config {
        let seeds = self.list(&table::SEEDS);
        let node_from_host = self.node_from_host_name();
        let node = node_from_host.unwrap_or_else(|| self.node_number(&seeds));

        // Default ports normally depend on the node number. However, the pods of a StatefulSet sit
        // behind one service, so they must all use the same ports.
        let port_offset = if node_from_host.is_some() { 1 } else { node };
        let cluster_size = narrow_integer(self.number(&table::CLUSTER_SIZE));
        let bind = self.ip(&table::BIND_ADDR).unwrap_or(Ipv4Addr::LOCALHOST.into());
        let advertise = self.text(&table::ADVERTISE_ADDR).unwrap_or_else(|| bind.to_string());

        // Setting `GOSSIP_PORT` only triggers a warning, but we still reject an invalid value.
        self.value(&table::GOSSIP_PORT);

        Config {
            node: NodeNum(node),
            http_port: self.port(&table::HTTP_PORT, 8000, port_offset),
            grpc_port: self.port(&table::GRPC_PORT, 50_050, port_offset),
            bind,
            http_bind: self.ip(&table::HTTP_BIND_ADDR).unwrap_or(bind),
            advertise,
            cluster_ca: self.text(&table::CLUSTER_CA).map(PathBuf::from),
            mesh_insecure: self.boolean(&table::MESH_INSECURE),
            http_open: self.boolean(&table::HTTP_OPEN),
            http_insecure: self.boolean(&table::HTTP_INSECURE),
            tls_cert: self.text(&table::TLS_CERT).map(PathBuf::from),
            tls_key: self.text(&table::TLS_KEY).map(PathBuf::from),
            seeds,
            place: match node_from_host {
                // A node whose number exceeds `CLUSTER_SIZE` must join an existing cluster.
                // Otherwise, such nodes could form a second cluster while the original nodes are
                // down.
                Some(node) if node > cluster_size => JoinMode::JoinOnly,
                _ => JoinMode::Any,
            },
            features_max: self
                .optional_number(&table::FEATURE_LEVEL_MAX)
                .map(narrow_integer)
                .map(FeatureLevel),
            rejoin: self.boolean(&table::REJOIN),
            drain_time: self.duration(&table::DRAIN_TIME),
            replication_factor: narrow_integer(self.number(&table::REPLICATION_FACTOR)),
            cluster_size,
            data_dir: self
                .text(&table::DATA_DIR)
                .map_or_else(|| format!("data/node{node}").into(), PathBuf::from),
            debug_log: self.boolean(&table::DEBUG_LOG),
            durability: match self.text(&table::DURABILITY).as_deref() {
                Some("normal") => Durability::Normal,
                _ => Durability::Full,
            },
            gossip_interval: self.duration(&table::GOSSIP_INTERVAL),
            hint_window: self.duration(&table::HINT_WINDOW),
            gc_grace: self.duration(&table::GC_GRACE),
            anti_entropy_interval: self.duration(&table::ANTI_ENTROPY_INTERVAL),
            hint_bytes_max: self.number(&table::HINT_BYTES_MAX),
            memory_bytes_max: self.optional_number(&table::MEMORY_BYTES_MAX),
            cache_bytes_max: self.optional_number(&table::CACHE_BYTES_MAX),
            value_bytes_max: narrow_integer(self.number(&table::VALUE_BYTES_MAX)),
            value_limits: self.size_rules(&table::PREFIX_BYTES_MAX),
            watermarks: self.percent_rules(&table::PREFIX_DISK_MAX),
            default_ttls: self.ttl_rules(&table::DEFAULT_TTL),
            clock_skew_max: self.duration(&table::CLOCK_SKEW_MAX),
            request_timeout: self.duration(&table::REQUEST_TIMEOUT),
            cors_origins: self.list(&table::CORS_ORIGINS),
            http_hosts: self.list(&table::HTTP_HOSTS),
            zone: self.text(&table::ZONE).filter(|zone| !zone.is_empty()),
            weight: narrow_integer(self.number(&table::WEIGHT)),
            log_filter: self.text(&table::LOG_FILTER).unwrap_or_default(),
            log_format: match self.text(&table::LOG_FORMAT).as_deref() {
                Some("json") => LogFormat::Json,
                Some("text") => LogFormat::Text,
                _ => LogFormat::Auto,
            },
            warnings: Vec::new(),
        }
    }
}

/// Returns `host:port`, with an IPv6 address in brackets.
fn join_host_port(host: &str, port: u16) -> String {
    match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}
