//! Turns raw settings into a [`Config`]. Each setting is validated on its own first, and then
//! checked for conflicts with the others.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use a3_protocol::repair::purge::seal_age_ms;
use a3_protocol::topology::bootstrap::JoinMode;
use a3_types::limits::ADDRESS_BYTES_MAX;
use a3_types::units::format_duration;

use super::raw::{Origin, RawConfig};
use super::reader::SettingReader;
use super::{Config, ConfigError, check_new_directory, table};

/// Validates all settings, individually and in combination.
///
/// # Errors
/// Returns all problems, one sentence each.
pub(crate) fn validate(raw_config: &RawConfig) -> Result<Config, ConfigError> {
    let mut reader = SettingReader { raw_config, problems: Vec::new() };
    let mut config = reader.read_config();

    check_conflicts(&config, &mut reader.problems);
    if let Err(problem) = check_new_directory(&config.data_dir) {
        reader.problems.push(format!("DATA_DIR {} {problem}", config.data_dir.display()));
    }
    if !reader.problems.is_empty() {
        return Err(ConfigError { problems: reader.problems });
    }

    config.warnings = warnings(raw_config, &config);
    Ok(config)
}

/// Reports combinations of settings that cannot work.
fn check_conflicts(config: &Config, problems: &mut Vec<String>) {
    if config.http_port == config.grpc_port {
        problems.push(format!(
            "HTTP_PORT and GRPC_PORT are both {}: set different ports",
            config.http_port
        ));
    }

    if config.mesh_address().len() > ADDRESS_BYTES_MAX {
        problems.push(format!(
            "ADVERTISE_ADDR is too long: the limit is {ADDRESS_BYTES_MAX} bytes, including the port"
        ));
    }

    if config.seeds.is_empty() && (config.rejoin || config.place == JoinMode::JoinOnly) {
        let setting = if config.rejoin { "REJOIN" } else { "NODE_NUM=hostname" };
        problems.push(format!(
            "{setting} requires SEEDS; without it, the node would start a second cluster"
        ));
    }

    match (&config.tls_cert, &config.tls_key, &config.cluster_ca) {
        (Some(_), None, _) | (None, Some(_), _) => problems
            .push("TLS_CERT and TLS_KEY must be set together: set both or neither".to_owned()),
        (Some(_), Some(_), None) => {
            problems.push("TLS_CERT requires CLUSTER_CA: create one with `a3 ca new`".to_owned())
        }
        _ => {}
    }

    check_reachability(config, problems);
    check_exposure(config, problems);
}

/// Reports a port that would give other hosts all data, unless the user has allowed that.
fn check_exposure(config: &Config, problems: &mut Vec<String>) {
    if config.cluster_ca.is_some() || config.mesh_insecure {
        return;
    }

    if !config.bind.is_loopback() {
        problems.push(format!(
            "BIND_ADDR is {} and the mesh has no TLS: create a CA with `a3 ca new`, copy it to \
             every node and set CLUSTER_CA; set MESH_INSECURE=true only if the mesh port is on a \
             trusted network",
            config.bind
        ));
    } else if !config.http_bind.is_loopback() && !config.http_open {
        problems.push(format!(
            "HTTP_BIND_ADDR is {}, so any host that reaches the REST API could read and write all \
             data: create a CA with `a3 ca new` and set CLUSTER_CA; set HTTP_OPEN=true only if no \
             one else can reach the port, as with `docker run -p 127.0.0.1:{port}:{port}`",
            config.http_bind,
            port = config.http_port
        ));
    }
}

/// Reports an advertised address that the node's peers would not be able to reach.
fn check_reachability(config: &Config, problems: &mut Vec<String>) {
    let Config { bind, advertise, .. } = config;
    if advertise.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        problems.push(format!(
            "ADVERTISE_ADDR is {advertise}, which is a wildcard address: set it to the address at \
             which others reach this node"
        ));
    }
    if !is_loopback(advertise) {
        return;
    }

    // Advertising a loopback address only works if the whole cluster runs on this machine.
    if !bind.is_loopback() {
        problems.push(format!(
            "BIND_ADDR is {bind}, but ADVERTISE_ADDR is {advertise}, which other machines cannot \
             reach: set it to this machine's address"
        ));
    } else if let Some(seed) = config.seeds.iter().find(|seed| is_remote(seed)) {
        problems.push(format!(
            "SEEDS includes another machine ({seed}), but ADVERTISE_ADDR is {advertise}, which \
             other machines cannot reach: set BIND_ADDR=0.0.0.0 and ADVERTISE_ADDR to this \
             machine's address"
        ));
    }
}

/// Whether a seed is a non-loopback IP address. Returns false for a DNS name, because validation
/// does not resolve names.
fn is_remote(seed: &str) -> bool {
    seed.parse::<SocketAddr>().is_ok_and(|address| !address.ip().is_loopback())
}

/// Whether a host name or IP address always refers to this machine.
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns warnings about settings that are valid, but risky or probably unintended.
fn warnings(raw: &RawConfig, config: &Config) -> Vec<String> {
    let mut warnings = raw.warnings.clone();
    let is_set = |setting| raw.get(setting).is_some_and(|s| s.origin != Origin::Default);

    if is_set(&table::GOSSIP_PORT) {
        warnings.push(format!(
            "GOSSIP_PORT is not used: gossip runs on GRPC_PORT, {}",
            config.grpc_port
        ));
    }

    let is_local_only = config.bind.is_loopback() && config.http_bind.is_loopback();
    if is_local_only && !is_loopback(&config.advertise) {
        warnings.push(format!(
            "BIND_ADDR is {}, so other machines cannot reach this node at its ADVERTISE_ADDR {}",
            config.bind, config.advertise
        ));
    }

    let risk = "anyone with network access can read and write all data";
    if config.mesh_insecure && !config.bind.is_loopback() {
        let exposure = match config.cluster_ca {
            Some(_) => "also accepts nodes without TLS, because MESH_INSECURE is true",
            None => "has no TLS",
        };
        warnings.push(format!("the mesh on {} {exposure}: {risk}", config.mesh_listen()));
    }
    if !config.http_bind.is_loopback() {
        let exposure = format!("the REST API on {} requires no access token", config.http_listen());
        if config.cluster_ca.is_none() {
            warnings.push(format!("{exposure}: {risk}"));
        } else if config.http_insecure {
            warnings.push(format!("{exposure}, because HTTP_INSECURE is true: {risk}"));
        }
    }

    let safe_grace =
        Duration::from_millis(seal_age_ms(u64::MAX, config.clock_skew_max.as_millis() as u64));
    if config.gc_grace < safe_grace {
        warnings.push(format!(
            "GC_GRACE is {}, less than {} (the safe minimum): a deleted value may reappear after a \
             slow write or with skewed clocks",
            format_duration(config.gc_grace),
            format_duration(safe_grace)
        ));
    }
    warnings
}
