//! The text and the origin of every setting, before validation.

use std::fmt;
use std::path::PathBuf;

use super::ConfigError;
use super::file::{self, FileSetting};
use super::nearest::nearest;
use super::table::{Setting, SettingDefault, TABLE, setting};

/// The sources of settings. The caller has already read the file and the environment.
#[derive(Clone, Debug, Default)]
pub struct ConfigSources {
    /// Setting names as in the table, with their texts.
    pub flags: Vec<(&'static str, String)>,
    /// All environment variables. Those that are not settings are ignored.
    pub environment: Vec<(String, String)>,
    /// The path and the content of the settings file, if one is given.
    pub file: Option<(PathBuf, String)>,
    /// The name of this machine.
    pub host_name: String,
}

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Flag,
    Environment,
    /// Line numbers start at 1.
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

/// The text of one setting. `None` only for a derived default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatedSetting {
    pub setting: &'static Setting,
    pub text: Option<String>,
    pub origin: Origin,
}

/// One entry for each row of the table, in the same order, and the warnings found on the way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawConfig {
    pub stated: Vec<StatedSetting>,
    pub warnings: Vec<String>,
    pub host_name: String,
}

impl RawConfig {
    /// Takes the text of each setting from the source with the highest precedence.
    ///
    /// # Errors
    /// If the file is not valid TOML, has an unknown name, or has a value that cannot become a
    /// text.
    pub fn gather(sources: &ConfigSources) -> Result<Self, ConfigError> {
        let entries = match &sources.file {
            Some((path, content)) => file::parse(path, content)?,
            None => Vec::new(),
        };
        let stated = TABLE.iter().map(|setting| state(setting, sources, &entries)).collect();
        let warnings = sources.environment.iter().filter_map(|(name, _)| near_miss(name)).collect();
        Ok(Self { stated, warnings, host_name: sources.host_name.clone() })
    }

    pub fn get(&self, setting: &Setting) -> Option<&StatedSetting> {
        self.stated.iter().find(|s| s.setting.name == setting.name)
    }
}

fn state(
    setting: &'static Setting,
    sources: &ConfigSources,
    entries: &[FileSetting],
) -> StatedSetting {
    let flag =
        sources.flags.iter().find(|(name, _)| *name == setting.name).map(|(_, text)| text.clone());
    if let Some(text) = flag {
        return StatedSetting { setting, text: Some(text), origin: Origin::Flag };
    }
    // Docker and shells keep the carriage return of an env file with Windows line ends.
    let variable = sources.environment.iter().find(|(name, _)| name == setting.name);
    let variable = variable.map(|(_, text)| text.trim_end_matches('\r'));
    if let Some(text) = variable.filter(|text| !text.is_empty()) {
        return StatedSetting { setting, text: Some(text.to_owned()), origin: Origin::Environment };
    }
    let entry = entries.iter().find(|(entry, ..)| entry.name == setting.name);
    if let (Some((path, _)), Some((_, text, line))) = (&sources.file, entry) {
        let origin = Origin::File { path: path.clone(), line: *line };
        return StatedSetting { setting, text: Some(text.clone()), origin };
    }
    let text = match setting.default {
        SettingDefault::Text(text) => Some(text.to_owned()),
        SettingDefault::Derived(_) => None,
    };
    StatedSetting { setting, text, origin: Origin::Default }
}

/// Returns a warning for a variable that looks like a misspelled setting. Short names are skipped:
/// they often resemble variables of other programs.
fn near_miss(name: &str) -> Option<String> {
    if name.len() < 6 || setting(name).is_some() {
        return None;
    }
    nearest(name).map(|meant| {
        format!("the environment variable {name} is not a setting; did you mean {meant}?")
    })
}
