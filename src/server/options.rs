//! Translates the node's settings into the options of each layer.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::NodeStateStore;
use a3_storage::SqliteStore;
use a3_types::limits::RESULT_RETENTION_MS;
use a3_types::memory::MemoryPlan;
use a3_types::{FeatureLevel, WarningCause};

use super::ServeError;
use super::security::{self, SecurityFiles};
use crate::config::{Config, Durability};
use crate::security::{ClusterCa, MemberTls, RestTls};
use crate::system::{SystemClock, host_name};
use crate::{http, mesh};

/// Once the write-ahead log reaches this size, it is fully checkpointed before the next commit.
const WAL_BYTES_MAX: u64 = 256 * 1024 * 1024;

pub(super) fn storage_options(config: &Config, memory: MemoryPlan) -> a3_storage::Options {
    a3_storage::Options {
        data_dir: config.data_dir.clone(),
        node: config.node,
        durability: match config.durability {
            Durability::Full => a3_storage::SyncMode::Full,
            Durability::Normal => a3_storage::SyncMode::Normal,
        },
        hint_bytes_max: config.hint_bytes_max,
        cache_bytes_max: memory.cache_bytes as u64,
        memory,
        wal_bytes_max: WAL_BYTES_MAX,
        watermarks: config.watermarks.clone(),
    }
}

pub(super) fn node_options(
    config: &Config,
    memory: MemoryPlan,
    store: &SqliteStore,
) -> a3_node::Options {
    a3_node::Options {
        seeds: config.seeds.clone(),
        cluster_size: config.cluster_size,
        rf: config.replication_factor,
        zone: config.zone.clone(),
        weight: config.weight,
        mesh_address: config.mesh_address(),
        http_address: config.http_address(),
        gossip_interval: config.gossip_interval,
        clock_skew_max: config.clock_skew_max,
        hint_window: config.hint_window,
        anti_entropy_interval: config.anti_entropy_interval,
        needs_tokens: config.cluster_ca.is_some(),
        gc_grace: config.gc_grace,
        results_kept: Duration::from_millis(RESULT_RETENTION_MS),
        drain_time: config.drain_time,
        features: FeatureLevel::SUPPORTED,
        features_max: config.features_max,
        prefix_rules: config.prefix_rules_hash(),
        startup_warnings: [store.startup_warnings(), &weakening_settings(config)].concat(),
        memory,
    }
}

/// Returns a warning for each setting that weakens a promise. A cluster without a CA makes no
/// promise about who can access it.
fn weakening_settings(config: &Config) -> Vec<WarningCause> {
    let is_secured = config.cluster_ca.is_some();
    let settings = [
        (WarningCause::HttpInsecure, is_secured && config.http_insecure),
        (WarningCause::MeshInsecure, is_secured && config.mesh_insecure),
        (WarningCause::DurabilityNormal, config.durability == Durability::Normal),
    ];
    settings.into_iter().filter_map(|(cause, is_set)| is_set.then_some(cause)).collect()
}

pub(super) fn mesh_options(
    config: &Config,
    memory: MemoryPlan,
    ca: Option<&ClusterCa>,
    store: &SqliteStore,
) -> Result<mesh::Options, ServeError> {
    let instance = store.identity().instance;
    let tls = ca.map(|ca| MemberTls::new(ca, instance, config.mesh_insecure)).transpose();
    let tls =
        tls.map_err(|error| ServeError::Security(security::describe_ca_error(config, &error)))?;

    Ok(mesh::Options {
        tls: tls.map(Arc::new),
        bytes_in_flight_max: memory.sending_bytes,
        arriving_bytes_max: memory.arriving_bytes,
        read_values: store.read_value_pool(),
        ..mesh::Options::default()
    })
}

pub(super) fn http_options(
    config: &Config,
    memory: MemoryPlan,
    files_max: u64,
    SecurityFiles { ca, certificate }: SecurityFiles,
) -> http::Options {
    // Clients may use three quarters of the open-file limit. Peers and the database need the rest.
    let connections_max =
        usize::try_from(files_max / 4 * 3).unwrap_or(usize::MAX).min(memory.connections);
    let own_names = vec![config.advertise.clone(), host_name()];
    let names = [&*config.http_hosts, &*own_names].concat();

    http::Options {
        connections_max,
        memory,
        value_bytes_max: config.value_bytes_max,
        value_limits: config.value_limits.clone(),
        default_ttls: config.default_ttls.clone(),
        request_timeout: config.request_timeout,
        cors_origins: config.cors_origins.clone(),
        hosts: http_hosts(config),
        own_names,
        tokens: ca.as_ref().map(|ca| ca.token_signer().clone()),
        tls: ca.map(|ca| Arc::new(RestTls::new(ca, &names, certificate, Arc::new(SystemClock)))),
        allows_plain: config.http_insecure,
        ..http::Options::default()
    }
}

/// Returns the host names that the REST API is restricted to, if any.
///
/// In a container, often only the REST API listens on a non-loopback address. A web page opened on
/// the host could then reach the published port through DNS rebinding, unless there is an
/// allowlist.
fn http_hosts(config: &Config) -> Vec<String> {
    let is_published = config.bind.is_loopback() && !config.http_bind.is_loopback();
    if is_published && config.http_hosts.is_empty() {
        return vec!["localhost".to_owned()];
    }
    config.http_hosts.clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSources, RawConfig, validate};

    #[test]
    fn published_rest_port_is_restricted_to_known_names() {
        let hosts = |settings: &[(&str, &str)]| {
            let owned = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
            let environment = settings.iter().chain(&[("HTTP_OPEN", "true")]).map(owned).collect();
            let sources = ConfigSources { environment, ..ConfigSources::default() };
            http_hosts(&validate(&RawConfig::gather(&sources).unwrap()).unwrap())
        };

        assert_eq!(hosts(&[]), [""; 0]);
        assert_eq!(hosts(&[("HTTP_BIND_ADDR", "0.0.0.0")]), ["localhost"]);
        assert_eq!(hosts(&[("HTTP_BIND_ADDR", "::"), ("HTTP_HOSTS", "a.example")]), ["a.example"]);
    }

    #[test]
    fn clients_leave_open_files_for_peers_and_the_database() {
        let config = validate(&RawConfig::gather(&ConfigSources::default()).unwrap()).unwrap();
        let connections = |files| {
            http_options(&config, MemoryPlan::LARGEST, files, SecurityFiles::default())
                .connections_max
        };
        assert_eq!([1024, 4096, 65_536, u64::MAX].map(connections), [768, 3072, 12_288, 12_288]);
    }
}
