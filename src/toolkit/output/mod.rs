//! Command output as tables, JSON or raw bytes, and confirmation prompts.

pub(crate) mod part_file;
pub(crate) mod progress;
pub(crate) mod prose;
pub(crate) mod screen;
pub(crate) mod shell;
pub(crate) mod terminal;

use std::ffi::OsString;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use textwrap::core::display_width;

use crate::toolkit::CliError;
use terminal::{TerminalSize, escape_controls, fits_terminal, wrap_if_terminal};

/// Table cells wrap at spaces, except that words longer than this may be split.
const WORD_COLUMNS_MAX: usize = 24;
/// The total padding of a table cell: one space on each side.
const PADDING_COLUMNS: usize = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// A human-readable table.
    #[default]
    Table,
    /// A table with all columns.
    Wide,
    /// A single JSON value.
    Json,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Output {
    /// Output format. With json, errors are printed to stderr as a line of JSON.
    #[arg(
        short = 'o',
        long = "output",
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub(crate) format: OutputFormat,
}

impl Output {
    pub(crate) fn is_json(self) -> bool {
        self.format == OutputFormat::Json
    }

    /// Whether tables should include all of their columns.
    pub(crate) fn is_wide(self) -> bool {
        self.format == OutputFormat::Wide
    }

    /// Warns that the command is proceeding unconfirmed because there is no terminal. The warning
    /// is suppressed with `-o json`, where stderr must contain only JSON.
    pub(crate) fn warn_unconfirmed(self, action: &str) {
        if !self.is_json() {
            print_note(&format!(
                "a3: warning: {action} without confirmation because there is no terminal; --yes \
                 hides this warning"
            ));
        }
    }

    /// Points out a likely mistake that did not make the command fail. Suppressed with `-o json`.
    pub(crate) fn print_hint(self, text: &str) {
        if !self.is_json() {
            print_note(text);
        }
    }

    /// Prints a document as JSON with `-o json`, and formats it with `render` otherwise.
    pub(crate) fn show<T: DeserializeOwned>(
        self,
        document: &Value,
        render: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        if self.is_json() {
            print_json(document)
        } else {
            print_escaped(&render(&from_json(document)?))
        }
    }
}

/// Looks for `-o json` on the command line, for code that has no parsed arguments. This lets even
/// usage errors be JSON.
pub(crate) fn is_json_requested() -> bool {
    let arguments: Vec<OsString> =
        std::env::args_os().skip(1).take_while(|argument| argument != "--").collect();
    let is_any_of = |argument: &OsString, names: &[&str]| names.iter().any(|name| argument == name);

    arguments.iter().any(|argument| is_any_of(argument, &["-ojson", "-o=json", "--output=json"]))
        || arguments
            .windows(2)
            .any(|pair| is_any_of(&pair[0], &["-o", "--output"]) && pair[1] == "json")
}

/// Writes raw bytes to stdout. A closed pipe is not an error.
pub(crate) fn write(bytes: &[u8]) -> Result<(), CliError> {
    write_unless_closed(bytes).map(drop)
}

/// Like [`write()`], but returns false if the reader has closed the pipe.
pub(crate) fn write_unless_closed(bytes: &[u8]) -> Result<bool, CliError> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(CliError::Failed(format!("cannot write to stdout: {e}"))),
    }
}

/// Prints text to stdout. On a terminal, long lines are word-wrapped.
pub(crate) fn print_line(text: &str) -> Result<(), CliError> {
    print_verbatim(&wrap_if_terminal(text, io::stdout()))
}

/// Like [`print_line`], but for text from a node, which must not be able to control the terminal.
pub(crate) fn print_escaped(text: &str) -> Result<(), CliError> {
    print_line(&escape_controls(text))
}

/// Prints text to stdout without wrapping it, for JSON or for commands that the user may copy.
pub(crate) fn print_verbatim(text: &str) -> Result<(), CliError> {
    write(format!("{text}\n").as_bytes())
}

/// Reports an event on stdout. Unlike [`print_line`], this cannot fail, because a process in the
/// background has to keep working after its terminal is gone.
pub(crate) fn announce(text: &str) {
    let _ = print_line(text);
}

/// Like [`announce`], but does not wrap the text.
pub(crate) fn announce_verbatim(text: &str) {
    let _ = print_verbatim(text);
}

/// Like [`print_escaped`], but prints to stderr.
pub(crate) fn print_note(text: &str) {
    // `eprintln!` would panic if stderr is closed, and the panic would replace the exit code.
    let _ = writeln!(io::stderr(), "{}", wrap_if_terminal(&escape_controls(text), io::stderr()));
}

/// Writes an indented JSON value to stdout.
pub(crate) fn print_json(value: &impl Serialize) -> Result<(), CliError> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|e| CliError::Failed(format!("cannot serialize to JSON: {e}")))?;
    print_verbatim(&text)
}

