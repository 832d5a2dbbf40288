//! Parses the settings file, a flat TOML table whose keys are the setting names in lowercase.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use super::ConfigError;
use super::nearest::closest_setting;
use super::table::{Setting, SettingKind, TABLE};

const FORMAT_HELP: &str = "--config takes a TOML file with lowercase names, such as zone = \"a\". \
                           Lines such as ZONE=a belong in the environment";

/// One entry in the settings file.
pub(super) struct FileSetting {
    pub(super) setting: &'static Setting,
    pub(super) text: String,
    pub(super) line: usize,
}

/// Parses the contents of a settings file.
///
/// # Errors
/// Reports each of these problems with its file name and line number:
/// - The file is not valid TOML.
/// - A name is unknown. The message suggests the closest match.
/// - A value is not a string, an integer, a boolean or a list of strings.
pub(super) fn parse(path: &Path, content: &str) -> Result<Vec<FileSetting>, ConfigError> {
    let at_line = |line: usize, problem: &str| format!("{}:{line}: {problem}", path.display());
    let table = DeTable::parse(content).map_err(|error| {
        let line = line_number_at(content, error.span().map_or(0, |span| span.start));
        ConfigError { problems: vec![at_line(line, error.message()), FORMAT_HELP.to_owned()] }
    })?;

    let mut entries = Vec::new();
    let mut problems = Vec::new();
    for (key, value) in table.get_ref() {
        let line = line_number_at(content, key.span().start);
        match parse_entry(key.get_ref(), value.get_ref(), line) {
            Ok(entry) => entries.push(entry),
            Err(problem) => problems.push(at_line(line, &problem)),
        }
    }

    // Uppercase names suggest that an env file was passed by mistake. Such a file parses as TOML if
    // all of its values are numeric or quoted.
    if table.get_ref().keys().any(|key| TABLE.iter().any(|s| s.name == key.get_ref().as_ref())) {
        problems.push(FORMAT_HELP.to_owned());
    }
    if problems.is_empty() { Ok(entries) } else { Err(ConfigError { problems }) }
}

fn parse_entry(name: &str, value: &DeValue<'_>, line: usize) -> Result<FileSetting, String> {
    let Some(setting) = TABLE.iter().find(|setting| setting.file_key() == name) else {
        return Err(match closest_setting(name).map(str::to_ascii_lowercase) {
            Some(suggestion) => format!("{name} is not a setting; did you mean {suggestion}?"),
            None => format!("{name} is not a setting"),
        });
    };

    match value_to_text(value, setting.kind) {
        Some(text) => Ok(FileSetting { setting, text, line }),
        None => Err(format!("{name} does not accept {}", type_name(value))),
    }
}

/// Converts a TOML value to the text that the equivalent flag would take.
fn value_to_text(value: &DeValue<'_>, kind: SettingKind) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Boolean(on) => Some(on.to_string()),
        DeValue::Array(items) if kind.is_list() => {
            let texts: Option<Vec<&str>> =
                items.iter().map(|item| item.get_ref().as_str()).collect();
            texts.map(|texts| texts.join(","))
        }
        _ => None,
    }
}

fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::Table(_) => "a section",
        DeValue::Array(_) => "this list",
        DeValue::Float(_) => "a fraction",
        DeValue::Datetime(_) => "a date",
        DeValue::String(_) | DeValue::Integer(_) | DeValue::Boolean(_) => "this value",
    }
}

fn line_number_at(content: &str, offset: usize) -> usize {
    1 + content.bytes().take(offset).filter(|b| *b == b'\n').count()
}
