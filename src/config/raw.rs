//! The text and the origin of every setting, before validation.

use std::fmt;
use std::path::PathBuf;

use super::ConfigError;
use super::file::{self, FileSetting};
use super::nearest::closest_setting;
use super::table::{Setting, SettingDefault, TABLE, find_setting};

/// The sources of settings. The caller has already read the file and the environment.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConfigSources {
    /// Command-line flags, as pairs of setting name and value.
    pub flags: Vec<(&'static str, String)>,
    /// All environment variables. Those that are not settings are ignored.
    pub environment: Vec<(String, String)>,
    /// The path and the content of the settings file, if one is given.
    pub file: Option<(PathBuf, String)>,
    pub host_name: String,
}

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Flag,
    Environment,
    /// A line in the settings file. Line numbers start at 1.
    File {
        path: PathBuf,
        line: usize,
    },
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Flag => f.write_str("flag"),
            Origin::Environment => f.write_str("environment"),
            Origin::File { path, line } => write!(f, "{}:{line}", path.display()),
            Origin::Default => f.write_str("default"),
        }
    }
}

/// A setting before it is parsed. `text` is `None` only if the setting was not specified and its
/// default has to be derived from other settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawSetting {
    pub setting: &'static Setting,
    pub text: Option<String>,
    pub origin: Origin,
}

/// All settings before validation, in table order, and any warnings about their sources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RawConfig {
    /// Each setting's unparsed text, and where it came from.
    pub stated: Vec<RawSetting>,
    pub warnings: Vec<String>,
    pub host_name: String,
}

impl RawConfig {
    /// Takes the text of each setting from the source with the highest precedence.
    ///
    /// # Errors
    /// Fails if the file is not valid TOML, or contains an unknown name or an unsupported type of
    /// value.
    pub(crate) fn gather(sources: &ConfigSources) -> Result<Self, ConfigError> {
        let entries = match &sources.file {
            Some((path, content)) => file::parse(path, content)?,
            None => Vec::new(),
        };

        let stated = TABLE.iter().map(|setting| resolve(setting, sources, &entries)).collect();
        let warnings =
            sources.environment.iter().filter_map(|(name, _)| typo_warning(name)).collect();
        Ok(Self { stated, warnings, host_name: sources.host_name.clone() })
    }

    pub(crate) fn get(&self, setting: &Setting) -> Option<&RawSetting> {
        self.stated.iter().find(|s| s.setting.name == setting.name)
    }
}

/// Looks up a setting in the flags, then the environment, then the file, and finally the defaults.
fn resolve(
    setting: &'static Setting,
    sources: &ConfigSources,
    entries: &[FileSetting],
) -> RawSetting {
    if let Some((_, text)) = sources.flags.iter().find(|(name, _)| *name == setting.name) {
        return RawSetting { setting, text: Some(text.clone()), origin: Origin::Flag };
    }

    // Docker and shells keep the carriage returns if an env file has Windows line endings.
    let variable = sources.environment.iter().find(|(name, _)| name == setting.name);
    let variable = variable.map(|(_, text)| text.trim_end_matches('\r'));
    if let Some(text) = variable.filter(|text| !text.is_empty()) {
        return RawSetting { setting, text: Some(text.to_owned()), origin: Origin::Environment };
    }

    if let Some((path, _)) = &sources.file
        && let Some(entry) = entries.iter().find(|entry| entry.setting.name == setting.name)
    {
        let origin = Origin::File { path: path.clone(), line: entry.line };
        return RawSetting { setting, text: Some(entry.text.clone()), origin };
    }

    let text = match setting.default {
        SettingDefault::Text(text) => Some(text.to_owned()),
        SettingDefault::Derived(_) => None,
    };
    RawSetting { setting, text, origin: Origin::Default }
}

/// Returns a warning for a variable that looks like a misspelled setting. Short names are skipped:
/// they often resemble variables of other programs.
fn typo_warning(name: &str) -> Option<String> {
    if name.len() < 6 || find_setting(name).is_some() {
        return None;
    }
    closest_setting(name).map(|suggestion| {
        format!("the environment variable {name} is not a setting; did you mean {suggestion}?")
    })
}