/// Asks the user a yes/no question. Returns `None` if there is no terminal to ask on.
pub(crate) fn ask_yes_no(question: &str) -> Result<Option<bool>, CliError> {
    let stdin = io::stdin();
    let mut stderr = io::stderr();
    if !(stdin.is_terminal() && stderr.is_terminal()) {
        return Ok(None);
    }

    let terminal_error =
        |e: io::Error| CliError::Failed(format!("cannot access the terminal: {e}"));
    let question = wrap_if_terminal(&format!("{} [y/N]", escape_controls(question)), &stderr);
    write!(stderr, "{question} ").and_then(|()| stderr.flush()).map_err(terminal_error)?;

    let mut line = String::new();
    stdin.lock().read_line(&mut line).map_err(terminal_error)?;
    Ok(Some(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes")))
}

/// Truncates text with an ellipsis, but only if stdout is a terminal.
pub(crate) fn truncate_on_terminal(text: String, columns: usize) -> String {
    if !io::stdout().is_terminal() || text.chars().count() <= columns {
        return text;
    }
    text.chars().take(columns.saturating_sub(1)).chain(['\u{2026}']).collect()
}

/// Formats a Unix timestamp in milliseconds as UTC. Returns `-` if it is missing or out of range.
pub(crate) fn format_time(ms: Option<u64>) -> String {
    const YEAR_10000_MS: u64 = 253_402_300_800_000;
    let Some(ms) = ms.filter(|ms| *ms < YEAR_10000_MS) else { return "-".to_owned() };

    // Trim the weekday and the time zone from `Thu, 24 Dec 2026 03:10:05 GMT`.
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(ms));
    date.get(5..25).unwrap_or("-").to_owned()
}

/// Returns an empty table with this header. It adapts to the width of the terminal.
pub(crate) fn new_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(header.iter().copied());

    if let Some(size) = TerminalSize::from_stream(io::stdout()) {
        table.set_width(u16::try_from(size.columns).unwrap_or(u16::MAX));
    }
    table
}

/// Formats rows as a table. If stdout is a terminal that is too narrow for the table, formats each
/// row as a paragraph instead.
pub(crate) fn render_rows(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = new_table(header);
    table.add_rows(rows);
    table.set_content_arrangement(ContentArrangement::Disabled);

    let text = render_table(&table);
    if fits_terminal(&text) { text } else { render_as_paragraphs(header, rows) }
}

/// Formats each row as a paragraph, with the first cell as its heading and every remaining cell on
/// its own labeled line.
fn render_as_paragraphs(header: &[&str], rows: &[Vec<String>]) -> String {
    let width = header.iter().map(|name| name.len()).max().unwrap_or(0);

    let mut lines = Vec::new();
    for row in rows {
        lines.push(row.first().cloned().unwrap_or_default());
        for (name, cell) in header.iter().zip(row).skip(1) {
            lines.push(format!("  {name:<width$}  {cell}"));
        }
    }
    lines.join("\n")
}

/// Formats a table without trailing spaces.
pub(crate) fn render_table(table: &Table) -> String {
    let mut table = table.clone();
    let columns = 0..table.column_iter().count();
    let constraints: Vec<_> = columns.map(|column| minimum_width(&table, column)).collect();
    table.set_constraints(constraints);

    table
        .to_string()
        .lines()
        .map(|line| line.strip_prefix(' ').unwrap_or(line).trim_end())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Returns a constraint that keeps a column wide enough for its longest word.
fn minimum_width(table: &Table, column: usize) -> ColumnConstraint {
    let cells = table.column_cells_with_header_iter(column).flatten().map(|cell| cell.content());
    let longest_word =
        cells.filter_map(|text| text.split_whitespace().map(display_width).max()).max();

    let width = longest_word.unwrap_or(0).min(WORD_COLUMNS_MAX) + PADDING_COLUMNS;
    ColumnConstraint::LowerBoundary(Width::Fixed(width as u16))
}

/// Deserializes a node's JSON response into a typed document.
pub(crate) fn from_json<T: DeserializeOwned>(json: &Value) -> Result<T, CliError> {
    T::deserialize(json)
        .map_err(|e| CliError::Failed(format!("unexpected response ({e}); is this an a3 node?")))
}

/// Formats the effective replication factor, which cannot exceed the number of members.
pub(crate) fn describe_replication(rf: u8, members: usize) -> String {
    match usize::from(rf).min(members.max(1)) {
        1 => "1 copy of each key".to_owned(),
        count => format!("{count} copies of each key"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_shown_to_the_second_or_as_a_dash_if_unknown() {
        assert_eq!(format_time(Some(1000)), "01 Jan 1970 00:00:01");
        assert_eq!([format_time(None), format_time(Some(u64::MAX))], ["-", "-"]);
    }

    #[test]
    fn narrow_table_breaks_its_cells_between_words() {
        let mut table = new_table(&["SETTING", "VALUE", "MEANING"]);
        table.set_width(48).add_row([
            "ANTI_ENTROPY_INTERVAL",
            "one two three four",
            "a b c d e f g h i j",
        ]);

        let text = render_table(&table);
        assert!(text.contains("ANTI_ENTROPY_INTERVAL"), "{text}");
        assert!(text.lines().all(|line| line.len() <= 48), "{text}");
    }

    #[test]
    fn paragraphs_list_each_row_with_its_column_names() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [row(["n1", "alive", "-"]), row(["n2", "down", "b"])];

        let text = render_as_paragraphs(&["NODE", "STATE", "ZONE"], &rows);
        assert_eq!(text, "n1\n  STATE  alive\n  ZONE   -\nn2\n  STATE  down\n  ZONE   b");
    }
}
