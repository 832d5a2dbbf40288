//! The output of commands: tables for people, JSON for programs, and plain bytes. Also their
//! questions on a terminal.

pub(super) mod key_progress;
pub(super) mod part_file;
pub(super) mod terminal;
pub(in crate::cli) mod transfer;

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use textwrap::core::display_width;

use super::CliError;
use terminal::{TerminalSize, fits, fitted};

/// A table breaks only words that are longer than this, such as a list of addresses.
const WORD_COLUMNS_MAX: usize = 24;
/// The spaces on both sides of a cell.
const PADDING_COLUMNS: usize = 2;

/// The format of the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// A human-readable table.
    #[default]
    Table,
    /// A table with all columns.
    Wide,
    /// A single JSON value.
    Json,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Output {
    /// Output format. With json, errors are printed to stderr as a line of JSON.
    #[arg(
        short = 'o',
        long = "output",
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub(super) format: OutputFormat,
}

impl Output {
    pub(super) fn is_json(self) -> bool {
        self.format == OutputFormat::Json
    }

    /// Whether a table has all columns.
    pub(super) fn is_wide(self) -> bool {
        self.format == OutputFormat::Wide
    }

    /// Warns that a command goes ahead without its question, as there is no terminal. With
    /// `-o json`, stderr has nothing but JSON.
    pub(super) fn warn_unconfirmed(self, what: &str) {
        if !self.is_json() {
            note(&format!(
                "a3: warning: {what} without confirmation, as there is no terminal to ask on; \
                 --yes hides this warning"
            ));
        }
    }

    /// Points out a probable mistake of a command that has succeeded, except with `-o json`.
    pub(super) fn hint(self, text: &str) {
        if !self.is_json() {
            note(text);
        }
    }

    /// Prints a document as JSON, or as `render` formats it for people.
    pub(super) fn show<T: DeserializeOwned>(
        self,
        document: &Value,
        render: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        if self.is_json() { json(document) } else { line(&render(&read(document)?)) }
    }
}

/// Writes exactly these bytes to stdout. It is no error if the reader has closed the pipe.
pub(super) fn write(bytes: &[u8]) -> Result<(), CliError> {
    put(bytes).map(drop)
}

/// Does the same, and returns false if the reader has closed the pipe.
pub(super) fn put(bytes: &[u8]) -> Result<bool, CliError> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(CliError::Failed(format!("cannot write to stdout: {e}"))),
    }
}

/// Writes lines for people to stdout. On a terminal, long ones are wrapped between words.
pub(super) fn line(text: &str) -> Result<(), CliError> {
    verbatim(&fitted(text, io::stdout()))
}

/// Writes lines to stdout that must stay whole, such as JSON or a command to copy.
pub(super) fn verbatim(text: &str) -> Result<(), CliError> {
    write(format!("{text}\n").as_bytes())
}

/// Writes lines for people to stderr, wrapped in the same way.
pub(super) fn note(text: &str) {
    // `eprintln!` would panic if stderr is closed, and the panic would replace the exit code.
    let _ = writeln!(io::stderr(), "{}", fitted(text, io::stderr()));
}

/// Writes an indented JSON value to stdout.
pub(super) fn json(value: &impl Serialize) -> Result<(), CliError> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|e| CliError::Failed(format!("cannot format the JSON: {e}")))?;
    verbatim(&text)
}

