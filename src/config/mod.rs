//! Node configuration. Every setting is defined once, in a [table](table::TABLE), and can be given
//! as a flag, an environment variable or a key in the settings file, in that order of precedence.
//!
//! Two types separate unvalidated settings from validated ones. `RawConfig` holds each setting's
//! text and origin. `validate` turns it into a typed [`Config`], or reports every problem. The
//! lower layers never see [`Config`], because `server` copies its values into their `Options`.
//!
//! Caveat: an empty environment variable is treated as unset, because Docker Compose files often
//! produce empty variables.

mod directory;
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

pub(crate) use directory::check_new_directory;
pub use fields::{Config, Durability, LogFormat};
pub(crate) use raw::{ConfigSources, RawConfig};
pub use raw::{Origin, RawSetting};
use table::Setting;
pub use validate::is_loopback;
pub(crate) use validate::validate;

/// Returns the value of a setting whose default is derived from other settings. `None` for all
/// other settings.
pub(crate) fn derived_value(config: &Config, setting: &Setting) -> Option<String> {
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

/// Everything that is wrong with the settings, one sentence per problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .problems.join("\n"))]
pub(crate) struct ConfigError {
    pub problems: Vec<String>,
}
