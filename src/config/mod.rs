//! The settings. One [table](table::TABLE) defines the flags, the environment variables and the
//! file. Flags override the environment, the environment overrides the file, and the file overrides
//! defaults.
//!
//! Two types keep unchecked settings apart from checked ones. [`RawConfig`] has the text of every
//! setting and its origin. [`validate`] returns the typed [`Config`], or all problems at once.
//! Other modules never see [`Config`]; `server` fills their `Options` from it.
//!
//! Caveat: an environment variable that is set but empty counts as not set. Compose files produce
//! such variables.

mod fields;
mod file;
mod nearest;
mod raw;
mod reader;
pub mod table;
mod validate;

#[cfg(test)]
mod doc;
#[cfg(test)]
mod tests;

pub use fields::{Config, Durability, LogFormat};
pub use raw::{ConfigSources, Origin, RawConfig, StatedSetting};
use table::Setting;
pub use validate::{is_loopback, validate};

/// Returns the value of a setting whose default is derived from other settings. `None` for all
/// other settings.
pub fn derived(config: &Config, setting: &Setting) -> Option<String> {
    match setting.name {
        "NODE_NUM" => Some(config.node.0.to_string()),
        "HTTP_PORT" => Some(config.http_port.to_string()),
        "GRPC_PORT" => Some(config.grpc_port.to_string()),
        "HTTP_BIND_ADDR" => Some(config.http_bind.to_string()),
        "ADVERTISE_ADDR" => Some(config.advertise.clone()),
        "DATA_DIR" => Some(config.data_dir.display().to_string()),
        _ => None,
    }
}

/// All problems of the settings, one sentence each. The node has not started anything.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .problems.join("\n"))]
pub struct ConfigError {
    pub problems: Vec<String>,
}