/// Returns the answer to a question, or `None` without a terminal.
pub(super) fn confirmed(question: &str) -> Result<Option<bool>, CliError> {
    let (stdin, mut stderr) = (io::stdin(), io::stderr());
    if !(stdin.is_terminal() && stderr.is_terminal()) {
        return Ok(None);
    }
    let failed = |e: io::Error| CliError::Failed(format!("cannot use the terminal: {e}"));
    let question = fitted(&format!("{question} [y/N]"), &stderr);
    write!(stderr, "{question} ").and_then(|()| stderr.flush()).map_err(failed)?;
    let mut line = String::new();
    stdin.lock().read_line(&mut line).map_err(failed)?;
    Ok(Some(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes")))
}

/// Shortens a text on a terminal. Programs get all of it.
pub(super) fn shortened(text: String, columns: usize) -> String {
    if !io::stdout().is_terminal() || text.chars().count() <= columns {
        return text;
    }
    text.chars().take(columns.saturating_sub(1)).chain(['\u{2026}']).collect()
}

/// Formats a time in UTC, given in milliseconds since 1970. Returns `-` for none, and for a time
/// after the year 9999.
pub(super) fn time(ms: Option<u64>) -> String {
    let ms = ms.filter(|ms| *ms < 253_402_300_800_000);
    let time = ms.map(|ms| httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(ms)));
    // `Thu, 24 Dec 2026 03:10:05 GMT` without the day of the week and the zone.
    time.and_then(|text| text.get(5..25).map(str::to_owned)).unwrap_or_else(|| "-".into())
}

/// Returns an empty table with this header. It adapts to the width of the terminal.
pub(super) fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(header.iter().copied());
    if let Some(size) = TerminalSize::of(io::stdout()) {
        table.set_width(u16::try_from(size.columns).unwrap_or(u16::MAX));
    }
    table
}

/// Formats rows as a table if it fits the terminal, otherwise each row as a paragraph. Without a
/// terminal, every table fits.
pub(super) fn rows(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = table(header);
    table.add_rows(rows);
    table.set_content_arrangement(ContentArrangement::Disabled);
    let text = rendered(&table);
    if fits(&text) { text } else { paragraphs(header, rows) }
}

/// Formats each row as its first cell, followed by one line for each other cell.
fn paragraphs(header: &[&str], rows: &[Vec<String>]) -> String {
    let width = header.iter().map(|name| name.len()).max().unwrap_or(0);
    let paragraph = |row: &Vec<String>| {
        let lines = header
            .iter()
            .zip(row)
            .skip(1)
            .map(|(name, cell)| format!("\n  {name:<width$}  {cell}"));
        row.first().cloned().unwrap_or_default() + &lines.collect::<String>()
    };
    rows.iter().map(paragraph).collect::<Vec<_>>().join("\n")
}

/// Formats a table without trailing spaces.
pub(super) fn rendered(table: &Table) -> String {
    let mut table = table.clone();
    let narrowest = |column| {
        let cells =
            table.column_cells_with_header_iter(column).flatten().map(|cell| cell.content());
        let longest =
            cells.filter_map(|text| text.split_whitespace().map(display_width).max()).max();
        let columns = longest.unwrap_or(0).min(WORD_COLUMNS_MAX) + PADDING_COLUMNS;
        ColumnConstraint::LowerBoundary(Width::Fixed(columns as u16))
    };
    let constraints: Vec<_> = (0..table.column_iter().count()).map(narrowest).collect();
    table.set_constraints(constraints);
    table
        .to_string()
        .lines()
        .map(|line| line.strip_prefix(' ').unwrap_or(line).trim_end())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Converts JSON to a document.
pub(in crate::cli) fn read<T: DeserializeOwned>(json: &Value) -> Result<T, CliError> {
    T::deserialize(json)
        .map_err(|e| CliError::Failed(format!("unexpected response ({e}); is this an a3 node?")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_short_and_unknown_ones_a_dash() {
        assert_eq!(time(Some(1000)), "01 Jan 1970 00:00:01");
        assert_eq!([time(None), time(Some(u64::MAX))], ["-", "-"]);
    }

    #[test]
    fn narrow_table_breaks_its_cells_between_words() {
        let mut table = table(&["SETTING", "VALUE", "MEANING"]);
        table.set_width(48).add_row([
            "ANTI_ENTROPY_INTERVAL",
            "one two three four",
            "a b c d e f g h i j",
        ]);
        let text = rendered(&table);
        assert!(text.contains("ANTI_ENTROPY_INTERVAL"), "{text}");
        assert!(text.lines().all(|line| line.len() <= 48), "{text}");
    }

    #[test]
    fn paragraphs_list_each_row_with_its_column_names() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [row(["n1", "alive", "-"]), row(["n2", "down", "b"])];
        let shown = paragraphs(&["NODE", "STATE", "ZONE"], &rows);
        assert_eq!(shown, "n1\n  STATE  alive\n  ZONE   -\nn2\n  STATE  down\n  ZONE   b");
    }
}
