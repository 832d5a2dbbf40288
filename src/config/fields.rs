//! The checked settings: a field for each, and how it is read.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use a3_protocol::topology::bootstrap::JoinMode;
use a3_types::{Features, NodeNum, PrefixRules, Ttl};

use super::reader::{SettingReader, narrow};
use super::table;

/// The guarantee for acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// An acknowledged write is on disk.
    Full,
    /// An acknowledged write survives a crash of the process, but not a power failure.
    Normal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Text on a terminal, JSON elsewhere.
    Auto,
    Text,
    Json,
}

/// All settings, checked. The [table](table::TABLE) describes each of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub node: NodeNum,
    pub http_port: u16,
    pub grpc_port: u16,
    /// The address of the mesh.
    pub bind: IpAddr,
    /// The address of REST.
    pub http_bind: IpAddr,
    /// IP address or DNS name, without a port.
    pub advertise: String,
    /// The file with the cluster's CA. Without one, the mesh has no TLS.
    pub cluster_ca: Option<PathBuf>,
    /// Whether peers without TLS may join the mesh, on an address other than loopback.
    pub mesh_insecure: bool,
    /// Whether clients may use REST without TLS and without a token, in spite of a `cluster_ca`.
    pub http_insecure: bool,
    /// The files of a certificate for REST. Both are set or neither, and only with a `cluster_ca`.
    pub tls_cert: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    /// Each is `host:port`. Empty for a node that bootstraps a cluster of its own.
    pub seeds: Vec<String>,
    /// How this node joins the cluster if it is not a member yet. The command or the host name
    /// decides this.
    pub place: JoinMode,
    /// Whether a node that has left stays idle, and joins again at its next start.
    pub rejoin: bool,
    pub drain_time: Duration,
    /// 1 to [`REPLICATION_FACTOR_MAX`](a3_types::limits::REPLICATION_FACTOR_MAX).
    pub replication_factor: u8,
    /// 1 to [`MEMBERS_MAX`](a3_types::limits::MEMBERS_MAX).
    pub cluster_size: u16,
    pub features_max: Option<Features>,
    pub data_dir: PathBuf,
    pub debug_log: bool,
    pub durability: Durability,
    pub gossip_interval: Duration,
    pub hint_window: Duration,
    pub gc_grace: Duration,
    /// Time between two anti-entropy rounds.
    pub anti_entropy_interval: Duration,
    pub hint_bytes_max: u64,
    /// `None`: the node asks the system at its start.
    pub memory_bytes_max: Option<u64>,
    /// `None`: a part of the memory.
    pub cache_bytes_max: Option<u64>,
    /// At most [`VALUE_BYTES_CEILING`](a3_types::limits::VALUE_BYTES_CEILING).
    pub value_bytes_max: usize,
    pub value_limits: PrefixRules<usize>,
    /// In percent, from 1 to 100.
    pub watermarks: PrefixRules<u8>,
    pub default_ttls: PrefixRules<Option<Ttl>>,
    pub clock_skew_max: Duration,
    pub request_timeout: Duration,
    /// Empty if CORS is off.
    pub cors_origins: Vec<String>,
    /// Host names that clients may use for this node, in addition to the built-in ones.
    pub http_hosts: Vec<String>,
    pub zone: Option<String>,
    /// 0 to [`WEIGHT_MAX`](a3_types::limits::WEIGHT_MAX).
    pub weight: u32,
    /// The syntax is that of `tracing_subscriber`'s `EnvFilter`.
    pub log_filter: String,
    pub log_format: LogFormat,
    /// Combinations that are valid but probably a mistake. Each is one sentence, logged at the
    /// start.
    pub warnings: Vec<String>,
}

impl Config {
    /// Returns a hash of the rules by prefix, which does not depend on their order or their units.
    pub fn prefix_rules_hash(&self) -> u64 {
        let ttls = self.default_ttls.0.iter().map(|(prefix, ttl)| (prefix, ttl.map(Ttl::ms)));
        let rules = serde_json::json!([ttls.collect::<Vec<_>>(), self.value_limits.0]);
        // Without watermarks, the hash is that of release 0.3.0.
        let rules = if self.watermarks.0.is_empty() {
            rules
        } else {
            serde_json::json!([rules, self.watermarks.0])
        };
        xxhash_rust::xxh3::xxh3_64(rules.to_string().as_bytes())
    }

