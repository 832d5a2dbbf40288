//! The table of settings. Flags, help text, environment variables, file keys, range checks and the
//! output of `a3 config` are all generated from it.

use std::time::Duration;

use a3_types::limits::{
    MEMBERS_MAX, REPLICATION_FACTOR_MAX, VALUE_BYTES_CEILING, WEIGHT_MAX, ZONE_BYTES_MAX,
};
use a3_types::memory::MEMORY_BYTES_MIN;
use a3_types::units::{format_bytes, format_duration};

/// The type of value that a setting accepts. All ranges are inclusive. Lists are comma-separated,
/// may be empty, and can also be written as arrays in the settings file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    Number {
        min: u64,
        max: u64,
    },
    /// `true` or `false`. Passing the flag without a value means `true`.
    Switch,
    /// One of a fixed set of keywords.
    Choice(&'static [&'static str]),
    /// A number with a unit, such as `500ms` or `7d`.
    Duration {
        min_ms: u64,
        max_ms: u64,
    },
    /// A number of bytes, with or without a unit.
    Bytes {
        min: u64,
        max: u64,
    },
    /// An IP address to listen on.
    IpAddress,
    /// An IP address or a DNS name.
    Host,
    /// A list of DNS names.
    Hosts,
    /// A list of `host:port` addresses.
    Addresses,
    /// A list of web origins, such as `https://app.example`.
    Origins,
    /// A list of `prefix=duration` or `prefix=none` rules.
    TtlRules,
    /// A list of `prefix=size` rules.
    SizeRules,
    /// A list of rules such as `prefix=80%`.
    PercentRules,
    Path,
    /// Levels and `target=level` pairs, in the syntax of `tracing_subscriber`'s `EnvFilter`.
    LogFilter,
    /// Any text without control characters, up to `bytes_max` bytes. May be empty.
    Text {
        bytes_max: usize,
    },
}

impl SettingKind {
    pub(super) fn is_list(self) -> bool {
        matches!(
            self,
            SettingKind::Addresses
                | SettingKind::Origins
                | SettingKind::Hosts
                | SettingKind::TtlRules
                | SettingKind::SizeRules
                | SettingKind::PercentRules
        )
    }

    /// Describes the valid values, in a phrase that can follow "must be" in an error message.
    pub(crate) fn describe_values(self) -> String {
        let text = match self {
            SettingKind::Number { min, max } => {
                return format!("a whole number from {min} to {max}");
            }
            SettingKind::Choice(words) => return words.join(" or "),
            SettingKind::Duration { min_ms, max_ms } => {
                let min = format_duration(Duration::from_millis(min_ms));
                let max = format_duration(Duration::from_millis(max_ms));
                return format!("a duration with a unit, such as 30s, from {min} to {max}");
            }
            SettingKind::Bytes { min, max } => {
                return format!("a size from {} to {}", format_bytes(min), format_bytes(max));
            }
            SettingKind::Text { bytes_max } => {
                return format!("text of at most {bytes_max} bytes without control characters");
            }
            SettingKind::Switch => "true or false",
            SettingKind::IpAddress => "an IP address",
            SettingKind::Host => "an IP address or a DNS name, without a port",
            SettingKind::Hosts => {
                "DNS names in ASCII (Punycode) without ports, separated by commas"
            }
            SettingKind::Addresses => "host:port addresses, separated by commas",
            SettingKind::Origins => {
                "origins such as https://host or http://host:port, separated by commas"
            }
            SettingKind::TtlRules => {
                "up to 64 rules such as cache/=7d or cache/keep/=none, separated by commas, with \
                 no duplicate prefixes"
            }
            SettingKind::SizeRules => {
                "up to 64 rules such as cache/=16MiB, separated by commas, with unique prefixes \
                 and sizes up to 64MiB"
            }
            SettingKind::PercentRules => {
                "up to 64 rules such as cache/=80%, separated by commas, with unique prefixes \
                 and limits from 1% to 100%"
            }
            SettingKind::Path => "a path",
            SettingKind::LogFilter => "level or target=level, separated by commas",
        };
        text.to_owned()
    }
}

