//! A node's settings on the command line: one flag per setting, plus `--config`.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, value_parser};

use crate::config::table::{Setting, SettingKind, TABLE};
use crate::config::{Config, ConfigSources, RawConfig, validate};
use crate::toolkit::CliError;

const CONFIG_FLAG: &str = "config";

/// The settings from flags, and the path of the settings file.
#[derive(Clone, Debug, Default)]
pub(super) struct SettingFlags {
    flags: Vec<(&'static str, String)>,
    file: Option<PathBuf>,
}

impl SettingFlags {
    /// Loads the settings from flags, the environment and the settings file, and validates them.
    ///
    /// # Errors
    /// Fails with [`CliError::Configuration`], listing every invalid setting.
    pub(super) fn load(self) -> Result<(RawConfig, Config), CliError> {
        let file = match self.file {
            Some(path) => match std::fs::read_to_string(&path) {
                Ok(content) => Some((path, content)),
                Err(e) => return Err(CliError::Configuration(format!("{}: {e}", path.display()))),
            },
            None => None,
        };

        let lossy = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let environment =
            std::env::vars_os().map(|(name, text)| (lossy(name), lossy(text))).collect();
        let host_name = crate::system::host_name();

        let raw =
            RawConfig::gather(&ConfigSources { flags: self.flags, environment, file, host_name })?;
        let config = validate(&raw)?;
        Ok((raw, config))
    }

    /// Whether the settings can be loaded again after the process re-executes itself. They cannot
    /// if `--config` points to a pipe, which can be read only once.
    pub(super) fn can_reload(&self) -> bool {
        self.file.as_ref().is_none_or(|path| path.is_file())
    }

    /// Sets a value as if it had been passed as a flag.
    ///
    /// # Errors
    /// Fails with [`CliError::Usage`] if the flag was already passed with a different value.
    pub(super) fn set(&mut self, name: &'static str, text: String) -> Result<(), CliError> {
        match self.flags.iter().find(|(flag, _)| *flag == name) {
            Some((_, existing)) if *existing != text => Err(CliError::Usage(format!(
                "{name} must be {text}, but its flag is set to {existing}; omit the flag"
            ))),
            Some(_) => Ok(()),
            None => {
                self.flags.push((name, text));
                Ok(())
            }
        }
    }
}

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new(CONFIG_FLAG)
            .long(CONFIG_FLAG)
            .value_name("FILE")
            .value_parser(value_parser!(PathBuf));
        command
            .arg(file.help("TOML settings file, with lowercase setting names"))
            .args(TABLE.iter().map(flag_for))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let value_of = |setting: &Setting| matches.get_one::<String>(setting.name).cloned();
        self.flags =
            TABLE.iter().filter_map(|setting| Some((setting.name, value_of(setting)?))).collect();
        self.file = matches.get_one::<PathBuf>(CONFIG_FLAG).cloned();
        Ok(())
    }
}

/// Builds the flag for a setting. Values are validated by the `config` module rather than by clap,
/// so that flags, files and environment variables all produce the same error messages.
fn flag_for(setting: &'static Setting) -> Arg {
    let meaning = setting.meaning.trim_end_matches('.');
    let help = format!("{meaning} [default: {}] [env: {}]", setting.default_text(), setting.name);
    let arg = Arg::new(setting.name).long(setting.flag()).help(help).help_heading("Settings");

    match setting.kind {
        SettingKind::Switch => arg
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("BOOL"),
        kind => arg.allow_hyphen_values(true).value_name(value_name(kind)),
    }
}

fn value_name(kind: SettingKind) -> &'static str {
    match kind {
        SettingKind::Number { .. } => "N",
        SettingKind::Switch => "BOOL",
        SettingKind::Choice(_) => "WORD",
        SettingKind::Duration { .. } => "TIME",
        SettingKind::Bytes { .. } => "SIZE",
        SettingKind::IpAddress => "IP",
        SettingKind::Host => "HOST",
        SettingKind::Hosts => "NAME,...",
        SettingKind::Addresses => "HOST:PORT,...",
        SettingKind::Origins => "ORIGIN,...",
        SettingKind::TtlRules => "PREFIX=TIME,...",
        SettingKind::SizeRules => "PREFIX=SIZE,...",
        SettingKind::PercentRules => "PREFIX=N%,...",
        SettingKind::Path => "DIR",
        SettingKind::LogFilter => "FILTER",
        SettingKind::Text { .. } => "TEXT",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &[&str]) -> SettingFlags {
        let command = SettingFlags::augment_args(Command::new("a3"));
        let matches = command.try_get_matches_from([&["a3"], arguments].concat()).unwrap();
        SettingFlags::from_arg_matches(&matches).unwrap()
    }

    #[test]
    fn every_setting_has_a_flag() {
        for setting in TABLE {
            let flags = parse(&[&format!("--{}=x", setting.flag())]);
            assert_eq!(flags.flags, [(setting.name, "x".to_owned())]);
        }
        assert!(parse(&[]).flags.is_empty());
    }

    #[test]
    fn switch_without_a_value_is_true() {
        assert_eq!(
            parse(&["--debug-log", "--weight", "2"]).flags,
            [("DEBUG_LOG", "true".to_owned()), ("WEIGHT", "2".to_owned())]
        );
    }
}
