//! The settings file: TOML, with the table's names in lower case and without sections.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use super::ConfigError;
use super::nearest::nearest;
use super::table::{Setting, SettingKind, TABLE};

const FORMAT: &str = "--config takes a TOML file with names in lower case, such as zone = \"a\". \
                      Lines such as ZONE=a belong in the environment";

/// A setting in the file: its text, and the number of its line.
pub(super) type FileSetting = (&'static Setting, String, usize);

/// Parses the content of a settings file.
///
/// # Errors
/// Returns all problems at once, each with file and line:
/// - The file is not valid TOML.
/// - A name is not in the table. The message suggests the nearest name.
/// - A value is not a text, an integer, a boolean or a list of texts.
pub(super) fn parse(path: &Path, content: &str) -> Result<Vec<FileSetting>, ConfigError> {
    let at = |line: usize| format!("{}:{line}", path.display());
    let table = DeTable::parse(content).map_err(|e| {
        let line = line_of(content, e.span().map_or(0, |s| s.start));
        ConfigError { problems: vec![format!("{}: {}", at(line), e.message()), FORMAT.to_owned()] }
    })?;
    let mut entries = Vec::new();
    let mut problems = Vec::new();
    for (key, value) in table.get_ref() {
        let line = line_of(content, key.span().start);
        let name = key.get_ref().as_ref();
        let Some(setting) = TABLE.iter().find(|s| s.file_key() == name) else {
            let meant =
                nearest(name).map(|n| format!("; did you mean {}?", n.to_ascii_lowercase()));
            problems.push(format!(
                "{}: {name} is not a setting{}",
                at(line),
                meant.unwrap_or_default()
            ));
            continue;
        };
        match text_of(value.get_ref(), setting.kind) {
            Some(text) => entries.push((setting, text, line)),
            None => problems.push(format!(
                "{}: {name} takes no {}",
                at(line),
                type_name(value.get_ref())
            )),
        }
    }
    // A file of variables is valid TOML if all its values are numbers or in quotes.
    if table.get_ref().keys().any(|key| TABLE.iter().any(|s| s.name == key.get_ref().as_ref())) {
        problems.push(FORMAT.to_owned());
    }
    if problems.is_empty() { Ok(entries) } else { Err(ConfigError { problems }) }
}

fn text_of(value: &DeValue<'_>, kind: SettingKind) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Boolean(on) => Some(on.to_string()),
        DeValue::Array(items)
            if matches!(
                kind,
                SettingKind::Addresses
                    | SettingKind::Origins
                    | SettingKind::Hosts
                    | SettingKind::TtlRules
                    | SettingKind::SizeRules
                    | SettingKind::PercentRules
            ) =>
        {
            let texts: Option<Vec<&str>> =
                items.iter().map(|item| item.get_ref().as_str()).collect();
            texts.map(|texts| texts.join(","))
        }
        _ => None,
    }
}

fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::Table(_) => "section",
        DeValue::Array(_) => "list like this",
        DeValue::Float(_) => "fraction",
        DeValue::Datetime(_) => "date",
        DeValue::String(_) | DeValue::Integer(_) | DeValue::Boolean(_) => "value like this",
    }
}

fn line_of(content: &str, offset: usize) -> usize {
    1 + content.bytes().take(offset).filter(|b| *b == b'\n').count()
}