/// The value to use if a setting is not specified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingDefault {
    Text(&'static str),
    /// The default is computed from other settings. The string describes it in the help text.
    Derived(&'static str),
}

/// The definition of one setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The name of the environment variable, from which the flag and the TOML key are derived.
    pub name: &'static str,
    pub kind: SettingKind,
    pub default: SettingDefault,
    /// The description that users see.
    pub meaning: &'static str,
}

impl Setting {
    /// Returns the flag without its dashes, such as `http-port`.
    pub fn flag(&self) -> String {
        self.name.to_ascii_lowercase().replace('_', "-")
    }

    /// Returns the key in the settings file, such as `http_port`.
    pub(crate) fn file_key(&self) -> String {
        self.name.to_ascii_lowercase()
    }

    /// Returns the default as it appears in the help and the documentation.
    pub(crate) fn default_text(&self) -> &'static str {
        match self.default {
            SettingDefault::Text("") => "none",
            SettingDefault::Text(text) | SettingDefault::Derived(text) => text,
        }
    }
}

/// Looks up a setting by the name of its environment variable.
pub(crate) fn find_setting(name: &str) -> Option<&'static Setting> {
    TABLE.iter().find(|s| s.name == name)
}

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const MIB: u64 = 1024 * 1024;
const PORT: SettingKind = SettingKind::Number { min: 1, max: 65_535 };

macro_rules! settings {
    ($($name:ident: $kind:expr, $default:expr, $meaning:literal;)*) => {
        $(pub const $name: Setting = Setting {
            name: stringify!($name), kind: $kind, default: $default, meaning: $meaning,
        };)*
        /// All settings, in the order that `a3 config` prints them.
        pub const TABLE: &[Setting] = &[$($name),*];
    };
}

