//! `a3 config`: prints every setting with its value and origin.

use clap::Args;
use serde_json::json;

use super::settings::SettingFlags;
use crate::config::{Config as NodeConfig, RawSetting, derived_value};
use crate::toolkit::CliError;
use crate::toolkit::output::{self, Output};

/// Print every setting with its value and origin.
///
/// Does not start a node.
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
            output::print_note(&format!("a3: warning: {warning}"));
        }

        if self.output.is_json() {
            let rows = raw.stated.iter().map(|entry| {
                json!({
                    "name": entry.setting.name,
                    "value": effective_value(entry, &config),
                    "origin": entry.origin.to_string(),
                    "default": entry.setting.default_text(),
                    "meaning": entry.setting.meaning,
                })
            });
            return output::print_json(&rows.collect::<Vec<_>>());
        }

        let mut table = output::new_table(&["SETTING", "VALUE", "FROM", "MEANING"]);
        for entry in &raw.stated {
            table.add_row([
                entry.setting.name,
                &effective_value(entry, &config),
                &entry.origin.to_string(),
                entry.setting.meaning,
            ]);
        }
        output::print_line(&output::render_table(&table))
    }
}

/// Returns a setting's value as text. If it has none, derives the default from the other settings.
fn effective_value(stated: &RawSetting, config: &NodeConfig) -> String {
    stated.text.clone().or_else(|| derived_value(config, stated.setting)).unwrap_or_default()
}
