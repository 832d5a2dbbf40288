//! A node's configuration.

use std::time::Duration;

use a3_types::memory::MemoryPlan;
use a3_types::{FeatureLevel, WarningCause};

#[derive(Clone, Debug)]
pub struct Options {
    /// The mesh addresses (`host:port`) of some members. Without seeds, the node bootstraps a
    /// cluster on its own.
    pub seeds: Vec<String>,
    /// Number of instances that bootstrap the cluster together.
    pub cluster_size: u16,
    /// The replication factor. It is used only when the cluster is bootstrapped.
    pub rf: u8,
    /// This node's failure zone. A key's replicas are spread across zones.
    pub zone: Option<String>,
    /// This node's share of the slots, relative to the other members' weights.
    pub weight: u32,
    /// The address (`host:port`) at which peers reach this node.
    pub mesh_address: String,
    /// The address at which clients reach this node.
    pub http_address: String,
    /// Interval between gossip probes of a member. A crash is detected within about eight
    /// intervals.
    pub gossip_interval: Duration,
    /// Timestamps further ahead of the clock than this are rejected.
    pub clock_skew_max: Duration,
    /// Hints older than this are dropped, unless they counted toward a write's quorum.
    pub hint_window: Duration,
    /// Interval between anti-entropy rounds with each peer.
    pub anti_entropy_interval: Duration,
    /// Whether clients need access tokens. If so, the node maintains the token list.
    pub needs_tokens: bool,
    /// Grace period: tombstones are kept at least this long.
    pub gc_grace: Duration,
    /// The result of a request with an `Idempotency-Key` is kept at least this long.
    pub results_kept: Duration,
    /// How long the node keeps serving after reporting itself not ready, before it stops or leaves.
    pub drain_time: Duration,
    /// The feature level that this node's binary supports.
    pub features: FeatureLevel,
    /// If set, this node prevents the cluster from upgrading beyond this feature level.
    pub features_max: Option<FeatureLevel>,
    /// A hash of this node's prefix rules. Members exchange it to detect mismatched configurations.
    pub prefix_rules: u64,
    /// The warnings about this node's settings and data directory.
    pub startup_warnings: Vec<WarningCause>,
    pub memory: MemoryPlan,
}

impl Options {
    /// Returns the defaults that all tests share: a node that bootstraps a cluster alone.
    pub fn for_tests() -> Self {
        Self {
            seeds: Vec::new(),
            cluster_size: 1,
            rf: 2,
            zone: None,
            weight: 1,
            mesh_address: "127.0.0.1:50051".into(),
            http_address: "127.0.0.1:8001".into(),
            gossip_interval: Duration::from_secs(1),
            clock_skew_max: Duration::from_secs(300),
            hint_window: Duration::from_secs(3 * 3600),
            anti_entropy_interval: Duration::from_secs(30),
            needs_tokens: false,
            gc_grace: Duration::from_secs(86_400),
            features: FeatureLevel::SUPPORTED,
            results_kept: Duration::from_secs(600),
            drain_time: Duration::ZERO,
            features_max: None,
            prefix_rules: 0,
            startup_warnings: Vec::new(),
            memory: MemoryPlan::LARGEST,
        }
    }

    /// Returns the highest feature level that this node allows the cluster to use.
    pub(crate) fn features_offered(&self) -> FeatureLevel {
        self.features.at_most(self.features_max)
    }
}