settings! {
    NODE_NUM: SettingKind::Number { min: 1, max: 65_535 },
        SettingDefault::Derived("1 (required with SEEDS)"),
        "This node's number, which determines its default ports and data directory. If set to the \
         word hostname, the number is derived from the host name (a3-0 is node 1, a3-1 is node 2), \
         and the default ports are those of node 1.";

    HTTP_PORT: PORT, SettingDefault::Derived("8000 + NODE_NUM"),
        "TCP port for the REST API.";

    GRPC_PORT: PORT, SettingDefault::Derived("50050 + NODE_NUM"),
        "TCP port for the mesh, which carries all traffic between nodes, including gossip.";

    GOSSIP_PORT: PORT, SettingDefault::Derived("none"),
        "Not used: gossip runs on GRPC_PORT. If set, the node logs a warning.";

    BIND_ADDR: SettingKind::IpAddress, SettingDefault::Text("127.0.0.1"),
        "IP address that the REST API and the mesh listen on.";

    HTTP_BIND_ADDR: SettingKind::IpAddress, SettingDefault::Derived("BIND_ADDR"),
        "IP address that the REST API listens on. If set, BIND_ADDR applies only to the mesh.";

    ADVERTISE_ADDR: SettingKind::Host, SettingDefault::Derived("BIND_ADDR"),
        "Address at which clients and other nodes reach this node. Required if BIND_ADDR is \
         0.0.0.0 or ::.";

    CLUSTER_CA: SettingKind::Path, SettingDefault::Derived("none"),
        "The cluster's CA file, created by a3 ca new. If set, only nodes with the same file can \
         join, and remote clients must use HTTPS.";

    MESH_INSECURE: SettingKind::Switch, SettingDefault::Text("false"),
        "Allows the mesh to run without TLS on a non-loopback address, and implies HTTP_OPEN. If \
         CLUSTER_CA is set, this setting also admits nodes that do not have the CA yet.";

    HTTP_OPEN: SettingKind::Switch, SettingDefault::Text("false"),
        "Allows the REST API to listen on a non-loopback address without a CA, so that anyone who \
         reaches its port can read and write all data. It has no effect if CLUSTER_CA is set.";

    HTTP_INSECURE: SettingKind::Switch, SettingDefault::Text("false"),
        "Allows REST requests without TLS or an access token even when CLUSTER_CA is set. \
         Without CLUSTER_CA, it lets a node that was secured start with security turned off.";

    TLS_CERT: SettingKind::Path, SettingDefault::Derived("none"),
        "PEM file containing an HTTPS certificate and its chain. The node presents this \
         certificate to clients that connect using a name it covers, and reloads the file when it \
         changes.";

    TLS_KEY: SettingKind::Path, SettingDefault::Derived("none"),
        "PEM file containing the private key for TLS_CERT.";

    SEEDS: SettingKind::Addresses, SettingDefault::Text(""),
        "Comma-separated mesh addresses (host:port) of nodes in the cluster. If a name resolves to \
         several addresses, all are used.";

    REPLICATION_FACTOR: SettingKind::Number { min: 1, max: REPLICATION_FACTOR_MAX as u64 },
        SettingDefault::Text("2"),
        "Number of replicas of each key in a new cluster. Use a3 replication-factor to change it \
         later.";

    CLUSTER_SIZE: SettingKind::Number { min: 1, max: MEMBERS_MAX as u64 },
        SettingDefault::Text("1"),
        "Number of nodes that bootstrap the cluster together.";

    FEATURE_LEVEL_MAX: SettingKind::Number { min: 1, max: 1000 }, SettingDefault::Derived("none"),
        "Caps the cluster's feature level so that nodes can still be downgraded. It does not lower \
         a level that the cluster has already reached.";

    REJOIN: SettingKind::Switch, SettingDefault::Text("false"),
        "If true, a node that has left its cluster stays idle instead of exiting, and joins as a \
         new node the next time it starts. Use this with orchestrators that restart any process \
         that exits.";

    DRAIN_TIME: SettingKind::Duration { min_ms: 0, max_ms: MINUTE }, SettingDefault::Text("0s"),
        "How long a node that is stopping or leaving keeps serving requests after its readiness \
         check starts to fail. This gives load balancers time to move traffic away.";

    DATA_DIR: SettingKind::Path, SettingDefault::Derived("data/node{NODE_NUM}"),
        "Directory that holds the node's database and identity.";

    DEBUG_LOG: SettingKind::Switch, SettingDefault::Text("false"),
        "Logs a line for each write, replication step, acknowledgment, discovered node and hint.";

    DURABILITY: SettingKind::Choice(&["full", "normal"]), SettingDefault::Text("full"),
        "If set to full, writes are synced to disk before they are acknowledged. If set to normal, \
         acknowledged writes survive a process crash but not a power failure.";

    ANTI_ENTROPY_INTERVAL: SettingKind::Duration { min_ms: SECOND, max_ms: DAY },
        SettingDefault::Text("30s"),
        "Time between anti-entropy rounds, with up to 20% random jitter.";

    GOSSIP_INTERVAL: SettingKind::Duration { min_ms: 100, max_ms: MINUTE },
        SettingDefault::Text("1s"),
        "Time between gossip probes.";

    GC_GRACE: SettingKind::Duration { min_ms: SECOND, max_ms: 365 * DAY },
        SettingDefault::Text("24h"),
        "Minimum time to keep a tombstone. It must be longer than the slowest write, or deleted \
         values may reappear.";

    HINT_WINDOW: SettingKind::Duration { min_ms: SECOND, max_ms: 30 * DAY },
        SettingDefault::Text("3h"),
        "How long a hint is kept if no acknowledged write depends on it.";

    HINT_BYTES_MAX: SettingKind::Bytes { min: MIB, max: 16 * 1024 * 1024 * MIB },
        SettingDefault::Text("1GiB"),
        "Maximum total size of the hints on this node.";

    MEMORY_BYTES_MAX: SettingKind::Bytes { min: MEMORY_BYTES_MIN, max: 1024 * 1024 * MIB },
        SettingDefault::Derived("the cgroup limit, or half of physical memory"),
        "Memory budget for this node's connections, queues, caches and buffers. It should be at \
         least eight times the largest value.";

    CACHE_BYTES_MAX: SettingKind::Bytes { min: 0, max: 64 * 1024 * MIB },
        SettingDefault::Derived("MEMORY_BYTES_MAX / 32, at most 32MiB"),
        "Maximum size of the cache of recently read records. Each entry uses 320 bytes plus its \
         key and value. Values above 64 KiB are not cached.";

    VALUE_BYTES_MAX: SettingKind::Bytes { min: 1, max: VALUE_BYTES_CEILING as u64 },
        SettingDefault::Text("1MiB"),
        "Maximum size of a value that a client can write. Existing values above the limit are \
         still kept and repaired.";

    PREFIX_BYTES_MAX: SettingKind::SizeRules, SettingDefault::Text(""),
        "Per-prefix overrides for VALUE_BYTES_MAX, such as cache/=64MiB. The longest matching \
         prefix wins.";

    PREFIX_DISK_MAX: SettingKind::PercentRules, SettingDefault::Text(""),
        "Per-prefix disk usage limits, which reserve space for other keys. For example, cache/=80% \
         rejects new values under cache/ once the disk is 80% full. The longest matching prefix \
         wins.";

    DEFAULT_TTL: SettingKind::TtlRules, SettingDefault::Text(""),
        "Per-prefix default for values written without a TTL, such as cache/=7d,sessions/=30m. The \
         longest matching prefix wins.";

    CLOCK_SKEW_MAX: SettingKind::Duration { min_ms: SECOND, max_ms: DAY },
        SettingDefault::Text("5min"),
        "Maximum difference between this node's clock and the cluster's median clock. Beyond this \
         limit, the node rejects writes.";

    REQUEST_TIMEOUT: SettingKind::Duration { min_ms: 50, max_ms: MINUTE },
        SettingDefault::Text("1s"),
        "Timeout for requests that do not specify ?timeout=. If this setting is 1s or more, a \
         request may wait another 4s for nodes that are slow but alive. Distant members and high \
         size limits extend the timeout. For example, if one prefix allows 64MiB values, a PUT of \
         any key can take 9s to fail.";

    CORS_ORIGINS: SettingKind::Origins, SettingDefault::Text(""),
        "Comma-separated origins that may call the REST API from a browser, such as \
         https://app.example.";

    HTTP_HOSTS: SettingKind::Hosts, SettingDefault::Text(""),
        "Additional DNS names that clients use for this node, separated by commas. If set, \
         requests to any other name are rejected.";

    ZONE: SettingKind::Text { bytes_max: ZONE_BYTES_MAX }, SettingDefault::Text(""),
        "This node's initial zone. Replicas are spread across zones. Use a3 zone to change it \
         later.";

    WEIGHT: SettingKind::Number { min: 0, max: WEIGHT_MAX as u64 }, SettingDefault::Text("1"),
        "This node's initial share of the slots, relative to other members. Use a3 weight to \
         change it later.";

    LOG_FILTER: SettingKind::LogFilter, SettingDefault::Text("info"),
        "Comma-separated log filters, each of which is a level or a target=level pair, as in \
         info,a3_node::repair=debug.";

    LOG_FORMAT: SettingKind::Choice(&["auto", "text", "json"]), SettingDefault::Text("auto"),
        "Log format. If set to auto, the node writes text when logging to a terminal and one JSON \
         object per line otherwise.";
}
