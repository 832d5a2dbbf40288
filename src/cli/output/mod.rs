//! The output of commands: tables for people, JSON for programs, and plain bytes. Also their
//! questions on a terminal.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::CliError;
use super::client::read;

/// The format of the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// A table for people.
    #[default]
    Table,
    /// A table with all columns.
    Wide,
    /// One JSON value for programs.
    Json,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Output {
    /// Output format. With json, an error is a line of JSON on stderr.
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

/// Writes a line to stdout.
pub(super) fn line(text: &str) -> Result<(), CliError> {
    write(format!("{text}\n").as_bytes())
}

/// Writes an indented JSON value to stdout.
pub(super) fn json(value: &impl Serialize) -> Result<(), CliError> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|e| CliError::Failed(format!("cannot format the JSON: {e}")))?;
    line(&text)
}

/// Returns the answer to a question, or `None` without a terminal.
pub(super) fn confirmed(question: &str) -> Result<Option<bool>, CliError> {
    let (stdin, mut stderr) = (io::stdin(), io::stderr());
    if !(stdin.is_terminal() && stderr.is_terminal()) {
        return Ok(None);
    }
    let failed = |e: io::Error| CliError::Failed(format!("cannot use the terminal: {e}"));
    write!(stderr, "{question} [y/N] ").and_then(|()| stderr.flush()).map_err(failed)?;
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
    table
}

/// Formats rows as a table if it fits the terminal, otherwise each row as a paragraph. Without a
/// terminal, every table fits.
pub(super) fn rows(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = table(header);
    table.add_rows(rows);
    let room = table.width().map_or(usize::MAX, usize::from);
    table.set_content_arrangement(ContentArrangement::Disabled);
    let text = rendered(&table);
    if text.lines().all(|line| line.chars().count() <= room) {
        text
    } else {
        paragraphs(header, rows)
    }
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
    table
        .to_string()
        .lines()
        .map(|line| line.strip_prefix(' ').unwrap_or(line).trim_end())
        .collect::<Vec<_>>()
        .join("\n")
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
    fn paragraphs_list_each_row_with_its_column_names() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [row(["n1", "alive", "-"]), row(["n2", "down", "b"])];
        let shown = paragraphs(&["NODE", "STATE", "ZONE"], &rows);
        assert_eq!(shown, "n1\n  STATE  alive\n  ZONE   -\nn2\n  STATE  down\n  ZONE   b");
    }
}