    /// Returns the address on which REST listens.
    pub fn http_listen(&self) -> SocketAddr {
        SocketAddr::new(self.http_bind, self.http_port)
    }

    /// Returns the address on which the mesh listens.
    pub fn mesh_listen(&self) -> SocketAddr {
        SocketAddr::new(self.bind, self.grpc_port)
    }

    /// Returns the `host:port` at which clients reach this node.
    pub fn http_address(&self) -> String {
        join(&self.advertise, self.http_port)
    }

    /// Returns the `host:port` at which peers reach this node.
    pub fn mesh_address(&self) -> String {
        join(&self.advertise, self.grpc_port)
    }
}

impl SettingReader<'_> {
    /// Reads all settings. Rules between settings are checked afterwards.
    pub(super) fn config(&mut self) -> Config {
        let seeds = self.list(&table::SEEDS);
        let of_host = self.node_of_host();
        let node = of_host.unwrap_or_else(|| self.node(&seeds));
        // Nodes with hosts of their own share one service, which has one port.
        let port_number = if of_host.is_some() { 1 } else { node };
        let cluster_size = narrow(self.number(&table::CLUSTER_SIZE));
        let bind = self.ip(&table::BIND_ADDR).unwrap_or(Ipv4Addr::LOCALHOST.into());
        let advertise = self.text(&table::ADVERTISE_ADDR).unwrap_or_else(|| bind.to_string());
        // This setting has no effect except a warning, but an invalid value is still rejected.
        self.value(&table::GOSSIP_PORT);
        Config {
            node: NodeNum(node),
            http_port: self.port(&table::HTTP_PORT, 8000, port_number),
            grpc_port: self.port(&table::GRPC_PORT, 50_050, port_number),
            bind,
            http_bind: self.ip(&table::HTTP_BIND_ADDR).unwrap_or(bind),
            advertise,
            cluster_ca: self.text(&table::CLUSTER_CA).map(PathBuf::from),
            mesh_insecure: self.switch(&table::MESH_INSECURE),
            http_insecure: self.switch(&table::HTTP_INSECURE),
            tls_cert: self.text(&table::TLS_CERT).map(PathBuf::from),
            tls_key: self.text(&table::TLS_KEY).map(PathBuf::from),
            seeds,
            place: match of_host {
                // Otherwise new hosts could bootstrap a second cluster while the first are down.
                Some(node) if node > cluster_size => JoinMode::Later,
                _ => JoinMode::Any,
            },
            features_max: self.stated_number(&table::FEATURE_LEVEL_MAX).map(narrow).map(Features),
            rejoin: self.switch(&table::REJOIN),
            drain_time: self.duration(&table::DRAIN_TIME),
            replication_factor: narrow(self.number(&table::REPLICATION_FACTOR)),
            cluster_size,
            data_dir: self
                .text(&table::DATA_DIR)
                .map_or_else(|| format!("data/node{node}").into(), PathBuf::from),
            debug_log: self.switch(&table::DEBUG_LOG),
            durability: match self.text(&table::DURABILITY).as_deref() {
                Some("normal") => Durability::Normal,
                _ => Durability::Full,
            },
            gossip_interval: self.duration(&table::GOSSIP_INTERVAL),
            hint_window: self.duration(&table::HINT_WINDOW),
            gc_grace: self.duration(&table::GC_GRACE),
            anti_entropy_interval: self.duration(&table::ANTI_ENTROPY_INTERVAL),
            hint_bytes_max: self.number(&table::HINT_BYTES_MAX),
            memory_bytes_max: self.stated_number(&table::MEMORY_BYTES_MAX),
            cache_bytes_max: self.stated_number(&table::CACHE_BYTES_MAX),
            value_bytes_max: narrow(self.number(&table::VALUE_BYTES_MAX)),
            value_limits: self.sizes(&table::PREFIX_BYTES_MAX),
            watermarks: self.percentages(&table::PREFIX_DISK_MAX),
            default_ttls: self.ttls(&table::DEFAULT_TTL),
            clock_skew_max: self.duration(&table::CLOCK_SKEW_MAX),
            request_timeout: self.duration(&table::REQUEST_TIMEOUT),
            cors_origins: self.list(&table::CORS_ORIGINS),
            http_hosts: self.list(&table::HTTP_HOSTS),
            zone: self.text(&table::ZONE).filter(|zone| !zone.is_empty()),
            weight: narrow(self.number(&table::WEIGHT)),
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
fn join(host: &str, port: u16) -> String {
    match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}
