//! `a3 config`: prints every setting with its value and origin.

use clap::Args;
use serde_json::json;

use super::settings::SettingFlags;
use crate::cli::CliError;
use crate::cli::output::{self, Output};
use crate::config::{Config as Checked, StatedSetting, derived};

/// Print every setting with its value and origin.
///
/// No node is started.
#[derive(Debug, Args)]
pub(in crate::cli) struct Config {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    settings: SettingFlags,
}

impl Config {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let (raw, config) = self.settings.load()?;
        for warning in &config.warnings {
            output::note(&format!("a3: warning: {warning}"));
        }
        if self.output.is_json() {
            let rows = raw.stated.iter().map(|s| {
                json!({
                    "name": s.setting.name,
                    "value": value(s, &config),
                    "origin": s.origin.to_string(),
                    "default": s.setting.default_text(),
                    "meaning": s.setting.meaning,
                })
            });
            return output::json(&rows.collect::<Vec<_>>());
        }
        let mut table = output::table(&["SETTING", "VALUE", "FROM", "MEANING"]);
        for s in &raw.stated {
            table.add_row([
                s.setting.name,
                &value(s, &config),
                &s.origin.to_string(),
                s.setting.meaning,
            ]);
        }
        output::line(&output::rendered(&table))
    }
}

/// Returns the given text, or the value of a derived default.
fn value(stated: &StatedSetting, config: &Checked) -> String {
    stated.text.clone().or_else(|| derived(config, stated.setting)).unwrap_or_default()
}
